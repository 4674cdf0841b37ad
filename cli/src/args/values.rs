//! Flag types that several commands share: enumerated values, and a log's size and age limits.
//!
//! Invariants
//!  VALUES-1. With `--dir`, the acknowledgement level is never higher than `local`.
//!            Test: `a_directory_has_no_quorum`.

use cairnlog_engine::disk::BackendChoice;
use cairnlog_engine::{Config, Lsn};
use cairnlog_replication::Ack::{self, All, Buffered, Local, Quorum};
use cairnlog_replication::CongestionControl;
use cairnlog_server::events::Level;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, ValueEnum};

use super::units::{parse_bytes, seconds};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Switch {
    // The aliases let a configuration file use `true` and `false`.
    #[value(alias = "true")]
    On,
    #[value(alias = "false")]
    Off,
}

impl Switch {
    pub(crate) fn is_on(self) -> bool {
        self == Switch::On
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecordFormat {
    /// The record, then a newline
    Raw,
    /// One object per line: `lsn`, `epoch`, `time_ms` (Unix time), and `data`, or `data_base64` if
    /// the record is not UTF-8; also `key`, `headers` and `timestamp` if the record has them
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum InputFormat {
    /// Each line is a record
    Raw,
    /// Each line is an object with `data` or `data_base64`, and optionally `key`, `headers`,
    /// `timestamp` and `tombstone`
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text
    Text,
    /// JSON, one object per line
    Json,
}

/// One possible value of a flag. Used for types from other crates, for which [`ValueEnum`] cannot
/// be derived.
pub(super) struct Choice<T> {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) value: T,
}

/// A parser that accepts the names of these choices.
pub(super) fn one_of<T: Copy + Send + Sync>(
    choices: &'static [Choice<T>],
) -> impl TypedValueParser<Value = T> {
    let names = choices.iter().map(|choice| PossibleValue::new(choice.name).help(choice.help));
    PossibleValuesParser::new(names).map(|name| {
        let choice = choices.iter().find(|choice| choice.name.eq_ignore_ascii_case(&name));
        choice.expect("clap refuses other names").value
    })
}

pub(super) const ACKS: &[Choice<Ack>] = &[
    Choice {
        name: "buffered",
        help: "In memory only: a crash before the fsync loses the record",
        value: Buffered,
    },
    Choice {
        name: "local",
        help: "Fsynced on this machine, or on the leader: the record survives a power loss",
        value: Local,
    },
    Choice {
        name: "quorum",
        help: "Durable on a majority of the nodes: the record survives the loss of any minority. \
               Only with --server",
        value: Quorum,
    },
    Choice {
        name: "all",
        help: "Durable on every in-sync replica, and on at least a majority. Only with --server",
        value: All,
    },
];

/// The acknowledgement level to use with `--dir`. On the command line, `quorum` and `all` are
/// rejected earlier. From `CAIRNLOG_ACK`, which may be meant for servers, they become `local`.
pub(crate) fn ack_of_directory(requested: Option<Ack>) -> Ack {
    match requested {
        Some(ack) if ack <= Local => ack,
        _ => Local,
    }
}

/// The values of `--backend`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskDriver {
    Auto,
    Uring,
    Blocking,
    Portable,
}

const BACKENDS: &[Choice<DiskDriver>] = &[
    Choice {
        name: "auto",
        help: "io_uring if the kernel allows it; otherwise `blocking`, with a message that gives \
               the reason",
        value: DiskDriver::Auto,
    },
    Choice {
        name: "uring",
        help: "io_uring only: fail if the kernel refuses it",
        value: DiskDriver::Uring,
    },
    Choice { name: "blocking", help: "Blocking system calls", value: DiskDriver::Blocking },
    Choice {
        name: "portable",
        help: "Blocking system calls without direct I/O. macOS always uses this driver",
        value: DiskDriver::Portable,
    },
];

pub(super) const LEVELS: &[Choice<Level>] = &[
    Choice { name: "error", help: "Events that need an operator", value: Level::Error },
    Choice { name: "warn", help: "Also warnings", value: Level::Warn },
    Choice { name: "info", help: "Also changes of state", value: Level::Info },
    Choice {
        name: "debug",
        help: "Also each client that connects or disconnects",
        value: Level::Debug,
    },
];

pub(super) const CONGESTION_CONTROLS: &[Choice<CongestionControl>] = &[
    Choice {
        name: "cubic",
        help: "CUBIC, as in TCP: slows down at every lost packet, and shares a link fairly",
        value: CongestionControl::Cubic,
    },
    Choice {
        name: "loss-tolerant",
        help: "Keeps its rate while up to 5 % of the packets are lost. On a full link, it takes \
               bandwidth from TCP",
        value: CongestionControl::LossTolerant,
    },
];

#[derive(Debug, ClapArgs)]
pub(crate) struct BackendArgs {
    /// I/O driver for disk writes.
    #[arg(long, value_parser = one_of(BACKENDS), ignore_case = true)]
    #[arg(default_value = "auto", env = "CAIRNLOG_BACKEND")]
    backend: DiskDriver,
}

impl BackendArgs {
    pub(crate) fn apply_to(&self, config: &mut Config) {
        config.portable_driver = self.backend == DiskDriver::Portable;
        config.backend = match self.backend {
            DiskDriver::Auto => BackendChoice::Auto,
            DiskDriver::Uring => BackendChoice::Uring,
            DiskDriver::Blocking | DiskDriver::Portable => BackendChoice::Blocking,
        };
    }
}

/// Limits of an open log.
#[derive(Debug, ClapArgs)]
pub(crate) struct Limits {
    /// Size of new segment files, 64 KiB to 4 GiB. A record must fit into one segment. [default:
    /// 1 MiB at first, doubling to 64 MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, env = "CAIRNLOG_SEGMENT_BYTES")]
    segment_bytes: Option<u64>,
    /// Retention by size: delete the oldest segments while the log is larger than this, for example
    /// 8GB. The newest segment is never deleted. [default: keep everything]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, env = "CAIRNLOG_RETAIN_BYTES")]
    retain_bytes: Option<u64>,
    /// Retention by disk space: delete the oldest segments while the files of the log are larger
    /// than this, for example 8GB. Unlike with --retain-bytes, compressed segments count with the
    /// size of their files. The newest segment is never deleted. On a server with several logs, it
    /// limits only log 1. [default: keep everything]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    #[arg(env = "CAIRNLOG_RETAIN_DISK_BYTES")]
    retain_disk_bytes: Option<u64>,
    /// Retention by age: delete a segment when its last record is older than this, for example 7d.
    /// The newest segment is never deleted. [default: keep everything]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(0..=u64::MAX),
          env = "CAIRNLOG_RETAIN_SECONDS")]
    retain_seconds: Option<u64>,
    /// Write a parity file for each sealed segment, from which corrupt blocks can be rebuilt.
    #[arg(long, value_enum, ignore_case = true)]
    #[arg(default_value_t = Switch::On, env = "CAIRNLOG_PARITY")]
    parity: Switch,
    /// Hold the logs at this format level, so that you can still downgrade to 0.1.5. The only valid
    /// level is 9. Set it on all nodes before the upgrade, because a level never falls.
    /// [default: no limit]
    #[arg(long, value_name = "LEVEL", env = "CAIRNLOG_LEVEL_MAX")]
    level_max: Option<u8>,
    #[command(flatten)]
    pub(crate) driver: BackendArgs,
}

impl Limits {
    pub(crate) fn config(&self) -> Config {
        let mut config = config_for(self.segment_bytes);
        config.retain_bytes = self.retain_bytes;
        config.retain_disk_bytes = self.retain_disk_bytes;
        config.retain_seconds = self.retain_seconds;
        config.parity = self.parity.is_on();
        config.level_max = self.level_max;
        self.driver.apply_to(&mut config);
        config
    }
}

/// The default configuration, with limits that fit this segment size.
pub(crate) fn config_for(segment_bytes: Option<u64>) -> Config {
    segment_bytes.map_or_else(Config::default, Config::with_segment_bytes)
}

pub(super) fn parse_lsn(text: &str) -> Result<Lsn, String> {
    let number: u64 = text
        .parse()
        .map_err(|_| "expected an LSN or an offset: a whole number, not negative".to_owned())?;
    Ok(Lsn::new(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_no_quorum() {
        assert_eq!(ack_of_directory(None), Local);
        assert_eq!(ack_of_directory(Some(Buffered)), Buffered);
        for ack in [Quorum, All] {
            assert_eq!(ack_of_directory(Some(ack)), Local);
        }
        assert_eq!(Ack::default(), Quorum, "the level with --server");
    }
}
