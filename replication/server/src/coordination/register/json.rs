//! The JSON encoding that all stores use for the register.

use std::collections::BTreeMap;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LeaderId;
use cairnlog_protocol::members::{Members, Sets};
use cairnlog_protocol::node_id::NodeId;
use serde::{Deserialize, Serialize};

use super::{Register, StoreError};

const FORMAT_VERSION: u32 = 1;

/// Encodes a register as JSON.
#[must_use]
pub fn register_to_json(register: &Register) -> String {
    serde_json::to_string(&RegisterJson::from(register)).expect("the register is serializable")
}

/// Decodes a register from JSON.
///
/// # Errors
/// The text is not a register, or has a newer format.
pub fn register_from_json(text: &str) -> Result<Register, StoreError> {
    let json: RegisterJson = serde_json::from_str(text).map_err(|error| {
        StoreError(format!("cannot parse the stored election state as JSON: {error}"))
    })?;
    Register::try_from(json).map_err(|field| {
        StoreError(format!("the field `{field}` of the stored election state is invalid"))
    })
}

/// The JSON form. All versions of Cairnlog read these names.
#[derive(Debug, Serialize, Deserialize)]
struct RegisterJson {
    /// Version of the format: [`FORMAT_VERSION`].
    version: u32,
    /// Identifies the history of the log. This and the other 128-bit ids are in hexadecimal.
    lineage_id: String,
    epoch: u64,
    leader: u64,
    /// Identifies the leader's data directory.
    leader_incarnation: String,
    leader_nonce: String,
    active: bool,
    members: Vec<MembersJson>,
}

/// A set of members. The newest set comes first.
#[derive(Debug, Serialize, Deserialize)]
struct MembersJson {
    /// The epoch in which this membership took effect.
    since: u64,
    /// For each member's node number, the incarnation (unique id) of its data directory.
    directories: BTreeMap<u64, String>,
    lost: Vec<u64>,
}

fn hex(number: u128) -> String {
    format!("{number:032x}")
}

fn parse_hex(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok()
}

impl From<&Members> for MembersJson {
    fn from(members: &Members) -> MembersJson {
        let directories = members.directories.iter();
        MembersJson {
            since: members.since.get(),
            directories: directories
                .map(|(node, incarnation)| (node.get(), hex(*incarnation)))
                .collect(),
            lost: members.lost.iter().map(|node| node.get()).collect(),
        }
    }
}

impl From<&Register> for RegisterJson {
    fn from(register: &Register) -> RegisterJson {
        RegisterJson {
            version: FORMAT_VERSION,
            lineage_id: hex(register.lineage_id),
            epoch: register.epoch.get(),
            leader: register.leader.node,
            leader_incarnation: hex(register.leader.incarnation),
            leader_nonce: hex(register.leader.nonce),
            active: register.is_active,
            members: register.sets.iter().map(MembersJson::from).collect(),
        }
    }
}

impl TryFrom<RegisterJson> for Register {
    /// The name of the invalid field.
    type Error = &'static str;

    fn try_from(json: RegisterJson) -> Result<Register, &'static str> {
        if json.version != FORMAT_VERSION {
            return Err("version");
        }

        let mut members = json.members.into_iter().map(Members::try_from);
        let sets = Sets {
            members: members.next().ok_or("members")??,
            earlier: members.collect::<Result<_, _>>()?,
        };
        let leader = LeaderId {
            node: json.leader,
            incarnation: parse_hex(&json.leader_incarnation).ok_or("leader_incarnation")?,
            nonce: parse_hex(&json.leader_nonce).ok_or("leader_nonce")?,
        };
        let lineage_id = parse_hex(&json.lineage_id).ok_or("lineage_id")?;
        Ok(Register {
            lineage_id,
            epoch: Epoch::new(json.epoch),
            leader,
            is_active: json.active,
            sets,
        })
    }
}

impl TryFrom<MembersJson> for Members {
    type Error = &'static str;

    fn try_from(set: MembersJson) -> Result<Members, &'static str> {
        let mut directories = BTreeMap::new();
        for (node, incarnation) in set.directories {
            directories.insert(
                NodeId::new(node).ok_or("members")?,
                parse_hex(&incarnation).ok_or("members")?,
            );
        }
        let lost = set.lost.into_iter().map(NodeId::new).collect::<Option<_>>().ok_or("members")?;
        Ok(Members { since: Epoch::new(set.since), directories, lost })
    }
}
