//! Flags of the commands that append and read records: `append`, `read`, `work` and `bench`.

use std::path::PathBuf;
use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_replication::{Ack, Visibility};
use clap::{Args as ClapArgs, value_parser};

use super::location::{ChosenLog, Cluster, Location, Target, WhichLog, require_servers};
use super::moment::{Moment, parse_moment};
use super::units::{parse_bytes, parse_duration, seconds};
use super::values::{ACKS, BackendArgs, Choice, Limits, RecordFormat, one_of, parse_lsn};

/// Append lines to a log, in a directory or on servers.
///
/// With --dir, the directory is created if it is missing.
///
/// Every line of the input becomes one record, without its newline. Text after the last newline becomes a
/// record too. A line may have up to 16 MiB, and must fit into a segment. The command skips a line that cannot be
/// stored, says so, and ends with an exit code other than 0.
///
/// Lines are stored as soon as they arrive, in batches of up to 512 lines or 256 KiB (32 KiB with --server).
/// Up to 17 MiB may be on their way to the disk.
///
/// While no server takes lines, the command waits as long as its input is open. After SIGTERM or SIGINT, it stores what
/// still arrives through a pipe, for a minute at most. A second signal ends it at once.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct AppendArgs {
    #[command(flatten)]
    pub(crate) location: Location,
    /// Append to this stream. It must exist, unless --create is given. Each batch of lines is stored whole or not at
    /// all, and no batch is stored after one that has failed.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["producer", "print_lsn"])]
    pub(crate) stream: Option<String>,
    /// Create the stream if there is none.
    #[arg(long, requires = "stream")]
    pub(crate) create: bool,
    /// File to read the lines from. `-` is standard input. [default: -]
    #[arg(long, value_name = "FILE")]
    pub(crate) input: Option<PathBuf>,
    /// Directory that keeps the lines until the servers have them, up to 1 GiB. The command reads on while no server takes
    /// lines. If it ends before they do, the next start with the same directory sends the rest first. Each line is stored
    /// once, also after a crash. A damaged buffer is repaired, and its lost lines are reported. Only with --server.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["producer", "print_lsn"])]
    pub(crate) buffer: Option<PathBuf>,
    /// File to which skipped lines are added. A stream with the content type application/json skips lines that are no JSON.
    #[arg(long, value_name = "FILE")]
    pub(crate) rejected: Option<PathBuf>,
    /// Time that the command waits for servers after its input has ended. If no server takes lines for this long, it fails.
    /// After SIGTERM it waits twice this time for the end of its input. [default: 30]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=86_400))]
    pub(crate) timeout: Option<u64>,
    /// Level at which a record counts as acknowledged. Before it ends, the command always waits until all
    /// records are durable (--dir) or acknowledged (--server). [default: local with --dir, quorum with
    /// --server]
    #[arg(long, value_parser = one_of(ACKS), env = "CAIRNLOG_ACK")]
    pub(crate) ack: Option<Ack>,
    /// Print the LSN of each record as soon as it is acknowledged, one per line. If standard output is
    /// closed, the command continues without printing.
    #[arg(long)]
    pub(crate) print_lsn: bool,
    /// Name of this input, to append every line exactly once. After a failure, run the command again with
    /// the same name and the same input. 1 to 16 characters of A-Z a-z 0-9 . _ -
    ///
    /// The command skips as many lines as the log already holds under the name, and appends the rest. So
    /// use a new name for each input. An input is refused if it has fewer lines than the log holds, or if
    /// the last line to skip differs from the stored one. Other lines are not compared. Every line must end
    /// with a newline.
    ///
    /// With --dir, the command searches the log backward from its newest segment; with --print-lsn it reads
    /// all of it. Servers remember the 16,384 producers that appended last, clients without a name
    /// included. They refuse a name that they have forgotten.
    #[arg(long, value_name = "ID", value_parser = parse_producer)]
    pub(crate) producer: Option<u128>,
    #[command(flatten)]
    pub(crate) limits: Limits,
}

const DEFAULT_TIMEOUT_SECONDS: u64 = 30;

impl AppendArgs {
    /// How long to wait for unavailable servers (`--timeout`).
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.unwrap_or(DEFAULT_TIMEOUT_SECONDS))
    }
}

/// Converts a producer name to its id: the name's bytes, zero-padded, as a little-endian integer.
fn parse_producer(text: &str) -> Result<u128, String> {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    let mut bytes = [0; 16];
    if text.is_empty() || text.len() > bytes.len() || !text.bytes().all(allowed) {
        return Err("expected 1 to 16 characters of A-Z a-z 0-9 . _ -".to_owned());
    }
    bytes[..text.len()].copy_from_slice(text.as_bytes());
    Ok(u128::from_le_bytes(bytes))
}

fn parse_log_id(text: &str) -> Result<u128, String> {
    match u128::from_str_radix(text, 16) {
        Ok(log_id) if text.len() == 32 => Ok(log_id),
        _ => Err("expected 32 hexadecimal digits".to_owned()),
    }
}

/// The choices for `--visibility`.
const VISIBILITIES: &[Choice<Visibility>] = &[
    Choice {
        name: "committed",
        help: "Committed records. They never leave the log",
        value: Visibility::Committed,
    },
    Choice {
        name: "linearizable",
        help: "Committed records, with every record that was acknowledged at `quorum` before the \
               read. Only the leader answers",
        value: Visibility::Linearizable,
    },
    Choice {
        name: "durable",
        help: "Records that are durable on the server that answers. A change of leader may remove \
               them from the log",
        value: Visibility::Durable,
    },
];

/// Print records to standard output.
///
/// With --dir, prints the durable records, also while another process writes to the log. If no process has
/// the log open, prints what recovery would keep. Read-only.
///
/// With --server, prints the committed records, unless --visibility says otherwise.
///
/// At damage, the command prints everything before it and stops with exit code 1.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub(crate) location: Location,
    #[command(flatten)]
    pub(crate) log: ChosenLog,
    /// Print the records of this stream. --from, --to and `sequence` in JSON are then numbers in the stream, which
    /// begin with 0.
    #[arg(long, value_name = "NAME",
          conflicts_with_all = ["visibility", "min_lsn", "log_id", "salvage"])]
    pub(crate) stream: Option<String>,
    /// Begin where this consumer of the stream continues: see `stream commit`.
    #[arg(long, value_name = "NAME", requires = "stream", conflicts_with_all = ["from", "since"])]
    pub(crate) consumer: Option<String>,
    /// First record to print. The next LSN of the log is allowed, and prints nothing. [default: the oldest
    /// record]
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) from: Option<Lsn>,
    /// Record to stop before: it is not printed. [default: the end of the log]
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) to: Option<Lsn>,
    /// First time to print: records that were appended at or after it. For example 14:03, yesterday 14:03,
    /// 2026-12-22T14:03:00Z or 2h30m ago. Local time, unless it has a zone. A time of day alone means its latest
    /// occurrence. With --from, the later start counts. [default: the oldest record]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub(crate) since: Option<Moment>,
    /// Time to stop before: records that were appended at or after it are not printed. Takes the same forms as
    /// --since. With --to, the earlier end counts. With --follow and a time in the future, the command ends when a
    /// record arrives at or after that time. [default: the end of the log]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub(crate) until: Option<Moment>,
    /// Maximum number of records to print. [default: no limit]
    #[arg(long, value_name = "RECORDS")]
    pub(crate) count: Option<u64>,
    /// Output format.
    #[arg(long, value_enum, default_value_t = RecordFormat::Raw)]
    pub(crate) format: RecordFormat,
    /// Records to print. Only with --server. [default: committed]
    #[arg(long, value_parser = one_of(VISIBILITIES))]
    pub(crate) visibility: Option<Visibility>,
    /// Wait until the server has every record below this LSN, then print. Use it to read from one server
    /// what you wrote through another. Only with --server.
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) min_lsn: Option<Lsn>,
    /// Wait for more records at the end of the log.
    #[arg(long)]
    pub(crate) follow: bool,
    /// Id of the log, as `status` shows it. Exit code 1 if the log is another one: it was emptied and begun
    /// again, and the same LSN is another record. Only with --server.
    #[arg(long, value_name = "ID", value_parser = parse_log_id)]
    pub(crate) log_id: Option<u128>,
    /// Skip damaged records, and records that a repair marked as lost. Print the others, and report which were
    /// skipped. Exit code 1 if any were. Only with --dir.
    #[arg(long, conflicts_with = "follow")]
    pub(crate) salvage: bool,
}

/// Run a command for records of streams, and store what it has processed.
///
/// Start it on as many machines as you like: each record goes to one of them. A run gets records of one stream on its
/// standard input. If it ends with exit code 0, its records count as processed, and --results stores the lines that it
/// has printed together with that: each record has one result, whatever fails. With another exit code, other runs get the
/// records after a pause, from then on one by one. So the command may see a record several times.
///
/// A run has also failed if its process group gets a signal, or if it uses the terminal. If the worker dies, the process
/// group is killed. A record with a newline gets a run of its own, unless --format is json.
///
/// The command finds the name of the stream in the variable WORK_STREAM, and in WORK_ATTEMPT how often the first record
/// was given to a run.
///
///   cairnlog work --consumer mailer --prefix orders/ -- ./send-mails
///
/// SIGTERM and SIGINT end it after the current run. A second signal ends that too, and gives its records back.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, mut_args(require_servers))]
pub(crate) struct WorkArgs {
    #[command(flatten)]
    pub(crate) cluster: Cluster,
    #[command(flatten)]
    pub(crate) log: WhichLog,
    /// Name of the job. All its workers use the same one. A new name begins with the oldest records.
    #[arg(long, value_name = "NAME")]
    pub(crate) consumer: String,
    /// Process the streams whose names begin with this text.
    #[arg(long, value_name = "TEXT", required_unless_present = "stream")]
    pub(crate) prefix: Option<String>,
    /// Process this stream.
    #[arg(long, value_name = "NAME", conflicts_with = "prefix")]
    pub(crate) stream: Option<String>,
    /// Maximum number of records for one run.
    #[arg(long, value_name = "RECORDS", default_value_t = 1000,
          value_parser = value_parser!(u64).range(1..=1000))]
    pub(crate) count: u64,
    /// Store each line that the command prints as a record of this stream, which is created if it is missing. The lines of
    /// a run that fails are dropped. [default: standard output]
    #[arg(long, value_name = "NAME")]
    pub(crate) results: Option<String>,
    /// Stream for records that have failed as often as --attempts says. Without it, they are tried again and again, and
    /// later records of their stream wait. The stream origins/NAME tells the stream and number of each.
    #[arg(long, value_name = "NAME")]
    pub(crate) failed: Option<String>,
    /// Number of runs that may fail with a record before it goes to the stream of --failed. In at least one of them, the
    /// record is alone.
    #[arg(long, value_name = "RUNS", default_value_t = 3, requires = "failed",
          value_parser = value_parser!(u32).range(1..))]
    pub(crate) attempts: u32,
    /// A run that takes longer is ended, and has failed.
    #[arg(long, value_name = "SECONDS", default_value = "3600",
          value_parser = seconds(1..=u64::MAX / 1000))]
    pub(crate) timeout: u64,
    /// End when there is no work, or with an error after 30 s without a server.
    #[arg(long)]
    pub(crate) once: bool,
    /// Format of the records.
    #[arg(long, value_enum, default_value_t = RecordFormat::Raw)]
    pub(crate) format: RecordFormat,
    /// Command with its arguments.
    #[arg(value_name = "COMMAND", last = true, required = true)]
    pub(crate) command: Vec<String>,
}

/// Measure how fast records become durable.
///
/// Appends random records. Before it measures, it warms up for 0.5 s.
///
/// With --dir, it first fills the log up to --retain-bytes (for 10 s at most), and then deletes old segments
/// while it appends. So it measures recycled segments, as in a log that has run for long, and does not fill the
/// disk. The log stays in the directory. If the log holds other records, nothing is deleted unless you
/// give --retain-bytes.
///
/// With --server, the records stay in the log of the servers.
///
/// Latency is the time from the call to the acknowledgement. 1 MB is 10^6 bytes of records.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Append to this stream, which is created if it is missing. Only with --server.
    #[arg(long, value_name = "NAME")]
    pub(crate) stream: Option<String>,
    /// Number of threads that append, 1 to 4096. With --server, number of connections.
    #[arg(long, value_name = "THREADS", default_value_t = 1,
          value_parser = value_parser!(u32).range(1..=4096))]
    pub(crate) writers: u32,
    /// Appends that each writer keeps in flight, 1 to 65536; with --server up to 1024. No effect with --dir and
    /// `--ack buffered`.
    #[arg(long, value_name = "APPENDS", default_value_t = 1,
          value_parser = value_parser!(u32).range(1..=65536))]
    pub(crate) in_flight: u32,
    /// Size of each record, up to 16 MiB.
    #[arg(long, value_name = "BYTES", default_value = "1024", value_parser = parse_bytes)]
    pub(crate) record_bytes: u64,
    /// Duration of the measurement in seconds, 0.01 to 86400.
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0, value_parser = parse_duration)]
    pub(crate) seconds: f64,
    /// Acknowledgement level to measure. [default: local with --dir, quorum with --server]
    #[arg(long, value_parser = one_of(ACKS), env = "CAIRNLOG_ACK")]
    pub(crate) ack: Option<Ack>,
    /// Log size above which the oldest segments are deleted, also records that are not from `bench`. Only with --dir.
    /// [default: 256 MiB, or none if the log holds other records]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) retain_bytes: Option<u64>,
    /// Size of new segment files, 64 KiB to 4 GiB. Only with --dir.
    /// [default: 1 MiB at first, doubling to 64 MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, env = "CAIRNLOG_SEGMENT_BYTES")]
    pub(crate) segment_bytes: Option<u64>,
    #[command(flatten)]
    pub(crate) driver: BackendArgs,
}
