//! Reads `names.toml`, which lists the certificates of the CA that belong to nodes and to
//! administrators. Without it, `node-N.cairnlog` is node N, and every other certificate is an
//! administrator. So a server needs the file unless `cert create` has made its CA: another CA may
//! also sign for strangers.
//!
//! Invariants
//!  PERMITTED-1. With the file, a certificate that it does not list gets no connection, and neither
//!      does one that matches two nodes. Test: `only_listed_certificates_are_permitted`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use cairnlog_protocol::node_id::NodeId;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::json;

use super::error::{TransportError, file_error};
use super::pem::read_file;
use super::subject::{CertificateName, Subject};
use crate::text_file::{decode_text, describe_toml_error};

pub(super) const NAMES_FILE: &str = "names.toml";
const DIGEST_BYTES: usize = 8;

/// The name in the certificate of a node, unless the file has `[nodes]`.
pub(super) fn node_name(node: NodeId) -> String {
    format!("node-{node}.cairnlog")
}

/// The reverse of [`node_name`].
fn node_of_name(name: &CertificateName) -> Option<NodeId> {
    let CertificateName::Dns(name) = name else { return None };
    let number = name.strip_prefix("node-")?.strip_suffix(".cairnlog")?;
    let node = NodeId::new(number.parse().ok()?)?;
    // Accept only the canonical form of the number.
    (node_name(node) == *name).then_some(node)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NamesFile {
    admins: Option<Names>,
    nodes: Option<BTreeMap<String, Names>>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a name in quotes, or a list of names")]
enum Names {
    One(String),
    Many(Vec<String>),
}

impl Names {
    fn parse(self) -> Result<BTreeSet<CertificateName>, String> {
        match self {
            Names::One(name) => Ok(BTreeSet::from([name.parse()?])),
            Names::Many(names) => names.iter().map(|name| name.parse()).collect(),
        }
    }
}

/// Who holds a permitted certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Holder {
    /// `None` for an administrator.
    pub(super) node: Option<NodeId>,
    /// The name that permits the certificate.
    pub(super) name: String,
}

/// The content of the file. The default stands for a folder without it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PermittedNames {
    /// `None` without the file.
    admins: Option<BTreeSet<CertificateName>>,
    /// `None` if the nodes have the names of [`node_name`].
    nodes: Option<BTreeMap<CertificateName, NodeId>>,
}

impl PermittedNames {
    pub(super) fn read(folder: &Path) -> Result<PermittedNames, TransportError> {
        let file = folder.join(NAMES_FILE);
        // A link to a missing file is an error: it must not permit everybody.
        if file.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(PermittedNames::default());
        }
        let text = decode_text(read_file(&file)?).map_err(|error| file_error(&file, error))?;
        PermittedNames::parse(&text).map_err(|reason| file_error(&file, reason))
    }

    fn parse(text: &str) -> Result<PermittedNames, String> {
        let file: NamesFile = toml::from_str(text).map_err(|error| {
            let (line, message) = describe_toml_error(text, &error);
            format!("line {line}: {message}")
        })?;
        if file.admins.is_none() && file.nodes.is_none() {
            return Err("the file has neither `admins` nor `[nodes]`".to_owned());
        }
        Ok(PermittedNames {
            admins: Some(file.admins.map(Names::parse).transpose()?.unwrap_or_default()),
            nodes: file.nodes.map(parse_nodes).transpose()?,
        })
    }

    pub(super) fn has_file(&self) -> bool {
        self.admins.is_some()
    }

    pub(super) fn has_nodes(&self) -> bool {
        self.nodes.is_some()
    }

    /// The holder of a certificate that the CA has signed, or why it is not permitted.
    pub(super) fn holder_of(&self, subject: &Subject) -> Result<Holder, String> {
        let mut nodes = BTreeMap::new();
        for name in subject.names() {
            if let Some(node) = self.node_of(name) {
                nodes.entry(node).or_insert(name);
            }
        }
        if nodes.len() == 1
            && let Some((node, name)) = nodes.pop_first()
        {
            return Ok(Holder { node: Some(node), name: name.to_string() });
        }

        let Some(admins) = &self.admins else {
            return Ok(Holder { node: None, name: subject.first_name() });
        };
        if !nodes.is_empty() {
            return Err(format!(
                "the certificate for {subject} is not permitted: in {NAMES_FILE}, it matches \
                 several nodes"
            ));
        }
        match subject.names().find(|name| admins.contains(name)) {
            Some(name) => Ok(Holder { node: None, name: name.to_string() }),
            None => Err(format!(
                "the certificate for {subject} is not permitted: {NAMES_FILE} lists none of its \
                 names"
            )),
        }
    }

    fn node_of(&self, name: &CertificateName) -> Option<NodeId> {
        match &self.nodes {
            Some(nodes) => nodes.get(name).copied(),
            None => node_of_name(name),
        }
    }

    /// Why a certificate is not that of a node.
    pub(super) fn why_no_node(&self, subject: &Subject) -> String {
        let lack = match (&self.nodes, self.holder_of(subject)) {
            (_, Err(reason)) => return reason,
            (Some(_), Ok(_)) => format!("`[nodes]` in {NAMES_FILE} lists none of its names"),
            (None, Ok(_)) => format!(
                "it has no name like node-N.cairnlog, and there is no {NAMES_FILE} with `[nodes]`"
            ),
        };
        format!("the certificate for {subject} is not that of a node: {lack}")
    }

    /// Whether some certificate can be that of `node`.
    pub(super) fn lists(&self, node: NodeId) -> bool {
        self.nodes.as_ref().is_none_or(|nodes| nodes.values().any(|listed| *listed == node))
    }

    /// The text of a proposed `names.toml`, with the present `admins`, and with `nodes`. `subject`
    /// has the names in the certificate of `own`, which is this node.
    pub(super) fn draft(&self, own: NodeId, subject: &Subject, nodes: &BTreeSet<NodeId>) -> String {
        let quote = |name: String| json!(name).to_string();
        let admins: Vec<String> =
            self.admins.iter().flatten().map(|name| quote(name.to_string())).collect();
        let mut lines = vec![
            format!("# A draft of {NAMES_FILE}. All nodes need the same file in their `tls_dir`."),
            "# List the certificates of all commands and Rust clients, such as \"ops.example.com\"."
                .to_owned(),
            "# `cairnlog clients` shows those that are connected.".to_owned(),
            format!("admins = [{}]", admins.join(", ")),
            "# List each node and standby by a name that the CA signs for no other machine."
                .to_owned(),
            "# A name such as node-1.cairnlog may be in the certificates of other clusters too."
                .to_owned(),
            format!("# The certificate of node {own} has {subject}."),
            "[nodes]".to_owned(),
        ];
        for node in nodes {
            let name = if *node == own { drafted_name(own, subject) } else { node_name(*node) };
            lines.push(format!("{node} = {}", quote(name)));
        }
        lines.join("\n") + "\n"
    }

    /// Equal for files with the same names, whatever their order and layout. `None` without the
    /// file. Nodes of different versions compare it, so its input must not change.
    pub(super) fn digest(&self) -> Option<String> {
        let admins: BTreeSet<String> =
            self.admins.as_ref()?.iter().map(CertificateName::to_string).collect();
        let nodes: Option<BTreeSet<String>> = self
            .nodes
            .as_ref()
            .map(|nodes| nodes.iter().map(|(name, node)| format!("{node} {name}")).collect());
        Some(short_digest(json!([admins, nodes]).to_string().as_bytes()))
    }

    /// The listed names with a wildcard, such as `*.example.com`. They match no certificate.
    pub(super) fn wildcards(&self) -> impl Iterator<Item = &CertificateName> {
        let of_nodes = self.nodes.iter().flat_map(BTreeMap::keys);
        self.admins.iter().flatten().chain(of_nodes).filter(|name| name.is_wildcard())
    }
}

/// Identifies some bytes in a few hexadecimal digits.
pub(super) fn short_digest(bytes: &[u8]) -> String {
    let hash = digest(&SHA256, bytes);
    hex::encode(&hash.as_ref()[..DIGEST_BYTES])
}

/// The name by which a draft lists the node with this certificate. The usual name comes first, so
/// that all nodes print the same list.
fn drafted_name(node: NodeId, subject: &Subject) -> String {
    let has_usual_name = subject.names().any(|name| node_of_name(name) == Some(node));
    match subject.names().next() {
        Some(name) if !has_usual_name => name.to_string(),
        _ => node_name(node),
    }
}

fn parse_nodes(
    table: BTreeMap<String, Names>,
) -> Result<BTreeMap<CertificateName, NodeId>, String> {
    let mut nodes = BTreeMap::new();
    for (key, names) in table {
        if key == "admins" {
            return Err("`admins` is inside `[nodes]`: move it above that line".to_owned());
        }
        let Some(node) = key.parse().ok().and_then(NodeId::new) else {
            return Err(format!("the key {key:?} in `[nodes]` is not a node ID, such as 1"));
        };
        for name in names.parse()? {
            if let Some(other) = nodes.insert(name.clone(), node) {
                return Err(format!("nodes {other} and {node} both have the name {name}"));
            }
        }
    }
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::subject::tests::subject;

    const FILE: &str = "admins = ['ops.example.com', 'cn:Backup', '*.example.com']
        [nodes]
        1 = 'log-1.example.com'
        2 = ['log-2.example.com', 'node-2.cairnlog']
        3 = 'spiffe://example.com/log-3'
    ";

    /// The node, or 0 for an administrator.
    fn holder(list: &PermittedNames, common_name: &str, names: &[&str]) -> Option<u64> {
        let holder = list.holder_of(&subject(common_name, names)).ok()?;
        Some(holder.node.map_or(0, NodeId::get))
    }

    /// PERMITTED-1.
    #[test]
    fn only_listed_certificates_are_permitted() {
        let list = PermittedNames::parse(FILE).unwrap();
        for (names, expected) in [
            (&["localhost", "LOG-1.example.com"][..], Some(1)),
            (&["log-2.example.com", "node-2.cairnlog"], Some(2)),
            (&["spiffe://example.com/log-3", "ops.example.com"], Some(3)),
            (&["ops.example.com"], Some(0)),
            (&["printer.example.com"], None),
            (&["*.example.com"], None),
            (&["node-1.cairnlog", "log-1.staging.example.com"], None),
            (&["log-1.example.com", "log-2.example.com", "ops.example.com"], None),
        ] {
            assert_eq!(holder(&list, "other", names), expected, "{names:?}");
        }
        assert_eq!(holder(&list, "Backup", &[]), Some(0));
    }

    #[test]
    fn nodes_have_their_usual_names_by_default() {
        let only_admins = PermittedNames::parse("admins = 'client.cairnlog'").unwrap();
        for (names, without_file, with_admins) in [
            (&["node-7.cairnlog"][..], Some(7), Some(7)),
            (&["client.cairnlog"], Some(0), Some(0)),
            (&["node-07.cairnlog"], Some(0), None),
            (&["node-1.cairnlog", "node-2.cairnlog"], Some(0), None),
        ] {
            assert_eq!(holder(&PermittedNames::default(), "x", names), without_file, "{names:?}");
            assert_eq!(holder(&only_admins, "x", names), with_admins, "{names:?}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (text, cause) in [
            ("# nothing", "neither `admins` nor `[nodes]`"),
            ("admin = []", "line 1: unknown field `admin`"),
            ("\nadmins = [\u{201c}a\u{201d}]", "line 2: column 11 has a typographic quote"),
            ("[nodes]\n1 = 'a'\nadmins = []", "move it above"),
            ("[nodes]\nnode-1 = 'a'", "is not a node ID"),
            ("[nodes]\n1 = 'a'\n2 = 'A'", "nodes 1 and 2 both have the name a"),
            ("admins = ['CN=ops']", "or cn:NAME"),
        ] {
            let error = PermittedNames::parse(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn the_digest_ignores_the_layout() {
        let digest = |text: &str| PermittedNames::parse(text).unwrap().digest().unwrap();
        let plain = digest("admins = ['a', 'b']\n[nodes]\n1 = 'c'");
        assert_eq!(plain, digest("admins = ['B', 'a'] # we\r\nnodes = {1 = ['c']}\r\n"));
        assert_ne!(plain, digest("admins = ['a', 'b']\n[nodes]\n2 = 'c'"));
        assert_ne!(plain, digest("admins = ['a', 'b']"));
        assert_eq!(PermittedNames::default().digest(), None);
    }

    #[test]
    fn a_draft_permits_the_nodes_and_the_present_admins() {
        let present = PermittedNames::parse("admins = 'cn:Jo \"J\" Smith'").unwrap();
        let nodes = [1, 2].into_iter().filter_map(NodeId::new).collect();
        let text = present.draft(NodeId::FIRST, &subject("a\nb", &["log-1.example.com"]), &nodes);
        let draft = PermittedNames::parse(&text).unwrap();
        assert_eq!(holder(&draft, "x", &["log-1.example.com"]), Some(1));
        assert_eq!(holder(&draft, "x", &["node-2.cairnlog"]), Some(2));
        assert_eq!(holder(&draft, "Jo \"J\" Smith", &[]), Some(0));
        assert_eq!(holder(&draft, "x", &["printer.example.com"]), None);
    }
}
