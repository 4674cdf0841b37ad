//! The simulated clients: their appends and reads, and what they know.
//!
//! They get the same answers as from a server: an append is acknowledged if it reaches its level in
//! the epoch in which it was accepted. Otherwise its outcome is unknown.
//!
//! # Streams
//!
//! Streams on the simulated nodes: half of the clusters append some records to streams.
//!
//! The records are checked like all others. Besides that:
//!
//! - M1. A table that followed the log through every change of leader equals one that is read
//!   again, and all nodes have the same streams. Checked in `World::check_streams`.
//! - M2. In the end every stream has all of its records, without a gap. Same check.

use cairnlog_engine::streams::{
    ReplicaStreams, StreamAppend, StreamError, StreamInfo, StreamSettings, StreamSubmission,
};
use cairnlog_engine::{Epoch, Lsn, Ticket};

use super::driving::SLOW_MS_MAX;
use super::{AFTER_MS, Event, FAULTS_MS, Live, World};
use crate::driver::is_final;
use crate::protocol::{NodeId, Notice, Reason};
use crate::sim::Broken;
use crate::wire::request::Ack;

/// Number of appends in 1000 at `local`.
const LOCAL_PER_MILLE: u64 = 300;
/// Number of appends in 1000 with an expected LSN.
const EXPECTING_PER_MILLE: u64 = 200;
/// Maximum time between two reads.
const READ_MS_MAX: u64 = 60;

/// An append whose client waits.
pub(super) struct Waiting {
    wanted: Wanted,
    lsn: Lsn,
    /// The epoch in which it was accepted.
    epoch: Epoch,
    level: Ack,
    /// `None` after the write ended.
    ticket: Option<Ticket>,
}

/// A record to append.
#[derive(Clone, Debug)]
struct Wanted {
    /// Unique number of the record.
    number: u64,
    record: Vec<u8>,
    /// If set, the record may get only this LSN.
    expected_lsn: Option<Lsn>,
}

/// What the clients know.
#[derive(Debug, Default)]
pub(super) struct Clients {
    last_number: u64,
    /// For each reader, the LSN up to which it has seen committed records.
    shown: [Lsn; 3],
    /// An append with an expected LSN whose outcome is unknown.
    expecting: Option<Wanted>,
}

impl Live {
    /// After a sync: checks which appends became durable, and which were refused.
    pub(super) fn settle(&mut self) {
        for mut waiting in std::mem::take(&mut self.waiting) {
            if waiting.ticket.take().is_some_and(|ticket| ticket.wait().is_err()) {
                self.refused.push(waiting);
            } else {
                self.waiting.push_back(waiting);
            }
        }
    }

    fn waits_for(&self, number: u64) -> bool {
        self.waiting.iter().any(|waiting| waiting.wanted.number == number)
    }

    /// Takes the appends that reached their level, or whose epoch ended.
    fn take_answered(&mut self) -> Vec<(bool, Waiting)> {
        let progress = self.node_loop.ack_progress.borrow();
        let mut answered = Vec::new();
        for waiting in std::mem::take(&mut self.waiting) {
            let end = waiting.lsn.next();
            let is_there = waiting.ticket.is_none()
                && match waiting.level {
                    Ack::Local => progress.durable_lsn >= end,
                    _ => progress.is_on_quorum(end),
                };
            if progress.led != Some(waiting.epoch) {
                answered.push((false, waiting));
            } else if is_there {
                answered.push((true, waiting));
            } else {
                self.waiting.push_back(waiting);
            }
        }
        answered
    }
}

impl World {
    /// Checks the records that a node has reported as committed since the last call.
    pub(super) fn check_committed(&mut self, id: NodeId) -> Result<(), Broken> {
        let live = self.machines.get_mut(&id).and_then(|machine| machine.live.as_mut());
        let Some(live) = live else { return Ok(()) };
        let lsn = live.node().commit_lsn();
        // With a continued lineage there are two logs.
        if std::mem::replace(&mut live.checked_lsn, lsn) == lsn || self.parting.is_some() {
            return Ok(());
        }
        let goes_on = live.storage.replica().durable_place().segment != live.state_segment;
        live.follow_streams();
        let is_rotten = self.rotten.contains_key(&id);
        self.checker.handle_commit(id, (live.storage.replica(), is_rotten), lsn)?;
        if goes_on {
            self.keep_state(id)?;
        }
        self.report.trace = self.report.trace.rotate_left(5) ^ lsn.get() ^ (id.get() << 40);
        Ok(())
    }

    /// Answers the clients.
    pub(super) fn answer(&mut self, id: NodeId) -> Result<(), Broken> {
        let Some(live) = self.live(id) else { return Ok(()) };
        let refused = std::mem::take(&mut live.refused);
        let answered = live.take_answered();
        for Waiting { wanted, .. } in refused {
            self.refuse(&wanted);
        }
        let incarnation = self.machines[&id].incarnation;
        for (is_there, Waiting { wanted, lsn, epoch, level, .. }) in answered {
            if !is_there {
                continue;
            }
            self.clients.expecting.take_if(|known| known.number == wanted.number);
            if wanted.expected_lsn.is_some_and(|expected| expected != lsn) {
                return Err(Broken(format!("node {id} stored a record at {lsn}: {wanted:?}")));
            }
            match level {
                Ack::Local => self.checker.handle_local((lsn, epoch), wanted.record, incarnation),
                _ if self.note_parted(id, lsn, &wanted.record)? => {}
                _ => self.checker.handle_acknowledged(lsn, wanted.record)?,
            }
        }
        Ok(())
    }

    /// An append was refused because the disk was full. The client does not repeat it.
    fn refuse(&mut self, wanted: &Wanted) {
        self.clients.expecting.take_if(|known| known.number == wanted.number);
        // An append with an expected LSN may have been sent to another node too, which accepted it.
        if wanted.expected_lsn.is_none() {
            self.checker.handle_refused(wanted.number);
        }
    }

    pub(super) fn notice(&mut self, id: NodeId, notice: Notice) -> Result<(), Broken> {
        self.log_line(id, || format!("{notice:?}"));
        if self.parting.is_some() {
            return Ok(());
        }
        match notice {
            Notice::Leads(epoch) => {
                self.report.epochs += 1;
                self.check_given(id, epoch)?;
                let live = self.machines.get(&id).and_then(|machine| machine.live.as_ref());
                let live = live.expect("it acts");
                let has_changed = live.node().settings.members.since == epoch;
                self.report.changed += u64::from(has_changed && self.register.is_none());
                let replica = live.storage.replica();
                self.checker.handle_leads(id, replica, self.rotten.contains_key(&id))?;
                self.check_leads_with_state(id)?;
            }
            Notice::Misbehaves(peer) | Notice::IsStrange(peer) => {
                return Err(Broken(format!("node {peer} misbehaves, says node {id}")));
            }
            Notice::CameWithLess(peer) if !self.lost.contains(&peer) => {
                return Err(Broken(format!("node {peer} has lost something, says node {id}")));
            }
            // This is an error only if all these conditions hold. If logs are trimmed, a candidate
            // may report it, or a leader without a checkpoint. After a repair or a wipe, the start
            // of an epoch may be unknown for a while.
            Notice::TooFarBehind(peer) | Notice::DidNotLead(_, Reason::TooFarBehind(peer))
                if self.kept.retain_bytes.is_none()
                    && self.mended_ms.is_none_or(|ms| self.now_ms > ms + SLOW_MS_MAX)
                    && !self.rotten.contains_key(&id)
                    && !self.rotten.contains_key(&peer)
                    && !self.lost.contains(&peer) =>
            {
                return Err(Broken(format!("node {peer} is too far behind node {id}")));
            }
            _ => {}
        }
        Ok(())
    }

    /// Appends a record on every node that claims to lead.
    pub(super) fn append(&mut self) -> Result<(), Broken> {
        if self.now_ms > FAULTS_MS + AFTER_MS && self.parting.is_none() {
            return Ok(());
        }
        for id in self.ids() {
            let now_ms = self.now_ms;
            let Some(live) = self.live(id) else { continue };
            let Some(epoch) = live.node().led_epoch() else { continue };
            if live.paused_ms > now_ms || live.waiting.len() > 50 {
                continue;
            }
            let wanted = self.next_wanted(id);
            let is_local = self.random.per_mille(LOCAL_PER_MILLE);
            let level = if is_local { Ack::Local } else { Ack::Quorum };
            self.submit(id, wanted, level, epoch)?;
            self.act(id)?;
        }
        let later = self.now_ms + 1 + self.random.below(self.append_ms_max);
        self.at(later, Event::Append);
        Ok(())
    }

    /// The next record: sometimes with an expected LSN, and repeated if its outcome is unknown.
    fn next_wanted(&mut self, id: NodeId) -> Wanted {
        let bytes = usize::try_from(8 + self.random.below(3000)).unwrap_or(8);
        let expects = self.random.per_mille(EXPECTING_PER_MILLE);
        let live = self.machines.get(&id).and_then(|machine| machine.live.as_ref());
        let live = live.expect("it leads");
        let end_lsn = live.storage.replica().log().end_lsn();
        let mut expected_lsn = expects.then_some(end_lsn);
        if let Some(before) = self.clients.expecting.take_if(|_| expects) {
            let is_past = before.expected_lsn < expected_lsn && !live.waits_for(before.number);
            if before.expected_lsn == expected_lsn {
                self.clients.expecting = Some(before.clone());
                return before;
            }
            if !is_past {
                // The log may still accept it. The client tries again later.
                self.clients.expecting = Some(before);
                expected_lsn = None;
            }
        }
        self.clients.last_number += 1;
        let number = self.clients.last_number;
        let mut record = number.to_le_bytes().to_vec();
        record.resize(bytes, number.to_le_bytes()[0]);
        let wanted = Wanted { number, record, expected_lsn };
        if expected_lsn.is_some() {
            self.clients.expecting = Some(wanted.clone());
        }
        wanted
    }

    fn submit(
        &mut self,
        id: NodeId,
        wanted: Wanted,
        level: Ack,
        epoch: Epoch,
    ) -> Result<(), Broken> {
        let uses_streams = self.has_streams
            && self.parting.is_none()
            && wanted.expected_lsn.is_none()
            && !wanted.number.is_multiple_of(3);
        let live = self.live(id).expect("it leads");
        let failed = |error| Broken(format!("node {id} does not append: {error}"));
        let of_stream = uses_streams
            .then(|| live.submit_to_stream(epoch, (wanted.number, &wanted.record)))
            .flatten();
        let log = live.storage.replica().log();
        match of_stream.map_or_else(|| log.submit(&wanted.record), Ok) {
            Ok(ticket) => {
                // The record that creates a stream may be in front of it.
                let lsn = Lsn::new(ticket.lsns_if_durable().end.get() - 1);
                let ticket = Some(ticket);
                live.waiting.push_back(Waiting { wanted, lsn, epoch, level, ticket });
            }
            Err(error) if is_final(&error) => return Err(failed(error)),
            // The disk is full. The client gets the error at once.
            Err(_) => self.refuse(&wanted),
        }
        self.live(id).expect("it leads").node_loop.log_wakeup.wake();
        Ok(())
    }

    /// Reads committed records from a random node that has at least what the reader has seen
    /// before.
    pub(super) fn read_as_client(&mut self) -> Result<(), Broken> {
        let later = self.now_ms + 1 + self.random.below(READ_MS_MAX);
        self.at(later, Event::Read);
        let ids = self.ids();
        let readers = [0, 1, 2];
        let id = self.random.pick(&ids);
        let reader = self.random.pick(&readers);
        let at = self.random.number();
        let live = self.machines.get(&id).and_then(|machine| machine.live.as_ref());
        let Some(live) = live.filter(|live| live.paused_ms <= self.now_ms) else { return Ok(()) };
        let replica = live.storage.replica();
        let end = replica.commit_lsn().min(replica.log().durable_lsn());
        let shown = &mut self.clients.shown[reader];
        let first = replica.log().first_lsn();
        if end <= first || end < *shown {
            return Ok(());
        }
        *shown = end;
        let count = end.since(first);
        for lsn in [first.plus(count - 1), first.plus(at % count)] {
            let read = replica.log().read(lsn);
            if read.is_err() && self.rotten.contains_key(&id) {
                // Damage may cause an error, but never a wrong record.
                continue;
            }
            let record = read.map_err(|e| Broken(format!("node {id} does not read {lsn}: {e}")))?;
            self.checker.handle_shown(id, lsn, record.bytes())?;
        }
        self.report.reads += 2;
        Ok(())
    }
}

/// What all nodes must agree on: name, id, the number after the last record, and whether it is
/// closed.
type Known = (String, Lsn, u64, bool);

fn known(info: StreamInfo) -> Known {
    (info.name, info.id, info.sequences.end, info.is_closed)
}

impl Live {
    /// Brings the table of streams up to date. On a damaged disk that may fail; the table is then
    /// read again later.
    pub(super) fn follow_streams(&mut self) {
        let replica = self.storage.replica();
        if !ReplicaStreams::are_on(replica) {
            return;
        }
        if self.streams.is_none() {
            self.streams = ReplicaStreams::open(replica).ok();
        }
        let is_current =
            |streams: &ReplicaStreams| streams.follow().is_ok() && streams.keep_index().is_ok();
        self.streams = self.streams.take().filter(is_current);
    }

    /// Appends a record to a stream, and sometimes deletes that one before. `None` if the streams
    /// do not take it.
    pub(super) fn submit_to_stream(
        &mut self,
        epoch: Epoch,
        (number, record): (u64, &[u8]),
    ) -> Option<Ticket> {
        ReplicaStreams::switch_on(self.storage.replica()).ok()?;
        self.follow_streams();
        let streams = self.streams.as_ref()?;
        if streams.led() != epoch {
            streams.lead(epoch).ok()?;
        }
        let name = format!("s{}", number % 5);
        if number.is_multiple_of(41) {
            // There may be no such stream.
            let _ = streams.submit(epoch, &[StreamAppend::to(&name).deleting()], None);
        }
        let append = StreamAppend::to(&name).creating(StreamSettings::default()).record(record);
        match streams.submit(epoch, &[append], None) {
            Ok(StreamSubmission::New(ticket, _)) => Some(ticket),
            _ => None,
        }
    }
}

impl World {
    /// M1, M2.
    pub(super) fn check_streams(&mut self) -> Result<(), Broken> {
        let mut all: Option<Vec<Known>> = None;
        let keeps_all = self.kept.retain_bytes.is_none();
        for id in self.ids() {
            let Some(live) = self.live(id) else { continue };
            // The leader takes back what was appended last, and is not durable.
            live.storage.replica().follow();
            live.follow_streams();
            let failed = |error: StreamError| Broken(format!("in the end node {id}: {error}"));
            let replica = live.storage.replica();
            let reread = ReplicaStreams::open(replica).map_err(failed)?;
            let of = |streams: &ReplicaStreams| -> Result<Vec<Known>, Broken> {
                let (found, _) = streams.list("", None, usize::MAX).map_err(failed)?;
                Ok(found.into_iter().map(known).collect())
            };
            let found = of(&reread)?;
            if let Some(kept) = &live.streams
                && of(kept)? != found
            {
                let ends = (kept.expires().1, reread.expires().1, replica.commit_lsn());
                let kept = of(kept)?;
                let text =
                    format!("node {id} has the streams {kept:?}, not {found:?}, at {ends:?}");
                return Err(Broken(text));
            }
            if keeps_all {
                check_records(id, &reread, &found)?;
            }
            if all.as_ref().is_some_and(|all| *all != found) {
                return Err(Broken(format!("node {id} has other streams: {found:?}, not {all:?}")));
            }
            all = Some(found);
        }
        Ok(())
    }
}

fn check_records(id: NodeId, streams: &ReplicaStreams, all: &[Known]) -> Result<(), Broken> {
    for (name, _, end, _) in all {
        let failed = |error: StreamError| Broken(format!("node {id}, stream {name}: {error}"));
        let mut next = 0;
        for record in streams.read(name, 0).map_err(failed)? {
            let record = record.map_err(failed)?;
            if record.sequence != next {
                let found = record.sequence;
                return Err(Broken(format!("node {id}, stream {name}: {found} follows {next}")));
            }
            next += 1;
        }
        if next != *end {
            return Err(Broken(format!(
                "node {id}, stream {name}: it has {next} of {end} records"
            )));
        }
    }
    Ok(())
}
