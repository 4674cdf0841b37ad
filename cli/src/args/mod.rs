//! The command line: every flag, with its unit, default, environment variable and help text.
//! `serve` and `config` also read a configuration file.
//!
//! Doc comments on clap items are the help texts, including their line breaks. Field names
//! determine the flags and the keys of the configuration file.
//!
//! Precedence: flag, environment variable, configuration file, default.

mod backup;
mod cluster;
mod directory;
mod location;
mod logs;
mod moment;
mod peers;
mod ready;
mod records;
#[cfg(test)]
mod reference_tests;
mod serve;
mod settings;
mod streams;
mod units;
mod usage;
mod values;
mod variables;

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

use crate::exit::{Context, Failure};
pub(crate) use backup::{
    Backup, BackupArgs, BackupCommand, BackupListArgs, BackupPruneArgs, BackupVerifyArgs,
    RestoreArgs,
};
pub(crate) use cluster::{
    CertCommand, HandoverArgs, MemberArgs, MemberChange, PromoteArgs, StatusArgs, TokenArgs,
};
pub(crate) use directory::{
    DigestArgs, ForkArgs, RepairArgs, RollbackArgs, RollbackTarget, TrimArgs, VerifyArgs,
};
pub(crate) use location::{ChosenLog, Cluster, Directory, Location, Servers};
pub(crate) use logs::{LogCommand, LogLimitArgs};
pub(crate) use moment::Moment;
pub(crate) use ready::ReadyArgs;
pub(crate) use records::{AppendArgs, BenchArgs, ReadArgs, WorkArgs};
pub(crate) use serve::{ConfigArgs, Coordination, ServeArgs};
pub(crate) use settings::{Setting, settings};
pub(crate) use streams::{StreamCommand, StreamSettingArgs};
pub(crate) use values::{Format, RecordFormat, Switch, ack_of_directory, config_for};
pub(crate) use variables::{add_variables_note, unknown_variables};

/// Crash-safe replicated log.
///
/// A log is a directory of records. Each record has a number, its LSN: 1, 2, 3, without gaps. One process
/// writes to a log at a time. Any number of processes can read it meanwhile.
///
/// Sizes and times take units: 64MiB, 8GB, 500ms, 2h30m, 7d. A plain number has the unit that the flag names.
///
/// Data goes to standard output, messages go to standard error. A closed pipe on standard output is not an
/// error.
///
/// Exit codes:
///   0  done
///   1  the answer is no: damage found, or no leader
///   2  the command failed: wrong usage, or an I/O error
///   3  the storage failed: the log accepts no records until it is opened again
#[derive(Debug, Parser)]
#[command(name = "cairnlog", version = env!("BUILD_VERSION"), verbatim_doc_comment)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Append(AppendArgs),
    Read(ReadArgs),
    Work(WorkArgs),
    /// Create, list, change and delete streams: named sequences of records in one log.
    ///
    /// The records of a stream have numbers of their own: 0, 1, 2, without gaps. Append to a stream with
    /// `cairnlog append --stream NAME`, and read it with `cairnlog read --stream NAME`.
    ///
    /// The first stream of a log makes it unreadable for versions without streams. A cluster takes its first stream
    /// only when all nodes are connected, with a version that knows streams.
    #[command(subcommand, verbatim_doc_comment)]
    Stream(StreamCommand),
    /// Make, list and limit the logs of a server or cluster. Each log has its own leader, directory and limits.
    ///
    /// A folder is the start of stream names, up to a `/`. All other streams, and records without a stream, are in log 1.
    #[command(subcommand, verbatim_doc_comment)]
    Log(LogCommand),
    Verify(VerifyArgs),
    Digest(DigestArgs),
    /// Print what the files of a log contain, damaged or not.
    ///
    /// Read-only. To check integrity, use `cairnlog verify`.
    #[command(verbatim_doc_comment)]
    Inspect(Directory),
    Fork(ForkArgs),
    Repair(RepairArgs),
    Trim(TrimArgs),
    /// Make the packed segments of a log plain again, so that versions without packing can open it.
    ///
    /// The server must be stopped. An interrupted command can be repeated. Segments stay plain only if `serve` runs without
    /// --pack from then on.
    #[command(verbatim_doc_comment)]
    Unpack(Directory),
    Backup(BackupArgs),
    Restore(RestoreArgs),
    Rollback(RollbackArgs),
    Bench(BenchArgs),
    /// Check whether this machine and directory suit a log.
    ///
    /// Measures writes on a temporary file in the directory, and removes it. Does not change a log. Exit code 0
    /// if a log can run here, with or without warnings; 2 if it cannot.
    #[command(verbatim_doc_comment)]
    Doctor(Directory),
    Serve(Box<ServeArgs>),
    Status(StatusArgs),
    Ready(ReadyArgs),
    Promote(PromoteArgs),
    Handover(HandoverArgs),
    Member(MemberArgs),
    /// Make certificates.
    #[command(subcommand, verbatim_doc_comment)]
    Cert(CertCommand),
    Token(TokenArgs),
    /// Watch a cluster survive the loss of its leader.
    ///
    /// Starts three servers with certificates on this machine, in a temporary directory. Appends records at
    /// `quorum`, and kills the leader with kill -9. Another server takes over, and the old leader comes back.
    /// Then the command checks that every node has every acknowledged record.
    ///
    /// Takes about 10 s, and removes its files. Exit code 1 if a record is missing.
    #[command(verbatim_doc_comment)]
    Demo {
        /// File whose lines are appended, again and again. [default: numbered records]
        #[arg(long, value_name = "FILE")]
        input: Option<PathBuf>,
    },
    Config(Box<ConfigArgs>),
    /// Print a completion script for your shell.
    ///
    /// For bash: cairnlog completions bash > /etc/bash_completion.d/cairnlog
    #[command(verbatim_doc_comment)]
    Completions {
        /// Shell to complete for.
        shell: Shell,
    },
    /// Write the manual pages.
    ///
    /// Writes one page for each command: cairnlog.1, cairnlog-append.1, and so on. For a command that was
    /// installed by cargo:
    ///   cairnlog man --out ~/.cargo/share/man/man1
    #[command(verbatim_doc_comment)]
    Man {
        /// Directory to write to. It is created if it is missing.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

/// Parses the arguments of this process. As usual with clap, `--help` and wrong usage end the
/// process.
pub(crate) fn parse() -> Result<Args, Failure> {
    let matches = Args::command().try_get_matches();
    let args = matches.and_then(|matches| Args::from_arg_matches(&matches));
    let args = args.unwrap_or_else(|error| usage::exit(error));
    let (name, serve) = match &args.command {
        Command::Serve(serve) => ("serve", &**serve),
        Command::Config(config) => ("config", &config.serve),
        _ => return Ok(args),
    };
    let Some(path) = &serve.config else { return Ok(args) };
    let text = std::fs::read_to_string(path).context(path.display())?;
    reparse_with_file(&text, name, std::env::args_os()).context(path.display())
}

/// Parses the arguments again, using the configuration file `text` as the defaults of the
/// subcommand `name`.
fn reparse_with_file<T: Into<std::ffi::OsString> + Clone>(
    text: &str,
    name: &str,
    arguments: impl IntoIterator<Item = T>,
) -> Result<Args, String> {
    let command = settings::with_file_as_defaults(Args::command(), name, text)?;
    let matches = command.try_get_matches_from(arguments);
    let args = matches.and_then(|matches| Args::from_arg_matches(&matches));
    args.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => error.to_string(),

        // Omit clap's usage text, which would be misleading for an error in a file.
        _ => summarize_error(&variables::add_variable_tip(error).to_string()),
    })
}

/// Shortens a clap error to its first line and its tip.
fn summarize_error(error: &str) -> String {
    let line = error.lines().next().unwrap_or_default().trim_start_matches("error: ");
    match error.lines().find_map(|line| line.trim_start().strip_prefix("tip: ")) {
        Some(tip) => format!("{line}; {tip}"),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_consistent() {
        Args::command().debug_assert();
    }

    fn serve(text: &str, arguments: &[&str]) -> Result<Box<ServeArgs>, String> {
        let arguments = [&["cairnlog", "serve"], arguments].concat();
        match reparse_with_file(text, "serve", arguments)?.command {
            Command::Serve(serve) => Ok(serve),
            _ => Err("another command".to_owned()),
        }
    }

    #[test]
    fn a_file_is_weaker_than_a_flag() {
        let text = "dir = '/srv/log'\nnode_id = 2\npeer = ['1=a:1,b:1', '2=c:1']\n\
                    segment_bytes = '1MiB'\nretain_bytes = 4096\nparity = false\n\
                    scrub_bytes_per_second = '2MiB'\nscrub_interval_seconds = '7s'\nretain_seconds = '7d'\n";
        let args = serve(text, &["--node-id", "1", "--retain-bytes", "8KiB"]).unwrap();
        assert_eq!(args.directory().unwrap().to_str(), Some("/srv/log"));
        assert_eq!(args.node_id.get(), 1);
        assert_eq!(args.members().unwrap().len(), 2);
        let config = args.limits.config();
        assert_eq!(config.segment_bytes, 1 << 20);
        assert_eq!((config.retain_bytes, config.retain_seconds), (Some(8 << 10), Some(604_800)));
        assert!(!config.parity);
        assert_eq!(args.scrub_bytes_per_second, Some(2 << 20));
        assert_eq!(args.scrub_interval_seconds, Some(7));
        let args = serve(text, &["--peer", "2=d:1", "--parity", "on"]).unwrap();
        assert_eq!((args.node_id.get(), args.members().unwrap().len()), (2, 1));
        assert!(args.limits.config().parity);
        assert!(serve("", &[]).unwrap().directory().is_err());
    }

    #[test]
    fn a_switch_accepts_the_words_of_a_file() {
        let args = serve("", &["--pack", "true", "--reuse-files", "false"]).unwrap();
        assert!(args.pack.is_on() && !args.reuse_files.is_on());
    }

    #[test]
    fn a_log_cannot_keep_0_bytes() {
        for command in [&["add", "--folder", "a/"][..], &["set", "2"]] {
            let parse = |limit| {
                let words = [&["cairnlog", "log"], command, &["--retain-bytes", limit]].concat();
                Args::try_parse_from(words).map(drop).map_err(|error| error.to_string())
            };
            assert!(parse("0MB").unwrap_err().contains("`none` keeps everything"));
            assert_eq!(parse("none").and(parse("1")), Ok(()));
        }
    }

    #[test]
    fn a_file_is_checked() {
        for (text, expected) in [
            ("speed = 3", "unknown key `speed`"),
            ("[limits]\nsegment_bytes = 65536", "unknown key `limits`"),
            ("help = true", "unknown key `help`"),
            ("config = 'other.toml'", "unknown key `config`"),
            ("segment-bytes = 65536", "unknown key `segment-bytes`"),
            ("segment_bytes = '64M'", "64M"),
            ("retain_seconds = '5w'", "7d"),
            ("segment_bytes = 0.5", "segment_bytes"),
            ("node_id = -1", "-1"),
            ("node_id = [1, 2]", "one value"),
            ("peer = ['1']", "1"),
            ("dir", "line 1"),
            ("dir = n2", "line 1: the value is a string without quotes; write dir = \"n2\""),
            (
                "adopt = true\nlisten = a:1 # all",
                "line 2: the value is a string without quotes; write listen = \"a:1\"",
            ),
            ("retain_seconds = 7d", "retain_seconds = \"7d\""),
            ("dir = \"n2", "line 1: invalid"),
            ("node_id = 1\nnode_id = 2", "line 2: duplicate key"),
        ] {
            let error = serve(text, &["--dir", "x"]).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
            assert_eq!(error.lines().count(), 1, "{error}");
        }
    }
}
