//! Serializes the manifest: one line of JSON, followed by a line with the first half of that line's
//! BLAKE3 hash.
//!
//! The `Stored*` types mirror the JSON. The frequent ones are tuple structs, which serde stores as
//! arrays without field names, to keep the manifest small.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::{Epoch, EpochEntry};
use cairnlog_engine::format::batch::EpochStart;
use cairnlog_engine::replica::{LogPosition, LogStart};
use serde::{Deserialize, Serialize};

use super::{
    Checkpoint, DIGEST_DIGITS, FORMAT, FORMAT_COMPACTED, FORMAT_UNCOMPRESSED, Manifest,
    ManifestError, Object, Span, digest, digest_with_horizon, hex, parse_hex,
};

impl Manifest {
    /// Encodes the manifest of a backup in which only compacted objects are compressed.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let is_compacted = self.spans.iter().any(|span| span.horizon_lsn() > Lsn::NONE);
        self.encode_as(if is_compacted { FORMAT_COMPACTED } else { FORMAT_UNCOMPRESSED })
    }

    pub(in crate::backup) fn encode_as(&self, format: u32) -> Vec<u8> {
        let stored = StoredManifest {
            format,
            log_id: hex(self.log_id),
            lineage_id: hex(self.lineage_id),
            cell: self.cell.clone(),
            complete_ms: self.complete_ms,
            spans: self.spans.iter().map(StoredSpan::of).collect(),
            removed: self.removed.clone(),
        };
        let mut bytes = serde_json::to_vec(&stored).expect("numbers and strings always serialize");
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

    /// Decodes a manifest, and also returns its format version, so that the caller does not save
    /// the manifest in an older format.
    pub(in crate::backup) fn decode_with_format(
        bytes: &[u8],
    ) -> Result<(Manifest, u32), ManifestError> {
        let json = verify_checksum(bytes)?;
        let not_a_manifest = |_| ManifestError::Damaged("it is not valid manifest JSON");
        let StoredFormat { format } = serde_json::from_slice(json).map_err(not_a_manifest)?;
        if !(FORMAT_UNCOMPRESSED..=FORMAT).contains(&format) {
            return Err(ManifestError::Newer(format));
        }

        let stored: StoredManifest = serde_json::from_slice(json).map_err(not_a_manifest)?;
        // A copier deletes these objects, so a forged name must not reach any other file.
        if !stored.removed.iter().all(|(name, _)| is_object_name(name)) {
            return Err(ManifestError::Damaged("it refers to objects outside the backup"));
        }
        let manifest =
            stored.decode().ok_or(ManifestError::Damaged("its entries contradict each other"))?;
        Ok((manifest, format))
    }
}

/// Returns the line of JSON, if the checksum in the next line matches.
fn verify_checksum(bytes: &[u8]) -> Result<&[u8], ManifestError> {
    let text = bytes.strip_suffix(b"\n").unwrap_or(bytes);
    let Some(newline) = text.iter().rposition(|byte| *byte == b'\n') else {
        return Err(ManifestError::Damaged("it is too short"));
    };
    let json = &text[..newline];
    let checksum = &text[newline + 1..];
    if checksum != digest(json).as_bytes() {
        return Err(ManifestError::Damaged("its checksum does not match"));
    }
    Ok(json)
}

fn is_digest(text: &str) -> bool {
    text.len() == DIGEST_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether `name` has the form of an object name, and so cannot refer to any other file.
fn is_object_name(name: &str) -> bool {
    let rest = name.strip_prefix("segments/").or_else(|| name.strip_prefix("checkpoints/"));
    rest.is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
}

/// The only field that all format versions share. It is parsed first, to detect a newer format.
#[derive(Deserialize)]
struct StoredFormat {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct StoredManifest {
    format: u32,
    log_id: String,
    lineage_id: String,
    cell: Option<Vec<u8>>,
    complete_ms: u64,
    spans: Vec<StoredSpan>,
    removed: Vec<(String, u64)>,
}

impl StoredManifest {
    /// `None` if an id is invalid, or the parts of a span do not fit together.
    fn decode(self) -> Option<Manifest> {
        Some(Manifest {
            log_id: parse_hex(&self.log_id)?,
            lineage_id: parse_hex(&self.lineage_id)?,
            cell: self.cell,
            complete_ms: self.complete_ms,
            spans: self.spans.into_iter().map(StoredSpan::decode).collect::<Option<_>>()?,
            removed: self.removed,
        })
    }
}

#[derive(Serialize, Deserialize)]
struct StoredSpan {
    start: Option<StoredStart>,
    objects: Vec<StoredObject>,
    checkpoints: Vec<Checkpoint>,
    epochs: Vec<StoredEpoch>,
}

impl StoredSpan {
    fn of(span: &Span) -> StoredSpan {
        StoredSpan {
            start: span.start.as_ref().map(StoredStart::of),
            objects: span.objects.iter().map(StoredObject::of).collect(),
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

        for StoredObject(end, last_ms, bytes, digest, horizon_lsn) in self.objects {
            let start = span.end_place();
            let end = end.decode();
            let is_in_same_segment = end.segment == start.segment && end.offset > start.offset;
            let is_in_next_segment = start.segment.checked_add(1) == Some(end.segment);
            let continues = is_in_same_segment || is_in_next_segment;
            if !continues || end.lsn < start.lsn || !is_digest(&digest) {
                return None;
            }
            let digest = digest_with_horizon(digest, horizon_lsn.unwrap_or(0));
            span.objects.push(Object { start, end, last_ms, bytes, digest });
        }
        Some(span)
    }
}

/// Fields: end position, timestamp of the last batch, size in bytes, digest, and the horizon if
/// it is compacted. The start is not stored, because it is the end of the previous object.
#[derive(Serialize, Deserialize)]
struct StoredObject(
    StoredPosition,
    u64,
    u64,
    String,
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<u64>,
);

impl StoredObject {
    fn of(object: &Object) -> StoredObject {
        StoredObject(
            StoredPosition::of(&object.end),
            object.last_ms,
            object.bytes,
            object.content_digest().to_owned(),
            object.is_compacted().then(|| object.horizon_lsn().get()),
        )
    }
}

/// The start of a trimmed log. Fields: position before the first batch, timestamp of the last
/// trimmed batch, and the epoch at that position.
#[derive(Serialize, Deserialize)]
pub(in crate::backup) struct StoredStart(StoredPosition, u64, StoredEpoch);

impl StoredStart {
    pub(in crate::backup) fn of(start: &LogStart) -> StoredStart {
        StoredStart(StoredPosition::of(&start.at), start.time_ms, StoredEpoch::of(&start.started))
    }

    /// `None` if an id is invalid.
    pub(in crate::backup) fn decode(&self) -> Option<LogStart> {
        let StoredStart(at, time_ms, started) = self;
        Some(LogStart { at: at.decode(), time_ms: *time_ms, started: started.decode()? })
    }
}

/// A position in the log. Fields: segment, offset, LSN, epoch, checksum of the preceding batch.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct StoredPosition(u64, u64, u64, u64, u32);

impl StoredPosition {
    fn of(at: &LogPosition) -> StoredPosition {
        StoredPosition(at.segment, at.offset, at.lsn.get(), at.epoch.get(), at.link)
    }

    fn decode(self) -> LogPosition {
        let StoredPosition(segment, offset, lsn, epoch, link) = self;
        LogPosition { segment, offset, lsn: Lsn::new(lsn), epoch: Epoch::new(epoch), link }
    }
}

/// The start of an epoch. Fields: epoch, LSN, segment, offset, and three ids in hexadecimal that
/// identify the leader (see [`EpochStart`]): lineage, incarnation, nonce.
#[derive(Serialize, Deserialize)]
struct StoredEpoch(u64, u64, u64, u64, String, String, String);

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
        let start = EpochStart {
            lineage_id: parse_hex(lineage_id)?,
            incarnation: parse_hex(incarnation)?,
            nonce: parse_hex(nonce)?,
        };
        Some(EpochEntry::new(Epoch::new(*epoch), Lsn::new(*lsn), (*segment, *offset), start))
    }
}
