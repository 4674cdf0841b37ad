//! Decides when to close a connection of librdkafka, to wake a stalled producer.
//!
//! If the last coordinator of its group has left the metadata, `send_offsets_to_transaction` waits
//! without a time limit (issue 5511 of librdkafka). It looks for the new coordinator only when a
//! connection begins or ends, and at most once a second.

use std::future::pending;
use std::time::Duration;

use cairnlog_replication::Lsn;
use cairnlog_replication::frontend::TransactionQuery;
use tokio::time::sleep;

use super::broker::Client;
use super::groups::Groups;
use super::wire::Request;

/// How long a connection must be idle before it is closed.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// How long a new leader closes unused connections. By default, librdkafka pauses for at most 10 s
/// between two attempts to connect.
const AFTER_FAILOVER: Duration = Duration::from_secs(15);

/// What a connection has been used for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    /// librdkafka has sent only what it sends in the background. A stalled producer stops here if
    /// the leader that got its AddOffsetsToTxn has failed too.
    Connected,
    /// librdkafka has sent AddOffsetsToTxn. A producer that is not stalled soon ends the
    /// transaction.
    AddedOffsets,
    Other,
}

impl Stage {
    pub(super) fn after(self, version: i16, request: &Request) -> Stage {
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
    pub(super) async fn stalled(self, client: &Client, groups: &Groups) {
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

/// Bindings send their own names, such as `confluent-kafka-python` or `node-rdkafka`.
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
