//! A program that uses the deprecated names of `client`, `server` and `status` compiles and works.
#![allow(deprecated, reason = "that is the subject; a test may panic")]

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::disk::Pool;
use cairnlog_engine::disk::sim::SimDisk;
use cairnlog_replication::client::{
    AppendOptions, Appended, Client, ClientConfig, ClientError, Numbering, ReadOptions,
};
#[cfg(feature = "etcd")]
use cairnlog_replication::coordination::EtcdStore;
use cairnlog_replication::coordination::MemoryStore;
use cairnlog_replication::events::queue::{EventReceiver, EventSender, EventSink};
use cairnlog_replication::frontend::{AccessPolicy, Permissions};
use cairnlog_replication::server::{Server, ServerConfig};
use cairnlog_replication::status::{Role, Status};
use cairnlog_replication::wire::request::{Ack, Sequence, Visibility, WireRecord};

#[tokio::test]
async fn old_names_work() {
    let folder = tempfile::tempdir().unwrap();
    let listen = ([127, 0, 0, 1], 0).into();
    let config = ServerConfig { listen, ..ServerConfig::new(folder.path().join("log")) };
    config.check().unwrap();
    let server = Arc::new(Server::start(config).await.unwrap());

    let deadline = Duration::from_secs(60);
    let config = ClientConfig::new(vec![server.local_addr().to_string()]);
    let client = Client::connect(ClientConfig { deadline, ..config }).await.unwrap();
    // The types of these arguments follow from the signature.
    let appended = client.append(&["1".into()], Default::default()).await.unwrap();
    let Appended { lsns, ack, epoch: _, replicas: _ } = appended;
    assert_eq!((lsns.start.get(), ack), (1, Ack::Quorum));
    let numbering = Numbering::From(Sequence { producer_id: 7, first: 0 });
    let options = AppendOptions { ack: Ack::Local, expected_lsn: Some(lsns.end), numbering };
    let mut appender = client.appender(options).await.unwrap();
    appender.submit(vec![b"2".to_vec()]).await.unwrap();
    assert_eq!(appender.next().await.unwrap().unwrap().ack, Ack::Local);
    assert_eq!(client.next_sequence(7, Ack::Quorum).await, Ok(1));

    let options = ReadOptions { visibility: Visibility::Linearizable, ..Default::default() };
    let mut reader = client.read(options).await.unwrap();
    let mut texts = Vec::new();
    while let Some(WireRecord { data, lsn: _, epoch: _, time_ms: _ }) = reader.next().await.unwrap()
    {
        texts.push(data);
    }
    assert_eq!(texts, ["1", "2"]);

    let status: Status = server.status();
    assert_eq!((status.role, status.end_lsn, status.followers.len()), (Role::Leader, 3, 0));
    assert_eq!(status.to_json()["role"], "leader");
    client.close().await;
    server.shutdown().await.unwrap();
}

/// These types could be used inside `catch_unwind`, and still can.
#[test]
fn catch_unwind_accepts_the_released_types() {
    fn accepted<T: UnwindSafe + RefUnwindSafe>() -> usize {
        size_of::<T>()
    }
    let sizes = [
        accepted::<AccessPolicy>(),
        accepted::<Permissions>(),
        accepted::<ClientError>(),
        accepted::<EventReceiver>(),
        accepted::<EventSender>(),
        accepted::<EventSink>(),
        accepted::<MemoryStore>(),
        #[cfg(feature = "etcd")]
        accepted::<EtcdStore>(),
        accepted::<SimDisk>(),
        accepted::<Pool>(),
    ];
    assert!(sizes.iter().all(|size| *size > 0));
}
