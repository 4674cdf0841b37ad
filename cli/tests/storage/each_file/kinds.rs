//! The kinds of files in a server's directory, and how they are damaged.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::slice;

use super::servers::SEGMENT_BYTES;
use crate::common::replicas::newest_batches;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    FlippedBit,
    CutShort,
    Missing,
}

/// What a node loses with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// Nothing that the node needs and cannot write again.
    Replaceable,
    /// The node's identity and its promises, in two copies.
    Identity,
    /// Records, or the only source of the streams, with parity.
    Protected,
    /// Records without parity.
    Unprotected,
    /// Something that only a program beside the server can write again.
    OfAnotherProgram,
}

/// Every kind of file, by its name without numbers. The segments have further cases.
const KINDS: &[(&str, Content)] = &[
    ("lock", Content::Replaceable),
    ("superblock", Content::Identity),
    ("watermark", Content::Replaceable),
    (".seg", Content::Protected),
    (".parity", Content::Replaceable),
    (".spare", Content::Replaceable),
    (".segments", Content::Replaceable),
    (".checkpoint", Content::Protected),
    (".horizon", Content::Replaceable),
    (".streams", Content::Replaceable),
    (".consumer", Content::OfAnotherProgram),
    ("fork.reserve", Content::Replaceable),
    ("scrub", Content::Replaceable),
    ("surveyed", Content::Replaceable),
    ("lineages", Content::Replaceable),
    ("limits", Content::Replaceable),
    ("backups.json", Content::Replaceable),
];
/// The kinds that only the nodes of a cluster need. `control` has the epoch store.
const CLUSTER_KINDS: &[(&str, Content)] = &[
    ("roster", Content::Replaceable),
    ("control/lock", Content::Replaceable),
    ("control/superblock", Content::Replaceable),
    ("control/watermark", Content::Replaceable),
    ("control/.seg", Content::Replaceable),
    ("control/fork.reserve", Content::Replaceable),
];
/// Kinds that a server may leave behind, and never reads after a start.
const LEFTOVERS: [&str; 3] = [".tmp", ".transfer", ".fork"];

/// Damage to files of one kind and one log.
#[derive(Debug)]
pub(super) struct Case {
    files: Vec<PathBuf>,
    pub(super) damage: Damage,
    pub(super) content: Content,
    /// Intact files that are removed, because a killed server would not have written them yet.
    unwritten: Vec<PathBuf>,
}

/// All cases for a directory. Panics if it has an unknown kind of file, or lacks a known one.
pub(super) fn cases_in(directory: &Path, nodes: usize, damage: Damage) -> Vec<Case> {
    let first_log = files_by_kind(directory);
    let second_log = files_by_kind(&directory.join("logs/2"));
    for kind in first_log.keys().chain(second_log.keys()) {
        let is_known = KINDS.iter().chain(CLUSTER_KINDS).any(|(known, _)| known == kind);
        let is_leftover = LEFTOVERS.iter().any(|suffix| kind.ends_with(suffix));
        assert!(is_known || is_leftover, "no case damages the files of the kind {kind:?}");
    }

    let case = |files: &[PathBuf], content| Case {
        files: files.to_vec(),
        damage,
        content,
        unwritten: Vec::new(),
    };
    let mut cases = Vec::new();
    let cluster_kinds = if nodes > 1 { CLUSTER_KINDS } else { &[] };
    for (kind, content) in KINDS.iter().chain(cluster_kinds) {
        let files = first_log.get(*kind).or_else(|| second_log.get(*kind));
        let files = files.unwrap_or_else(|| panic!("the server has no file of the kind {kind:?}"));
        // All files of a kind are damaged, so that none stands in for another.
        cases.push(case(if kind.ends_with(".seg") { &files[..1] } else { files }, *content));
    }

    let segments = &first_log[".seg"];
    let (newest, _) = newest_batches(directory);
    let prepared = &segments[segments.partition_point(|segment| *segment <= newest)..];
    cases.push(case(prepared, Content::Replaceable));
    cases.push(case(&[newest], Content::Unprotected));
    let unwritten = first_log[".segments"].clone();
    cases.push(Case { unwritten, ..case(&segments[..1], Content::Protected) });

    cases.push(case(&second_log["superblock"], Content::Identity));
    let is_compacted = |segment: &&PathBuf| segment.metadata().unwrap().len() < SEGMENT_BYTES;
    let compacted = second_log[".seg"].iter().rfind(is_compacted).unwrap();
    cases.push(case(slice::from_ref(compacted), Content::Protected));
    cases
}

/// The files of one log, each kind in the order of the names.
fn files_by_kind(log: &Path) -> BTreeMap<String, Vec<PathBuf>> {
    let mut kinds = BTreeMap::<String, Vec<PathBuf>>::new();
    let mut pending = vec![log.to_owned()];
    while let Some(path) = pending.pop() {
        if path.is_file() {
            let folder = if path.starts_with(log.join("control")) { "control/" } else { "" };
            let kind = format!("{folder}{}", without_number(name_of(&path)));
            kinds.entry(kind).or_default().push(path);
        } else if path != log.join("logs") {
            pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
    kinds.values_mut().for_each(|files| files.sort());
    kinds
}

fn name_of(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

fn without_number(name: &str) -> &str {
    let rest = name.trim_start_matches(|c: char| c.is_ascii_hexdigit() || c == '-');
    if rest.starts_with('.') { rest } else { name }
}

impl Case {
    pub(super) fn apply(&self) {
        for file in &self.unwritten {
            fs::remove_file(file).unwrap();
        }
        for file in &self.files {
            let bytes = fs::read(file).unwrap();
            // The damage hits content, not the zeros that pad it.
            let content: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
            let mut at = content.get(content.len() / 4).copied().unwrap_or(bytes.len() / 4);
            if self.content == Content::Unprotected {
                // After its last batch, a reused file has the content of an older segment.
                at = usize::try_from(newest_batches(self.directory()).1[0]).unwrap() + 40;
            }
            let opened = File::options().write(true).open(file).unwrap();
            match self.damage {
                Damage::FlippedBit => {
                    let flipped = bytes.get(at).unwrap_or(&0) ^ 4;
                    opened.write_all_at(&[flipped], at as u64).unwrap();
                }
                Damage::CutShort => opened.set_len(at as u64).unwrap(),
                Damage::Missing => fs::remove_file(file).unwrap(),
            }
        }
    }

    /// Whether the files record how the node has voted.
    pub(super) fn has_votes(&self) -> bool {
        self.content == Content::Identity || self.files[0].iter().any(|part| part == "control")
    }

    pub(super) fn directory(&self) -> &Path {
        self.files[0].parent().unwrap()
    }

    /// Whether the node's other files cannot replace what the damage has destroyed.
    pub(super) fn loses_data(&self) -> bool {
        match self.content {
            Content::Replaceable | Content::OfAnotherProgram => false,
            Content::Identity | Content::Protected => self.damage != Damage::FlippedBit,
            Content::Unprotected => true,
        }
    }

    pub(super) fn is_named_in(&self, text: &str) -> bool {
        self.files.iter().map(|file| name_of(file)).any(|name| {
            // Nothing records the LSN of a checkpoint that is gone.
            let is_unknown = self.damage == Damage::Missing && name.ends_with(".checkpoint");
            text.contains(if is_unknown { ".checkpoint" } else { name })
        })
    }
}
