//! Flags of `log`.

use clap::{Args as ClapArgs, Subcommand, value_parser};

use super::location::{Servers, default_to_local_server};
use super::units::{parse_bytes, seconds};

/// The greatest number of logs besides log 1.
const LOGS_MAX: i64 = 11;

#[derive(Debug, Subcommand)]
pub(crate) enum LogCommand {
    /// Make logs for all new streams of a folder. Older streams stay where they are.
    ///
    /// Without --confirm, the command says what this means, and changes nothing. Older versions cannot open the directory
    /// afterwards. A cluster needs `quorum` coordination, and all its nodes must be connected.
    #[command(verbatim_doc_comment, mut_args(default_to_local_server))]
    Add {
        /// Start of the names, up to a `/`, for example debug/.
        #[arg(long, value_name = "TEXT")]
        folder: String,
        /// Number of logs that share the folder, 1 to 11.
        #[arg(long, value_name = "LOGS", default_value_t = 1,
              value_parser = value_parser!(u32).range(1..=LOGS_MAX))]
        logs: u32,
        #[command(flatten)]
        limits: LogLimitArgs,
        /// Number of a log of this folder that the new ones replace, because no node has a copy of it any more. Its streams
        /// are gone.
        #[arg(long, value_name = "LOG", value_parser = value_parser!(u32).range(2..))]
        lost: Option<u32>,
        /// Number of the first new log, as the command names it without this flag. After a failure, run the same command
        /// again: it finishes these logs, and makes no others.
        #[arg(long, value_name = "LOG", value_parser = value_parser!(u32).range(2..))]
        confirm: Option<u32>,
        #[command(flatten)]
        servers: Servers,
    },
    /// List all logs, each with its worst problem on any node.
    #[command(mut_args(default_to_local_server))]
    List {
        #[command(flatten)]
        servers: Servers,
    },
    /// Change how much a log keeps. Without --confirm, the command says what this removes, and changes nothing.
    #[command(verbatim_doc_comment, mut_args(default_to_local_server),
              mut_group("LogLimitArgs", |limits| limits.required(true)))]
    Set {
        /// Number of the log, 2 or greater. The limits of log 1 are in the configuration of each server.
        #[arg(value_name = "LOG")]
        log: u32,
        #[command(flatten)]
        limits: LogLimitArgs,
        /// Carry out the change.
        #[arg(long)]
        confirm: bool,
        #[command(flatten)]
        servers: Servers,
    },
}

/// Limits that hold on all nodes.
#[derive(Debug, ClapArgs)]
pub(crate) struct LogLimitArgs {
    /// Age above which the oldest records of each log are removed, for example 30d, or `none`.
    #[arg(long, value_name = "SECONDS", value_parser = or_none(seconds(1..=u64::MAX / 1000)))]
    pub(crate) retain_seconds: Option<u64>,
    /// Size above which the oldest records of each log are removed, for example 8GB, or `none`.
    #[arg(long, value_name = "BYTES", value_parser = or_none(parse_size_limit))]
    pub(crate) retain_bytes: Option<u64>,
}

/// Rejects 0, which a user would mean as "keep nothing" but servers interpret as "no limit".
fn parse_size_limit(text: &str) -> Result<u64, String> {
    match parse_bytes(text)? {
        0 => Err("a size limit of 0 is not allowed: use 1 byte or more; `none` keeps everything"
            .to_owned()),
        bytes => Ok(bytes),
    }
}

/// Extends a parser to map `none` to 0, which servers interpret as no limit.
fn or_none(
    parse: impl Fn(&str) -> Result<u64, String> + Clone,
) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| if text == "none" { Ok(0) } else { parse(text) }
}
