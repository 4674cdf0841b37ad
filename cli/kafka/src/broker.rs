//! What all connections of Kafka's clients share, and what a request knows about its client.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_replication::{ClientError, StreamError, StreamInfo};
use cairnlog_server::frontend::{
    AccessPolicy, ConsumerFilter, Frontend, MemoryBudget, NodeMonitor, NodeStreams, Permission,
    PermissionDenied, Permissions, Requester, Reservation, Resources, forwarded_token,
};
use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, Semaphore, SemaphorePermit, watch};
use tokio::time::Instant;

use super::cluster::{Address, Cluster, View};
use super::configs::Retention;
use super::epoch_requests::EpochRequests;
use super::names::{partition_of_stream, topic_of_stream};
use super::produce::Descriptions;
use super::refusal::{Refusal, needs_operator};
use super::topic_ids::KnownIds;
use super::wire::ErrorCode;

/// Clients retry quickly, so a warning is repeated only after this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// At most this many different warnings are logged in one interval.
const WARNINGS_MAX: usize = 32;

/// The share of the memory for requests that frames, their undecoded bytes, may hold. A frame needs
/// more memory to be decoded before it can release its own, so frames that held all of it would
/// wait for each other.
const FRAMES_BYTES_MAX: usize = 48 << 20;
/// The share of that memory for requests that have arrived completely, and are decoded.
const DECODED_BYTES_MAX: usize = 24 << 20;
/// Limits the batches that are compressed or decompressed at a time, for the same reason. Each
/// permit stands for 8 MiB.
const CODEC_PERMITS: usize = 6;
/// How many large responses of one kind may be built at a time.
const LARGE_RESPONSES_MAX: usize = 4;
/// Building a list of all topics takes this much memory for each partition.
const LISTED_STREAM_BYTES: usize = 300;
/// Most streams of a large log are no partitions, so the estimate for a list has this limit.
const LISTING_BYTES_MAX: usize = 6 << 20;
/// The share of the memory for responses that connections may keep between two Fetch requests.
pub(super) const SUBSCRIPTIONS_BYTES_MAX: usize = 32 << 20;

/// The limit for a transactional id. With a prefix, the id must fit into the name of a stream.
const TRANSACTIONAL_ID_BYTES_MAX: usize = 1000;

/// The memory of a request, for its frame and for its decoded form. Each is reserved twice: in the
/// budget of all front ends, and (`_share`) in the part of it that this front end may use.
#[derive(Default)]
pub(super) struct FrameMemory {
    pub(super) frame: Reservation,
    pub(super) frame_share: Reservation,
    pub(super) decoded: Reservation,
    pub(super) decoded_share: Reservation,
}

/// The settings of the front end.
pub struct BrokerConfig {
    /// Shared with the server's other client protocols.
    pub access: Arc<AccessPolicy>,
    /// Shared with the server's other client protocols.
    pub resources: Resources,
    /// The name to which a token must be allowed to append, to use a consumer group.
    pub group_permission_name: fn(&str) -> String,
    /// The same for a transactional id.
    pub transaction_permission_name: fn(&str) -> String,
    /// The greatest `transaction.timeout.ms`.
    pub transaction_timeout_max: Duration,
    /// How long a member of the new group protocol may be silent.
    pub session_timeout: Duration,
    /// The number of partitions of a topic whose creator names none.
    pub partitions: i32,
    /// Whether a Metadata request may create the topics that it names.
    pub creates_by_use: bool,
    /// The retention of a topic whose creator names none.
    pub keep_seconds: Option<u64>,
    /// The `message.timestamp.after.max.ms` of a topic whose creator specifies none.
    pub timestamp_after_ms_max: u64,
    /// Whether topics with the policy `compact` get the option `keys`.
    pub compacts: bool,
    /// The limits of log 1.
    pub retention: Retention,
    /// The limit for the files of log 1. It deletes records only if the log was never tiered.
    pub retain_disk_bytes: Option<u64>,
    /// Logs a warning for the operator.
    pub warn: Box<dyn Fn(String) + Send + Sync>,
}

/// This node as a Kafka broker: the state that all connections share.
pub(super) struct Broker {
    pub(super) config: BrokerConfig,
    pub(super) streams: NodeStreams,
    pub(super) cluster: Cluster,
    /// Becomes true when the server stops.
    pub(super) stopping: watch::Sender<bool>,
    /// The permits of the batches that are being compressed or decompressed.
    pub(super) codecs: Semaphore,
    /// The share of memory for frames. The next two are those for decoded requests, and for the
    /// partitions that connections cache between two Fetch requests.
    pub(super) frames: MemoryBudget,
    pub(super) decoded: MemoryBudget,
    pub(super) subscriptions: MemoryBudget,
    /// One permit for each response about all topics or groups, while it is built.
    pub(super) listings: Semaphore,
    /// The same for large responses about named topics or groups. They have their own permits,
    /// because a listing can wait for the leader of any log.
    pub(super) descriptions: Semaphore,
    /// How often this node has changed the limits with which a topic refuses batches (`guards`).
    /// Each change outdates the cache `partitions`.
    pub(super) guard_changes: AtomicU64,
    /// The number of the next connection.
    pub(super) next_connection: AtomicU64,
    /// A cache of the descriptions of the partitions to which producers write.
    pub(super) partitions: Descriptions,
    /// A cache of the names of topics, by their ids.
    pub(super) known_ids: KnownIds,
    /// Held during a search for the names of topic ids.
    pub(super) id_search: AsyncMutex<()>,
    /// The requests that Metadata sends to the leaders of logs.
    pub(super) epoch_requests: EpochRequests,
    /// When each recent warning was logged.
    warned: Mutex<HashMap<String, Instant>>,
    /// A lock for each topic that a request is changing.
    topic_locks: Mutex<HashMap<String, Weak<AsyncMutex<()>>>>,
}

impl Broker {
    pub(super) fn new(config: BrokerConfig, streams: NodeStreams, monitor: NodeMonitor) -> Broker {
        Broker {
            config,
            streams: streams.with_consumers(ConsumerFilter::None),
            cluster: Cluster::new(monitor),
            stopping: watch::Sender::new(false),
            codecs: Semaphore::new(CODEC_PERMITS),
            frames: MemoryBudget::new(FRAMES_BYTES_MAX),
            decoded: MemoryBudget::new(DECODED_BYTES_MAX),
            subscriptions: MemoryBudget::new(SUBSCRIPTIONS_BYTES_MAX),
            listings: Semaphore::new(LARGE_RESPONSES_MAX),
            descriptions: Semaphore::new(LARGE_RESPONSES_MAX),
            guard_changes: AtomicU64::new(0),
            next_connection: AtomicU64::new(0),
            partitions: Descriptions::default(),
            known_ids: KnownIds::default(),
            id_search: AsyncMutex::new(()),
            epoch_requests: EpochRequests::default(),
            warned: Mutex::default(),
            topic_locks: Mutex::default(),
        }
    }

    /// Waits for one of the `permits`, and then for the estimated memory of a response that grows
    /// with the cluster.
    pub(super) async fn prepare_listing<'a>(
        &self,
        permits: &'a Semaphore,
    ) -> Result<(SemaphorePermit<'a>, Reservation), Refusal> {
        let permit = permits.acquire().await.expect("the semaphore is never closed");
        let streams: u64 = self
            .cluster
            .status()
            .all_logs()
            .filter_map(|(_, log)| Some(log.streams.as_ref()?.streams))
            .sum();
        let bytes =
            usize::try_from(streams).unwrap_or(usize::MAX).saturating_mul(LISTED_STREAM_BYTES);
        let memory = self.config.resources.response_memory();
        Ok((permit, memory.reserve(bytes.min(LISTING_BYTES_MAX)).await?))
    }

    /// Waits until no other request to this node changes the topic.
    pub(super) async fn lock_topic(&self, topic: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.topic_locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(topic).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(topic.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// Logs a warning, unless it was logged recently.
    pub(super) fn warn(&self, text: String) {
        let mut warned = self.warned.lock();
        warned.retain(|_, time| time.elapsed() < WARNING_INTERVAL);
        if warned.len() < WARNINGS_MAX && !warned.contains_key(&text) {
            warned.insert(text.clone(), Instant::now());
            (self.config.warn)(text);
        }
    }

    /// The error for a client whose change of `stream` has failed. Most clients show only its code,
    /// so the operator gets the reason if the client would retry in vain.
    pub(super) fn refusal_of_change(&self, stream: &str, error: ClientError) -> Refusal {
        if needs_operator(&error)
            || matches!(error, ClientError::Stream(StreamError::Transaction { .. }))
        {
            self.warn(format!("a Kafka client cannot write to the stream {stream:?}: {error}"));
        }
        error.into()
    }

    /// Checks that a stream is in log 1, because only those can take part in a transaction.
    pub(super) fn check_first_log(&self, info: &StreamInfo) -> Result<(), Refusal> {
        if info.log <= 1 {
            return Ok(());
        }
        let StreamInfo { name, log, .. } = info;
        let text =
            format!("a transaction cannot use the stream {name:?}: it is in log {log}, not 1");
        self.warn(text.clone());
        Err(Refusal::new(ErrorCode::INVALID_TOPIC_EXCEPTION, text))
    }

    /// Completes when the server stops.
    pub(super) async fn stopped(&self) {
        // The sender lives as long as `self`.
        let _ = self.stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }
}

/// The client of a request.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) broker: Arc<Broker>,
    pub(super) peer: IpAddr,
    /// Operators use other protocols than Kafka's.
    pub(super) frontend: Frontend,
    /// The id in the header of the request. Empty for Produce, Fetch and EndTxn, and for operators.
    pub(super) client_id: String,
    /// For an operator's command, `cert:` and the name in its certificate.
    pub(super) certificate: Option<String>,
    /// A later connection to this node has a greater number.
    pub(super) connection: u64,
    /// The index of the listener at which it has connected.
    pub(super) listener: usize,
    /// The address of that listener for clients.
    pub(super) own_address: Address,
    /// The reason, if the client has no access at all.
    pub(super) permissions: Result<Permissions, String>,
}

impl Client {
    pub(super) fn streams(&self) -> &NodeStreams {
        &self.broker.streams
    }

    /// A handle for changing the topic that has this stream. The server logs each change through it
    /// with the identity of this client.
    pub(super) fn streams_for_change(&self, stream: &str) -> NodeStreams {
        let topic = topic_of_stream(partition_of_stream(stream).0);
        self.streams().with_requester(Some(self.requester().with_topic(topic.as_deref())))
    }

    pub(super) fn requester(&self) -> Requester {
        if let Some(certificate) = &self.certificate {
            return Requester::named(self.frontend, self.peer, Some(certificate), &self.client_id);
        }
        let permissions = self.permissions.as_ref().ok();
        Requester::new(self.frontend, self.peer, permissions, &self.client_id)
    }

    /// The brokers and leaders, with the addresses for this client's listener.
    pub(super) fn view(&self) -> View {
        self.broker.cluster.view(self.listener, &self.own_address)
    }

    /// Like `view`, but waits for a while if log 1 has no leader.
    pub(super) async fn view_with_leader(&self) -> View {
        self.broker.cluster.view_with_leader(self.listener, &self.own_address).await
    }

    /// Whether the client has logged in with a token that is no longer valid.
    pub(super) fn is_revoked(&self) -> bool {
        self.permissions.as_ref().is_ok_and(Permissions::is_revoked)
    }

    pub(super) fn may(&self, permission: Permission, stream: &str) -> bool {
        self.permissions.as_ref().is_ok_and(|granted| granted.allows(permission, stream))
    }

    /// Whether the client may know that a stream exists.
    pub(super) fn may_describe(&self, stream: &str) -> bool {
        let permissions = [Permission::Read, Permission::Append, Permission::Manage];
        permissions.into_iter().any(|permission| self.may(permission, stream))
    }

    pub(super) fn check_describe(&self, stream: &str) -> Result<(), Refusal> {
        if self.may_describe(stream) { Ok(()) } else { self.check(Permission::Read, stream) }
    }

    /// Requires a permission for the stream of a partition. A refusal names the topic.
    pub(super) fn check(&self, permission: Permission, stream: &str) -> Result<(), Refusal> {
        self.check_with(permission, stream, |error| {
            match topic_of_stream(partition_of_stream(stream).0) {
                Some(topic) => error.for_topic(topic),
                None => error,
            }
        })
    }

    /// Like `check`, for a client that has named the stream itself.
    pub(super) fn check_stream(&self, permission: Permission, stream: &str) -> Result<(), Refusal> {
        self.check_with(permission, stream, |error| error)
    }

    fn check_with(
        &self,
        permission: Permission,
        stream: &str,
        reword: impl FnOnce(PermissionDenied) -> PermissionDenied,
    ) -> Result<(), Refusal> {
        let denied = match &self.permissions {
            Ok(granted) => {
                granted.check(permission, stream).err().map(|error| reword(error).to_string())
            }
            Err(reason) => Some(reason.clone()),
        };
        denied.map_or(Ok(()), |text| Err(self.deny(ErrorCode::TOPIC_AUTHORIZATION_FAILED, text)))
    }

    /// Checks that the client has any access.
    pub(super) fn check_cluster(&self) -> Result<(), Refusal> {
        match &self.permissions {
            Ok(_) => Ok(()),
            Err(reason) => Err(self.deny(ErrorCode::CLUSTER_AUTHORIZATION_FAILED, reason.clone())),
        }
    }

    pub(super) fn may_use_group(&self, group: &str) -> bool {
        self.may(Permission::Append, &(self.broker.config.group_permission_name)(group))
    }

    pub(super) fn check_group(&self, group: &str) -> Result<(), Refusal> {
        if self.may_use_group(group) {
            return Ok(());
        }
        let text = self.lack_of(&format!("the group {group:?}"), "--group");
        Err(self.deny(ErrorCode::GROUP_AUTHORIZATION_FAILED, text))
    }

    pub(super) fn may_use_transactional_id(&self, id: &str) -> bool {
        self.may(Permission::Append, &(self.broker.config.transaction_permission_name)(id))
    }

    pub(super) fn check_transactional_id(&self, id: &str) -> Result<(), Refusal> {
        if !(1..=TRANSACTIONAL_ID_BYTES_MAX).contains(&id.len()) || id.contains(char::is_control) {
            let text = format!(
                "invalid transactional id: it must have 1 to {TRANSACTIONAL_ID_BYTES_MAX} bytes \
                 and no control characters, and has {} bytes",
                id.len()
            );
            return Err(self.deny(ErrorCode::INVALID_REQUEST, text));
        }
        if !self.may_use_transactional_id(id) {
            let text = self.lack_of(&format!("the transactional id {id:?}"), "--transactions");
            return Err(self.deny(ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, text));
        }

        Ok(())
    }

    /// The message for a client that may not use `what`. `flag` is the flag of `cairnlog token`
    /// that grants it.
    fn lack_of(&self, what: &str, flag: &str) -> String {
        match &self.permissions {
            Ok(granted) if granted.is_revoked() => {
                format!("cannot use {what}: the token was revoked, or has expired")
            }
            Ok(granted) => format!(
                "the token has no permission for {what}, which `cairnlog token grant NAME {flag}` \
                 adds (token {:?})",
                forwarded_token(granted).unwrap_or_default().name
            ),
            Err(reason) => reason.clone(),
        }
    }

    /// Reports a denied request to the operator too, because most clients show only the code.
    pub(super) fn deny(&self, code: ErrorCode, text: String) -> Refusal {
        self.broker.warn(format!("refused the Kafka client at {}: {text:.1024}", self.peer));
        Refusal::new(code, text)
    }
}

/// `None` if the system has no random numbers.
pub(super) fn random_number() -> Option<u64> {
    Some(u64::from_le_bytes(generate(&SystemRandom::new()).ok()?.expose()))
}
