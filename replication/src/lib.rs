//! Server and client of a replicated log.
//!
//! One server leads. It sends its log, byte for byte, to the other nodes. An append returns when a
//! majority of the replicas has the records on disk, so the log survives the loss of a minority of
//! the replicas.
//!
//! With [`Coordination::Quorum`], the nodes elect another leader if the leader fails. That is not
//! the default of [`ServerConfig`]: with [`Coordination::Manual`], an operator has to promote a
//! node. In both cases, clients find the new leader.
//!
//! # Append and read
//!
//! With a server at this address (`cairnlog serve --dir log` starts one):
//!
//! ```no_run
//! use cairnlog_replication::{Client, ClientConfig, ReadOptions};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::connect(ClientConfig::new(["127.0.0.1:7400"])).await?;
//!     client.append_record("deposit 100").await?; // a majority has it on disk
//!     let mut reader = client.read(ReadOptions::default()).await?;
//!     while let Some(record) = reader.next_record().await? {
//!         println!("{} {}", record.lsn, String::from_utf8_lossy(&record));
//!     }
//!     Ok(())
//! }
//! ```
//!
//! By default an append waits for a majority of the replicas, and each record is stored once, even
//! if its response is lost. A read returns the committed records up to the end of the log;
//! [`ReadOptions::follows`] waits for more.
//!
//! # Run a server
//!
//! ```
//! use cairnlog_replication::{
//!     AppendOptions, Client, ClientConfig, ReadOptions, Server, ServerConfig,
//! };
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let directory = std::env::temp_dir().join(format!("cairnlog-{}", std::process::id()));
//!     let config = ServerConfig::new(&directory).with_listen("127.0.0.1:0".parse()?);
//!     let server = Server::start(config).await?;
//!
//!     let client = Client::connect(ClientConfig::new([server.local_addr()])).await?;
//!     let batch = ["deposit 100", "withdraw 30"]; // atomic
//!     let appended = client.append(&batch, AppendOptions::default()).await?;
//!     println!("stored as LSN {:?}", appended.lsns);
//!     let mut reader = client.read(ReadOptions::default()).await?;
//!     assert_eq!(reader.next_record().await?.as_deref(), Some(&b"deposit 100"[..]));
//!
//!     client.close().await;
//!     server.shutdown().await?;
//!     std::fs::remove_dir_all(directory)?;
//!     Ok(())
//! }
//! ```
//!
//! `examples/cluster.rs` starts three nodes that elect their leader. The command `cairnlog serve`
//! runs one node as a process. A runtime with one thread is fastest, because most tasks of a server
//! only pass data on to each other.
//!
//! # Where to look
//!
//! - [`Client`]: [`append_record`](Client::append_record) for one record,
//!   [`append`](Client::append) for several, [`appender`](Client::appender) for many appends in
//!   flight, [`read`](Client::read) to read and to follow the log. [`ClientError`] reports whether
//!   a failed call may have stored something.
//! - Named streams: [`Client::append_to_streams`], [`Client::read_stream`], and [`Client::claim`]
//!   for workers that share the records.
//! - [`Server`] and [`ServerConfig`]: [`Coordination`] decides who chooses the leader, [`Status`]
//!   reports the state of a node, and [`events`] reports what has happened to it.
//! - [`frontend`]: the API for a program that embeds a node, and serves its streams in a protocol
//!   of its own. [`frontend::ReplicatedState`] is a replicated state machine for such a program.
//!
//! # Features
//!
//! - `server` (default): the server, front ends, backups and development certificates. With
//!   `default-features = false` the crate is the client alone, with half of the dependencies.
//! - `etcd`: [`Coordination::Register`] with a key of an etcd cluster.
//! - `s3`: backups in buckets of S3-compatible stores.
//! - `sim`: compiles the simulated cluster, for Cairnlog's own tests.
//!
//! # What programs may use
//!
//! The API is what this crate exports. Its code is in the internal crates `cairnlog-protocol`,
//! `-client`, `-datadir`, `-backup` and `-server`, which may change in any release. So may a method
//! or field whose type this crate does not export: it serves the `cairnlog` command.
#![forbid(unsafe_code)]

#[cfg(feature = "server")]
pub mod backup {
    //! The address of a server's backup: see [`ServerConfig::backup`](crate::ServerConfig::backup).
    //! The `cairnlog` command verifies and restores backups.

    pub use cairnlog_backup::BackupUrl;
}

#[cfg(feature = "server")]
pub mod coordination {
    //! The epoch store of [`Coordination::Register`](crate::Coordination::Register), which grants
    //! each epoch to one node.

    pub use cairnlog_server::coordination::{
        ConfigStore, Outcome, Register, StoreError, Versioned, register_from_json, register_to_json,
    };
    #[cfg(feature = "etcd")]
    pub use cairnlog_server::coordination::{EtcdError, EtcdStore};
}

#[cfg(feature = "server")]
pub mod events {
    //! Events of a server, for its operator. Their names, levels and fields are an interface.
    //!
    //! [`queue::queue`] makes the sender for [`ServerConfig::events`](crate::ServerConfig::events),
    //! and its receiver.

    pub use cairnlog_server::events::{
        Entry, Event, EventKind, EventReceiver, EventSender, Level, Value,
    };

    pub mod queue {
        //! Passes events from a server to the thread that prints them.

        pub use cairnlog_server::events::queue::queue;
    }
}

#[cfg(feature = "server")]
pub mod frontend;

#[cfg(feature = "server")]
pub use cairnlog_client::make_development_certificates;
pub use cairnlog_client::{
    Ack, AppendAnswers, AppendOptions, AppendSubmitter, Appended, AppendedToStreams, Appender,
    BranchInfo, Claim, ClaimOptions, Client, ClientConfig, ClientError, Command, CongestionControl,
    ConsumerInfo, Envelope, Epoch, ErrorKind, Header, Headers, KeyOptions, LogChange, LogLimits,
    Lsn, LsnRange, MembershipChange, NewLogs, NewRecord, NodeId, OptionsChange, Outcome,
    ReadOptions, Reader, Record, Role, SlowConnect, Status, StreamAppend, StreamError, StreamInfo,
    StreamOptions, StreamReadOptions, StreamReader, StreamRecord, StreamSettings, TimestampMode,
    TransportError, Visibility, Why,
};
#[cfg(feature = "server")]
pub use cairnlog_server::{Coordination, Event, EventKind, Server, ServerConfig, ServerError};

// Compiles the examples of the README.
#[cfg(all(doctest, feature = "server"))]
#[doc = include_str!("../README.md")]
struct Readme;
