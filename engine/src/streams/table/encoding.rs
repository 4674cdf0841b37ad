//! The encoding of the table in a checkpoint. Layout: FORMAT.md, "Streams".
//!
//! The table is written in steps, between which it can change: a stream that changes before its
//! turn is kept as it was.
//!
//! Invariant E1: decoding never panics, and allocates at most a small multiple of the input. test
//! `any_bytes`

use std::collections::{HashMap, VecDeque};
use std::io::{self, BufRead, Read};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::consumers::Positions;
use super::stream::More;
use super::{STREAMS_MAX, Stream, StreamTable};
use crate::Lsn;
use crate::format::COUNT_MAX;
use crate::format::bytes::to_u32;
use crate::format::consumer::is_name;
use crate::format::layout::{Decoder, Layout, put};
use crate::streams::logs::KnownLogs;

/// The last byte is the version.
const MAGIC: [u8; 8] = *b"CLstrm\0\x01";
/// What a stream has before its name: its id and sequence numbers, its LSNs, its length and date,
/// whether it is closed, and the lengths of its name and of what most streams do not have.
type Fixed = ((Lsn, u64, u64), (Lsn, Lsn), (u64, u64), bool, (u16, u32));
/// That, the name, and what most streams do not have.
type Stored = (Fixed, Vec<u8>, Vec<u8>);
const FIXED_BYTES: usize = <Fixed as Layout>::BYTES_MIN;
/// Longest part that is JSON. The names of deleted streams take the most.
const JSON_BYTES_MAX: u32 = 8 << 20;

/// A table that is being saved.
#[derive(Debug)]
pub(super) struct Saving {
    pub(super) lsn: Lsn,
    rest: Rest,
    /// The next slot, and the number of them when saving began.
    next: u32,
    slots: u32,
    /// Streams that have changed since, as they were.
    before: HashMap<u32, Stream>,
}

impl Saving {
    /// Keeps a stream that is about to change.
    pub(super) fn keep(&mut self, slot: u32, stream: &Stream) {
        if (self.next..self.slots).contains(&slot) {
            self.before.entry(slot).or_insert_with(|| stream.clone());
        }
    }
}

/// The name of a deleted stream, for a better error. Stored as the pair of its first two fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(String, bool)", into = "(String, bool)")]
pub(super) struct DeletedName {
    pub(super) name: String,
    pub(super) is_expired: bool,
    /// The record that deleted the stream. For a name from a checkpoint: its last record, which
    /// is in the same segment.
    pub(super) lsn: Lsn,
}

impl From<(String, bool)> for DeletedName {
    fn from((name, is_expired): (String, bool)) -> DeletedName {
        DeletedName { name, is_expired, lsn: Lsn::NONE }
    }
}

impl From<DeletedName> for (String, bool) {
    fn from(deleted: DeletedName) -> (String, bool) {
        (deleted.name, deleted.is_expired)
    }
}

/// What a table has besides its streams.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rest {
    /// The newest deleted streams, oldest first.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub(super) deleted: VecDeque<DeletedName>,
    /// The consumers of the whole log.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) consumers: Positions,
    /// Streams expire while the log is in this line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) expiring: Option<String>,
    /// Operations in these records were lost, and no operator has accepted that: the first one, and
    /// the one after the last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lost: Option<(Lsn, Lsn)>,
    /// `None` if there is only log 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::streams) logs: Option<KnownLogs>,
}

impl StreamTable {
    /// Begins to save the table as it is now, and returns its LSN.
    pub(crate) fn begin_saving(&mut self) -> Lsn {
        let lsn = self.end_lsn;
        let slots = u32::try_from(self.streams.len()).unwrap_or(u32::MAX);
        let rest = self.rest.clone();
        self.saving = Some(Saving { lsn, rest, next: 0, slots, before: HashMap::new() });
        lsn
    }

    /// The first part of the table that is being saved. `None` if its records have left the log.
    ///
    /// `segment_lsn` is the start of the segment with the LSN of the table. Names that were
    /// deleted before it are left out, because the checkpoint outlives their segments.
    pub(crate) fn save_head(&mut self, segment_lsn: Lsn) -> Option<Vec<u8>> {
        let saving = self.saving.as_mut()?;
        saving.rest.deleted.retain(|deleted| deleted.lsn >= segment_lsn);
        let rest = to_json(&saving.rest);
        let mut out = MAGIC.to_vec();
        put(&(saving.lsn, to_u32(rest.len())), &mut out);
        out.extend_from_slice(&rest);
        Some(out)
    }

    /// Saves the table in one step; see [`StreamTable::save_head`].
    pub(crate) fn into_saved(mut self, segment_lsn: Lsn) -> Vec<u8> {
        self.begin_saving();
        let head = self.save_head(segment_lsn).expect("saving has just begun");
        let (mut saved, _) = self.save_some(u32::MAX).expect("saving has just begun");
        saved.splice(..0, head);
        saved
    }

    /// The next part, of up to `streams_max` streams, and whether it is the last one. `None` if the
    /// records of the table have left the log.
    pub(crate) fn save_some(&mut self, streams_max: u32) -> Option<(Vec<u8>, bool)> {
        let saving = self.saving.as_mut()?;
        let mut out = Vec::new();
        let end = saving.slots.min(saving.next.saturating_add(streams_max));
        for slot in saving.next..end {
            let before = saving.before.remove(&slot);
            let stream = before.as_ref().unwrap_or(&self.streams[slot as usize]);
            if !stream.is_deleted {
                put_stream(&mut out, stream);
            }
        }
        saving.next = end;
        let is_last = end == saving.slots;
        if is_last {
            out.extend_from_slice(&0_u64.to_le_bytes());
            self.saving = None;
        }
        Some((out, is_last))
    }

    /// Ends saving before its end.
    pub(crate) fn stop_saving(&mut self) {
        self.saving = None;
    }

    /// Reads a table. `None` if the bytes are the state of another program.
    ///
    /// # Errors
    /// Those of `input`, and `InvalidData` if the table is damaged or of a newer version.
    pub(crate) fn read(input: &mut dyn Read) -> io::Result<Option<StreamTable>> {
        StreamTable::read_with(input, StreamTable::restore)
    }

    /// The first LSN that a saved table needs in a log that begins at `first_lsn`, without keeping
    /// its streams. 0 if it lacks operations that were lost.
    ///
    /// # Errors
    /// As for [`StreamTable::read`].
    pub(crate) fn needed_lsn(input: &mut dyn Read, first_lsn: Lsn) -> io::Result<Lsn> {
        let mut needed = Lsn::MAX;
        let table = StreamTable::read_with(input, |_, stream| {
            needed = needed.min(stream.needed_from(first_lsn).unwrap_or(Lsn::MAX));
            Ok(())
        })?;
        let table = table.filter(|table| table.check_complete().is_ok());
        Ok(table.map_or(Lsn::NONE, |table| needed.min(table.first_needed_lsn())))
    }

    /// Whether `input` begins with a table that has names of deleted streams.
    ///
    /// # Errors
    /// As for [`StreamTable::read`].
    pub(crate) fn has_deleted_names(input: &mut dyn Read) -> io::Result<bool> {
        let table = StreamTable::read_with(input, |_, _| Ok(()))?;
        Ok(table.is_some_and(|table| !table.rest.deleted.is_empty()))
    }

    /// Reads a table, and passes its streams on.
    fn read_with(
        input: &mut dyn Read,
        mut take: impl FnMut(&mut StreamTable, Stream) -> io::Result<()>,
    ) -> io::Result<Option<StreamTable>> {
        let mut magic = [0; 8];
        match input.read_exact(&mut magic) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        if magic != MAGIC {
            return if magic[..7] == MAGIC[..7] {
                Err(invalid("a newer version"))
            } else {
                Ok(None)
            };
        }
        let (end_lsn, rest) = head(input)?;
        let mut table = StreamTable::new(end_lsn);
        table.rest = of_json(&rest)?;
        for deleted in &mut table.rest.deleted {
            deleted.lsn = Lsn::new(end_lsn.get() - 1);
        }
        while let Some((fixed, name, more)) = next_stream(input)? {
            let ((id, first_sequence, next_sequence), (first_lsn, last_lsn), ..) = fixed;
            let (_, _, (bytes, created_ms), is_closed, _) = fixed;
            let name = std::str::from_utf8(&name).map_err(|_| invalid("a name that is no text"))?;
            let more: Option<Box<More>> =
                if more.is_empty() { None } else { Some(of_json(&more)?) };
            let mut stream = Stream {
                id,
                name: Arc::from(name),
                first_sequence,
                next_sequence,
                first_lsn,
                last_lsn,
                bytes,
                created_ms,
                deadline_lsn: id,
                is_closed,
                is_deleted: false,
                consumers: Positions::default(),
                more,
            };
            stream.consumers = stream.change_more(|more| std::mem::take(&mut more.consumers));
            take(&mut table, stream)?;
        }
        Ok(Some(table))
    }

    /// Passes over a table, if `input` begins with one.
    ///
    /// # Errors
    /// As for [`StreamTable::read`].
    pub(crate) fn skip(input: &mut dyn BufRead) -> io::Result<()> {
        if input.fill_buf()?.starts_with(&MAGIC[..7]) {
            exactly(input, to_u32(MAGIC.len()))?;
            head(input)?;
            while next_stream(input)?.is_some() {}
        }
        Ok(())
    }

    fn restore(&mut self, mut stream: Stream) -> io::Result<()> {
        stream.consumers.share(&mut self.consumer_names);
        let last = self.streams.last().map_or(Lsn::NONE, |last| last.id);
        let is_possible = last < stream.id
            && stream.id < self.end_lsn
            && is_lsn(stream.first_lsn)
            && stream.last_lsn < self.end_lsn
            && stream.first_sequence <= stream.next_sequence
            && self.streams.len() < STREAMS_MAX
            && is_name(&stream.name);
        let slot = u32::try_from(self.streams.len()).unwrap_or(u32::MAX);
        if !is_possible || self.by_name.insert(Arc::clone(&stream.name), slot).is_some() {
            return Err(invalid("an impossible stream"));
        }
        self.names.insert(Arc::clone(&stream.name), slot);
        self.count_branch(&stream);
        self.streams.push(stream);
        Ok(())
    }
}

fn put_stream(out: &mut Vec<u8>, stream: &Stream) {
    let Stream { id, first_sequence, next_sequence, first_lsn, last_lsn, .. } = *stream;
    let name_bytes = u16::try_from(stream.name.len()).expect("a name has at most 1024 bytes");
    let more = stream.more.as_deref().cloned().unwrap_or_default();
    let more = More { consumers: stream.consumers.clone(), ..more };
    let more = if more == More::default() { Vec::new() } else { to_json(&more) };
    let fixed: Fixed = (
        (id, first_sequence, next_sequence),
        (first_lsn, last_lsn),
        (stream.bytes, stream.created_ms),
        stream.is_closed,
        (name_bytes, to_u32(more.len())),
    );
    put(&fixed, out);
    out.extend_from_slice(stream.name.as_bytes());
    out.extend_from_slice(&more);
}

/// The LSN of a table, and what it has besides its streams.
fn head(input: &mut dyn Read) -> io::Result<(Lsn, Vec<u8>)> {
    let mut head = [0; 12];
    input.read_exact(&mut head)?;
    let (end_lsn, rest_bytes) = Decoder::new(&head).take()?;
    if !is_lsn(end_lsn) {
        return Err(invalid("an LSN"));
    }
    Ok((end_lsn, exactly(input, rest_bytes)?))
}

/// The next stream; `None` after the last one.
fn next_stream(input: &mut dyn Read) -> io::Result<Option<Stored>> {
    let mut fixed = [0; FIXED_BYTES];
    input.read_exact(&mut fixed[..8])?;
    if fixed[..8] == [0; 8] {
        return Ok(None);
    }
    input.read_exact(&mut fixed[8..])?;
    let fixed: Fixed = Decoder::new(&fixed).take()?;
    let (name_bytes, more_bytes) = fixed.4;
    Ok(Some((fixed, exactly(input, name_bytes.into())?, exactly(input, more_bytes)?)))
}

fn is_lsn(lsn: Lsn) -> bool {
    (1..COUNT_MAX).contains(&lsn.get())
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("it has only texts and numbers")
}

fn of_json<T: for<'a> Deserialize<'a>>(json: &[u8]) -> io::Result<T> {
    serde_json::from_slice(json).map_err(|error| invalid(&error.to_string()))
}

/// Reads this many bytes, and allocates only for those that are there.
fn exactly(input: &mut dyn Read, count: u32) -> io::Result<Vec<u8>> {
    if count > JSON_BYTES_MAX {
        return Err(invalid("a length"));
    }
    let mut content = Vec::new();
    input.take(count.into()).read_to_end(&mut content)?;
    if to_u32(content.len()) == count {
        Ok(content)
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the table of streams has {what}"))
}
