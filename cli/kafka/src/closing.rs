//! Decides when to close a connection on which a transactional producer would fail, or stay stuck,
//! after a change of leader. It works around the behavior of three client libraries:
//!
//! - If the last coordinator of its group has left the metadata, `send_offsets_to_transaction` of
//!   librdkafka waits without a time limit (its issue 5511). It looks for the new coordinator only
//!   when a connection begins or ends, and at most once a second.
//! - A connection that was opened before this node became the leader cannot end a transaction
//!   (ENDING-3). Most clients then connect again and retry. kafkajs fails for good, unless its
//!   connection is closed first.
//! - franz-go takes that refusal as a reason to search for the coordinator, and gives up if two
//!   brokers in a row fail. If it gets no response, it only connects again.

use std::future::pending;
use std::time::Duration;

use cairnlog_replication::Lsn;
use cairnlog_server::frontend::TransactionQuery;
use tokio::time::sleep;

use super::broker::Client;
use super::groups::Groups;
use super::wire::{Request, RequestHeader};

/// How long a connection must be idle before it is closed.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// How long a new leader closes unused connections. By default, librdkafka pauses for at most 10 s
/// between two attempts to connect.
const AFTER_FAILOVER: Duration = Duration::from_secs(15);
/// The name under which franz-go introduces itself.
const FRANZ_GO: &str = "kgo";

/// What the requests of a connection say about its client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    stage: Stage,
    /// Whether the client may be a transactional producer of kafkajs, which uses only old versions
    /// of requests. `None` before the first request.
    is_old_producer: Option<bool>,
    is_franz_go: bool,
}

impl Usage {
    /// Updates the guesses about the client with its next request.
    pub(super) fn note(&mut self, header: &RequestHeader, request: &Request) {
        self.stage = self.stage.after(header.version, request);
        let has_other_use = match request {
            Request::Fetch(_) | Request::JoinGroup(_) | Request::Heartbeat(_) => true,
            // A producer that does not retry would lose records with its connection.
            Request::Produce(request) => request.transactional_id.is_none(),
            _ => false,
        };
        // kafkajs uses no flexible version.
        let is_other = has_other_use || header.is_flexible();
        self.is_old_producer = Some(self.is_old_producer != Some(false) && !is_other);
        if let Request::ApiVersions(request) = request {
            self.is_franz_go = request.client_software_name == FRANZ_GO;
        }
    }

    /// Completes when the connection should be closed if it stays idle.
    pub(super) async fn unwanted(self, client: &Client, groups: &Groups) {
        tokio::select! {
            () = self.stage.stalled(client, groups) => {}
            () = groups.wait_for_inheritance_after(client), if self.is_old_producer == Some(true) => {}
        }
    }

    /// Whether the coordinator should close an outdated connection instead of refusing its EndTxn.
    pub(super) fn prefers_no_refusal(self) -> bool {
        self.is_franz_go
    }
}

/// How far librdkafka has got on a connection.
#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    /// librdkafka has sent only what it sends in the background. A stalled producer stops here if
    /// the leader that got its AddOffsetsToTxn has failed too.
    Connected,
    /// librdkafka has sent AddOffsetsToTxn. A producer that is not stalled soon ends the
    /// transaction.
    AddedOffsets,
    #[default]
    Other,
}

impl Stage {
    fn after(self, version: i16, request: &Request) -> Stage {
        match request {
            Request::ApiVersions(request) if is_librdkafka(&request.client_software_name) => {
                Stage::Connected
            }
            // librdkafka uses version 0. So does aiokafka, whose next request prevents the close.
            Request::AddOffsetsToTxn(_) if version == 0 => Stage::AddedOffsets,
            // librdkafka sends these in the background, also while the producer is stalled.
            Request::SaslHandshake(_)
            | Request::SaslAuthenticate(_)
            | Request::Metadata(_)
            | Request::AddPartitionsToTxn(_) => self,
            _ => Stage::Other,
        }
    }

    /// Completes when a connection that stays idle at this stage should be closed.
    async fn stalled(self, client: &Client, groups: &Groups) {
        match self {
            Stage::Connected => loop {
                sleep(IDLE_TIME).await;
                if is_new_leader_with_open_transaction(client, groups).await {
                    return;
                }
            },
            Stage::AddedOffsets => sleep(IDLE_TIME).await,
            Stage::Other => pending().await,
        }
    }
}

/// Whether a client with this name is built on librdkafka. Its bindings send their own names, such
/// as `confluent-kafka-python` or `node-rdkafka`.
fn is_librdkafka(software_name: &str) -> bool {
    software_name.contains("rdkafka") || software_name.starts_with("confluent-kafka")
}

/// Whether this node has just taken over log 1 in a cluster, and a transaction is open.
async fn is_new_leader_with_open_transaction(client: &Client, groups: &Groups) -> bool {
    let Some((epoch, age)) = groups.age_of_term() else { return false };
    if epoch.get() == 1 || age > AFTER_FAILOVER || client.broker.cluster.status().members.len() < 2
    {
        return false;
    }
    let open = client.streams().transactions(epoch, TransactionQuery::OpenAfter(Lsn::NONE), 1);
    open.await.is_ok_and(|open| !open.is_empty())
}
