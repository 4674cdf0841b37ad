//! An HTTP connection that stays open, so that no measurement includes the cost of connecting.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use cairnlog_benches::Result;
use serde_json::{Value, json};

/// Connects to a port of 127.0.0.1.
pub(crate) fn connect(port: u16) -> Result<BufReader<TcpStream>> {
    let socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(Duration::from_secs(120)))?;
    Ok(BufReader::new(socket))
}

pub(crate) struct Http(BufReader<TcpStream>);

impl Http {
    pub(crate) fn connect(port: u16) -> Result<Http> {
        Ok(Http(connect(port)?))
    }

    pub(crate) fn get(&mut self, path: &str) -> Result<Value> {
        self.request("GET", path, "")
    }

    pub(crate) fn post(&mut self, path: &str, body: &Value) -> Result<Value> {
        self.request("POST", path, &body.to_string())
    }

    /// Appends a record. Creates the stream if it is missing.
    pub(crate) fn append(&mut self, stream: &str, record: &str) -> Result<()> {
        let parts = json!([{"stream": stream, "create": true, "records": [{"body": record}]}]);
        self.post("/v1/log/append", &parts).map(drop)
    }

    /// Begins a response without an end. `header` selects its format.
    pub(crate) fn follow(mut self, path: &str, header: &str) -> Result<Http> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{header}\r\n\r\n");
        self.0.get_mut().write_all(request.as_bytes())?;
        let status = self.line()?;
        if !status.starts_with("HTTP/1.1 200") {
            return Err(format!("GET {path}: {status}").into());
        }
        self.headers()?;
        Ok(self)
    }

    /// Reads the followed response until it has had this record.
    pub(crate) fn receive(&mut self, record: &str) -> Result<()> {
        let mut received = Vec::new();
        while !String::from_utf8_lossy(&received).contains(record) {
            received.extend(self.chunk()?.ok_or("the response has ended")?);
        }
        Ok(())
    }

    fn request(&mut self, method: &str, path: &str, body: &str) -> Result<Value> {
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        self.0.get_mut().write_all(request.as_bytes())?;
        let status = self.line()?;
        let mut response = Vec::new();
        if let Some(length) = self.headers()? {
            (&mut self.0).take(length).read_to_end(&mut response)?;
        } else {
            while let Some(chunk) = self.chunk()? {
                response.extend(chunk);
            }
        }
        if !status.starts_with("HTTP/1.1 2") {
            let response = String::from_utf8_lossy(&response);
            return Err(format!("{method} {path}: {status}: {response}").into());
        }
        Ok(serde_json::from_slice(&response)?)
    }

    /// Reads the headers. Returns the length of the body, unless it has chunks.
    fn headers(&mut self) -> Result<Option<u64>> {
        let mut length = None;
        loop {
            let line = self.line()?.to_ascii_lowercase();
            if line.is_empty() {
                return Ok(length);
            }
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = Some(value.parse()?);
            }
        }
    }

    /// `None` at the end of the body.
    fn chunk(&mut self) -> Result<Option<Vec<u8>>> {
        let length = u64::from_str_radix(&self.line()?, 16)?;
        let mut chunk = Vec::new();
        (&mut self.0).take(length).read_to_end(&mut chunk)?;
        self.line()?;
        Ok((length > 0).then_some(chunk))
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.0.read_line(&mut line)? == 0 {
            return Err("the server has closed the connection".into());
        }
        Ok(line.trim_end().to_owned())
    }
}
