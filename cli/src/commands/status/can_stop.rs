//! `can-stop`: tells whether the appends to all logs would continue without a node.
//!
//! The leader of each log predicts the pause. But a leader notices a failure only after a while, so
//! the nodes that have to carry on must also respond to this command, and be ready. And a yes needs
//! two rounds of responses, because a burst of appends shows in the prediction only after a while.
//!
//! The only node of a cluster and an unknown node are refused at once, also with `--wait`.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_client::Survival;
use cairnlog_health::{ClusterHealth, format_estimate};
use cairnlog_replication::Status;
use cairnlog_server::frontend::IN_SYNC_MS;

use super::{Response, catch_up, print_failures, query_each, query_other_members, statuses};
use crate::args::CanStopArgs;
use crate::commands::connecting::REQUEST_TIMEOUT;
use crate::exit::Failure;
use crate::output::{self, print_message};

/// The longest acceptable pause while another follower lags. Without lag, the pause follows from
/// the configured timeouts, and waiting would not shorten it.
const LAGGING_PAUSE_MS_MAX: u64 = 3000;
/// After this time, a follower that still lacks earlier records is known to lag. The margin covers
/// the age of the leader's status.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(IN_SYNC_MS + 250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// While the command waits, it says why at this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn run(args: &CanStopArgs) -> Result<(), Failure> {
    let time_limit = Duration::from_secs(args.wait.unwrap_or(0));
    let started = Instant::now();
    let mut next_report = started;
    loop {
        let responses = decisive_responses(args.node.get(), CONFIRMATION_DELAY, || {
            let mut responses = query_each(&args.cluster, &args.cluster.servers, REQUEST_TIMEOUT)?;
            query_other_members(&args.cluster, &mut responses)?;
            Ok(responses)
        })?;
        let failure = match Question::new(&responses, args.node.get()).answer() {
            Ok(text) => return output::print(&format!("{text}\n")),
            Err(failure) => failure,
        };

        let time_left = time_limit.saturating_sub(started.elapsed());
        if time_left.is_zero() || !failure.is_temporary {
            print_failures(&responses);
            return Err(failure);
        }
        if Instant::now() >= next_report {
            print_failures(&responses);
            print_message(format_args!("waiting: {}", failure.message.unwrap_or_default()));
            next_report = Instant::now() + REPORT_INTERVAL;
        }
        thread::sleep(RETRY_INTERVAL.min(time_left));
    }
}

/// The first round of responses if it amounts to a no. Otherwise a second one, `delay` later.
fn decisive_responses(
    node_id: u64,
    delay: Duration,
    mut query: impl FnMut() -> Result<Vec<Response>, Failure>,
) -> Result<Vec<Response>, Failure> {
    let started = Instant::now();
    let responses = query()?;
    if Question::new(&responses, node_id).answer().is_err() {
        return Ok(responses);
    }
    thread::sleep(delay.saturating_sub(started.elapsed()));
    query()
}

/// The nodes that a log depends on, with its witness.
fn voters_of(leader: &Status) -> BTreeSet<u64> {
    let voters = leader.survival.iter().flat_map(|survival| survival.without.keys());
    voters.copied().chain([leader.node_id]).collect()
}

/// Whether the log has two members.
fn is_pair(leader: &Status) -> bool {
    leader.members.len() == 2
}

/// Whether one node can be stopped, according to one round of responses.
struct Question<'a> {
    node_id: u64,
    health: ClusterHealth<'a>,
    have_all_responded: bool,
}

impl<'a> Question<'a> {
    fn new(responses: &'a [Response], node_id: u64) -> Question<'a> {
        Question {
            node_id,
            health: ClusterHealth::of(statuses(responses)),
            have_all_responded: responses.iter().all(|response| response.status.is_ok()),
        }
    }

    /// The sentence for a yes. A failure is temporary if waiting may change the answer.
    fn answer(&self) -> Result<String, Failure> {
        let node_id = self.node_id;
        let leaders = self.leaders()?;
        self.check_node(&leaders)?;
        if let Some(reason) = self.health.node(node_id).and_then(|node| node.refused_files.first())
        {
            return Err(self.not_now(&format!("it has refused a changed file: {reason}")));
        }

        let mut longest_pause_ms = 0;
        for &(log, leader) in &leaders {
            let prefix = if leaders.len() > 1 { format!("in log {log}, ") } else { String::new() };
            let refuse = |reason: String| self.not_now(&format!("{prefix}{reason}"));
            let pause_ms = self.predicted_pause_ms(log, leader).map_err(refuse)?;
            longest_pause_ms = longest_pause_ms.max(pause_ms);
        }

        let detail = if longest_pause_ms == 0 {
            "appends would not pause".to_owned()
        } else {
            format!("appends would pause for about {}", format_estimate(longest_pause_ms))
        };
        Ok(format!("node {node_id} can be stopped now: {detail}"))
    }

    fn not_now(&self, reason: &str) -> Failure {
        let text = format!("node {} cannot be stopped now: {reason}", self.node_id);
        Failure { is_temporary: true, ..Failure::no(text) }
    }

    /// Each log with the status of its leader.
    fn leaders(&self) -> Result<Vec<(u32, &'a Status)>, Failure> {
        if self.health.nodes().is_empty() {
            return Err(Failure { is_temporary: true, ..Failure::from("no server responds") });
        }
        let mut leaders = Vec::new();
        for log in self.health.logs() {
            let Some(leader) = self.health.leader(log) else {
                return Err(self.not_now(&format!("no leader of log {log} responds")));
            };
            leaders.push((log, leader));
        }
        Ok(leaders)
    }

    /// Fails for an unknown node, and for one that is the only voter of a log.
    fn check_node(&self, leaders: &[(u32, &Status)]) -> Result<(), Failure> {
        let node_id = self.node_id;
        let mut is_known = self.health.node(node_id).is_some();
        for (_, leader) in leaders {
            let voters = voters_of(leader);
            if voters == BTreeSet::from([node_id]) {
                return Err(Failure::no(format!(
                    "node {node_id} cannot be stopped without stopping appends: it is the only \
                     voter"
                )));
            }
            is_known |= voters.contains(&node_id);
            is_known |= leader.learners_behind_bytes.contains_key(&node_id);
            is_known |= leader.standbys.iter().any(|standby| standby.node_id == node_id);
        }
        if is_known {
            return Ok(());
        }
        Err(format!(
            "node {node_id} is unknown: it is not a voter, no leader replicates to it, and no \
             server in --server has responded with that ID"
        )
        .into())
    }

    /// The pause of this log without the node, or the reason why the log needs the node.
    fn predicted_pause_ms(&self, log: u32, leader: &Status) -> Result<u64, String> {
        let survival = leader.survival.as_ref().ok_or("the leader has made no prediction")?;
        let voters = voters_of(leader);
        if !voters.contains(&self.node_id) {
            return Ok(0);
        }
        let unavailable = self.describe_unavailable(log, leader);
        let remaining = voters.len() - 1 - unavailable.len();
        if !unavailable.is_empty() && remaining <= voters.len() / 2 {
            return Err(unavailable.join("; "));
        }

        let has_lag = self.has_lag(leader, survival);
        let effect = match survival.without.get(&self.node_id).copied().flatten() {
            Some(pause_ms) if !has_lag || pause_ms <= LAGGING_PAUSE_MS_MAX => return Ok(pause_ms),
            Some(pause_ms) => {
                format!("appends would pause for about {}", format_estimate(pause_ms))
            }
            None => "appends would stop".to_owned(),
        };
        let lagging = catch_up::describe_lagging(leader);
        if !lagging.is_empty() {
            return Err(format!("{effect}: {}", lagging.join("; ")));
        }
        Err(match &survival.warning {
            Some(warning) => format!("{effect}: {warning}"),
            None if leader.node_id == self.node_id => format!(
                "{effect}: no other node would take over. With manual coordination, run \
                 `cairnlog handover` first"
            ),
            None => effect,
        })
    }

    /// Whether lag may be a part of the predicted pause.
    fn has_lag(&self, leader: &Status, survival: &Survival) -> bool {
        let is_another_behind = leader.followers.iter().any(|follower| {
            follower.node_id != self.node_id
                && follower.connected
                && follower.catch_up_ms != Some(0)
        });
        // Just after a burst, a slow follower still counts as in sync. But only lag makes the pause
        // without a follower long, except in a pair, where the leader first waits for a timeout.
        let is_a_follower_needed = survival.without.iter().any(|(node_id, pause_ms)| {
            *node_id != leader.node_id && *pause_ms > Some(LAGGING_PAUSE_MS_MAX)
        });
        is_another_behind || (is_a_follower_needed && !is_pair(leader))
    }

    /// A sentence for each other voter that does not respond, or is not ready in this log.
    fn describe_unavailable(&self, log: u32, leader: &Status) -> Vec<String> {
        let mut sentences = Vec::new();
        for voter in voters_of(leader).into_iter().filter(|voter| *voter != self.node_id) {
            let Some(status) = self.health.node(voter) else {
                // Nodes report only the addresses of members. If the user has not named the
                // witness, the leader's view of it has to do.
                let is_member = leader.members.contains(&voter);
                if is_member || !self.have_all_responded {
                    sentences.push(format!("node {voter} does not respond"));
                }
                continue;
            };
            let mut problems = self.health.problems(status).into_iter();
            let not_ready =
                problems.find(|problem| problem.log == log && problem.kind.is_unready());
            if let Some(problem) = not_ready {
                sentences.push(format!("node {voter} is not ready: {}", problem.text));
            }
        }
        sentences
    }
}
