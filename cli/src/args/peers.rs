//! Parses node ids and the values of `--peer`.
//!
//! Bounds: [`ADDRESSES_MAX`] addresses for each node.

use std::sync::Arc;

use cairnlog_replication::NodeId;

use super::location::parse_address;

const ADDRESSES_MAX: usize = 16;

/// A node and its addresses.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) addresses: Vec<String>,
}

/// The nodes listed in a single `--peer` argument.
pub(super) type PeerList = Arc<[Peer]>;

pub(super) fn parse_node(text: &str) -> Result<NodeId, String> {
    let number = text.parse().ok().and_then(NodeId::new);
    number.ok_or_else(|| "expected a node ID: a whole number, 1 or greater".to_owned())
}

pub(super) fn parse_peers(text: &str) -> Result<PeerList, String> {
    split_peers(text).iter().map(|peer| parse_peer(peer)).collect()
}

/// Splits a value of `--peer` into its nodes. White space separates nodes. A comma starts a new
/// node if the next word has the form `ID=ADDR`. Otherwise it adds an address to the current node.
pub(super) fn split_peers(text: &str) -> Vec<String> {
    let mut peers: Vec<String> = Vec::new();
    for part in text.split(',') {
        let mut words = part.split_whitespace();
        // An empty part becomes an empty address, which `parse_peer` refuses.
        let first_word = words.next().unwrap_or_default();
        match peers.last_mut() {
            Some(peer) if !first_word.contains('=') => {
                peer.push(',');
                peer.push_str(first_word);
            }
            _ => peers.push(first_word.to_owned()),
        }
        peers.extend(words.map(str::to_owned));
    }
    peers
}

fn parse_peer(text: &str) -> Result<Peer, String> {
    let Some((node, addresses)) = text.split_once('=') else {
        let text = "expected a node ID and its addresses, for example 2=10.0.0.2:7400,host:7400";
        return Err(text.to_owned());
    };
    let node = parse_node(node)?;
    let addresses = addresses.split(',').map(parse_address).collect::<Result<Vec<_>, _>>()?;
    if addresses.len() > ADDRESSES_MAX {
        let count = addresses.len();
        return Err(format!(
            "node {node} has {count} addresses, which exceeds the limit of {ADDRESSES_MAX}"
        ));
    }
    Ok(Peer { node, addresses })
}
