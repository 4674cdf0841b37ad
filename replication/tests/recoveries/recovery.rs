//! The steps of `recover` that use the backup: the wait for silence, the restore and the swap.
//!
//! The seed chooses the source of each log, because `--from-directory` and `--to-time` let an
//! operator choose any. The plan, which chooses without these flags, has a test of its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::points::{Choice, History, RestorePoints};
use cairnlog_backup::recovery::{Silence, Watched, finished_owner};
use cairnlog_backup::{
    BackupError, DirectorySource, Heads, LogStore, NewLog, RestoreError, RestoreOptions, Source,
    Store, Swap, SwapOptions, Target, logs_in, restore_first_log_on, restore_on,
};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Lsn;
use cairnlog_engine::sim::{PowerCut, SimDisk};

use crate::history::Lineage;
use crate::jobs::Link;
use crate::work::{INTERVAL, JobResult, Outcome};

/// A log with which a recovery continues.
pub(crate) struct Survivor {
    pub(crate) disk: SimDisk,
    /// Whose records it has.
    pub(crate) lineage: Lineage,
    pub(crate) end_lsn: Lsn,
}

impl Survivor {
    pub(crate) fn of(disk: SimDisk, lineage: Lineage) -> Survivor {
        let end_lsn = source_on(&disk).state().unwrap().end_lsn;
        Survivor { disk, lineage, end_lsn }
    }
}

fn source_on(disk: &SimDisk) -> DirectorySource {
    DirectorySource::open_on(Arc::new(disk.after(PowerCut::KeepingAll))).unwrap()
}

/// What the operator asks for.
pub(crate) struct Order {
    /// The logs that come from the directory.
    pub(crate) directory: BTreeMap<u32, Survivor>,
    /// To which point the other logs are restored. `None` drops them.
    pub(crate) target: Option<Target>,
    pub(crate) skew_ms: i64,
}

pub(crate) struct Surveyed {
    pub(crate) heads: Heads,
    pub(crate) logs: BTreeMap<u32, Survivor>,
    pub(crate) skew_ms: i64,
}

/// The logs whose heads now have the new owner.
pub(crate) struct Switched {
    pub(crate) logs: BTreeMap<u32, Survivor>,
    pub(crate) skew_ms: i64,
}

pub(crate) struct Restored {
    pub(crate) disk: SimDisk,
    pub(crate) end_lsn: Lsn,
}

/// Restores one log of a history.
pub(crate) fn restore(
    store: &dyn Store,
    log: u32,
    target: Target,
) -> Result<Restored, RestoreError> {
    let disk = SimDisk::new(now_ms());
    disk.stop_clocks();
    disk.set_now_ms(now_ms());
    let store = LogStore::new(store, log);
    // A restore of several logs accepts no LSN.
    if let Target::Lsn(end_lsn) = target {
        restore_on(&store, &disk, end_lsn)?;
        return Ok(Restored { disk, end_lsn });
    }
    let options = RestoreOptions::default().with_target(target);
    let end_lsn = restore_first_log_on(&store, &disk, options)?.end_lsn;
    Ok(Restored { disk, end_lsn })
}

/// Returns the heads, unless a server writes the backup (RECOVERIES-6).
fn await_silence(link: &Link) -> Result<Option<Heads>, BackupError> {
    let bucket = link.bucket();
    let silence = Silence::begin(link, INTERVAL)?;
    let began_ms = bucket.now_ms();
    let changes_at_begin = bucket.head_changes();
    let heads = Heads::read(link)?;
    let leases = heads.logs.values().filter_map(|head| head.lease.as_ref());
    let lease_ms = leases.map(|lease| lease.duration_ms).max().unwrap_or(0);
    loop {
        let elapsed_ms = bucket.now_ms() - began_ms;
        let changes = bucket.head_changes() - changes_at_begin;
        match silence.check(link, Duration::from_millis(elapsed_ms))? {
            Watched::Written => return Ok(None),
            Watched::Undecided(left) => link.sleep_ms(u64::try_from(left.as_millis()).unwrap()),
            Watched::Silent => {
                assert_eq!(changes, 0, "RECOVERIES-6: heads have changed in a silent backup");
                assert!(
                    elapsed_ms >= lease_ms,
                    "RECOVERIES-6: silent after {elapsed_ms} of {lease_ms} ms"
                );
                return Ok(Some(heads));
            }
        }
    }
}

/// The history that a recovery restores. After an unfinished one, that of the previous owner.
fn select_history(link: &Arc<Link>, heads: &Heads, target: Target) -> Result<History, String> {
    let time_ms = if let Target::Time(time_ms) = target { Some(time_ms) } else { None };
    let choice = finished_owner(heads, &[], time_ms).map_or(Choice::at(time_ms), Choice::Lineage);
    let points = RestorePoints::of_store(Arc::clone(link) as Arc<dyn Store>);
    points.select(choice).map_err(|error| error.to_string())
}

fn restore_missing_logs(
    link: &Arc<Link>,
    heads: &Heads,
    target: Target,
    logs: &mut BTreeMap<u32, Survivor>,
) -> Result<(), String> {
    let History { store, lineage_id, .. } = select_history(link, heads, target)?;
    let lineage = Lineage::of_id(lineage_id.expect("the backup has an owner"));
    for (log, _) in logs_in(&*store).map_err(|error| error.to_string())? {
        if logs.contains_key(&log) {
            continue;
        }
        let Restored { disk, end_lsn } =
            restore(&*store, log, target).map_err(|error| error.to_string())?;
        logs.insert(log, Survivor { disk, lineage, end_lsn });
    }
    Ok(())
}

pub(crate) fn survey(link: &Arc<Link>, order: Order) -> JobResult {
    let Order { directory: mut logs, target, skew_ms } = order;
    let Some(heads) = await_silence(link)? else {
        return Ok(Outcome::Refused("a server writes the backup".to_owned()));
    };
    if let Some(target) = target
        && let Err(reason) = restore_missing_logs(link, &heads, target, &mut logs)
    {
        return Ok(Outcome::Refused(reason));
    }
    Ok(Outcome::Surveyed(Surveyed { heads, logs, skew_ms }))
}

/// Makes `lineage` the owner of all logs, from `since_ms` on.
pub(crate) fn switch(
    link: &Arc<Link>,
    lineage: Lineage,
    surveyed: Surveyed,
    since_ms: u64,
) -> JobResult {
    let Surveyed { heads, logs, skew_ms } = surveyed;
    let mut new_logs = Vec::new();
    for (log, Survivor { disk, end_lsn, .. }) in &logs {
        let lineage_id = lineage.id_of(*log);
        let source = Box::new(source_on(disk));
        new_logs.push(NewLog {
            log: *log,
            lineage_id,
            end_lsn: *end_lsn,
            has_cold_records: false,
            source,
        });
    }
    let store = Arc::clone(link) as Arc<dyn Store>;
    let options = SwapOptions { now_ms: since_ms, packs: false };
    let mut swap = Swap::prepare(store, &heads, new_logs, options, &mut |_| ())?;
    swap.commit_first_log()?;
    swap.commit_other_logs()?;
    Ok(Outcome::Switched(Switched { logs, skew_ms }))
}
