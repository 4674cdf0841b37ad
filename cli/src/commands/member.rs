//! `member`: lists the nodes, or adds or removes a voter.
//!
//! A leader waits only [`LEADER_WAIT`] for a change, but a new node must first copy every log. So
//! `member add` follows the node's lag, and retries the request when the lag stops shrinking. It
//! sends no requests meanwhile, because a leader with several logs would queue them.
//!
//! Bounds: the command continues only while the lag in some log reaches a new minimum.

mod list;

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_health::replicas_of;
use cairnlog_replication::{ClientError, ErrorKind, MembershipChange, NodeId, Outcome};

use super::leading::rejection_failure;
use super::status::Reached;
use super::{connecting, facts, status};
use crate::args::{MemberArgs, MemberChange, Servers};
use crate::exit::Failure;
use crate::output::{human, print_message};

/// How long a leader waits for a change before it responds that the change has not finished.
const LEADER_WAIT: Duration = Duration::from_secs(15);
/// Longer than [`LEADER_WAIT`], so that the leader's response arrives.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn run(args: &MemberArgs) -> Result<(), Failure> {
    match (args.change, args.node) {
        (MemberChange::List, None) => list::run(&args.servers),
        (MemberChange::List, Some(node)) => {
            Err(format!("`member list` shows all nodes: remove the argument {node}").into())
        }
        (_, Some(node)) => change_membership(args, node),
        (_, None) => Err("no node is specified: add its ID".into()),
    }
}

/// Asks the leader to add or remove a voter. Repeats an addition while the new node catches up.
fn change_membership(args: &MemberArgs, node: NodeId) -> Result<(), Failure> {
    let Servers { cluster, format } = &args.servers;
    let change = MembershipChange { node, counts: args.change == MemberChange::Add };
    let started = Instant::now();
    let timeout = args.timeout.map_or(Duration::MAX, Duration::from_secs);
    let time_left = || timeout.saturating_sub(started.elapsed());
    let mut lag = Lag { node_id: node.get(), lowest_by_log: BTreeMap::new() };
    let mut is_retry = false;
    loop {
        let nodes = status::query_with_leader(cluster);
        let leader = status::leader_of(&nodes).map_err(Failure::no);
        let server = &leader.map_err(|failure| attempt_failure(failure, is_retry))?.server;
        lag.update(&nodes);

        let sent = Instant::now();
        let result = connecting::run(async {
            let time_limit = RESPONSE_TIMEOUT.min(time_left());
            let client = connecting::connect_to(cluster, server, time_limit).await?;
            Ok(client.change_member(server, change).await)
        })?;
        let error = match result {
            Ok(response) => return facts::print(&connecting::parse_json(&response)?, *format),
            Err(error) => error,
        };
        if !change.counts || !is_unfinished(&error, sent.elapsed()) {
            return Err(attempt_failure(rejection_failure(error), is_retry));
        }

        let mut has_advanced = false;
        while !time_left().is_zero() && lag.update(&status::query_all_members(cluster)?.0) {
            has_advanced = true;
            let behind = human::size(lag.bytes());
            print_message(format_args!("node {node} is catching up: {behind} behind"));
            thread::sleep(PROGRESS_INTERVAL.min(time_left()));
        }
        if !has_advanced || time_left().is_zero() {
            return Err(rejection_failure(error));
        }
        is_retry = true;
    }
}

/// The failure to report for one attempt. Exit code 1 means that the change was rejected, so a
/// failed retry must not have it: a leader has accepted the earlier request.
fn attempt_failure(failure: Failure, is_retry: bool) -> Failure {
    if !is_retry {
        return failure;
    }
    let reason = failure.message.unwrap_or_default();
    format!("the change may still take effect, but a retry failed: {reason}").into()
}

/// Whether the request only ran out of time, so that a retry is safe. If it fails before
/// `LEADER_WAIT`, a newer change may have superseded it, and a retry would cancel that change. The
/// exception is `Busy`: the leader's shorter wait for its other logs has run out.
fn is_unfinished(error: &ClientError, waited: Duration) -> bool {
    error.outcome() == Outcome::Unknown
        && (waited >= LEADER_WAIT || error.kind() == ErrorKind::Busy)
}

/// The replication lag of the new node, in bytes.
struct Lag {
    node_id: u64,
    lowest_by_log: BTreeMap<u32, u64>,
}

impl Lag {
    /// Records what the leaders report. Returns whether the lag in some log is lower than ever.
    fn update(&mut self, nodes: &[Reached]) -> bool {
        let mut has_shrunk = false;
        for replica in nodes.iter().flat_map(|node| replicas_of(&node.status)) {
            if let Some(&bytes) = replica.status.learners_behind_bytes.get(&self.node_id) {
                let lowest = self.lowest_by_log.entry(replica.log).or_insert(u64::MAX);
                has_shrunk |= bytes < *lowest;
                *lowest = bytes.min(*lowest);
            } else if let Some(lowest) = self.lowest_by_log.get_mut(&replica.log)
                && replica.status.members.contains(&self.node_id)
            {
                // The node has caught up in this log, and became a member.
                has_shrunk |= *lowest > 0;
                *lowest = 0;
            }
        }
        has_shrunk
    }

    fn bytes(&self) -> u64 {
        self.lowest_by_log.values().copied().fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_client::wire::request::Reason;
    use cairnlog_health::samples;
    use cairnlog_replication::Why;
    use serde_json::json;

    use super::*;
    use crate::exit::Exit;

    /// The leader of two logs, with the lag of one learner in each.
    fn leader(node_id: u64, lags: [u64; 2]) -> [Reached; 1] {
        let [first, second] = lags.map(|lag| BTreeMap::from([(node_id, lag)]));
        let log_2 = json!({"log": 2, "learners_behind_bytes": second});
        let status = json!({"learners_behind_bytes": first, "logs": [log_2]});
        [Reached { server: "a:1".to_owned(), status: samples::status(status) }]
    }

    #[test]
    fn only_a_shrinking_lag_of_the_new_node_is_progress() {
        let mut lag = Lag { node_id: 4, lowest_by_log: BTreeMap::new() };
        assert!(lag.update(&leader(4, [90, 50])));
        assert!(!lag.update(&leader(4, [90, 50])), "stalled");
        assert!(!lag.update(&leader(3, [0, 0])), "another node");
        assert!(lag.update(&leader(4, [90, 20])), "log 2 alone");
        assert_eq!(lag.bytes(), 110);
        assert!(!lag.update(&leader(4, [99, 20])));
        assert!(!lag.update(&leader(4, [95, 20])), "a fluctuating lag must end the wait");

        let status = json!({"logs": [{"log": 2, "members": [1, 2, 3, 4]}]});
        assert!(
            lag.update(&[Reached { server: "a:1".to_owned(), status: samples::status(status) }])
        );
        assert_eq!(lag.bytes(), 90);
    }

    #[test]
    fn a_failed_retry_is_not_a_rejection() {
        let exit = |is_retry| attempt_failure(Failure::no("no leader"), is_retry).exit;
        assert_eq!(exit(false), Exit::No);
        assert_eq!(exit(true), Exit::Failed);
    }

    #[test]
    fn a_refused_or_superseded_change_is_not_retried() {
        let why = || Why { reason: None, text: String::new() };
        assert!(is_unfinished(&ClientError::Unknown(why()), LEADER_WAIT));
        assert!(!is_unfinished(&ClientError::Unknown(why()), Duration::from_secs(3)));
        assert!(!is_unfinished(&ClientError::Final(why()), LEADER_WAIT));
        let other_log = Why { reason: Some(Reason::Busy), ..why() };
        assert!(is_unfinished(&ClientError::Unknown(other_log), Duration::from_secs(10)));
    }
}
