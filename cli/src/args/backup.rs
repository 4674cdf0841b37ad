//! Flags of `backup` and `restore`.

use std::ffi::OsStr;

use cairnlog_engine::Lsn;
use cairnlog_replication::NodeId;
use cairnlog_replication::backup::BackupUrl;
use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{
    Arg, ArgGroup, ArgMatches, Args as ClapArgs, Command, Error, FromArgMatches, Subcommand,
};

use super::location::{Cluster, Directory, Location};
use super::moment::{Moment, parse_moment};
use super::peers::parse_node;
use super::units::seconds;
use super::values::{Format, parse_lsn};

/// Copy a log to a directory or a bucket, while it is in use.
///
/// Copies everything that is committed and not in the backup yet, so the first copy takes longest. If it is
/// interrupted, run it again: it continues. With --server, any node of a cluster will do.
///
/// To back up all the time, use `serve --backup-to`.
///
/// A URL is a path, file:///path or s3://bucket/prefix. For buckets, set AWS_ACCESS_KEY_ID and
/// AWS_SECRET_ACCESS_KEY, or use the file that `aws configure` writes. AWS_REGION and AWS_ENDPOINT_URL name the
/// store. It needs conditional writes.
#[derive(Debug, ClapArgs)]
#[command(
    verbatim_doc_comment,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
pub(crate) struct BackupArgs {
    // Must precede `command`, whose parsing removes the subcommand from the matches.
    #[command(flatten)]
    pub(crate) source: BackupSource,
    #[command(subcommand)]
    pub(crate) command: Option<BackupCommand>,
    /// URL of the backup. Each server or cluster needs its own.
    #[arg(long, value_name = "URL", required = true, value_parser = UrlParser)]
    pub(crate) to: Option<BackupUrl>,
    /// Compress what is copied. Versions without packing can then not use the backup any more.
    #[arg(long)]
    pub(crate) pack: bool,
    /// Output format. `json` prints one object per line.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub(crate) format: Format,
}

/// The log to copy; `None` with a subcommand.
#[derive(Debug)]
pub(crate) struct BackupSource {
    pub(crate) location: Option<Location>,
}

impl ClapArgs for BackupSource {
    fn augment_args(command: Command) -> Command {
        Location::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Location::augment_args_for_update(command)
    }
}

impl FromArgMatches for BackupSource {
    fn from_arg_matches(matches: &ArgMatches) -> Result<BackupSource, Error> {
        if matches.subcommand_name().is_some() {
            return Ok(BackupSource { location: None });
        }
        Ok(BackupSource { location: Some(Location::from_arg_matches(matches)?) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = BackupSource::from_arg_matches(matches)?;
        Ok(())
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    List(BackupListArgs),
    Verify(BackupVerifyArgs),
    Prune(BackupPruneArgs),
}

/// Show what a backup holds, and how old it is.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct BackupListArgs {
    #[command(flatten)]
    pub(crate) backup: Backup,
    /// Output format. `json` prints one object per line.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub(crate) format: Format,
}

/// Read a backup and name damaged or missing objects.
///
/// An object that was verified in the last 7 days is read again only if the store shows that it changed. Exit
/// code 1 if something is damaged.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct BackupVerifyArgs {
    #[command(flatten)]
    pub(crate) backup: Backup,
    /// Read every object, verified or not.
    #[arg(long)]
    pub(crate) all: bool,
    /// Output format. `json` prints one object per line.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub(crate) format: Format,
}

/// Delete the oldest part of a backup.
///
/// Without --confirm, the command only lists what it would delete. With both --keep and --keep-for, what either of
/// them needs stays.
#[derive(Debug, ClapArgs)]
#[command(
    verbatim_doc_comment,
    group = ArgGroup::new("kept").args(["keep", "keep_for"]).required(true).multiple(true)
)]
pub(crate) struct BackupPruneArgs {
    #[command(flatten)]
    pub(crate) backup: Backup,
    /// Checkpoints to keep, the newest ones. The log can be restored to each of them, and to every later moment. A
    /// server copies one every hour.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keep: Option<u32>,
    /// Length of the time to keep, such as 30d. The log can be restored as it was at any moment of it.
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=u64::MAX / 1000))]
    pub(crate) keep_for: Option<u64>,
    /// Delete.
    #[arg(long)]
    pub(crate) confirm: bool,
    /// Output format. `json` prints one object per line.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub(crate) format: Format,
}

/// Restore a log from a backup, as it was at any moment.
///
/// The directory must be empty. If the command is interrupted, run it again: it continues.
///
/// The log of a server becomes the first node of a new cluster. Start its server, and others with empty directories:
/// they copy everything. Nodes of the old cluster cannot join it. If one of them reaches the new cluster, the old
/// cluster stops: to try a backup, use other addresses and other certificates.
///
/// With --stream, single streams go back into a running log, under new names. The directory has the whole restored
/// log meanwhile, and keeps it: to get more streams from it, run the command again. Delete it when you are done.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(crate) backup: Backup,
    #[command(flatten)]
    pub(crate) directory: Directory,
    /// Restore only this log, 2 or greater, into the directory of a stopped node that has lost it. --dir is that of the
    /// node, with log 1. Use it only if no node has a copy: nodes that have one stop this log. [default: all logs]
    #[arg(long, value_name = "LOG", value_parser = clap::value_parser!(u32).range(2..),
          conflicts_with = "stream")]
    pub(crate) log: Option<u32>,
    /// Restore the records below this LSN. [default: everything]
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) to_lsn: Option<Lsn>,
    /// Restore the records that were appended before this time: 14:03, yesterday 14:03, 2026-12-22 14:03 or
    /// 2026-12-22T14:03:00Z. Local time, unless it has a zone.
    #[arg(long, value_name = "TIME", value_parser = parse_moment, conflicts_with = "to_lsn")]
    pub(crate) to_time: Option<Moment>,
    /// Restore everything else if objects of the backup are damaged. Readers get an error for the records that
    /// are lost. Exit code 1 if any are, or if the manifest is damaged and an older copy of it was used.
    #[arg(long)]
    pub(crate) salvage: bool,
    /// Number of the node that will serve the log.
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse_node)]
    pub(crate) node_id: NodeId,
    /// Stream to copy to the log of --server. Without one of exactly this name, all streams whose names begin so.
    #[arg(long, value_name = "NAME", requires_all = ["new_prefix", "servers"])]
    pub(crate) stream: Option<String>,
    /// New name, or start of the new names, in place of NAME. No stream may have it.
    #[arg(long = "as", value_name = "NEW", requires = "stream")]
    pub(crate) new_prefix: Option<String>,
    #[command(flatten)]
    pub(crate) cluster: Option<Cluster>,
}

/// Parses the URL of a backup. Errors do not repeat the value, which may contain keys.
#[derive(Clone)]
pub(super) struct UrlParser;

impl TypedValueParser for UrlParser {
    type Value = BackupUrl;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<BackupUrl, Error> {
        let parsed = value.to_str().ok_or_else(|| "the URL is not valid UTF-8".to_owned());
        parsed.and_then(str::parse).map_err(|reason| {
            let flag = arg.map(ToString::to_string).unwrap_or_default();
            let text = format!("invalid value for '{flag}': {reason}\n");
            Error::raw(ErrorKind::ValueValidation, text).with_cmd(command)
        })
    }
}

/// The backup that a command reads.
#[derive(Debug, ClapArgs)]
pub(crate) struct Backup {
    /// URL of the backup: a path, file:///path or s3://bucket/prefix.
    #[arg(long = "from", value_name = "URL", value_parser = UrlParser)]
    pub(crate) url: BackupUrl,
}
