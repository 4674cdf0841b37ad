//! Arbitrary bytes as an append of the S2 API in protobuf. The reference is the decoder that
//! `prost` derives.
//!
//! Properties
//!  P1. Parsing never panics.
//!  P2. An accepted message has the content that the reference finds, and is within the limits.
//!  P3. A message that is refused as malformed is also refused by the reference, and one that is
//!      refused for a limit exceeds that limit.
//!  P4. What the reference encodes is accepted, unless it exceeds a limit.

use cairnlog_http::wire::append_input::{AppendInput, MESSAGE_BYTES_MAX, ParseError};
use prost::Message;

/// So low that short inputs reach it.
const RECORDS_MAX: usize = 4;

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(uint64, optional, tag = "1")]
    timestamp: Option<u64>,
    #[prost(message, repeated, tag = "2")]
    headers: Vec<Header>,
    #[prost(bytes = "vec", tag = "3")]
    body: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Append {
    #[prost(message, repeated, tag = "1")]
    records: Vec<Record>,
    #[prost(uint64, optional, tag = "2")]
    match_seq_num: Option<u64>,
    #[prost(string, optional, tag = "3")]
    fencing_token: Option<String>,
}

/// Checks P1 to P4.
pub fn check(bytes: &[u8]) {
    let reference = Append::decode(bytes).ok();
    match parse(bytes) {
        Ok(append) => {
            assert!(append.records.len() <= RECORDS_MAX && bytes.len() <= MESSAGE_BYTES_MAX, "P2");
            assert_eq!(Some(append), reference, "P2");
        }
        Err(ParseError::Malformed(reason)) => assert_eq!(reference, None, "P3: {reason}"),
        Err(ParseError::TooLong { .. }) => assert!(bytes.len() > MESSAGE_BYTES_MAX, "P3"),
        Err(ParseError::TooManyRecords { .. }) => {
            let records = reference.as_ref().map(|append| append.records.len());
            assert!(records.is_none_or(|records| records > RECORDS_MAX), "P3");
        }
        // The reference skips unknown fields. P4 shows that no known field is refused.
        Err(ParseError::UnexpectedField { .. }) => {}
    }

    let Some(mut append) = reference else { return };
    append.records.truncate(RECORDS_MAX);
    if append.encoded_len() <= MESSAGE_BYTES_MAX {
        assert_eq!(parse(&append.encode_to_vec()), Ok(append), "P4");
    }
}

/// Runs the server's parser, and converts its result to the types of the reference.
fn parse(bytes: &[u8]) -> Result<Append, ParseError> {
    let input = AppendInput::parse(bytes, RECORDS_MAX)?;
    let to_header =
        |(name, value): (&[u8], &[u8])| Header { name: name.into(), value: value.into() };
    let records = input.records.iter().map(|record| Record {
        timestamp: record.timestamp,
        headers: record.headers().map(to_header).collect(),
        body: record.body.into(),
    });
    Ok(Append {
        records: records.collect(),
        match_seq_num: input.match_seq_num,
        fencing_token: input.fencing_token.map(str::to_owned),
    })
}
