//! Flags of `stream`.

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::streams::KeyOptions;
use cairnlog_replication::StreamSettings;
use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Args as ClapArgs, Subcommand};

use super::compaction::EraseArgs;
use super::examples;
use super::location::{Target, default_to_local_server};
use super::moment::parse_moment;
use super::units::{is_no_limit, parse_bytes, retention_period};

#[derive(Debug, Subcommand)]
pub(crate) enum StreamCommand {
    /// List streams in the order of their names.
    ///
    /// A terminal gets a table. In a pipe, each line has the name, the range FIRST..NEXT of the
    /// offsets, and the size in bytes.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_LIST, alias = "ls")]
    #[command(mut_args(default_to_local_server))]
    List {
        #[command(flatten)]
        target: Target,
        /// List only the streams whose names start with this prefix. [default: all streams]
        #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Create a stream.
    ///
    /// By default, a stream has no content type and no retention limits, and never expires.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_CREATE)]
    Create {
        #[command(flatten)]
        stream: Stream,
        #[command(flatten)]
        settings: StreamSettingArgs,
    },
    /// Change the content type, retention, expiry or compaction by key of a stream.
    ///
    /// Settings that you do not specify keep their values. The value `none` clears a setting.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_SET)]
    #[command(mut_group("StreamSettingArgs", |settings| settings.required(true)))]
    Set {
        #[command(flatten)]
        stream: Stream,
        #[command(flatten)]
        settings: StreamSettingArgs,
        /// Show how many records the new limits would delete now, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the offsets and settings of a stream, and the lag of its consumers.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_DESCRIBE, alias = "info")]
    #[command(mut_args(default_to_local_server))]
    Describe(Stream),
    /// Close a stream: it rejects further appends, and readers see its end.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_CLOSE)]
    Close(Stream),
    /// Delete the records of a stream before an offset.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_TRIM)]
    Trim {
        #[command(flatten)]
        stream: Stream,
        /// Offset of the first record to keep.
        #[arg(long, value_name = "OFFSET")]
        before: u64,
        /// Show how many records this would delete, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete a stream with its records and consumer offsets. The name can be reused.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_DELETE)]
    Delete {
        #[command(flatten)]
        stream: Stream,
        /// Show how many records this would delete, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    Erase(EraseArgs),
    /// Commit or reset the offset of a consumer.
    ///
    /// `stream describe` shows the offset and the lag of each consumer. If the offset moves backward,
    /// the command prints a notice to standard error. It refuses a Kafka group that is running.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_COMMIT)]
    Commit {
        #[command(flatten)]
        stream: Stream,
        /// Name of the consumer.
        #[arg(long, value_name = "NAME")]
        consumer: String,
        /// Offset of the next record that the consumer should process.
        #[arg(long, value_name = "OFFSET")]
        next: u64,
        /// Fail instead of moving the consumer backward.
        #[arg(long)]
        forward: bool,
    },
    /// List the consumers of the whole log.
    ///
    /// Each line has the name, the next LSN to process, and the lag in records.
    #[command(verbatim_doc_comment, mut_args(default_to_local_server))]
    LogConsumers(Target),
    /// Commit the offset (an LSN) of a consumer of the whole log.
    ///
    /// `cairnlog trim` keeps the records that such a consumer has not processed.
    #[command(verbatim_doc_comment)]
    CommitLog {
        #[command(flatten)]
        target: Target,
        /// Name of the consumer.
        #[arg(long, value_name = "NAME")]
        consumer: String,
        /// LSN of the next record that the consumer should process.
        #[arg(long, value_name = "LSN")]
        next: u64,
        /// Fail instead of moving the consumer backward.
        #[arg(long)]
        forward: bool,
    },
    /// Delete the offset of a consumer of a stream, or of the whole log.
    #[command(verbatim_doc_comment, after_help = examples::STREAM_REMOVE_CONSUMER)]
    RemoveConsumer {
        /// Name of the stream. [default: none, for a consumer of the whole log]
        #[arg(value_name = "STREAM")]
        stream: Option<String>,
        #[command(flatten)]
        target: Target,
        /// Name of the consumer.
        #[arg(long, value_name = "NAME")]
        consumer: String,
        /// Print the offset that would be deleted, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Resume the expiry of streams and records, which a restore or rollback has paused.
    ///
    /// It first counts the records that are past their limits. If there are any, it needs
    /// --confirm, and otherwise exits with 1.
    #[command(verbatim_doc_comment)]
    ResumeExpiry {
        #[command(flatten)]
        target: Target,
        /// Resume expiry even if it deletes records now.
        #[arg(long)]
        confirm: bool,
        /// Show how many records this would delete, and change nothing.
        #[arg(long, conflicts_with = "confirm")]
        dry_run: bool,
    },
    /// Make streams usable again after a repair has marked records as lost.
    ///
    /// Streams that were deleted may reappear, and other streams may lack records.
    /// All stored tokens are suspended until `cairnlog token resume --confirm`.
    #[command(verbatim_doc_comment)]
    AcceptLoss(Target),
}

impl StreamCommand {
    pub(crate) fn is_dry_run(&self) -> bool {
        match self {
            StreamCommand::Set { dry_run, .. }
            | StreamCommand::Trim { dry_run, .. }
            | StreamCommand::Delete { dry_run, .. }
            | StreamCommand::ResumeExpiry { dry_run, .. }
            | StreamCommand::RemoveConsumer { dry_run, .. } => *dry_run,
            _ => false,
        }
    }

    /// The log that the command addresses, and the name of the stream if the command has one.
    pub(crate) fn target_and_stream(&self) -> (&Target, Option<&str>) {
        match self {
            StreamCommand::List { target, .. }
            | StreamCommand::CommitLog { target, .. }
            | StreamCommand::LogConsumers(target)
            | StreamCommand::ResumeExpiry { target, .. }
            | StreamCommand::AcceptLoss(target) => (target, None),
            StreamCommand::RemoveConsumer { stream, target, .. } => (target, stream.as_deref()),
            StreamCommand::Erase(args) => (&args.target, args.stream.as_deref()),
            StreamCommand::Create { stream, .. }
            | StreamCommand::Set { stream, .. }
            | StreamCommand::Trim { stream, .. }
            | StreamCommand::Commit { stream, .. }
            | StreamCommand::Describe(stream)
            | StreamCommand::Close(stream)
            | StreamCommand::Delete { stream, .. } => (&stream.target, Some(&stream.name)),
        }
    }
}

/// A stream in a log.
#[derive(Debug, ClapArgs)]
pub(crate) struct Stream {
    /// Name of the stream: 1 to 1024 bytes without control characters, for example orders/2026/eu.
    /// To change only partition 0 of a topic that has several, add ~0.
    #[arg(value_name = "STREAM")]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// A setting that the user has specified. `None` stands for the value `none`, which clears it.
#[derive(Clone, Debug)]
pub(super) struct Given<T>(pub(super) Option<T>);

/// Extends the parser of a limit to accept `none` and its synonyms, which clear the limit.
pub(super) fn or_none<T>(
    parse: impl Fn(&str) -> Result<T, String> + Clone,
) -> impl Fn(&str) -> Result<Given<T>, String> + Clone {
    move |text| Ok(Given(if is_no_limit(text) { None } else { Some(parse(text)?) }))
}

fn content_type_or_none(text: &str) -> Given<String> {
    Given((text != "none").then(|| text.to_owned()))
}

/// The settings of a stream.
#[derive(Debug, ClapArgs)]
pub(crate) struct StreamSettingArgs {
    /// Content type of the records, or `none`. With application/json, the stream accepts only valid
    /// JSON.
    #[arg(long, value_name = "TYPE",
          value_parser = StringValueParser::new().map(|text| content_type_or_none(&text)))]
    content_type: Option<Given<String>>,
    /// Retention by size: delete the oldest records while the stream is larger than this. A new or
    /// lower limit also applies to the stored records. `none` keeps everything.
    #[arg(long, value_name = "BYTES", value_parser = or_none(parse_size_limit),
          allow_negative_numbers = true)]
    keep_bytes: Option<Given<u64>>,
    /// Retention by age: delete records that are older than this, for example 7d. `none` keeps
    /// everything.
    #[arg(long, value_name = "DURATION",
          value_parser = or_none(retention_period(1..=u64::MAX / 1000)),
          allow_negative_numbers = true)]
    keep_for: Option<Given<u64>>,
    /// Delete the stream after this long without an append or a read over HTTP. `none` turns this
    /// off.
    #[arg(long, value_name = "DURATION",
          value_parser = or_none(retention_period(1..=u64::MAX / 1000)))]
    expire_idle: Option<Given<u64>>,
    /// Delete the stream at this time, for example 2030-12-31. `none` turns this off.
    #[arg(long, value_name = "TIME", value_parser = or_none(parse_future))]
    expire_at: Option<Given<u64>>,
    /// Compaction by key: delete a record once a later one has the same key. Records without a key
    /// stay, and offsets do not change.
    #[arg(long)]
    keep_last_per_key: bool,
    /// Turn compaction by key off. Deleted records do not come back.
    #[arg(long, conflicts_with_all = ["keep_last_per_key", "key_lag", "keep_tombstones"])]
    no_keep_last_per_key: bool,
    /// With compaction by key, keep every record for at least this long. [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = retention_period(0..=u64::MAX / 1000))]
    key_lag: Option<u64>,
    /// With compaction by key, keep a tombstone for at least this long after the older records of
    /// its key are deleted. [default: 1d]
    #[arg(long, value_name = "DURATION", value_parser = retention_period(0..=u64::MAX / 1000))]
    keep_tombstones: Option<u64>,
}

pub(super) fn parse_size_limit(text: &str) -> Result<u64, String> {
    match parse_bytes(text)? {
        0 => Err(
            "a size limit of 0 is not allowed: use 1 byte or more, or `none` to keep everything"
                .to_owned(),
        ),
        bytes => Ok(bytes),
    }
}

/// Parses a moment in the future, into milliseconds since 1970.
fn parse_future(text: &str) -> Result<u64, String> {
    let time_ms = parse_moment(text)?.ms();
    if time_ms <= now_ms() {
        return Err(
            "the expiry time is in the past: specify a future time, with its date".to_owned()
        );
    }
    Ok(time_ms)
}

impl StreamSettingArgs {
    /// Returns `settings` with the changes that the user has given.
    pub(crate) fn applied_to(&self, mut settings: StreamSettings) -> StreamSettings {
        fn apply<T: Clone>(given: Option<&Given<T>>, setting: &mut Option<T>) {
            if let Some(Given(value)) = given {
                setting.clone_from(value);
            }
        }
        apply(self.content_type.as_ref(), &mut settings.content_type);
        apply(self.keep_bytes.as_ref(), &mut settings.retain_bytes);
        apply(self.keep_for.as_ref(), &mut settings.retain_seconds);
        apply(self.expire_idle.as_ref(), &mut settings.expire_idle_seconds);
        apply(self.expire_at.as_ref(), &mut settings.expire_at_ms);
        settings
    }

    /// Returns the options of compaction by key with the changes that the user has given.
    pub(crate) fn applied_to_keys(
        &self,
        present: Option<KeyOptions>,
    ) -> Result<Option<KeyOptions>, String> {
        if self.no_keep_last_per_key {
            return Ok(None);
        }
        if present.is_none() && !self.keep_last_per_key {
            if self.key_lag.is_some() || self.keep_tombstones.is_some() {
                let text = "--key-lag and --keep-tombstones apply only to a stream with \
                            compaction by key: add --keep-last-per-key";
                return Err(text.to_owned());
            }
            return Ok(None);
        }
        let mut keys = present.unwrap_or_default();
        keys.lag_seconds = self.key_lag.unwrap_or(keys.lag_seconds);
        keys.tombstone_seconds = self.keep_tombstones.unwrap_or(keys.tombstone_seconds);
        Ok(Some(keys))
    }
}
