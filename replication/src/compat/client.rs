//! Deprecated names of the module `client`.
//!
//! Each type wraps, or converts to, the type of the same name at the crate root, which has the
//! documentation. The macro `old_struct!` in the parent module generates the conversions; its
//! `rest` clause supplies the fields that only the new type has.

use std::path::PathBuf;
use std::time::Duration;

use crate::client::options::Numbering;
use crate::protocol::members::MembershipChange;
use crate::protocol::node_id::NodeId;
use crate::wire::request::{Ack, Visibility, WireRecord};
use crate::{ClientError, Epoch, Lsn, LsnRange};

old_struct! {
    #[derive(Clone, Debug)]
    ClientConfig {
        servers: Vec<String>,
        tls_folder: Option<PathBuf>,
        deadline: Duration,
        in_flight_bytes_max: usize,
        backoff_min: Duration,
        backoff_max: Duration,
    }
    rest crate::ClientConfig::new(<[String; 0]>::default())
}

impl ClientConfig {
    #[must_use]
    pub fn new(servers: Vec<String>) -> ClientConfig {
        crate::ClientConfig::new(servers).into()
    }
}

old_struct! {
    #[derive(Clone, Copy, Debug)]
    AppendOptions {
        ack: Ack,
        expected_lsn: Option<Lsn>,
        numbering: Numbering,
    }
}

impl Default for AppendOptions {
    fn default() -> AppendOptions {
        crate::AppendOptions::default().into()
    }
}

old_struct! {
    #[derive(Clone, Debug)]
    ReadOptions {
        from: Option<Lsn>,
        to: Option<Lsn>,
        count: Option<u64>,
        min_lsn: Option<Lsn>,
        visibility: Visibility,
        follows: bool,
    }
    rest crate::ReadOptions::default()
}

impl Default for ReadOptions {
    fn default() -> ReadOptions {
        crate::ReadOptions::default().into()
    }
}

old_struct! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    Appended {
        lsns: LsnRange,
        epoch: Epoch,
        ack: Ack,
        replicas: Vec<NodeId>,
    }
    rest crate::Appended {
        lsns: Lsn::NONE..Lsn::NONE,
        sequences: None,
        epoch: Epoch::new(0),
        ack: crate::Ack::Buffered,
        replicas: Vec::new(),
        origin: None,
    }
}

#[deprecated = "use `cairnlog_replication::Client`"]
#[derive(Clone, Debug)]
pub struct Client(crate::Client);

impl Client {
    pub async fn connect(config: ClientConfig) -> Result<Client, ClientError> {
        crate::Client::connect(config.into()).await.map(Client)
    }

    pub async fn append(
        &self,
        records: &[Vec<u8>],
        options: AppendOptions,
    ) -> Result<Appended, ClientError> {
        self.0.append(records, options.into()).await.map(Appended::from)
    }

    pub async fn appender(&self, options: AppendOptions) -> Result<Appender, ClientError> {
        self.0.appender(options.into()).await.map(Appender)
    }

    pub async fn next_sequence(&self, producer_id: u128, ack: Ack) -> Result<u64, ClientError> {
        self.0.next_sequence(producer_id, ack.into()).await
    }

    pub async fn read(&self, options: ReadOptions) -> Result<Reader, ClientError> {
        self.0.read(options.into()).await.map(Reader)
    }

    pub async fn status(&self) -> Result<String, ClientError> {
        self.0.status().await
    }

    pub async fn status_of(&self, server: &str) -> Result<String, ClientError> {
        self.0.status_of(server).await
    }

    pub async fn promote(&self, server: &str, dry_run: bool) -> Result<String, ClientError> {
        self.0.promote(server, dry_run).await
    }

    pub async fn change_member(
        &self,
        server: &str,
        wish: MembershipChange,
    ) -> Result<String, ClientError> {
        self.0.change_member(server, wish).await
    }

    pub async fn close(self) {
        self.0.close().await;
    }
}

#[deprecated = "use `cairnlog_replication::Appender`"]
#[derive(Debug)]
pub struct Appender(crate::Appender);

impl Appender {
    pub async fn submit(&mut self, records: Vec<Vec<u8>>) -> Result<(), ClientError> {
        self.0.submit(&records).await
    }

    pub async fn next(&mut self) -> Option<Result<Appended, ClientError>> {
        Some(self.0.next().await?.map(Appended::from))
    }

    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.0.in_flight()
    }

    #[must_use]
    pub fn split(self) -> (AppendSubmitter, AppendAnswers) {
        let (submitter, responses) = self.0.split();
        (AppendSubmitter(submitter), AppendAnswers(responses))
    }
}

#[deprecated = "use `cairnlog_replication::AppendSubmitter`"]
#[derive(Debug)]
pub struct AppendSubmitter(crate::AppendSubmitter);

impl AppendSubmitter {
    pub async fn submit(&mut self, records: Vec<Vec<u8>>) -> Result<(), ClientError> {
        self.0.submit(&records).await
    }
}

#[deprecated = "use `cairnlog_replication::AppendAnswers`"]
#[derive(Debug)]
pub struct AppendAnswers(crate::AppendAnswers);

impl AppendAnswers {
    pub async fn next(&mut self) -> Option<Result<Appended, ClientError>> {
        Some(self.0.next().await?.map(Appended::from))
    }
}

#[deprecated = "use `cairnlog_replication::Reader`"]
#[derive(Debug)]
pub struct Reader(crate::Reader);

impl Reader {
    pub async fn next(&mut self) -> Result<Option<WireRecord>, ClientError> {
        Ok(self.0.next().await?.map(WireRecord::from))
    }

    #[must_use]
    pub fn next_lsn(&self) -> Option<Lsn> {
        self.0.next_lsn()
    }
}
