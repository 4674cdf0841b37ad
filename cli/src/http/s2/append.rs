//! Appends records to a stream, or to several at once: all or nothing.
//!
//! Bounds: [`RECORDS_MAX`] records and [`BATCH_BYTES_MAX`] for one stream, as S2 has them. For
//! several, those of every request, and [`MESSAGES_MAX`] parts. Records are counted while the body
//! is parsed: a short one takes 20 times its text in memory.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use cairnlog_replication::events::now_ms;
use cairnlog_replication::{
    AppendedToStreams, ClientError, Lsn, StreamAppend, StreamError, StreamSettings,
};
use serde::de::{Error as _, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::{Answer, BATCH_BYTES_MAX, Call, Format, RECORDS_MAX, body_of, json_answer, position};
use crate::http::access::Right;
use crate::http::common::{MESSAGES_MAX, NUMBERED_BYTES, Refusal};

/// Looking up the times of tails takes no longer: the client would send its stored append again.
const TIMES_MAX: Duration = Duration::from_secs(2);

/// A record in a request. What the log cannot store is here to be refused.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object such as {\"body\": \"text\"}")]
struct Record {
    #[serde(default, deserialize_with = "text")]
    body: String,
    #[serde(default)]
    headers: Vec<IgnoredAny>,
    timestamp: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Input {
    #[serde(deserialize_with = "records::<_, RECORDS_MAX>")]
    records: Vec<Record>,
    match_seq_num: Option<u64>,
    fencing_token: Option<IgnoredAny>,
}

/// What an append does in one of several streams.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Part {
    stream: String,
    /// Creates the stream if there is none.
    #[serde(default)]
    create: bool,
    #[serde(default, deserialize_with = "records::<_, MESSAGES_MAX>")]
    records: Vec<Record>,
    match_seq_num: Option<u64>,
    /// The id of a claim.
    id: Option<String>,
    /// The holder of a claim. A commit does not depend on it: the position decides.
    #[serde(rename = "holder")]
    _holder: Option<IgnoredAny>,
    /// It has processed the records from `from` up to, not including, `to`.
    consumer: Option<String>,
    from: Option<u64>,
    to: Option<u64>,
}

#[derive(Debug, Deserialize)]
struct Parts(#[serde(deserialize_with = "parts")] Vec<Part>);

struct Text;

impl Visitor<'_> for Text {
    type Value = String;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a text as body: send other values as JSON in a text")
    }

    fn visit_str<E>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }
}

fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    deserializer.deserialize_str(Text)
}

/// A list of at most `most` items, with at most so many records in them.
struct Bounded<T> {
    most: usize,
    items: &'static str,
    records_in: fn(&T) -> usize,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Bounded<T> {
    type Value = Vec<T>;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "a list of {}", self.items)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut all: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::new();
        let mut records = 0;
        while let Some(item) = all.next_element()? {
            records += (self.records_in)(&item);
            list.push(item);
            if list.len().max(records) > self.most {
                let text = format!("an append has at most {} {}", self.most, self.items);
                return Err(A::Error::custom(text));
            }
        }
        Ok(list)
    }
}

fn records<'de, D: Deserializer<'de>, const MOST: usize>(
    deserializer: D,
) -> Result<Vec<Record>, D::Error> {
    deserializer.deserialize_seq(Bounded { most: MOST, items: "records", records_in: |_| 1 })
}

fn parts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Part>, D::Error> {
    let records_in = |part: &Part| part.records.len();
    let items = "parts, and as many records";
    deserializer.deserialize_seq(Bounded { most: MESSAGES_MAX, items, records_in })
}

/// The bytes of the records.
fn contents(records: Vec<Record>, format: Format) -> Result<Vec<Vec<u8>>, Refusal> {
    let all = records.into_iter().enumerate().map(|(at, Record { body, headers, timestamp })| {
        let cannot = |what: &str| {
            Refusal::invalid(format!(
                "record {at}: this server cannot store {what}: put it into the body"
            ))
        };
        if !headers.is_empty() {
            return Err(cannot("headers"));
        }
        if timestamp.is_some() {
            return Err(cannot("a timestamp of the client"));
        }
        format.decode(body)
    });
    all.collect()
}

pub(super) async fn to_one(call: &Call<'_>, name: &str, request: Request<Body>) -> Answer {
    call.rights.check(Right::Append, name)?;
    let format = Format::of(request.headers())?;
    let (input, _held) = body_of(call, request).await?;
    let Some(Input { records, match_seq_num, fencing_token }) = input else {
        return Err(Refusal::invalid("the body is empty: send {\"records\": [{\"body\": TEXT}]}"));
    };
    if fencing_token.is_some() {
        return Err(Refusal::invalid("fencing_token: it is not supported: use match_seq_num"));
    }
    let records = contents(records, format)?;
    let bytes: usize = records.iter().map(|record| record.len() + NUMBERED_BYTES).sum();
    if records.is_empty() || bytes > BATCH_BYTES_MAX {
        let text = format!(
            "an append has 1 to {RECORDS_MAX} records and at most {BATCH_BYTES_MAX} bytes, with 8 for each record: this one has \
             {} and {bytes}",
            records.len()
        );
        return Err(Refusal::invalid(text));
    }
    let mut append = StreamAppend::to(name).records(&records);
    if let Some(expected) = match_seq_num {
        append = append.expecting(expected);
    }
    let appended = call.streams.append(&[append], Default::default()).await?;
    let described = describe(call, &appended).await.pop().unwrap_or_default();
    json_answer(StatusCode::OK, described.to_string())
}

pub(super) async fn to_several(call: &Call<'_>, request: Request<Body>) -> Answer {
    super::check_several(&request, "POST")?;
    let format = Format::of(request.headers())?;
    let (parts, _held) = body_of(call, request).await?;
    let Some(Parts(mut parts)) = parts.filter(|Parts(parts)| !parts.is_empty()) else {
        return Err(Refusal::invalid(
            "the body is empty: send a list of parts, one for each stream",
        ));
    };
    let records = parts.iter_mut().map(|part| contents(std::mem::take(&mut part.records), format));
    let records = records.collect::<Result<Vec<_>, _>>()?;
    let appends = parts.iter().zip(&records).map(|(part, records)| append_of(call, part, records));
    let appends = appends.collect::<Result<Vec<_>, _>>()?;
    let appended =
        call.streams.append(&appends, Default::default()).await.map_err(naming_the_stream)?;
    json_answer(StatusCode::OK, Value::from(describe(call, &appended).await).to_string())
}

fn append_of<'a>(
    call: &Call<'_>,
    part: &'a Part,
    records: &'a [Vec<u8>],
) -> Result<StreamAppend<'a>, Refusal> {
    let Part { stream, create, match_seq_num, id, consumer, from, to, .. } = part;
    let mut append = StreamAppend::to(stream).records(records);
    if !records.is_empty() || consumer.is_some() || match_seq_num.is_some() {
        call.rights.check(Right::Append, stream)?;
    }
    if let Some(expected) = match_seq_num {
        append = append.expecting(*expected);
    }
    if let Some(id) = id {
        append = append.claimed(id);
    }
    if *create {
        call.rights.check(Right::Manage, stream)?;
        append = append.creating(StreamSettings::default());
    }
    match (consumer, from, to) {
        (None, None, None) if records.is_empty() && !create && match_seq_num.is_none() => {
            Err(Refusal::invalid(format!("the part for the stream {stream:?} does nothing")))
        }
        (None, None, None) => Ok(append),
        (Some(consumer), Some(from), Some(to)) => {
            call.rights.check(Right::Read, stream)?;
            Ok(append.committing_from(consumer, *from..*to))
        }
        _ => Err(Refusal::invalid("consumer, from and to belong together")),
    }
}

/// A condition that does not hold, with the stream.
fn naming_the_stream(error: ClientError) -> Refusal {
    use StreamError::{Claim, Position, Unexpected};
    let name = match &error {
        ClientError::Stream(
            Unexpected { name, .. } | Position { name, .. } | Claim { name, .. },
        ) => name.clone(),
        _ => return error.into(),
    };
    let refusal = Refusal::from(error);
    let mut told = refusal.to_json();
    told["stream"] = name.into();
    refusal.telling(told)
}

/// For each part of an append: where its records are, and the end of its stream at the commit.
///
/// The append is stored, and an error would make the client send it again. So if no node tells a
/// time, new records get that of this node's clock, and an older tail gets 0.
async fn describe(call: &Call<'_>, appended: &AppendedToStreams) -> Vec<Value> {
    let deadline = Instant::now() + TIMES_MAX;
    let time_ms = call.streams.time_of_append(appended).await.unwrap_or_else(now_ms);
    let mut all = Vec::new();
    for place in &appended.places {
        let Range { start, end } = place.sequences;
        if start < end {
            let end = position(end, time_ms);
            all.push(json!({"start": position(start, time_ms), "end": end, "tail": end}));
            continue;
        }
        let mut tail_ms = None;
        if place.last_lsn > Lsn::NONE && Instant::now() < deadline {
            let lookup = timeout_at(deadline, call.streams.time_at(appended.log, place.last_lsn));
            if let Ok(Ok(found)) = lookup.await {
                tail_ms = found;
            }
        }
        all.push(json!({"tail": position(end, tail_ms.unwrap_or(0))}));
    }
    all
}
