//! A replica with a damaged log, or with missing durable records. It opens without the records
//! after the damage, reports the loss, and fetches the records from another replica.

use std::io::{ErrorKind, Write};

use cairnlog_engine::Config;
use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::errors::Fault;
use cairnlog_engine::offline::{RepairStep, repair_on, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_format::checkpoint::{Kind, file_name as checkpoint_name};
use cairnlog_format::segment::Trailer;

use super::*;

/// Damage to a disk.
#[derive(Clone, Copy, Debug)]
enum Damage {
    /// A flipped bit in a batch of the last segment.
    Flip,
    /// Zeros from a batch to the end of the last segment.
    Zeros,
    /// A missing segment in the middle.
    Missing,
    /// A sealed segment replaced by one of another log.
    Foreign,
    /// Damaged headers and footers of the last two segments.
    Headers,
    /// An unreadable sector in a batch of the last segment.
    Unreadable,
    /// An unreadable header of the last segment.
    UnreadableHeader,
    /// No damage.
    Nothing,
}

const ALL: [Damage; 7] = [
    Damage::Flip,
    Damage::Zeros,
    Damage::Missing,
    Damage::Foreign,
    Damage::Headers,
    Damage::Unreadable,
    Damage::UnreadableHeader,
];

impl Damage {
    /// The first segment that loses records. An intact sealed one stays unchanged.
    fn first_cut_segment(self, node: &Node) -> u64 {
        let is_within =
            matches!(self, Damage::Flip | Damage::Zeros | Damage::Unreadable | Damage::Nothing);
        node.place().segment + u64::from(!is_within)
    }

    /// Whether this is the error of an open that may not discard damage.
    fn is_refusal(self, error: &OpenError) -> bool {
        match self {
            Damage::Unreadable | Damage::UnreadableHeader => matches!(error, OpenError::Io(_)),
            _ => matches!(error, OpenError::Damaged { .. }),
        }
    }
}

fn config() -> Config {
    discarding_damage(replica_config())
}

fn discarding_damage(mut config: Config) -> Config {
    config.gives_up_damage = true;
    config.parity = false;
    config
}

/// A leader, and the disk of a follower that was damaged.
struct Prepared {
    leader: Node,
    disk: SimDisk,
    /// The end of the follower's log before the damage.
    before: LogPosition,
    /// A position before the damage.
    whole: LogPosition,
}

impl Prepared {
    fn new(damage: Damage, seed: u64) -> Prepared {
        let mut random = Random(seed);
        let leader = Node::new(1, LOG);
        leader.lead(1);
        let mut plain = replica_config();
        plain.log_id = Some(LOG);
        plain.lineage_id = Some(LOG + 1);
        plain.parity = false;
        let follower = Node::open_with(2, SimDisk::new(2), plain);
        follower.promise_to(&leader);
        let mut whole = follower.place();
        while leader.place().segment < 5 {
            leader.append(9000);
            leader.append(100);
            follower.catch_up(&leader, &mut random);
            if follower.place().segment < 3 {
                whole = follower.place();
            }
        }
        let in_last = follower.place();
        for _ in 0..3 {
            leader.append(700);
        }
        follower.catch_up(&leader, &mut random);
        follower.log().set_cell(b"cell").expect("nothing fails");
        let disk = follower.disk.clone();
        let before = follower.place();
        follower.replica.close().expect("nothing fails");
        assert_eq!(in_last.segment, before.segment);
        // Listed segments would not be read at open.
        for name in disk.files().into_iter().filter(|name| name.ends_with(".segments")) {
            disk.remove_file(&name);
        }
        let name = file_name(before.segment);
        match damage {
            Damage::Flip => {
                disk.flip_bit(&name, 8 * in_last.offset + 100);
                whole = in_last;
            }
            Damage::Zeros => {
                let mut bytes = disk.read_file(&name);
                bytes[usize::try_from(in_last.offset).expect("small")..].fill(0);
                disk.write_file(&name, &bytes);
                whole = in_last;
            }
            Damage::Missing => disk.remove_file(&file_name(3)),
            Damage::Foreign => {
                let other = Node::new(9, LOG + 9);
                other.lead(1);
                other.append(100);
                disk.write_file(&file_name(3), &other.disk.read_file(&file_name(1)));
            }
            Damage::Headers => {
                for number in [before.segment - 1, before.segment] {
                    let name = file_name(number);
                    let mut bytes = disk.read_file(&name);
                    bytes[..512].fill(7);
                    let end = bytes.len();
                    bytes[end - 512..].fill(7);
                    disk.write_file(&name, &bytes);
                }
            }
            Damage::Unreadable => {
                disk.make_unreadable(&name, in_last.offset + 512..in_last.offset + 513);
                whole = in_last;
            }
            Damage::UnreadableHeader => disk.make_unreadable(&name, 0..1),
            Damage::Nothing => whole = in_last,
        }
        Prepared { leader, disk, before, whole }
    }
}

fn kept_of(disk: &SimDisk, name: &str) -> Vec<Vec<u8>> {
    let names = disk.files().into_iter();
    let kept = names.filter(|kept| kept.starts_with(&format!("{name}.replaced-")));
    kept.map(|kept| disk.read_file(&kept)).collect()
}

/// Checks that each segment with records after the damage was kept under another name, unchanged,
/// with its unreadable blocks.
fn assert_is_kept(before: &SimDisk, after: &SimDisk, from: u64, name: &str) {
    for file in before.files() {
        let number = cairnlog_format::segment::parse_file_name(&file);
        let bytes = before.read_file(&file);
        let is_blank = bytes.iter().all(|byte| *byte == 0);
        if number.is_some_and(|number| number >= from) && !is_blank {
            let is_there = kept_of(after, &file).contains(&bytes);
            assert!(is_there, "{name}: {file} was not kept: {:?}", after.files());
        }
    }
}

/// D4. D7. D11. D13.
#[test]
fn a_damaged_replica_fetches_its_records() {
    for damage in ALL {
        let name = format!("{damage:?}");
        let Prepared { leader, disk, before, whole } = Prepared::new(damage, 7);
        let damaged = disk.after(PowerCut::KeepingAll);
        let promised = leader.replica.promised();
        let (replica, report) =
            Replica::open_on(Arc::new(disk.clone()), config()).expect("the log opens");
        let is_loss = matches!(report.verdict, Verdict::Damaged(_) | Verdict::LostDurable { .. });
        assert!(is_loss, "{name}: {:?}", report.verdict);
        let node = Node { number: 2, disk: disk.clone(), replica };
        let missing = node.replica.missing().expect("records are missing");
        assert_eq!((missing.end_lsn, missing.epoch), (before.lsn, promised.epoch), "{name}");
        assert!(node.place().lsn >= whole.lsn && node.place().lsn < before.lsn, "{name}");
        assert_eq!(node.replica.promised(), promised, "{name}: the promise is unchanged");
        assert_eq!(node.log().cell(), b"cell", "{name}");
        let cut_segment = damage.first_cut_segment(&node);
        assert_is_kept(&damaged, &disk, cut_segment, &name);
        // The data loss stays recorded after a power cut, also for an open that may not discard
        // damage.
        drop(node);
        disk.restart_losing_all();
        let node = Node::open(2, disk.clone());
        assert_eq!(node.replica.missing(), Some(missing), "{name}");
        assert!(node.replica.commit_lsn() <= node.place().lsn, "{name}");
        let files = disk.files().len();
        node.catch_up(&leader, &mut Random(1));
        assert_identical(&node, &leader);
        node.replica.clear_data_loss().expect("nothing fails");
        assert_eq!(node.replica.missing(), None);
        drop(node);
        disk.restart_losing_all();
        let node = Node::open_with(2, disk.clone(), config());
        assert_eq!(node.replica.missing(), None, "{name}");
        assert!(disk.files().len() >= files.min(damaged.files().len()), "{name}");
        assert!(verify_on(&disk, &mut |_, _| {}).expect("readable").is_whole(), "{name}");
        assert_identical(&node, &leader);
        assert_is_kept(&damaged, &disk, cut_segment, &name);
    }
}

/// The segment before the damage keeps its parity, even if the leader appends to it.
#[test]
fn the_segment_before_the_damage_keeps_its_parity() {
    let mut random = Random(3);
    let leader = Node::new(1, LOG);
    let follower = Node::new(2, LOG);
    leader.lead(1);
    follower.promise_to(&leader);
    while leader.place().segment < 4 {
        leader.append(9000);
    }
    follower.catch_up(&leader, &mut random);
    follower.log().scrub().expect("nothing fails");
    let disk = follower.disk.clone();
    follower.replica.close().expect("nothing fails");
    disk.remove_file(&file_name(3));
    disk.flip_bit(&file_name(2), 8 * 9000);
    let mut config = config();
    config.parity = true;
    let follower = Node::open_with(2, disk, config);
    let place = follower.place();
    assert!(place.segment == 2 && place.offset > 32 << 10, "the segment is complete: {place:?}");
    follower.replica.truncate_to(place).expect("the segment is repaired first");
    follower.catch_up(&leader, &mut random);
    assert_identical(&follower, &leader);
}

/// The disk space of the prepared segment suffices.
#[test]
fn damage_is_discarded_on_a_full_disk() {
    let Prepared { disk, whole, .. } = Prepared::new(Damage::Flip, 5);
    disk.set_free_bytes(Some(0));
    let node = Node::open_with(2, disk, config());
    assert_eq!(node.place(), whole);
}

/// An operator can accept the loss with a repair.
#[test]
fn a_repair_accepts_the_loss() {
    let Prepared { disk, .. } = Prepared::new(Damage::Flip, 9);
    let node = Node::open_with(2, disk.clone(), config());
    let missing = node.replica.missing().expect("records are missing");
    let end = node.place();
    node.replica.close().expect("nothing fails");
    let step = RepairStep::AcceptLoss { end_lsn: missing.end_lsn };
    for confirmed in [false, true] {
        let report = repair_on(&disk, confirmed).expect("a repair is possible");
        assert!(report.steps == std::slice::from_ref(&step), "{confirmed}: {:?}", report.steps);
    }
    let node = Node::open_with(2, disk.clone(), config());
    assert_eq!((node.replica.missing(), node.place()), (None, end));
    assert!(repair_on(&disk, false).is_err(), "the log is open");
    drop(node);
    assert_eq!(repair_on(&disk, false).expect("a repair is possible").steps, []);
}

/// DAMAGE-1: damage is discarded only in a replicated log, and only if the configuration
/// allows it.
#[test]
fn damage_is_not_discarded_without_permission() {
    for damage in ALL {
        let disk = Prepared::new(damage, 3).disk;
        let before = disk.fingerprint();
        let asked_ms = disk.elapsed_ms();
        let opened = Replica::open_on(Arc::new(disk.clone()), replica_config());
        let is_refused = opened.as_ref().is_err_and(|error| damage.is_refusal(error));
        assert!(is_refused, "{damage:?}: {opened:?}");
        assert_eq!(disk.fingerprint(), before, "the disk was changed");
        assert!(
            disk.elapsed_ms() - asked_ms < 1000,
            "open does not wait if it may discard nothing"
        );
    }
    // A log that is not replicated.
    let disk = SimDisk::new(5);
    let config = discarding_damage(crate::common::config());
    let (log, _) =
        Log::open_on(Arc::new(disk.clone()), config.clone()).expect("an empty disk opens");
    for _ in 0..5 {
        log.append(&[7; 3000]).expect("nothing fails");
    }
    log.close().expect("nothing fails");
    disk.flip_bit(&file_name(1), 8 * 7000);
    let opened = Log::open_on(Arc::new(disk.clone()), config.clone());
    assert!(matches!(opened, Err(OpenError::Damaged { .. })), "{opened:?}");
    // The flipped bit is restored, and a sector is unreadable.
    disk.flip_bit(&file_name(1), 8 * 7000);
    disk.make_unreadable(&file_name(1), 7000..7001);
    let opened = Log::open_on(Arc::new(disk.clone()), config);
    assert!(matches!(opened, Err(OpenError::Io(_))), "{opened:?}");
}

/// After a trim, damage is discarded only if a checkpoint covers the trimmed records.
#[test]
fn a_trimmed_log_needs_a_checkpoint_before_the_damage() {
    for has_state in [true, false] {
        let node = Node::open_with(1, SimDisk::new(3), discarding_damage(replica_config()));
        node.lead(1);
        while node.place().segment < 3 {
            node.append(9000);
        }
        node.replica.set_commit_lsn(node.place().lsn);
        let at = Lsn::new(node.place().lsn.get() - 1);
        let save = |out: &mut dyn Write| out.write_all(b"state");
        node.log().checkpoint(at, save).expect("nothing fails");
        node.log().trim(at).expect("nothing fails");
        assert!(node.log().first_lsn() > Lsn::FIRST);
        let damaged = node.place();
        node.append(3000);
        let disk = node.disk.clone();
        node.replica.close().expect("nothing fails");
        disk.flip_bit(&file_name(damaged.segment), 8 * (damaged.offset + 600));
        if !has_state {
            disk.remove_file(&checkpoint_name(Kind::State, at));
        }
        let opened = Replica::open_on(Arc::new(disk.clone()), config());
        match opened {
            Ok((replica, _)) => {
                assert!(has_state && replica.durable_place() == damaged);
                assert!(replica.log().newest_checkpoint().expect("readable").is_some());
            }
            Err(OpenError::Damaged { .. }) => assert!(!has_state),
            Err(other) => panic!("{other}"),
        }
    }
}

/// DAMAGE-5.
#[test]
fn a_committed_checkpoint_after_the_damage_is_kept() {
    for is_committed in [true, false] {
        let node = Node::open_with(1, SimDisk::new(4), config());
        node.lead(1);
        while node.place().segment < 3 {
            node.append(7000);
        }
        let damaged = node.place();
        node.append(3000);
        let at = node.place().lsn;
        node.replica.set_commit_lsn(if is_committed { at } else { damaged.lsn });
        node.log().checkpoint(at, |out| out.write_all(b"state")).expect("nothing fails");
        node.log().trim(damaged.lsn).expect("nothing fails");
        assert!(node.log().first_lsn() > Lsn::FIRST);
        let disk = node.disk.clone();
        node.replica.close().expect("nothing fails");
        disk.flip_bit(&file_name(damaged.segment), 8 * (damaged.offset + 600));

        // The second open must not take the checkpoint as evidence of a new loss.
        for _ in 0..2 {
            match Replica::open_on(Arc::new(disk.clone()), config()) {
                Ok((replica, _)) => {
                    assert!(is_committed && replica.durable_place() == damaged);
                    assert_eq!((replica.state_lsn(), replica.log().checkpoints()), (at, vec![at]));
                    replica.close().expect("nothing fails");
                }
                Err(OpenError::Damaged { .. }) => assert!(!is_committed),
                Err(other) => panic!("{other}"),
            }
        }
    }
}

/// CHECKPOINTS-4. Later checkpoints do not remove the one that this needs.
#[test]
fn a_checkpoint_before_the_last_segment_is_kept() {
    let node = Node::open_with(1, SimDisk::new(3), discarding_damage(replica_config()));
    node.lead(1);
    while node.place().segment < 3 {
        node.append(9000);
    }
    let damaged = node.place();
    let mut at = Lsn::new(damaged.lsn.get() - 1);
    for _ in 0..5 {
        node.replica.set_commit_lsn(node.place().lsn);
        node.log().checkpoint(at, |out| out.write_all(b"state")).expect("nothing fails");
        node.log().trim(at).expect("nothing fails");
        at = node.place().lsn;
        node.append(3000);
    }
    assert!(node.place().segment == 3 && node.log().first_lsn() > Lsn::FIRST);
    let disk = node.disk.clone();
    node.replica.close().expect("nothing fails");
    disk.flip_bit(&file_name(3), 8 * (damaged.offset + 600));
    let (replica, _) =
        Replica::open_on(Arc::new(disk), config()).expect("the damage may be discarded");
    assert_eq!(replica.durable_place(), damaged);
    assert!(replica.log().newest_checkpoint().expect("readable").is_some());
}

/// DAMAGE-2. C9. After the power cut the log is damaged as before, or reports the loss.
/// All damaged bytes are kept.
#[test]
#[ignore = "slow"]
fn a_power_cut_at_every_operation_of_discarding_damage() {
    let mut unchanged = 0;
    let mut discarded = 0;
    for damage in ALL {
        let Prepared { leader, disk: prepared, before, whole } = Prepared::new(damage, 11);
        for cut in 1.. {
            let disk = prepared.after(PowerCut::KeepingAll);
            disk.cut_at(disk.operations() + cut);
            let opened = Replica::open_on(Arc::new(disk.clone()), config());
            let is_done = opened.is_ok();
            drop(opened);
            disk.restart(cut);
            let name = format!("{damage:?}, cut {cut}");
            match Replica::open_on(Arc::new(disk.clone()), replica_config()) {
                Err(error) if damage.is_refusal(&error) => {
                    assert!(!is_done, "{name}");
                    unchanged += 1;
                }
                Ok((replica, _)) => {
                    let missing = replica
                        .missing()
                        .unwrap_or_else(|| panic!("{name}: the loss is not recorded"));
                    assert_eq!(missing.end_lsn, before.lsn, "{name}");
                    discarded += u64::from(!is_done);
                }
                Err(other) => panic!("{name}: {other}"),
            }
            let node = Node::open_with(2, disk.clone(), config());
            assert!(node.replica.missing().is_some(), "{name}");
            assert!(node.place().lsn >= whole.lsn, "{name}");
            assert_is_kept(&prepared, &disk, damage.first_cut_segment(&node), &name);
            node.catch_up(&leader, &mut Random(cut));
            assert_identical(&node, &leader);
            if is_done {
                break;
            }
        }
    }
    assert!(unchanged > 4 && discarded > 4, "{unchanged} and {discarded}");
}

/// D4. DAMAGE-3, and UNREADABLE-1. The block becomes readable
///     at any moment of the open.
#[test]
fn a_short_read_failure_loses_nothing() {
    let Prepared { disk: prepared, before, whole, .. } = Prepared::new(Damage::Nothing, 17);
    // Without a watermark, a tail that could be torn would be truncated.
    prepared.write_file("watermark", &[0; 8192]);
    let name = file_name(before.segment);
    for at in [0, whole.offset, whole.offset + 512] {
        for ms in (0..40).chain([1000, 9000]) {
            let disk = prepared.after(PowerCut::KeepingAll);
            disk.make_unreadable_for(&name, at..at + 1, ms);
            let opened = Replica::open_on(Arc::new(disk), config());
            let (replica, report) = opened.unwrap_or_else(|e| panic!("{at}, {ms} ms: {e}"));
            assert_eq!(report.verdict, Verdict::Clean, "{at}, {ms} ms");
            let found = (replica.missing(), replica.durable_place());
            assert_eq!(found, (None, before), "{at}, {ms} ms");
        }
    }
}

/// D4. A torn write is readable. An unreadable block is therefore damage, whatever the evidence.
#[test]
fn an_unreadable_block_is_not_a_torn_tail() {
    for at_end in [false, true] {
        let Prepared { disk, before, whole, .. } = Prepared::new(Damage::Nothing, 19);
        disk.write_file("watermark", &[0; 8192]);
        let place = if at_end { before } else { whole };
        disk.make_unreadable(&file_name(place.segment), place.offset..place.offset + 1);
        let asked_ms = disk.elapsed_ms();
        let opened = Replica::open_on(Arc::new(disk.clone()), config());
        let (replica, report) = opened.expect("the damage may be discarded");
        let Verdict::Damaged(corruption) = &report.verdict else { panic!("{report:?}") };
        assert_eq!((corruption.offset, corruption.fault), (place.offset, Fault::Unreadable));
        assert_eq!(replica.durable_place(), place);
        let missing = replica.missing().expect("the batch may have been acknowledged");
        assert_eq!(missing.end_lsn, place.lsn.next());
        assert!(disk.elapsed_ms() - asked_ms >= 10_000, "the block was read again for 10 s");
    }
}

/// D4. If the next segment continues the log, nothing was written after the last batch of this one.
#[test]
fn a_full_segment_may_end_with_an_unreadable_block() {
    let Prepared { disk, before, .. } = Prepared::new(Damage::Nothing, 21);
    let name = file_name(before.segment - 1);
    let mut bytes = disk.read_file(&name);
    let at = bytes.len() - 512;
    let end_offset = Trailer::decode(&bytes[at..]).expect("the segment is sealed").end_offset;
    // As after a crash before the footer was written.
    bytes[usize::try_from(end_offset).expect("small")..].fill(0);
    disk.write_file(&name, &bytes);
    disk.make_unreadable(&name, end_offset..end_offset + 1);
    let (replica, report) = Replica::open_on(Arc::new(disk), config()).expect("the log opens");
    assert_eq!(report.verdict, Verdict::Clean);
    assert_eq!((replica.missing(), replica.durable_place()), (None, before));
}

/// D21. Errors that do not come from the disk make the open fail, or have no effect. Nothing is
///      discarded.
#[test]
fn other_errors_discard_nothing() {
    let Prepared { disk: prepared, before, .. } = Prepared::new(Damage::Nothing, 23);
    let mut refused = 0;
    for nth in 1..60 {
        let disk = prepared.after(PowerCut::KeepingAll);
        // A read-ahead that fails is repeated with fewer bytes, so that several reads have to fail.
        for failing in nth..nth + 3 {
            disk.fail_nth(OperationKind::Read, failing, ErrorKind::TimedOut);
        }
        match Replica::open_on(Arc::new(disk), config()) {
            Ok((replica, _)) => {
                let found = (replica.missing(), replica.durable_place());
                assert_eq!(found, (None, before), "read {nth}");
            }
            Err(OpenError::Io(_) | OpenError::Superblock { .. }) => refused += 1,
            Err(other) => panic!("read {nth}: {other}"),
        }
    }
    assert!(refused > 0);
}

/// DAMAGE-2, on a disk that loses more batches while damage is being discarded.
#[test]
#[ignore = "slow"]
fn further_damage_while_damage_is_discarded() {
    let mut lost = 0;
    for damage in [Damage::Flip, Damage::Zeros] {
        let Prepared { leader, disk: prepared, before, whole } = Prepared::new(damage, 13);
        for cut in 1.. {
            let disk = prepared.after(PowerCut::KeepingAll);
            disk.cut_at(disk.operations() + cut);
            let is_done = Replica::open_on(Arc::new(disk.clone()), config()).is_ok();
            disk.restart(cut);
            let name = format!("{damage:?}, cut {cut}");
            let segment = file_name(whole.segment);
            let mut bytes = disk.read_file(&segment);
            // The batch before the damage.
            let end = usize::try_from(whole.offset).expect("small");
            let is_batch = |at: &usize| {
                let header = BatchHeader::decode(&bytes[*at..]);
                header.is_ok_and(|header| header.offset == *at as u64)
            };
            let front = (512..end).step_by(512).rfind(is_batch).expect("there is a batch");
            bytes[front..end].fill(0);
            disk.write_file(&segment, &bytes);
            let damaged = disk.after(PowerCut::KeepingAll);
            let node = Node::open_with(2, disk.clone(), config());
            assert_eq!(
                node.replica.missing().expect("records are missing").end_lsn,
                before.lsn,
                "{name}"
            );
            assert!(node.place().lsn < whole.lsn, "{name}");
            assert_is_kept(&damaged, &disk, whole.segment, &name);
            node.catch_up(&leader, &mut Random(cut));
            assert_identical(&node, &leader);
            lost += 1;
            if is_done {
                break;
            }
        }
    }
    assert!(lost > 8, "{lost}");
}

/// After a repair of the last batches, the epochs stay known. Replicas compare them to recognize
/// each other's logs.
#[test]
fn a_repair_of_the_end_keeps_the_epochs() {
    let leader = Node::new(1, LOG);
    leader.lead(1);
    leader.append(700);
    let damaged = leader.place();
    leader.append(700);
    leader.append(700);
    let disk = leader.disk.clone();
    leader.replica.close().expect("nothing fails");
    disk.flip_bit(&file_name(damaged.segment), 8 * damaged.offset + 1000);
    let report = repair_on(&disk, true).expect("the log can be repaired");
    assert!(!report.lost().is_empty(), "{report:?}");
    let epochs = |node: &Node| -> Vec<u64> {
        node.replica.epochs(9).iter().map(|begun| begun.epoch.get()).collect()
    };
    let leader = Node::open(1, disk.clone());
    assert_eq!(epochs(&leader), [1]);
    leader.lead(2);
    leader.append(100);
    assert_eq!(epochs(&leader), [1, 2]);
    leader.replica.close().expect("nothing fails");
    assert_eq!(epochs(&Node::open(1, disk)), [1, 2]);
}

/// A follower copies the lost range that a repair wrote on the leader.
#[test]
fn a_follower_copies_a_lost_range() {
    let mut config = replica_config();
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.parity = false;
    let leader = Node::open_with(1, SimDisk::new(1), config);
    leader.lead(1);
    leader.append(700);
    let damaged = leader.place();
    for _ in 0..20 {
        leader.append(5000);
    }
    assert!(leader.place().segment > damaged.segment, "the segment is sealed");
    let disk = leader.disk.clone();
    leader.replica.close().expect("nothing fails");
    disk.flip_bit(&file_name(damaged.segment), 8 * damaged.offset + 1000);
    let report = repair_on(&disk, true).expect("the log can be repaired");
    assert!(!report.lost().is_empty(), "{report:?}");
    let leader = Node::open(1, disk);
    leader.lead(2);
    leader.append(100);
    leader.log().scrub().expect("nothing fails");
    assert_eq!(leader.log().damage(), []);
    let follower = Node::new(2, LOG);
    follower.promise_to(&leader);
    follower.catch_up(&leader, &mut Random(5));
    assert_identical(&leader, &follower);
}
