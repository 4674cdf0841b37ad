//! One load of records through each way into a stream: `StreamLog`, the Rust client, JSON over
//! HTTP, and an append session.
//!
//! Each turn has a new log with default settings, and [`IN_FLIGHT`] appends in flight to one
//! stream. Requests go to the leader, and are the same for Cairnlog and for s2-lite.

mod client;
mod embedded;
mod s2_lite;
mod sample;
mod session;

use std::fs;
use std::time::Duration;

use cairnlog_benches::cluster::ClusterConfig;
use cairnlog_benches::load::{Load, drive};
use cairnlog_benches::target::Target;
use cairnlog_benches::{Result, approximate};

use self::client::RustClient;
use self::embedded::Embedded;
use self::s2_lite::S2Lite;
pub(crate) use self::sample::{Sample, Shape};
use self::session::Sessions;
use crate::row::{IN_FLIGHT, WARM_UP};
use crate::setup::{Setup, client_config};
use crate::wrk;

/// The basin that `http.lua` sends.
const BASIN: &str = "benches-http";
const APPEND_PATH: &str = "/v1/streams/orders/records";
/// The full name of the stream of [`BASIN`] and [`APPEND_PATH`].
const STREAM: &str = "benches-http/orders";

/// What stores the records, and how they get there.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    Embedded,
    Client { nodes: usize },
    Http { nodes: usize, protocol: Protocol },
    S2Lite { protocol: Protocol },
}

/// How the S2 API is used.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    /// A connection for each append in flight.
    Json,
    /// One append session.
    Session,
}

/// Runs one turn. Returns records per second.
pub(crate) fn measure(setup: &Setup, way: Way, sample: Sample, duration: Duration) -> Result<f64> {
    let start_cluster = |nodes| -> Result<_> {
        let config = ClusterConfig { name: "records", nodes, retain: None, elects: false };
        let cluster = setup.cluster(config)?;
        cluster.create_stream(STREAM)?;
        Ok(cluster)
    };
    let over_http = |port, protocol| match protocol {
        Protocol::Json => with_wrk(setup, port, sample, duration),
        Protocol::Session => with_pipeline(&Sessions { port, sample }, sample, duration),
    };

    let appends_per_second = match way {
        Way::Embedded => {
            let dir = setup.supervisor.make_dir("records-embedded")?;
            let log = Box::new(Embedded::open(&dir, sample)?);
            let rate = with_pipeline(&*log, sample, duration)?;
            log.close()?;
            fs::remove_dir_all(dir)?;
            rate
        }
        Way::Client { nodes } => {
            let cluster = start_cluster(nodes)?;
            let client = RustClient { config: client_config(&cluster), sample };
            with_pipeline(&client, sample, duration)?
        }
        Way::Http { nodes, protocol } => {
            let cluster = start_cluster(nodes)?;
            over_http(cluster.http_port_of(1), protocol)?
        }
        Way::S2Lite { protocol } => {
            let server = S2Lite::start(setup)?;
            over_http(server.port, protocol)?
        }
    };
    Ok(appends_per_second * approximate(sample.records.try_into()?))
}

/// Returns appends per second.
fn with_pipeline(target: &dyn Target, sample: Sample, duration: Duration) -> Result<f64> {
    let load = Load::InFlight { depth: IN_FLIGHT };
    let body = sample.body();
    drive(target, load, body.as_bytes(), WARM_UP, 0, &mut || ())?;
    Ok(drive(target, load, body.as_bytes(), duration, 0, &mut || ())?.figures().value)
}

/// Returns appends per second.
fn with_wrk(setup: &Setup, port: u16, sample: Sample, duration: Duration) -> Result<f64> {
    let arguments = [APPEND_PATH, "s2-lite", &sample.to_json()];
    wrk::run(&setup.supervisor, port, &arguments, wrk::WARM_UP)?;
    Ok(wrk::run(&setup.supervisor, port, &arguments, duration)?.appends_per_second)
}
