//! The conditions under which a stream accepts a part of an append. `planner` calls these checks.
//!
//! A part is the portion of an atomic append that goes to one stream. A branch is a stream that
//! begins with the records of another one, its source.

use serde::de::IgnoredAny;

use super::{BranchPoint, Change, StreamAppend};
use crate::Lsn;
use crate::format::consumer::NAME_BYTES_MAX;
use crate::format::envelope::Envelope;
use crate::streams::error::StreamError;
use crate::streams::names::is_server_stream;
use crate::streams::operation::Branch;
use crate::streams::operation::options::StreamOptions;
use crate::streams::operation::settings::{StreamSettings, UNKNOWN_TYPE};
use crate::streams::table::{Stream, StreamTable};

/// The maximum length of a mark: a text in an append, which must sort after all earlier marks of
/// the stream.
const MARK_BYTES_MAX: usize = 1024;

/// The stream that a part appends to.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    Existing(&'a Stream),
    /// The part creates the stream.
    New {
        settings: &'a StreamSettings,
        branch: Option<Branch>,
    },
}

impl Target<'_> {
    /// The sequence number that the next record gets.
    pub(super) fn next_sequence(&self) -> u64 {
        match self {
            Target::Existing(stream) => stream.next_sequence,
            Target::New { branch: Some(branch), .. } => branch.next_sequence,
            Target::New { branch: None, .. } => 0,
        }
    }

    /// The LSN of the newest record, or [`Lsn::NONE`] if there is none.
    pub(super) fn last_lsn(&self) -> Lsn {
        match self {
            Target::Existing(stream) => stream.last_lsn,
            Target::New { branch: Some(branch), .. } => branch.last_lsn,
            Target::New { branch: None, .. } => Lsn::NONE,
        }
    }

    /// The options before the append.
    pub(super) fn options(&self) -> &StreamOptions {
        match self {
            Target::Existing(stream) => stream.options(),
            Target::New { .. } => StreamOptions::defaults(),
        }
    }

    /// Whether the records that the stream has or inherits may have times in the future, because
    /// their clients' timestamps were not capped at the clock.
    pub(super) fn was_uncapped(&self, table: &StreamTable) -> bool {
        match self {
            Target::Existing(stream) => stream.was_uncapped(),
            Target::New { branch: Some(branch), .. } => {
                table.find_by_id(branch.source_id).is_some_and(Stream::was_uncapped)
            }
            Target::New { branch: None, .. } => false,
        }
    }

    /// The LSN of the newest record, unless the stream has no record now.
    pub(super) fn last_kept_lsn(&self) -> Option<Lsn> {
        let is_empty = matches!(self, Target::Existing(stream) if stream.sequences().is_empty());
        Some(self.last_lsn()).filter(|lsn| !is_empty && *lsn != Lsn::NONE)
    }

    /// Checks that the stream may have the option `keys`, which keeps only the last record of each
    /// key.
    pub(super) fn check_keys(&self, name: &str) -> Result<(), StreamError> {
        let is_branch = match self {
            Target::Existing(stream) => stream.source_id().is_some(),
            Target::New { branch, .. } => branch.is_some(),
        };
        if is_branch {
            let reason = format!(
                "stream {name} is a branch, and cannot remove the records that it shares. Copy the \
                 records to a new stream instead"
            );
            return Err(StreamError::setting("keys", reason));
        }
        Ok(())
    }

    /// Whether this part makes the stream keep the last record of each key for ever, that is, with
    /// the option `keys` and without retention. False if it did so before. Call it only if the
    /// stream has the option `keys` after the part.
    pub(super) fn begins_keeping_keys(&self, part: &StreamAppend<'_>) -> bool {
        let set = part.changes.iter().rev().find_map(|change| match change {
            Change::Set(settings) => Some(settings.has_retention()),
            _ => None,
        });
        let had_retention = self.settings().is_some_and(StreamSettings::has_retention);
        !set.unwrap_or(had_retention) && (had_retention || self.options().keys.is_none())
    }

    /// Empty if the stream has none.
    fn fencing_token(&self) -> &str {
        match self {
            Target::Existing(stream) => stream.fencing_token(),
            Target::New { .. } => "",
        }
    }

    /// `None` stands for the default settings.
    fn settings(&self) -> Option<&StreamSettings> {
        match self {
            Target::Existing(stream) => stream.settings(),
            Target::New { settings, .. } => Some(settings),
        }
    }
}

/// Checks the length of each name, and that all streams of the append belong to one log.
pub(super) fn check_names(
    table: &StreamTable,
    parts: &[StreamAppend<'_>],
) -> Result<(), StreamError> {
    // The length comes first, so that no other error quotes an oversized name.
    for name in parts.iter().flat_map(StreamAppend::referenced_streams) {
        if name.len() > NAME_BYTES_MAX {
            return Err(StreamError::Name(name.to_owned()));
        }
    }
    if let Some(logs) = table.logs() {
        let names: Vec<&str> = parts.iter().flat_map(StreamAppend::referenced_streams).collect();
        logs.list.check_same_shard_key(logs.number, &names)?;
    }
    Ok(())
}

/// If the part comes from a worker with a claim (a lease on records of the stream), checks that the
/// name still refers to the stream for which that claim was granted.
pub(super) fn check_claim(
    table: &StreamTable,
    name: &str,
    part: &StreamAppend<'_>,
) -> Result<(), StreamError> {
    let Some(claim_id) = part.claim_id.as_deref() else {
        return Ok(());
    };
    let current_id = match table.find(name) {
        Ok(stream) => Some(table.claim_id(stream.id)),
        Err(error) if error.is_absent_stream() => None,
        Err(error) => return Err(error),
    };
    if current_id.as_deref() != Some(claim_id) {
        return Err(StreamError::Claim {
            name: name.to_owned(),
            id: claim_id.to_owned(),
            found: current_id,
        });
    }
    Ok(())
}

/// Checks, in this order, that the stream is open, and that the part's expected settings, content
/// type, mark, fencing token and expected sequence number are acceptable.
pub(super) fn check_conditions(
    table: &StreamTable,
    name: &str,
    part: &StreamAppend<'_>,
    target: Target<'_>,
) -> Result<(), StreamError> {
    if matches!(target, Target::Existing(stream) if stream.is_closed) && part.needs_open_stream() {
        table.find_open(name)?;
    }
    if let Target::Existing(stream) = target
        && part.changes.contains(&Change::Close)
        && stream.awaits_marker()
    {
        let reason =
            format!("a transaction is open in stream {name}: wait for its end, or abort it");
        return Err(StreamError::setting("close", reason));
    }
    if let Some(expected) = &part.expected_settings
        && (expected.settings != target.settings().cloned().unwrap_or_default()
            || expected.keys != target.options().keys)
    {
        return Err(StreamError::settings_changed());
    }
    if part.mark.as_ref().is_some_and(|mark| mark.len() > MARK_BYTES_MAX) {
        return Err(StreamError::setting(
            "mark",
            format!("the value exceeds the limit of {MARK_BYTES_MAX} bytes"),
        ));
    }
    check_content_type(name, part, target.settings())?;

    if let Some(mark) = part.mark.as_deref()
        && let Target::Existing(stream) = target
        && let Some(newest) = stream.mark()
        && mark <= newest
    {
        return Err(StreamError::Mark {
            name: name.to_owned(),
            mark: mark.to_owned(),
            newest: newest.to_owned(),
        });
    }

    if part.fencing_token.as_deref().is_some_and(|token| token != target.fencing_token()) {
        let token = target.fencing_token().to_owned();
        return Err(StreamError::FencingToken { name: name.to_owned(), token });
    }

    let next_sequence = target.next_sequence();
    if let Some(expected) = part.expected
        && expected != next_sequence
    {
        return Err(StreamError::Unexpected { name: name.to_owned(), expected, next_sequence });
    }
    Ok(())
}

/// Checks that the records of a part have the content type of their stream.
fn check_content_type(
    name: &str,
    part: &StreamAppend<'_>,
    settings: Option<&StreamSettings>,
) -> Result<(), StreamError> {
    let Some(declared_type) = part.content_type.as_deref() else {
        // A caller that declares a content type has validated the records itself. No type was
        // declared, so validate the records here.
        if settings.is_some_and(StreamSettings::is_json) {
            // Tombstones and commands have no body.
            let has_body = |index| !Envelope::of_valid(part.envelope_bytes(index)).has_null_body();
            let records = part.records.iter().copied().enumerate();
            check_json(name, records.filter(|(index, _)| has_body(*index)))?;
        }
        return Ok(());
    };

    let defaults = StreamSettings::default();
    let settings = settings.unwrap_or(&defaults);
    if !settings.has_type(declared_type) {
        let content_type = settings.content_type.as_deref().unwrap_or(UNKNOWN_TYPE).to_owned();
        return Err(StreamError::ContentType { name: name.to_owned(), content_type });
    }
    Ok(())
}

/// Checks that each record is one JSON value. `records` yields the index and the body of each.
pub(in crate::streams) fn check_json<'a>(
    name: &str,
    records: impl Iterator<Item = (usize, &'a [u8])>,
) -> Result<(), StreamError> {
    for (index, record) in records {
        if let Err(error) = serde_json::from_slice::<IgnoredAny>(record) {
            return Err(StreamError::NotJson {
                name: name.to_owned(),
                record: index,
                reason: error.to_string(),
            });
        }
    }
    Ok(())
}

/// A branch must be in the log of its source. If the source is here, but the branch's name belongs
/// to another log, returns an error that suggests another name. Returns any other error unchanged,
/// also the redirect of a branch whose source is elsewhere.
pub(super) fn with_branch_name_hint(
    table: &StreamTable,
    part: &StreamAppend<'_>,
    error: StreamError,
) -> StreamError {
    if let StreamError::InLog { name, .. } = &error
        && let Some(point) = &part.branch
        && table.find(&point.source).is_ok()
        && let Some(logs) = table.logs()
    {
        return logs.branch_name_error(&point.source, name);
    }
    error
}

/// Hides the streams of the server from a part that does not ask for them.
pub(super) fn check_reserved_names(name: &str, part: &StreamAppend<'_>) -> Result<(), StreamError> {
    if is_server_stream(name) && !part.is_reserved {
        return Err(match part.creation() {
            Some(_) => StreamError::Name(name.to_owned()),
            None => StreamError::Unknown(name.to_owned()),
        });
    }
    match &part.branch {
        Some(point) if is_server_stream(&point.source) => {
            Err(StreamError::Unknown(point.source.to_string()))
        }
        _ => Ok(()),
    }
}

/// Checks that a new stream can branch off at `point`, and returns where the branch begins.
pub(super) fn resolve_branch(
    table: &StreamTable,
    point: &BranchPoint<'_>,
) -> Result<Branch, StreamError> {
    let source = table.find(&point.source)?;
    if point.source_id.is_some_and(|id| id != source.id) {
        return Err(StreamError::Deleted(point.source.to_string()));
    }

    let range = source.sequences();
    let next_sequence = point.sequence.unwrap_or(range.end);
    if !(range.start..=range.end).contains(&next_sequence) {
        return Err(StreamError::out_of_range(&point.source, next_sequence, range));
    }
    if next_sequence > source.stable_end() {
        let reason = format!(
            "a transaction is open in stream {} from offset {}: branch off before it, or wait",
            source.name,
            source.stable_end()
        );
        return Err(StreamError::setting("branch", reason));
    }
    source.check_branch_depth()?;
    // Holes are records that were removed from the middle of a stream. If compaction by key has
    // never changed this stream, they come from aborted transactions.
    if !source.holes().is_empty() && source.key_revision() == Lsn::NONE {
        let reason = format!(
            "stream {} has aborted records: copy the others to a new stream instead",
            source.name
        );
        return Err(StreamError::setting("branch", reason));
    }
    if !source.holes().is_empty() {
        let reason = format!(
            "records of stream {} were removed by key, so a branch could lack a key. Copy the \
             records to a new stream instead",
            source.name
        );
        return Err(StreamError::setting("branch", reason));
    }

    let last_lsn = if next_sequence == range.end {
        source.last_lsn
    } else {
        point.last_lsn.and_then(|lsn| lsn.for_stream(source.id)).unwrap_or(Lsn::NONE)
    };
    Ok(Branch { source_id: source.id, next_sequence, last_lsn, copied_bytes: point.copied_bytes })
}
