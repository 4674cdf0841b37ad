//! The manifest of a backup: the list of its objects. `head` has the form in which it is stored,
//! and `encoding` serializes that.
//!
//! The copied log is a chain of *objects*, each holding consecutive complete batches from one
//! segment, byte for byte as on disk. A *span* is a part of the log without gaps. There is more
//! than one span if the log deleted records before they were copied.
//!
//! An object may be compressed: it then begins with `CLpk`. The name, length and digest in the
//! manifest always describe the uncompressed content.
//!
//! An object may be compacted. It then lacks records that are dead in a certain checkpoint, whose
//! LSN is called the horizon of the object.
//!
//! Invariants
//!  MANIFEST-1. For any input, decoding returns either an error or a manifest whose objects are
//!              contiguous. Test: `a_damaged_manifest_is_refused`.
//!  MANIFEST-2. The name of an object follows from its position in the log and its last checksum,
//!              so a node that takes over the backup from another node writes the same bytes under
//!              the same name. Nodes compact differently, so the name of a compacted object also
//!              has its horizon and its digest. After a recovery, it also has the tag of the owner.

mod encoding;
pub mod fuzzing;
mod head;
mod owners;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::EpochEntry;
use cairnlog_engine::replica::{LogPosition, LogStart};
use serde::{Deserialize, Serialize};

pub(super) use encoding::{
    CONTRADICTION, PageTexts, StoredStart, checkpoint_in, checkpoint_lines, epoch_lines,
    first_object_in, is_object_name, object_end_in, object_lines, objects_in,
};
pub use head::Lease;
pub(super) use head::{Head, PageId, SpanPages};
pub(super) use owners::{Base, NO_LINEAGE, tag_in};
pub use owners::{Fork, Owner};
use owners::{with_tag, without_tag};

/// The name of the manifest.
pub(super) const MANIFEST: &str = "manifest.json";
/// The name of an older spare copy, which is used if the manifest is damaged.
pub(super) const MANIFEST_COPY: &str = "manifest-copy.json";
/// The folder of the objects that hold batches.
pub(super) const SEGMENTS: &str = "segments";
/// The folder of the objects that hold checkpoints.
pub(super) const CHECKPOINTS: &str = "checkpoints";
/// The folder of the pages of the manifest.
pub(super) const PAGES: &str = "pages";
/// The folder of the lists of forks.
pub(super) const FORKS: &str = "forks";
/// The folder of the index, which no manifest lists.
pub(super) const INDEX: &str = "index";
/// The end of the name of the spare copy of a page, or of the list of a fork.
const COPY_SUFFIX: &str = "-copy";
/// The newest format version. This build also reads all earlier ones.
const FORMAT: u32 = 8;
/// The format version of a manifest without anything of level 10, which version 0.1.5 accepts.
const FORMAT_OF_LEVEL_9: u32 = 7;
/// The oldest format version.
const FORMAT_MIN: u32 = 1;
/// The oldest format version in which each span lists its pages.
const FORMAT_PAGED: u32 = 5;
/// Length of a digest in the manifest, in hexadecimal digits.
const DIGEST_DIGITS: usize = 32;
/// Length of a digest in the name of an object, in hexadecimal digits.
const SHORT_DIGEST_DIGITS: usize = 8;

/// The list of the objects of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The id of the log.
    pub log_id: u128,
    /// The lineage of the log: the id of its history. A restore or a rollback starts a new one.
    pub lineage_id: u128,
    /// The cell (application metadata) of a log embedded in a program. `None` for a server's log.
    pub cell: Option<Vec<u8>>,
    /// The backup has every record that is dated before this time, in milliseconds since 1970; 0
    /// without records.
    pub complete_ms: u64,
    /// The copied parts of the log, oldest first.
    pub spans: Vec<Span>,
    /// The names of objects that are no longer needed, each with the time of its removal in
    /// milliseconds since 1970. Deletion is delayed, because a restore may still be reading them.
    pub removed: Vec<(String, u64)>,
    /// Oldest first; the last one is the present owner. Empty until the first swap.
    pub(crate) owners: Vec<Owner>,
    /// The histories of replaced owners, oldest first.
    pub(crate) forks: Vec<Fork>,
    /// Whether the backup was swapped, or may have batches of format level 10.
    pub(crate) has_level_10: bool,
}

/// A part of the log without gaps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// Where the span starts; `None` if it starts at the beginning of the log.
    pub start: Option<LogStart>,
    /// The log's batches.
    pub objects: Vec<Object>,
    /// Checkpoints of the log, oldest first.
    pub checkpoints: Vec<Checkpoint>,
    /// The epochs that start in this span.
    pub epochs: Vec<EpochEntry>,
}

/// Consecutive complete batches from one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The position where the preceding batch ends.
    pub start: LogPosition,
    /// The position after the object's last batch.
    pub end: LogPosition,
    /// Time of its last batch, in milliseconds since 1970.
    pub last_ms: u64,
    /// The uncompressed size of the object.
    pub bytes: u64,
    /// The first half of the content's BLAKE3 hash, in hexadecimal digits. In a compacted object,
    /// `-` and the horizon follow: see [`Object::content_digest`] and [`Object::horizon_lsn`].
    pub digest: String,
    /// Identifies the owner that has written the object; 0 before the first recovery.
    pub owner_tag: u32,
}

/// A snapshot of the application's state. For a server, this includes the state of its idempotent
/// producers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The state contains every record below this LSN.
    pub lsn: u64,
    /// When the snapshot was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The oldest record that the log kept when the checkpoint was copied, also as a cold one.
    pub first_lsn: u64,
    /// The size in bytes and the digest of each part. A part is stored as one object.
    pub parts: Vec<(u64, String)>,
    /// Identifies the owner that has written the parts; 0 before the first recovery.
    #[serde(default, skip_serializing_if = "is_untagged")]
    pub owner_tag: u32,
    /// Whether its table of streams says that the log is tiered.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_tiered: bool,
}

fn is_untagged(owner_tag: &u32) -> bool {
    *owner_tag == 0
}

/// The name, size and digest of a stored object, which holds either batches or a checkpoint part.
pub(super) struct ObjectRef<'a> {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) digest: &'a str,
}

/// Why a manifest was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The manifest fails its checksum, or is inconsistent.
    #[error("the backup manifest is corrupt: {0}")]
    Damaged(&'static str),
    /// The manifest was written by a newer version.
    #[error(
        "the backup manifest has format version {0}, but this program supports versions up to \
         {FORMAT}: upgrade the program"
    )]
    Newer(u32),
}

impl Object {
    /// The object's offset in its segment. 0 if the object begins with the segment header.
    fn start_offset(&self) -> u64 {
        if self.start.segment == self.end.segment { self.start.offset } else { 0 }
    }

    /// Whether the object ends later in the segment of its start, or in the next one (MANIFEST-1).
    pub(super) fn advances(&self) -> bool {
        let Object { start, end, .. } = self;
        let is_in_same_segment = end.segment == start.segment && end.offset > start.offset;
        let is_in_next_segment = start.segment.checked_add(1) == Some(end.segment);
        (is_in_same_segment || is_in_next_segment) && end.lsn >= start.lsn
    }

    pub(super) fn to_ref(&self) -> ObjectRef<'_> {
        ObjectRef { name: self.name(), bytes: self.bytes, digest: self.content_digest() }
    }

    /// Describes this content, whose batches have no later horizon than `horizon_lsn`.
    pub(super) fn with_content(self, content: &[u8], horizon_lsn: Lsn) -> Object {
        let digest = digest_with_horizon(digest(content), horizon_lsn.get());
        Object { bytes: content.len() as u64, digest, ..self }
    }

    /// The first half of the content's BLAKE3 hash, in hexadecimal digits.
    #[must_use]
    pub fn content_digest(&self) -> &str {
        self.digest.split_once('-').map_or(&self.digest, |(digest, _)| digest)
    }

    /// A restore that reads this object needs a checkpoint at or after this LSN. 0 unless the
    /// object is compacted.
    #[must_use]
    pub fn horizon_lsn(&self) -> Lsn {
        let horizon = self.digest.split_once('-').and_then(|(_, lsn)| lsn.parse().ok());
        horizon.map_or(Lsn::NONE, Lsn::new)
    }

    /// Whether compaction has rewritten the object.
    pub fn is_compacted(&self) -> bool {
        self.horizon_lsn() > Lsn::NONE
    }

    /// The object's name in the store: its segment, its start and end offsets, and the checksum
    /// that links it to the next batch. If it is compacted, also its horizon and digest. The tag of
    /// its owner comes last.
    #[must_use]
    pub fn name(&self) -> String {
        if !self.is_compacted() {
            return with_tag(self.range_name(), self.owner_tag);
        }
        let short_digest = self.digest.get(..SHORT_DIGEST_DIGITS).unwrap_or_default();
        let name = format!("{}-{}-{short_digest}", self.range_name(), self.horizon_lsn().get());
        with_tag(name, self.owner_tag)
    }

    /// The part of the name that compaction does not change.
    pub(super) fn range_name(&self) -> String {
        let LogPosition { segment, offset, link, .. } = self.end;
        format!("{SEGMENTS}/{segment:020}-{}-{offset}-{link:08x}", self.start_offset())
    }

    /// Splits the name of a compacted object into its [`Object::range_name`] and its horizon.
    /// `None` for any other name.
    pub(super) fn range_and_horizon_in(name: &str) -> Option<(&str, u64)> {
        let (rest, short_digest) = without_tag(name).rsplit_once('-')?;
        let (range, horizon) = rest.rsplit_once('-')?;
        let is_valid = short_digest.len() == SHORT_DIGEST_DIGITS && range.split('-').count() == 4;
        is_valid.then_some((range, horizon.parse().ok()?))
    }
}

/// The value of [`Object::digest`].
fn digest_with_horizon(digest: String, horizon_lsn: u64) -> String {
    if horizon_lsn == 0 { digest } else { format!("{digest}-{horizon_lsn}") }
}

impl Checkpoint {
    /// The object names of the checkpoint's parts.
    pub fn names(&self) -> impl Iterator<Item = String> {
        self.parts.iter().enumerate().map(|(index, (_, digest))| {
            let short_digest = digest.get(..SHORT_DIGEST_DIGITS).unwrap_or_default();
            let name = format!("{CHECKPOINTS}/{:020}-{index}-{short_digest}", self.lsn);
            with_tag(name, self.owner_tag)
        })
    }

    pub(super) fn part_refs(&self) -> impl Iterator<Item = ObjectRef<'_>> {
        self.names().zip(&self.parts).map(|(name, (bytes, digest))| ObjectRef {
            name,
            bytes: *bytes,
            digest,
        })
    }

    /// The uncompressed size of all parts.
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

    /// The greatest horizon of its objects; 0 if none is compacted.
    #[must_use]
    pub fn horizon_lsn(&self) -> Lsn {
        self.objects.iter().map(Object::horizon_lsn).max().unwrap_or(Lsn::NONE)
    }

    /// Whether the span has compacted objects that none of its checkpoints can restore.
    pub(super) fn lacks_checkpoint(&self) -> bool {
        self.horizon_lsn().get() > self.checkpoints.last().map_or(0, |newest| newest.lsn)
    }

    /// The objects at the end of the span that this owner has written. Only those may be merged
    /// into a longer one, because a fork may begin after any other (BACKUPFORK-2).
    pub(super) fn newest_objects_of(&self, owner_tag: u32) -> &[Object] {
        let own = self.objects.iter().rev().take_while(|object| object.owner_tag == owner_tag);
        &self.objects[self.objects.len() - own.count()..]
    }

    /// Whether an object of this segment has this name.
    fn lists_object(&self, segment: u64, name: &str) -> bool {
        let first = self.objects.partition_point(|object| object.end.segment < segment);
        let later = self.objects[first..].iter();
        later.take_while(|object| object.end.segment == segment).any(|object| object.name() == name)
    }

    /// Whether an object with this segment and end offset would lie between two listed ones.
    fn omits(&self, end: (u64, u64)) -> bool {
        let place_of = |position: LogPosition| (position.segment, position.offset);
        let index = self.objects.partition_point(|object| place_of(object.end) < end);
        index > 0 && self.objects.get(index).is_some_and(|next| end <= place_of(next.start))
    }

    /// Whether a part of the checkpoint at this LSN has this name.
    fn lists_part(&self, lsn: u64, name: &str) -> bool {
        // Decoding does not check that the checkpoints are in order.
        let checkpoints = self.checkpoints.iter().filter(|checkpoint| checkpoint.lsn == lsn);
        checkpoints.flat_map(Checkpoint::names).any(|part| part == name)
    }
}

impl Manifest {
    /// Creates an empty manifest.
    pub(super) fn new(log_id: u128, lineage_id: u128) -> Manifest {
        Manifest {
            log_id,
            lineage_id,
            cell: None,
            complete_ms: 0,
            spans: Vec::new(),
            removed: Vec::new(),
            owners: Vec::new(),
            forks: Vec::new(),
            has_level_10: false,
        }
    }

    /// Whether the nodes may have dropped live records, which only this backup has then.
    #[must_use]
    pub fn is_tiered(&self) -> bool {
        let newest = self.spans.iter().rev().find_map(|span| span.checkpoints.last());
        newest.is_some_and(|checkpoint| checkpoint.is_tiered)
    }

    /// The position after the last copied batch; `None` before the first.
    #[must_use]
    pub fn end_place(&self) -> Option<LogPosition> {
        self.spans.last().map(Span::end_place)
    }

    /// Every object and every part of a checkpoint: name, length, digest.
    pub fn all(&self) -> impl Iterator<Item = (String, u64, &str)> {
        self.object_refs().map(|object| (object.name, object.bytes, object.digest))
    }

    /// Every object and every part of a checkpoint.
    pub(super) fn object_refs(&self) -> impl Iterator<Item = ObjectRef<'_>> {
        self.spans.iter().flat_map(|span| {
            let objects = span.objects.iter().map(Object::to_ref);
            objects.chain(span.checkpoints.iter().flat_map(Checkpoint::part_refs))
        })
    }

    /// Whether the backup has an object with this name. Each deletion calls this, so it builds only
    /// the names of one segment or checkpoint.
    pub(super) fn lists(&self, name: &str) -> bool {
        let Some((folder, rest)) = name.split_once('/') else { return false };
        let Some(number) = number_in(rest) else { return false };
        match folder {
            SEGMENTS => self.spans.iter().any(|span| span.lists_object(number, name)),
            CHECKPOINTS => self.spans.iter().any(|span| span.lists_part(number, name)),
            _ => false,
        }
    }

    /// Whether this is the name of the list of one of the forks, or of its spare copy.
    pub(super) fn lists_fork(&self, name: &str) -> bool {
        self.forks.iter().flat_map(Fork::list_names).any(|listed| listed == name)
    }

    /// Whether the name falls into a hole between two listed objects. Only the partial manifest of
    /// an `Outline` has such holes, and the entries that it leaves out may include the name.
    pub(super) fn omits(&self, name: &str) -> bool {
        let Some((SEGMENTS, rest)) = name.split_once('/') else { return false };
        end_in(rest).is_some_and(|end| self.spans.iter().any(|span| span.omits(end)))
    }
}

/// The segment in the name of an object of batches.
pub(super) fn segment_in(name: &str) -> Option<u64> {
    number_in(name.strip_prefix(SEGMENTS)?.strip_prefix('/')?)
}

/// The segment and the end offset in the name of an object, after its folder.
pub(super) fn end_in(name: &str) -> Option<(u64, u64)> {
    Some((number_in(name)?, name.split('-').nth(2)?.parse().ok()?))
}

/// The segment or the LSN with which a name begins, after its folder.
pub(super) fn number_in(name: &str) -> Option<u64> {
    name.split_once('-')?.0.parse().ok()
}

/// The first half of the BLAKE3 hash, in hexadecimal digits.
pub(super) fn digest(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex()[..DIGEST_DIGITS].to_owned()
}

pub(super) fn hex(id: u128) -> String {
    format!("{id:032x}")
}

/// The inverse of [`hex`].
pub(super) fn parse_hex(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok()
}

#[cfg(test)]
pub(super) mod tests {
    use cairnlog_engine::answers::Epoch;
    use cairnlog_format::batch::EpochStart;

    use super::*;

    pub(crate) fn position(segment: u64, offset: u64, lsn: u64) -> LogPosition {
        let lsn = Lsn::new(lsn);
        let epoch = Epoch::new(1);
        LogPosition { segment, offset, lsn, epoch, link: u32::try_from(offset).unwrap() }
    }

    /// A manifest of the start of a log, with an object for each end.
    pub(crate) fn manifest(ends: &[(u64, u64, u64)]) -> Manifest {
        let mut span = Span::new(None);
        for (segment, offset, lsn) in ends {
            let start = span.end_place();
            let end = position(*segment, *offset, *lsn);
            let last_ms = 1000 * lsn;
            let digest = digest(&offset.to_le_bytes());
            span.objects.push(Object { start, end, last_ms, bytes: *offset, digest, owner_tag: 0 });
        }
        Manifest {
            cell: Some(vec![1, 2]),
            complete_ms: 9,
            spans: vec![span],
            removed: vec![("segments/07-0".to_owned(), 5)],
            ..Manifest::new(7, 8)
        }
    }

    /// Manifests that earlier versions have written.
    fn golden_manifests() -> Vec<Vec<u8>> {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/manifest");
        let lines = std::fs::read_to_string(path).unwrap();
        let mut manifests = Vec::new();
        for (_, digits) in lines.lines().filter_map(|line| line.split_once(' ')) {
            let byte_at = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
            manifests.push((0..digits.len()).step_by(2).map(byte_at).collect());
        }
        manifests
    }

    #[test]
    fn a_manifest_decodes_to_itself() {
        let mut manifest = manifest(&[(1, 8192, 3), (1, 16384, 9), (2, 8192, 12)]);
        let start = EpochStart { lineage_id: 8, incarnation: 3, nonce: 4 };
        let started = EpochEntry::new(Epoch::new(1), Lsn::FIRST, (1, 4096), start);
        manifest.spans[0].epochs.push(started);
        let parts = vec![(7, digest(b"x"))];
        let checkpoint =
            Checkpoint { lsn: 9, time_ms: 1, first_lsn: 1, parts, owner_tag: 0, is_tiered: false };
        manifest.spans[0].checkpoints.push(checkpoint);
        let at = position(5, 4096, 40);
        manifest.spans.push(Span::new(Some(LogStart { at, time_ms: 3, started })));
        assert!(manifest.encode().starts_with(br#"{"format":7,"#));
        assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest.clone()));
        let of_formats_1_and_2 = golden_manifests();
        assert_eq!(of_formats_1_and_2.len(), 2);
        for old in of_formats_1_and_2 {
            assert_eq!(Head::decode(&old).unwrap().encode(), manifest.encode());
        }
        let names: Vec<_> = manifest.all().map(|(name, ..)| name).collect();
        assert_eq!(names[0], "segments/00000000000000000001-0-8192-00002000");
        assert_eq!(names[1], "segments/00000000000000000001-8192-16384-00004000");
        assert_eq!(names[2], "segments/00000000000000000002-0-8192-00002000");
        assert!(names[3].starts_with("checkpoints/00000000000000000009-0-"), "{names:?}");
    }

    /// The golden file has the JSON of a head, and after `#` that of the list of its fork.
    #[test]
    fn the_bytes_of_a_swapped_manifest_stay() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/swapped_manifest");
        let text = std::fs::read_to_string(path).unwrap();
        let [present, fork] = fuzzing::decode_unchecked_histories(&text).try_into().unwrap();
        let encoded = String::from_utf8(present.encode()).unwrap();
        assert_eq!(encoded.lines().next(), text.lines().next());

        let names_of = |manifest: &Manifest| Vec::from_iter(manifest.all().map(|(name, ..)| name));
        let present_names = [
            "segments/00000000000000000001-0-8192-00000005",
            "segments/00000000000000000001-8192-12288-00000006_abcd1234",
            "segments/00000000000000000002-0-8192-00000007-9-01234567_abcd1234",
            "checkpoints/00000000000000000003-0-01234567",
            "checkpoints/00000000000000000009-0-01234567_abcd1234",
        ];
        assert_eq!(names_of(&present), present_names);
        assert_eq!(present_names.map(tag_in), [0, 0xabcd_1234, 0xabcd_1234, 0, 0xabcd_1234]);
        assert_eq!(Object::range_and_horizon_in(present_names[2]).unwrap().1, 9);
        let fork_names = [
            present_names[0],
            "segments/00000000000000000001-8192-20480-00000009",
            present_names[3],
            "checkpoints/00000000000000000006-0-01234567",
        ];
        assert_eq!(names_of(&fork), fork_names);

        let without_level_10 = text.replacen(r#""format":8"#, r#""format":7"#, 1);
        assert_eq!(fuzzing::decode_unchecked_histories(&without_level_10), []);
    }

    #[test]
    fn a_compacted_object_has_its_horizon_in_its_name() {
        let mut manifest = manifest(&[(1, 8192, 3), (2, 8192, 12)]);
        let object = &mut manifest.spans[0].objects[0];
        *object = object.clone().with_content(b"living", Lsn::new(11));
        let range = "segments/00000000000000000001-0-8192-00002000";
        let name = object.name();
        assert_eq!(name, format!("{range}-11-{}", &digest(b"living")[..8]));
        assert_eq!(Object::range_and_horizon_in(&name), Some((range, 11)));
        assert_eq!(Object::range_and_horizon_in(range), None);
        assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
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
        for name in ["/etc/passwd", "segments/../../x", "segments//x", "pages/../x", "lock"] {
            other.removed = vec![(name.to_owned(), 0)];
            assert!(Manifest::decode(&other.encode()).is_err(), "{name}");
        }
        let newer = br#"{"format":9}"#;
        let newer = [&newer[..], b"\n", digest(newer).as_bytes()].concat();
        assert_eq!(Manifest::decode(&newer), Err(ManifestError::Newer(9)));
    }
}
