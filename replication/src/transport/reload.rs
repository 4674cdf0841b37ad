//! Decides which of the changed files in a folder of certificates a running process uses.
//!
//! Invariants
//!  RELOAD-1. A file that would lock the process out is refused, and the previous one stays in use.
//!      Test: `a_wrong_file_is_refused`.
//!  RELOAD-2. An unusable certificate does not delay a change of the names, nor the other way
//!      round. Test: `names_and_certificates_are_reloaded_separately`.
//!  RELOAD-3. While a first list of names is unusable, no new CA is trusted. Test:
//!      `a_new_ca_waits_for_its_names`.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use super::error::{TransportError, file_error};
use super::permitted::{NAMES_FILE, PermittedNames};
use super::security::Security;
use super::validity::check_dates;
use crate::protocol::node_id::NodeId;

impl Security {
    /// What to use from now on, and why a file of the folder is not part of it. `connected` are the
    /// nodes at the other ends of the open connections.
    pub(super) fn reload(
        &self,
        folder: &Path,
        connected: &BTreeSet<NodeId>,
    ) -> (Security, Option<TransportError>) {
        let (next, failure) = self.usable_files(folder, connected);
        let awaits_names =
            !next.names.has_file() && folder.join(NAMES_FILE).symlink_metadata().is_ok();
        if awaits_names && !next.has_same_authorities(self) {
            return (self.clone(), failure);
        }
        (next, failure)
    }

    fn usable_files(
        &self,
        folder: &Path,
        connected: &BTreeSet<NodeId>,
    ) -> (Security, Option<TransportError>) {
        let mut failure = None;
        let certificates = self.next_certificates(folder).unwrap_or_else(|error| {
            failure = Some(error);
            self.clone()
        });
        let names = self.next_names(folder, connected).unwrap_or_else(|error| {
            failure.get_or_insert(error);
            Arc::clone(&self.names)
        });

        let both = certificates.clone().with_names(&names);
        if both.node() == self.node() {
            return (both, failure);
        }
        let only_names = self.clone().with_names(&names);
        if only_names.node() == self.node() {
            let error = file_error(&both.pair.file, self.describe_change_to(&both));
            return (only_names, failure.or(Some(error)));
        }
        let error = file_error(&folder.join(NAMES_FILE), self.describe_change_to(&both));
        let only_certificates = certificates.with_names(&self.names);
        let next =
            if only_certificates.node() == self.node() { only_certificates } else { self.clone() };
        (next, failure.or(Some(error)))
    }

    fn next_certificates(&self, folder: &Path) -> Result<Security, TransportError> {
        let next = Security::without_names(folder)?;
        if next.has_same_certificates(self) {
            return Ok(next);
        }
        check_dates(&next.certificates(), &next.pair.file)?;
        // A single server may trust only the CA of its clients, and never pass this check.
        if self.node().is_some()
            && self.verify_own_chain().is_ok()
            && let Err(error) = next.verify_own_chain()
        {
            let reason = format!(
                "other nodes with this ca.pem would refuse the certificate ({error}). It needs a \
                 CA in that file, its intermediate certificates, and both server and client \
                 authentication"
            );
            return Err(file_error(&next.pair.file, reason));
        }
        Ok(next)
    }

    fn next_names(
        &self,
        folder: &Path,
        connected: &BTreeSet<NodeId>,
    ) -> Result<Arc<PermittedNames>, TransportError> {
        let next = PermittedNames::read(folder)?;
        let known = connected.iter().copied().chain(self.node()).collect();
        let checked = self.names.check_successor(&next, known);
        checked.map_err(|reason| file_error(&folder.join(NAMES_FILE), reason))?;
        Ok(Arc::new(next))
    }

    fn describe_change_to(&self, next: &Security) -> String {
        match next.node() {
            Some(node) => format!(
                "the certificate would be that of node {node}, which is a different node ID than \
                 the one in use"
            ),
            None => format!("this node would exclude itself: {}", next.why_no_node()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::transport::Authority;

    fn node_with_names(authority: &Authority, folder: &Path) -> Security {
        authority.write_node(folder, NodeId::FIRST).unwrap();
        fs::write(folder.join(NAMES_FILE), "admins = ['a']").unwrap();
        Security::from_folder(folder).unwrap()
    }

    /// RELOAD-1.
    #[test]
    fn a_wrong_file_is_refused() {
        let authority = Authority::new().unwrap();
        let other = Authority::new().unwrap();
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path();
        let names = folder.join(NAMES_FILE);
        let of_other_authority = || {
            let trusted = fs::read(folder.join("ca.pem")).unwrap();
            other.write_node(folder, NodeId::FIRST).unwrap();
            fs::write(folder.join("ca.pem"), trusted).unwrap();
        };
        let mistakes: [(&dyn Fn(), &str); 6] = [
            (&of_other_authority, "cert.pem: other nodes with this ca.pem would refuse"),
            (&|| authority.write_client(folder).unwrap(), "both server and client"),
            (&|| authority.write_node(folder, NodeId::new(2).unwrap()).unwrap(), "of node 2"),
            (&|| fs::remove_file(&names).unwrap(), "names.toml: the file is missing"),
            (&|| fs::write(&names, "admins = ['a").unwrap(), "names.toml: line 1"),
            (&|| fs::write(&names, "nodes = {1 = 'b'}").unwrap(), "toml: this node would exclude"),
        ];
        for (make_mistake, cause) in mistakes {
            let security = node_with_names(&authority, folder);
            make_mistake();
            let (next, failure) = security.reload(folder, &BTreeSet::new());
            let failure = failure.unwrap().to_string();
            assert!(next.is_same_as(&security) && failure.contains(cause), "{failure}");
        }
    }

    /// RELOAD-3.
    #[test]
    fn a_new_ca_waits_for_its_names() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path();
        Authority::new().unwrap().write_node(folder, NodeId::FIRST).unwrap();
        let security = Security::from_folder(folder).unwrap();
        Authority::new().unwrap().write_node(folder, NodeId::FIRST).unwrap();
        let connected = [2, 3].into_iter().filter_map(NodeId::new).collect();
        for names in ["admins = [a]", "nodes = {1 = 'other'}", "nodes = {1 = 'node-1.cairnlog'}"] {
            fs::write(folder.join(NAMES_FILE), names).unwrap();
            let (next, failure) = security.reload(folder, &connected);
            assert!(next.is_same_as(&security) && failure.is_some(), "{names}");
        }
        fs::write(folder.join(NAMES_FILE), "admins = ['a']").unwrap();
        assert!(!security.reload(folder, &connected).0.has_same_authorities(&security));
    }

    /// RELOAD-2.
    #[test]
    fn names_and_certificates_are_reloaded_separately() {
        let authority = Authority::new().unwrap();
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path();
        let first = node_with_names(&authority, folder);

        fs::write(folder.join("key.pem"), "").unwrap();
        fs::write(folder.join(NAMES_FILE), "admins = []").unwrap();
        let (second, failure) = first.reload(folder, &BTreeSet::new());
        assert!(failure.is_some() && second.has_same_certificates(&first));
        assert_ne!(second.names, first.names);

        authority.write_node(folder, NodeId::FIRST).unwrap();
        fs::write(folder.join(NAMES_FILE), "").unwrap();
        let (third, failure) = second.reload(folder, &BTreeSet::new());
        assert!(failure.is_some() && !third.has_same_certificates(&second));
        assert_eq!(third.names, second.names);
    }
}
