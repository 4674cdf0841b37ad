//! Tests which checkpoint a peer is offered after an interruption, and which chunks it gets.

use cairnlog_engine::Config;
use cairnlog_engine::sim::SimDisk;

use super::*;
use crate::driver::storage::tests::{fill_until_segment, leading_storage};

const PEER: NodeId = NodeId::FIRST;

/// Adds a segment, and takes a checkpoint at the end of the log.
fn take_checkpoint(storage: &Storage, content: &[u8]) -> Lsn {
    fill_until_segment(storage, storage.replica().durable_place().segment + 1);
    let log = storage.replica().log();
    let lsn = log.durable_lsn();
    storage.replica().set_commit_lsn(lsn);
    log.checkpoint(lsn, |out| out.write_all(content)).expect("nothing fails");
    lsn
}

fn trim(storage: &Storage) {
    storage.replica().log().trim(storage.replica().log().durable_lsn()).expect("nothing fails");
}

/// A trimmed log, and a sender that has read two chunks of its checkpoint in flow 1.
fn interrupted() -> (Storage, SnapshotSender, Offer) {
    // Short segments let the log be trimmed early.
    let storage = leading_storage(&SimDisk::new(1), Config::with_segment_bytes(64 << 10));
    for _ in 0..4 {
        take_checkpoint(&storage, b"aabbcc");
    }
    trim(&storage);
    let mut sender = SnapshotSender::default();
    let offer = offer_in(&mut sender, &storage, 1);
    assert_eq!(sender.read(PEER, 1, 0, 2), Some(b"aa".to_vec()));
    assert_eq!(sender.read(PEER, 1, 2, 2), Some(b"bb".to_vec()));
    (storage, sender, offer)
}

fn offer_in(sender: &mut SnapshotSender, storage: &Storage, flow: u64) -> Offer {
    sender.find(storage, PEER, flow).expect("readable").expect("a checkpoint")
}

#[test]
fn a_replaced_checkpoint_is_offered_again() {
    let (storage, mut sender, offer) = interrupted();
    for _ in 0..4 {
        take_checkpoint(&storage, b"xxyyzz");
    }
    assert!(!storage.replica().log().checkpoints().contains(&offer.state_lsn));

    // Each chunk is lost once.
    for (flow, offset, chunk) in [(2, 2, b"bb"), (2, 4, b"cc"), (3, 4, b"cc")] {
        assert_eq!(offer_in(&mut sender, &storage, flow), offer);
        assert_eq!(sender.read(PEER, flow - 1, offset, 2), None, "that flow has ended");
        sender.close_if_sent(PEER, flow - 1);
        assert_eq!(sender.read(PEER, flow, offset, 2), Some(chunk.to_vec()));
    }
    sender.close_if_sent(PEER, 3);
    assert!(sender.is_empty());
}

#[test]
fn a_checkpoint_for_a_horizon_is_offered_again() {
    let (storage, mut sender, _) = interrupted();
    let found = sender.find_horizon(&storage, PEER, 2);
    assert_eq!(sender.read(PEER, 2, 0, 2), Some(b"aa".to_vec()));
    for _ in 0..4 {
        take_checkpoint(&storage, b"xxyyzz");
    }
    assert_eq!(sender.find_horizon(&storage, PEER, 3), found);
    assert_eq!(sender.read(PEER, 3, 2, 2), Some(b"bb".to_vec()));
}

#[test]
fn a_checkpoint_whose_later_records_are_trimmed_is_given_up() {
    let (storage, mut sender, _) = interrupted();
    let lsns = [(); 4].map(|()| take_checkpoint(&storage, b"xxyyzz"));
    trim(&storage);
    assert_eq!(offer_in(&mut sender, &storage, 2).state_lsn, lsns[3]);
}

#[test]
fn a_peer_that_starts_over_gets_the_newest_checkpoint() {
    let (storage, mut sender, _) = interrupted();
    let newest_lsn = take_checkpoint(&storage, b"xxyyzz");
    offer_in(&mut sender, &storage, 2);
    assert_eq!(sender.read(PEER, 2, 0, 2), None);
    assert_eq!(offer_in(&mut sender, &storage, 3).state_lsn, newest_lsn);
    assert_eq!(sender.read(PEER, 3, 0, 2), Some(b"xx".to_vec()));
}

#[test]
fn a_peer_that_has_lost_its_last_bytes_gets_them_again() {
    let (storage, mut sender, _) = interrupted();
    let content: Vec<u8> = (0..=250).cycle().take(200_000).collect();
    take_checkpoint(&storage, &content);
    assert_eq!(sender.read(PEER, 1, 0, 2), None);
    offer_in(&mut sender, &storage, 2);
    for offset in [0, 60_000, 120_000, 70_001, 130_001] {
        let chunk = sender.read(PEER, 2, offset as u64, 60_000);
        assert!(chunk.as_deref() == Some(&content[offset..offset + 60_000]), "at {offset}");
    }
}

/// SENDER-1.
#[test]
fn a_reopened_checkpoint_is_not_resumed() {
    let (storage, mut sender, offer) = interrupted();
    sender.close_abandoned(7);
    sender.close_abandoned(6 + RESUME_WITHIN_MS);
    assert!(!sender.is_empty());
    sender.close_abandoned(7 + RESUME_WITHIN_MS);
    assert!(sender.is_empty());

    let log = storage.replica().log();
    log.checkpoint(offer.state_lsn, |out| out.write_all(b"xxyyzz")).expect("nothing fails");
    assert_eq!(offer_in(&mut sender, &storage, 2), offer, "it looks the same");
    assert_eq!(sender.read(PEER, 2, 4, 2), None);
}
