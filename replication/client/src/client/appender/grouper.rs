//! Combines the waiting appends of an appender to a stream into *groups*, and splits their results.
//!
//! The leader joins consecutive appends to the plain log, but cannot do that for a stream: there,
//! each append has one sequence number of its producer and its own marks on disk. So the client
//! sends the appends that are waiting as one append, like a Kafka producer. It never waits for more
//! appends. No I/O and no clock.
//!
//! Invariants
//!  GROUPER-1. A group keeps its records and its sequence number in every retry, so the leader
//!      recognizes it. Test: `a_stream_appender_survives_failover` in `tests/streams.rs`.
//!  GROUPER-2. One invalid append must not fail those before it. If the leader refuses the records
//!      of a group, its appends are sent again one by one. The exception is a group that an earlier
//!      attempt may have stored, for example before a failover: it fails as a whole. Test:
//!      `an_invalid_append_fails_no_earlier_one` in `tests/streams.rs`.
//!  GROUPER-3. Appends whose sequence numbers the program has chosen are never combined. Test:
//!      `a_stream_appender_keeps_the_numbers_of_a_program` in `tests/streams.rs`.
//!
//! Bounds: a group has up to [`GROUP_BYTES_MAX`], or one longer append.

use std::collections::VecDeque;

use cairnlog_engine::streams::StreamError;
use tokio::time::Instant;

use super::{Permits, Submission};
use crate::client::append::Appended;
use crate::client::error::ClientError;
use crate::client::options::Numbering;
use crate::client::producers::write_sequence;
use crate::client::window::AppendResult;
use crate::wire::envelopes::RecordForm;
use crate::wire::request::{Ack, Reason, Sequence};
use crate::wire::request_codec::StreamFrames;

/// Maximum size of the encoded records of a group while the limit of the servers is unknown. It
/// fits in a segment of the minimum size.
const SMALL_GROUP_BYTES: usize = 32 << 10;
/// Maximum size of the encoded records of any group. Even empty records stay below `RECORDS_MAX`.
const GROUP_BYTES_MAX: usize = 256 << 10;

/// The encoders for appends to one stream: one for bare bodies, and one for whole records, which
/// have an envelope with key, headers and timestamp.
#[derive(Clone, Debug)]
pub(super) struct FramesByForm {
    body: StreamFrames,
    whole: StreamFrames,
}

impl FramesByForm {
    pub(super) fn new(ack: Ack, sequence: Option<Sequence>, stream: &str) -> FramesByForm {
        FramesByForm {
            body: StreamFrames::new(ack, sequence, stream, RecordForm::Body),
            whole: StreamFrames::new(ack, sequence, stream, RecordForm::Whole),
        }
    }

    pub(super) fn of(&self, form: RecordForm) -> &StreamFrames {
        match form {
            RecordForm::Body => &self.body,
            RecordForm::Whole => &self.whole,
        }
    }
}

/// The appends of one appender, from their submission until the result of their group.
pub(super) struct Grouper {
    frames: FramesByForm,
    /// The sequence number of the next group. `None` if the appends are not idempotent.
    next_sequence: Option<Sequence>,
    /// If false, each append is a group of its own.
    may_combine: bool,
    /// What the servers accept as one group. `None` until they have responded.
    group_bytes_max: Option<usize>,
    /// Whether an append has ever been left out of a group for lack of capacity.
    has_filled_group: bool,
    /// The appends that are in no group yet, oldest first.
    waiting: VecDeque<Submission>,
    /// The appends of each group that has no result yet, oldest first.
    groups: VecDeque<Vec<Member>>,
}

/// One append of a group.
struct Member {
    record_count: usize,
    /// The size of the encoded records.
    bytes: usize,
    /// It is the same for all appends of a group.
    form: RecordForm,
    permits: Permits,
}

/// A group that is ready to be sent.
pub(super) struct Group {
    pub(super) frame: Vec<u8>,
    pub(super) deadline: Instant,
}

impl Grouper {
    pub(super) fn new(
        frames: FramesByForm,
        first_sequence: Option<Sequence>,
        numbering: Numbering,
    ) -> Grouper {
        Grouper {
            frames,
            next_sequence: first_sequence,
            // GROUPER-3. Appends without sequence numbers stay alone too, because they cannot be
            // sent again as GROUPER-2 requires.
            may_combine: numbering == Numbering::Client,
            group_bytes_max: None,
            has_filled_group: false,
            waiting: VecDeque::new(),
            groups: VecDeque::new(),
        }
    }

    pub(super) fn add(&mut self, submission: Submission) {
        self.waiting.push_back(submission);
    }

    /// Whether to ask the servers for their longest record: a group has been full, and that limit
    /// may allow larger ones.
    pub(super) fn needs_record_limit(&self) -> bool {
        self.has_filled_group && self.group_bytes_max.is_none()
    }

    /// Sizes later groups by the longest record that the servers accept, if they have reported it.
    /// An append may be at least that long.
    pub(super) fn handle_record_limit(&mut self, record_bytes_max: Option<usize>) {
        // A quarter leaves capacity for what the leader adds to short records, such as timestamps.
        let bytes = record_bytes_max.unwrap_or(0) / 4;
        self.group_bytes_max = Some(bytes.clamp(SMALL_GROUP_BYTES, GROUP_BYTES_MAX));
    }

    /// Takes the oldest waiting appends, and assigns the next sequence number to them.
    pub(super) fn next_group(&mut self) -> Option<Group> {
        let Submission { mut frame, record_count, form, deadline, permits } =
            self.waiting.pop_front()?;
        let frames = self.frames.of(form);
        let first_bytes = frames.records_of(&frame).len();

        let bytes_max = self.group_bytes_max.unwrap_or(SMALL_GROUP_BYTES);
        let mut joining_count = 0;
        let mut joining_bytes = 0;
        for next in &self.waiting {
            if !self.may_combine || next.form != form {
                break;
            }
            let bytes = frames.records_of(&next.frame).len();
            if first_bytes + joining_bytes + bytes > bytes_max {
                self.has_filled_group = true;
                break;
            }
            joining_count += 1;
            joining_bytes += bytes;
        }

        frame.reserve_exact(joining_bytes);
        let mut members = Vec::with_capacity(1 + joining_count);
        members.push(Member { record_count, bytes: first_bytes, form, permits });
        for next in self.waiting.drain(..joining_count) {
            let records = frames.records_of(&next.frame);
            frame.extend_from_slice(records);
            members.push(Member {
                record_count: next.record_count,
                bytes: records.len(),
                form,
                permits: next.permits,
            });
        }

        let mut frame = frames.finish(frame, total_records(&members));
        if let Some(sequence) = &mut self.next_sequence {
            write_sequence(&mut frame[frames.sequence_offset()..], *sequence);
            sequence.first = sequence.first.saturating_add(1);
        }
        self.groups.push_back(members);
        Some(Group { frame, deadline })
    }

    /// Turns the result of the oldest group into one result for each of its appends.
    pub(super) fn split_result(&mut self, result: &AppendResult) -> Vec<AppendResult> {
        let members = self.groups.pop_front().expect("each result belongs to a group");
        let appended = match result {
            Ok(appended) => appended,
            Err(error) => return vec![Err(error.clone()); members.len()],
        };

        let mut lsn = appended.lsns.start;
        let mut sequence = appended.sequences.as_ref().map_or(0, |sequences| sequences.start);
        let mut results = Vec::with_capacity(members.len());
        for member in members {
            let count = member.record_count as u64;
            let lsns = lsn..lsn.plus(count);
            let sequences = sequence..sequence.saturating_add(count);
            lsn = lsns.end;
            sequence = sequences.end;
            results.push(Ok(Appended { lsns, sequences: Some(sequences), ..appended.clone() }));
        }
        results
    }

    /// Whether the oldest group has several appends, of which some might succeed alone although the
    /// group was refused with `error`.
    pub(super) fn may_succeed_in_part(&self, error: &ClientError) -> bool {
        let is_caused_by_records = match error {
            ClientError::Stream(refusal) => {
                matches!(refusal, StreamError::NotJson { .. } | StreamError::InvalidRecord { .. })
            }
            // A record or the whole group exceeds a limit of the server.
            ClientError::Final(why) => why.reason == Some(Reason::Invalid),
            _ => false,
        };
        is_caused_by_records && self.groups.front().is_some_and(|members| members.len() > 1)
    }

    /// Dissolves all groups, and stops combining appends (GROUPER-2). `group_frames` has the frame
    /// of each group. None of them may have been stored, because their sequence numbers are reused.
    pub(super) fn dissolve(&mut self, group_frames: Vec<Vec<u8>>, deadline: Instant) {
        assert!(self.waiting.is_empty(), "all appends are in groups");
        assert_eq!(group_frames.len(), self.groups.len(), "each group has a frame");
        self.may_combine = false;
        if let Some(sequence) = &mut self.next_sequence {
            sequence.first -= group_frames.len() as u64;
        }

        for (group_frame, members) in group_frames.into_iter().zip(self.groups.drain(..)) {
            let frames = self.frames.of(members[0].form);
            let mut remaining_records = frames.records_of(&group_frame);
            for Member { record_count, bytes, form, permits } in members {
                let (records, rest) = remaining_records.split_at(bytes);
                remaining_records = rest;
                let mut frame = frames.begin(bytes);
                frame.extend_from_slice(records);
                self.waiting.push_back(Submission { frame, record_count, form, deadline, permits });
            }
        }
    }
}

fn total_records(members: &[Member]) -> usize {
    members.iter().map(|member| member.record_count).sum()
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::streams::StreamAppend;

    use super::*;
    use crate::client::appender::InFlightBudget;
    use crate::wire::messages::{Request, StreamsAppend};
    use crate::wire::streams::StreamPart;

    fn description() -> String {
        StreamAppend::to("orders").description()
    }

    fn sequence(first: u64) -> Option<Sequence> {
        Some(Sequence { producer_id: 7, first })
    }

    /// The frame of an append with this sequence number.
    fn frame(first: u64, records: &[Vec<u8>]) -> Vec<u8> {
        let parts = vec![StreamPart { description: description(), records: records.to_vec() }];
        let sequence = sequence(first);
        Request::AppendToStreams(StreamsAppend { ack: Ack::Quorum, sequence, parts }).encode()
    }

    fn take_frames(grouper: &mut Grouper) -> Vec<Vec<u8>> {
        std::iter::from_fn(|| grouper.next_group()).map(|group| group.frame).collect()
    }

    /// The number of groups for so many appends of 1,000 bytes.
    async fn count_groups(grouper: &mut Grouper, append_count: usize) -> usize {
        let budget = InFlightBudget::new(1 << 20, append_count);
        let form = RecordForm::Body;
        let body = [7; 1000];
        for _ in 0..append_count {
            let frame = grouper.frames.of(form).encode(std::iter::once((&[][..], &body[..])));
            let permits = budget.acquire(frame.len()).await.expect("the budget is open");
            let deadline = Instant::now();
            grouper.add(Submission { frame, record_count: 1, form, deadline, permits });
        }
        take_frames(grouper).len()
    }

    #[tokio::test]
    async fn groups_grow_as_far_as_the_servers_allow() {
        for (limit, groups) in [(None, 16), (Some(60 << 10), 16), (Some(16 << 20), 2)] {
            let frames = FramesByForm::new(Ack::Quorum, sequence(0), "orders");
            let mut grouper = Grouper::new(frames, sequence(0), Numbering::Client);
            assert_eq!(count_groups(&mut grouper, 32).await, 1);
            assert!(!grouper.needs_record_limit());
            assert_eq!(count_groups(&mut grouper, 512).await, 16);
            assert!(grouper.needs_record_limit());

            grouper.handle_record_limit(limit);
            assert_eq!(count_groups(&mut grouper, 512).await, groups);
            assert!(!grouper.needs_record_limit());
        }
    }

    #[tokio::test]
    async fn waiting_appends_share_a_frame_until_it_is_refused() {
        let records = [vec![1], vec![], vec![2; 100], vec![3; SMALL_GROUP_BYTES], vec![4]];
        let appends = [&records[..2], &records[2..3], &records[3..4], &records[4..]];

        let frames = FramesByForm::new(Ack::Quorum, sequence(0), "orders");
        let mut grouper = Grouper::new(frames.clone(), sequence(0), Numbering::Client);
        let budget = InFlightBudget::new(1 << 20, appends.len());
        let deadline = Instant::now();
        for append in appends {
            let form = RecordForm::Body;
            let frame = frames.of(form).encode(append.iter().map(|body| (&[][..], &body[..])));
            let permits = budget.acquire(frame.len()).await.unwrap();
            grouper.add(Submission { frame, record_count: append.len(), form, deadline, permits });
        }

        let groups = take_frames(&mut grouper);
        assert_eq!(groups, [frame(0, &records[..3]), frame(1, appends[2]), frame(2, appends[3])]);

        grouper.dissolve(groups, deadline);
        let alone: Vec<_> =
            (0..).zip(appends).map(|(first, append)| frame(first, append)).collect();
        assert_eq!(take_frames(&mut grouper), alone);
    }
}
