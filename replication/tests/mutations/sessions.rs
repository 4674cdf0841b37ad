//! Mutations of the sessions of the S2 API: the order of appends, how a session ends, and its
//! limits.

use super::Mutation;

const ORDERED: &str = "../../replication/server/src/frontend/ordered.rs";
const APPEND_SESSION: &str = "../http/src/s2/append/session.rs";
const READ_SESSION: &str = "../http/src/s2/read/session.rs";

pub(super) const SESSIONS: &[Mutation] = &[
    Mutation {
        what: "sessions: the writer continues after an error",
        edits: &[(ORDERED, "self.waiting = VecDeque::new(); self.waiting_bytes = 0;", "")],
        test: "all::nothing_is_stored_behind_a_refused_frame",
    },
    Mutation {
        what: "sessions: a refused group is not retried piece by piece",
        edits: &[(ORDERED, "if group.len() > 1 &&", "if false && group.len() > 1 &&")],
        test: "all::a_frame_is_not_refused_for_a_later_one",
    },
    Mutation {
        what: "sessions: a group is retried after an unknown outcome",
        edits: &[(
            ORDERED,
            "group.len() > 1 && error.outcome() == Outcome::Final",
            "group.len() > 1 && error.outcome() != Outcome::Retryable",
        )],
        test: "all::appends_in_doubt_get_504_and_are_not_repeated",
    },
    Mutation {
        what: "sessions: frames are joined whatever offset they expect",
        edits: &[(ORDERED, "self.expected_sequence == next_sequence", "next_sequence.is_some()")],
        test: "all::nothing_is_stored_behind_a_refused_frame",
    },
    Mutation {
        what: "sessions: frames are joined whatever their fencing tokens are",
        edits: &[(ORDERED, "&& self.fencing_token == first.fencing_token", "")],
        test: "all::each_frame_is_checked_against_the_fence",
    },
    Mutation {
        what: "sessions: commands are joined",
        edits: &[(ORDERED, "&& self.kind != Kind::Alone", "")],
        test: "all::each_frame_is_checked_against_the_fence",
    },
    Mutation {
        what: "sessions: a writer continues in a new stream of the same name",
        edits: &[(
            ORDERED,
            "StreamAppend::to(&name).identified(id)",
            "{ let _ = id; StreamAppend::to(&name) }",
        )],
        test: "all::sessions_belong_to_one_stream",
    },
    Mutation {
        what: "sessions: a session is drained while an append is in doubt",
        edits: &[(
            APPEND_SESSION,
            "self.stop_reading(Some(frames::draining_error()))",
            "{ self.pieces = None; return Some(frames::terminal(&frames::draining_error())); }",
        )],
        test: "all::only_a_session_without_doubt_is_drained",
    },
    Mutation {
        what: "sessions: a later error hides an unknown outcome",
        edits: &[(
            APPEND_SESSION,
            "Err(error) => self.stop_reading(Some(error.into())),",
            "Err(error) => { self.pieces = None; self.error.get_or_insert(error.into()); }",
        )],
        test: "all::appends_in_doubt_get_504_and_are_not_repeated",
    },
    Mutation {
        what: "sessions: an unknown outcome is reported as 503",
        edits: &[(
            "../http/src/common/http_error.rs",
            "HttpError::new(StatusCode::GATEWAY_TIMEOUT,",
            "HttpError::new(StatusCode::SERVICE_UNAVAILABLE,",
        )],
        test: "all::appends_in_doubt_get_504_and_are_not_repeated",
    },
    Mutation {
        what: "sessions: a follower forwards appends without a producer number",
        edits: &[(
            "../../replication/server/src/frontend/append.rs",
            "if is_single_node {",
            "if true {",
        )],
        test: "all::a_session_on_a_follower_outlives_the_leader",
    },
    Mutation {
        what: "sessions: a stopping node ends a read normally",
        edits: &[(READ_SESSION, "Err(frames::draining_error())", "Ok(None)")],
        test: "all::a_stopping_node_ends_its_sessions",
    },
    Mutation {
        what: "sessions: a read ends normally after an error",
        edits: &[(READ_SESSION, "Some((frames::terminal(&http_error), None))", "None")],
        test: "all::sessions_belong_to_one_stream",
    },
    Mutation {
        what: "sessions: a read without a limit ends at the tail",
        edits: &[(
            "../http/src/s2/read/live.rs",
            "None if query.is_bounded() =>",
            "None if true =>",
        )],
        test: "all::a_waiting_reader_gets_the_tail_at_once_and_again",
    },
    Mutation {
        what: "sessions: a waiting reader does not get the tail at once",
        edits: &[(
            "../http/src/s2/read/live.rs",
            "reader.limits_mut().until_stream_time_ms =",
            "reader.set_caught_up(true); reader.limits_mut().until_stream_time_ms =",
        )],
        test: "all::a_waiting_reader_gets_the_tail_at_once_and_again",
    },
    Mutation {
        what: "sessions: memory is reserved for the declared length",
        edits: &[("../http/src/wire/frame.rs", "length.min(2 * needed_bytes)", "length")],
        test: "all::declared_lengths_take_no_memory",
    },
    Mutation {
        what: "sessions: a frame may have any length",
        edits: &[(
            "../http/src/wire/frame.rs",
            "length if length > FRAME_BYTES_MAX",
            "length if false",
        )],
        test: "all::nothing_is_stored_behind_a_refused_frame",
    },
    Mutation {
        what: "sessions: a frame may exceed its limit when decompressed",
        edits: &[(
            "../http/src/s2/frames.rs",
            "&payload, PAYLOAD_BYTES_MAX,",
            "&payload, 2 * PAYLOAD_BYTES_MAX,",
        )],
        test: "all::bodies_and_frames_are_compressed",
    },
    Mutation {
        what: "sessions: zstd decodes with the window that the client asks for",
        edits: &[(
            "../http/src/wire/codec.rs",
            "let mut message = Vec::with_capacity(bytes_max);",
            "zstd::decode_all(compressed).map_err(|error| DecompressError::Corrupt(error.to_string()))?; let mut message = Vec::with_capacity(bytes_max);",
        )],
        test: "all::zstd_needs_no_window",
    },
    Mutation {
        what: "sessions: records are counted only after parsing",
        edits: &[(
            "../http/src/wire/append_input.rs",
            "if input.records.len() == records_max",
            "if false",
        )],
        test: "all::bad_messages_are_refused",
    },
    Mutation {
        what: "sessions: a session that nobody reads keeps its memory",
        edits: &[(
            APPEND_SESSION,
            "acknowledgements.boxed(), UNREAD_TIME_MAX",
            "acknowledgements.boxed(), 360 * UNREAD_TIME_MAX",
        )],
        test: "all::a_client_that_reads_late_learns_what_was_stored",
    },
    Mutation {
        what: "sessions: one request may fill the window of its connection",
        edits: &[(
            "../http/src/connections/connection.rs",
            ".initial_stream_window_size(HTTP2_REQUEST_WINDOW_BYTES)",
            ".initial_stream_window_size(HTTP2_CONNECTION_WINDOW_BYTES)",
        )],
        test: "all::a_stalled_session_does_not_block_its_connection",
    },
];

/// The unit tests of `cli/http` notice these.
pub(super) const FRAMES: &[Mutation] = &[
    Mutation {
        what: "sessions: a frame may take an hour",
        edits: &[("s2/frames.rs", "timeout(FRAME_TIME_MAX,", "timeout(60 * FRAME_TIME_MAX,")],
        test: "unit::a_frame_has_a_minute_from_its_first_byte",
    },
    Mutation {
        what: "sessions: a complete frame does not count against the budget",
        edits: &[("s2/frames.rs", "reservation.attach_to(payload)", "payload.into()")],
        test: "unit::only_frames_hold_memory",
    },
];
