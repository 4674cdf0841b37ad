//! Load on Redis, in its protocol RESP.
//!
//! All connections are tasks of one thread, to use little CPU. An append is one write, and one or
//! two reads.
//!
//! An unexpected response ends the load with an error. So does a missing one, after 30 s. WAIT has
//! no timeout, because it would cost Redis a timer for each append.

use std::io::Write;
use std::time::{Duration, Instant};

use cairnlog_benches::Result;
use cairnlog_benches::latency::{Latencies, Recorder};
use cairnlog_benches::load::{Outcome, SAMPLES_MAX};
use cairnlog_benches::report::Figures;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::target::WARM_UP;

/// The key of the stream.
pub(crate) const STREAM: &str = "log";

const RESPONSE_BYTES_MAX: usize = 512;
/// The longest wait for responses at the end of a load.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(30);

/// The command that follows each XADD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// No command.
    Nothing,
    /// `WAIT 1 0`: a replica has confirmed the record.
    Confirmed,
    /// `WAITAOF 1 1 0`: the primary and a replica have synced the record.
    Synced,
}

/// Appends for `duration` after the warm-up, one at a time on each connection.
pub(crate) fn drive(
    port: u16,
    connections: usize,
    wait: Wait,
    record: &[u8],
    duration: Duration,
) -> Result<Figures> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let append = append_of(record, wait)?;
    let deadline = WARM_UP + duration + RESPONSE_TIME_MAX;
    let connections = runtime.block_on(async {
        let all = run_all(port, connections, wait, &append, duration);
        tokio::time::timeout(deadline, all).await.map_err(|_| "Redis does not respond")?
    })?;
    let appends = connections.iter().map(|connection| connection.appends).sum();
    let recorders = connections.into_iter().map(|connection| connection.recorder).collect();
    let latencies = Latencies::merge(recorders);
    Ok(Outcome { appends, elapsed: duration, latencies }.figures())
}

async fn run_all(
    port: u16,
    connections: usize,
    wait: Wait,
    append: &[u8],
    duration: Duration,
) -> Result<Vec<Connection>> {
    let mut streams = Vec::new();
    for _ in 0..connections {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        streams.push(stream);
    }
    let measured_from = Instant::now() + WARM_UP;
    let measured_until = measured_from + duration;
    let start = |stream| {
        let recorder = Recorder::new(SAMPLES_MAX / connections);
        let connection = Connection { measured_from, measured_until, recorder, appends: 0 };
        tokio::spawn(connection.run(stream, append.to_vec(), wait))
    };
    let tasks: Vec<JoinHandle<Result<Connection>>> = streams.into_iter().map(start).collect();
    let mut finished = Vec::new();
    for task in tasks {
        finished.push(task.await??);
    }
    Ok(finished)
}

/// One connection. An append counts if its response arrives between `measured_from` and
/// `measured_until`.
struct Connection {
    measured_from: Instant,
    measured_until: Instant,
    recorder: Recorder,
    appends: u64,
}

impl Connection {
    async fn run(mut self, mut stream: TcpStream, append: Vec<u8>, wait: Wait) -> Result<Self> {
        let mut response = Vec::with_capacity(RESPONSE_BYTES_MAX);
        let mut started = Instant::now();
        while started < self.measured_until {
            stream.write_all(&append).await?;
            response.clear();
            while !is_acknowledged(&response, wait)? {
                if response.len() >= RESPONSE_BYTES_MAX {
                    return Err("the response of Redis is too long".into());
                }
                if stream.read_buf(&mut response).await? == 0 {
                    return Err("Redis closed a connection".into());
                }
            }
            let ended = Instant::now();
            if (self.measured_from..self.measured_until).contains(&ended) {
                self.appends += 1;
                self.recorder.record((ended - started).as_nanos());
            }
            started = ended;
        }
        Ok(self)
    }
}

/// Encodes XADD, and the command that waits.
fn append_of(record: &[u8], wait: Wait) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    write!(bytes, "*5\r\n$4\r\nXADD\r\n${}\r\n{STREAM}\r\n$1\r\n*\r\n", STREAM.len())?;
    write!(bytes, "$1\r\nd\r\n${}\r\n", record.len())?;
    bytes.extend_from_slice(record);
    bytes.extend_from_slice(b"\r\n");
    let command = match wait {
        Wait::Nothing => "",
        Wait::Confirmed => "*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n",
        Wait::Synced => "*4\r\n$7\r\nWAITAOF\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\n0\r\n",
    };
    bytes.extend_from_slice(command.as_bytes());
    Ok(bytes)
}

/// Whether `response` is complete: the id of the entry, such as `$15\r\n1700000000000-0\r\n`, and
/// for a quorum the number of replicas that have it, such as `:1\r\n`.
fn is_acknowledged(response: &[u8], wait: Wait) -> Result<bool> {
    let Some((head, rest)) = line_of(response) else { return Ok(false) };
    if !head.starts_with(b"$") {
        return Err(format!("unexpected response of Redis: {}", head.escape_ascii()).into());
    }
    let Some((_id, rest)) = line_of(rest) else { return Ok(false) };
    let expected: &[&str] = match wait {
        Wait::Nothing => &[""],
        Wait::Confirmed => &[":1\r\n", ":2\r\n"],
        // The first number counts the primary.
        Wait::Synced => &["*2\r\n:1\r\n:1\r\n", "*2\r\n:1\r\n:2\r\n"],
    };
    match expected.iter().find(|whole| whole.as_bytes().starts_with(rest)) {
        Some(whole) => Ok(whole.len() == rest.len()),
        None => Err(format!("unexpected response of Redis: {}", rest.escape_ascii()).into()),
    }
}

/// Splits off the first complete line.
fn line_of(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    Some((&bytes[..end], &bytes[end + 2..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_response_is_no_acknowledgement() {
        let whole = b"$15\r\n1700000000000-0\r\n:1\r\n";
        for end in 0..whole.len() {
            let is_there = is_acknowledged(&whole[..end], Wait::Confirmed);
            assert!(!is_there.expect("no error"), "{end}");
        }
        assert!(is_acknowledged(whole, Wait::Confirmed).expect("no error"));
        assert!(is_acknowledged(&whole[..whole.len() - 4], Wait::Nothing).expect("no error"));
    }

    #[test]
    fn an_unexpected_response_is_an_error() {
        for response in [
            &b"-ERR no\r\n"[..],
            b"$15\r\n1700000000000-0\r\n:0\r\n",
            b"$15\r\n1700000000000-0\r\n-ERR no\r\n",
            b"$15\r\n1700000000000-0\r\n:1\r\n:1\r\n",
        ] {
            assert!(
                is_acknowledged(response, Wait::Confirmed).is_err(),
                "{}",
                response.escape_ascii()
            );
        }
        assert!(is_acknowledged(b"$1\r\n1\r\n:1\r\n", Wait::Nothing).is_err());
    }

    #[test]
    fn waitaof_needs_the_primary_and_a_replica() {
        let whole = b"$1\r\n1\r\n*2\r\n:1\r\n:2\r\n";
        for end in 0..=whole.len() {
            let is_there = is_acknowledged(&whole[..end], Wait::Synced).expect("no error");
            assert_eq!(is_there, end == whole.len());
        }
        assert!(is_acknowledged(b"$1\r\n1\r\n*2\r\n:0\r\n:2\r\n", Wait::Synced).is_err());
        assert!(is_acknowledged(b"$1\r\n1\r\n*2\r\n:1\r\n:0\r\n", Wait::Synced).is_err());
    }

    #[test]
    fn commands_are_encoded() {
        let bytes = append_of(b"ab", Wait::Confirmed).expect("a vector takes all");
        let expected = "*5\r\n$4\r\nXADD\r\n$3\r\nlog\r\n$1\r\n*\r\n$1\r\nd\r\n$2\r\nab\r\n\
                        *3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
        assert_eq!(String::from_utf8(bytes).expect("text"), expected);
    }
}
