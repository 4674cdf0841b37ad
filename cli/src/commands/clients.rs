//! `clients`: lists the clients of all nodes, the noisiest first.

use cairnlog_kafka::operator::ListClients;
use cairnlog_server::frontend::ClientReport;
use serde_json::json;

use super::operator;
use crate::args::ClientsArgs;
use crate::exit::{Exit, Failure};
use crate::output::human::{duration, or_dash, size};
use crate::output::{self, print_message, table};

const HEADS: [&str; 13] = [
    "node",
    "front end",
    "token",
    "address",
    "conns",
    "req/s",
    "errors/s",
    "in/s",
    "out/s",
    "in",
    "out",
    "idle",
    "client id",
];

pub(crate) fn run(args: &ClientsArgs) -> Result<(), Failure> {
    let list = operator::ask(&args.servers.cluster, &ListClients { max: args.top.into() })?;
    let mut rows = vec![HEADS.map(str::to_owned)];
    rows.extend(list.clients.iter().map(row));
    output::print_as(args.servers.format, &table(&rows), &json!(list))?;

    for client in list.clients.iter().filter(|client| client.slow_responses > 0) {
        print_message(format_args!(
            "{:?} at {} is slow: it took over a second for each of {} responses",
            client.client_id, client.address, client.slow_responses
        ));
    }
    if list.omitted > 0 {
        print_message(format_args!("{} more not listed: see --top", list.omitted));
    }
    for reason in &list.missing {
        print_message(format_args!("cannot list the clients of {reason}"));
    }
    if list.missing.is_empty() { Ok(()) } else { Err(Exit::Failed.into()) }
}

fn row(client: &ClientReport) -> [String; HEADS.len()] {
    [
        client.node_id.to_string(),
        client.frontend.clone(),
        or_dash(client.token.as_deref()),
        client.address.to_string(),
        client.connections.to_string(),
        format!("{:.1}", client.requests_per_second),
        format!("{:.1}", client.errors_per_second),
        rounded_size(client.received_bytes_per_second),
        rounded_size(client.sent_bytes_per_second),
        size(client.received_bytes),
        size(client.sent_bytes),
        duration(client.idle_ms - client.idle_ms % 1000),
        or_dash((!client.client_id.is_empty()).then_some(&client.client_id)),
    ]
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn rounded_size(bytes: f64) -> String {
    size(bytes.round() as u64)
}
