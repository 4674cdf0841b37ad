//! Tests that the golden files and the fuzzer's seeds cover every kind, and of what the decoder
//! refuses. `request_codec/tests.rs` has the tests of round trips.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use cairnlog_engine::replica::LogPosition;

use super::*;
use crate::golden_tests::assert_kept;
use crate::wire::frame::LENGTH_BYTES;
use crate::wire::request::{Outcome, Reason};
use crate::wire::request_codec::streams_append_frame_bytes;

/// The kinds of all requests and responses.
fn known_kinds() -> BTreeSet<u8> {
    let is_known = |kind: &u8| {
        let frame = Bytes::from(vec![*kind, 0, 0, 0]);
        let unknown = Fault::Kind(*kind);
        Request::decode(&frame) != Err(unknown) || Response::decode(&frame) != Err(unknown)
    };
    (0..=u8::MAX).filter(is_known).collect()
}

fn parse(text: &str) -> Result<JsonRequest, Failure> {
    JsonBody::parse(text.to_owned()).into_request()
}

#[test]
fn gap_bytes_stay() {
    let visibility = Visibility::Committed;
    let read =
        LogRead { from: None, to: None, count: None, min_lsn: None, visibility, follows: true };
    let request = Request::ReadWithGaps(read);
    assert_kept("gaps", [(&request, request.encode())]);
}

#[test]
fn level_bytes_stay() {
    let parts = [
        CopyPart::State,
        CopyPart::Pieces(LogPosition { segment: 4, offset: 8192, ..LogPosition::START }),
        CopyPart::Checkpoint,
        CopyPart::CheckpointPart { lsn: Lsn::new(7), from: 1 << 20 },
    ];
    let requests = parts.map(|part| Request::CopyUpTo { level_max: 8, part });
    assert_kept("levels", requests.iter().map(|request| (request, request.encode())));
}

/// CODEC-4. Each golden frame decodes to the variant after which its line is named.
#[test]
fn every_kind_has_golden_bytes() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden");
    let files = ["requests", "timed", "envelopes", "gaps", "levels"];
    let text = files.map(|file| fs::read_to_string(directory.join(file)).unwrap()).concat();
    let mut kinds = BTreeSet::new();
    for line in text.lines().filter(|line| !line.contains('{')) {
        let (name, digits) = line.split_once(' ').unwrap();
        let (variant, _) = name.split_once('/').unwrap();
        let frame = Bytes::from(hex::decode(digits).unwrap());
        let body = frame.slice(LENGTH_BYTES..);
        if let Ok(request) = Request::decode(&body) {
            assert!(format!("{request:?}").starts_with(variant), "{name}: {request:?}");
            assert_eq!(request.encode(), frame, "{name}");
        } else {
            let response = Response::decode(&body).expect(name);
            assert!(format!("{response:?}").starts_with(variant), "{name}: {response:?}");
            assert_eq!(response.encode(), frame, "{name}");
        }
        kinds.insert(body[0]);
    }
    assert_eq!(kinds, known_kinds());
}

#[test]
fn every_kind_and_json_request_has_a_seed() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/request_decode");
    let mut kinds = BTreeSet::new();
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(corpus).unwrap() {
        let seed = Bytes::from(fs::read(entry.unwrap().path()).unwrap());
        let request = Request::decode(&seed);
        if request.is_ok() || Response::decode(&seed).is_ok() {
            kinds.insert(seed[0]);
        }
        if let Ok(Request::Streams(body)) = request
            && let Ok(request) = body.into_request()
        {
            let body = JsonBody::new(request);
            names.insert(body.text().split('"').nth(1).unwrap().to_owned());
        }
    }
    assert_eq!(kinds, known_kinds());

    // The error quotes the unknown name, and then all known ones.
    let error = serde_json::from_str::<JsonRequest>(r#""unknown""#).unwrap_err().to_string();
    let known: BTreeSet<_> = error.split('`').skip(3).step_by(2).map(str::to_owned).collect();
    assert_eq!(names, known);
}

/// JSON-REQUEST-1.
#[test]
fn unsupported_json_keeps_its_refusal() {
    let check = |json: &str, error: &str| {
        let failure = parse(json).unwrap_err();
        assert_eq!(failure.outcome, Outcome::Final);
        assert_eq!(failure.reason, Reason::Invalid);
        let start = format!("this version does not know the request: {error}");
        assert!(failure.text.starts_with(&start), "{}", failure.text);
    };
    check("", "EOF while parsing a value");
    check(r#"{"melt":{}}"#, "unknown variant `melt`, expected one of `info`");
    check(r#"{"info":{"stream":"a","new":1}}"#, "unknown field `new`, expected `stream`");
    check(r#"{"info":1}"#, "invalid type: integer `1`");
}

#[test]
fn a_request_about_claims_may_have_unknown_fields() {
    let known = parse(r#"{"pass_claims":{"epoch":3,"skip":4}}"#).unwrap();
    assert_eq!(parse(r#"{"pass_claims":{"epoch":3,"skip":4,"new":1}}"#), Ok(known));
}

#[test]
fn only_the_first_request_of_a_lane_selects_a_format() {
    for kind in [44, 48, 49] {
        assert_eq!(Request::decode(&[kind, 0, 0, 0]), Err(Fault::Short));
        assert_eq!(Request::decode_subsequent(&[kind, 0, 0, 0]), Err(Fault::Kind(kind)));
    }
    assert_eq!(Request::decode_subsequent(&[43, 0, 0, 0]), Err(Fault::Short));
}

#[test]
fn the_record_limit_covers_all_parts_of_an_append() {
    let part = |count| StreamPart { description: String::new(), records: vec![Vec::new(); count] };
    for kind in [Request::AppendToStreams, Request::TimedAppend] {
        let parts = vec![part(RECORDS_MAX), part(1)];
        let frame = kind(StreamsAppend { ack: Ack::Quorum, sequence: None, parts }).encode();
        assert_eq!(Request::decode(&frame[LENGTH_BYTES..]).err(), Some(Fault::Field));
    }
}

#[test]
fn the_length_of_an_append_to_streams_is_known_before() {
    let part =
        StreamPart { description: "grün".to_owned(), records: vec![vec![1; 9], Vec::new()] };
    for sequence in [None, Some(Sequence { producer_id: 1, first: 2 })] {
        for count in 0..3 {
            let append =
                StreamsAppend { ack: Ack::All, sequence, parts: vec![part.clone(); count] };
            let bytes = streams_append_frame_bytes(&append);
            assert_eq!(Request::TimedAppend(append).encode().len(), bytes);
        }
    }
}
