//! Flags of the commands that append and read records: `append`, `read`, `work` and `bench`.

use std::path::PathBuf;
use std::time::Duration;

use cairnlog_backup::BackupUrl;
use cairnlog_engine::Lsn;
use cairnlog_kafka::topic_stream;
use cairnlog_replication::{Ack, Visibility};
use clap::{ArgAction, ArgGroup, Args as ClapArgs, value_parser};

use super::backup::UrlParser;
use super::examples;
use super::location::{
    ChosenLog, Cluster, Location, Target, WhichLog, default_to_local_server, require_servers,
};
use super::moment::{Moment, parse_moment};
use super::topics::parse_name as parse_topic;
use super::units::{parse_bytes, parse_duration, seconds};
use super::values::{
    ACKS, BackendArgs, Choice, InputFormat, Limits, RecordFormat, one_of, parse_lsn,
};

/// Append each line of the input as a record, to a stream, a topic or a log.
///
/// A line is stored without its newline. Text after the last newline also becomes a record. The
/// command skips and reports a line that cannot be stored, for example because it is too long, and
/// then exits with a code other than 0. With --dir, the directory is created if it is missing.
///
/// LF or CRLF ends a line. A byte order mark is removed, and if it says UTF-16, the lines are stored
/// as UTF-8. All other bytes are kept.
///
/// Lines are sent as soon as they arrive, in batches of up to 512 lines or 256 KiB (32 KiB with
/// --server and without --stream).
///
/// While no server is available, the command retries as long as its input is open. After SIGTERM or
/// SIGINT, it still stores what arrives through a pipe, for up to twice --timeout. A second signal
/// stops it immediately.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, after_help = examples::APPEND)]
#[command(group(ArgGroup::new("destination").args(["stream", "topic"])))]
pub(crate) struct AppendArgs {
    #[command(flatten)]
    pub(crate) location: Location,
    /// Stream to append to. It must exist, unless --create is given. Each batch of lines is atomic,
    /// and no batch is stored after a failed one. Not with --producer or --print-lsn.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["producer", "print_lsn"])]
    pub(crate) stream: Option<String>,
    /// Topic to append to, which must exist. The key of a record selects its partition, as in
    /// Kafka's Java client. Records without a key go to another partition with each batch. Only
    /// the records of one partition keep their order. `partition` in JSON input is ignored.
    #[arg(long, value_name = "NAME", value_parser = parse_topic,
          conflicts_with_all = ["buffer", "create", "producer", "print_lsn"])]
    pub(crate) topic: Option<String>,
    /// Key of all records. For a key in each line, use `--input-format json` instead.
    #[arg(long, value_name = "TEXT", requires = "destination",
          conflicts_with_all = ["buffer", "input_format"])]
    pub(crate) key: Option<String>,
    /// Create the stream if it does not exist.
    #[arg(long, requires = "stream")]
    pub(crate) create: bool,
    /// File to read the lines from. `-` is standard input. [default: -]
    #[arg(long, value_name = "FILE")]
    pub(crate) input: Option<PathBuf>,
    /// Format of the lines. `json` accepts the output of `read --format json`, and skips its
    /// commands. It requires --stream or --topic, and does not work with --buffer.
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = InputFormat::Raw,
          requires_if("json", "destination"), conflicts_with = "buffer")]
    pub(crate) input_format: InputFormat,
    /// Keep each byte of a line, for binary input. Only LF ends a line, and a byte order mark is
    /// data.
    #[arg(long)]
    pub(crate) verbatim: bool,
    /// Spool up to 1 GiB of lines in this directory while no server is available. The next run with
    /// the same directory sends the remaining lines first. Each line is stored exactly once, even
    /// after a crash. Only with --server, and not with --producer or --print-lsn.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["producer", "print_lsn"])]
    pub(crate) buffer: Option<PathBuf>,
    /// File to which skipped lines are appended. A stream with the content type application/json
    /// skips lines that are not valid JSON.
    #[arg(long, value_name = "FILE")]
    pub(crate) rejected: Option<PathBuf>,
    /// How long to wait for an available server, or for a commit, after the input has ended. [default: 30]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=86_400))]
    pub(crate) timeout: Option<u64>,
    /// Acknowledgement level. At every level, the command succeeds only when all records are durable
    /// (--dir) or committed (--server). If lines are lost, or not committed within --timeout, it
    /// names them and exits with 1. [default: local with --dir, quorum with --server]
    #[arg(long, value_parser = one_of(ACKS), env = "CAIRNLOG_ACK")]
    pub(crate) ack: Option<Ack>,
    /// Print the LSN of each record as soon as it is acknowledged, one per line. If standard output is
    /// closed, the command continues without printing. Not with --stream or --buffer.
    #[arg(long)]
    pub(crate) print_lsn: bool,
    /// Idempotent producer ID, to append each line exactly once: 1 to 16 characters of A-Z a-z 0-9
    /// . _ -
    ///
    /// After a failure, run the command again with the same ID and the same input. It skips as many
    /// lines as the log already has from that ID, and appends the rest. So use a new ID for each
    /// input. Not with --stream or --buffer.
    ///
    /// The input is rejected if it has fewer lines than are stored, or if the last skipped line
    /// differs from the stored one. Other lines are not compared. Every line must end with a
    /// newline.
    ///
    /// With --dir, the command searches the log backward for the ID; with --print-lsn, it reads the
    /// whole log. Servers remember a limited number of producers, and reject an ID that they have
    /// evicted.
    #[arg(long, value_name = "ID", value_parser = parse_producer)]
    pub(crate) producer: Option<u128>,
    #[command(flatten)]
    pub(crate) limits: Limits,
}

const DEFAULT_TIMEOUT_SECONDS: u64 = 30;

impl AppendArgs {
    /// The stream of `--stream`, or partition 0 of `--topic`.
    pub(crate) fn first_stream(&self) -> Option<String> {
        let of_topic = self.topic.as_deref().and_then(|topic| topic_stream(topic).ok());
        of_topic.or_else(|| self.stream.clone())
    }

    /// Whether the lines are stored as they are, in one stream or in the log.
    pub(crate) fn is_plain(&self) -> bool {
        self.topic.is_none() && self.key.is_none()
    }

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

/// The flags of `read` that need one stream, or the log.
const FLAGS_OF_ONE_SEQUENCE: [&str; 6] = ["consumer", "from", "to", "min_lsn", "log_id", "salvage"];

/// The further flags of `read` that need a log, not its backup. `number` is `--log`.
const FLAGS_OF_A_LOG: [&str; 6] = ["follow", "last", "number", "prefix", "stable", "visibility"];

/// The choices for `--visibility`.
const VISIBILITIES: &[Choice<Visibility>] = &[
    Choice {
        name: "committed",
        help: "Committed records, which a failover cannot remove",
        value: Visibility::Committed,
    },
    Choice {
        name: "linearizable",
        help: "Committed records, including every record that was acknowledged at `quorum` before \
               the read. Only the leader serves such reads",
        value: Visibility::Linearizable,
    },
    Choice {
        name: "durable",
        help: "Records that are on the disk of this node. A failover may remove them",
        value: Visibility::Durable,
    },
];

/// Print the records of a stream, a topic or a log, or follow new ones.
///
/// The command prints committed records, unless --visibility selects others. A read of streams
/// stops before the first record in an open Kafka transaction, and says so.
///
/// With --dir, it works even while another process writes to the log, and never changes the log. If
/// no process has the log open, it prints what crash recovery would keep. In the directory of a
/// cluster's node, it stops at the last known commit, and exits with code 1 if records follow.
///
/// With --backup, it also prints records that have since expired, or were superseded or deleted, but
/// none that was aborted or erased. If the period may lack records, it says which, and exits with 1.
///
/// At a corrupt record in a log, the command stops with exit code 1.
///
/// With `--format json`, each record has `lsn`, `epoch`, `time_ms`, and `data` or `data_base64`.
/// With --stream, it also has its offset as `sequence`. Without --stream, a record that describes a
/// change, such as the creation of a stream, has `"operation":true`, and with --dir, a record of a
/// stream has the name as `stream`. With --topic or --prefix, each record has `sequence` and
/// `stream`, and with --topic also `partition`.
///
/// A record of a stream may also have `key`, `headers`, `timestamp`, `"tombstone":true` or
/// `command`, and then has `stream_time_ms` and `envelope_base64`. A key or headers that are not
/// UTF-8 are in `key_base64` or `headers_base64`. The raw format prints only bodies, and skips
/// commands.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, after_help = examples::READ, mut_args(default_to_local_server))]
#[command(group(ArgGroup::new("streams").args(["stream", "topic", "prefix"])))]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub(crate) location: Location,
    #[command(flatten)]
    pub(crate) log: ChosenLog,
    /// Read --topic or --stream from the backup at this URL, instead of from a log. That needs no
    /// server, and only read access. Select the records with --since, --until, --key and --count.
    #[arg(long = "backup", value_name = "URL", value_parser = UrlParser, requires = "streams",
          conflicts_with_all = FLAGS_OF_ONE_SEQUENCE, conflicts_with_all = FLAGS_OF_A_LOG)]
    pub(crate) backup_url: Option<BackupUrl>,
    /// Stream to read. Not with --min-lsn or --log-id. [default: the whole log]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["min_lsn", "log_id"])]
    pub(crate) stream: Option<String>,
    /// Topic to read: all its partitions, in the order of their appends.
    #[arg(long, value_name = "NAME", value_parser = parse_topic,
          conflicts_with_all = FLAGS_OF_ONE_SEQUENCE)]
    pub(crate) topic: Option<String>,
    /// Read all streams whose names start with this prefix, in the order of their appends.
    #[arg(long, value_name = "PREFIX", conflicts_with_all = FLAGS_OF_ONE_SEQUENCE)]
    pub(crate) prefix: Option<String>,
    /// Print only the newest records, this many. With --follow, new records follow them.
    #[arg(long, visible_alias = "tail", value_name = "RECORDS", requires = "streams",
          conflicts_with_all = ["consumer", "from", "salvage"])]
    pub(crate) last: Option<u64>,
    /// Print only the records with this key. The command reads all records to find them, or with
    /// --last as many of the newest ones as it needs.
    #[arg(long, value_name = "TEXT", requires = "streams")]
    pub(crate) key: Option<String>,
    /// Start at the committed offset of this consumer. Reading does not commit: see `stream
    /// commit`.
    #[arg(long, value_name = "NAME", requires = "stream", conflicts_with_all = ["from", "since"])]
    pub(crate) consumer: Option<String>,
    /// First record to print: an offset with --stream, otherwise an LSN. The number of the next
    /// record to be appended is also valid. [default: the oldest record]
    #[arg(long, value_name = "NUMBER", value_parser = parse_lsn)]
    pub(crate) from: Option<Lsn>,
    /// Stop before this record: an offset with --stream, otherwise an LSN. [default: the end]
    #[arg(long, value_name = "NUMBER", value_parser = parse_lsn)]
    pub(crate) to: Option<Lsn>,
    /// Print the records that were appended at or after this time, for example 14:03, "2h30m ago"
    /// or 2026-12-22T14:03:00Z. A time without a zone is local time. With --from, the later start
    /// applies. [default: the oldest record]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub(crate) since: Option<Moment>,
    /// Print only the records that were appended before this time. With --to, the earlier end
    /// applies. With --follow and a future time, the command exits when the first later record
    /// arrives. [default: the end]
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub(crate) until: Option<Moment>,
    /// Maximum number of records to print. [default: no limit]
    #[arg(long, value_name = "RECORDS")]
    pub(crate) count: Option<u64>,
    /// Output format.
    #[arg(long, value_enum, default_value_t = RecordFormat::Raw)]
    pub(crate) format: RecordFormat,
    /// Read consistency. With --server, only for the whole log. [default: committed]
    #[arg(long, value_parser = one_of(VISIBILITIES), conflicts_with = "salvage")]
    pub(crate) visibility: Option<Visibility>,
    /// Wait until the server has every record below this LSN. Use it to read your own writes from
    /// another server. Only with --server, and not with --stream.
    #[arg(long, value_name = "LSN", value_parser = parse_lsn)]
    pub(crate) min_lsn: Option<Lsn>,
    /// At the end, wait for new records, like `tail -f`.
    #[arg(long)]
    pub(crate) follow: bool,
    /// Stop or wait before the first record in an open Kafka transaction, like `read_committed`.
    /// --stable=false also prints records that may be aborted later. Only with --stream, --topic or
    /// --prefix.
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1,
          require_equals = true, default_value_t = true, default_missing_value = "true",
          hide_possible_values = true, requires = "streams", conflicts_with = "salvage")]
    pub(crate) stable: bool,
    /// Expected ID of the log, as shown by `status --verbose`. The exit code is 1 if the log was
    /// recreated, so that its LSNs refer to other records. Only with --server.
    #[arg(long, value_name = "ID", value_parser = parse_log_id)]
    pub(crate) log_id: Option<u128>,
    /// Skip and report corrupt records, and records that a repair has marked as lost. The exit code
    /// is 1 if any were skipped. Uncommitted records are printed too. Only with --dir. With
    /// --stream, no server may have the log open.
    #[arg(long, conflicts_with_all = ["follow", "consumer"])]
    pub(crate) salvage: bool,
}

/// Process streams as a work queue: run a command for each batch.
///
/// Workers with the same --consumer form a consumer group, on any number of machines. Each batch
/// goes to one worker, which runs COMMAND with the records on its standard input. A batch has
/// records of one stream. The worker renews its claim on them while COMMAND runs.
///
/// If COMMAND exits with code 0, the worker commits the consumer offset, atomically with the output
/// for --results. Otherwise the records are retried one at a time, after a backoff. So results are
/// committed exactly once, and processing is at-least-once.
///
/// A batch of several records is committed only as far as COMMAND has read it. The unread records
/// come again one at a time, which counts as no attempt.
///
/// A run also fails if its process group receives a signal, or if it uses the terminal. If the
/// worker dies, the process group is killed. A record that contains a newline fails, unless
/// --format is json or --count is 1.
///
/// COMMAND gets two environment variables: WORK_STREAM is the name of the stream, and WORK_ATTEMPT
/// is the delivery count of the first record.
///
/// On SIGTERM or SIGINT, the worker exits after the current run. A second signal aborts that run,
/// and releases its records to other workers.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, after_help = examples::WORK, mut_args(require_servers))]
pub(crate) struct WorkArgs {
    #[command(flatten)]
    pub(crate) cluster: Cluster,
    #[command(flatten)]
    pub(crate) log: WhichLog,
    /// Name of the consumer group. A new group starts at the oldest records.
    #[arg(long, value_name = "NAME")]
    pub(crate) consumer: String,
    /// Process all streams whose names start with this prefix.
    #[arg(long, value_name = "PREFIX", required_unless_present_any = ["stream", "topic"])]
    pub(crate) prefix: Option<String>,
    /// Process this stream. A topic with several partitions needs --topic.
    #[arg(long, value_name = "NAME", conflicts_with = "prefix")]
    pub(crate) stream: Option<String>,
    /// Process all partitions of this topic, also those that are added later.
    #[arg(long, value_name = "NAME", value_parser = parse_topic,
          conflicts_with_all = ["prefix", "stream"])]
    pub(crate) topic: Option<String>,
    /// Process only this partition of --topic. [default: all]
    #[arg(long, value_name = "N", requires = "topic", conflicts_with_all = ["prefix", "stream"],
          value_parser = value_parser!(i32).range(0..1000))]
    pub(crate) partition: Option<i32>,
    /// Maximum number of records for one run.
    #[arg(long, value_name = "RECORDS", default_value_t = 1000,
          value_parser = value_parser!(u64).range(1..=1000))]
    pub(crate) count: u64,
    /// Append each output line of the command to this stream, which is created if it is missing.
    /// The output of a failed run is discarded. [default: standard output]
    #[arg(long, value_name = "NAME")]
    pub(crate) results: Option<String>,
    /// Dead-letter stream for records that have failed --attempts times. The stream origins/NAME
    /// gets the source stream and offset of each. Without this flag, a record is retried forever,
    /// and blocks the later records of its stream.
    #[arg(long, value_name = "NAME")]
    pub(crate) failed: Option<String>,
    /// Number of failed attempts after which a record goes to the dead-letter stream. In at least
    /// one attempt, the record is processed alone.
    #[arg(long, value_name = "RUNS", default_value_t = 3, requires = "failed",
          value_parser = value_parser!(u32).range(1..))]
    pub(crate) attempts: u32,
    /// Time limit for one run. After it, the command is terminated, and the attempt counts as
    /// failed.
    #[arg(long, value_name = "SECONDS", default_value = "3600",
          value_parser = seconds(1..=u64::MAX / 1000))]
    pub(crate) timeout: u64,
    /// Exit when there is no work left. Exit with 1 if records are left: because a run has failed,
    /// or because other workers still hold them after this one has waited for 32 s. Fail if no
    /// server is available for 30 s.
    #[arg(long)]
    pub(crate) once: bool,
    /// Format in which the command receives the records. `json` includes the offset as `sequence`.
    #[arg(long, value_enum, default_value_t = RecordFormat::Raw)]
    pub(crate) format: RecordFormat,
    /// Command to run, with its arguments.
    #[arg(value_name = "COMMAND", last = true, required = true)]
    pub(crate) command: Vec<String>,
}

/// Measure the throughput and latency of appends.
///
/// Appends random records, and starts to measure after a warm-up of 0.5 s. Latency is the time from
/// the call to the acknowledgement. 1 MB is 10^6 bytes of records.
///
/// With --dir, the command first fills the log up to --retain-bytes (for at most 10 s), and deletes
/// old segments while it measures. So it measures recycled segments, as in a long-running log, and
/// does not fill the disk. The log stays in the directory. If the log has other records, nothing is
/// deleted unless you specify --retain-bytes.
///
/// With --server, the records stay in the log of the servers.
#[derive(Debug, ClapArgs)]
#[command(verbatim_doc_comment, after_help = examples::BENCH)]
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
    /// Delete the oldest segments while the log is larger than this, including records that `bench`
    /// did not write. Only with --dir. [default: 256 MiB, or no limit if the log has other records]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) retain_bytes: Option<u64>,
    /// Size of new segment files, 64 KiB to 4 GiB. Only with --dir.
    /// [default: 1 MiB at first, doubling to 64 MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, env = "CAIRNLOG_SEGMENT_BYTES")]
    pub(crate) segment_bytes: Option<u64>,
    #[command(flatten)]
    pub(crate) driver: BackendArgs,
}
