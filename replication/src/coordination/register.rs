//! The interface of stores that hold the register, and its JSON form. `protocol::register` defines
//! the content.
//!
//! # Epochs
//!
//! Acquires epochs from the register, and marks them as active. `protocol::failover` decides when.
//!
//! # A register in memory
//!
//! A register in memory, for tests and for several nodes in one process.
//!
//! The register is lost with the process. Records are not, because promises are on disk.

pub use crate::protocol::register::Register;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::Pin;

use cairnlog_engine::{Epoch, LeaderId, Promise};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::protocol::{ActivationResult, EpochGrant, EpochRequest, Members, NodeId, Sets};

impl Register {
    /// Encodes the register as JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(&Text::from(self)).expect("numbers and texts can be written")
    }

    /// Decodes a register from JSON.
    ///
    /// # Errors
    /// The text is not a register, or has a newer format.
    pub fn from_json(text: &str) -> Result<Register, StoreError> {
        let text: Text = serde_json::from_str(text)
            .map_err(|error| StoreError(format!("it does not contain a register: {error}")))?;
        Register::try_from(text)
            .map_err(|field| StoreError(format!("its field `{field}` is invalid")))
    }
}

/// The JSON form. All versions of Cairnlog read these names.
#[derive(Debug, Serialize, Deserialize)]
struct Text {
    /// Version of the format: 1.
    version: u32,
    lineage_id: String,
    epoch: u64,
    leader: u64,
    leader_incarnation: String,
    leader_nonce: String,
    active: bool,
    members: Vec<Set>,
}

/// A set of members. The newest set comes first.
#[derive(Debug, Serialize, Deserialize)]
struct Set {
    since: u64,
    directories: BTreeMap<u64, String>,
    lost: Vec<u64>,
}

fn hex(number: u128) -> String {
    format!("{number:032x}")
}

fn parse(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok()
}

impl From<&Register> for Text {
    fn from(register: &Register) -> Text {
        let set = |members: &Members| Set {
            since: members.since.get(),
            directories: members.directories.iter().map(|(n, i)| (n.get(), hex(*i))).collect(),
            lost: members.lost.iter().map(|node| node.get()).collect(),
        };
        Text {
            version: 1,
            lineage_id: hex(register.lineage_id),
            epoch: register.epoch.get(),
            leader: register.leader.node,
            leader_incarnation: hex(register.leader.incarnation),
            leader_nonce: hex(register.leader.nonce),
            active: register.is_active,
            members: register.sets.iter().map(set).collect(),
        }
    }
}

impl TryFrom<Text> for Register {
    /// The name of the invalid field.
    type Error = &'static str;

    fn try_from(text: Text) -> Result<Register, &'static str> {
        if text.version != 1 {
            return Err("version");
        }
        let mut members = text.members.into_iter().map(Members::try_from);
        let sets = Sets {
            members: members.next().ok_or("members")??,
            earlier: members.collect::<Result<_, _>>()?,
        };
        let leader = LeaderId {
            node: text.leader,
            incarnation: parse(&text.leader_incarnation).ok_or("leader_incarnation")?,
            nonce: parse(&text.leader_nonce).ok_or("leader_nonce")?,
        };
        let lineage_id = parse(&text.lineage_id).ok_or("lineage_id")?;
        Ok(Register {
            lineage_id,
            epoch: Epoch::new(text.epoch),
            leader,
            is_active: text.active,
            sets,
        })
    }
}

impl TryFrom<Set> for Members {
    type Error = &'static str;

    fn try_from(set: Set) -> Result<Members, &'static str> {
        let member =
            |(node, incarnation): (u64, String)| Some((NodeId::new(node)?, parse(&incarnation)?));
        let directories = set.directories.into_iter().map(member).collect::<Option<_>>();
        let lost = set.lost.into_iter().map(NodeId::new).collect::<Option<_>>();
        Ok(Members {
            since: Epoch::new(set.since),
            directories: directories.ok_or("members")?,
            lost: lost.ok_or("members")?,
        })
    }
}

/// The content of a register at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versioned {
    /// Increases with every change; 0 before the first.
    pub version: u64,
    /// The content.
    pub register: Register,
}

/// The result of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The register was changed.
    Set,
    /// The register had another version: another node changed it, or this change was already made
    /// and its response was lost. Read the register again.
    Changed,
}

/// Why the register cannot be used. A change may have been made nevertheless, so read the register
/// before relying on its content.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot use the register: {0}")]
pub struct StoreError(pub String);

/// The future of a response.
pub type Answer<'a, T> = Pin<Box<dyn Future<Output = Result<T, StoreError>> + Send + 'a>>;

/// Stores the register for all nodes of a cluster.
///
/// Reads and changes are linearizable: a read returns every change that was confirmed before, and
/// only one of two changes to the same version succeeds. If a future is dropped, its change may
/// have been made.
pub trait ConfigStore: Debug + Send + Sync {
    /// Reads the current content.
    ///
    /// # Errors
    /// [`StoreError`] if the current content is unknown. Try again later.
    fn read(&self) -> Answer<'_, Versioned>;

    /// Replaces the content if it still has this version.
    ///
    /// # Errors
    /// [`StoreError`] if the outcome is unknown.
    fn compare_and_set(&self, version: u64, register: Register) -> Answer<'_, Outcome>;

    /// Reads the register and checks that it could be changed. Called periodically, even while no
    /// change is needed. Without an implementation of its own, a store only reads.
    ///
    /// # Errors
    /// [`StoreError`] if the register does not answer, or cannot be changed.
    fn check(&self) -> Answer<'_, Versioned> {
        self.read()
    }

    /// Whether this node leads the voters that keep the register. It then campaigns a little later
    /// than others, so that one failure does not stop both.
    fn is_kept_here(&self) -> bool {
        false
    }

    /// Called whenever this node starts or stops leading the log.
    fn note_leading(&self, leads: bool) {
        let _ = leads;
    }

    /// Called whenever the members change, as far as this node knows.
    fn note_members(&self, members: &Members) {
        let _ = members;
    }
}

/// Requests an epoch for this process.
///
/// # Errors
/// [`StoreError`]. The epoch may have been granted nevertheless. The node uses it only if a later
/// request returns it.
pub(crate) async fn acquire(
    store: &dyn ConfigStore,
    lineage_id: u128,
    claim: &EpochRequest,
    leader: LeaderId,
    promised: Promise,
) -> Result<EpochGrant, StoreError> {
    let held = store.read().await?;
    check_lineage(&held.register, lineage_id)?;
    if !claim.insists && claim.members.len() == 2 {
        // With two nodes, one vote is enough. Only the register can stop a node that lacks records,
        // or nodes that use different registers.
        check_knows(&held.register, claim.above, promised)?;
    }
    let register = match held.register.claimed(lineage_id, leader, claim) {
        Ok(register) => register,
        Err(given) => return Ok(given),
    };
    let is_set = match store.compare_and_set(held.version, register.clone()).await? {
        Outcome::Set => true,
        // The change may have been made by an earlier attempt whose response was lost.
        Outcome::Changed => store.read().await?.register == register,
    };
    let Register { epoch, sets, .. } = register;
    Ok(if is_set { EpochGrant::Yours(epoch, sets) } else { EpochGrant::Nothing })
}

/// Marks an epoch as active.
///
/// # Errors
/// [`StoreError`]. Try again.
pub(crate) async fn activate(
    store: &dyn ConfigStore,
    lineage_id: u128,
    epoch: Epoch,
    leader: LeaderId,
) -> Result<ActivationResult, StoreError> {
    let held = store.read().await?;
    check_lineage(&held.register, lineage_id)?;
    if (held.register.epoch, held.register.leader) != (epoch, leader) {
        return Ok(ActivationResult::Passed);
    }
    // Write even if the epoch is active already. That invalidates an abandoned change which may
    // still be in flight.
    let activated = held.register.activated();
    Ok(match store.compare_and_set(held.version, activated.clone()).await? {
        Outcome::Set => ActivationResult::Noted,
        // The change may have been made by an earlier attempt.
        Outcome::Changed if store.read().await?.register == activated => ActivationResult::Noted,
        Outcome::Changed => ActivationResult::Unknown,
    })
}

/// Checks that the register answers, belongs to this log, can be changed, and knows the promise of
/// this node. Returns its newest set.
///
/// # Errors
/// [`StoreError`] with the reason.
pub(crate) async fn check_register(
    store: &dyn ConfigStore,
    lineage_id: u128,
    promised: Promise,
) -> Result<Members, StoreError> {
    let held = store.check().await?;
    check_lineage(&held.register, lineage_id)?;
    check_knows(&held.register, promised.epoch, promised)?;
    Ok(held.register.sets.members)
}

/// Checks that the register granted the newest epoch this node knows of, and granted the promised
/// epoch to the node that has the promise.
fn check_knows(register: &Register, heard: Epoch, promised: Promise) -> Result<(), StoreError> {
    let is_other_leader = register.epoch == promised.epoch && register.leader != promised.leader;
    if register.epoch >= heard && !is_other_leader {
        return Ok(());
    }
    let text = "it does not know the newest leader of this log: it was lost or restored from a backup, or this node does not \
                use the register of the other nodes (--etcd, --etcd-key). With two nodes, one may have continued alone: \
                repair the register, or `promote` the node that has more records";
    Err(StoreError(text.to_owned()))
}

fn check_lineage(register: &Register, lineage_id: u128) -> Result<(), StoreError> {
    if register.lineage_id == 0 || register.lineage_id == lineage_id {
        return Ok(());
    }
    let of = register.lineage_id;
    Err(StoreError(format!(
        "it belongs to another cluster: its lineage is {of:032x}, that of this node {lineage_id:032x}"
    )))
}

/// A register in memory. Tests can make it fail.
#[derive(Debug, Default)]
pub struct MemoryStore {
    held: Mutex<(Versioned, bool)>,
}

// A panic under the lock leaves the data whole.
impl std::panic::RefUnwindSafe for MemoryStore {}

impl MemoryStore {
    /// Sets whether requests succeed from now on.
    pub fn set_answers(&self, answers: bool) {
        self.held.lock().1 = !answers;
    }

    /// The current content, even if requests fail.
    #[must_use]
    pub fn held(&self) -> Versioned {
        self.held.lock().0.clone()
    }

    fn answer<T>(&self, answer: impl FnOnce(&mut Versioned) -> T + Send) -> Answer<'static, T>
    where
        T: Send + 'static,
    {
        let mut held = self.held.lock();
        let answered = match held.1 {
            true => Err(StoreError("disabled by `set_answers`".to_owned())),
            false => Ok(answer(&mut held.0)),
        };
        Box::pin(std::future::ready(answered))
    }
}

impl ConfigStore for MemoryStore {
    fn read(&self) -> Answer<'_, Versioned> {
        self.answer(|held| held.clone())
    }

    fn compare_and_set(&self, version: u64, register: Register) -> Answer<'_, Outcome> {
        self.answer(|held| {
            if held.version != version {
                return Outcome::Changed;
            }
            *held = Versioned { version: version + 1, register };
            Outcome::Set
        })
    }
}

#[cfg(test)]
mod json_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordination::MemoryStore;
    use crate::coordination::register::{Answer, Versioned};
    use crate::protocol::members::Sets;
    use crate::protocol::node_id::NodeId;

    fn leader(node: u64) -> LeaderId {
        LeaderId { node, incarnation: 5, nonce: 6 }
    }

    fn nothing() -> Promise {
        Promise::default()
    }

    /// A store that receives each change twice, and returns the second response.
    #[derive(Debug, Default)]
    struct Repeating(MemoryStore);

    impl ConfigStore for Repeating {
        fn read(&self) -> Answer<'_, Versioned> {
            self.0.read()
        }

        fn compare_and_set(&self, version: u64, register: Register) -> Answer<'_, Outcome> {
            drop(self.0.compare_and_set(version, register.clone()));
            self.0.compare_and_set(version, register)
        }
    }

    #[tokio::test]
    async fn a_repeated_change_is_recognized() {
        let store = Repeating::default();
        let members: Members = [(NodeId::FIRST, 5)].into();
        let claim = EpochRequest { above: Epoch::NONE, insists: true, members, wanted: None };
        let taken = acquire(&store, 7, &claim, leader(1), nothing()).await.expect("it answers");
        assert_eq!(taken, EpochGrant::Yours(Epoch::new(1), Sets::of(claim.members)));
        let active = activate(&store, 7, Epoch::new(1), leader(1)).await;
        assert_eq!(active.expect("it answers"), ActivationResult::Noted);
    }

    #[tokio::test]
    async fn one_of_two_needs_the_common_register() {
        let members: Members = [(NodeId::FIRST, 5), (NodeId::new(2).expect("not 0"), 5)].into();
        let claim = |above, node| {
            let above = Epoch::new(above);
            let members = members.clone();
            let wanted = Some([(NodeId::new(node).expect("not 0"), 5)].into());
            EpochRequest { above, insists: false, members, wanted }
        };
        // Each node got the first epoch from its own register, and the second node has promised
        // that of the first.
        let first = MemoryStore::default();
        let second = MemoryStore::default();
        let taken = async |store, above, node, promised| {
            let claim = claim(above, node);
            acquire(store, 7, &claim, leader(node), promised).await
        };
        for (store, node) in [(&first, 1), (&second, 2)] {
            let taken = taken(store, 0, node, nothing()).await;
            assert!(matches!(taken, Ok(EpochGrant::Yours(..))), "{taken:?}");
        }
        let promised = |epoch| Promise { epoch: Epoch::new(epoch), leader: leader(1) };
        taken(&second, 1, 2, promised(1))
            .await
            .expect_err("this register granted it to another node");
        check_register(&second, 7, promised(1)).await.expect_err("the check finds it too");
        check_register(&first, 7, promised(1)).await.expect("this register granted it");
        // The second node has heard of epoch 2 but promised nothing. Its register only knows
        // epoch 1.
        taken(&second, 2, 2, nothing()).await.expect_err("the register does not know that epoch");
        let taken = taken(&first, 1, 1, promised(1)).await;
        assert!(matches!(taken, Ok(EpochGrant::Yours(..))), "{taken:?}");
        check_register(&first, 8, promised(2)).await.expect_err("that is another log");
    }

    #[tokio::test]
    async fn an_abandoned_change_fails_later() {
        let store = MemoryStore::default();
        let members: Members = [(NodeId::FIRST, 5)].into();
        let claim = EpochRequest { above: Epoch::NONE, insists: false, members, wanted: None };
        acquire(&store, 7, &claim, leader(1), nothing()).await.expect("it answers");
        let noted = async || activate(&store, 7, Epoch::new(1), leader(1)).await;
        assert_eq!(noted().await.expect("it answers"), ActivationResult::Noted);
        let held = store.read().await.expect("it answers");
        assert_eq!(
            noted().await.expect("it answers"),
            ActivationResult::Noted,
            "the leader continues"
        );
        let late = store.compare_and_set(held.version, Register::default()).await;
        assert_eq!(late.expect("it answers"), Outcome::Changed);
    }

    #[tokio::test]
    async fn an_epoch_is_granted_once() {
        let store = MemoryStore::default();
        let second = NodeId::new(2).expect("not 0");
        let members: Members = [(NodeId::FIRST, 5), (second, 5)].into();
        let acquire = async |lineage_id, above, insists, node| {
            let above = Epoch::new(above);
            let members = members.clone();
            let claim = EpochRequest { above, insists, members, wanted: None };
            acquire(&store, lineage_id, &claim, leader(node), nothing()).await
        };
        let yours = |epoch| EpochGrant::Yours(Epoch::new(epoch), Sets::of(members.clone()));
        acquire(7, 4, false, 1).await.expect_err("the other node may have continued alone");
        let taken = acquire(7, 4, true, 1).await.expect("an operator insists");
        assert_eq!(taken, yours(5), "above the known epoch");
        let taken = acquire(7, 0, false, 2).await.expect("it answers");
        assert_eq!(taken, EpochGrant::Anothers(Epoch::new(5)), "the first node gets time to lead");
        let taken = acquire(7, 4, false, 1).await.expect("it answers");
        assert_eq!(taken, yours(5), "the response was lost");
        let taken = acquire(7, 0, true, 2).await.expect("it answers");
        assert_eq!(taken, yours(6), "above the granted epoch");
        acquire(8, 0, true, 2).await.expect_err("that is another log");
        let active = |epoch, node| activate(&store, 7, Epoch::new(epoch), leader(node));
        assert_eq!(active(5, 1).await.expect("it answers"), ActivationResult::Passed);
        assert_eq!(
            active(6, 1).await.expect("it answers"),
            ActivationResult::Passed,
            "to another node"
        );
        for _ in 0..2 {
            assert_eq!(active(6, 2).await.expect("it answers"), ActivationResult::Noted);
        }
        let held = store.read().await.expect("it answers");
        assert!(held.register.is_active);
        // Two nodes change the same version.
        let register = Register { epoch: Epoch::new(9), ..held.register };
        let set = || store.compare_and_set(held.version, register.clone());
        assert_eq!(set().await.expect("it answers"), Outcome::Set);
        assert_eq!(set().await.expect("it answers"), Outcome::Changed);
        store.set_answers(false);
        acquire(7, 0, true, 1).await.expect_err("it does not answer");
    }
}
