//! A plain HTTP/1.1 client with one connection for each request. It does not decode chunks.

use std::io::{self, Read, Write};
use std::net::TcpStream;

use super::serving::TIMEOUT;

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The status line and the headers.
    pub(crate) head: String,
    pub(crate) body: String,
}

impl Response {
    /// Reads until the server closes the connection.
    pub(crate) fn read(connection: impl Read) -> io::Result<Response> {
        let text = io::read_to_string(connection)?;
        let malformed = || io::Error::other(format!("not an HTTP response: {text:?}"));
        let (head, body) = text.split_once("\r\n\r\n").ok_or_else(malformed)?;
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        let status = status.ok_or_else(malformed)?;
        Ok(Response { status, head: head.to_owned(), body: body.to_owned() })
    }
}

/// Sends a request such as `GET /status`. Each line of `headers` ends with `\r\n`.
pub(crate) fn open(
    address: &str,
    request: &str,
    headers: &str,
    body: &str,
) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let length = body.len();
    // In one write: after many short ones, the kernel would send a long body slowly.
    let request = format!(
        "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         {headers}Content-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes())?;
    Ok(stream)
}

/// Sends a request as [`open`] does, and reads the response.
pub(crate) fn exchange(
    address: &str,
    request: &str,
    headers: &str,
    body: &str,
) -> io::Result<Response> {
    Response::read(open(address, request, headers, body)?)
}
