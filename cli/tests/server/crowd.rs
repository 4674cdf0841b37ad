//! A server whose clients have taken all their connections still serves operators, and says so.

use cairnlog_client::transport::{ClientConnection, Endpoint, Limits, Security};

use crate::common::serving::{eventually, serve};
use crate::common::{Scratch, stdout_of};

/// Connects until the server refuses a client.
async fn fill(endpoint: &Endpoint, address: &str) -> Vec<ClientConnection> {
    let mut connections = Vec::new();
    loop {
        match endpoint.connect_server(address).await {
            Ok(connection) => connections.push(connection),
            Err(error) if error.to_string().contains("limit of client") => return connections,
            // On a busy machine, a handshake may take too long.
            Err(error) => println!("{error}"),
        }
        assert!(connections.len() < 500, "there is no limit");
    }
}

#[test]
#[ignore = "slow"]
fn an_operator_gets_in_beside_a_crowd_of_clients() {
    let scratch = Scratch::new();
    // Short segments limit the length of a request, which allows so little memory for clients.
    let node = serve(&scratch, &["--segment-bytes", "64KiB", "--client-memory-bytes", "12MiB"]);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let _context = runtime.enter();
    let endpoint = Endpoint::client(&Security::without_certificate(), &Limits::default()).unwrap();
    let crowd = runtime.block_on(fill(&endpoint, &node.quic));

    let status = String::from_utf8(stdout_of(&mut node.client("status"))).unwrap();
    assert!(status.contains("clients were refused at the limit of 25 connections"), "{status}");
    node.wait_for_log(&["clients were refused", "client_memory_bytes"]);

    // A command that may run for long is a client. It gets in when the crowd has left.
    let refusals = || {
        let (_, metrics) = node.get("/metrics").unwrap();
        let line = metrics.lines().find(|line| line.starts_with("cairnlog_clients_refused_total"));
        line.unwrap().to_owned()
    };
    let before = refusals();
    let mut read = node.client("read").spawn().unwrap();
    eventually(
        "another refusal",
        || {
            if refusals() == before { Err(before.clone()) } else { Ok(()) }
        },
    );
    drop(crowd);
    assert!(read.wait().unwrap().success());
    node.stop();
}
