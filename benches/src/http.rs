//! A minimal HTTP client for a local node: one request without a body per connection. It speaks
//! HTTP/1.0, so responses have no chunks.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::Result;

/// For connecting, and for each read and write.
const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Requests `path` from a port of 127.0.0.1. Returns status code and body.
pub fn get(port: u16, path: &str) -> Result<(u16, String)> {
    request("GET", port, path)
}

/// Creates the stream at `path`, on a port of 127.0.0.1.
pub fn create(port: u16, path: &str) -> Result<()> {
    match request("PUT", port, path)? {
        (200 | 201, _) => Ok(()),
        (code, body) => Err(format!("PUT {path} failed with status {code}: {body}").into()),
    }
}

fn request(method: &str, port: u16, path: &str) -> Result<(u16, String)> {
    let mut stream =
        TcpStream::connect_timeout(&SocketAddr::from(([127, 0, 0, 1], port)), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    write!(stream, "{method} {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")?;
    let mut response = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response)?;
    parse(&response).ok_or_else(|| format!("invalid HTTP response to {method} {path}").into())
}

fn parse(response: &str) -> Option<(u16, String)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let code = head.strip_prefix("HTTP/1.0 ")?.get(..3)?.parse().ok()?;
    Some((code, body.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_has_a_code_and_a_body() {
        let response = "HTTP/1.0 503 Service Unavailable\r\nContent-Length: 2\r\n\r\nno";
        assert_eq!(parse(response), Some((503, "no".to_owned())));
        assert_eq!(parse("HTTP/1.0 200 OK\r\n"), None);
        assert_eq!(parse("SSH-2.0\r\n\r\n"), None);
        assert_eq!(parse(""), None);
    }
}
