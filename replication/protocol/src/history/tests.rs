//! Checks positions against histories with several lineages and epochs.

use cairnlog_format::batch::EpochStart;

use super::*;

/// The history of epochs, each with its first LSN and its lineage.
fn history(epochs: &[(u64, u128)]) -> History {
    let entry = |(number, &(lsn, lineage_id)): (u64, &(u64, u128))| {
        let start = EpochStart { lineage_id, incarnation: 1, nonce: 1000 };
        EpochEntry::new(Epoch::new(number), Lsn::new(lsn), (1, 0), start)
    };
    History::of_epochs(&(1..).zip(epochs).map(entry).collect::<Vec<_>>())
}

fn divergence(history: &History, lineage_id: u128, next_lsn: u64) -> Option<u64> {
    let writer = lineage_digest(lineage_id);
    history.divergence(HistoryPosition { writer, next_lsn: Lsn::new(next_lsn) }).map(Lsn::get)
}

#[test]
fn a_position_is_valid_up_to_the_end_of_its_lineage() {
    let log = history(&[(10, 5), (20, 5), (30, 6), (40, 7)]);
    let far = [5, 6, 7, 8].map(|lineage| divergence(&log, lineage, 99));
    assert_eq!(far, [Some(30), Some(40), None, Some(10)]);
    assert_eq!([30, 31].map(|next| divergence(&log, 5, next)), [None, Some(30)]);
    assert_eq!(divergence(&log, 8, 10), None, "the epochs of that time are trimmed");
    assert_eq!(divergence(&History::default(), 5, 99), None);
    assert_eq!(log.divergence(History::default().lineage_position(Lsn::new(99))), None);
}

#[test]
fn two_restores_share_their_beginning() {
    let first = history(&[(1, 5), (30, 6)]);
    let second = history(&[(1, 5), (30, 7)]);
    assert_eq!(second.divergence(first.lineage_position(Lsn::new(30))), None);
    assert_eq!(second.divergence(first.lineage_position(Lsn::new(31))), Some(Lsn::FIRST));
    assert_eq!(second.divergence_from(&first, Lsn::new(31)), Some(Lsn::new(30)));

    let earlier = history(&[(1, 5), (12, 8)]);
    assert_eq!(earlier.divergence_from(&first, Lsn::new(12)), None);
    assert_eq!(earlier.divergence_from(&first, Lsn::new(35)), Some(Lsn::new(12)));
    let later = history(&[(1, 5), (50, 9)]);
    assert_eq!(later.divergence_from(&first, Lsn::new(35)), Some(Lsn::new(30)));
}

#[test]
fn a_lineage_without_records_ends_where_it_began() {
    let log = history(&[(1, 5), (30, 6), (30, 7)]);
    assert_eq!(log.lineage_position(Lsn::new(30)).writer, lineage_digest(5));
    assert_eq!(log.lineage_position(Lsn::new(31)).writer, lineage_digest(7));
    assert_eq!(divergence(&log, 6, 31), Some(30));
}

#[test]
fn the_oldest_lineages_are_forgotten() {
    let epochs: Vec<(u64, u128)> = (1..=100).map(|lsn| (lsn, u128::from(lsn))).collect();
    let log = history(&epochs);
    assert_eq!((log.lineages.len(), log.newest_lineage()), (LINEAGES_MAX, lineage_digest(100)));
}

/// The history of one lineage. Each epoch has its first LSN and the nonce of its leader.
fn runs(epochs: &[(u64, u128)], commit_lsn: u64) -> History {
    let entry = |(number, &(lsn, nonce)): (u64, &(u64, u128))| {
        let start = EpochStart { lineage_id: 5, incarnation: 1, nonce };
        EpochEntry::new(Epoch::new(number), Lsn::new(lsn), (1, 0), start)
    };
    let mut history = History::of_epochs(&(1..).zip(epochs).map(entry).collect::<Vec<_>>());
    history.set_commit_lsn(Lsn::new(commit_lsn));
    history
}

#[test]
fn a_position_is_valid_up_to_the_end_of_its_epoch() {
    let original = runs(&[(1, 100), (20, 200)], 30);
    let divergence = |log: &History, next_lsn| {
        log.divergence(original.marked_position(Lsn::new(next_lsn))).map(Lsn::get)
    };
    let restarted = runs(&[(1, 100), (20, 200), (30, 300), (30, 400)], 40);
    assert_eq!([1, 20, 21, 30].map(|next| divergence(&restarted, next)), [None; 4]);

    let late_snapshot = runs(&[(1, 100), (20, 200), (25, 300)], 40);
    assert_eq!([25, 26].map(|next| divergence(&late_snapshot, next)), [None, Some(25)]);
    // Here epoch 2 has the same number and the same first LSN, but other records.
    let early_snapshot = runs(&[(1, 100), (20, 300)], 40);
    assert_eq!([20, 21].map(|next| divergence(&early_snapshot, next)), [None, Some(1)]);
    let old_position = original.lineage_position(Lsn::new(30));
    assert_eq!(early_snapshot.divergence(old_position), None, "a lineage cannot tell");
}

#[test]
fn a_lineage_without_an_epoch_ends_the_last_epoch() {
    let original = runs(&[(1, 100)], 30);
    let mut rolled_back = original.clone();
    rolled_back.continue_in(77, Lsn::new(10));
    let position = original.marked_position(Lsn::new(11));
    assert_eq!(rolled_back.divergence(position), Some(Lsn::new(10)));
    assert_eq!(rolled_back.marked_position(Lsn::new(11)).writer, 77);
    assert_eq!(rolled_back.divergence(History::default().marked_position(Lsn::MAX)), None);
}

#[test]
fn a_position_stays_valid_when_its_epoch_is_forgotten() {
    let epochs: Vec<(u64, u128)> =
        (1..=1000).map(|run| (10 * run, 7000 * u128::from(run))).collect();
    let position = runs(&epochs[..5], 55).marked_position(Lsn::new(55));
    let later = runs(&epochs, 10_005);
    assert_eq!(later.divergence(position), None);
    assert_eq!(later.marked_position(Lsn::new(55)), later.lineage_position(Lsn::new(55)));
    let foreign = HistoryPosition { next_lsn: Lsn::new(9000), ..position };
    assert_eq!(later.divergence(foreign), Some(Lsn::new(10)));
}

#[test]
fn a_reader_finds_where_its_epochs_end() {
    let seen = runs(&[(1, 100), (20, 200)], 30);
    let divergence = |epochs: &[(u64, u128)], next_lsn| {
        runs(epochs, 99).divergence_from(&seen, Lsn::new(next_lsn)).map(Lsn::get)
    };
    assert_eq!(divergence(&[(1, 100), (15, 300)], 30), Some(15));
    assert_eq!(divergence(&[(1, 100), (15, 300)], 15), None);
    assert_eq!(divergence(&[(1, 100), (25, 300)], 30), Some(20));
    let restarted = [(1, 100), (20, 200), (30, 300)];
    assert_eq!(divergence(&restarted, 30), None);
    assert_eq!(divergence(&restarted, 80), None, "the reader waits for a later record");
}

#[test]
fn a_reader_needs_the_epoch_of_each_record() {
    let mut seen = runs(&[(1, 100)], 10);
    assert!(seen.accepts_committed(Lsn::new(14), Epoch::new(1)));
    assert!(!seen.accepts_committed(Lsn::new(15), Epoch::new(2)));
    assert_eq!(seen.commit_lsn(), Lsn::new(15));

    seen.move_to(runs(&[(1, 100), (15, 200)], 12), Lsn::new(15));
    assert_eq!(seen.commit_lsn(), Lsn::new(15));
    assert!(seen.accepts_committed(Lsn::new(15), Epoch::new(2)));
    assert!(History::default().accepts_committed(Lsn::new(15), Epoch::new(2)));
}

#[test]
fn a_serial_ends_where_the_next_epoch_begins() {
    let entry = |number: u64, serial: Option<u32>| {
        let plain = EpochStart { lineage_id: 5, incarnation: 1, nonce: 1000 };
        let start = serial.map_or(plain, |serial| plain.with_serial(serial));
        EpochEntry::new(Epoch::new(number), Lsn::new(10 * number), (1, 0), start)
    };
    let epochs = [entry(1, None), entry(2, Some(200)), entry(3, None), entry(4, Some(400))];
    let log = History::of_epochs(&epochs);
    assert_eq!(log.newest_serial(), Some(400));
    let ends = [100, 200, 300, 400, 500].map(|serial| log.end_of_serial(serial));
    assert_eq!(ends, [Some(Lsn::new(20)), Some(Lsn::new(30)), None, Some(Lsn::MAX), None]);

    let failed_over = [entry(1, Some(200)), entry(2, Some(200)), entry(3, Some(400))];
    assert_eq!(History::of_epochs(&failed_over).end_of_serial(200), Some(Lsn::new(30)));
}
