//! Finds where a stream begins after the log's retention has dropped its oldest records.
//!
//! Invariants
//!  RETAINED-1. The first record of a stream is searched for once, and again only after the log has
//!     dropped it, unless damage hides it. Test: `a_first_record_is_searched_for_once`.
//!
//! Threads: any. These calls may read the disk, so the table must not be locked.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::ControlFlow;

use crate::Lsn;
use crate::read::View;
use crate::streams::error::StreamError;
use crate::streams::index::{Key, Query};
use crate::streams::shared::Streams;
use crate::streams::shared::first_records::FirstRecord;
use crate::streams::table::Stream;

/// The background work searches for this many streams: those with the newest records.
const REFRESHED_STREAMS_MAX: usize = 2048;
/// The pause after a refresh, which scans all streams.
const REFRESH_PAUSE_MS: u64 = 1000;

impl Streams {
    /// A clone of the stream's state, trimmed to the records that retention has not yet dropped.
    pub(in crate::streams) fn retained(&self, stream: &Stream) -> Result<Stream, StreamError> {
        let view = self.view();
        let first_lsn = view.first_lsn();
        let mut stream = stream.clone();
        // In a tiered log, only operations remove records (COLD-1).
        if may_have_dropped_records(&stream, first_lsn) && !view.is_tiered() {
            // A stream that has lost all records is cached too, so its next record needs no search.
            let first_sequence = match self.first_sequence_cached(stream.id, first_lsn)? {
                _ if stream.last_lsn < first_lsn => stream.next_sequence,
                Some(sequence) => sequence,
                None => self.sequence_at(&stream, first_lsn)?,
            };
            // Keep a hole (removed or aborted records) that precedes the first record: a reader
            // positioned in it has missed nothing, and must not fail.
            stream.trim(stream.before_hole(first_sequence), first_lsn);
        }
        Ok(stream)
    }

    /// Calls `inspect` while the table is locked, if [`Streams::retained`] would return the stream
    /// unchanged in a log that begins at `first_lsn`. That saves two clones. `None` otherwise, and
    /// if there is no such stream.
    pub(in crate::streams) fn inspect_if_retained<T>(
        &self,
        name: &str,
        first_lsn: Lsn,
        inspect: impl FnOnce(&Stream) -> Option<T>,
    ) -> Option<T> {
        self.with_table(|table| {
            let stream = table.find(name).ok()?;
            if may_have_dropped_records(stream, first_lsn) { None } else { inspect(stream) }
        })
    }

    /// After a start, and after the log has dropped segments, finds the first records of the most
    /// recently written streams, so that requests need not search for them.
    pub(in crate::streams) fn refresh_first_records(&self) {
        let view = self.view();
        let first_lsn = view.first_lsn();
        let cache = self.first_records.lock();
        if first_lsn <= cache.refreshed_lsn.max(Lsn::FIRST)
            || view.is_tiered()
            || view.disk().elapsed_ms() < cache.next_refresh_ms
        {
            return;
        }
        drop(cache);

        let mut newest = BinaryHeap::new();
        self.scan(|stream| {
            if may_have_dropped_records(stream, first_lsn) {
                newest.push(Reverse((stream.last_lsn, stream.id)));
                if newest.len() > REFRESHED_STREAMS_MAX {
                    newest.pop();
                }
            }
            ControlFlow::Continue(())
        });
        let ids: Vec<Lsn> = newest.into_iter().map(|Reverse((_, id))| id).collect();
        // After a start, a replica may not know yet that the records of its table are committed.
        let are_committed = self.committed_streams(&ids).len() == ids.len();
        // A request that needs the record reports the error.
        let are_searched = ids.iter().all(|id| self.first_sequence_cached(*id, first_lsn).is_ok());

        let mut cache = self.first_records.lock();
        cache.next_refresh_ms = view.disk().elapsed_ms() + REFRESH_PAUSE_MS;
        if are_committed && are_searched {
            cache.refreshed_lsn = first_lsn;
        }
    }

    /// The sequence number from [`Streams::search_first_record`], through the cache.
    fn first_sequence_cached(&self, id: Lsn, first_lsn: Lsn) -> Result<Option<u64>, StreamError> {
        let cached = self.first_records.lock().get(id, first_lsn);
        if cached.is_some() {
            return Ok(cached);
        }
        let Some(first) = self.search_first_record(id, first_lsn)? else { return Ok(None) };
        let sequence = first.sequence;
        self.first_records.lock().insert(id, first);
        Ok(Some(sequence))
    }

    /// The first record of a stream in a log that begins at `first_lsn`. `None` if the result could
    /// still change, through a commit or through the repair of damage.
    fn search_first_record(
        &self,
        id: Lsn,
        first_lsn: Lsn,
    ) -> Result<Option<FirstRecord>, StreamError> {
        // The clone is made afterwards, so it has all records below this LSN.
        let final_lsn = self.final_lsn();
        if id >= final_lsn {
            return Ok(None);
        }
        let Some(stream) = self.committed_streams(&[id]).pop() else { return Ok(None) };
        if stream.records_end() <= first_lsn {
            let valid_lsns = first_lsn..final_lsn.next();
            return Ok(Some(FirstRecord { sequence: stream.next_sequence, valid_lsns }));
        }
        if stream.last_lsn == Lsn::NONE {
            return Ok(None);
        }

        for extent in stream.extents() {
            let found = self.search_index(&Query {
                stream_id: extent.stream_id,
                key: Key::Lsn(first_lsn),
                lsns: first_lsn..stream.records_end(),
                // The first entry may point to a dropped segment.
                entries_max: 2,
            })?;
            if found.damage.is_some() || !found.is_complete {
                return Ok(None);
            }
            if let Some(entry) = found.entries.iter().find(|entry| entry.lsn >= first_lsn.get())
                && entry.sequence < extent.end_sequence
            {
                let valid_lsns = first_lsn..Lsn::new(entry.lsn).next();
                return Ok(Some(FirstRecord { sequence: entry.sequence, valid_lsns }));
            }
        }
        Ok(None)
    }

    /// The table has applied all committed records below this LSN.
    fn final_lsn(&self) -> Lsn {
        let is_replica = matches!(self.view(), View::Live(shared) if shared.config.is_replica);
        self.with_table(|table| {
            // On a replica, only the records that the table knows to be permanent count: a new
            // leader may have replaced the later ones, and committed its own.
            let applied_lsn = if is_replica { table.settled_lsn() } else { table.end_lsn() };
            applied_lsn.min(self.committed_lsn())
        })
    }
}

fn may_have_dropped_records(stream: &Stream, first_lsn: Lsn) -> bool {
    stream.first_lsn < first_lsn && !stream.sequences().is_empty()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::Config;
    use crate::disk::sim::SimDisk;
    use crate::streams::{StreamAppend, StreamLog, StreamSettings};

    const NAMES: [&str; 3] = ["busy", "branch", "quiet"];

    fn open(disk: &SimDisk) -> StreamLog {
        let mut config = Config::with_segment_bytes(64 << 10);
        config.block_bytes = 512;
        config.record_bytes_max = 20 << 10;
        config.batch_bytes_max = 4 << 10;
        config.inflight_bytes_max = 512 << 10;
        config.parity = false;
        StreamLog::open_on(Arc::new(disk.clone()), config).unwrap()
    }

    /// Checks that the first records are cached, and equal the results of a search.
    fn check_cached(log: &StreamLog, disk: &SimDisk) {
        let streams = &log.replica_streams().streams;
        let first_lsn = log.log().first_lsn();
        for name in NAMES {
            let stream = streams.stream(name).unwrap();
            let bytes = disk.bytes_read();
            let cached = streams.first_records.lock().get(stream.id, first_lsn);
            let first = streams.retained(&stream).unwrap().first_sequence;
            assert_eq!((cached, disk.bytes_read()), (Some(first), bytes), "{name}");
            assert_eq!(first, streams.sequence_at(&stream, first_lsn).unwrap(), "{name}");
        }
    }

    /// RETAINED-1.
    #[test]
    fn a_first_record_is_searched_for_once() {
        let disk = SimDisk::new(1);
        let log = open(&disk);
        for name in ["busy", "quiet"] {
            log.create(name, StreamSettings::default()).unwrap();
        }
        log.append("quiet", &["old"]).unwrap();
        for _ in 0..50 {
            log.append("busy", &[[7_u8; 9000]]).unwrap();
        }
        let branch = StreamAppend::to("branch").creating_new(StreamSettings::default());
        log.append_all(&[branch.branching("busy", Some(20)).record("own")]).unwrap();
        // The log keeps the records since its second newest checkpoint.
        for _ in 0..2 {
            log.append("busy", &["last"]).unwrap();
            log.checkpoint().unwrap();
        }
        log.replica_streams().save_index().unwrap();

        for lsn in [15, 30, 45] {
            let previous_lsn = log.log().first_lsn();
            assert!(log.log().trim(Lsn::new(lsn)).unwrap() > previous_lsn);
            log.list("", None, NAMES.len()).unwrap();
            let bytes = disk.bytes_read();
            log.list("", None, NAMES.len()).unwrap();
            assert_eq!(disk.bytes_read(), bytes);
            log.append("quiet", &["new"]).unwrap();
            check_cached(&log, &disk);
        }
        log.close().unwrap();

        let log = open(&disk);
        log.replica_streams().keep_index().unwrap();
        check_cached(&log, &disk);
        log.close().unwrap();

        // Without threads, an append does the background work of an embedded log.
        let log = open(&disk);
        disk.pass_ms(10_000);
        log.append("busy", &["later"]).unwrap();
        check_cached(&log, &disk);
    }
}
