//! Probes, status and metrics.
//!
//! Orchestrators act on the status codes. /livez fails if this process should be restarted,
//! whatever the state of the other nodes. /readyz fails if this node should not receive clients.
//!
//! Invariants
//!  R1. While the log is opened or closed, /livez succeeds: a restart would only begin that again.
//!                                                            test
//!                                                            `an_opening_log_is_live_and_not_ready`

use std::sync::{Arc, Weak};

use axum::Router;
use axum::extract::Extension;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode};
use axum::routing::{MethodFilter, MethodRouter, on};
use cairnlog_replication::{LogStatus, Server, Status};
use serde_json::{Value, json};

use super::metrics;
use super::site::Asked;
use crate::health::NodeHealth;

const TEXT: &str = "text/plain; charset=utf-8";
const EXPOSITION: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON: &str = "application/json";

/// Stands for an entry of `streams.overruled`, which names a stream.
const OVERRULED: &str = "a limit of the log removes records that a stream would keep";
/// Stands for `streams.held_back_because`, which names a stream.
const HELD_BACK: &str = "an old record keeps removed records on the disk";

/// A node, as the answers describe it.
pub(crate) struct Observed {
    /// While the log is opened or closed, most fields are missing.
    pub(super) status: Value,
    pub(super) is_open: bool,
    /// The metrics that are no fields of the status, for each log.
    pub(super) counts: Vec<Counts>,
    /// Asks the other nodes for their status, for the web UI.
    pub(super) server: Weak<Server>,
}

/// The counters of one log.
pub(super) struct Counts {
    pub(super) log: u32,
    /// Name, help text and value.
    pub(super) counters: Vec<(&'static str, &'static str, f64)>,
    /// How often each kind of event happened.
    pub(super) events: Vec<(&'static str, u64)>,
}

impl From<Status> for Observed {
    fn from(status: Status) -> Observed {
        let json = status.to_json();
        let mut counts = vec![Counts { log: 1, counters: status.counters, events: status.events }];
        for LogStatus { entry, status, .. } in status.logs {
            counts.push(Counts {
                log: entry.number,
                counters: status.counters,
                events: status.events,
            });
        }
        Observed { status: json, is_open: true, counts, server: Weak::new() }
    }
}

impl Observed {
    /// A running server, as it is now.
    pub(crate) fn of(server: &Arc<Server>) -> Observed {
        Observed { server: Arc::downgrade(server), ..server.status().into() }
    }

    /// The log is being opened or closed.
    pub(crate) fn without_log(node_id: u64, reason: &str) -> Observed {
        let status =
            json!({"node_id": node_id, "live": true, "ready": false, "not_ready_because": reason});
        Observed { status, is_open: false, counts: Vec::new(), server: Weak::new() }
    }
}

/// Leaves out the names of streams.
pub(super) fn hide_names(status: &mut Value) {
    let logs = status.get_mut("logs").and_then(Value::as_array_mut);
    logs.into_iter().flatten().for_each(hide_names);
    if let Some(streams) = status.get_mut("streams").and_then(Value::as_object_mut) {
        streams.insert("oldest".to_owned(), Value::Null);
        streams.insert("slowest_consumers".to_owned(), Value::Array(Vec::new()));
        let overruled = streams.get_mut("overruled").and_then(Value::as_array_mut);
        overruled.into_iter().flatten().for_each(|text| *text = OVERRULED.into());
        if let Some(reason) = streams.get_mut("held_back_because").filter(|one| one.is_string()) {
            *reason = HELD_BACK.into();
        }
    }
}

type Answer = (StatusCode, [(HeaderName, &'static str); 1], String);

/// `HEAD` and `OPTIONS` have the answers of `GET`: some load balancers probe with them.
pub(super) fn probes() -> Router {
    Router::new()
        .route("/livez", answering(livez))
        .route("/readyz", answering(readyz))
        .route("/status", answering(status))
        .route("/metrics", answering(page))
}

fn answering(answer: fn(&Observed) -> Answer) -> MethodRouter {
    // axum answers `HEAD` wherever it answers `GET`.
    let methods = MethodFilter::GET.or(MethodFilter::OPTIONS);
    on(methods, async move |Extension((site, caller)): Asked, head: Parts| {
        answer(&site.observe_for(caller, &head))
    })
}

fn livez(observed: &Observed) -> Answer {
    match observed.status["live"] {
        Value::Bool(false) => unavailable("the storage or a thread of this node failed"),
        _ => answer(StatusCode::OK, TEXT, "live\n".to_owned()),
    }
}

fn readyz(Observed { status, .. }: &Observed) -> Answer {
    match status["ready"] {
        Value::Bool(true) => answer(StatusCode::OK, TEXT, "ready\n".to_owned()),
        _ => unavailable(status["not_ready_because"].as_str().unwrap_or("not ready")),
    }
}

/// Without a log, the code says that most fields are missing.
fn status(Observed { status, is_open, .. }: &Observed) -> Answer {
    let code = if *is_open { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    answer(code, JSON, format!("{}\n", NodeHealth::added_to(status)))
}

/// Never fails: to a scraper, a node without metrics is a dead one.
fn page(observed: &Observed) -> Answer {
    answer(StatusCode::OK, EXPOSITION, metrics::to_text(observed))
}

fn unavailable(reason: &str) -> Answer {
    answer(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n"))
}

fn answer(code: StatusCode, kind: &'static str, text: String) -> Answer {
    (code, [(CONTENT_TYPE, kind)], text)
}

#[cfg(test)]
mod tests {
    use super::super::metrics::tests::leader;
    use super::super::site::Site;
    use super::*;
    use cairnlog_replication::events::Level;
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use tokio::net::TcpListener;

    #[test]
    fn probes_have_codes() {
        let mut node = leader();
        assert_eq!(livez(&node.clone().into()).0, 200);
        assert_eq!(readyz(&node.clone().into()).0, 200);
        node.is_ready = false;
        node.not_ready_because = Some("no leader is heard".to_owned());
        assert_eq!(livez(&node.clone().into()).0, 200);
        let (code, _, text) = readyz(&node.clone().into());
        assert_eq!((code.as_u16(), &text[..]), (503, "no leader is heard\n"));
        node.is_live = false;
        assert_eq!(livez(&node.into()).0, 503);
    }

    /// R1.
    #[test]
    fn an_opening_log_is_live_and_not_ready() {
        let node = Observed::without_log(3, "it opens");
        assert_eq!(livez(&node).0, 200);
        let (code, _, text) = readyz(&node);
        assert_eq!((code.as_u16(), &text[..]), (503, "it opens\n"));
        let (code, _, text) = status(&node);
        let status: Value = serde_json::from_str(&text).unwrap();
        assert_eq!((code.as_u16(), &status["ready"]), (503, &json!(false)));
        assert_eq!((&status["node_id"], &status["end_lsn"]), (&json!(3), &json!(null)));
        let (code, _, text) = page(&node);
        assert!(code == 200 && text.contains("\ncairnlog_ready 0\n"), "{text}");
        assert!(!text.contains("_lsn"), "an LSN of 0 would look like a lost log: {text}");
    }

    #[test]
    fn hidden_names_are_not_in_the_problems() {
        let streams = json!({"overruled": ["retain_bytes removes records of salaries"],
            "held_back_because": "stream salaries keeps the oldest segment"});
        let mut node =
            json!({"ready": true, "logs": [{"log": 2, "ready": true, "streams": streams}]});
        hide_names(&mut node);
        let reported = NodeHealth::added_to(&node);
        assert_eq!(reported["problems"][0]["kind"], "retention_overrules");
        assert!(!reported.to_string().contains("salaries"), "{reported}");
    }

    #[test]
    fn paths_answer() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let site = Site::new(|| leader().into(), Vec::new, (None, None)).unwrap();
        let (events, _) = cairnlog_replication::events::queue::queue(1, Level::Error);
        runtime.spawn(site.serve(listener, events, Vec::new()));
        let ask = |method: &str, path: &str| {
            let mut stream = TcpStream::connect(address).unwrap();
            let request =
                format!("{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).unwrap();
            text
        };
        let get = |path: &str| ask("GET", path);
        assert!(get("/livez").starts_with("HTTP/1.1 200 "));
        assert!(get("/readyz").ends_with("\r\n\r\nready\n"));
        assert!(get("/metrics").contains("content-type: text/plain; version=0.0.4"));
        assert!(get("/metrics").contains("\ncairnlog_end_lsn 102\n"));
        assert!(get("/other").starts_with("HTTP/1.1 404 "));
        assert!(get("/v1/stream/a").starts_with("HTTP/1.1 503 "), "the log is not open");
        // A browser connects again after events only.
        let events =
            get("/v1/stream/a?offset=-1&live=sse HTTP/1.1\r\nAccept: text/event-stream\r\nX:");
        assert!(
            events.starts_with("HTTP/1.1 200 ") && events.ends_with("\r\n\r\n:\n\n"),
            "{events}"
        );
        assert!(get("/").contains("content-security-policy: default-src 'none'"));
        let status = get("/status");
        assert!(status.contains("content-type: application/json"), "{status}");
        let json: Value = serde_json::from_str(status.split("\r\n\r\n").nth(1).unwrap()).unwrap();
        assert_eq!(json["role"], "leader");
        for path in ["/livez", "/readyz", "/status", "/metrics"] {
            let head = |method| {
                let answer = ask(method, path);
                let (head, body) = answer.split_once("\r\n\r\n").unwrap();
                // The time may change between two requests.
                let head = head.lines().filter(|line| !line.starts_with("date: "));
                (head.map(str::to_owned).collect::<Vec<_>>(), body.to_owned())
            };
            assert_eq!(head("OPTIONS"), head("GET"), "{path}");
            assert_eq!(head("HEAD"), (head("GET").0, String::new()), "{path}");
            assert!(ask("POST", path).starts_with("HTTP/1.1 405 "), "{path}");
        }
    }
}
