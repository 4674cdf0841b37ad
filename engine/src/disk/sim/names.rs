//! The entries of the simulated directory: the current ones, the durable ones, and the unsynced
//! changes between the two.
//!
//! Invariants
//!  SIMNAMES-1. A change is applied completely or not at all, and only to the file it was made for.
//!      No file appears under a name that it never had. Test: `no_file_takes_the_name_of_another`.
//!  SIMNAMES-2. After a failed directory sync, no change becomes durable until the next power cut.
//!      Test: `a_failed_directory_sync_is_not_repaired_by_the_next`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use super::file::Inode;
use super::outcome::Outcome;
use super::random::Digest;
use crate::disk::{Entry, EntryKind};

/// The target of a name.
#[derive(Clone)]
pub(super) enum Node {
    File(Arc<Inode>),
    /// Stands for everything that is not a regular file. The number identifies the entry.
    Directory(u64),
}

impl Node {
    fn is_same(&self, other: &Node) -> bool {
        match (self, other) {
            (Node::File(this), Node::File(other)) => Arc::ptr_eq(this, other),
            (Node::Directory(this), Node::Directory(other)) => this == other,
            _ => false,
        }
    }
}

type Map = BTreeMap<String, Node>;

/// A change to the directory. With both `from` and `to` it is a rename. Without `from` it creates
/// or links a file, and without `to` it removes a name.
#[derive(Clone)]
struct Change {
    node: Node,
    from: Option<String>,
    to: Option<String>,
}

impl Change {
    /// Whether the change can be applied to these names.
    fn is_applicable(&self, names: &Map) -> bool {
        match (&self.from, &self.to) {
            (Some(from), _) => names.get(from).is_some_and(|node| node.is_same(&self.node)),
            (None, Some(to)) => !names.contains_key(to),
            (None, None) => false,
        }
    }

    /// Applies the change if that is possible.
    fn apply(&self, names: &mut Map) {
        if !self.is_applicable(names) {
            return;
        }
        if let Some(from) = &self.from {
            names.remove(from);
        }
        if let Some(to) = &self.to {
            names.insert(to.clone(), self.node.clone());
        }
    }
}

/// The names of the simulated directory.
#[derive(Clone, Default)]
pub(super) struct Names {
    current: Map,
    durable: Map,
    /// The changes from `durable` to `current`, in order.
    pending: Vec<Change>,
    sync_failed: bool,
}

impl Names {
    pub(super) fn get(&self, name: &str) -> io::Result<&Node> {
        self.current.get(name).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(super) fn list(&self) -> Vec<Entry> {
        let mut entries = Vec::with_capacity(self.current.len());
        for (name, node) in &self.current {
            let kind = match node {
                Node::File(inode) => EntryKind::File(file_length(inode)),
                Node::Directory(_) => EntryKind::Other,
            };
            entries.push(Entry { name: name.clone(), kind });
        }
        entries
    }

    /// The total size of all files. A file with several hard links counts once.
    pub(super) fn used_bytes(&self) -> u64 {
        let mut counted = BTreeSet::new();
        let mut bytes = 0;
        for node in self.current.values() {
            if let Node::File(inode) = node
                && counted.insert(Arc::as_ptr(inode))
            {
                bytes += file_length(inode);
            }
        }
        bytes
    }

    pub(super) fn create(&mut self, name: &str, inode: Arc<Inode>) {
        self.push(Change { node: Node::File(inode), from: None, to: Some(name.to_owned()) });
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let node = self.get(from)?.clone();
        match (&node, self.current.get(to)) {
            (Node::File(_), Some(Node::Directory(_))) => {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            (Node::Directory(_), Some(Node::File(_))) => {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            _ => {}
        }
        self.push(Change { node, from: Some(from.to_owned()), to: Some(to.to_owned()) });
        Ok(())
    }

    /// Creates the hard link `other` to a file.
    pub(super) fn link(&mut self, name: &str, other: &str) -> io::Result<()> {
        let node = self.get(name)?.clone();
        if matches!(node, Node::Directory(_)) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if self.current.contains_key(other) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.push(Change { node, from: None, to: Some(other.to_owned()) });
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) -> io::Result<()> {
        let node = self.get(name)?.clone();
        if matches!(node, Node::Directory(_)) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        self.push(Change { node, from: Some(name.to_owned()), to: None });
        Ok(())
    }

    pub(super) fn sync(&mut self) {
        if !self.sync_failed {
            self.durable.clone_from(&self.current);
            self.pending.clear();
        }
    }

    pub(super) fn fail_sync(&mut self) {
        self.sync_failed = true;
    }

    /// The names after a power cut. Their files are new inodes, so handles from before the power
    /// cut cannot modify them.
    pub(super) fn after_cut(&self, outcome: &mut Outcome) -> Names {
        let mut names = self.durable.clone();
        for change in &self.pending {
            if change.is_applicable(&names) && outcome.keeps_change() {
                change.apply(&mut names);
            }
        }

        // A file with several names gets one new inode.
        let mut survivors = BTreeMap::new();
        for node in names.values_mut() {
            if let Node::File(inode) = node {
                let survivor = survivors
                    .entry(Arc::as_ptr(inode))
                    .or_insert_with(|| Inode::new(inode.image().after_cut(outcome)));
                *inode = Arc::clone(survivor);
            }
        }
        Names { current: names.clone(), durable: names, pending: Vec::new(), sync_failed: false }
    }

    /// Adds every name and its content to a digest.
    pub(super) fn digest(&self, digest: &mut Digest) {
        digest.add_length(self.current.len());
        for (name, node) in &self.current {
            digest.add_bytes(name.as_bytes());
            match node {
                Node::File(inode) => inode.image().digest(digest),
                Node::Directory(_) => digest.add_number(0),
            }
        }
    }

    /// Creates or replaces a name, durably, for a test.
    pub(super) fn put_durably(&mut self, name: &str, node: Node) {
        self.remove_durably(name);
        self.durable.insert(name.to_owned(), node.clone());
        self.current.insert(name.to_owned(), node);
    }

    /// Durably removes the file or directory that `name` refers to, together with its other names
    /// and pending changes.
    pub(super) fn remove_durably(&mut self, name: &str) {
        for node in [self.current.get(name), self.durable.get(name)].map(Option::<&Node>::cloned) {
            let Some(node) = node else { continue };
            self.current.retain(|_, n| !n.is_same(&node));
            self.durable.retain(|_, n| !n.is_same(&node));
            self.pending.retain(|change| !change.node.is_same(&node));
        }
    }

    fn push(&mut self, change: Change) {
        change.apply(&mut self.current);
        self.pending.push(change);
    }
}

fn file_length(inode: &Inode) -> u64 {
    u64::try_from(inode.image().len()).expect("a length fits in 64 bits")
}
