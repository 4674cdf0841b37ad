//! Reads the log of a server over the network, piece by piece. Any replica can answer any request,
//! because all hold the same bytes.

use std::io::{self, Cursor, Read};

use bytes::Bytes;
use cairnlog_engine::{CheckpointReader, LogPosition, Lsn};
use serde::{Deserialize, Serialize};

use super::manifest::{StoredStart, hex};
use super::source::{
    Reading, Source, SourceCheckpoint, SourceError, SourceStart, SourceState, state_of,
};
use crate::driver::storage::Storage;
use crate::wire::request::CopyPart;

/// Bytes of one answer, and at most one batch more.
const PIECE_BYTES: usize = 1 << 20;
/// Checkpoints that are sent at the same time.
const SENT_MAX: usize = 4;
/// LSN and time before the content of a checkpoint.
const FRONT_BYTES: usize = 16;

/// The state of a log as JSON.
#[derive(Serialize, Deserialize)]
struct StoredState {
    log_id: String,
    lineage_id: String,
    /// Missing for a log with its first record.
    start: Option<StoredStart>,
    /// Whether the log starts at an unknown place.
    is_unknown: bool,
    first_lsn: u64,
    commit_lsn: u64,
    end_lsn: u64,
    complete_ms: Option<u64>,
    /// Whether the server sends parts of a checkpoint: a long one does not fit into a frame.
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
            log_id: u128::from_str_radix(&self.log_id, 16).ok()?,
            lineage_id: u128::from_str_radix(&self.lineage_id, 16).ok()?,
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

/// A part of a server's log; `None` if the log does not have it. `now_ms` is the time of the clock
/// that dates records.
pub(crate) fn part_of(
    storage: &Storage,
    part: CopyPart,
    now_ms: u64,
) -> Result<Option<Vec<u8>>, SourceError> {
    match part {
        CopyPart::State => {
            let state = StoredState::of(&state_of(storage, now_ms));
            let text = serde_json::to_vec(&state);
            text.map(Some).map_err(|error| SourceError::Server(error.to_string()))
        }
        CopyPart::Pieces(from) => {
            Reading::default().read(from, PIECE_BYTES, || storage.replica().read_raw(from))
        }
        CopyPart::Checkpoint => checkpoint_bytes(storage, (Lsn::NONE, 0), u64::MAX),
        CopyPart::CheckpointPart { lsn, from } => {
            checkpoint_bytes(storage, (lsn, from), PIECE_BYTES as u64)
        }
    }
}

/// The newest checkpoint behind its LSN and time, from this byte on. `None` if there is none, or
/// another one than that of `lsn`.
fn checkpoint_bytes(
    storage: &Storage,
    (lsn, from): (Lsn, u64),
    most: u64,
) -> Result<Option<Vec<u8>>, SourceError> {
    let failed = |error: io::Error| SourceError::Server(error.to_string());
    let kept = {
        let mut sent = storage.sent_checkpoints.lock();
        let found = sent.iter().position(|(of, at, _)| from > 0 && (*of, *at) == (lsn, from));
        found.and_then(|found| sent.remove(found))
    };
    let (lsn, mut rest) = match kept {
        Some((lsn, _, rest)) => (lsn, rest),
        // Another checkpoint may have replaced the one at this LSN. The client starts again.
        None if from > 0 => return Ok(None),
        None => {
            let newest = storage.replica().log().newest_checkpoint()?;
            let is_wanted = |found: &CheckpointReader| [Lsn::NONE, found.lsn()].contains(&lsn);
            let Some(checkpoint) = newest.filter(is_wanted) else { return Ok(None) };
            let lsn = checkpoint.lsn();
            let front = [lsn.get(), checkpoint.time_ms()].map(u64::to_le_bytes).concat();
            (lsn, Cursor::new(front).chain(checkpoint))
        }
    };
    let mut bytes = Vec::new();
    rest.by_ref().take(most).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 == most {
        // It stays readable when a newer one replaces it.
        let mut sent = storage.sent_checkpoints.lock();
        // Those of backups that were broken off go first.
        sent.truncate(SENT_MAX - 1);
        sent.push_front((lsn, from + most, rest));
    }
    Ok(Some(bytes))
}

/// The log of a server, over any connection.
pub(crate) struct RemoteSource<A> {
    ask: A,
    has_parts: bool,
}

impl<A: FnMut(CopyPart) -> Result<Option<Bytes>, SourceError>> RemoteSource<A> {
    /// `ask` asks a server for a part of its log.
    pub(crate) fn new(ask: A) -> RemoteSource<A> {
        RemoteSource { ask, has_parts: false }
    }
}

fn invalid() -> SourceError {
    SourceError::Server("the server gave an invalid answer".to_owned())
}

impl<A: FnMut(CopyPart) -> Result<Option<Bytes>, SourceError>> Source for RemoteSource<A> {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        let text = (self.ask)(CopyPart::State)?.ok_or_else(invalid)?;
        let state: StoredState = serde_json::from_slice(&text).map_err(|_| invalid())?;
        self.has_parts = state.has_parts;
        state.decode().ok_or_else(invalid)
    }

    fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let mut bytes = Vec::new();
        let mut at = from;
        loop {
            let Some(piece) = (self.ask)(CopyPart::Pieces(at))? else {
                return Ok((at != from).then_some(bytes));
            };
            let end = super::pieces::end_of(&piece, at).map_err(|_| invalid())?;
            // An object holds batches of one segment.
            let is_next = at != from && end.segment != at.segment;
            if piece.is_empty() || is_next {
                return Ok(Some(bytes));
            }
            bytes.extend_from_slice(&piece);
            at = end;
            if bytes.len() >= bytes_max {
                return Ok(Some(bytes));
            }
        }
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        let mut bytes = Vec::new();
        let mut lsn = Lsn::NONE;
        loop {
            let part = match self.has_parts {
                true => CopyPart::CheckpointPart { lsn, from: bytes.len() as u64 },
                false => CopyPart::Checkpoint,
            };
            match (self.ask)(part)? {
                Some(more) => {
                    bytes.extend_from_slice(&more);
                    let (front, rest) = bytes.split_first_chunk::<8>().ok_or_else(invalid)?;
                    lsn = Lsn::new(u64::from_le_bytes(*front));
                    if !self.has_parts || more.len() < PIECE_BYTES {
                        let (time_ms, _) = rest.split_first_chunk::<8>().ok_or_else(invalid)?;
                        let time_ms = u64::from_le_bytes(*time_ms);
                        let content = Box::new(Cursor::new(bytes.split_off(FRONT_BYTES)));
                        return Ok(Some(SourceCheckpoint { lsn, time_ms, content }));
                    }
                }
                None if bytes.is_empty() => return Ok(None),
                // The server has a newer one by now.
                None => (bytes, lsn) = (Vec::new(), Lsn::NONE),
            }
        }
    }
}
