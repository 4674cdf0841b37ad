//! The responses of `/livez`, `/readyz`, `/status` and `/metrics`.
//!
//! Orchestrators act on the status codes. `/livez` fails if this process should be restarted,
//! whatever the state of the other nodes. `/readyz` fails if this node should not receive clients.
//!
//! Invariants
//!  PROBES-1. While the log is being opened or closed, `/livez` succeeds: a restart would only
//!      repeat the work. Test: `an_opening_log_is_live_and_not_ready`.

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use cairnlog_health::NodeHealth;

use super::{NodeSnapshot, metrics};

const TEXT: &str = "text/plain; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON: &str = "application/json";

/// The response to a probe.
pub(crate) struct Report {
    code: StatusCode,
    content_type: &'static str,
    body: String,
}

impl Report {
    fn line(code: StatusCode, text: &str) -> Report {
        Report { code, content_type: TEXT, body: format!("{text}\n") }
    }

    pub(crate) fn append(&mut self, text: &str) {
        self.body.push_str(text);
    }
}

impl IntoResponse for Report {
    fn into_response(self) -> Response {
        (self.code, [(CONTENT_TYPE, self.content_type)], self.body).into_response()
    }
}

pub(crate) fn livez(node: &NodeSnapshot) -> Report {
    if !node.status.is_live {
        let reason = "this node has failed, because of a storage error or a crashed thread";
        return Report::line(StatusCode::SERVICE_UNAVAILABLE, reason);
    }
    Report::line(StatusCode::OK, "live")
}

pub(crate) fn readyz(node: &NodeSnapshot) -> Report {
    let status = &node.status;
    if status.is_ready {
        return Report::line(StatusCode::OK, "ready");
    }
    let reason = status.not_ready_because.as_deref().unwrap_or("not ready");
    Report::line(StatusCode::SERVICE_UNAVAILABLE, reason)
}

/// Returns the node's status as JSON, with its health problems added. While the log is not open,
/// most fields are missing, and the status code is 503.
pub(crate) fn status(node: &NodeSnapshot) -> Report {
    let code = if node.is_open { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut json = node.status_json();
    NodeHealth::add_to_json(&node.status, &mut json);
    Report { code, content_type: JSON, body: format!("{json}\n") }
}

/// Always responds with 200, because a scraper treats a failed scrape as a dead node.
pub(crate) fn metrics(node: &NodeSnapshot) -> Report {
    Report { code: StatusCode::OK, content_type: PROMETHEUS_TEXT, body: metrics::to_text(node) }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::monitoring::leader;

    #[test]
    fn probes_have_codes() {
        let mut node = leader();
        assert_eq!(livez(&node.clone().into()).code, 200);
        assert_eq!(readyz(&node.clone().into()).code, 200);

        node.is_ready = false;
        node.not_ready_because = Some("no leader is heard".to_owned());
        assert_eq!(livez(&node.clone().into()).code, 200);
        let report = readyz(&node.clone().into());
        assert_eq!(report.code, 503);
        assert_eq!(report.body, "no leader is heard\n");

        node.is_live = false;
        assert_eq!(livez(&node.into()).code, 503);
    }

    /// PROBES-1.
    #[test]
    fn an_opening_log_is_live_and_not_ready() {
        let node = NodeSnapshot::without_log(3, "it opens");
        assert_eq!(livez(&node).code, 200);
        let report = readyz(&node);
        assert_eq!(report.code, 503);
        assert_eq!(report.body, "it opens\n");

        let report = status(&node);
        let status: Value = serde_json::from_str(&report.body).unwrap();
        assert_eq!(report.code, 503);
        assert_eq!(status["ready"], false);
        assert_eq!(status["node_id"], 3);
        assert_eq!(status["end_lsn"], json!(null));

        let Report { code, body, .. } = metrics(&node);
        assert!(code == 200 && body.contains("\ncairnlog_ready 0\n"), "{body}");
        assert!(!body.contains("_lsn"), "an LSN of 0 would look like a lost log: {body}");
    }
}
