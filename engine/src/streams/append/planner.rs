//! Checks the conditions of an append against the table of streams, and builds its [`Plan`].
//!
//! Changes nothing and performs no I/O. If several conditions fail, the client gets the error of
//! the first one, so the order of the checks is part of the interface.
//!
//! A part is what the append does to one stream. A command is a record that also trims its stream
//! or sets its fencing token. A batch, in this file, is that of an idempotent Kafka producer.

mod batches;
mod commits;
mod staging;
mod transactions;

use std::borrow::Cow;
use std::collections::HashSet;

pub(in crate::streams) use self::batches::BatchForm;
use self::staging::Staging;
use super::batches::find_duplicate_batch;
use super::conditions::{
    Target, check_claim, check_conditions, check_names, check_reserved_names, resolve_branch,
    with_branch_name_hint,
};
use super::duplicates::find_duplicate;
use super::overflow::Saved;
use super::plan::{Plan, StreamRef};
use super::stamping::{Stamped, Stamping};
use super::{Change, PreparedLsn, StreamAppend, StreamPlace};
use crate::Lsn;
use crate::format::envelope::StreamTime;
use crate::format::lsn_map::LsnSet;
use crate::streams::error::StreamError;
use crate::streams::logs::KnownLogs;
use crate::streams::operation::Operation;
use crate::streams::operation::batches::ProduceBatches;
use crate::streams::operation::options::StreamOptions;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::shared::last_times::LastRecord;
use crate::streams::table::{Expiry, STREAMS_MAX, StreamTable};

/// Returns the stream time of the newest record of a stream.
pub(in crate::streams) type LastTimeOf<'t> =
    &'t dyn Fn(LastRecord) -> Result<StreamTime, StreamError>;

impl<'a> Plan<'a> {
    /// Plans an append at the end of the table's log.
    ///
    /// # Errors
    /// The first condition that does not hold.
    pub(in crate::streams) fn build(
        table: &StreamTable,
        parts: &'a [StreamAppend<'a>],
        now_ms: u64,
        batch_form: BatchForm,
        last_time_of: LastTimeOf<'_>,
    ) -> Result<Plan<'a>, StreamError> {
        if parts.iter().any(|part| part.stream.is_some()) {
            table.check_no_lost_operations()?;
        }
        check_names(table, parts)?;
        let slots: Vec<Option<u32>> =
            parts.iter().map(|part| table.find_slot(part.stream_name()?).ok()).collect();
        let duplicate = find_duplicate_batch(table, parts, &slots, now_ms);
        if let Ok(Some(position)) = duplicate {
            return Ok(Plan::of_duplicate(vec![position]));
        }
        // A fenced producer must learn that, and not that its batch is out of order.
        let staging = Staging::of(table, parts)?;
        duplicate?;
        if let Some(positions) = find_duplicate(table, parts, now_ms)? {
            return Ok(Plan::of_duplicate(positions));
        }

        let mut planner = Planner {
            table,
            now_ms,
            last_time_of,
            plan: Plan::with_space_for(parts),
            created_streams: 0,
            has_keyed_stream: false,
            saved_producers: Saved::default(),
            batch_form,
            joint_batches: Vec::new(),
            staging,
        };
        if let [part] = parts
            && let Some(request) = part.transaction_request()
        {
            planner.add_transaction_request(part, request)?;
            return Ok(planner.plan.finish());
        }
        planner.add_parts(parts, &slots)?;
        planner.push_joint_batches();
        if planner.has_keyed_stream && table.expiry_on(table.timeline()) == Expiry::Undecided {
            // Compaction by key runs only on the timeline that `Expire` names, and a rollback
            // starts a new one. With `Expire` in this append, a rollback to any later point pauses
            // the cleaner.
            planner
                .plan
                .push_operation(Operation::Expire { timeline: table.timeline().to_owned() });
        }
        Ok(planner.plan.finish())
    }
}

/// Adds the parts of one append to a plan.
struct Planner<'a, 't> {
    /// The table before the append. It does not reflect the parts that were already added.
    table: &'t StreamTable,
    now_ms: u64,
    last_time_of: LastTimeOf<'t>,
    plan: Plan<'a>,
    /// The number of streams that the plan creates so far.
    created_streams: usize,
    /// Whether the stream of some part has the option `keys`, or gets it.
    has_keyed_stream: bool,
    /// The evicted Kafka producers that the plan saves so far (`overflow`).
    saved_producers: Saved,
    batch_form: BatchForm,
    /// The operations that will follow the last part.
    joint_batches: Vec<ProduceBatches>,
    /// Set if the parts belong to a transaction.
    staging: Option<Staging<'a>>,
}

/// The state that is shared while the changes of one part are planned.
struct PartContext<'a> {
    /// `None` if the part addresses the log as a whole instead of a stream.
    stream: Option<&'a str>,
    /// The number of records that the part appends to its stream, including its holes.
    record_count: u64,
    /// The number of commits that the caller requested and that are already in the plan.
    commit_count: usize,
    /// The timestamp for the consumer positions that this part commits.
    commit_time_ms: u64,
}

impl<'a> PartContext<'a> {
    fn new(stream: Option<&'a str>, record_count: u64, now_ms: u64) -> PartContext<'a> {
        PartContext { stream, record_count, commit_count: 0, commit_time_ms: now_ms }
    }

    /// The name of the stream, which is empty for the log itself.
    fn name(&self) -> &'a str {
        self.stream.unwrap_or_default()
    }
}

impl<'a: 't, 't> Planner<'a, 't> {
    /// Adds all parts. `slots` has the slot of each one's stream, if that exists.
    fn add_parts(
        &mut self,
        parts: &'a [StreamAppend<'a>],
        slots: &[Option<u32>],
    ) -> Result<(), StreamError> {
        let mut ids = LsnSet::default();
        ids.reserve(if parts.len() > 1 { parts.len() } else { 0 });
        let mut other_names = HashSet::new();
        for (part, &slot) in parts.iter().zip(slots) {
            let name = part.stream_name();
            let is_first = match slot {
                _ if parts.len() == 1 => true,
                Some(slot) => ids.insert(self.table.at(slot).id),
                None => other_names.insert(name),
            };
            if !is_first {
                return Err(StreamError::Twice(name.unwrap_or_default().to_owned()));
            }
            match name {
                Some(name) => self.add_stream_part(name, slot, part)?,
                None => self.add_log_part(part)?,
            }
        }
        Ok(())
    }

    /// Adds a part that addresses the log itself.
    fn add_log_part(&mut self, part: &'a StreamAppend<'a>) -> Result<(), StreamError> {
        let has_condition = part.expected.is_some()
            || part.expected_settings.is_some()
            || part.content_type.is_some()
            || part.mark.is_some()
            || part.branch.is_some()
            || part.fencing_token.is_some()
            || part.has_envelopes;
        if has_condition || !part.changes.iter().all(Change::applies_to_log) {
            let reason = "the append specifies no stream, but has an option that applies only to \
                          streams, such as an expected offset, a key or a header. Specify a \
                          stream, or remove the option";
            return Err(StreamError::setting("to_log", reason));
        }

        self.plan.push_log_part(&part.records);
        let mut context = PartContext::new(None, 0, self.now_ms);
        for change in &part.changes {
            self.add_change(&mut context, change)?;
        }
        Ok(())
    }

    /// Adds a part that addresses the stream `name`.
    fn add_stream_part(
        &mut self,
        name: &'a str,
        slot: Option<u32>,
        part: &'a StreamAppend<'a>,
    ) -> Result<(), StreamError> {
        check_reserved_names(name, part)?;
        check_claim(self.table, name, part)?;
        let target = self.resolve_target(name, slot, part)?;
        check_conditions(self.table, name, part, target)?;

        let stream_ref = match target {
            Target::Existing(stream) => {
                StreamRef::Existing { id: stream.id, slot: slot.expect("the stream exists") }
            }
            Target::New { settings, branch } => {
                self.created_streams += 1;
                let record = self.plan.push_operation(Operation::Create {
                    stream: name.to_owned(),
                    time_ms: self.now_ms,
                    settings: settings.clone(),
                    branch,
                });
                StreamRef::CreatedBy { record }
            }
        };

        let record_count = part.record_count() as u64;
        let mut context = PartContext::new(Some(name), record_count, self.now_ms);
        for change in part.changes.iter().filter(|change| change.precedes_records()) {
            self.add_change(&mut context, change)?;
        }

        let options = self.add_options(name, part, &target)?;
        if options.keys.is_some() {
            target.check_keys(name)?;
            self.has_keyed_stream = true;
            if target.begins_keeping_keys(part) {
                self.plan.keeper_of_keys = Some(name);
            }
        }

        let first_sequence = self.plan.push_skips(name, part, &target)?;
        let stamped = self.with_stamping(&target, &options, |stamping| stamping.stamp(part))?;
        let Stamped { fencing_token, trim_point, .. } = stamped;
        if self.staging.is_some() && (fencing_token.is_some() || trim_point.is_some()) {
            return Err(StreamError::setting("transaction", "an abort cannot take a command back"));
        }
        let position = StreamPlace::new(
            first_sequence..first_sequence + record_count,
            target.last_lsn(),
            part.request().map(|request| request.number),
        );
        self.plan.push_stream_part(stream_ref, position, &part.records, stamped);
        self.stage_records(name, part.record_count())?;
        if part.leaves_holes() {
            context.record_count += self.plan.push_holes(self.table, part, target)?;
        }

        // The table never reads records, so each command also needs an operation with its effect.
        if let Some(token) = fencing_token {
            let operation = Operation::Fence { stream: name.to_owned(), token: token.to_owned() };
            self.plan.push_operation(operation);
        }
        if let Some(trim_point) = trim_point {
            self.add_trim_of_command(name, part, first_sequence, trim_point);
        }

        self.add_batches(name, target, part, first_sequence)?;
        if let Some(mark) = &part.mark {
            let operation = Operation::Mark { stream: name.to_owned(), mark: mark.to_string() };
            self.plan.push_operation(operation);
        }
        for change in part.changes.iter().filter(|change| !change.precedes_records()) {
            self.add_change(&mut context, change)?;
        }
        Ok(())
    }

    /// Adds the changes of options that have an effect. Returns the options after them.
    fn add_options<'o>(
        &mut self,
        name: &str,
        part: &StreamAppend<'_>,
        target: &'o Target<'t>,
    ) -> Result<Cow<'o, StreamOptions>, StreamError> {
        let mut options = Cow::Borrowed(target.options());
        for change in &part.changes {
            let change = match (change, target) {
                (Change::Configure(change), _)
                | (Change::ConfigureNew(change), Target::New { .. }) => change,
                _ => continue,
            };
            let changed = options.with(change);
            if changed != *options {
                changed.check()?;
                let operation = Operation::Configure {
                    stream: name.to_owned(),
                    options: change.to_stored(&options),
                };
                self.plan.push_operation(operation);
                options = Cow::Owned(changed);
            }
        }
        Ok(options)
    }

    /// Calls `stamp` with what decides the stream times of the next records of a stream.
    fn with_stamping<T>(
        &self,
        target: &Target<'t>,
        options: &StreamOptions,
        stamp: impl FnOnce(&Stamping<'_>) -> T,
    ) -> T {
        let was_uncapped = target.was_uncapped(self.table);
        let last_time = || match target.last_kept_lsn() {
            Some(lsn) => (self.last_time_of)(LastRecord { lsn, was_uncapped }),
            None => Ok(StreamTime::exactly(0)),
        };
        let stamping = Stamping {
            options,
            was_uncapped: was_uncapped || options.uncapped,
            now_ms: self.now_ms,
            first_sequence: target.next_sequence(),
            last_time: &last_time,
        };
        stamp(&stamping)
    }

    /// Adds the trim to `first_sequence` that the commands of a part demand. The records of the
    /// part begin at `first_new`.
    fn add_trim_of_command(
        &mut self,
        name: &str,
        part: &StreamAppend<'_>,
        first_new: u64,
        first_sequence: u64,
    ) {
        // The hint comes from the client, and may not match the commands. Its LSN is a valid lower
        // bound only if the trim reaches the hinted record, or removes all records before this
        // part.
        let hint = part
            .trim_hint
            .filter(|hint| hint.first_sequence <= first_sequence || first_new <= first_sequence);
        let stream_id = self.table.find(name).map_or(Lsn::NONE, |stream| stream.id);
        let first_lsn = hint.and_then(|hint| hint.first_lsn?.for_stream(stream_id));
        let first_lsn = first_lsn.unwrap_or(Lsn::NONE).get();
        self.plan.push_operation(Operation::Trim {
            stream: name.to_owned(),
            first_sequence,
            first_lsn,
        });
    }

    /// Finds the stream of a part, or checks that the part can create it.
    fn resolve_target(
        &self,
        name: &str,
        slot: Option<u32>,
        part: &'a StreamAppend<'a>,
    ) -> Result<Target<'t>, StreamError> {
        let creation = part.creation();
        match self.table.find_at(slot, name) {
            Ok(stream) => {
                if creation.is_some_and(|creation| creation.must_be_new) {
                    return Err(StreamError::Exists(name.to_owned()));
                }
                if part.stream_id.is_some_and(|id| id != stream.id) {
                    return Err(StreamError::Deleted(name.to_owned()));
                }
                Ok(Target::Existing(stream))
            }
            Err(error) => match creation {
                Some(creation) if error.is_absent_stream() => {
                    self.new_target(name, creation.settings, part)
                }
                _ => Err(with_branch_name_hint(self.table, part, error)),
            },
        }
    }

    /// Checks that a stream can be created.
    fn new_target(
        &self,
        name: &str,
        settings: &'a StreamSettings,
        part: &StreamAppend<'_>,
    ) -> Result<Target<'t>, StreamError> {
        if part.is_reserved {
            self.table.check_new_even_if_reserved(name)?;
            self.table.check_space_in_reserved_folder(name)?;
        } else {
            self.table.check_new(name)?;
        }
        settings.check_at(self.now_ms)?;
        if self.table.len() + self.created_streams >= STREAMS_MAX {
            return Err(StreamError::TooMany(STREAMS_MAX));
        }

        let branch = match &part.branch {
            Some(point) => Some(resolve_branch(self.table, point)?),
            None => None,
        };
        Ok(Target::New { settings, branch })
    }

    /// Checks a change, and adds its operations to the plan.
    fn add_change(
        &mut self,
        context: &mut PartContext<'_>,
        change: &Change<'_>,
    ) -> Result<(), StreamError> {
        let name = context.name();
        match change {
            // `add_stream_part` adds the creation, the options, the skips and the batches.
            Change::Create(_)
            | Change::CreateNew(_)
            | Change::Configure(_)
            | Change::ConfigureNew(_)
            | Change::Skip(_)
            | Change::Hole { .. }
            | Change::ProduceBatch(_) => Ok(()),
            // `Close` and `Produce` were checked together with the part. They bypass
            // `add_operation`, whose check would fail for a stream that this same append creates.
            Change::Close => {
                self.plan.push_operation(Operation::Close { stream: name.to_owned() });
                Ok(())
            }
            Change::Produce(request) => {
                self.plan.push_operation(Operation::Produce {
                    stream: name.to_owned(),
                    producer: request.producer.to_string(),
                    epoch: request.epoch,
                    number: request.number,
                    records: context.record_count,
                    time_ms: self.now_ms,
                });
                Ok(())
            }
            Change::Set(settings) => self.add_settings(name, settings),
            Change::Trim { first_sequence, first_lsn } => {
                self.add_trim(name, *first_sequence, *first_lsn)
            }
            Change::Commit(consumer, next) => self.add_commit(context, consumer, *next, ""),
            Change::CommitWith(consumer, next, metadata) => {
                self.add_commit(context, consumer, Some(*next), metadata)
            }
            Change::Advance(consumer, next) => self.add_forward_commit(context, consumer, *next),
            Change::CommitFrom(consumer, range) => {
                self.add_conditional_commit(context, consumer, range)
            }
            Change::Delete => self.add_operation(Operation::delete(name)),
            Change::AcceptLoss => {
                self.add_operation(Operation::AcceptLoss { end_lsn: self.table.end_lsn().get() })
            }
            Change::ResumeExpiry { timeline } => {
                self.add_operation(Operation::Expire { timeline: timeline.clone() })
            }
            Change::SetLogs(logs) => self.add_log_list(logs),
            Change::Erase(end_lsn) => self.add_erasure(*end_lsn),
            Change::Tier(lsn) if lsn.is_some() == self.table.tiering().is_some() => Ok(()),
            Change::Tier(lsn) => self.add_operation(Operation::Tier { oldest_lsn: *lsn }),
            Change::Transaction(_) => Err(transactions::not_alone()),
        }
    }

    /// Replaces the settings. If a new size limit has to apply to the records that the stream
    /// already has, a second operation confirms that.
    fn add_settings(&mut self, name: &str, settings: &StreamSettings) -> Result<(), StreamError> {
        settings.check_at(self.now_ms)?;
        self.add_operation(Operation::Set { stream: name.to_owned(), settings: settings.clone() })?;
        if let Some(limit) = settings.retain_bytes
            && let Some(confirmation) = self.table.find(name)?.confirmation_of(limit, self.now_ms)
        {
            self.plan.push_operation(confirmation);
        }
        Ok(())
    }

    /// Turns compaction on, and erases what was dead at `end_lsn`. 0 erases nothing, and so adds no
    /// operation if compaction is on already.
    fn add_erasure(&mut self, end_lsn: u64) -> Result<(), StreamError> {
        let log_end = self.table.end_lsn().get();
        if end_lsn > log_end {
            return Err(StreamError::out_of_range("", end_lsn, Lsn::FIRST.get()..log_end));
        }
        if end_lsn == 0 && self.table.erase_lsn().is_some() {
            return Ok(());
        }
        self.add_operation(Operation::Erase { end_lsn })
    }

    /// Adds an operation, if the table allows it.
    fn add_operation(&mut self, operation: Operation) -> Result<(), StreamError> {
        self.table.check(&operation)?;
        self.plan.push_operation(operation);
        Ok(())
    }

    fn add_trim(
        &mut self,
        name: &str,
        first_sequence: u64,
        first_lsn: Option<PreparedLsn>,
    ) -> Result<(), StreamError> {
        let stream = self.table.find(name)?;
        if first_sequence > stream.next_sequence {
            return Err(StreamError::out_of_range(name, first_sequence, stream.sequences()));
        }

        let first_lsn = first_lsn.and_then(|lsn| lsn.for_stream(stream.id));
        let first_lsn = first_lsn.unwrap_or(stream.first_lsn).get();
        self.add_operation(Operation::Trim { stream: name.to_owned(), first_sequence, first_lsn })
    }

    /// Replaces the list of logs, unless the table already stores the same list.
    fn add_log_list(&mut self, logs: &KnownLogs) -> Result<(), StreamError> {
        let current = self.table.logs();
        if current != Some(logs) {
            logs.check_after(current)?;
            self.plan.push_operation(Operation::Logs(logs.clone()));
        }
        Ok(())
    }
}
