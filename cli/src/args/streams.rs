//! Flags of `stream`.

use cairnlog_replication::StreamSettings;
use cairnlog_replication::events::now_ms;
use clap::{Args as ClapArgs, Subcommand};

use super::location::Target;
use super::moment::parse_moment;
use super::units::{parse_bytes, seconds};

#[derive(Debug, Subcommand)]
pub(crate) enum StreamCommand {
    /// List streams by name, one per line: name, first and next number, bytes.
    #[command(verbatim_doc_comment)]
    List {
        #[command(flatten)]
        target: Target,
        /// Start of the names. [default: all streams]
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Create a stream. Settings that are not given are `none`.
    Create {
        #[command(flatten)]
        stream: Stream,
        #[command(flatten)]
        settings: StreamSettingArgs,
    },
    /// Change settings of a stream. Those that are not given stay, and `none` removes one.
    #[command(mut_group("StreamSettingArgs", |settings| settings.required(true)))]
    Set {
        #[command(flatten)]
        stream: Stream,
        #[command(flatten)]
        settings: StreamSettingArgs,
    },
    /// Show a stream, with its settings and consumers.
    Info(Stream),
    /// Close a stream: it takes no more records, and readers get its end.
    Close(Stream),
    /// Remove the oldest records of a stream.
    Trim {
        #[command(flatten)]
        stream: Stream,
        /// Number of the first record to keep.
        #[arg(long, value_name = "NUMBER")]
        before: u64,
    },
    /// Delete a stream with its records. Its name can be used again.
    Delete(Stream),
    /// Store how far a consumer has processed a stream. `info` shows all consumers, and how much they lack. Says so on
    /// standard error if the position goes back.
    #[command(verbatim_doc_comment)]
    Commit {
        #[command(flatten)]
        stream: Stream,
        /// Name of the consumer.
        #[arg(long, value_name = "NAME")]
        consumer: String,
        /// Number of the first record that it has not processed.
        #[arg(long, value_name = "NUMBER")]
        next: u64,
        /// Fail if the consumer has come further.
        #[arg(long)]
        forward: bool,
    },
    /// List the consumers of the whole log, one per line: name, the first LSN that it has not processed, and how many
    /// records it lacks.
    #[command(verbatim_doc_comment)]
    LogConsumers(Target),
    /// Store how far a consumer has processed the whole log. `trim` keeps the records that it still needs.
    CommitLog {
        #[command(flatten)]
        target: Target,
        /// Name of the consumer.
        #[arg(long, value_name = "NAME")]
        consumer: String,
        /// The first LSN that it has not processed.
        #[arg(long, value_name = "LSN")]
        next: u64,
        /// Fail if the consumer has come further.
        #[arg(long)]
        forward: bool,
    },
    /// Remove a consumer of a stream, or of the whole log.
    RemoveConsumer {
        /// Name of the stream. [default: none, for a consumer of the whole log]
        #[arg(value_name = "STREAM")]
        stream: Option<String>,
        #[command(flatten)]
        target: Target,
        /// Name of the consumer.
        #[arg(long, value_name = "NAME")]
        consumer: String,
    },
    /// Let streams and their records expire again, after the log was restored or cut back.
    ResumeExpiry(Target),
    /// Use the streams again after a repair has marked records as lost. Deleted streams may be back, and records may
    /// be missing in others.
    #[command(verbatim_doc_comment)]
    AcceptLoss(Target),
}

impl StreamCommand {
    /// The log that the command addresses, and the name of the stream if the command has one.
    pub(crate) fn target_and_stream(&self) -> (&Target, Option<&str>) {
        match self {
            StreamCommand::List { target, .. }
            | StreamCommand::CommitLog { target, .. }
            | StreamCommand::LogConsumers(target)
            | StreamCommand::ResumeExpiry(target)
            | StreamCommand::AcceptLoss(target) => (target, None),
            StreamCommand::RemoveConsumer { stream, target, .. } => (target, stream.as_deref()),
            StreamCommand::Create { stream, .. }
            | StreamCommand::Set { stream, .. }
            | StreamCommand::Trim { stream, .. }
            | StreamCommand::Commit { stream, .. }
            | StreamCommand::Info(stream)
            | StreamCommand::Close(stream)
            | StreamCommand::Delete(stream) => (&stream.target, Some(&stream.name)),
        }
    }
}

/// A stream in a log.
#[derive(Debug, ClapArgs)]
pub(crate) struct Stream {
    /// Name of the stream: 1 to 1024 bytes without control characters, for example orders/2026/eu.
    #[arg(value_name = "STREAM")]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// A setting that the user has specified. `None` stands for the value `none`, which clears it.
#[derive(Clone, Debug)]
struct Given<T>(Option<T>);

/// Extends a parser to accept `none`, which clears the setting.
fn or_none<T>(
    parse: impl Fn(&str) -> Result<T, String> + Clone,
) -> impl Fn(&str) -> Result<Given<T>, String> + Clone {
    move |text| Ok(Given(if text == "none" { None } else { Some(parse(text)?) }))
}

/// The settings of a stream.
#[derive(Debug, ClapArgs)]
pub(crate) struct StreamSettingArgs {
    /// Type of the records, for their readers, for example application/json, or `none`.
    #[arg(long, value_name = "TYPE", value_parser = or_none(|text| Ok(text.to_owned())))]
    content_type: Option<Given<String>>,
    /// Remove the oldest records while the stream is longer than this. Counts the records that are appended from now
    /// on. `none` keeps everything.
    #[arg(long, value_name = "BYTES", value_parser = or_none(parse_size_limit))]
    keep_bytes: Option<Given<u64>>,
    /// Remove records that are older than this, for example 7d. `none` keeps everything.
    #[arg(long, value_name = "SECONDS", value_parser = or_none(seconds(1..=u64::MAX / 1000)))]
    keep_for: Option<Given<u64>>,
    /// Delete the stream when nothing was appended to it for this long, or `none`.
    #[arg(long, value_name = "SECONDS", value_parser = or_none(seconds(1..=u64::MAX / 1000)))]
    expire_idle: Option<Given<u64>>,
    /// Delete the stream at this time, for example 2026-12-31, or `none`.
    #[arg(long, value_name = "TIME", value_parser = or_none(parse_future))]
    expire_at: Option<Given<u64>>,
}

fn parse_size_limit(text: &str) -> Result<u64, String> {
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
}
