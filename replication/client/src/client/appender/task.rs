//! The task of an appender: sends its frames to the leader, and returns the results.
//!
//! The task owns the lane to the presumed leader. `window` decides what to send, to retry or to
//! fail, and `retry` chooses the server.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::grouper::{Group, Grouper};
use super::{InFlightBudget, Permits, Submission};
use crate::boxed::BoxFuture;
use crate::client::append::{Origin, decode_appended};
use crate::client::cluster::{Cluster, decode_and_check, explain_old_version};
use crate::client::error::ClientError;
use crate::client::handle::decode_json_text;
use crate::client::leader_watch::LeaderChange;
use crate::client::net::Lane;
use crate::client::options::Ack;
use crate::client::producers::{AppenderProducer, Producers};
use crate::client::retry::{Idempotence, Route};
use crate::client::streams::decode_appended_to_stream;
use crate::client::window::{AppendResult, Window};
use crate::status::report::Status;
use crate::transport::await_optional;
use crate::wire::messages::Request;
use crate::wire::request::{Outcome, Reason, Sequence};

/// The pause after a failed request for the limit on records.
const LIMIT_RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct AppenderTask {
    cluster: Arc<Cluster>,
    route: Route,
    budget: InFlightBudget,
    /// Holds the permits of appends to the log. Those of appends to a stream are in `grouper`.
    window: Window<Option<Permits>>,
    /// Set if the appends go to a stream. The window then has one entry for each group.
    grouper: Option<Grouper>,
    /// `None` if the appends are not idempotent.
    producer: Option<AppenderProducer>,
    /// `None` after the submitter was dropped.
    submissions: Option<mpsc::UnboundedReceiver<Submission>>,
    results: mpsc::UnboundedSender<AppendResult>,
    lane: Option<Lane>,
    /// The previous lane, which the task left when it learned of a new leader. It is kept if it has
    /// the only earlier attempt of the first append: its response can still prove that this attempt
    /// was not stored.
    left_lane: Option<Lane>,
    opening_lane: Option<BoxFuture<'static, Result<Lane, ClientError>>>,
    /// The request for the longest record that the servers accept, which `grouper` needs.
    limit_request: Option<BoxFuture<'static, Option<usize>>>,
    /// Pause before the next lane is opened.
    pause: Duration,
    /// The latest epoch in which an append was acknowledged or whose leader was used.
    epoch: Epoch,
    /// The failure that ended the last lane or kept it from opening, while an append was waiting.
    last_error: Option<ClientError>,
}

enum Event {
    Submitted(Submission),
    SubmitterDropped,
    LaneOpened(Result<Lane, ClientError>),
    Response(Vec<u8>),
    LaneBroken {
        reason: String,
    },
    LeaderChanged(LeaderChange),
    RecordLimit(Option<usize>),
    /// The deadline of the oldest append has passed.
    DeadlinePassed,
    BothHalvesDropped,
}

impl AppenderTask {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        budget: InFlightBudget,
        producer: Option<AppenderProducer>,
        grouper: Option<Grouper>,
        submissions: mpsc::UnboundedReceiver<Submission>,
        results: mpsc::UnboundedSender<AppendResult>,
    ) -> AppenderTask {
        let (route, epoch) = cluster.route_to_leader();
        let idempotence =
            if producer.is_some() { Idempotence::Idempotent } else { Idempotence::NotIdempotent };
        AppenderTask {
            cluster,
            route,
            budget,
            window: Window::new(idempotence),
            grouper,
            producer,
            submissions: Some(submissions),
            results,
            lane: None,
            left_lane: None,
            opening_lane: None,
            limit_request: None,
            pause: Duration::ZERO,
            epoch,
            last_error: None,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            self.deliver_results();
            self.send_frames();
            if self.submissions.is_none() && (self.window.is_empty() || self.results.is_closed()) {
                return;
            }

            match self.next_event().await {
                Event::Submitted(submission) => self.handle_submission(submission),
                Event::SubmitterDropped => self.submissions = None,
                Event::LaneOpened(Ok(lane)) => self.handle_opened_lane(lane),
                Event::LaneOpened(Err(error)) if error.outcome() == Outcome::Final => {
                    self.window.fail_first(error);
                    self.opening_lane = None;
                }
                Event::LaneOpened(Err(error)) => self.switch_server(error),
                Event::Response(frame) => match self.left_lane.take() {
                    Some(left_lane) => self.handle_response_in_doubt(frame, left_lane).await,
                    None => self.handle_response(frame),
                },
                Event::LaneBroken { reason } => {
                    let text =
                        format!("the connection to {} was lost: {reason}", self.route.target());
                    self.window.handle_broken_lane(&text);
                    self.switch_server(ClientError::retryable(text));
                }
                Event::LeaderChanged(change) => self.handle_leader_change(change),
                Event::RecordLimit(bytes) => {
                    self.limit_request = None;
                    if let Some(grouper) = &mut self.grouper {
                        grouper.handle_record_limit(bytes);
                    }
                }
                Event::DeadlinePassed => self.handle_deadline(),
                Event::BothHalvesDropped => return,
            }
        }
    }

    fn handle_opened_lane(&mut self, lane: Lane) {
        self.lane = Some(lane);
        self.opening_lane = None;

        // DEADLINE-2: fail now if a retry could not get its response in time.
        let is_retry = self.last_error.is_some();
        if is_retry && let Some(deadline) = self.window.deadline() {
            let deadline = self.cluster.deadline_after_suspension(deadline);
            if !self.cluster.has_time_for_retry(Instant::now(), deadline) {
                self.handle_deadline();
            }
        }
    }

    fn handle_leader_change(&mut self, change: LeaderChange) {
        self.epoch = change.epoch;
        let error = change.into_error();
        let was_in_doubt = self.window.frame_in_doubt().is_some();
        let lane = self.lane.take();
        self.window.handle_broken_lane(&error.to_string());
        self.switch_server(error);
        if !was_in_doubt && self.window.frame_in_doubt().is_some() {
            self.left_lane = lane;
        }
    }

    /// Handles the response to a retry of the first append, whose earlier attempt is unanswered on
    /// `left_lane`. If both attempts were refused, the caller gets the refusal instead of an
    /// unknown outcome (CLIENT-APPEND-5).
    async fn handle_response_in_doubt(&mut self, frame: Vec<u8>, left_lane: Lane) {
        match decode_and_check(frame.clone()).map_err(|error| error.outcome()) {
            Err(Outcome::Final) => {
                if let Some(deadline) = self.window.deadline()
                    && self.cluster.is_refused_on(left_lane, deadline).await
                {
                    self.window.clear_first_doubt();
                }
                self.handle_response(frame);
            }
            Err(Outcome::Retryable) => {
                self.handle_response(frame);
                // This attempt was not stored, so the earlier one is still the only one in doubt.
                if !self.window.has_failed() {
                    self.left_lane = Some(left_lane);
                }
            }
            _ => self.handle_response(frame),
        }
    }

    fn handle_submission(&mut self, submission: Submission) {
        let Some(grouper) = &mut self.grouper else {
            let Submission { frame, deadline, permits, .. } = submission;
            self.window.submit(frame, deadline, Some(permits));
            return;
        };
        grouper.add(submission);
        while let Some(submissions) = &mut self.submissions
            && let Ok(submission) = submissions.try_recv()
        {
            grouper.add(submission);
        }
        self.submit_groups();
    }

    /// Moves the appends that wait in the grouper to the window.
    fn submit_groups(&mut self) {
        let Some(grouper) = &mut self.grouper else { return };
        while let Some(Group { frame, deadline }) = grouper.next_group() {
            self.window.submit(frame, deadline, None);
        }
    }

    /// Passes results to the caller. After a failed append, refuses further submissions.
    fn deliver_results(&mut self) {
        while let Some(result) = self.window.next_result() {
            // Sending fails only if the caller dropped the receiver.
            if let Some(grouper) = &mut self.grouper {
                for result in grouper.split_result(&result) {
                    let _ = self.results.send(result);
                }
            } else {
                let _ = self.results.send(result);
            }
        }
        if self.window.has_failed() {
            self.budget.close();
            self.opening_lane = None;
        }
    }

    /// Sends the frames that the window allows. Starts to open a lane if there is none.
    fn send_frames(&mut self) {
        if self.window.is_empty() {
            return;
        }
        if let Some(lane) = &self.lane {
            while let Some(mut frame) = self.window.next_frame() {
                if let Some(producer) = &self.producer {
                    producer.write_into(&mut frame);
                }
                lane.send(frame);
            }
        } else if self.opening_lane.is_none() {
            self.opening_lane = Some(self.open_lane());
        }
    }

    fn open_lane(&mut self) -> BoxFuture<'static, Result<Lane, ClientError>> {
        let cluster = Arc::clone(&self.cluster);
        let target = self.route.target().to_owned();
        let pause = std::mem::take(&mut self.pause);
        let deadline = match self.window.deadline() {
            Some(deadline) => cluster.deadline_after_suspension(deadline),
            None => cluster.deadline(),
        };
        let producer_to_check = self.producer_with_first_append_in_doubt();

        Box::pin(async move {
            sleep(pause).await;
            if let Some(producer_id) = producer_to_check {
                cluster.check_producer_not_forgotten(&target, producer_id, deadline).await?;
            }
            cluster.open_lane(&target, deadline).await
        })
    }

    /// The id of the producer, if its very first append may already have been stored. Such an
    /// append may be resent only if the servers still remember the producer.
    fn producer_with_first_append_in_doubt(&self) -> Option<u128> {
        let frame = self.window.frame_in_doubt()?;
        let sequence = self.producer.as_ref()?.sequence(frame);
        (sequence.first == 0).then_some(sequence.producer_id)
    }

    async fn next_event(&mut self) -> Event {
        // Responses that have arrived are handled first: they free budget for further appends.
        if let Some(frame) = self.lane.as_mut().and_then(Lane::take_ready) {
            return Event::Response(frame);
        }
        if let Some(submissions) = &mut self.submissions
            && let Ok(submission) = submissions.try_recv()
        {
            return Event::Submitted(submission);
        }

        let is_idempotent = self.producer.is_some();
        let is_submitter_dropped = self.submissions.is_none();
        let submission =
            await_optional(self.submissions.as_mut().map(mpsc::UnboundedReceiver::recv));
        let response = await_optional(self.lane.as_mut().map(Lane::receive));
        // Watch for leader changes even while idle: the next append must not go to the old leader.
        let leader_change = self.cluster.wait_for_other_leader(self.route.target(), self.epoch);
        let expiry = self.window.deadline().map(|deadline| self.cluster.wait_for_expiry(deadline));

        tokio::select! {
            submission = submission => match submission {
                Some(submission) => Event::Submitted(submission),
                None => Event::SubmitterDropped,
            },
            lane = await_optional(self.opening_lane.as_mut()) => Event::LaneOpened(lane),
            response = response => match response {
                Ok(frame) => Event::Response(frame),
                Err(reason) => Event::LaneBroken { reason },
            },
            bytes = await_optional(self.limit_request.as_mut()) => Event::RecordLimit(bytes),
            change = leader_change, if is_idempotent => Event::LeaderChanged(change),
            () = await_optional(expiry) => Event::DeadlinePassed,
            () = self.results.closed(), if is_submitter_dropped => Event::BothHalvesDropped,
        }
    }

    fn handle_response(&mut self, frame: Vec<u8>) {
        let decode =
            if self.grouper.is_some() { decode_appended_to_stream } else { decode_appended };
        match decode_and_check(frame).and_then(decode) {
            Ok(mut acknowledged) => {
                acknowledged.appended.origin = Origin::of(&self.cluster, self.first_sequence());
                let ack = acknowledged.appended.ack;
                let is_lane_usable = self.window.handle_response(Ok(acknowledged.appended));
                if is_lane_usable {
                    self.record_ack(acknowledged.epoch, ack);
                } else {
                    let error = ClientError::unknown("the server sent an unexpected response");
                    self.switch_server(error);
                }
            }
            Err(error) => {
                let error = explain_old_version(self.route.target(), error);
                let is_forgotten = error.reason() == Some(&Reason::UnknownProducer);
                if is_forgotten && self.try_replace_producer() {
                    return;
                }
                if self.try_dissolve_groups(&error) {
                    return;
                }
                // If the lane is still usable, the error was final: the appender has ended, but the
                // lane stays open for the responses to appends already sent.
                let is_lane_usable = self.window.handle_response(Err(error.clone()));
                if !is_lane_usable {
                    self.switch_server(error);
                }
            }
        }
    }

    /// The sequence number of the oldest append in flight, if the appends are idempotent.
    fn first_sequence(&self) -> Option<Sequence> {
        Some(self.producer.as_ref()?.sequence(self.window.first_frame()?))
    }

    fn record_ack(&mut self, epoch: Epoch, ack: Ack) {
        self.epoch = self.epoch.max(epoch);
        if let Some(producer) = &mut self.producer {
            producer.record_ack(ack);
        }
        self.window.renew_deadline(self.cluster.deadline());
        self.route.reset_backoff();
        self.cluster.record_leader(self.route.target(), epoch);
        self.last_error = None;
        self.request_limit_if_needed();
    }

    /// Asks the leader for its limit on records, which is the same on all nodes. No append waits
    /// for the response. Until it arrives, groups stay small.
    fn request_limit_if_needed(&mut self) {
        let is_needed = self.grouper.as_ref().is_some_and(Grouper::needs_record_limit);
        if !is_needed || self.limit_request.is_some() {
            return;
        }
        let cluster = Arc::clone(&self.cluster);
        let leader = self.route.target().to_owned();
        self.limit_request = Some(Box::pin(fetch_record_limit(cluster, leader)));
    }

    /// Continues as a new producer, after the servers have forgotten the current one. Returns false
    /// and changes nothing if that is not safe.
    fn try_replace_producer(&mut self) -> bool {
        let Some(producer) = &mut self.producer else { return false };
        if !producer.may_be_replaced() {
            return false;
        }
        let Ok(replacement) = Producers::create() else { return false };
        let Some(first_frame) = self.window.restart_for_new_producer() else { return false };

        producer.replace(replacement, first_frame);
        // After a refusal the lane accepts no more appends.
        self.lane = None;
        true
    }

    /// Sends the appends of all groups again one by one, after the oldest group was refused with
    /// `error`. Returns false and changes nothing if that cannot help, or is not safe.
    fn try_dissolve_groups(&mut self, error: &ClientError) -> bool {
        let Some(grouper) = &mut self.grouper else { return false };
        if !grouper.may_succeed_in_part(error) {
            return false;
        }
        let Some(frames) = self.window.withdraw_all() else { return false };

        grouper.dissolve(frames, self.cluster.deadline());
        self.submit_groups();
        // After a refusal the lane accepts no more appends.
        self.lane = None;
        true
    }

    fn handle_deadline(&mut self) {
        if self.try_extend_deadline(&ClientError::timed_out("no server responded in time")) {
            return;
        }
        let last_error = self.last_error.take().map(|error| self.route.last_error(error));
        let timeout = ClientError::timed_out("the append was not acknowledged before its deadline");
        self.window.handle_deadline(last_error, self.route.last_error(timeout));
        self.lane = None;
        self.left_lane = None;
        self.opening_lane = None;
    }

    /// Restarts the time limit and returns true, if the application's failed-attempt handler wants
    /// to keep waiting.
    fn try_extend_deadline(&mut self, error: &ClientError) -> bool {
        let Some(deadline) = self.cluster.extended_deadline(error, self.pause) else {
            return false;
        };
        self.window.renew_deadline(deadline);
        true
    }

    /// Drops the lane after a failure, and continues at the next target of the route.
    fn switch_server(&mut self, error: ClientError) {
        self.lane = None;
        self.left_lane = None;
        self.opening_lane = None;
        self.limit_request = None;

        let failed_target = self.route.target().to_owned();
        self.pause = self.cluster.advance_route(&mut self.route, &error);
        self.cluster.handle_leader_failure(&failed_target, &self.route);
        // The result does not matter here: `handle_deadline` deals with an expired deadline.
        self.try_extend_deadline(&error);
        if !self.window.is_empty() {
            self.last_error = Some(error);
        }
    }
}

/// The length of the longest record that `server` accepts. Requests its status until it responds.
/// `None` if the status has no limit, like that of a witness.
async fn fetch_record_limit(cluster: Arc<Cluster>, server: String) -> Option<usize> {
    loop {
        let response = cluster.request_from_server(&server, &Request::Status).await;
        if let Ok(status) = response.and_then(decode_json_text) {
            return Status::from_json(&status).ok()?.record_bytes_max;
        }
        sleep(LIMIT_RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::timeout;

    use super::*;
    use crate::client::handle::Client;
    use crate::client::options::ClientConfig;
    use crate::client::test_cluster::Fake;

    #[tokio::test(start_paused = true)]
    async fn a_failed_request_for_the_limit_is_retried() {
        let fake = Fake::new();
        let connecting =
            Client::connect_with_dialer(ClientConfig::new(["a"]), Box::new(fake.clone()));
        let client = connecting.await.unwrap();
        let wait = Duration::from_secs(100);

        fake.with(|world| world.up.remove("b"));
        let mut request = pin!(fetch_record_limit(Arc::clone(&client.cluster), "b".to_owned()));
        assert!(timeout(wait, &mut request).await.is_err());

        fake.with(|world| world.up.insert("b".to_owned()));
        assert!(timeout(wait, request).await.is_ok());
    }
}
