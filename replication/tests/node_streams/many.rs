//! Describing and reading many streams at once.

use cairnlog_replication::frontend::{MergeStep, MergedVisitor, RecordView, TOPIC_NOTE};
use cairnlog_replication::{Ack, OptionsChange, StreamAppend, StreamSettings, StreamUse};

use super::{create, look, of, texts};
use crate::common::clocked::clocked_tests;
use crate::common::{electing as configs, start_cluster};

clocked_tests!(many_streams_read_like_single_ones,);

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

        let (read, errors) = streams.read_many(&reads, collect(usize::MAX)).await.unwrap();
        assert_eq!(errors, []);
        for (info, merged) in infos.iter().zip(read.by_stream) {
            assert_eq!(*info, look(streams, &info.name).await);
            assert_eq!(merged, texts(streams, info).await[2..], "{}", info.name);
        }
        let (read, _) = streams.read_many(&reads, collect(40)).await.unwrap();
        assert!(read.by_stream.iter().all(|texts| !texts.is_empty()), "no stream starves");
        assert_eq!(streams.list_topics(|info| info.name).await.unwrap(), ["branch"]);
    }
    nodes[1].append(&[StreamAppend::to("branch").deleting()], Ack::Quorum).await.unwrap();
    assert_eq!(nodes[2].list_topics(|info| info.name).await.unwrap(), [""; 0]);
}
