//! The previews of changes to topics and streams, and what they share: the count of the records
//! that a change deletes, and the groups that it affects.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::time::Instant;

use cairnlog_replication::{ClientError, Lsn, StreamInfo};
use cairnlog_server::frontend::{
    ConsumerFilter, Permission, ReadCursor, RecordView, StreamUse, now_ms,
};
use serde::{Deserialize, Serialize};

use super::groups::report::groups_assigned_to;
use super::{OperatorError, OperatorErrorKind, Request};
use crate::broker::Client;
use crate::configs::Retention;
use crate::groups::Groups;
use crate::named_stream::NamedStream;
use crate::refusal::Refusal;
use crate::removal::{COUNT_TIME_MAX, Count, Kept, Removal, Stored};
use crate::topics::log_retention;

/// A preview names this many groups.
const NAMED_GROUPS_MAX: usize = 100;

pub(super) const KEYS_ARE_NOT_COUNTED: &str =
    "the records that compaction by key would delete are not counted";

/// The warning for a new limit that deletes records, while a restore has paused expiry.
pub const EXPIRY_IS_PAUSED: &str = "expiry is paused: a limit by age deletes its records only \
                                    after `cairnlog stream resume-expiry`";

/// Finds what a change would do to a stream that the client may read and manage.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PreviewStream {
    /// Its name.
    pub stream: String,
    /// What to preview.
    pub change: StreamChange,
}

/// A change that deletes records of a stream.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamChange {
    /// Sets the age limit. `None` keeps everything.
    RetainSeconds(Option<u64>),
    /// Turns compaction by key on, or changes its times.
    KeepLastPerKey,
    /// Deletes the stream.
    Delete,
}

impl Request for PreviewStream {
    const NAME: &'static str = "preview_stream";
    const FOR_LEADER: bool = false;
    type Response = Preview;
}

/// What a change would do.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Preview {
    /// The id of the first stream. It differs after the topic or the stream was created again.
    pub id: Option<Lsn>,
    /// The number of partitions that the change covers.
    pub partitions: usize,
    /// The records that it deletes now.
    pub removal: Removal,
    /// Whether it lowers a limit.
    pub is_shortened: bool,
    /// The age limits, in seconds.
    pub age: LimitChange,
    /// The size limits, in bytes.
    pub size: LimitChange,
    /// For a deletion, the alphabetically first groups that have offsets or assignments there.
    pub groups: BTreeSet<String>,
    /// A sentence for each thing that needs the operator's attention.
    pub warnings: Vec<String>,
}

/// The different limits that apply to the partitions, including the limit of their log. `None`
/// keeps everything.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LimitChange {
    /// At present.
    pub before: BTreeSet<Option<u64>>,
    /// After the change.
    pub after: BTreeSet<Option<u64>>,
}

pub(super) async fn preview_stream(
    groups: &Groups,
    client: &Client,
    request: PreviewStream,
) -> Result<Preview, OperatorError> {
    client.check_stream(Permission::Manage, &request.stream)?;
    client.check_stream(Permission::Read, &request.stream)?;
    let info = client.streams().look(&request.stream, StreamUse::Look).await?;
    if let Some(ambiguous) = NamedStream::literal(request.stream).ambiguity(&info) {
        let text = format!("{}: change the topic instead", ambiguous.describe());
        return Err(OperatorError::new(OperatorErrorKind::Invalid, text));
    }
    let mut builder = PreviewBuilder::new(client, &info);
    let (has_keys, retention) = (info.options.keys.is_some(), Retention::of(&info.settings));
    match request.change {
        StreamChange::RetainSeconds(seconds) => {
            let new = Retention { seconds, ..retention };
            if has_keys && retention.has_limit() && !new.has_limit() {
                check_keeps_last_values(client, &info)?;
            }
            builder.add_retention(&info, new).await?;
        }
        StreamChange::KeepLastPerKey => {
            if !has_keys && !retention.has_limit() {
                check_keeps_last_values(client, &info)?;
            }
            builder.warn(KEYS_ARE_NOT_COUNTED);
        }
        StreamChange::Delete => builder.add_deletion(groups, &[&info]).await?,
    }
    Ok(builder.preview)
}

/// Fails if the stream's log has retention. The log then refuses a change after which the stream
/// would have to keep the last value of each key for ever.
fn check_keeps_last_values(client: &Client, info: &StreamInfo) -> Result<(), OperatorError> {
    if !log_retention(&client.broker, info.log).has_limit() {
        return Ok(());
    }
    let text = format!(
        "the log's retention would remove last values of the stream {:?}. Use a log without \
         retention, or give the stream a retention of its own",
        info.name
    );
    Err(OperatorError::new(OperatorErrorKind::Invalid, text))
}

/// Adds up what a change does to each partition.
pub(super) struct PreviewBuilder<'a> {
    client: &'a Client,
    deadline: Instant,
    pub(super) preview: Preview,
}

impl<'a> PreviewBuilder<'a> {
    pub(super) fn new(client: &'a Client, first: &StreamInfo) -> PreviewBuilder<'a> {
        let preview = Preview { id: Some(first.id), ..Preview::default() };
        PreviewBuilder { client, deadline: Instant::now() + COUNT_TIME_MAX, preview }
    }

    pub(super) fn warn(&mut self, text: &str) {
        if !self.preview.warnings.iter().any(|known| known == text) {
            self.preview.warnings.push(text.to_owned());
        }
    }

    pub(super) async fn add_deletion(
        &mut self,
        groups: &Groups,
        streams: &[&StreamInfo],
    ) -> Result<(), Refusal> {
        let with_consumers = self.client.streams().with_consumers(ConsumerFilter::All);
        for info in streams {
            let current = with_consumers.look(&info.name, StreamUse::Look).await?;
            self.add_removal(Stored::from(&current).all());
            self.add_groups(current.consumers.into_iter().map(|consumer| consumer.name));
        }
        let names = streams.iter().map(|info| info.name.as_str()).collect();
        match groups_assigned_to(groups, self.client, &names).await {
            Ok(running) => self.add_groups(running),
            Err(refusal) => self.warn(&refusal.text),
        }
        Ok(())
    }

    pub(super) async fn add_trim(&mut self, info: &StreamInfo, first_offset: u64) {
        let removal = self.count(info, Kept { first_offset, bytes_max: None }).await;
        self.add_removal(removal);
    }

    pub(super) async fn add_retention(
        &mut self,
        info: &StreamInfo,
        new: Retention,
    ) -> Result<(), Refusal> {
        self.add_limits(info, new);
        let streams = self.client.streams();
        let lowered = Stored::from(info).lowered_limits(new);
        self.preview.is_shortened |= lowered.has_limit();
        let mut first_offset = info.sequences.start;
        if let Some(seconds) = lowered.seconds {
            let time_ms = now_ms().saturating_sub(seconds.saturating_mul(1000));
            first_offset = streams.sequence_at_time(info, time_ms).await?;
        }
        if first_offset > info.sequences.start && streams.is_expiry_paused(info).await? {
            self.warn(EXPIRY_IS_PAUSED);
        }
        let removal = self.count(info, Kept { first_offset, bytes_max: lowered.bytes }).await;
        self.add_removal(removal);
        Ok(())
    }

    fn add_limits(&mut self, info: &StreamInfo, new: Retention) {
        let of_log = log_retention(&self.client.broker, info.log);
        let before = Retention::of(&info.settings).shortest(of_log);
        let after = new.shortest(of_log);
        self.preview.age.before.insert(before.seconds);
        self.preview.age.after.insert(after.seconds);
        self.preview.size.before.insert(before.bytes);
        self.preview.size.after.insert(after.bytes);
    }

    fn add_removal(&mut self, removal: Removal) {
        self.preview.partitions += 1;
        self.preview.removal = [self.preview.removal, removal].into_iter().sum();
    }

    fn add_groups(&mut self, names: impl IntoIterator<Item = String>) {
        for name in names {
            self.preview.groups.insert(name);
            if self.preview.groups.len() > NAMED_GROUPS_MAX {
                self.preview.groups.pop_last();
            }
        }
    }

    /// Counts the records of a stream that are not `kept`. The count stops early at the deadline,
    /// or at a record that cannot be read, which must not prevent the change.
    async fn count(&mut self, info: &StreamInfo, kept: Kept) -> Removal {
        let mut count = Count::new(Stored::from(info), kept);
        while let Some(window) = count.poll_window() {
            match self.read_lengths(info, window).await {
                Ok(Some(lengths)) => count.handle_lengths(&lengths),
                Ok(None) => break,
                Err(error) => {
                    self.warn(&format!("cannot count all records: {error}"));
                    break;
                }
            }
        }
        count.removal()
    }

    /// The length of each record in a range of offsets. `None` after the deadline.
    async fn read_lengths(
        &self,
        info: &StreamInfo,
        window: Range<u64>,
    ) -> Result<Option<Vec<usize>>, ClientError> {
        let deadline = self.deadline;
        let add = move |lengths: &mut Vec<usize>, record: RecordView<'_>| {
            lengths.push(record.envelope.encoded().len() + record.bytes.len());
            if Instant::now() < deadline {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let mut cursor = ReadCursor::at(window.start);
        cursor.end_before(window.end);
        let mut lengths = Vec::new();
        while cursor.next_sequence() < window.end {
            if Instant::now() >= deadline {
                return Ok(None);
            }
            let streams = self.client.streams();
            let (read, progress) = streams.read_records(info, &mut cursor, lengths, add).await?;
            lengths = read;
            if progress.last_lsn.is_none() {
                break;
            }
        }
        Ok(Some(lengths))
    }
}
