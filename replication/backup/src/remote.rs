//! Both sides of a backup over the network: [`serve_copy_request`] serves requests, and
//! [`log_source`] sends them. Any replica can serve any request, because all replicas hold the
//! same bytes.
//!
//! The log is transferred as raw batches and segment headers.

use std::collections::VecDeque;
use std::io::{self, Chain, Cursor, Read};

use bytes::Bytes;
use cairnlog_client::client::handle::Client;
use cairnlog_client::wire::request::CopyPart;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::CheckpointReader;
use cairnlog_engine::replica::{Identity, LogPosition, Replica};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::manifest::{StoredStart, hex, parse_hex};
use super::source::{
    CachedRawReader, Source, SourceCheckpoint, SourceError, SourceStart, SourceState,
    server_source_state,
};

/// The size of one response. A response with batches may exceed it by one batch.
const RESPONSE_BYTES: usize = 1 << 20;
/// The maximum number of checkpoint transfers that a server keeps open.
const OPEN_TRANSFERS_MAX: usize = 4;
/// A checkpoint is sent with a header: its LSN and its time, each as a little-endian `u64`.
const CHECKPOINT_HEADER_BYTES: usize = 16;
/// In the request for the first part of a checkpoint, these LSNs select which one is sent. A server
/// has no checkpoint at either of them.
const NEWEST_CHECKPOINT: Lsn = Lsn::NONE;
const HORIZON_CHECKPOINT: Lsn = Lsn::FIRST;

/// The state of a log as JSON.
#[derive(Serialize, Deserialize)]
struct StoredState {
    log_id: String,
    lineage_id: String,
    /// `None` if the log still has its very first record, or if `is_unknown` is set.
    start: Option<StoredStart>,
    /// Whether the log starts at an unknown position.
    is_unknown: bool,
    first_lsn: u64,
    commit_lsn: u64,
    end_lsn: u64,
    complete_ms: Option<u64>,
    /// Whether the server can send a checkpoint in parts. A large checkpoint does not fit into one
    /// frame.
    #[serde(default)]
    has_parts: bool,
}

impl StoredState {
    fn of(state: &SourceState) -> StoredState {
        let start = match &state.start {
            SourceStart::Trimmed(start) => Some(StoredStart::of(start)),
            _ => None,
        };
        StoredState {
            log_id: hex(state.log_id),
            lineage_id: hex(state.lineage_id),
            start,
            is_unknown: state.start == SourceStart::Unknown,
            first_lsn: state.first_lsn.get(),
            commit_lsn: state.commit_lsn.get(),
            end_lsn: state.end_lsn.get(),
            complete_ms: state.complete_ms,
            has_parts: true,
        }
    }

    fn decode(self) -> Option<SourceState> {
        Some(SourceState {
            log_id: parse_hex(&self.log_id)?,
            lineage_id: parse_hex(&self.lineage_id)?,
            cell: None,
            start: match self.start {
                Some(start) => SourceStart::Trimmed(start.decode()?),
                None if self.is_unknown => SourceStart::Unknown,
                None => SourceStart::First,
            },
            first_lsn: Lsn::new(self.first_lsn),
            commit_lsn: Lsn::new(self.commit_lsn),
            end_lsn: Lsn::new(self.end_lsn),
            complete_ms: self.complete_ms,
        })
    }
}

/// A checkpoint that a backup copies in parts.
#[derive(Debug)]
struct SentCheckpoint {
    /// The LSN of the checkpoint.
    lsn: Lsn,
    /// The offset of the next byte.
    offset: u64,
    /// The bytes from `offset` on.
    rest: Chain<Cursor<Vec<u8>>, CheckpointReader>,
}

/// The checkpoints that backups are copying from one log, newest first.
#[derive(Debug, Default)]
pub struct SentCheckpoints(Mutex<VecDeque<SentCheckpoint>>);

/// A log that a server has open.
#[derive(Clone, Copy, Debug)]
pub struct ServedLog<'a> {
    /// The engine's replica.
    pub replica: &'a Replica,
    /// Its identity. Asking the replica for it could wait for the disk.
    pub identity: Identity,
    /// The transfers of its checkpoints that are in progress.
    pub sent_checkpoints: &'a SentCheckpoints,
}

/// Serves a request for a part of this server's log. Returns `None` if the log does not contain
/// that part. `now_ms` comes from the clock that timestamps records.
pub fn serve_copy_request(
    log: ServedLog<'_>,
    part: CopyPart,
    now_ms: u64,
) -> Result<Option<Vec<u8>>, SourceError> {
    match part {
        CopyPart::State => {
            let state = StoredState::of(&server_source_state(log, now_ms));
            let json = serde_json::to_vec(&state);
            json.map(Some).map_err(|error| SourceError::Server(error.to_string()))
        }
        CopyPart::Pieces(from) => {
            CachedRawReader::default().read(from, RESPONSE_BYTES, || log.replica.read_raw(from))
        }
        CopyPart::Checkpoint => read_checkpoint_part(log, NEWEST_CHECKPOINT, 0, u64::MAX),
        CopyPart::CheckpointPart { lsn, from } => {
            read_checkpoint_part(log, lsn, from, RESPONSE_BYTES as u64)
        }
    }
}

/// Reads up to `bytes_max` bytes of a checkpoint, starting at offset `from`. Offsets include the
/// header. `None` if there is no such checkpoint. A transfer begins with the newest checkpoint, or
/// with [`HORIZON_CHECKPOINT`].
fn read_checkpoint_part(
    log: ServedLog<'_>,
    lsn: Lsn,
    from: u64,
    bytes_max: u64,
) -> Result<Option<Vec<u8>>, SourceError> {
    let to_source_error = |error: io::Error| SourceError::Server(error.to_string());
    // Continue the open transfer that stopped at this offset, if there is one.
    let transfer = {
        let mut open_transfers = log.sent_checkpoints.0.lock();
        let found = open_transfers
            .iter()
            .position(|open| from > 0 && open.lsn == lsn && open.offset == from);
        found.and_then(|found| open_transfers.remove(found))
    };
    let (lsn, mut rest) = match transfer {
        Some(open) => (open.lsn, open.rest),
        // The transfer is no longer open, and the checkpoint may have been replaced since. The
        // client starts over.
        None if from > 0 => return Ok(None),
        None => {
            let checkpoint = if lsn == HORIZON_CHECKPOINT {
                log.replica.horizon_checkpoint()
            } else {
                let newest = log.replica.log().newest_checkpoint()?;
                newest.filter(|found| [NEWEST_CHECKPOINT, found.lsn()].contains(&lsn))
            };
            let Some(checkpoint) = checkpoint else { return Ok(None) };
            let lsn = checkpoint.lsn();
            let header = [lsn.get(), checkpoint.time_ms()].map(u64::to_le_bytes).concat();
            (lsn, Cursor::new(header).chain(checkpoint))
        }
    };
    let mut bytes = Vec::new();
    rest.by_ref().take(bytes_max).read_to_end(&mut bytes).map_err(to_source_error)?;
    if bytes.len() as u64 == bytes_max {
        // The open reader is kept for the next request: it stays readable when a newer checkpoint
        // replaces its file.
        let mut open_transfers = log.sent_checkpoints.0.lock();
        // The oldest readers are dropped first. They belong to backups that were interrupted.
        open_transfers.truncate(OPEN_TRANSFERS_MAX - 1);
        open_transfers.push_front(SentCheckpoint { lsn, offset: from + bytes_max, rest });
    }
    Ok(Some(bytes))
}

/// A source that reads the log of a client's cluster, for a [`Copier`](super::Copier). Its calls
/// block: see [`Client::log_parts`].
///
/// # Panics
/// Outside of a Tokio runtime.
#[must_use]
pub fn log_source(client: &Client) -> Box<dyn Source + Send> {
    let mut parts = client.log_parts();
    Box::new(RemoteSource::new(move |part| {
        parts.fetch(part).map_err(|error| SourceError::Server(error.to_string()))
    }))
}

/// A [`Source`] that reads a server's log through requests, independently of the transport.
struct RemoteSource<A> {
    request: A,
    has_parts: bool,
}

impl<A: FnMut(CopyPart) -> Result<Option<Bytes>, SourceError>> RemoteSource<A> {
    /// `request` fetches one part of the log from a server.
    fn new(request: A) -> RemoteSource<A> {
        RemoteSource { request, has_parts: false }
    }

    fn fetch_checkpoint(&mut self, selected: Lsn) -> Result<Option<SourceCheckpoint>, SourceError> {
        let mut bytes = Vec::new();
        let mut lsn = selected;
        loop {
            let part = if self.has_parts {
                CopyPart::CheckpointPart { lsn, from: bytes.len() as u64 }
            } else {
                CopyPart::Checkpoint
            };
            let Some(response) = (self.request)(part)? else {
                if bytes.is_empty() {
                    return Ok(None);
                }
                // The server has a newer checkpoint by now, so the transfer starts again.
                bytes = Vec::new();
                lsn = selected;
                continue;
            };

            bytes.extend_from_slice(&response);
            let (lsn_bytes, rest) = bytes.split_first_chunk::<8>().ok_or_else(invalid_response)?;
            lsn = Lsn::new(u64::from_le_bytes(*lsn_bytes));
            let is_last_part = !self.has_parts || response.len() < RESPONSE_BYTES;
            if is_last_part {
                let time_bytes = rest.first_chunk::<8>().ok_or_else(invalid_response)?;
                let time_ms = u64::from_le_bytes(*time_bytes);
                let content = Box::new(Cursor::new(bytes.split_off(CHECKPOINT_HEADER_BYTES)));
                return Ok(Some(SourceCheckpoint { lsn, time_ms, content }));
            }
        }
    }
}

fn invalid_response() -> SourceError {
    SourceError::Server("the server sent an invalid response to a backup request".to_owned())
}

impl<A: FnMut(CopyPart) -> Result<Option<Bytes>, SourceError>> Source for RemoteSource<A> {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        let json = (self.request)(CopyPart::State)?.ok_or_else(invalid_response)?;
        let state: StoredState = serde_json::from_slice(&json).map_err(|_| invalid_response())?;
        self.has_parts = state.has_parts;
        state.decode().ok_or_else(invalid_response)
    }

    fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let mut bytes = Vec::new();
        let mut at = from;
        loop {
            let Some(received) = (self.request)(CopyPart::Pieces(at))? else {
                // The server does not have this position. Return what was read so far, if anything.
                return Ok((at != from).then_some(bytes));
            };
            let end =
                super::elements::end_position(&received, at).map_err(|_| invalid_response())?;
            // `Source::read` returns batches from a single segment, so stop at a segment boundary.
            let is_next_segment = at != from && end.segment != at.segment;
            if received.is_empty() || is_next_segment {
                return Ok(Some(bytes));
            }
            bytes.extend_from_slice(&received);
            at = end;
            if bytes.len() >= bytes_max {
                return Ok(Some(bytes));
            }
        }
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        self.fetch_checkpoint(NEWEST_CHECKPOINT)
    }

    fn horizon_checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        self.fetch_checkpoint(HORIZON_CHECKPOINT)
    }
}
