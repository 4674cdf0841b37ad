//! Lists of streams whose descriptions do not fit into one frame.

use std::path::Path;

use cairnlog_replication::frontend::Permissions;
use cairnlog_replication::{
    AppendOptions, Client, ClientConfig, OptionsChange, Server, ServerConfig, StreamAppend,
    StreamInfo, StreamSettings,
};

use crate::common::{electing, node, some_leader, start_all, start_cluster};

fn names(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("notes/{number:04}")).collect()
}

fn names_of(streams: &[StreamInfo]) -> Vec<&str> {
    streams.iter().map(|info| info.name.as_str()).collect()
}

async fn client_of(folder: &Path, configs: &[ServerConfig]) -> Client {
    let servers = configs.iter().map(|config| config.listen);
    let config = ClientConfig::new(servers).with_tls_folder(folder.join("tls/client"));
    Client::connect(config).await.unwrap()
}

/// LISTING-1.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn large_notes_do_not_shorten_a_list() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 3);
    for config in &mut configs {
        config.witness = Some(node(3));
    }
    let servers = start_cluster(&configs).await;
    let client = client_of(folder.path(), &configs).await;

    // JSON has 6 bytes for each byte of the last 100 streams' notes. All notes take 50 MB.
    let names = names(1001);
    let note_of = |index: usize| if index < 901 { "n" } else { "\u{1}" }.repeat(4096);
    for (index, name) in names.iter().enumerate() {
        let mut options = OptionsChange::default();
        for number in 0..8 {
            options = options.note(number.to_string(), note_of(index));
        }
        let create = StreamAppend::to(name).creating(StreamSettings::default());
        let parts = [create.configuring(options)];
        client.append_to_streams(&parts, AppendOptions::default()).await.unwrap();
    }

    let listed = client.list_streams("", None, usize::MAX).await.unwrap();
    assert_eq!(names_of(&listed), names);
    for (index, info) in listed.iter().enumerate() {
        assert!(info.options.notes.len() == 8 && info.options.notes["7"] == note_of(index));
    }
    let part = client.list_streams("notes/", Some(&names[9]), 200).await.unwrap();
    assert!(part == listed[10..210]);

    // The witness has no copy of the log, so it gets its pages from the leader.
    for streams in servers.iter().map(Server::streams) {
        assert_eq!(names_of(&streams.list("", None, 1000).await.unwrap()), names[..1000]);
        let permissions = Permissions::all();
        let summaries = streams.list_readable(&permissions, "", Some(&names[899]), 1000, |info| {
            info.options.notes.len()
        });
        assert_eq!(summaries.await.unwrap(), [8; 101]);
    }
}

/// LISTING-1.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_list_beyond_one_frame_needs_pages() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 1);
    let servers = start_all(&configs).await;
    some_leader(&servers).await;
    let client = client_of(folder.path(), &configs).await;

    // JSON has 2 MB for the consumers of each stream.
    let names = names(17);
    let consumers: Vec<String> = (0..1000).map(|number| format!("{number:\"<1024}")).collect();
    for name in &names {
        client.create_stream(name, StreamSettings::default()).await.unwrap();
        for some in consumers.chunks(100) {
            let mut commits = StreamAppend::to(name);
            for consumer in some {
                commits = commits.committing(consumer, 0);
            }
            client.append_to_streams(&[commits], AppendOptions::default()).await.unwrap();
        }
    }

    let listed = client.list_streams("", None, 1000).await.unwrap();
    assert_eq!(names_of(&listed), names);
    assert!(listed.iter().all(|info| info.consumers.len() == 1000));
}
