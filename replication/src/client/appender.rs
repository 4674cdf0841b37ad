//! A pipeline of appends on one lane.
//!
//! Its task sends frames to the leader and returns the answers. `window` decides what to send, to
//! retry or to drop, `retry` where.
//!
//! Bounds: frames of `in_flight_bytes_max` bytes, or one longer frame; [`APPENDS_IN_FLIGHT_MAX`]
//! numbered appends. Answers that the caller has not taken stay in memory, about 100 bytes each.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep};

use super::append::{Appended, Front, appended};
use super::cluster::{Cluster, decode_answer};
use super::error::ClientError;
use super::leader_watch::LeaderChange;
use super::net::{Lane, Wait};
use super::options::{Ack, AppendOptions, Numbering};
use super::producers::{Names, Producers};
use super::retry::Route;
use super::window::{Answer, Window, behind_a_failure};
use crate::Epoch;
use crate::transport::result_of;
use crate::wire::request::{APPENDS_IN_FLIGHT_MAX, Outcome, Reason, Sequence};

/// A pipeline of appends: many in flight, stored in order.
///
/// If the leader changes, the appender resends unanswered appends to the new one, unless they have
/// no sequence numbers. It gives up when no append was acknowledged for
/// [`ClientConfig::deadline`](crate::ClientConfig::deadline).
///
/// The first append that fails ends the appender, so that nothing is stored behind a gap. Appends
/// that were already sent then get the answer of the server or [`ClientError::Unknown`]. Appends
/// that were never sent get [`ClientError::Final`].
#[derive(Debug)]
pub struct Appender {
    submitter: AppendSubmitter,
    answers: AppendAnswers,
    in_flight: usize,
}

/// The half of an [`Appender`] that submits.
#[derive(Debug)]
pub struct AppendSubmitter {
    cluster: Arc<Cluster>,
    room: Arc<Semaphore>,
    room_bytes: u32,
    /// One permit for each append that may be in flight.
    slots: Arc<Semaphore>,
    /// The fields of the next append.
    front: Front,
    submissions: mpsc::UnboundedSender<Submission>,
}

/// The half of an [`Appender`] that has the answers.
#[derive(Debug)]
pub struct AppendAnswers(mpsc::UnboundedReceiver<Answer>);

/// A frame and its deadline.
type Submission = (Vec<u8>, Instant, Permits);

/// Permits for bytes, and for an append.
type Permits = (OwnedSemaphorePermit, OwnedSemaphorePermit);

impl Appender {
    /// Starts an appender. Its task ends when both halves are dropped.
    ///
    /// # Errors
    /// Final: the system has no random numbers.
    pub(super) fn start(
        cluster: Arc<Cluster>,
        options: AppendOptions,
    ) -> Result<Appender, ClientError> {
        let AppendOptions { ack, expected_lsn, numbering } = options;
        let sequence = match numbering {
            Numbering::Client => Some(Producers::new_one()?),
            Numbering::From(sequence) => Some(sequence),
            Numbering::Nobody => None,
        };
        let front = Front { ack, expected_lsn, sequence };
        let names = sequence.map(|_| Names::new(front, numbering == Numbering::Client));
        // The leader remembers a limited number of appends of one producer.
        let slots = sequence.map_or(Semaphore::MAX_PERMITS, |_| APPENDS_IN_FLIGHT_MAX);
        let slots = Arc::new(Semaphore::new(slots));
        let room_bytes = u32::try_from(cluster.config.in_flight_bytes_max).unwrap_or(u32::MAX);
        let room_bytes = room_bytes.max(1);
        let permits = usize::try_from(room_bytes).unwrap_or(usize::MAX);
        let room = Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        let (submissions, submitted) = mpsc::unbounded_channel();
        let (answers, answered) = mpsc::unbounded_channel();
        let (route, epoch) = cluster.route_to_leader();
        let carrier = Carrier {
            route,
            cluster: Arc::clone(&cluster),
            room: Arc::clone(&room),
            window: Window::new(sequence.is_some()),
            names,
            slots: Arc::clone(&slots),
            submitted: Some(submitted),
            answers,
            lane: None,
            opening: None,
            wait: Duration::ZERO,
            epoch,
            last: None,
        };
        tokio::spawn(carrier.run());
        let submitter = AppendSubmitter { cluster, room, room_bytes, slots, front, submissions };
        Ok(Appender { submitter, answers: AppendAnswers(answered), in_flight: 0 })
    }

    /// Waits for room, then sends the records as one append: all are stored, or none.
    /// [`next`](Self::next) returns the answer. Cancel safe: if the future is dropped, nothing was
    /// submitted.
    ///
    /// # Errors
    /// [`ClientError::Final`]: nothing was submitted, because the append exceeds a limit or the appender has ended.
    pub async fn submit<R: AsRef<[u8]>>(&mut self, records: &[R]) -> Result<(), ClientError> {
        self.submitter.submit(records).await?;
        self.in_flight += 1;
        Ok(())
    }

    /// The answer to the oldest append in flight, or `None` if there is none. Cancel safe.
    ///
    /// # Errors
    /// The append failed, and the appender has ended.
    pub async fn next(&mut self) -> Option<Result<Appended, ClientError>> {
        if self.in_flight == 0 {
            return None;
        }
        let answer = self.answers.next().await;
        self.in_flight = if answer.is_some() { self.in_flight - 1 } else { 0 };
        answer
    }

    /// The number of appends whose answers [`next`](Self::next) has not returned yet.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Splits the appender, so that one task can submit while another takes the answers.
    #[must_use]
    pub fn split(self) -> (AppendSubmitter, AppendAnswers) {
        (self.submitter, self.answers)
    }
}

impl AppendSubmitter {
    /// As [`Appender::submit`].
    ///
    /// # Errors
    /// Those of [`Appender::submit`].
    pub async fn submit<R: AsRef<[u8]>>(&mut self, records: &[R]) -> Result<(), ClientError> {
        let frame = self.front.encode(records)?;
        // A frame that exceeds the limit is sent alone.
        let bytes = u32::try_from(frame.len()).unwrap_or(u32::MAX).min(self.room_bytes);
        // Appends in flight are answered in time, or end the appender.
        let room = Arc::clone(&self.room).acquire_many_owned(bytes).await;
        let room = room.map_err(|_| behind_a_failure())?;
        let slot = Arc::clone(&self.slots).acquire_owned().await;
        let slot = slot.map_err(|_| behind_a_failure())?;
        let submission = (frame, self.cluster.deadline(), (room, slot));
        self.submissions.send(submission).map_err(|_| behind_a_failure())?;
        self.front = self.front.after(records.len());
        Ok(())
    }
}

impl AppendAnswers {
    /// The next answer, in the order of submission. `None` when the submitter was dropped and every
    /// append was answered. Cancel safe.
    ///
    /// # Errors
    /// The append failed, and the appender has ended.
    pub async fn next(&mut self) -> Option<Result<Appended, ClientError>> {
        self.0.recv().await
    }
}

/// The task of an appender.
struct Carrier {
    cluster: Arc<Cluster>,
    route: Route,
    room: Arc<Semaphore>,
    slots: Arc<Semaphore>,
    window: Window<Permits>,
    /// `None` if the records have no numbers.
    names: Option<Names>,
    /// `None` after the submitter was dropped.
    submitted: Option<mpsc::UnboundedReceiver<Submission>>,
    answers: mpsc::UnboundedSender<Answer>,
    lane: Option<Lane>,
    opening: Option<Wait<'static, Result<Lane, ClientError>>>,
    /// Pause before the next lane is opened.
    wait: Duration,
    /// The latest epoch in which an append was acknowledged or whose leader was used.
    epoch: Epoch,
    /// Why there is no lane.
    last: Option<ClientError>,
}

enum Event {
    Submitted(Option<Submission>),
    Opened(Result<Lane, ClientError>),
    Answered(Result<Vec<u8>, String>),
    /// Another node leads.
    Led(LeaderChange),
    Expired,
    Abandoned,
}

impl Carrier {
    async fn run(mut self) {
        loop {
            self.push();
            if self.submitted.is_none() && (self.window.is_empty() || self.answers.is_closed()) {
                return;
            }
            match self.event().await {
                Event::Submitted(Some((frame, deadline, permits))) => {
                    self.window.submit(frame, deadline, permits);
                }
                Event::Submitted(None) => self.submitted = None,
                Event::Opened(Ok(lane)) => (self.lane, self.opening) = (Some(lane), None),
                Event::Opened(Err(error)) if error.outcome() == Outcome::Final => {
                    self.window.give_up(error);
                    self.opening = None;
                }
                Event::Opened(Err(error)) => self.move_on(error),
                Event::Answered(Ok(frame)) => self.take_answer(frame),
                Event::Answered(Err(text)) => {
                    let text = format!("the lane to {} broke: {text}", self.route.target());
                    self.window.broken(&text);
                    self.move_on(ClientError::retryable(text));
                }
                Event::Led(news) => {
                    self.epoch = news.epoch;
                    let error = news.into_error();
                    self.window.broken(&error.to_string());
                    self.move_on(error);
                }
                Event::Expired if self.waits_on(&ClientError::late("no server has answered")) => {}
                Event::Expired => {
                    let last = self.last.take().map(|error| self.route.last_error(error));
                    self.window.expired(last);
                    self.lane = None;
                    self.opening = None;
                }
                Event::Abandoned => return,
            }
        }
    }

    /// Passes answers to the caller, and sends the frames that the window allows. Starts to open a
    /// lane if there is none.
    fn push(&mut self) {
        while let Some(answer) = self.window.answer() {
            // Fails only if the caller dropped the receiver.
            let _ = self.answers.send(answer);
        }
        if self.window.is_over() {
            self.room.close();
            self.slots.close();
            self.opening = None;
        }
        if self.window.is_empty() {
            return;
        }
        if let Some(lane) = &self.lane {
            while let Some(mut frame) = self.window.next_frame() {
                if let Some(names) = &self.names {
                    names.put_into(&mut frame);
                }
                // A broken lane is noticed when answers are read.
                let _ = lane.frames.send(frame);
            }
        } else if self.opening.is_none() {
            self.opening = Some(self.open());
        }
    }

    fn open(&mut self) -> Wait<'static, Result<Lane, ClientError>> {
        let cluster = Arc::clone(&self.cluster);
        let target = self.route.target().to_owned();
        let wait = std::mem::take(&mut self.wait);
        let deadline = self.window.deadline().map(|deadline| self.cluster.renewed(deadline));
        let deadline = deadline.unwrap_or_else(|| self.cluster.deadline());
        // The producer whose first append is in doubt.
        let first = self.names.as_ref().zip(self.window.in_doubt());
        let first = first.map(|(names, frame)| names.sequence(frame));
        let first = first.filter(|sequence| sequence.first == 0);
        Box::pin(async move {
            sleep(wait).await;
            if let Some(Sequence { producer_id, .. }) = first {
                cluster.check_first(&target, producer_id, deadline).await?;
            }
            cluster.lane(&target, deadline).await
        })
    }

    async fn event(&mut self) -> Event {
        // Answers that have arrived are handled first: they make room for further appends.
        if let Some(frame) = self.lane.as_mut().and_then(Lane::take_ready) {
            return Event::Answered(Ok(frame));
        }
        if let Some(Ok(submission)) = self.submitted.as_mut().map(mpsc::UnboundedReceiver::try_recv)
        {
            return Event::Submitted(Some(submission));
        }
        let expiry = self.window.deadline();
        // Also if there is nothing to send: the next append must not go to the old leader.
        let is_numbered = self.names.is_some();
        let led = self.cluster.another_leads(self.route.target(), self.epoch);
        let cluster = &self.cluster;
        let Carrier { submitted, opening, lane, answers, .. } = self;
        let is_dropped = submitted.is_none();
        tokio::select! {
            submission = result_of(submitted.as_mut().map(|submitted| submitted.recv())) => {
                Event::Submitted(submission)
            }
            opened = result_of(opening.as_mut()) => Event::Opened(opened),
            answer = result_of(lane.as_mut().map(Lane::answer)) => Event::Answered(answer),
            news = led, if is_numbered => Event::Led(news),
            () = result_of(expiry.map(|expiry| cluster.expired(expiry))) => Event::Expired,
            () = answers.closed(), if is_dropped => Event::Abandoned,
        }
    }

    fn take_answer(&mut self, frame: Vec<u8>) {
        let answer = decode_answer(frame).and_then(appended).map(|(appended, _)| appended);
        if answer.as_ref().is_err_and(|error| self.begins_anew(error)) {
            return;
        }
        let done = answer.as_ref().map(|appended| (appended.epoch, appended.ack));
        let done = done.map_err(ClientError::clone);
        let is_useful = self.window.answered(answer);
        match done {
            Ok((epoch, ack)) if is_useful => self.note_acknowledged(epoch, ack),
            Err(error) if !is_useful => self.move_on(error),
            Ok(_) => self.move_on(ClientError::unknown("the server sent an unexpected response")),
            // The appender has ended; the other answers follow.
            Err(_) => {}
        }
    }

    fn note_acknowledged(&mut self, epoch: Epoch, ack: Ack) {
        self.epoch = self.epoch.max(epoch);
        if let Some(names) = &mut self.names {
            names.acknowledged(ack);
        }
        self.window.renew(self.cluster.deadline());
        self.route.worked();
        self.cluster.led(self.route.target(), epoch);
        self.last = None;
    }

    /// If the servers have forgotten this producer, continues as another one. Returns false if
    /// nothing was changed.
    fn begins_anew(&mut self, error: &ClientError) -> bool {
        let is_forgotten = error.reason() == Some(&Reason::UnknownProducer);
        let names = self.names.as_mut().filter(|names| is_forgotten && names.may_change());
        let (Some(names), Ok(heir)) = (names, Producers::new_one()) else { return false };
        let Some(frame) = self.window.begin_anew() else { return false };
        names.change(heir, frame);
        // After a refusal the lane takes no more appends.
        self.lane = None;
        true
    }

    /// Starts the time limit again if the program waits on.
    fn waits_on(&mut self, error: &ClientError) -> bool {
        let prolonged = self.cluster.prolonged(error, self.wait);
        if let Some(deadline) = prolonged {
            self.window.renew(deadline);
        }
        prolonged.is_some()
    }

    /// Leaves the lane and continues at the next target.
    fn move_on(&mut self, error: ClientError) {
        self.lane = None;
        self.opening = None;
        let target = self.route.target().to_owned();
        self.wait = self.cluster.failed(&mut self.route, &error);
        self.cluster.led_no_more(&target, &self.route);
        self.waits_on(&error);
        self.last = Some(error);
    }
}
