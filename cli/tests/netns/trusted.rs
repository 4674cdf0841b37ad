//! `serve --trust-network`, with clients on other hosts.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::common::serving::{Node, TIMEOUT, text};
use crate::common::{Scratch, bare, cairnlog};
use crate::netns::network::{Host, Network, network};

const SERVER: Host = Host::Node(1);
const SERVER_ADDRESS: &str = "10.77.1.2:7480";
/// Contains [`Host::Client`], but neither [`Host::Other`] nor the server.
const CLIENT_NETWORK: &str = "10.77.4.0/24";
const BY_NAME: &str = "Host: cairnlog:7480";

/// Starts a server that trusts [`CLIENT_NETWORK`], and waits until it is ready.
fn serve(network: &Network, scratch: &Scratch, flags: &[&str]) -> Node {
    network.at(SERVER, || {
        let mut command = cairnlog("serve", &scratch.log());
        command.args(["--trust-network", CLIENT_NETWORK, "--trust-network", "fd00::/8"]);
        let mut node = Node::start(command.args(flags));
        SERVER_ADDRESS.clone_into(&mut node.http);
        node.wait_until_ready();
        node
    })
}

/// Sends a request without TLS from a host. Returns the status code and the whole response.
fn send(network: &Network, from: Host, request: &str, headers: &[&str]) -> (u16, String) {
    network.at(from, || {
        let mut stream = TcpStream::connect(SERVER_ADDRESS).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = format!("{request} HTTP/1.0\r\n{}\r\n\r\n", headers.join("\r\n"));
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        (response.split(' ').nth(1).unwrap().parse().unwrap(), response)
    })
}

/// ACCESS-1, ORIGIN-1, ORIGIN-2.
#[test]
#[ignore = "needs root and network namespaces"]
fn a_trusted_network_needs_no_token() {
    let network = network();
    let has_ipv6 = network.at(SERVER, || std::net::TcpListener::bind("[::]:0").is_ok());
    assert!(has_ipv6, "this test needs a kernel with IPv6");
    // A server on `[::]` sees its IPv4 clients as IPv4-mapped addresses.
    for http in ["0.0.0.0:7480", "[::]:7480"] {
        let scratch = Scratch::new();
        let node = serve(&network, &scratch, &["--http", http]);
        node.wait_for_log(&[" warning: ", "10.77.4.0/24, fd00::/8", "without a token"]);

        assert_eq!(send(&network, Host::Client, "PUT /v1/stream/orders", &[BY_NAME]).0, 201);
        for host in [BY_NAME, "Host: 10.77.1.2:7480", "Host: 10.77.4.9", "Host: localhost:8000"] {
            for request in ["GET /v1/streams", "GET /page/api/tree"] {
                let (code, response) = send(&network, Host::Client, request, &[host]);
                assert!(code == 200 && response.contains("orders"), "{host}: {response}");
            }
            let (code, response) = send(&network, Host::Other, "GET /v1/streams", &[host]);
            assert!(code == 403 && response.contains("--trust-network"), "{host}: {response}");
        }
        for (headers, cause) in [
            (&["Host: logs.example.com"][..], "a host name without dots"),
            (&["Host: 10.77.5.2"], "a host name without dots"),
            (&[BY_NAME, "Origin: https://example.com"], "cross-origin"),
            (&[BY_NAME, "Origin: http://10.77.4.2"], "cross-origin"),
            (&[BY_NAME, "X-Forwarded-For: 10.77.4.2"], "proxy"),
        ] {
            let (code, response) = send(&network, Host::Client, "GET /v1/streams", headers);
            assert!(code == 403 && response.contains(cause), "{headers:?}: {response}");
        }
        node.stop();
    }
}

/// ACCESS-2.
#[test]
#[ignore = "needs root and network namespaces"]
fn a_trusted_network_sends_tokens_without_tls() {
    let network = network();
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let file = file.to_str().unwrap();
    let secret = text(bare("token").args(["shop", "--read", "", "--file", file]).output().unwrap());
    let token = format!("Authorization: Bearer {}", secret.trim());
    let node = serve(&network, &scratch, &["--http", "0.0.0.0:7480", "--token-file", file]);
    node.wait_for_log(&[" warning: ", CLIENT_NETWORK, "without TLS"]);

    assert_eq!(send(&network, Host::Client, "GET /v1/streams", &[BY_NAME, &token]).0, 200);
    assert_eq!(send(&network, Host::Client, "GET /v1/streams", &[BY_NAME]).0, 401);
    assert_eq!(send(&network, Host::Client, "PUT /v1/stream/orders", &[BY_NAME, &token]).0, 403);
    let (code, response) = send(&network, Host::Other, "GET /v1/streams", &[BY_NAME, &token]);
    assert!(code == 403 && response.contains("HTTPS"), "{response}");
    node.stop();
}
