//! Tests which checkpoint a peer is offered after an interruption, and which chunks it gets.

use cairnlog_engine::Config;
use cairnlog_engine::cold::Archived;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};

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

/// A log that is tiered in segment 3, and has dropped nothing. It ends in segment 24.
struct TieredLog {
    storage: Storage,
    /// The ends of the segments 2, 20 and 22.
    ends: [LogPosition; 3],
}

impl TieredLog {
    fn new() -> TieredLog {
        let storage = leading_storage(&SimDisk::new(1), Config::with_segment_bytes(64 << 10));
        let replica = storage.replica();
        let first_end = fill_until_segment(&storage, 3);
        replica.raise_to_level_10().expect("nothing fails");
        ReplicaStreams::switch_on(replica).expect("nothing fails");
        let streams = ReplicaStreams::open(replica).expect("nothing fails");
        streams.lead(replica.epoch()).expect("it leads");
        let parts = [StreamAppend::to_log().tiering(Lsn::FIRST)];
        let Ok(StreamSubmission::New(ticket, _)) = streams.submit(replica.epoch(), &parts, None)
        else {
            panic!("the log is not tiered yet");
        };
        ticket.wait().expect("nothing fails");
        replica.set_commit_lsn(replica.log().durable_lsn());
        streams.follow().expect("nothing fails");

        let ends = [first_end, fill_until_segment(&storage, 21), fill_until_segment(&storage, 23)];
        fill_until_segment(&storage, 24);
        replica.set_commit_lsn(replica.log().durable_lsn());
        TieredLog { storage, ends }
    }

    fn checkpoint(&self, lsn: Lsn) {
        let log = self.storage.replica().log();
        log.checkpoint(lsn, |out| out.write_all(b"state")).expect("nothing fails");
    }

    fn archive(&self, end: LogPosition) {
        self.storage.replica().log().set_archived(Archived { end_lsn: end.lsn, may_drop: true });
    }

    /// Where the snapshot starts for a peer whose log ends in this segment, or is empty for 0.
    fn short_start(&self, segment: u64) -> Option<LogPosition> {
        let at = SegmentOffset { segment, offset: 0 };
        let offer = SnapshotSender::default().find_short(&self.storage, PEER, 1, at);
        offer.map(|offer| offer.beginning.at)
    }
}

#[test]
fn a_short_snapshot_omits_only_what_is_archived_and_in_its_checkpoint() {
    let log = TieredLog::new();
    let [before_tiering, middle, late] = log.ends;
    log.archive(late);
    log.checkpoint(before_tiering.lsn.next());
    assert_eq!(log.short_start(0), None, "the checkpoint does not say that the log is tiered");
    log.checkpoint(middle.lsn.next());
    assert_eq!(log.short_start(0), Some(middle));
    log.checkpoint(log.storage.replica().log().durable_lsn());
    assert_eq!(log.short_start(0), Some(late));

    let obstructed = Archived { end_lsn: late.lsn, may_drop: false };
    log.storage.replica().log().set_archived(obstructed);
    assert_eq!(log.short_start(0), None);
}

#[test]
fn a_short_snapshot_is_for_an_empty_or_distant_log() {
    let log = TieredLog::new();
    let [early, middle, _] = log.ends;
    log.checkpoint(log.storage.replica().log().durable_lsn());
    log.archive(early);
    assert_eq!(log.short_start(0), Some(early));
    assert_eq!(log.short_start(1), None);
    log.archive(middle);
    assert_eq!(log.short_start(3), Some(middle));
    assert_eq!(log.short_start(4), None);
}

#[test]
fn a_log_with_cold_records_offers_no_checkpoint_from_before_tiering() {
    let log = TieredLog::new();
    let [before_tiering, middle, late] = log.ends;
    let replica = log.storage.replica();
    let tiering_lsn = replica.log().tiering().expect("the operation is committed").lsn;
    log.checkpoint(tiering_lsn);
    let wanted = |lsn_min| WantedCheckpoint { lsn_min, lsn_max: Lsn::MAX, must_be_horizon: false };
    assert!(replica.offered_checkpoint(wanted(Lsn::FIRST)).is_some());
    assert!(replica.offered_checkpoint(wanted(before_tiering.lsn)).is_none(), "the peer has some");

    log.checkpoint(middle.lsn);
    log.checkpoint(late.lsn);
    log.archive(before_tiering);
    trim(&log.storage);
    assert_eq!(replica.log().first_lsn(), before_tiering.lsn);
    assert_eq!(replica.snapshot_start(tiering_lsn), None);
    assert_eq!(replica.snapshot_start(tiering_lsn.next()), replica.beginning());
}
