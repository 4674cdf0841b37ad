//! Flags of the commands that check a log or cut it: `verify`, `digest`, `fork`, `repair`,
//! `trim`, `rollback`.

use std::path::PathBuf;

use cairnlog_engine::Lsn;
use cairnlog_replication::backup::BackupUrl;
use clap::Args as ClapArgs;

use super::backup::UrlParser;
use super::location::{ChosenLog, Directory, Location, WhichLog};
use super::moment::{Moment, parse_moment};
use super::values::{Format, RecordFormat, parse_lsn};

/// Check every byte of a log for damage.
///
/// Read-only. Exit code 1 if something that was durable is damaged or missing. Without --log, the command checks all
/// logs of a server's directory.
///
/// A torn tail is not damage: its records were never acknowledged. The next process that opens the log for
/// writing removes it.
///
/// With --against, exit code 1 also if records are not those that `cairnlog digest` has seen.
#[derive(Debug, ClapArgs)]
// Ignores `CAIRNLOG_SERVER`, which is usually set for the other commands.
#[command(verbatim_doc_comment,
          mut_args(|arg| if arg.get_id() == "servers" { arg.env(None) } else { arg }))]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub(crate) location: Location,
    #[command(flatten)]
    pub(crate) log: ChosenLog,
    /// Files of `cairnlog digest` to compare the records with. With --server, the command does nothing else.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub(crate) against: Vec<PathBuf>,
    /// Exit with 1 also if records that were digested since this time are no longer kept. Takes the same forms as
    /// `read --since`.
    #[arg(long, value_name = "TIME", value_parser = parse_moment, requires = "against")]
    pub(crate) since: Option<Moment>,
    /// Output format. `json` prints one object per line.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    pub(crate) format: Format,
}

/// Write down what the records are, so that `cairnlog verify --against` finds every later change.
///
/// Adds a line for the records since the last line, and prints the file. Run it once a day, for each stream that matters,
/// and keep the file where those who can change the log cannot change it.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct DigestArgs {
    #[command(flatten)]
    pub(crate) location: Location,
    #[command(flatten)]
    pub(crate) log: ChosenLog,
    /// The stream, in whichever log it is. [default: the records without a stream, only with --dir]
    #[arg(long, value_name = "NAME")]
    pub(crate) stream: Option<String>,
    /// File that gets the line. It is created if it is missing.
    #[arg(long, value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// URL of a backup that gets a copy of the file, in its folder `digests`. No copy is ever replaced.
    #[arg(long, value_name = "URL", value_parser = UrlParser)]
    pub(crate) copy_to: Option<BackupUrl>,
}

/// List or print records that a truncation removed from the log.
///
/// A truncation moves the records it removes into a fork file beside the log. Most of them were stored by a
/// former leader and never reached a quorum. Without --lsn, the command lists the forks, one per line.
/// Only --restore changes the log.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct ForkArgs {
    /// Directory of the log.
    #[arg(long = "dir", value_name = "DIR", env = "CAIRNLOG_DIR")]
    pub(crate) directory: PathBuf,
    /// First LSN of the fork whose records to print. [default: list the forks]
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) lsn: Option<Lsn>,
    /// Epoch of the fork, if several begin at the same LSN. [default: the newest]
    #[arg(long, value_name = "EPOCH", requires = "lsn")]
    pub(crate) epoch: Option<u64>,
    /// Undo a rollback: append the records to the stopped log again, with their LSNs, streams, producers and times.
    /// Nothing may have been appended since.
    #[arg(long, requires = "lsn")]
    pub(crate) restore: bool,
    /// Output format of the records, or of the list. `json` prints one object per line.
    #[arg(long, value_enum, default_value_t = RecordFormat::Raw)]
    pub(crate) format: RecordFormat,
}

/// Repair a damaged log that does not open.
///
/// Without --confirm, the command prints its plan and changes nothing.
///
/// It rebuilds damaged blocks from parity, and writes damaged headers, footers and a lost superblock again.
/// It marks records as lost if they cannot be rebuilt: readers get an error for them, and can continue after
/// them. Every file that it replaces is kept in the directory as NAME.replaced-N.
///
/// A torn tail needs no repair: the next append removes it.
///
/// Exit code 0 if nothing is damaged or the repair is done; 1 if the plan needs --confirm or --alone; 2 if
/// the repair is not possible.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    pub(crate) directory: Directory,
    /// Carry out the plan.
    #[arg(long)]
    pub(crate) confirm: bool,
    /// Mark records as lost even if other replicas may have them. Use it only if those replicas are gone
    /// for good. Otherwise start the server of this directory: it fetches the records from the other
    /// replicas.
    #[arg(long)]
    pub(crate) alone: bool,
    /// The directory is a copy that was made while its log was written: end the log before the first missing
    /// record, and mark nothing as lost. Later records of the copy stay in files named NAME.replaced-N. Do not
    /// use it for an original.
    #[arg(long)]
    pub(crate) copy: bool,
}

/// Delete the oldest records of a log that no process has open.
///
/// Deletes whole segments, so some records before --before may stay. Prints the first LSN that is left. The
/// newest segment always stays, and so does every record that one of these needs:
/// - a checkpoint. A log with streams has two after two commands that changed them, and can be trimmed from then on
/// - a consumer of the whole log, whose position `stream commit-log` has stored. `stream remove-consumer` removes it
/// - a named reader of a program with the engine (`LogReader::consumer`)
///
/// Positions in single streams keep nothing.
///
/// Do not trim a log that is the only copy of a program's state. The names of `append --producer` are forgotten
/// together with their records.
///
/// A server trims its own log: see `serve --retain-bytes` and `serve --retain-seconds`.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct TrimArgs {
    #[command(flatten)]
    pub(crate) directory: Directory,
    #[command(flatten)]
    pub(crate) log: WhichLog,
    /// First record to keep.
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) before: Lsn,
}

/// Remove the newest records of a stopped log, back to an earlier moment.
///
/// The removed records are copied to a fork file beside the log first, whatever their size. `cairnlog fork`
/// prints them.
///
/// The log of a server starts a new cluster with this node as its only member. To roll back a cluster:
///
/// 1. Stop all nodes, and run the command on the directory of one of them.
/// 2. Start that node.
/// 3. Start each other node once with `serve --adopt`. It renames its directory, and copies the new log. Then
///    make it a member again with `cairnlog member add`.
///
/// If the command is interrupted, run it again: it finishes what it began.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    pub(crate) directory: Directory,
    #[command(flatten)]
    pub(crate) target: RollbackTarget,
    /// Show what would be removed, without changing anything. A server may have the log open.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// The place to go back to. Exactly one is given.
#[derive(Clone, Copy, Debug, ClapArgs)]
#[group(required = true, multiple = false)]
pub(crate) struct RollbackTarget {
    /// First record to remove. Records below this LSN stay.
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) to_lsn: Option<Lsn>,
    /// Time to go back to: records that were appended before it stay. For example 14:03, yesterday 14:03,
    /// 2026-12-22T14:03:00Z or 2h30m ago. Local time, unless it has a zone.
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub(crate) to_time: Option<Moment>,
    /// Checkpoint to go back to. Records below its LSN stay. With a wrong LSN, the command lists the checkpoints of
    /// the log.
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) to_checkpoint: Option<Lsn>,
}
