//! The manifest of a backup: the one object that says which others there are.
//!
//! Format: one line of JSON, and a line with the first half of its BLAKE3 hash. The copied log is a
//! chain of *objects*, each a run of whole batches from one segment, as on disk. A *span* is a part
//! of the log without gaps. There is more than one if the log deleted records before they were
//! copied.
//!
//! An object may be compressed: it then begins with `CLpk`. Its name, its length and its digest
//! here are those of its content.
//!
//! Invariants
//!  M1. Whatever the bytes are, decoding gives an error or a manifest whose objects continue each
//!      other.
//!                                                                test
//!                                                                `a_damaged_manifest_is_refused`
//!  M2. The name of an object follows from its place in the log and its last checksum, so that a
//!      node that continues the work of another one writes the same bytes under the same name.

use cairnlog_engine::format::batch::EpochStart;
use cairnlog_engine::{Epoch, EpochEntry, LogPosition, LogStart, Lsn};
use serde::{Deserialize, Serialize};

/// The name of the manifest.
pub(super) const MANIFEST: &str = "manifest.json";
/// An older copy, for the case that the manifest is damaged.
pub(super) const MANIFEST_COPY: &str = "manifest-copy.json";
/// The newest version of the format that this build reads: objects may be compressed.
pub(super) const FORMAT: u32 = 2;
/// Length of a digest in the manifest, in hexadecimal digits.
const DIGEST_DIGITS: usize = 32;

/// What a backup holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The id of the log.
    pub log_id: u128,
    /// The lineage of the log.
    pub lineage_id: u128,
    /// The durable cell of an embedder's log. `None` for the log of a server.
    pub cell: Option<Vec<u8>>,
    /// The backup has every record that is dated before this time, in milliseconds since 1970; 0
    /// without records.
    pub complete_ms: u64,
    /// The copied parts of the log, oldest first.
    pub spans: Vec<Span>,
    /// Objects that are not needed any more, and since when. They are deleted later, because a
    /// restore may be reading them.
    pub removed: Vec<(String, u64)>,
}

/// A part of the log without gaps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// Where it starts; `None` for the start of the log.
    pub start: Option<LogStart>,
    /// The log's batches.
    pub objects: Vec<Object>,
    /// Checkpoints of the log, oldest first.
    pub checkpoints: Vec<Checkpoint>,
    /// The epochs that start in it.
    pub epochs: Vec<EpochEntry>,
}

/// A run of whole batches of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The end of the batch before it.
    pub start: LogPosition,
    /// The end of its last batch.
    pub end: LogPosition,
    /// Time of its last batch, in milliseconds since 1970.
    pub last_ms: u64,
    /// Its length.
    pub bytes: u64,
    /// The first half of its BLAKE3 hash, in hexadecimal digits.
    pub digest: String,
}

/// A state of the log's embedder: for a server, the table of its producers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The state contains every record below this LSN.
    pub lsn: u64,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The oldest record that the log kept when the checkpoint was copied.
    pub first_lsn: u64,
    /// Length and digest of its parts.
    pub parts: Vec<(u64, String)>,
}

/// Why a manifest was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// Its bytes do not match its checksum, or contradict each other.
    #[error("the manifest is damaged: {0}")]
    Damaged(&'static str),
    /// A newer program wrote it.
    #[error("the manifest has format {0}, and this program reads {FORMAT}: use a newer one")]
    Newer(u32),
}

impl Object {
    /// The offset in its segment at which it starts: 0 with the header of the segment.
    fn start_offset(&self) -> u64 {
        if self.start.segment == self.end.segment { self.start.offset } else { 0 }
    }

    /// Its name in the store.
    #[must_use]
    pub fn name(&self) -> String {
        let LogPosition { segment, offset, link, .. } = self.end;
        format!("segments/{segment:020}-{}-{offset}-{link:08x}", self.start_offset())
    }
}

impl Checkpoint {
    /// The names of its parts.
    pub fn names(&self) -> impl Iterator<Item = String> {
        let name = |(n, (_, digest)): (usize, &(u64, String))| {
            format!("checkpoints/{:020}-{n}-{}", self.lsn, digest.get(..8).unwrap_or_default())
        };
        self.parts.iter().enumerate().map(name)
    }

    /// Its length.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|(bytes, _)| bytes).sum()
    }
}

impl Span {
    /// A span without objects.
    #[must_use]
    pub fn new(start: Option<LogStart>) -> Span {
        Span { start, objects: Vec::new(), checkpoints: Vec::new(), epochs: Vec::new() }
    }

    /// The position before its first object.
    #[must_use]
    pub fn start_place(&self) -> LogPosition {
        self.start.map_or(LogPosition::START, |start| start.at)
    }

    /// The position after its last object.
    #[must_use]
    pub fn end_place(&self) -> LogPosition {
        self.objects.last().map_or(self.start_place(), |last| last.end)
    }
}

impl Manifest {
    /// That of a log of which nothing is copied yet.
    pub(super) fn new(log_id: u128, lineage_id: u128) -> Manifest {
        let spans = Vec::new();
        let removed = Vec::new();
        Manifest { log_id, lineage_id, cell: None, complete_ms: 0, spans, removed }
    }

    /// The position after the last copied batch; `None` before the first.
    #[must_use]
    pub fn end_place(&self) -> Option<LogPosition> {
        self.spans.last().map(Span::end_place)
    }

    /// Every object and every part of a checkpoint: name, length, digest.
    pub fn all(&self) -> impl Iterator<Item = (String, u64, &str)> {
        self.spans.iter().flat_map(|span| {
            let objects = span.objects.iter().map(|o| (o.name(), o.bytes, &*o.digest));
            let parts = span.checkpoints.iter().flat_map(|checkpoint| {
                let parts = checkpoint.parts.iter();
                checkpoint.names().zip(parts).map(|(name, part)| (name, part.0, &*part.1))
            });
            objects.chain(parts)
        })
    }

    /// Encodes the manifest of a backup without compressed objects.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(1)
    }

    pub(super) fn encode_as(&self, format: u32) -> Vec<u8> {
        let stored = Stored {
            format,
            log_id: hex(self.log_id),
            lineage_id: hex(self.lineage_id),
            cell: self.cell.clone(),
            complete_ms: self.complete_ms,
            spans: self.spans.iter().map(StoredSpan::of).collect(),
            removed: self.removed.clone(),
        };
        let mut bytes = serde_json::to_vec(&stored).expect("numbers and texts become JSON");
        let digest = digest(&bytes);
        bytes.push(b'\n');
        bytes.extend_from_slice(digest.as_bytes());
        bytes.push(b'\n');
        bytes
    }

    /// Decodes a manifest.
    ///
    /// # Errors
    /// [`ManifestError`].
    pub fn decode(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        Manifest::decode_with_format(bytes).map(|(manifest, _)| manifest)
    }

    /// The next manifest has the same format, or a newer one.
    pub(super) fn decode_with_format(bytes: &[u8]) -> Result<(Manifest, u32), ManifestError> {
        let text = bytes.strip_suffix(b"\n").unwrap_or(bytes);
        let end = text.iter().rposition(|byte| *byte == b'\n');
        let (json, rest) = text.split_at(end.ok_or(ManifestError::Damaged("it is too short"))?);
        if rest[1..] != *digest(json).as_bytes() {
            return Err(ManifestError::Damaged("its checksum does not match"));
        }
        let damaged = |_| ManifestError::Damaged("it is no manifest");
        let Format { format } = serde_json::from_slice(json).map_err(damaged)?;
        if !(1..=FORMAT).contains(&format) {
            return Err(ManifestError::Newer(format));
        }
        let stored: Stored = serde_json::from_slice(json).map_err(damaged)?;
        if !stored.removed.iter().all(|(name, _)| is_name(name)) {
            return Err(ManifestError::Damaged("it names objects outside of the backup"));
        }
        let spans = stored.spans.into_iter().map(StoredSpan::decode).collect::<Option<_>>();
        let id = |text: &str| u128::from_str_radix(text, 16).ok();
        let manifest = (|| {
            Some(Manifest {
                log_id: id(&stored.log_id)?,
                lineage_id: id(&stored.lineage_id)?,
                cell: stored.cell,
                complete_ms: stored.complete_ms,
                spans: spans?,
                removed: stored.removed,
            })
        })();
        let manifest = manifest.ok_or(ManifestError::Damaged("its parts contradict each other"))?;
        Ok((manifest, format))
    }
}

/// The first half of the BLAKE3 hash, in hexadecimal digits.
pub(super) fn digest(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex()[..DIGEST_DIGITS].to_owned()
}

fn is_digest(text: &str) -> bool {
    text.len() == DIGEST_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether this is the name of an object, and not of another file.
fn is_name(name: &str) -> bool {
    let rest = name.strip_prefix("segments/").or_else(|| name.strip_prefix("checkpoints/"));
    rest.is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
}

pub(super) fn hex(id: u128) -> String {
    format!("{id:032x}")
}

#[derive(Deserialize)]
struct Format {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    log_id: String,
    lineage_id: String,
    cell: Option<Vec<u8>>,
    complete_ms: u64,
    spans: Vec<StoredSpan>,
    removed: Vec<(String, u64)>,
}

/// The position before the first batch, the time of the batch before it, and its epoch.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredStart(StoredPosition, u64, StoredEpoch);

impl StoredStart {
    pub(super) fn of(start: &LogStart) -> StoredStart {
        StoredStart(StoredPosition::of(&start.at), start.time_ms, StoredEpoch::of(&start.started))
    }

    /// `None` if an id is invalid.
    pub(super) fn decode(&self) -> Option<LogStart> {
        let StoredStart(at, time_ms, started) = self;
        Some(LogStart { at: at.decode(), time_ms: *time_ms, started: started.decode()? })
    }
}

#[derive(Serialize, Deserialize)]
struct StoredSpan {
    start: Option<StoredStart>,
    objects: Vec<(StoredPosition, u64, u64, String)>,
    checkpoints: Vec<Checkpoint>,
    epochs: Vec<StoredEpoch>,
}

/// Segment, offset, LSN, epoch, checksum.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct StoredPosition(u64, u64, u64, u64, u32);

/// Epoch, LSN, segment, offset; lineage, incarnation and nonce of the leader.
#[derive(Serialize, Deserialize)]
struct StoredEpoch(u64, u64, u64, u64, String, String, String);

impl StoredPosition {
    fn of(at: &LogPosition) -> StoredPosition {
        StoredPosition(at.segment, at.offset, at.lsn.get(), at.epoch.get(), at.link)
    }

    fn decode(self) -> LogPosition {
        let StoredPosition(segment, offset, lsn, epoch, link) = self;
        LogPosition { segment, offset, lsn: Lsn::new(lsn), epoch: Epoch::new(epoch), link }
    }
}

impl StoredEpoch {
    fn of(entry: &EpochEntry) -> StoredEpoch {
        let EpochEntry { epoch, lsn, segment, offset, start, .. } = *entry;
        let EpochStart { lineage_id, incarnation, nonce } = start;
        let epoch = epoch.get();
        let lsn = lsn.get();
        StoredEpoch(epoch, lsn, segment, offset, hex(lineage_id), hex(incarnation), hex(nonce))
    }

    fn decode(&self) -> Option<EpochEntry> {
        let StoredEpoch(epoch, lsn, segment, offset, lineage_id, incarnation, nonce) = self;
        let id = |text: &str| u128::from_str_radix(text, 16).ok();
        let lineage_id = id(lineage_id)?;
        let incarnation = id(incarnation)?;
        let nonce = id(nonce)?;
        let start = EpochStart { lineage_id, incarnation, nonce };
        Some(EpochEntry::new(Epoch::new(*epoch), Lsn::new(*lsn), (*segment, *offset), start))
    }
}

impl StoredSpan {
    fn of(span: &Span) -> StoredSpan {
        let start = span.start.as_ref().map(StoredStart::of);
        let object =
            |o: &Object| (StoredPosition::of(&o.end), o.last_ms, o.bytes, o.digest.clone());
        StoredSpan {
            start,
            objects: span.objects.iter().map(object).collect(),
            checkpoints: span.checkpoints.clone(),
            epochs: span.epochs.iter().map(StoredEpoch::of).collect(),
        }
    }

    /// `None` if the parts do not fit together.
    fn decode(self) -> Option<Span> {
        let start = match self.start {
            Some(start) => Some(start.decode()?),
            None => None,
        };
        let mut span = Span::new(start);
        span.epochs = self.epochs.iter().map(StoredEpoch::decode).collect::<Option<_>>()?;
        span.checkpoints = self.checkpoints;
        let mut parts = span.checkpoints.iter().flat_map(|checkpoint| &checkpoint.parts);
        if !parts.all(|(_, digest)| is_digest(digest)) {
            return None;
        }
        for (end, last_ms, bytes, digest) in self.objects {
            let start = span.end_place();
            let end = end.decode();
            let continues = end.segment == start.segment && end.offset > start.offset
                || start.segment.checked_add(1) == Some(end.segment);
            if !continues || end.lsn < start.lsn || !is_digest(&digest) {
                return None;
            }
            span.objects.push(Object { start, end, last_ms, bytes, digest });
        }
        Some(span)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::backup) fn place(segment: u64, offset: u64, lsn: u64) -> LogPosition {
        let lsn = Lsn::new(lsn);
        let epoch = Epoch::new(1);
        LogPosition { segment, offset, lsn, epoch, link: u32::try_from(offset).unwrap() }
    }

    /// A manifest of the start of a log, with an object for each end.
    pub(in crate::backup) fn manifest(ends: &[(u64, u64, u64)]) -> Manifest {
        let mut span = Span::new(None);
        for (segment, offset, lsn) in ends {
            let start = span.end_place();
            let end = place(*segment, *offset, *lsn);
            let last_ms = 1000 * lsn;
            let digest = digest(&offset.to_le_bytes());
            span.objects.push(Object { start, end, last_ms, bytes: *offset, digest });
        }
        Manifest {
            log_id: 7,
            lineage_id: 8,
            cell: Some(vec![1, 2]),
            complete_ms: 9,
            spans: vec![span],
            removed: vec![("segments/07-0".to_owned(), 5)],
        }
    }

    #[test]
    fn a_manifest_decodes_to_itself() {
        let mut manifest = manifest(&[(1, 8192, 3), (1, 16384, 9), (2, 8192, 12)]);
        let start = EpochStart { lineage_id: 8, incarnation: 3, nonce: 4 };
        let started = EpochEntry::new(Epoch::new(1), Lsn::FIRST, (1, 4096), start);
        manifest.spans[0].epochs.push(started);
        let parts = vec![(7, digest(b"x"))];
        let checkpoint = Checkpoint { lsn: 9, time_ms: 1, first_lsn: 1, parts };
        manifest.spans[0].checkpoints.push(checkpoint);
        let at = place(5, 4096, 40);
        manifest.spans.push(Span::new(Some(LogStart { at, time_ms: 3, started })));
        let formats = [manifest.encode(), manifest.encode_as(FORMAT)];
        for (bytes, format) in formats.iter().zip(1..) {
            assert_eq!(Manifest::decode_with_format(bytes), Ok((manifest.clone(), format)));
        }
        crate::golden_tests::assert_kept("manifest", formats.map(|bytes| ("Manifest", bytes)));
        let names: Vec<_> = manifest.all().map(|(name, ..)| name).collect();
        assert_eq!(names[0], "segments/00000000000000000001-0-8192-00002000");
        assert_eq!(names[1], "segments/00000000000000000001-8192-16384-00004000");
        assert_eq!(names[2], "segments/00000000000000000002-0-8192-00002000");
        assert!(names[3].starts_with("checkpoints/00000000000000000009-0-"), "{names:?}");
    }

    #[test]
    fn a_damaged_manifest_is_refused() {
        let bytes = manifest(&[(1, 8192, 3), (2, 8192, 12)]).encode();
        for at in 0..bytes.len() - 1 {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(Manifest::decode(&damaged).is_err(), "{at}");
            assert!(Manifest::decode(&bytes[..at]).is_err(), "{at}");
        }
        // A checksum that matches makes no contradiction true.
        for ends in [&[(1, 8192, 3), (3, 8192, 12)][..], &[(1, 8192, 3), (1, 8192, 3)]] {
            let text = Manifest::decode(&manifest(ends).encode()).unwrap_err().to_string();
            assert!(text.contains("contradict"), "{text}");
        }
        let mut other = manifest(&[(1, 8192, 3)]);
        for name in ["/etc/passwd", "segments/../../x", "segments//x", "lock"] {
            other.removed = vec![(name.to_owned(), 0)];
            assert!(Manifest::decode(&other.encode()).is_err(), "{name}");
        }
        let newer = br#"{"format":3}"#;
        let newer = [&newer[..], b"\n", digest(newer).as_bytes()].concat();
        assert_eq!(Manifest::decode(&newer), Err(ManifestError::Newer(3)));
    }
}
