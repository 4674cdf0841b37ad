//! The client of a replicated log, and the network that clients and nodes share.
//!
//! | module | job |
//! | --- | --- |
//! | [`wire`] | the messages between nodes and clients, and their bytes |
//! | [`transport`] | QUIC connections that carry these messages, and their certificates |
//! | [`client`] | finds the leader, appends, reads, and retries |
//!
//! **This crate is not an API.** It is a part of `cairnlog-replication`, and may change in any
//! release.
#![forbid(unsafe_code)]

pub mod boxed;
pub mod client;
#[cfg(test)]
#[path = "../../tests/common/golden.rs"]
mod golden_tests;
pub mod status;
pub mod text_file;
pub mod transport;
pub mod wire;

pub use cairnlog_engine::answers::{Epoch, JobStatus};
pub use cairnlog_engine::streams::{
    BranchInfo, Command, ConsumerInfo, Envelope, EnvelopeError, Header, Headers, KeyOptions,
    NewRecord, OptionsChange, ProducerBatch, StreamAppend, StreamError, StreamInfo, StreamOptions,
    StreamPlace, StreamSettings, StreamsSummary, TimestampMode,
};
pub use cairnlog_engine::{Lsn, LsnRange};
pub use cairnlog_protocol::members::MembershipChange;
pub use cairnlog_protocol::node_id::NodeId;
pub use client::append::Appended;
pub use client::appender::{AppendAnswers, AppendSubmitter, Appender};
pub use client::error::{ClientError, ErrorKind, Why};
pub use client::handle::Client;
pub use client::options::{Ack, AppendOptions, ClientConfig, ReadOptions, Visibility};
pub use client::reader::{Reader, Record};
pub use client::slow_connect::SlowConnect;
pub use client::streams::{AppendedToStreams, StreamReadOptions, StreamReader, StreamRecord};
pub use status::report::{
    BackupFork, BackupGap, BackupPeriod, BackupStatus, CertificateReport, FollowerStatus,
    ListedLog, MismatchStatus, NotedPeriod, Restorability, Role, StandbyStatus, Status, Survival,
    TokenFileStatus,
};
pub use status::streams::{CompactionProgress, SlowConsumer, StreamsStatus, TransactionStatus};
pub use status::tiering::{ColdReads, TieringStatus};
pub use transport::{
    CertificateStatus, CongestionControl, PeerLink, TransportError, certificates_in,
};
#[cfg(feature = "certificates")]
pub use transport::{
    development_hosts, make_development_certificates, make_development_certificates_for,
};
pub use wire::erasure::{
    BackupErasure, Copies, ErasureProgress, ErasureState, LogErasure, NodeErasure,
};
pub use wire::request::{APPENDS_IN_FLIGHT_MAX, Outcome};
pub use wire::streams::{Claim, ClaimOptions, LogChange, LogLimits, NewLogs};
