//! Deprecated names of the module `status`.
//!
//! Each type converts to and from the type of the same name at the crate root, which has the
//! documentation. The macro `old_struct!` in the parent module generates the conversions. Its
//! `lists` clause declares vectors whose items are converted, and `rest` supplies the fields that
//! only the new type has.

use serde_json::Value;

use crate::Role;

old_struct! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    FollowerStatus {
        node_id: u64,
        durable_lsn: u64,
        behind_bytes: u64,
        behind_ms: u64,
        in_service: bool,
        connected: bool,
        retained: bool,
    }
    rest crate::FollowerStatus::default()
}

old_struct! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    MismatchStatus {
        segment: u64,
        node_id: Option<u64>,
    }
}

old_struct! {
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    AtRisk {
        records: u64,
        bytes: u64,
        ms: u64,
    }
}

old_struct! {
    #[derive(Clone, Debug)]
    Status {
        node_id: u64,
        role: Role,
        leader: Option<u64>,
        epoch: u64,
        members: Vec<u64>,
        failover_ms: Option<u64>,
        first_lsn: u64,
        durable_lsn: u64,
        commit_lsn: u64,
        end_lsn: u64,
        degraded: bool,
        degraded_because: Option<String>,
        refuses_because: Option<String>,
        is_forming: bool,
        is_live: bool,
        is_ready: bool,
        not_ready_because: Option<String>,
        log_bytes: u64,
        damaged_segments: Vec<u64>,
        missing_lsn: Option<u64>,
        counters: Vec<(&'static str, &'static str, f64)>,
        events: Vec<(&'static str, u64)>,
    } lists {
        mismatches: MismatchStatus,
        followers: FollowerStatus,
    }
    rest crate::Status::default()
}

impl Status {
    #[must_use]
    pub fn at_risk(&self) -> Option<AtRisk> {
        crate::Status::from(self.clone()).at_risk().map(AtRisk::from)
    }

    #[must_use]
    pub fn to_json(&self) -> Value {
        crate::Status::from(self.clone()).to_json()
    }
}
