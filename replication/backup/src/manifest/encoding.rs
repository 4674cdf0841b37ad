//! Serializes the manifest. Its head is one line of JSON, followed by a line with the first half of
//! that line's BLAKE3 hash. A page has one line of JSON for each entry.
//!
//! The `Stored*` types mirror the JSON. The frequent ones are tuple structs, which serde stores as
//! arrays without field names, to keep the manifest small.

mod owners;

use std::collections::BTreeMap;

use cairnlog_datadir::dates_ahead::NotedDates;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::{Epoch, EpochEntry};
use cairnlog_engine::replica::{LogPosition, LogStart};
use cairnlog_format::batch::EpochStart;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::owners::{StoredFork, StoredOwner};
use super::owners::TAG_SEPARATOR;
use super::{
    Checkpoint, DIGEST_DIGITS, FORMAT, FORMAT_MIN, FORMAT_OF_LEVEL_9, FORMAT_PAGED, Head, Lease,
    Manifest, ManifestError, Object, PageId, Span, SpanPages, digest, digest_with_horizon, hex,
    parse_hex,
};

pub(crate) const CONTRADICTION: ManifestError =
    ManifestError::Damaged("its entries contradict each other");

/// The content of pages.
pub(crate) type PageTexts = BTreeMap<PageId, String>;

impl Manifest {
    /// Encodes the manifest as a head that has all entries.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        Head::new(self.clone()).encode()
    }

    /// Decodes a manifest without pages. [`read_manifest`](crate::read_manifest) reads any
    /// manifest.
    ///
    /// # Errors
    /// [`ManifestError`].
    pub fn decode(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        Head::decode(bytes)?.into_unpaged()
    }
}

impl Head {
    /// The manifest, if the head has all its entries.
    pub(super) fn into_unpaged(self) -> Result<Manifest, ManifestError> {
        if self.page_ids().next().is_some() {
            return Err(ManifestError::Damaged("its pages are missing: use `read_manifest`"));
        }
        Ok(self.recent)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let manifest = &self.recent;
        let spans = manifest.spans.iter().enumerate();
        let stored = StoredManifest {
            format: if manifest.has_level_10 { FORMAT } else { FORMAT_OF_LEVEL_9 },
            generation: Some(self.generation),
            log_id: hex(manifest.log_id),
            lineage_id: hex(manifest.lineage_id),
            cell: manifest.cell.clone(),
            complete_ms: manifest.complete_ms,
            spans: spans.map(|(index, span)| StoredSpan::of(span, self.pages.get(index))).collect(),
            removed: manifest.removed.clone(),
            lease: self.lease.clone(),
            dates_ahead: self.dates_ahead.clone(),
            owners: manifest.owners.iter().map(StoredOwner::of).collect(),
            forks: manifest.forks.iter().map(StoredFork::of).collect(),
        };
        let mut bytes = serde_json::to_vec(&stored).expect("numbers and strings always serialize");
        let digest = digest(&bytes);
        bytes.push(b'\n');
        bytes.extend_from_slice(digest.as_bytes());
        bytes.push(b'\n');
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Head, ManifestError> {
        Head::from_json(verify_checksum(bytes)?)
    }

    pub(super) fn from_json(json: &[u8]) -> Result<Head, ManifestError> {
        let not_a_manifest = |_| ManifestError::Damaged("it is not valid manifest JSON");
        let StoredFormat { format } = serde_json::from_slice(json).map_err(not_a_manifest)?;
        if !(FORMAT_MIN..=FORMAT).contains(&format) {
            return Err(ManifestError::Newer(format));
        }

        let stored: StoredManifest = serde_json::from_slice(json).map_err(not_a_manifest)?;
        // A copier deletes these objects, so a forged name must not reach any other file.
        if !stored.removed.iter().all(|(name, _)| is_object_name(name)) {
            return Err(ManifestError::Damaged("it refers to objects outside the backup"));
        }
        stored.decode().ok_or(CONTRADICTION)
    }

    /// The manifest with the entries of the pages, and then those of the head. `texts` has the
    /// pages of checkpoints and epochs.
    pub(crate) fn join(
        &self,
        texts: &PageTexts,
        objects_of: &mut ObjectsOf<'_>,
    ) -> Result<Manifest, ManifestError> {
        let mut manifest = self.recent.clone();
        for (span, pages) in manifest.spans.iter_mut().zip(&self.pages) {
            *span = join_span(span, pages, texts, objects_of).ok_or(CONTRADICTION)?;
        }
        Ok(manifest)
    }
}

/// Returns the objects of a page that starts at this position, or at least the first and the last
/// one. `None` if the page is invalid.
type ObjectsOf<'a> = dyn FnMut(PageId, LogPosition) -> Option<Vec<Object>> + 'a;

/// `None` if the pages are invalid, or do not end where the head continues.
fn join_span(
    recent: &Span,
    pages: &SpanPages,
    texts: &PageTexts,
    objects_of: &mut ObjectsOf<'_>,
) -> Option<Span> {
    let stored = StoredSpan {
        start: recent.start.as_ref().map(StoredStart::of),
        pages: None,
        pages_end: None,
        objects: Vec::new(),
        checkpoints: parse_lines(&pages.checkpoints, texts)?,
        epochs: parse_lines(&pages.epochs, texts)?,
    };
    let mut span = stored.decode()?;
    for id in &pages.objects {
        let objects = objects_of(*id, span.end_place())?;
        span.objects.extend(objects);
    }
    if recent.objects.first().is_some_and(|first| first.start != span.end_place()) {
        return None;
    }
    span.objects.extend_from_slice(&recent.objects);
    span.checkpoints.extend_from_slice(&recent.checkpoints);
    span.epochs.extend_from_slice(&recent.epochs);
    Some(span)
}

fn parse_lines<T: DeserializeOwned>(pages: &[PageId], texts: &PageTexts) -> Option<Vec<T>> {
    let mut entries = Vec::new();
    for id in pages {
        for line in texts.get(id)?.lines() {
            entries.push(serde_json::from_str(line).ok()?);
        }
    }
    Some(entries)
}

/// The end of the object that a line of a page describes.
pub(crate) fn object_end_in(line: &str) -> Option<LogPosition> {
    first_object_in(line).map(|object| object.end)
}

/// The object that a line describes. Its start is unknown, and is set to the start of the log.
pub(crate) fn first_object_in(line: &str) -> Option<Object> {
    serde_json::from_str::<StoredObject>(line).ok()?.decode(LogPosition::START)
}

/// The objects that these lines describe, if the first one begins at `start`.
pub(crate) fn objects_in(lines: &str, mut start: LogPosition) -> Option<Vec<Object>> {
    let mut objects = Vec::new();
    for line in lines.lines() {
        let stored: StoredObject = serde_json::from_str(line).ok()?;
        let object = stored.decode(start).filter(Object::advances)?;
        start = object.end;
        objects.push(object);
    }
    Some(objects)
}

/// The checkpoint that a line of a page describes.
pub(crate) fn checkpoint_in(line: &str) -> Option<Checkpoint> {
    let checkpoint: Checkpoint = serde_json::from_str(line).ok()?;
    let is_valid = checkpoint.parts.iter().all(|(_, digest)| is_digest(digest));
    is_valid.then_some(checkpoint)
}

pub(crate) fn object_lines(objects: &[Object]) -> String {
    objects.iter().map(StoredObject::of).map(to_line).collect()
}

pub(crate) fn checkpoint_lines(checkpoints: &[Checkpoint]) -> String {
    checkpoints.iter().map(to_line).collect()
}

pub(crate) fn epoch_lines(epochs: &[EpochEntry]) -> String {
    epochs.iter().map(StoredEpoch::of).map(to_line).collect()
}

fn to_line(entry: impl Serialize) -> String {
    serde_json::to_string(&entry).expect("numbers and strings always serialize") + "\n"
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
pub(crate) fn is_object_name(name: &str) -> bool {
    if PageId::of_page(name).is_some() || PageId::of_removal_list(name).is_some() {
        return true;
    }
    let rest = name.strip_prefix("segments/").or_else(|| name.strip_prefix("checkpoints/"));
    let is_allowed = |char: char| char.is_ascii_hexdigit() || ['-', TAG_SEPARATOR].contains(&char);
    rest.is_some_and(|rest| rest.chars().all(is_allowed))
}

/// The only field that all format versions share. It is parsed first, to detect a newer format.
#[derive(Deserialize)]
struct StoredFormat {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct StoredManifest {
    format: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    log_id: String,
    lineage_id: String,
    cell: Option<Vec<u8>>,
    complete_ms: u64,
    spans: Vec<StoredSpan>,
    removed: Vec<(String, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lease: Option<Lease>,
    #[serde(default, skip_serializing_if = "NotedDates::is_empty")]
    dates_ahead: NotedDates,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    owners: Vec<StoredOwner>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    forks: Vec<StoredFork>,
}

impl StoredManifest {
    /// `None` if an id is invalid, or the parts of a span do not fit together.
    fn decode(self) -> Option<Head> {
        let mut pages: Vec<_> = self.spans.iter().filter_map(|span| span.pages.clone()).collect();
        let paged_count = if self.format >= FORMAT_PAGED { self.spans.len() } else { 0 };
        if pages.len() != paged_count {
            return None;
        }
        // An older format is like a head whose entries have not been moved into pages yet.
        pages.resize_with(self.spans.len(), SpanPages::default);
        let recent = Manifest {
            log_id: parse_hex(&self.log_id)?,
            lineage_id: parse_hex(&self.lineage_id)?,
            cell: self.cell,
            complete_ms: self.complete_ms,
            spans: self.spans.into_iter().map(StoredSpan::decode).collect::<Option<_>>()?,
            removed: self.removed,
            owners: self.owners.into_iter().map(StoredOwner::decode).collect::<Option<_>>()?,
            forks: self.forks.into_iter().map(StoredFork::decode).collect::<Option<_>>()?,
            has_level_10: self.format > FORMAT_OF_LEVEL_9,
        };
        if !recent.has_consistent_owners() {
            return None;
        }
        let generation = self.generation.unwrap_or(0);
        Some(Head { generation, recent, pages, lease: self.lease, dates_ahead: self.dates_ahead })
    }
}

#[derive(Serialize, Deserialize)]
struct StoredSpan {
    start: Option<StoredStart>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pages: Option<SpanPages>,
    /// The end of the last object in the pages, where the first one of `objects` starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pages_end: Option<StoredPosition>,
    objects: Vec<StoredObject>,
    checkpoints: Vec<Checkpoint>,
    epochs: Vec<StoredEpoch>,
}

impl StoredSpan {
    fn of(span: &Span, pages: Option<&SpanPages>) -> StoredSpan {
        let has_paged_objects = pages.is_some_and(|pages| !pages.objects.is_empty());
        let first_after_pages = span.objects.first().filter(|_| has_paged_objects);
        StoredSpan {
            start: span.start.as_ref().map(StoredStart::of),
            pages: Some(pages.cloned().unwrap_or_default()),
            pages_end: first_after_pages.map(|first| StoredPosition::of(&first.start)),
            objects: span.objects.iter().map(StoredObject::of).collect(),
            checkpoints: span.checkpoints.clone(),
            epochs: span.epochs.iter().map(StoredEpoch::of).collect(),
        }
    }

    /// `None` if the parts do not fit together.
    fn decode(self) -> Option<Span> {
        let has_paged_objects = self.pages.is_some_and(|pages| !pages.objects.is_empty());
        if has_paged_objects != self.pages_end.is_some()
            || (has_paged_objects && self.objects.is_empty())
        {
            return None;
        }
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

        let first_start = self.pages_end.map_or(span.start_place(), StoredPosition::decode);
        for stored in self.objects {
            let start = span.objects.last().map_or(first_start, |last| last.end);
            span.objects.push(stored.decode(start).filter(Object::advances)?);
        }
        Some(span)
    }
}

/// Fields: end position, timestamp of the last batch, size in bytes, digest, the horizon if it is
/// compacted or tagged, and the tag of its owner. The start is the end of the previous object.
#[derive(Serialize, Deserialize)]
struct StoredObject(
    StoredPosition,
    u64,
    u64,
    String,
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<u32>,
);

impl StoredObject {
    fn of(object: &Object) -> StoredObject {
        let is_tagged = object.owner_tag != 0;
        StoredObject(
            StoredPosition::of(&object.end),
            object.last_ms,
            object.bytes,
            object.content_digest().to_owned(),
            (object.is_compacted() || is_tagged).then(|| object.horizon_lsn().get()),
            is_tagged.then_some(object.owner_tag),
        )
    }

    /// `None` if the digest is invalid.
    fn decode(self, start: LogPosition) -> Option<Object> {
        let StoredObject(end, last_ms, bytes, digest, horizon_lsn, owner_tag) = self;
        if !is_digest(&digest) {
            return None;
        }
        let digest = digest_with_horizon(digest, horizon_lsn.unwrap_or(0));
        let owner_tag = owner_tag.unwrap_or(0);
        Some(Object { start, end: end.decode(), last_ms, bytes, digest, owner_tag })
    }
}

/// The start of a trimmed log. Fields: position before the first batch, timestamp of the last
/// trimmed batch, and the epoch at that position.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredStart(StoredPosition, u64, StoredEpoch);

impl StoredStart {
    pub(crate) fn of(start: &LogStart) -> StoredStart {
        StoredStart(StoredPosition::of(&start.at), start.time_ms, StoredEpoch::of(&start.started))
    }

    /// `None` if an id is invalid.
    pub(crate) fn decode(&self) -> Option<LogStart> {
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
