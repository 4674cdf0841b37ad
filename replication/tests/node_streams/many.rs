//! Describing and reading many streams at once.

use cairnlog_replication::{Ack, OptionsChange, StreamAppend, StreamSettings};
use cairnlog_server::frontend::{
    ConsumerFilter, MergeStep, MergedVisitor, RecordView, StreamUse, TOPIC_NOTE, read_many,
};

use super::{create, describe, of, texts};
use crate::common::clocked::clocked_tests;
use crate::common::{electing as configs, start_cluster};

clocked_tests!(
    many_streams_read_like_single_ones,
    descriptions_have_the_selected_consumers,
    known_ends_equal_the_log,
);

/// Collects the texts of each stream, up to a number of records.
struct Texts {
    by_stream: Vec<Vec<String>>,
    records_left: usize,
}

impl MergedVisitor for Texts {
    fn visit(&mut self, index: usize, record: RecordView<'_>) -> MergeStep {
        self.by_stream[index].push(String::from_utf8(record.bytes.to_vec()).unwrap());
        self.records_left -= 1;
        if self.records_left == 0 { MergeStep::EndAll } else { MergeStep::Continue }
    }
}

/// MANY-1.
async fn many_streams_read_like_single_ones() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&configs(folder.path(), 3)).await;
    let nodes = of(&servers);
    let mut names: Vec<String> = (0..5).map(|number| format!("s{number}")).collect();
    for name in &names {
        create(&nodes[0], name, StreamSettings::default()).await;
    }
    for round in 0..80 {
        let text = round.to_string();
        let shares_round = names.iter().enumerate().filter(|(index, _)| round % (index + 1) == 0);
        let parts: Vec<_> =
            shares_round.map(|(_, name)| StreamAppend::to(name).record(&text)).collect();
        nodes[round % 3].append(&parts, Ack::Quorum).await.unwrap();
    }
    let branch = StreamAppend::to("branch").creating_new(StreamSettings::default());
    let branch = branch.branching("s1", Some(7)).record("own");
    let topic = branch.configuring(OptionsChange::default().note(TOPIC_NOTE, "1"));
    nodes[0].append(&[topic], Ack::Quorum).await.unwrap();
    names.extend(["branch", "s0", "missing"].map(str::to_owned));

    for streams in &nodes {
        let mut found = streams.look_many(&names, StreamUse::Read, |info| info).await;
        found.pop().unwrap().unwrap_err();
        let infos: Vec<_> = found.into_iter().map(Result::unwrap).collect();
        let reads: Vec<_> = infos.iter().map(|info| (info, 2)).collect();
        let collect =
            |records_left| Texts { by_stream: vec![Vec::new(); infos.len()], records_left };

        let (read, errors) = read_many(streams, &reads, collect(usize::MAX)).await.unwrap();
        assert_eq!(errors, []);
        for (info, merged) in infos.iter().zip(read.by_stream) {
            assert_eq!(*info, describe(streams, &info.name).await);
            assert_eq!(merged, texts(streams, info).await[2..], "{}", info.name);
        }
        let (read, _) = read_many(streams, &reads, collect(40)).await.unwrap();
        assert!(read.by_stream.iter().all(|texts| !texts.is_empty()), "no stream starves");
        assert_eq!(streams.list_topics(|info| info.name).await.unwrap(), ["branch"]);
    }
    nodes[1].append(&[StreamAppend::to("branch").deleting()], Ack::Quorum).await.unwrap();
    assert_eq!(nodes[2].list_topics(|info| info.name).await.unwrap(), [""; 0]);
}

async fn descriptions_have_the_selected_consumers() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&configs(folder.path(), 3)).await;
    let nodes = of(&servers);
    create(&nodes[0], "s", StreamSettings::default()).await;
    for consumer in ["a", "b"] {
        nodes[0]
            .append(&[StreamAppend::to("s").committing(consumer, 0)], Ack::Quorum)
            .await
            .unwrap();
    }
    let all = describe(&nodes[0], "s").await.consumers;
    assert_eq!(all.len(), 2);

    let filters = [
        (ConsumerFilter::All, &all[..]),
        (ConsumerFilter::Named("b".into()), &all[1..]),
        (ConsumerFilter::Named("c".into()), &all[..0]),
        (ConsumerFilter::None, &all[..0]),
    ];
    let leader = nodes.iter().find(|node| node.led_epoch().is_some()).unwrap();
    for (filter, expected) in filters {
        let streams = leader.with_consumers(filter);
        assert_eq!(describe(&streams, "s").await.consumers, expected);
        assert_eq!(streams.list("", None, 1).await.unwrap()[0].consumers, expected);
        let mut found = streams.look_many(&["s".to_owned()], StreamUse::Look, |info| info).await;
        assert_eq!(found.remove(0).unwrap().consumers, expected);
    }
}

async fn known_ends_equal_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&configs(folder.path(), 3)).await;
    let nodes = of(&servers);
    create(&nodes[0], "s", StreamSettings::default()).await;
    let streams = nodes.iter().find(|node| node.led_epoch().is_some()).unwrap();
    let mut previous = describe(streams, "s").await;
    for sequence in 0..3 {
        streams.append(&[StreamAppend::to("s").record("text")], Ack::Quorum).await.unwrap();
        let info = describe(streams, "s").await;
        assert_eq!(streams.lsn_before(&info, sequence).await.unwrap(), Some(previous.last_lsn));
        let time_ms = streams.stream_time_at(info.log, info.last_lsn).await.unwrap();
        for _ in 0..2 {
            assert_eq!(streams.last_stream_time(&info).await.unwrap(), time_ms);
        }
        previous = info;
    }
    streams.append(&[StreamAppend::to("s").trimming(2)], Ack::Quorum).await.unwrap();
    assert_eq!(streams.lsn_before(&previous, 2).await.unwrap(), None);
}
