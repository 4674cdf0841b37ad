//! `ready`: checks over HTTP whether one server can serve clients.

use std::error::Error;

use axum::body::{Body, to_bytes};
use axum::http::header::HOST;
use axum::http::{Request, StatusCode};
use cairnlog_health::Kind;
use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::args::ReadyArgs;
use crate::commands::connecting::{self, REQUEST_TIMEOUT};
use crate::exit::{Context, Failure};
use crate::output;

/// The maximum size of a response body. The status of 12 logs with long names takes about 1 MiB.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

struct Response {
    code: StatusCode,
    text: String,
}

/// The part of `/status` that a node has even while it opens its log.
#[derive(Deserialize)]
struct ReportedHealth {
    problems: Vec<ReportedProblem>,
}

#[derive(Deserialize)]
struct ReportedProblem {
    log: u32,
    kind: String,
    text: String,
}

pub(crate) fn run(args: &ReadyArgs) -> Result<(), Failure> {
    if args.all_logs { check_all_logs(&args.http) } else { check_readyz(&args.http) }
}

fn check_readyz(http: &str) -> Result<(), Failure> {
    let response = get(http, "/readyz")?;
    if response.code == StatusCode::OK {
        return output::print(&output::escape_controls(&response.text));
    }
    Err(Failure::no(format!("not ready: {}", response.text.trim_end())))
}

fn check_all_logs(http: &str) -> Result<(), Failure> {
    let response = get(http, "/status")?;
    let Ok(health) = serde_json::from_str::<ReportedHealth>(&response.text) else {
        let text = "the response to /status has an unexpected format: check that --http is the \
                    address of a Cairnlog server";
        return Err(format!("http://{http}: {text}").into());
    };
    let mut reasons = Vec::new();
    for ReportedProblem { log, kind, text } in health.problems {
        if kind == Kind::NotReady.name() {
            reasons.push(format!("log {log}: {text}"));
        }
    }
    if reasons.is_empty() {
        return output::print("ready\n");
    }
    Err(Failure::no(format!("not ready: {}", reasons.join("; "))))
}

/// Sends a GET request to the address `http`. Any status other than 200 or 503 is an error.
fn get(http: &str, path: &str) -> Result<Response, Failure> {
    let result = connecting::run(async { Ok(timeout(REQUEST_TIMEOUT, send(http, path)).await) })?;
    let result = result.unwrap_or_else(|_elapsed| {
        Err(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()).into())
    });
    let response = result.context(format_args!("http://{http}"))?;
    match response.code {
        StatusCode::OK | StatusCode::SERVICE_UNAVAILABLE => Ok(response),
        code => Err(format!(
            "http://{http}: unexpected HTTP status {code}: check that --http is the address of a \
             Cairnlog server"
        )
        .into()),
    }
}

async fn send(http: &str, path: &str) -> Result<Response, Box<dyn Error + Send + Sync>> {
    let stream = TcpStream::connect(http).await?;
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let request = Request::get(path).header(HOST, http).body(Body::empty())?;
    let response = sender.send_request(request).await?;
    let code = response.status();
    let body = to_bytes(Body::new(response.into_body()), RESPONSE_BYTES_MAX).await?;
    Ok(Response { code, text: String::from_utf8_lossy(&body).into_owned() })
}
