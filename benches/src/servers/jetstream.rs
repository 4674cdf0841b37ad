//! A client of NATS JetStream, in the text protocol of NATS.
//!
//! A request is a message with a subject for its response. An append is a request to the subject of
//! the stream. Requests are buffered until the client has to wait for a response, so many appends
//! share one write, as in the official clients.
//!
//! An unexpected response is an error. So is a missing one, after `RESPONSE_TIME_MAX`.

use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::target::{Pipeline, Target, Writer};
use serde_json::Value;

/// The name of the stream, and its only subject.
pub(crate) const STREAM: &str = "log";

/// The subject of all responses.
const INBOX: &str = "inbox";
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const BUFFER_BYTES: usize = 64 << 10;

/// Appends to the stream through the node on this port of 127.0.0.1.
pub(crate) struct Publisher {
    pub(crate) port: u16,
}

impl Target for Publisher {
    fn durable(&self, _writer_index: usize) -> Result<Box<dyn Writer + '_>> {
        Err("this client only has appends in flight".into())
    }

    fn pipeline(&self) -> Result<Box<dyn Pipeline + '_>> {
        Ok(Box::new(Connection::open(self.port)?))
    }
}

/// A connection to one node. It receives all responses, so only one may be in use at a time.
pub(crate) struct Connection<R = TcpStream, W: Write = TcpStream> {
    input: BufReader<R>,
    output: BufWriter<W>,
    line: String,
    response: Vec<u8>,
}

impl Connection {
    pub(crate) fn open(port: u16) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(RESPONSE_TIME_MAX))?;
        let mut connection = Self::new(socket.try_clone()?, socket);

        // With `no_responders`, a request fails at once while JetStream is not ready.
        let options = r#"{"verbose":false,"headers":true,"no_responders":true}"#;
        write!(connection.output, "CONNECT {options}\r\nSUB {INBOX} 1\r\n")?;
        Ok(connection)
    }
}

impl<R: Read, W: Write> Connection<R, W> {
    fn new(input: R, output: W) -> Self {
        Self {
            input: BufReader::with_capacity(BUFFER_BYTES, input),
            output: BufWriter::with_capacity(BUFFER_BYTES, output),
            line: String::new(),
            response: Vec::new(),
        }
    }

    /// Calls the API of JetStream.
    pub(crate) fn request(&mut self, subject: &str, body: &str) -> Result<Value> {
        self.publish(subject, body.as_bytes())?;
        let response: Value = serde_json::from_slice(self.receive()?)?;
        match response.get("error") {
            Some(error) => Err(format!("NATS refused {subject}: {error}").into()),
            None => Ok(response),
        }
    }

    fn publish(&mut self, subject: &str, body: &[u8]) -> Result<()> {
        write!(self.output, "PUB {subject} {INBOX} {}\r\n", body.len())?;
        self.output.write_all(body)?;
        Ok(self.output.write_all(b"\r\n")?)
    }

    /// Returns the body of the next response, which follows a line such as `MSG inbox 1 25`.
    fn receive(&mut self) -> Result<&[u8]> {
        let length = loop {
            if self.input.buffer().is_empty() {
                self.output.flush()?;
            }
            self.line.clear();
            if self.input.read_line(&mut self.line)? == 0 {
                return Err("NATS closed the connection".into());
            }

            let mut words = self.line.split_ascii_whitespace();
            match words.next() {
                Some("MSG") => break words.next_back().unwrap_or_default().parse::<usize>()?,
                Some("PING") => self.output.write_all(b"PONG\r\n")?,
                Some("INFO") => (),
                _ => return Err(format!("unexpected response of NATS: {:?}", self.line).into()),
            }
        };
        if length > RESPONSE_BYTES_MAX {
            return Err(format!("a response of NATS has {length} bytes").into());
        }

        self.response.resize(length + "\r\n".len(), 0);
        self.input.read_exact(&mut self.response)?;
        Ok(&self.response[..length])
    }
}

impl<R: Read, W: Write> Pipeline for Connection<R, W> {
    fn submit(&mut self, record: &[u8]) -> Result<()> {
        self.publish(STREAM, record)
    }

    /// An acknowledgement is `{"stream":"log","seq":7}`. A refusal begins with `{"error":`.
    fn wait_oldest(&mut self) -> Result<()> {
        let response = self.receive()?;
        if response.starts_with(br#"{"stream":"#) {
            Ok(())
        } else {
            Err(format!("NATS refused an append: {}", String::from_utf8_lossy(response)).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACKNOWLEDGEMENT: &str = "MSG inbox 1 24\r\n{\"stream\":\"log\",\"seq\":7}\r\n";

    #[test]
    fn an_append_is_sent_and_a_ping_gets_a_response() {
        let input = format!("INFO {{}}\r\nPING\r\n{ACKNOWLEDGEMENT}");
        let mut connection = Connection::new(input.as_bytes(), Vec::new());
        connection.submit(b"ab").expect("a vector has no limit");
        connection.wait_oldest().expect("the append is acknowledged");
        let output = connection.output.into_inner().expect("a vector has no limit");
        assert_eq!(output, b"PUB log inbox 2\r\nab\r\nPONG\r\n");
    }

    #[test]
    fn only_a_complete_acknowledgement_counts() {
        let refusal = "MSG inbox 1 35\r\n{\"error\":{},\"stream\":\"log\",\"seq\":0}\r\n";
        let no_responders = "HMSG inbox 1 16 16\r\nNATS/1.0 503\r\n\r\n\r\n";
        let incomplete = (0..ACKNOWLEDGEMENT.len()).map(|end| &ACKNOWLEDGEMENT[..end]);
        for input in incomplete.chain([refusal, no_responders, "-ERR 'Slow Consumer'\r\n"]) {
            let mut connection = Connection::new(input.as_bytes(), Vec::new());
            assert!(connection.wait_oldest().is_err(), "{input:?}");
        }
    }
}
