//! The health report of a cluster: finds leaders, replication lag and problems by comparing the
//! statuses of the nodes.

use std::collections::BTreeSet;

use cairnlog_client::{Role, Status};

use super::{Kind, NodeHealth, Problem, Replica, replicas_of, settings};

/// A node's replication progress in one log, according to the leader of that log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The end of what the node has synced.
    pub durable_lsn: u64,
    /// The lag in bytes.
    pub behind_bytes: u64,
    /// The lag in milliseconds.
    pub behind_ms: u64,
}

/// A node's address, as found in the status of some node.
#[derive(Debug)]
pub struct KnownAddress<'a> {
    /// The node.
    pub node_id: u64,
    /// Its host and port.
    pub address: &'a str,
}

/// A server that was asked for its status, and has not sent it.
#[derive(Clone, Debug)]
pub struct SilentServer {
    /// `None` if no other node knows the address.
    pub node_id: Option<u64>,
    /// Where it was asked. Needed only without `node_id`.
    pub address: String,
    /// Why the request failed.
    pub reason: String,
}

/// The statuses of the nodes that have responded.
#[derive(Debug)]
pub struct ClusterHealth<'a> {
    nodes: Vec<&'a Status>,
    silent: Vec<SilentServer>,
}

impl<'a> ClusterHealth<'a> {
    /// Collects the statuses.
    pub fn of(nodes: impl IntoIterator<Item = &'a Status>) -> ClusterHealth<'a> {
        ClusterHealth { nodes: nodes.into_iter().collect(), silent: Vec::new() }
    }

    /// Adds the servers that have not responded.
    #[must_use]
    pub fn with_silent(self, silent: Vec<SilentServer>) -> ClusterHealth<'a> {
        ClusterHealth { silent, ..self }
    }

    pub(super) fn silent(&self) -> &[SilentServer] {
        &self.silent
    }

    /// Whether the node was asked, and has not responded.
    pub(super) fn is_silent(&self, node_id: u64) -> bool {
        self.silent.iter().any(|server| server.node_id == Some(node_id))
    }

    /// Whether none of the responding nodes, learners aside, is connected to this one. False if
    /// only learners have responded.
    pub fn is_disconnected(&self, node_id: u64) -> bool {
        // A learner, such as a standby, may not know all nodes.
        let reporting: Vec<_> =
            self.nodes.iter().filter(|node| node.role != Role::Learner).collect();
        !reporting.is_empty() && reporting.iter().all(|node| !node.connected.contains(&node_id))
    }

    /// The status of each node.
    pub fn nodes(&self) -> &[&'a Status] {
        &self.nodes
    }

    /// Every log on every node.
    pub fn replicas(&self) -> impl Iterator<Item = Replica<'a>> {
        self.nodes.iter().flat_map(|node| replicas_of(node))
    }

    /// The numbers of the logs that any node reports, in ascending order.
    pub fn logs(&self) -> Vec<u32> {
        // A witness does not know the current list of logs, and may report a log that was replaced.
        // So witnesses are consulted only if no other node has responded.
        let has_data_node = self.replicas().any(|replica| !replica.status.is_witness());
        let listed =
            self.replicas().filter(|replica| !has_data_node || !replica.status.is_witness());
        let logs: BTreeSet<u32> = listed.map(|replica| replica.log).collect();
        logs.into_iter().collect()
    }

    /// The status of a log on its leader. The highest epoch wins, because a deposed leader may
    /// still report itself as leader.
    pub fn leader(&self, log: u32) -> Option<&'a Status> {
        let leaders =
            self.replicas().filter(|replica| replica.log == log && replica.status.is_leader());
        leaders.map(|replica| replica.status).max_by_key(|status| status.epoch)
    }

    /// The most reliable status of a log: the leader's or, without a leader, the longest replica's.
    pub fn best(&self, log: u32) -> Option<&'a Status> {
        self.leader(log).or_else(|| {
            let replicas = self.replicas().filter(|replica| replica.log == log);
            // `false` sorts before `true`, so every replica outranks a witness.
            let rank =
                |replica: &Replica<'_>| (!replica.status.is_witness(), replica.status.end_lsn);
            replicas.max_by_key(rank).map(|replica| replica.status)
        })
    }

    /// How far a node has replicated a log, according to the leader. `None` if the log has no
    /// leader, or if the node has not reported to that leader.
    pub fn progress(&self, node_id: u64, log: u32) -> Option<Progress> {
        let leader = self.leader(log)?;
        if leader.node_id == node_id {
            return Some(Progress {
                durable_lsn: leader.durable_lsn,
                behind_bytes: 0,
                behind_ms: 0,
            });
        }
        let follower = leader.followers.iter().find(|follower| follower.node_id == node_id)?;
        // A leader assumes an empty log (LSN 1 is the first) for a node that it has not heard from
        // since its election. That is not real progress.
        if follower.durable_lsn <= 1 && !follower.connected {
            return None;
        }
        Some(Progress {
            durable_lsn: follower.durable_lsn,
            behind_bytes: follower.behind_bytes,
            behind_ms: follower.behind_ms,
        })
    }

    /// The addresses of the leaders of all logs, and of their followers.
    pub fn addresses(&self) -> Vec<KnownAddress<'a>> {
        let mut addresses = Vec::new();
        for Replica { status, .. } in self.replicas() {
            if let (Some(node_id), Some(address)) = (status.leader, &status.leader_address) {
                addresses.push(KnownAddress { node_id, address });
            }
            for follower in &status.followers {
                let address = &follower.address;
                addresses.push(KnownAddress { node_id: follower.node_id, address });
            }
        }
        addresses.retain(|known| !known.address.is_empty());
        addresses
    }

    /// The ids of members (of any log) that have not responded.
    pub fn missing_members(&self) -> BTreeSet<u64> {
        let members = self.replicas().flat_map(|replica| &replica.status.members);
        members.copied().filter(|node_id| self.node(*node_id).is_none()).collect()
    }

    /// The status of a node, if it has responded.
    pub fn node(&self, node_id: u64) -> Option<&'a Status> {
        self.nodes.iter().copied().find(|node| node.node_id == node_id)
    }

    /// The problems of a node, for display: each cause is listed once.
    pub fn problems(&self, node: &Status) -> Vec<Problem> {
        // Peers also report a node's expiring certificate. Their reports are dropped if the node
        // reports the certificate itself.
        let reports_own_certificate = |node_id| self.node(node_id).is_some();
        let logs = self.logs();
        let mut problems = NodeHealth::of(node).problems;
        problems.retain(|problem| {
            let is_reported_by_owner = problem.certificate_of.is_some_and(reports_own_certificate);
            logs.contains(&problem.log) && !problem.is_duplicate && !is_reported_by_owner
        });
        let replicas = replicas_of(node);
        for log in logs {
            if !replicas.iter().any(|replica| replica.log == log) {
                problems.push(Problem::new(
                    log,
                    Kind::NotReady,
                    "this log is missing from the node's status",
                ));
            }
        }
        problems.extend(self.detect_foreign_cluster(node));
        problems.retain(|problem| !settings::KINDS.contains(&problem.kind));
        problems.extend(settings::problems_among(node, &self.nodes));
        problems.sort_by_key(|problem| problem.log);
        problems
    }

    /// Returns a problem if the id of the node's log 1 differs from that of most nodes. This
    /// happens if a wiped node was started without its peers; each log then looks healthy by
    /// itself.
    fn detect_foreign_cluster(&self, node: &Status) -> Option<Problem> {
        let own_id = node.log_id?;
        let log_ids = || self.nodes.iter().filter_map(|other| other.log_id);
        let count = |log_id: u128| log_ids().filter(|other| *other == log_id).count();
        // With a tie, either side may be the wrong one, so both are reported.
        let other = log_ids().find(|other| *other != own_id && count(*other) >= count(own_id))?;
        let text = format!(
            "the node belongs to another cluster: its log ID is {own_id:032x}, but other nodes \
             have {other:032x}. Check its --dir and --peer"
        );
        Some(Problem::new(1, Kind::Foreign, &text))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::samples;

    #[test]
    fn a_node_of_another_cluster_is_a_problem() {
        let node = |role: &str, id: &str| {
            samples::status(json!({"role": role, "ready": true, "log_id": id}))
        };
        let nodes = [node("leader", "0a"), node("leader", "7f"), node("follower", "0a")];
        let health = ClusterHealth::of(&nodes);
        assert_eq!(health.problems(&nodes[0]), []);
        let [problem] = &health.problems(&nodes[1])[..] else { panic!("one problem") };
        let expected = format!("another cluster: its log ID is {:032x}", 0x7f);
        assert!(problem.text.contains(&expected), "{problem:?}");
        let pair = ClusterHealth::of(&nodes[..2]);
        assert_eq!(pair.problems(&nodes[0]).len(), 1, "either of two may be the wrong one");
    }

    #[test]
    fn a_replica_without_kafka_is_a_problem_if_another_has_it() {
        let with = samples::status(
            json!({"role": "leader", "ready": true, "advertised": {"kafka": ["a:9092"]}}),
        );
        let [without, witness] = ["follower", "witness"]
            .map(|role| samples::status(json!({"role": role, "ready": true})));
        let health = ClusterHealth::of([&with, &without, &witness]);
        let [problem] = &health.problems(&without)[..] else { panic!("one problem") };
        assert_eq!(problem.kind, Kind::WithoutKafka);
        assert_eq!([health.problems(&with), health.problems(&witness)], [[], []]);
        assert_eq!(ClusterHealth::of([&without, &witness]).problems(&without), []);
    }

    #[test]
    fn another_token_file_is_a_problem_after_the_rollout() {
        let node = |fingerprint: &str, age_ms: u64| {
            let file = json!({"fingerprint": fingerprint, "age_ms": age_ms});
            samples::status(json!({"ready": true, "token_file": file}))
        };
        let [missed, updated] = ["0a", "7f"].map(|text| node(text, 10_000));
        let without_file = samples::status(json!({"ready": true}));
        let health = ClusterHealth::of([&missed, &updated, &updated, &without_file]);
        let [problem] = &health.problems(&missed)[..] else { panic!("one problem") };
        assert_eq!(problem.kind, Kind::TokensDiffer);
        assert_eq!([health.problems(&updated), health.problems(&without_file)], [[], []]);
        assert_eq!(ClusterHealth::of([&missed, &node("7f", 0)]).problems(&missed), []);
    }

    #[test]
    fn a_log_that_a_node_does_not_report_is_a_problem() {
        let log = |number: u32, role: &str| json!({"log": number, "role": role, "ready": true});
        let knowing = samples::status(
            json!({"role": "follower", "ready": true, "logs": [log(4, "follower")]}),
        );
        let late = samples::status(json!({"role": "follower", "ready": true}));
        // Log 4 has replaced log 2.
        let witness = samples::status(json!({"role": "witness", "ready": true,
            "logs": [{"log": 2, "role": "witness", "ready": false}, log(4, "witness")]}));
        let health = ClusterHealth::of([&late, &witness, &knowing]);
        assert_eq!(health.logs(), [1, 4]);
        assert_eq!(health.problems(&knowing), []);
        assert_eq!(health.problems(&witness), []);
        let expected =
            Problem::new(4, Kind::NotReady, "this log is missing from the node's status");
        assert_eq!(health.problems(&late), [expected]);
        assert_eq!(ClusterHealth::of([&witness]).logs(), [1, 2, 4]);
    }
}
