//! Tests of the reader as a stream. Those of `handle` cover how it finds its records.

use super::*;
use crate::client::test_cluster::Fake;
use crate::{AppendOptions, Client, ClientConfig};

async fn client(fake: &Fake) -> Client {
    let dial = Box::new(fake.clone());
    let client = Client::connect_with_dialer(ClientConfig::new(["a", "b", "c"]), dial).await;
    client.expect("nodes are up")
}

/// The next item of the stream.
async fn next_of(reader: &mut Reader) -> Option<Result<Record, ClientError>> {
    poll_fn(|context| Pin::new(&mut *reader).poll_next(context)).await
}

fn text(record: &Record) -> &str {
    std::str::from_utf8(record).expect("a text")
}

#[tokio::test(start_paused = true)]
async fn a_stream_has_the_same_records() {
    let fake = Fake::new();
    let client = client(&fake).await;
    client.append(&["1", "2", "3", "4"], AppendOptions::default()).await.expect("it is led");
    // The next server has to continue.
    fake.with(|world| world.read_breaks_after = Some(2));
    let mut reader = client.read(ReadOptions::default()).await.expect("nodes are up");
    let mut texts = Vec::new();
    for _ in 0..2 {
        let record = next_of(&mut reader).await.expect("there are more").expect("it is read");
        texts.push(text(&record).to_owned());
        let record = reader.next_record().await.expect("it is read").expect("there are more");
        texts.push(text(&record).to_owned());
    }
    assert_eq!(texts, ["1", "2", "3", "4"]);
    assert_eq!(next_of(&mut reader).await, None);
}

/// The stream has asked for a record when the caller turns to `next_record`.
#[tokio::test(start_paused = true)]
async fn a_record_that_a_stream_waits_for_is_not_lost() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let mut reader = client.read(ReadOptions::default().with_follow(true)).await.expect("up");
    client.append_record("1").await.expect("it is led");
    assert!(next_of(&mut reader).await.is_some());
    let waited = tokio::time::timeout(std::time::Duration::from_secs(5), next_of(&mut reader));
    assert!(waited.await.is_err(), "there is none");
    assert_eq!(reader.next_lsn(), Some(Lsn::new(2)));
    client.append_record("2").await.expect("it is led");
    let record = reader.next_record().await.expect("it is read").expect("it follows");
    assert_eq!((record.lsn, record.bytes(), record.as_ref()), (Lsn::new(2), &b"2"[..], &b"2"[..]));
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_after_a_final_error() {
    let fake = Fake::new();
    fake.with(|world| world.first = ["a", "b", "c"].map(|at| (at.to_owned(), Lsn::new(5))).into());
    let client = client(&fake).await;
    let options = ReadOptions::default().with_from(Lsn::new(1));
    let mut reader = client.read(options).await.expect("nodes are up");
    let trimmed = next_of(&mut reader).await;
    assert!(matches!(trimmed, Some(Err(ClientError::Final(_)))), "{trimmed:?}");
    assert_eq!(next_of(&mut reader).await, None);
}

#[test]
fn a_reader_can_be_shared() {
    fn accepted<T: Send + Sync + Unpin>() -> usize {
        size_of::<T>()
    }
    assert!(accepted::<Reader>() > 0);
}
