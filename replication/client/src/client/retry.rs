//! Decides whether, where and when a failed request is retried. No I/O and no clock; the caller
//! provides random numbers.
//!
//! A route tries the configured servers in turn. A *hint* is the address of the presumed leader,
//! which takes precedence over that order.
//!
//! Invariants
//!  RETRY-1. A request that may have been carried out is retried only if it is idempotent. A
//!      request that failed permanently is never retried. Test: `what_is_sent_again`.
//!  RETRY-2. If a node reports the leader, the leader is tried next, the first time without a
//!      pause. Test: `hints_are_followed`.
//!  RETRY-3. Otherwise every server gets its turn. Test: `every_server_has_its_turn`.
//!  RETRY-4. A leader that is only busy is tried again. Test: `a_busy_leader_is_asked_again`.
//!
//! Bounds: a pause is at most `backoff_max`, with full jitter.

use std::time::Duration;

use super::error::{ClientError, Why};
use crate::wire::json::JsonRequest;
use crate::wire::request::{Outcome, Reason, Sequence};

/// Whether sending a request twice has the same effect as sending it once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Idempotence {
    Idempotent,
    NotIdempotent,
}

impl Idempotence {
    /// An append is idempotent if it has a sequence number.
    pub(super) fn of_append(sequence: Option<Sequence>) -> Idempotence {
        if sequence.is_some() { Idempotence::Idempotent } else { Idempotence::NotIdempotent }
    }

    pub(super) fn of_json(request: &JsonRequest) -> Idempotence {
        match request {
            // If the response is lost, the records stay claimed, and a retry would claim more.
            JsonRequest::TakeClaim(_) => Idempotence::NotIdempotent,
            JsonRequest::Administer { .. } => Idempotence::NotIdempotent,
            _ => Idempotence::Idempotent,
        }
    }

    /// Whether a request may be sent again after this error.
    pub(super) fn allows_retry(self, error: &ClientError) -> bool {
        match error.outcome() {
            Outcome::Retryable => true,
            Outcome::Unknown => self == Idempotence::Idempotent,
            Outcome::Final => false,
        }
    }
}

/// Pauses between attempts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    pub(super) min: Duration,
    pub(super) max: Duration,
}

impl Backoff {
    /// The pause before attempt `attempt`, counted from 0. Its upper limit doubles each time.
    pub(super) fn pause_before(self, attempt: u32, random: u64) -> Duration {
        let limit = match 1_u32.checked_shl(attempt) {
            Some(factor) => self.min.saturating_mul(factor).min(self.max),
            None => self.max,
        };
        let limit_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
        // Full jitter: any pause from 0 to the limit, inclusive.
        Duration::from_micros(random % limit_us.saturating_add(1))
    }
}

/// The order in which one call tries the servers, and the state of its retries.
#[derive(Clone, Debug, Default)]
pub(super) struct Route {
    servers: Vec<String>,
    /// Index of the server to try if there is no hint, modulo the number of servers.
    server_index: usize,
    /// The address of the presumed leader. Cleared when that node fails. It need not be one of
    /// `servers`.
    hint: Option<String>,
    /// Only a leader can carry out the request.
    needs_leader: bool,
    backoff: Backoff,
    /// Failures since the last success.
    failures: u32,
    /// Hints followed since the last success.
    hints_followed: u32,
    /// The last retryable error that a node itself reported, as opposed to a network failure.
    last_refusal: Option<Why>,
}

impl Route {
    /// A route that starts at `hint`, or at server number `server_index`. `servers` is not empty.
    pub(super) fn new(
        servers: Vec<String>,
        server_index: usize,
        hint: Option<String>,
        backoff: Backoff,
    ) -> Route {
        assert!(!servers.is_empty(), "a client has servers");
        Route { servers, server_index, hint, backoff, ..Route::default() }
    }

    /// Marks the route as that of a request that only a leader can carry out.
    pub(super) fn for_leader(self) -> Route {
        Route { needs_leader: true, ..self }
    }

    /// The address of the presumed leader, if the route has one.
    pub(super) fn leader_hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// The address to try next.
    pub(super) fn target(&self) -> &str {
        match &self.hint {
            Some(hint) => hint,
            None => &self.servers[self.server_index % self.servers.len()],
        }
    }

    /// Makes a server the target.
    pub(super) fn set_target(&mut self, server: &str) {
        if let Some(server_index) = self.servers.iter().position(|known| known == server) {
            self.server_index = server_index;
            self.hint = None;
        }
    }

    /// Advances after a failure, and returns the pause before the next attempt.
    pub(super) fn advance(&mut self, error: &ClientError, random: u64) -> Duration {
        if let ClientError::Retryable(why) = error
            && why.reason.is_some()
            && self.refusal_before_timeout(why).is_none()
        {
            self.last_refusal = Some(why.clone());
        }

        let was_hint = self.hint.is_some();
        match error.reason() {
            Some(Reason::NotLeading(Some((_, leader)))) if leader != self.target() => {
                self.hint = Some(leader.clone());
                self.hints_followed += 1;
                // Later hints get a pause, because two nodes may name each other as leader.
                if self.hints_followed == 1 {
                    return Duration::ZERO;
                }
            }
            // A leader that is busy, or whose storage refuses records, is tried again. A node that
            // is no longer the leader would return `NotLeading` instead.
            Some(Reason::Busy | Reason::Storage) if was_hint && self.needs_leader => {}
            _ => {
                self.hint = None;
                // Move on to the next server. This also applies after a failed hint, because the
                // current server was already tried before the hint.
                if !was_hint || self.servers.len() > 1 {
                    self.server_index = self.server_index.wrapping_add(1);
                }
            }
        }

        let pause = self.backoff.pause_before(self.failures, random);
        self.failures = self.failures.saturating_add(1);
        pause
    }

    /// The error to return when the call gives up. If the last server was unreachable but an
    /// earlier one reported a reason, that reason is more useful, and comes first. So does a
    /// refusal, if the deadline has cut the last attempt short.
    pub(super) fn last_error(&self, error: ClientError) -> ClientError {
        match (error, &self.last_refusal) {
            (ClientError::Retryable(last), _) => ClientError::Retryable(self.explain_timeout(last)),
            (ClientError::Unknown(last), _) => ClientError::Unknown(self.explain_timeout(last)),
            (ClientError::Unreachable { servers, text, is_refused: false }, Some(why)) => {
                let text =
                    format!("{}; also cannot reach {}: {text}", why.text, servers.join(", "));
                ClientError::Retryable(Why { reason: why.reason.clone(), text })
            }
            (error, _) => error,
        }
    }

    /// Puts the refusal that preceded a timeout before its text. Other errors stay unchanged.
    fn explain_timeout(&self, last: Why) -> Why {
        match self.refusal_before_timeout(&last) {
            Some(refusal) => {
                Why { reason: last.reason, text: format!("{}; then {}", refusal.text, last.text) }
            }
            None => last,
        }
    }

    /// If `last` is a timeout, the refusal that explains why the call took so long.
    fn refusal_before_timeout(&self, last: &Why) -> Option<&Why> {
        if last.reason != Some(Reason::TimedOut) {
            return None;
        }
        let refusal = self.last_refusal.as_ref()?;
        match refusal.reason {
            Some(Reason::TimedOut | Reason::NotLeading(Some(_))) => None,
            _ => Some(refusal),
        }
    }

    /// Resets the retry state after a success.
    pub(super) fn reset_backoff(&mut self) {
        self.last_refusal = None;
        self.failures = 0;
        self.hints_followed = 0;
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_protocol::node_id::NodeId;

    use super::*;

    fn backoff() -> Backoff {
        Backoff { min: Duration::from_millis(20), max: Duration::from_secs(2) }
    }

    fn route() -> Route {
        let servers = ["a", "b", "c"].map(str::to_owned).to_vec();
        Route::new(servers, 0, None, backoff())
    }

    fn leads(address: &str) -> ClientError {
        let leader = Some((NodeId::new(1).expect("not 0"), address.to_owned()));
        let reason = Some(Reason::NotLeading(leader));
        ClientError::Retryable(Why { reason, text: String::new() })
    }

    #[test]
    fn what_is_sent_again() {
        for idempotence in [Idempotence::NotIdempotent, Idempotence::Idempotent] {
            assert!(idempotence.allows_retry(&ClientError::retryable("")));
            assert!(!idempotence.allows_retry(&ClientError::permanent("")));
            let is_idempotent = idempotence == Idempotence::Idempotent;
            assert_eq!(idempotence.allows_retry(&ClientError::unknown("")), is_idempotent);
        }
    }

    #[test]
    fn waits_double_up_to_the_limit_and_have_full_jitter() {
        let most = |attempt| {
            let us = |roll| backoff().pause_before(attempt, roll);
            (0..4_000_000).step_by(997).map(us).max().expect("many")
        };
        assert!(most(0) <= Duration::from_millis(20) && most(0) > Duration::from_millis(19));
        assert!(most(3) <= Duration::from_millis(160) && most(3) > Duration::from_millis(158));
        for attempt in [7, 31, 32, u32::MAX] {
            let most = most(attempt);
            assert!(most <= Duration::from_secs(2) && most > Duration::from_millis(1990));
        }
        assert_eq!(backoff().pause_before(9, 0), Duration::ZERO);
    }

    #[test]
    fn every_server_has_its_turn() {
        let mut route = route();
        for expected in ["a", "b", "c", "a"] {
            assert_eq!(route.target(), expected);
            let _ = route.advance(&ClientError::retryable(""), 1);
        }
    }

    #[test]
    fn hints_are_followed() {
        let mut route = route();
        assert_eq!(route.advance(&leads("elsewhere"), u64::MAX), Duration::ZERO);
        assert_eq!(route.target(), "elsewhere");
        assert!(route.advance(&leads("a"), 9_999) > Duration::ZERO, "the second one waits");
        assert_eq!(route.target(), "a");
        let _ = route.advance(&leads("a"), 1);
        assert_eq!(route.target(), "b", "who names itself is not asked again at once");
        route.reset_backoff();
        assert_eq!(route.advance(&leads("a"), 9_999), Duration::ZERO);
    }

    #[test]
    fn what_a_node_said_is_told() {
        let mut route = route();
        let gone = |is_refused| ClientError::Unreachable {
            servers: vec!["b".to_owned()],
            text: "it is silent".to_owned(),
            is_refused,
        };
        assert_eq!(route.last_error(gone(false)), gone(false));
        let why = Why { reason: Some(Reason::NotLeading(None)), text: "no node leads".to_owned() };
        let _ = route.advance(&ClientError::Retryable(why), 1);
        let _ = route.advance(&gone(false), 1);
        let error = route.last_error(gone(false));
        assert_eq!(error.reason(), Some(&Reason::NotLeading(None)));
        assert!(error.to_string().contains("no node leads; also cannot reach b: it is silent"));
        assert_eq!(route.last_error(gone(true)), gone(true));
    }

    #[test]
    fn the_deadline_does_not_hide_a_refusal() {
        let late = || ClientError::timed_out("a did not answer in time");
        for reason in [Reason::Storage, Reason::Busy, Reason::NotLeading(None)] {
            let mut route = route();
            let why = Why { reason: Some(reason), text: "the cause".to_owned() };
            let _ = route.advance(&ClientError::Retryable(why), 1);
            let _ = route.advance(&late(), 1);
            let error = route.last_error(late());
            assert_eq!(error.reason(), Some(&Reason::TimedOut));
            assert!(error.to_string().contains("the cause; then a did not answer in time"));
        }

        // Neither a redirect nor another timeout explains a timeout.
        for earlier in [leads("a"), late()] {
            let mut route = route();
            let _ = route.advance(&earlier, 1);
            let _ = route.advance(&late(), 1);
            assert_eq!(route.last_error(late()), late());
        }
    }

    /// A busy leader is asked again only for requests that need a leader. Any other server can
    /// serve a read.
    #[test]
    fn a_busy_leader_is_asked_again() {
        for (route, reason, expected) in [
            (route().for_leader(), Reason::Busy, "elsewhere"),
            (route().for_leader(), Reason::Storage, "elsewhere"),
            (route().for_leader(), Reason::ShuttingDown, "b"),
            (route(), Reason::Storage, "b"),
        ] {
            let mut route = route;
            let _ = route.advance(&leads("elsewhere"), 1);
            let why = Why { reason: Some(reason), text: String::new() };
            assert!(route.advance(&ClientError::Retryable(why), 9_999) > Duration::ZERO);
            assert_eq!(route.target(), expected);
        }
    }
}
