//! The response to a [`Request::TimedAppend`], which includes the time of the records. A node sends
//! that request when it forwards the append of a front end to the leader.
//!
//! The response is a [`TimedAppended`] in a [`Response::Json`]. A leader that does not know the
//! time sends the plain [`Response::AppendedToStreams`].

use std::ops::Range;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamPlace;
use cairnlog_engine::streams::server::StreamTime;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::node_id::NodeId;
use serde::{Deserialize, Serialize};

use super::messages::{Request, Response};
use super::request::Ack;

/// Whether the responses to the appends of a lane include the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseFormat {
    /// They do not.
    Plain,
    /// They do.
    Timed,
}

impl ResponseFormat {
    /// The format that the first request of a lane selects.
    pub fn of(request: &Request) -> ResponseFormat {
        match request {
            Request::TimedAppend(_) => ResponseFormat::Timed,
            _ => ResponseFormat::Plain,
        }
    }
}

/// The fields of `Response::AppendedToStreams`, and the time of the records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimedAppended {
    lsns: LsnRange,
    epoch: u64,
    #[serde(with = "AckName")]
    ack: Ack,
    replicas: Vec<u64>,
    parts: Vec<TimedPart>,
    /// When the records were appended, in milliseconds since 1970.
    pub time_ms: u64,
}

/// The fields of a [`StreamPlace`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TimedPart {
    sequences: Range<u64>,
    last_lsn: Lsn,
    request: Option<u64>,
    /// The stream times of the first and the last record.
    #[serde(default, skip_serializing_if = "are_arrival_times")]
    times: [StreamTime; 2],
}

fn are_arrival_times(times: &[StreamTime; 2]) -> bool {
    *times == [StreamTime::ARRIVAL; 2]
}

/// The names of the ack levels in JSON.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Ack", rename_all = "snake_case")]
enum AckName {
    Buffered,
    Local,
    Quorum,
    All,
}

impl TimedAppended {
    /// Adds the time to the response of a successful append to streams. Any other response is
    /// returned unchanged.
    pub fn add_time(response: Response, time_ms: u64) -> Response {
        let Response::AppendedToStreams { lsns, epoch, ack, replicas, places } = response else {
            return response;
        };
        let parts = places.into_iter().map(|place| TimedPart {
            sequences: place.sequences,
            last_lsn: place.last_lsn,
            request: place.request,
            times: place.times,
        });
        let timed = TimedAppended {
            lsns,
            epoch: epoch.get(),
            ack,
            replicas: replicas.into_iter().map(NodeId::get).collect(),
            parts: parts.collect(),
            time_ms,
        };
        Response::Json(serde_json::to_string(&timed).expect("plain data serializes"))
    }

    /// The response that the plain request would have got, with the stream times in its places.
    pub(crate) fn into_plain(self) -> Response {
        let places = self.parts.into_iter().map(|part| {
            let mut place = StreamPlace::new(part.sequences, part.last_lsn, part.request);
            place.times = part.times;
            place
        });
        Response::AppendedToStreams {
            lsns: self.lsns,
            epoch: Epoch::new(self.epoch),
            ack: self.ack,
            replicas: self.replicas.into_iter().filter_map(NodeId::new).collect(),
            places: places.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::frame::{Fault, LENGTH_BYTES};
    use crate::wire::messages::StreamsAppend;

    fn append() -> StreamsAppend {
        StreamsAppend { ack: Ack::Quorum, sequence: None, parts: Vec::new() }
    }

    fn response() -> Response {
        Response::AppendedToStreams {
            lsns: Lsn::new(1)..Lsn::new(3),
            epoch: Epoch::new(4),
            ack: Ack::Quorum,
            replicas: vec![NodeId::FIRST],
            places: vec![StreamPlace::new(5..7, Lsn::new(2), Some(8))],
        }
    }

    #[test]
    fn timed_bytes_stay() {
        let frame = Request::TimedAppend(append()).encode();
        let timed = TimedAppended::add_time(response(), 9);
        let Response::Json(text) = timed else { panic!("{timed:?}") };
        assert_kept("timed", [("TimedAppend", frame), ("TimedAppended", text.into_bytes())]);
    }

    #[test]
    fn a_timed_request_has_the_fields_of_the_plain_one() {
        let plain = Request::AppendToStreams(append());
        let timed = Request::TimedAppend(append());
        assert_eq!(ResponseFormat::of(&plain), ResponseFormat::Plain);
        assert_eq!(ResponseFormat::of(&timed), ResponseFormat::Timed);
        assert_eq!(Request::decode(&timed.encode()[LENGTH_BYTES..]), Ok(timed));
        assert_eq!(Request::decode(&[44]), Err(Fault::Short), "the frame is shorter than a kind");
    }

    #[test]
    fn a_timed_response_has_all_fields_of_the_plain_one() {
        let Response::Json(text) = TimedAppended::add_time(response(), 9) else { panic!() };
        let timed: TimedAppended = serde_json::from_str(&text).unwrap();
        assert_eq!(timed.time_ms, 9);
        assert_eq!(timed.into_plain().encode(), response().encode());
    }
}
