//! The API for front ends: programs that serve the streams of a cluster in a protocol of their own,
//! in the process of a node. The HTTP server of `cairnlog serve` is such a front end.
//!
//! Start a node with [`Server::start`](crate::Server::start), and get its [`NodeStreams`] with
//! [`Server::streams`](crate::Server::streams). A front end can run on every node, and on any Tokio
//! runtime of the process. It need not know which node leads, or which log contains a stream (a
//! cluster can shard its streams over several logs).
//!
//! # Guarantees
//!
//! - **Every node serves every operation.** A node uses its own replica of the log if it can: for
//!   appends and claims if it leads, and for reads if it has the records. Otherwise it forwards the
//!   operation to another node. An operation is retried for 10 s while the leader changes.
//! - **An append is atomic and is stored once,** even if the leader changes in the meantime. If it
//!   fails, [`ClientError::outcome`](crate::ClientError::outcome) reports whether it may have been
//!   stored.
//! - **Reads are linearizable.** The description (metadata) of a stream, or a list of streams,
//!   includes every record that was acknowledged at `quorum` before the call, on any node. Without
//!   a leader it fails. The exception is [`NodeStreams::look_in_copy`].
//! - **A description identifies one stream.** An operation that is given a
//!   [`StreamInfo`](crate::StreamInfo) never refers to a later stream of the same name. Only a
//!   committed deletion or trim makes it fail.
//! - **The server's own state is hidden.** No name, list, prefix, claim or branch reaches the
//!   streams below `__cairnlog/` that hold basins, tokens and Kafka's groups.
//! - **A waiting reader is woken only by its own stream.**
//! - **A node that shuts down finishes the operations in flight,** and refuses new ones as
//!   retryable.
//!
//! # Main types
//!
//! | task | methods of [`NodeStreams`] | types |
//! | --- | --- | --- |
//! | append, create, delete | [`append_with_receipt`], [`append`] | [`Receipt`] |
//! | describe streams | [`look`], [`look_again`], [`look_many`], [`list`] | [`StreamUse`] |
//! | read a stream | [`read_records`] | [`ReadCursor`], [`RecordView`] |
//! | wait for records | [`wait_for_records`], [`watch`] | [`StreamWatch`] |
//! | share records among workers | [`claim_with_records`], [`keep_claim`] | [`ClaimedRecords`] |
//!
//! For health checks and metrics, [`Server::monitor`](crate::Server::monitor) returns a
//! [`NodeMonitor`]. A [`ReplicatedState`] keeps a state machine on every node.
//!
//! A front end for clients that it does not trust also needs the following. All front ends of a
//! process share one [`AccessPolicy`] and one [`Resources`].
//!
//! | task | types |
//! | --- | --- |
//! | decide who may do what | [`AccessPolicy`], [`Permissions`], [`TrustedNetwork`] |
//! | limit the memory of all connections | [`Resources`], [`MemoryBudget`] |
//! | read within that limit, once for many live readers | [`ChunkReader`], [`Encoder`] |
//! | serve a long poll | [`ChunkReader::long_poll`], [`PollOutcome`] |
//!
//! # Example
//!
//! ```
//! use std::ops::ControlFlow;
//!
//! use cairnlog_replication::frontend::{ReadCursor, StreamUse};
//! use cairnlog_replication::{Ack, Server, ServerConfig, StreamAppend, StreamSettings};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let directory = std::env::temp_dir().join(format!("frontend-{}", std::process::id()));
//!     let config = ServerConfig::new(&directory).with_listen("127.0.0.1:0".parse()?);
//!     let server = Server::start(config).await?;
//!     let streams = server.streams();
//!
//!     let order = StreamAppend::to("orders").creating(StreamSettings::default()).record("a pear");
//!     let receipt = streams.append_with_receipt(&[order], Ack::Quorum).await?;
//!     assert_eq!(receipt.parts[0].sequences, 0..1);
//!
//!     let info = streams.look("orders", StreamUse::Read).await?;
//!     let mut cursor = ReadCursor::at(0);
//!     let read = streams.read_records(&info, &mut cursor, Vec::new(), |times, record| {
//!         times.push(Some(record.time_ms));
//!         ControlFlow::Continue(())
//!     });
//!     let (times, progress) = read.await?;
//!     assert_eq!(times, [receipt.time_ms]);
//!     assert!(progress.is_at_end);
//!
//!     server.shutdown().await?;
//!     std::fs::remove_dir_all(directory)?;
//!     Ok(())
//! }
//! ```
//!
//! `examples/frontend.rs` is a complete front end with a small protocol of its own.
//!
//! [`append`]: NodeStreams::append
//! [`append_with_receipt`]: NodeStreams::append_with_receipt
//! [`claim_with_records`]: NodeStreams::claim_with_records
//! [`keep_claim`]: NodeStreams::keep_claim
//! [`list`]: NodeStreams::list
//! [`look`]: NodeStreams::look
//! [`look_again`]: NodeStreams::look_again
//! [`look_many`]: NodeStreams::look_many
//! [`read_records`]: NodeStreams::read_records
//! [`wait_for_records`]: NodeStreams::wait_for_records
//! [`watch`]: NodeStreams::watch

pub use cairnlog_server::frontend::{
    AccessError, AccessPolicy, Caller, Chunk, ChunkError, ChunkReader, ChunkRequest,
    ClaimedRecords, Cutoff, Encoder, InvalidNetwork, InvalidTokens, LastRecord, MemoryBudget,
    MemoryExhausted, NodeMonitor, NodeStreams, OwnedRecord, PartReceipt, Permission,
    PermissionDenied, Permissions, PollOutcome, ReadCursor, ReadLimits, ReadProgress, Receipt,
    RecordView, ReplicatedState, Reservation, Resources, StreamUse, StreamWatch, Tail,
    TokenFileError, TrustedNetwork,
};
