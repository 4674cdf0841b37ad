//! The file names in a log's directory. Other names are reported and left alone. Names never come
//! from records or users.

use crate::format::bytes::parse_number;
use crate::format::checkpoint::{self, Kind};
use crate::format::{fork, parity, segment};
use crate::{Epoch, Lsn};

/// What a file name stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    Superblock,
    Watermark,
    Segment(u64),
    /// A dropped segment, kept for reuse.
    Spare(u64),
    /// A checkpoint at this LSN, of the engine or the embedder.
    Checkpoint(Kind, Lsn),
    /// A checkpoint of another replica at this LSN, for installing a snapshot.
    Transfer(Lsn),
    /// The parity of a sealed segment.
    Parity(u64),
    /// The old version of a replaced file. Only users remove it.
    Replaced,
    /// Records from this LSN on that a truncation removed. Only users remove it.
    Fork(Lsn, Epoch),
    /// Reserved space for a fork.
    Reserve,
    /// The position of a consumer. The number comes from its name.
    Consumer(u128),
    /// The index of the streams in this part of the log.
    StreamIndex(Lsn, Lsn),
    /// An unfinished file of an interrupted operation.
    Temporary,
    Foreign,
}

pub(crate) const SUPERBLOCK_FILE_NAME: &str = "superblock";
pub(crate) const WATERMARK_FILE_NAME: &str = "watermark";
/// The file that reserves space for a fork.
pub(crate) const RESERVE_FILE_NAME: &str = "fork.reserve";
/// The file in which a server notes the lineages of the log.
const LINEAGES_FILE_NAME: &str = "lineages";
/// The file in which a server notes the addresses of its backups.
const BACKUPS_FILE_NAME: &str = "backups.json";
const TRANSFER_SUFFIX: &str = ".transfer";
const SPARE_SUFFIX: &str = ".spare";
const CONSUMER_SUFFIX: &str = ".consumer";
const STREAM_INDEX_SUFFIX: &str = ".streams";
pub(crate) const TEMPORARY_SUFFIX: &str = ".tmp";
/// Suffix of a segment that the scrub is repairing. It differs from [`TEMPORARY_SUFFIX`], because a
/// truncation may write the same segment at the same time.
pub(crate) const MEND_SUFFIX: &str = ".mend.tmp";
/// Suffix of a segment that is being repaired with data of other replicas.
pub(crate) const SEGMENT_REPAIR_SUFFIX: &str = ".splice.tmp";

/// Stands between the name of a replaced file and a number.
const REPLACED_INFIX: &str = ".replaced-";

/// The name for the `nth` old version of a file.
pub(crate) fn replaced_name(name: &str, nth: u32) -> String {
    format!("{name}{REPLACED_INFIX}{nth}")
}

/// Whether `kept` is an old version of the file `name`.
pub(crate) fn is_replaced(kept: &str, name: &str) -> bool {
    let is_of_file = kept.strip_prefix(name).is_some_and(|rest| rest.starts_with(REPLACED_INFIX));
    is_of_file && classify(kept) == Name::Replaced
}

pub(crate) fn spare_name(number: u64) -> String {
    format!("{number:020}{SPARE_SUFFIX}")
}

pub(crate) fn transfer_name(lsn: Lsn) -> String {
    format!("{:020}{TRANSFER_SUFFIX}", lsn.get())
}

pub(crate) fn stream_index_name(start_lsn: Lsn, end_lsn: Lsn) -> String {
    format!("{:020}-{:020}{STREAM_INDEX_SUFFIX}", start_lsn.get(), end_lsn.get())
}

pub(crate) fn consumer_name(number: u128) -> String {
    format!("{number:032x}{CONSUMER_SUFFIX}")
}

pub(crate) fn classify(name: &str) -> Name {
    match name {
        SUPERBLOCK_FILE_NAME => Name::Superblock,
        WATERMARK_FILE_NAME => Name::Watermark,
        RESERVE_FILE_NAME => Name::Reserve,
        _ => numbered(name).or_else(|| derived(name)).unwrap_or(Name::Foreign),
    }
}

/// Whether a file belongs neither to the log nor to its server. The engine leaves the files of a
/// server alone, like foreign ones, but does not report them.
pub(crate) fn is_unknown(name: &str) -> bool {
    let is_lineages = name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(name) == LINEAGES_FILE_NAME;
    classify(name) == Name::Foreign && !is_lineages && !is_backup_list(name)
}

/// Whether a directory with only this file counts as empty.
///
/// A server writes the list of its backups again when the file is missing, also while an operator
/// empties the directory.
#[must_use]
pub fn leaves_directory_empty(name: &str) -> bool {
    name == "lost+found" || is_backup_list(name)
}

/// Whether this is the list of a server's backups, or an unfinished version of it.
fn is_backup_list(name: &str) -> bool {
    name.strip_prefix(BACKUPS_FILE_NAME)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with(TEMPORARY_SUFFIX))
}

/// The files that have numbers in their names.
fn numbered(name: &str) -> Option<Name> {
    let (stem, suffix) = name.split_at(name.rfind('.')?);
    let lsn = |digits| parse_number(digits, "").map(Lsn::new);
    match suffix {
        SPARE_SUFFIX => parse_number(stem, "").map(Name::Spare),
        TRANSFER_SUFFIX => lsn(stem).map(Name::Transfer),
        CONSUMER_SUFFIX => {
            let number = u128::from_str_radix(stem, 16).ok()?;
            (consumer_name(number) == name).then_some(Name::Consumer(number))
        }
        STREAM_INDEX_SUFFIX => {
            let (start, end) = stem.split_once('-')?;
            Some(Name::StreamIndex(lsn(start)?, lsn(end)?))
        }
        _ => segment::parse_file_name(name)
            .map(Name::Segment)
            .or_else(|| parity::parse_file_name(name).map(Name::Parity))
            .or_else(|| fork::parse_file_name(name).map(|(lsn, epoch)| Name::Fork(lsn, epoch)))
            .or_else(|| {
                checkpoint::parse_file_name(name).map(|(kind, lsn)| Name::Checkpoint(kind, lsn))
            }),
    }
}

/// Old versions of files, and unfinished files.
fn derived(name: &str) -> Option<Name> {
    if let Some((replaced, nth)) = name.split_once(REPLACED_INFIX)
        && !nth.is_empty()
        && nth.bytes().all(|b| b.is_ascii_digit())
    {
        let kept = classify(replaced);
        return matches!(kept, Name::Superblock | Name::Segment(_) | Name::Checkpoint(..))
            .then_some(Name::Replaced);
    }
    let being_mended = name.strip_suffix(MEND_SUFFIX).or(name.strip_suffix(SEGMENT_REPAIR_SUFFIX));
    let unfinished = match being_mended.and_then(segment::parse_file_name) {
        Some(number) => Name::Segment(number),
        None => classify(name.strip_suffix(TEMPORARY_SUFFIX)?),
    };
    match unfinished {
        Name::Spare(_) | Name::Reserve | Name::Consumer(_) | Name::Temporary | Name::Foreign => {
            None
        }
        _ => Some(Name::Temporary),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// S4.
    #[test]
    fn only_our_names_are_ours() {
        assert_eq!(classify("superblock"), Name::Superblock);
        assert_eq!(classify("watermark"), Name::Watermark);
        assert_eq!(classify("00000000000000000007.seg"), Name::Segment(7));
        assert_eq!(classify(&spare_name(3)), Name::Spare(3));
        let transfer = transfer_name(Lsn::new(9));
        assert_eq!(classify(&transfer), Name::Transfer(Lsn::new(9)));
        assert_eq!(classify(&format!("{transfer}.tmp")), Name::Temporary);
        assert_eq!(classify(&parity::file_name(7)), Name::Parity(7));
        let state = checkpoint::file_name(Kind::State, Lsn::new(9));
        assert_eq!(classify(&state), Name::Checkpoint(Kind::State, Lsn::new(9)));
        assert_eq!(classify(&format!("{state}.tmp")), Name::Temporary);
        assert_eq!(classify(&replaced_name("superblock", 2)), Name::Replaced);
        let fork = fork::file_name(Lsn::new(7), Epoch::new(3));
        assert_eq!(classify(&fork), Name::Fork(Lsn::new(7), Epoch::new(3)));
        assert_eq!(classify(&format!("{fork}.tmp")), Name::Temporary);
        assert_eq!(classify("fork.reserve"), Name::Reserve);
        assert_eq!(classify(&consumer_name(7)), Name::Consumer(7));
        assert_eq!(classify("7.consumer"), Name::Foreign);
        let index = stream_index_name(Lsn::new(7), Lsn::new(9));
        assert_eq!(classify(&index), Name::StreamIndex(Lsn::new(7), Lsn::new(9)));
        assert_eq!(classify(&format!("{index}.tmp")), Name::Temporary);
        assert_eq!(classify("7-9.streams"), Name::Foreign);
        assert_eq!(classify("00000000000000000007.seg.mend.tmp"), Name::Temporary);
        assert_eq!(classify("superblock.mend.tmp"), Name::Foreign);
        assert_eq!(classify("00000000000000000007.seg.splice.tmp"), Name::Temporary);
        assert_eq!(classify("superblock.splice.tmp"), Name::Foreign);
        assert!(is_replaced("00000000000000000007.seg.replaced-2", "00000000000000000007.seg"));
        assert!(!is_replaced("00000000000000000008.seg.replaced-2", "00000000000000000007.seg"));
        assert!(!is_replaced(
            "00000000000000000007.seg.replaced-2.tmp",
            "00000000000000000007.seg"
        ));
        assert_eq!(classify("00000000000000000007.seg.replaced-1.tmp"), Name::Temporary);
        for name in ["superblock.tmp", "watermark.tmp", "00000000000000000007.seg.tmp"] {
            assert_eq!(classify(name), Name::Temporary, "{name}");
        }
        let foreign = ["a.tmp", ".tmp", "7.seg", "x.spare", "superblock.tmp.tmp", "", "base"];
        for name in foreign {
            assert_eq!(classify(name), Name::Foreign, "{name}");
        }
    }
}
