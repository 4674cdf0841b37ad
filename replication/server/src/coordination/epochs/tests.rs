//! Tests of acquiring and activating epochs, with a register in memory.

use cairnlog_protocol::members::Sets;
use cairnlog_protocol::node_id::NodeId;

use super::*;
use crate::coordination::MemoryStore;
use crate::coordination::register::{Answer, Versioned};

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
    let taken = acquire(&store, 7, &claim, leader(1), nothing()).await.expect("it responds");
    assert_eq!(taken, EpochGrant::Granted(Epoch::new(1), Sets::of(claim.members)));
    let active = activate(&store, 7, Epoch::new(1), leader(1)).await;
    assert_eq!(active.expect("it responds"), ActivationResult::Active);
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
        assert!(matches!(taken, Ok(EpochGrant::Granted(..))), "{taken:?}");
    }
    let promised = |epoch| Promise { epoch: Epoch::new(epoch), leader: leader(1) };
    taken(&second, 1, 2, promised(1)).await.expect_err("this register granted it to another node");
    check_register(&second, 7, promised(1)).await.expect_err("the check finds it too");
    check_register(&first, 7, promised(1)).await.expect("this register granted it");
    // The second node has heard of epoch 2 but promised nothing. Its register only knows
    // epoch 1.
    taken(&second, 2, 2, nothing()).await.expect_err("the register does not know that epoch");
    let taken = taken(&first, 1, 1, promised(1)).await;
    assert!(matches!(taken, Ok(EpochGrant::Granted(..))), "{taken:?}");
    check_register(&first, 8, promised(2)).await.expect_err("that is another log");
}

#[tokio::test]
async fn an_abandoned_change_fails_later() {
    let store = MemoryStore::default();
    let members: Members = [(NodeId::FIRST, 5)].into();
    let claim = EpochRequest { above: Epoch::NONE, insists: false, members, wanted: None };
    acquire(&store, 7, &claim, leader(1), nothing()).await.expect("it responds");
    let noted = async || activate(&store, 7, Epoch::new(1), leader(1)).await;
    assert_eq!(noted().await.expect("it responds"), ActivationResult::Active);
    let held = store.read().await.expect("it responds");
    assert_eq!(
        noted().await.expect("it responds"),
        ActivationResult::Active,
        "the leader continues"
    );
    let late = store.compare_and_set(held.version, Register::default()).await;
    assert_eq!(late.expect("it responds"), Outcome::Changed);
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
    let yours = |epoch| EpochGrant::Granted(Epoch::new(epoch), Sets::of(members.clone()));
    acquire(7, 4, false, 1).await.expect_err("the other node may have continued alone");
    let taken = acquire(7, 4, true, 1).await.expect("an operator insists");
    assert_eq!(taken, yours(5), "above the known epoch");
    let taken = acquire(7, 0, false, 2).await.expect("it responds");
    assert_eq!(taken, EpochGrant::Denied(Epoch::new(5)), "the first node gets time to lead");
    let taken = acquire(7, 4, false, 1).await.expect("it responds");
    assert_eq!(taken, yours(5), "the response was lost");
    let taken = acquire(7, 0, true, 2).await.expect("it responds");
    assert_eq!(taken, yours(6), "above the granted epoch");
    acquire(8, 0, true, 2).await.expect_err("that is another log");
    let active = |epoch, node| activate(&store, 7, Epoch::new(epoch), leader(node));
    assert_eq!(active(5, 1).await.expect("it responds"), ActivationResult::Superseded);
    assert_eq!(
        active(6, 1).await.expect("it responds"),
        ActivationResult::Superseded,
        "to another node"
    );
    for _ in 0..2 {
        assert_eq!(active(6, 2).await.expect("it responds"), ActivationResult::Active);
    }
    let held = store.read().await.expect("it responds");
    assert!(held.register.is_active);
    // Two nodes change the same version.
    let register = Register { epoch: Epoch::new(9), ..held.register };
    let set = || store.compare_and_set(held.version, register.clone());
    assert_eq!(set().await.expect("it responds"), Outcome::Set);
    assert_eq!(set().await.expect("it responds"), Outcome::Changed);
    store.set_answers(false);
    acquire(7, 0, true, 1).await.expect_err("it does not answer");
}
