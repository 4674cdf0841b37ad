//! Calculates what would be lost if a leader failed now. No I/O and no clock.

use cairnlog_client::status::report::{FollowerStatus, Status};
use cairnlog_protocol::members::commit_quorum;

use crate::driver::voters::SecondCopy;

/// The fields `at_risk_records`, `at_risk_bytes` and `at_risk_ms` of the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AtRisk {
    pub(super) records: u64,
    pub(super) bytes: u64,
    pub(super) ms: u64,
}

impl AtRisk {
    /// `None` if the node does not lead. `second_copy` says how much of the log another replica
    /// has. It is set only if this leader is the only voter of a cluster that should have more.
    pub(super) fn of(status: &Status, second_copy: Option<SecondCopy>) -> Option<AtRisk> {
        if !status.is_leader() {
            return None;
        }
        // This leader commits by itself, so a commit does not show that another node has a record.
        if let Some(copy) = second_copy {
            let records = status.end_lsn.saturating_sub(copy.end_lsn.get().max(status.local_lsn()));
            let at_risk = AtRisk { records, bytes: copy.behind_bytes, ms: copy.behind_ms };
            return Some(if records == 0 { AtRisk::default() } else { at_risk });
        }

        let records = status.end_lsn.saturating_sub(status.commit_lsn);
        // The commit quorum is the leader and its fastest followers. The slowest of those followers
        // determines the risk. `+ 1` and `- 1` account for the leader.
        let followers_needed = commit_quorum(status.followers.len() + 1) - 1;
        if records == 0 || followers_needed == 0 {
            return Some(AtRisk::default());
        }

        let mut followers: Vec<&FollowerStatus> = status.followers.iter().collect();
        followers.sort_unstable_by_key(|follower| (follower.behind_bytes, follower.behind_ms));
        let slowest = followers[followers_needed - 1];
        Some(AtRisk { records, bytes: slowest.behind_bytes, ms: slowest.behind_ms })
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_client::status::report::Role;

    use super::*;

    #[test]
    fn the_slowest_follower_of_the_fastest_quorum_decides() {
        let follower = |behind_bytes, behind_ms| FollowerStatus {
            behind_bytes,
            behind_ms,
            ..FollowerStatus::default()
        };
        let leader = Status {
            role: Role::Leader,
            commit_lsn: 91,
            end_lsn: 102,
            followers: vec![follower(9000, 7000), follower(4096, 1500)],
            ..Status::default()
        };
        assert_eq!(AtRisk::of(&leader, None), Some(AtRisk { records: 11, bytes: 4096, ms: 1500 }));
        assert_eq!(AtRisk::of(&Status { role: Role::Follower, ..leader }, None), None);
    }
}
