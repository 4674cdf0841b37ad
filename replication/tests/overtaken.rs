//! Readers whose next record is trimmed before they get it.

use std::time::Duration;

use cairnlog_replication::{
    AppendOptions, Client, ClientConfig, ClientError, StreamAppend, StreamError, StreamReadOptions,
    StreamReader, StreamSettings,
};
use tokio::time::timeout;

use crate::common::clocked::clocked_tests;
use crate::common::{cluster, start_again, until_ready};

clocked_tests!(a_trim_fails_only_readers_with_a_position,);

async fn append(client: &Client, part: StreamAppend<'_>) {
    client.append_to_streams(&[part], AppendOptions::default()).await.unwrap();
}

/// A reader of the empty stream "a" that has got the opening response.
async fn waiting_reader(client: &Client, options: StreamReadOptions) -> StreamReader {
    let mut reader = client.read_stream("a", options.with_follow(true)).await.unwrap();
    while reader.next_sequence().is_none() {
        assert!(timeout(Duration::from_millis(20), reader.next_record()).await.is_err());
    }
    reader
}

/// STREAM-READER-3.
async fn a_trim_fails_only_readers_with_a_position() {
    let folder = tempfile::tempdir().unwrap();
    let config = cluster(folder.path(), 1).remove(0);
    let server = start_again(&config).await;
    let mut client_config =
        ClientConfig::new([config.listen]).with_tls_folder(folder.path().join("tls/client"));
    client_config.deadline = Duration::from_secs(60);
    let client = Client::connect(client_config).await.unwrap();
    append(&client, StreamAppend::to("a").creating(StreamSettings::default())).await;

    let options = StreamReadOptions::default;
    let oldest = waiting_reader(&client, options()).await;
    let by_time = waiting_reader(&client, options().with_since_ms(1)).await;
    let at_end = waiting_reader(&client, options().at_end()).await;
    let by_offset = waiting_reader(&client, options().with_from(0)).await;

    // The restart breaks the lanes, so that no record is sent before the trim.
    server.shutdown().await.unwrap();
    let server = start_again(&config).await;
    until_ready(std::slice::from_ref(&server)).await;
    append(&client, StreamAppend::to("a").record("0")).await;
    let mut begun = client.read_stream("a", options().with_follow(true)).await.unwrap();
    assert_eq!(begun.next_record().await.unwrap().unwrap().sequence, 0);

    server.shutdown().await.unwrap();
    let server = start_again(&config).await;
    until_ready(std::slice::from_ref(&server)).await;
    append(&client, StreamAppend::to("a").record("1").record("2").record("3")).await;
    append(&client, StreamAppend::to("a").trimming(2)).await;

    for mut reader in [oldest, by_time] {
        for sequence in [2, 3] {
            assert_eq!(reader.next_record().await.unwrap().unwrap().sequence, sequence);
        }
    }
    for mut reader in [at_end, by_offset, begun] {
        let error = reader.next_record().await.unwrap_err();
        assert!(matches!(error, ClientError::Stream(StreamError::OutOfRange { .. })), "{error:?}");
    }
    server.shutdown().await.unwrap();
}
