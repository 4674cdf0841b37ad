//! Appends of one append session of the S2 API, over HTTP/2 without TLS.
//!
//! As in S2's SDKs, each append is a frame of the session and a write to the request. This client
//! is cheaper than they are, so that the server limits the rate: it encodes one frame in each
//! millisecond, and counts the acknowledgements without decoding them.
#![expect(clippy::big_endian_bytes, reason = "S2 defines the byte order of its frames")]

use bytes::{Buf, Bytes, BytesMut};
use cairnlog_benches::Result;
use cairnlog_benches::target::{Pipeline, Target};
use cairnlog_datadir::wall_clock::now_ms;
use h2::{RecvStream, SendStream};
use http::Request;
use prost::Message;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};

use super::sample::S2_HEADERS;
use super::{APPEND_PATH, BASIN, Sample, Shape};

/// A frame has a length of 3 bytes, a byte of flags, and a message.
const LENGTH_BYTES: usize = 3;
const TERMINAL_FLAG: u8 = 0x80;

/// Opens sessions to a port of 127.0.0.1.
pub(super) struct Sessions {
    pub(super) port: u16,
    pub(super) sample: Sample,
}

impl Target for Sessions {
    fn pipeline(&self) -> Result<Box<dyn Pipeline + '_>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (request, response) = runtime.block_on(open(self.port))?;
        Ok(Box::new(Session {
            sample: self.sample,
            frame: Bytes::new(),
            frame_time_ms: 0,
            request,
            response,
            unread: BytesMut::new(),
            runtime,
        }))
    }
}

/// Returns the bodies of the request and of the response.
async fn open(port: u16) -> Result<(SendStream<Bytes>, RecvStream)> {
    let socket = TcpStream::connect(("127.0.0.1", port)).await?;
    socket.set_nodelay(true)?;
    let (sender, connection) = h2::client::handshake(socket).await?;
    tokio::spawn(connection);

    let request = Request::post(format!("http://127.0.0.1:{port}{APPEND_PATH}"))
        .header("content-type", "s2s/proto")
        .header("s2-basin", BASIN)
        .body(())?;
    let (response, request_body) = sender.ready().await?.send_request(request, false)?;
    let response = response.await?;
    if !response.status().is_success() {
        return Err(format!("the session was refused with status {}", response.status()).into());
    }
    Ok((request_body, response.into_body()))
}

struct Session {
    sample: Sample,
    /// The frame of an append, and when it was encoded.
    frame: Bytes,
    frame_time_ms: u64,
    request: SendStream<Bytes>,
    response: RecvStream,
    /// The received bytes after the last acknowledgement that was counted.
    unread: BytesMut,
    runtime: Runtime,
}

impl Pipeline for Session {
    fn submit(&mut self, body: &[u8]) -> Result<()> {
        let time_ms = now_ms();
        if time_ms != self.frame_time_ms {
            self.frame = encode_frame(self.sample, body, time_ms);
            self.frame_time_ms = time_ms;
        }
        Ok(self.request.send_data(self.frame.clone(), false)?)
    }

    fn wait_oldest(&mut self) -> Result<()> {
        while !take_acknowledgement(&mut self.unread)? {
            let data = self.runtime.block_on(self.response.data());
            let data = data.ok_or("the server has ended the session")??;
            self.response.flow_control().release_capacity(data.len())?;
            self.unread.extend_from_slice(&data);
        }
        Ok(())
    }
}

#[derive(Message)]
struct AppendRecord {
    #[prost(uint64, optional, tag = "1")]
    timestamp: Option<u64>,
    #[prost(message, repeated, tag = "2")]
    headers: Vec<Header>,
    #[prost(bytes = "vec", tag = "3")]
    body: Vec<u8>,
}

#[derive(Message)]
struct Header {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

fn encode_frame(sample: Sample, body: &[u8], time_ms: u64) -> Bytes {
    let mut record = AppendRecord { timestamp: None, headers: Vec::new(), body: body.to_vec() };
    if sample.shape == Shape::Whole {
        let header =
            |(name, value): (&str, &str)| Header { name: name.into(), value: value.into() };
        record.headers = S2_HEADERS.map(header).into();
        record.timestamp = Some(time_ms);
    }

    // The message repeats field 1 for each record.
    let mut field = Vec::new();
    prost::encoding::message::encode(1, &record, &mut field);
    let message = field.repeat(sample.records);
    let [.., high, middle, low] = (message.len() + 1).to_be_bytes();
    [&[high, middle, low, 0], message.as_slice()].concat().into()
}

/// Removes the first frame. Returns false if it is not complete yet.
fn take_acknowledgement(unread: &mut BytesMut) -> Result<bool> {
    let [high, middle, low, flags, ..] = unread[..] else { return Ok(false) };
    let length = usize::try_from(u32::from_be_bytes([0, high, middle, low]))?;
    let Some(frame) = unread.get(..LENGTH_BYTES + length) else { return Ok(false) };
    if flags & TERMINAL_FLAG != 0 {
        // The flags are followed by a status of 2 bytes, and by the error as JSON.
        let error = String::from_utf8_lossy(frame.get(LENGTH_BYTES + 3..).unwrap_or_default());
        return Err(format!("the session has failed: {error}").into());
    }
    unread.advance(LENGTH_BYTES + length);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_acknowledgements_count() {
        let mut unread = BytesMut::from(&b"\0\0\x03\0ab\0\0\x05\x80\x01"[..]);
        assert!(take_acknowledgement(&mut unread).expect("the first frame is no error"));
        assert!(!take_acknowledgement(&mut unread).expect("the second frame is not complete"));

        unread.extend_from_slice(b"\xf7{}");
        let error = take_acknowledgement(&mut unread).expect_err("the second frame is terminal");
        assert_eq!(error.to_string(), "the session has failed: {}");
    }
}
