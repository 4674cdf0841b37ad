//! Restores a log to a simulated disk. That disk is one flat directory, so the log is built in
//! place, and a server's other logs are left out.

use std::path::Path;
use std::sync::Arc;

use cairnlog_engine::disk::Disk;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{LogReader, Lsn};

use super::build::{Builder, Built};
use super::job::Job;
use super::select::select_logs;
use super::space::{Layout, choose_layout};
use super::{Meter, RestoreError, RestoreOptions, Restored, describe, to_log_error};
use crate::Progress;
use crate::fetch::read_outline;
use crate::store::Store;

/// Builds the log of a backup up to `end_lsn`. The caller starts its lineage.
pub fn restore_on(store: &dyn Store, disk: &SimDisk, end_lsn: Lsn) -> Result<(), RestoreError> {
    let job = Job::new(store, 1, &read_outline(store)?, end_lsn, false)?;
    build_on(disk, &job, Layout::Plain).map(drop)
}

/// Selects, builds and describes log 1 as [`restore`](super::restore) does. The result tells
/// nothing of lost records and of streams.
///
/// # Errors
/// As for [`restore`](super::restore).
pub fn restore_first_log_on(
    store: &dyn Store,
    disk: &SimDisk,
    options: RestoreOptions,
) -> Result<Restored, RestoreError> {
    let selection = select_logs(store, options)?.remove(0);
    let mut job = Job::new(store, 1, &selection.outline, selection.end_lsn, options.salvages)?;
    let layout = choose_layout(
        std::slice::from_mut(&mut job),
        Layout::Plain,
        Path::new(&disk.describe()),
        options.free_bytes_max,
        &mut Meter { progress: Progress::default(), report: &mut |_| () },
    )?;

    let mut built = build_on(disk, &job, layout)?;
    if matches!(built, Built::Misfit) {
        disk.files().iter().for_each(|name| disk.remove_file(name));
        built = build_on(disk, &job, layout)?;
    }
    let is_packed = matches!(built, Built::Done { is_packed: true, .. });
    let reader = LogReader::open_on(Arc::new(disk.clone())).map_err(to_log_error)?;
    describe(&reader, Restored::of_job(job, &selection, is_packed))
}

fn build_on(disk: &SimDisk, job: &Job<'_>, layout: Layout) -> Result<Built, RestoreError> {
    let open = |config| Ok(Replica::open_on(Arc::new(disk.clone()), config)?.0);
    let mut meter = Meter { progress: Progress::default(), report: &mut |_| () };
    Builder::new(job, layout).build_with(&open, &mut meter)
}
