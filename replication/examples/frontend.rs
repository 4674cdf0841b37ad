//! A program that embeds a node, and serves its streams in a small protocol of its own.
//!
//! ```text
//! cargo run -p cairnlog-replication --example frontend
//! ```
//!
//! Each request and each response is one UDP datagram with text:
//!
//! | request | response |
//! | --- | --- |
//! | `APPEND <stream> <text>` | `STORED <number> <time>`; creates the stream if there is none |
//! | `READ <stream> <number>` | `RECORD <number> <time> <text>`, or `END` |
//!
//! The program sends a few requests to itself, prints the responses, and ends. The same front end
//! would work on every node of a cluster: `NodeStreams` finds the leader.

use std::error::Error;
use std::ops::ControlFlow;

use cairnlog_replication::frontend::{NodeStreams, ReadCursor, StreamUse};
use cairnlog_replication::{
    Ack, ClientError, Outcome, Server, ServerConfig, StreamAppend, StreamSettings,
};
use tokio::net::UdpSocket;

const DATAGRAM_BYTES_MAX: usize = 1400;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let requests = [
        "APPEND orders two apples",
        "APPEND orders a pear",
        "READ orders 1",
        "READ orders 2",
        "READ mails 0",
    ];
    for (request, response) in requests.iter().zip(run(&requests).await?) {
        println!("> {request}\n< {response}");
    }
    Ok(())
}

/// Starts a node with the front end, sends it the requests, and returns its responses.
pub(crate) async fn run(requests: &[&str]) -> Result<Vec<String>, Box<dyn Error>> {
    let directory = std::env::temp_dir().join(format!("cairnlog-frontend-{}", std::process::id()));
    let config = ServerConfig::new(&directory).with_listen("127.0.0.1:0".parse()?);
    let server = Server::start(config).await?;

    let socket = UdpSocket::bind("127.0.0.1:0").await?;
    let address = socket.local_addr()?;
    let front_end = tokio::spawn(serve(socket, server.streams()));

    let client = UdpSocket::bind("127.0.0.1:0").await?;
    client.connect(address).await?;
    let mut responses = Vec::new();
    let mut datagram = [0; DATAGRAM_BYTES_MAX];
    for request in requests {
        client.send(request.as_bytes()).await?;
        let length = client.recv(&mut datagram).await?;
        responses.push(String::from_utf8_lossy(&datagram[..length]).into_owned());
    }

    front_end.abort();
    server.shutdown().await?;
    std::fs::remove_dir_all(directory)?;
    Ok(responses)
}

/// The front end. It serves one request at a time; a real one would start a task for each.
async fn serve(socket: UdpSocket, streams: NodeStreams) -> std::io::Result<()> {
    let mut datagram = [0; DATAGRAM_BYTES_MAX];
    loop {
        let (length, client) = socket.recv_from(&mut datagram).await?;
        let request = String::from_utf8_lossy(&datagram[..length]);
        let response = match respond(&streams, &request).await {
            Ok(response) => response,
            // The outcome decides what the client may do next.
            Err(error) => match error.outcome() {
                Outcome::Retryable => format!("RETRY {error}"),
                Outcome::Final => format!("REFUSED {error}"),
                Outcome::Unknown => format!("UNKNOWN {error}"),
            },
        };
        socket.send_to(response.as_bytes(), client).await?;
    }
}

async fn respond(streams: &NodeStreams, request: &str) -> Result<String, ClientError> {
    let words: Vec<&str> = request.splitn(3, ' ').collect();
    match words[..] {
        ["APPEND", stream, text] => append(streams, stream, text).await,
        ["READ", stream, number] => match number.parse() {
            Ok(sequence) => read(streams, stream, sequence).await,
            Err(error) => Ok(format!("REFUSED {number}: {error}")),
        },
        _ => Ok("REFUSED send APPEND <stream> <text> or READ <stream> <number>".to_owned()),
    }
}

async fn append(streams: &NodeStreams, stream: &str, text: &str) -> Result<String, ClientError> {
    let part = StreamAppend::to(stream).creating(StreamSettings::default()).record(text);
    let receipt = streams.append_with_receipt(&[part], Ack::Quorum).await?;

    let sequence = receipt.parts[0].sequences.start;
    let time_ms = receipt.time_ms.unwrap_or_default();
    Ok(format!("STORED {sequence} {time_ms}"))
}

async fn read(streams: &NodeStreams, stream: &str, sequence: u64) -> Result<String, ClientError> {
    // The description includes every append that was acknowledged so far, on any node.
    let info = streams.look(stream, StreamUse::Read).await?;

    let mut cursor = ReadCursor::at(sequence);
    let read = streams.read_records(&info, &mut cursor, "END".to_owned(), |response, record| {
        let text = String::from_utf8_lossy(record.bytes);
        *response = format!("RECORD {} {} {text}", record.sequence, record.time_ms);
        ControlFlow::Break(())
    });
    let (response, _progress) = read.await?;
    Ok(response)
}
