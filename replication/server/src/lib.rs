//! The server of a replicated log: it runs the protocol on disk, network and clock, and serves
//! clients and front ends.
//!
//! The modules, lowest first:
//!
//! | module | job |
//! | --- | --- |
//! | [`coordination`] | the epoch store, which decides who may lead |
//! | [`events`] | tells the operator what has happened |
//! | `driver` | the event loop around the state machines, and its threads for the disk |
//! | `admission`, `tables` | admit and acknowledge appends; keep producers and streams |
//! | `traffic`, `status` | count requests, and report the state of a node |
//! | `node` | one replicated log on this node |
//! | `server` | a process with its nodes and its clients |
//! | [`frontend`] | the operations for front ends, such as the HTTP server |
//! | `sim` | a whole cluster in one thread, for tests |
//!
//! **This crate is not an API.** It is a part of `cairnlog-replication`, and may change in any
//! release.
#![forbid(unsafe_code)]

mod admission;
pub mod coordination;
mod driver;
pub mod events;
pub mod frontend;
#[cfg(test)]
#[path = "../../tests/common/golden.rs"]
mod golden_tests;
pub mod internals;
mod node;
mod server;
mod setters;
#[cfg(feature = "sim")]
pub mod sim;
mod survival;
mod tables;
mod ticks;
mod traffic;

pub use cairnlog_backup as backup;
use cairnlog_client::{boxed, status, text_file};
pub use cairnlog_client::{client, transport, wire};
use cairnlog_datadir::{checked_file, dates_ahead, lineage_file, storage_error, wall_clock};
pub use cairnlog_datadir::{cluster_state, lineage, producers};
pub use cairnlog_protocol as protocol;
use cairnlog_protocol::layout;

pub use cairnlog_engine::answers::{Epoch, JobStatus};
pub use cairnlog_engine::streams::{
    BranchInfo, Command, ConsumerInfo, Envelope, EnvelopeError, Header, Headers, KeyOptions,
    NewRecord, OptionsChange, ProducerBatch, StreamAppend, StreamError, StreamInfo, StreamOptions,
    StreamPlace, StreamSettings, StreamsSummary, TimestampMode,
};
pub use cairnlog_engine::{Lsn, LsnRange};
pub use client::append::Appended;
pub use client::appender::{AppendAnswers, AppendSubmitter, Appender};
pub use client::error::{ClientError, ErrorKind, Why};
pub use client::handle::Client;
pub use client::options::{Ack, AppendOptions, ClientConfig, ReadOptions, Visibility};
pub use client::reader::{Reader, Record};
pub use client::slow_connect::SlowConnect;
pub use client::streams::{AppendedToStreams, StreamReadOptions, StreamReader, StreamRecord};
pub use events::{Event, EventKind};
pub use node::ServerError;
pub use node::config::{Coordination, ServerConfig};
pub use protocol::members::MembershipChange;
pub use protocol::node_id::NodeId;
pub use server::handle::Server;
pub use status::report::{
    BackupGap, BackupPeriod, BackupStatus, CertificateReport, FollowerStatus, ListedLog,
    MismatchStatus, NotedPeriod, Restorability, Role, StandbyStatus, Status, Survival,
    TokenFileStatus,
};
pub use status::streams::{CompactionProgress, SlowConsumer, StreamsStatus, TransactionStatus};
pub use transport::{
    CertificateStatus, CongestionControl, PeerLink, TransportError, certificates_in,
};
pub use transport::{
    development_hosts, make_development_certificates, make_development_certificates_for,
};
pub use wire::erasure::{
    BackupErasure, Copies, ErasureProgress, ErasureState, LogErasure, NodeErasure,
};
pub use wire::request::{APPENDS_IN_FLIGHT_MAX, Outcome};
pub use wire::streams::{Claim, ClaimOptions, LogChange, LogLimits, NewLogs};
