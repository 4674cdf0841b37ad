//! Reads the records of all streams of a folder, in the order of the log, once or as events.
//!
//! Invariant R1. Answers and events tell the place behind them, also without records: a reader of a
//! quiet folder would else begin again. test `a_folder_is_followed` in tests/work.rs

use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use cairnlog_replication::events::now_ms;
use cairnlog_replication::{FolderPlace, FolderReader, FolderRecord};
use futures_util::stream;
use serde_json::json;
use tokio::time::Instant;

use super::read::{FRONT, PING, WAIT_MAX, in_event, wants_events};
use super::{Answer, BATCH_BYTES_MAX, Call, Fields, Format, RECORDS_MAX, json_answer};
use crate::http::access::{Right, Rights};
use crate::http::common::{Memory, Refusal, events_of, header, write_numbered};

struct Reader {
    records: FolderReader,
    rights: Rights,
    answers: Memory,
    prefix: String,
    is_base64: bool,
}

fn text_of(place: &FolderPlace) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(json!(place).to_string())
}

fn place_of(text: &str) -> Result<FolderPlace, Refusal> {
    if text.is_empty() {
        return Ok(FolderPlace::default());
    }
    let json = BASE64_URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
    serde_json::from_slice(&json)
        .map_err(|_| Refusal::invalid(format!("after: {text:?} is none that this server gave")))
}

pub(super) async fn records(call: &Call<'_>, request: Request<Body>) -> Answer {
    super::check_several(&request, "GET")?;
    let headers = request.headers();
    let mut fields = Fields::of(request.uri());
    let prefix = fields.text("prefix");
    let mut after = fields.text("after").unwrap_or_default();
    let wait = fields.number("wait")?.unwrap_or(0);
    fields.end()?;
    let missing = "prefix: it is missing. An empty one stands for all streams";
    let prefix = prefix.ok_or_else(|| Refusal::invalid(missing))?;
    call.rights.check(Right::Read, &prefix)?;
    let is_events = wants_events(headers)?;
    if let Some(known) = header(headers, "last-event-id")?.filter(|_| is_events) {
        known.clone_into(&mut after);
    }
    let place = place_of(&after)?;
    let is_base64 = Format::of(headers)? == Format::Base64;
    let Some(records) = call.streams.open_folder(&prefix, place).await? else {
        let text = "records behind this place were removed, by retention, rollback or restore: read without `after`";
        return Err(Refusal::new(StatusCode::GONE, text));
    };
    let rights = call.rights.clone();
    let answers = call.answers.clone();
    let mut reader = Reader { records, rights, answers, prefix, is_base64 };
    if is_events {
        return Ok(events_of(stream::unfold(Some(reader), |reader| async move {
            let mut reader = reader?;
            Some(match reader.next_events().await {
                Ok(events) => (events, Some(reader)),
                Err(failure) => {
                    let error = in_event(failure.to_json());
                    (format!("event: error\ndata: {error}\n\n").into(), None)
                }
            })
        })));
    }
    let (found, has_more) = reader.next(Duration::from_secs(wait.min(WAIT_MAX))).await?;
    let records: Vec<_> = found.iter().map(|record| reader.show(record)).collect();
    let records = records.join(&b","[..]);
    let place = text_of(reader.records.place());
    let end = format!("],\"after\":\"{place}\",\"has_more\":{has_more}}}");
    let json = [FRONT.as_bytes(), &records, end.as_bytes()].concat();
    json_answer(StatusCode::OK, reader.answers.keep(json).await?)
}

impl Reader {
    /// The next records, and whether there may be more. Waits for them so long.
    async fn next(&mut self, wait: Duration) -> Result<(Vec<FolderRecord>, bool), Refusal> {
        let found = self.records.next(RECORDS_MAX, BATCH_BYTES_MAX, Instant::now() + wait).await?;
        self.rights.check(Right::Read, &self.prefix)?;
        Ok(found)
    }

    /// A record as JSON.
    fn show(&self, (stream, record, _): &FolderRecord) -> Vec<u8> {
        let mut json = Vec::new();
        let number = (record.sequence, record.record.time_ms);
        write_numbered(&mut json, number, record, self.is_base64);
        json.splice(..1, format!("{{\"stream\":{},", json!(stream)).into_bytes());
        json
    }

    async fn next_events(&mut self) -> Result<Bytes, Refusal> {
        let mut events = Vec::new();
        for record in self.next(PING).await?.0 {
            events.extend_from_slice(format!("id: {}\ndata: ", text_of(&record.2)).as_bytes());
            events.extend(self.show(&record));
            events.extend_from_slice(b"\n\n");
        }
        if events.is_empty() {
            let place = text_of(self.records.place());
            let now_ms = now_ms();
            let ping = format!("id: {place}\nevent: ping\ndata: {{\"timestamp\":{now_ms}}}\n\n");
            return Ok(ping.into());
        }
        self.answers.keep(events).await
    }
}
