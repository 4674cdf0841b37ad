//! Headers and queries of requests.

use axum::http::{HeaderMap, Uri};
use cairnlog_replication::{Ack, StreamSettings};
use chrono::DateTime;
use percent_encoding::percent_decode_str;

use super::answer::Refusal;
use super::offset::Start;

/// The greatest number that JavaScript keeps.
const NUMBER_MAX: u64 = (1 << 53) - 1;

/// A header as text; `None` if the request does not have it.
pub(in crate::http) fn header<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> Result<Option<&'a str>, Refusal> {
    let mut all = headers.get_all(name).iter();
    let Some(first) = all.next() else { return Ok(None) };
    let text = first.to_str().map_err(|_| Refusal::bad(format!("{name}: use ASCII text")))?;
    if all.next().is_some() {
        return Err(Refusal::bad(format!("{name}: the request has it more than once")));
    }
    Ok(Some(text))
}

/// A whole number without a sign or leading zeros.
fn number(name: &str, text: &str) -> Result<u64, Refusal> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit())
        && (text == "0" || !text.starts_with('0'))
        && !text.is_empty();
    let number = if is_plain { text.parse().ok() } else { None };
    number.filter(|number| *number <= NUMBER_MAX).ok_or_else(|| {
        Refusal::bad(format!("{name}: {text:?} is no whole number from 0 to {NUMBER_MAX}"))
    })
}

pub(in crate::http) fn numbered_header(
    headers: &HeaderMap,
    name: &'static str,
) -> Result<Option<u64>, Refusal> {
    header(headers, name)?.map(|text| number(name, text)).transpose()
}

/// Whether the request closes the stream. Other values than `true` count as none.
pub(in crate::http) fn closes(headers: &HeaderMap) -> bool {
    headers.get("stream-closed").is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
}

/// What the append waits for: `Cairnlog-Ack`.
pub(in crate::http) fn ack(headers: &HeaderMap) -> Result<Ack, Refusal> {
    let Some(text) = header(headers, "cairnlog-ack")? else { return Ok(Ack::default()) };
    let all = [Ack::Buffered, Ack::Local, Ack::Quorum, Ack::All];
    let named = all.into_iter().find(|ack| text.eq_ignore_ascii_case(ack.name()));
    named.ok_or_else(|| {
        Refusal::bad(format!("cairnlog-ack: {text:?} is none of buffered, local, quorum and all"))
    })
}

/// The producer of a request, its epoch, and the number of the request.
pub(in crate::http) fn producer(headers: &HeaderMap) -> Result<Option<(&str, u64, u64)>, Refusal> {
    let id = header(headers, "producer-id")?;
    let epoch = numbered_header(headers, "producer-epoch")?;
    match (id, epoch, numbered_header(headers, "producer-seq")?) {
        (None, None, None) => Ok(None),
        (Some(""), ..) => Err(Refusal::bad("producer-id: it is empty")),
        (Some(id), Some(epoch), Some(number)) => Ok(Some((id, epoch, number))),
        _ => Err(Refusal::bad("producer-id, producer-epoch and producer-seq belong together")),
    }
}

/// The settings for a new stream.
pub(in crate::http) fn settings(headers: &HeaderMap) -> Result<StreamSettings, Refusal> {
    let mut settings = StreamSettings::default();
    if let Some(content_type) = header(headers, "content-type")? {
        settings = settings.content_type(content_type);
    }
    let idle_seconds = numbered_header(headers, "stream-ttl")?;
    let expires_at = header(headers, "stream-expires-at")?;
    if idle_seconds.is_some() && expires_at.is_some() {
        return Err(Refusal::bad("stream-ttl and stream-expires-at exclude each other"));
    }
    if let Some(text) = expires_at {
        let time = DateTime::parse_from_rfc3339(text.trim());
        let time = time.map_err(|error| {
            Refusal::bad(format!(
                "stream-expires-at: {text:?} is no time like 2027-01-31T23:59:59Z: {error}"
            ))
        })?;
        settings =
            settings.expire_at_ms(u64::try_from(time.timestamp_millis()).unwrap_or(0).max(1));
    }
    // A stream that nothing uses exists for a second at least.
    Ok(settings.expire_idle_seconds(idle_seconds.map(|seconds| seconds.max(1))))
}

/// How a read waits for new records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum Live {
    LongPoll,
    Events,
}

/// The query of a read.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::http) struct Query {
    pub(in crate::http) start: Option<Start>,
    pub(in crate::http) live: Option<Live>,
    pub(in crate::http) cursor: Option<u64>,
}

impl Query {
    pub(in crate::http) fn parse(uri: &Uri) -> Result<Query, Refusal> {
        let mut query = Query::default();
        let mut offsets = 0;
        for (name, text) in pairs(uri) {
            match &*name {
                "offset" => {
                    offsets += 1;
                    let start = Start::parse(&text).filter(|_| offsets == 1);
                    query.start = Some(start.ok_or_else(|| {
                        Refusal::bad(format!(
                            "offset: {text:?} is none that this server gave, nor -1 or now"
                        ))
                    })?);
                }
                "live" => {
                    query.live = Some(match &*text {
                        "long-poll" => Live::LongPoll,
                        "sse" => Live::Events,
                        _ => return Err(Refusal::bad("live: use long-poll or sse")),
                    });
                }
                // Other texts come from other servers.
                "cursor" => query.cursor = text.parse().ok(),
                _ => {}
            }
        }
        if query.live.is_some() && query.start.is_none() {
            return Err(Refusal::bad("live: it needs an offset"));
        }
        Ok(query)
    }
}

/// The fields of a query, decoded.
pub(crate) fn pairs(uri: &Uri) -> impl Iterator<Item = (String, String)> {
    let fields = uri.query().unwrap_or_default().split('&').filter(|field| !field.is_empty());
    fields.map(|field| {
        let (name, value) = field.split_once('=').unwrap_or((field, ""));
        // In queries, `+` stands for a space.
        let text = |field: &str| decode(&field.replace('+', " ")).unwrap_or_default();
        (text(name), text(value))
    })
}

/// Replaces `%XX`. `None` if the result is no text.
pub(crate) fn decode(text: &str) -> Option<String> {
    let is_escape = |part: &str| {
        part.get(..2).is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
    };
    let decoded = percent_decode_str(text).decode_utf8().ok()?;
    text.split('%').skip(1).all(is_escape).then(|| decoded.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &str)]) -> HeaderMap {
        all.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn numbers_are_plain() {
        for text in ["", "+60", "060", "60.5", "1e3", "-1", "abc", "9007199254740992"] {
            numbered_header(&headers(&[("stream-ttl", text)]), "stream-ttl").expect_err(text);
        }
        assert_eq!(
            numbered_header(&headers(&[("stream-ttl", "0")]), "stream-ttl").unwrap(),
            Some(0)
        );
    }

    #[test]
    fn a_producer_has_three_headers() {
        let all = [("producer-id", "p"), ("producer-epoch", "1"), ("producer-seq", "2")];
        assert_eq!(producer(&headers(&all)).unwrap(), Some(("p", 1, 2)));
        assert_eq!(producer(&headers(&[])).unwrap(), None);
        for some in [&all[..1], &all[..2], &all[1..]] {
            producer(&headers(some)).expect_err("one is missing");
        }
    }

    #[test]
    fn a_new_stream_has_settings() {
        let of = |all: &[(&'static str, &str)]| settings(&headers(all));
        let time = ("stream-expires-at", "2027-01-31T23:59:59.5+01:00");
        assert_eq!(of(&[time]).unwrap().expire_at_ms, Some(1_801_436_399_500));
        assert_eq!(of(&[("stream-ttl", "60")]).unwrap().expire_idle_seconds, Some(60));
        of(&[time, ("stream-ttl", "60")]).expect_err("both");
        of(&[("stream-expires-at", "tomorrow")]).expect_err("no time");
    }

    #[test]
    fn queries_are_checked() {
        let parse = |query: &str| Query::parse(&format!("/v1/stream/a?{query}").parse().unwrap());
        assert_eq!(parse("offset=-1&foo=bar").unwrap().start, Some(Start::Beginning));
        assert_eq!(parse("offset=%2D1&live=sse&cursor=7").unwrap().cursor, Some(7));
        for wrong in [
            "offset=",
            "offset=a&offset=b",
            "offset=-1&offset=-1",
            "live=sse",
            "offset=now&live=yes",
        ] {
            parse(wrong).expect_err(wrong);
        }
    }

    #[test]
    fn names_are_decoded() {
        assert_eq!(decode("a%2Fb%C3%A9").as_deref(), Some("a/bé"));
        for wrong in ["%", "%2", "%zz", "%+1", "%ff"] {
            assert_eq!(decode(wrong), None, "{wrong}");
        }
    }
}
