//! A read session of the S2 API: sends the records of a stream as they are committed, one batch in
//! each frame. While none arrive, a frame without records reports the tail.
//!
//! Invariants
//!  S2READS-1. The response ends without a terminal frame only if the read is complete, because
//!      a client takes that for the end of its records. Tests: `a_stopping_node_ends_its_sessions`
//!      and `sessions_belong_to_one_stream` in tests/http/s2/sessions.rs.

use axum::http::request::Parts;
use bytes::Bytes;
use cairnlog_replication::StreamInfo;
use cairnlog_server::frontend::{Chunk, Cutoff, Delivered, Encoder, RecordView};
use futures_util::stream;

use super::live::{self, LiveRead, Step};
use super::query::Query;
use super::record_is_binary;
use crate::common::request::Closing;
use crate::common::{Context, HttpError, Reply, codec};
use crate::s2::frames;
use crate::s2::protobuf::{self, RecordEncoder};
use crate::wire::codec::Codec;
use crate::wire::frame::{self, PAYLOAD_BYTES_MAX};

pub(super) async fn respond(
    context: &Context<'_>,
    info: &StreamInfo,
    query: &Query,
    head: &Parts,
) -> Reply {
    let encoder = FrameEncoder(codec::preferred(&head.headers));
    let read = LiveRead::open(context, info, query, encoder, Delivered::default()).await?;
    // As in S2, a session with a limit does not follow the stream, unless it has `wait`.
    if query.is_bounded() {
        let from = read.session.reader().next_sequence();
        query.check_has_records(context.streams, info, from).await?;
    }
    let closing = Closing::of(&head.extensions);

    // The state is `None` after the terminal frame.
    Ok(frames::respond(stream::unfold(Some((read, closing)), |state| async {
        let (mut read, mut closing) = state?;
        let frame = tokio::select! {
            biased;
            () = closing.wait() => Err(frames::draining_error()),
            frame = next_frame(&mut read) => frame,
        };
        match frame {
            Ok(frame) => Some((frame?, Some((read, closing)))),
            Err(http_error) => Some((frames::terminal(&http_error), None)),
        }
    })))
}

/// `None` if the read is complete.
async fn next_frame(read: &mut LiveRead<FrameEncoder>) -> Result<Option<Bytes>, HttpError> {
    match read.next_step(b"").await? {
        Step::Batch(chunk) if chunk.cutoff == Some(Cutoff::Unencodable) => {
            Err(HttpError::invalid(format!(
                "the records before offset {} have so many headers that they exceed the limit of \
                 {PAYLOAD_BYTES_MAX} bytes for a frame: read them without a session",
                chunk.next_sequence
            )))
        }
        Step::Batch(chunk) => Ok(Some(read.session.reader().with_trailer(chunk, b"").await?)),
        Step::Refused(sequence) => Err(record_is_binary(sequence)),
        Step::Tail(end) => {
            let mut batch = Vec::new();
            if let Some(tail) = end.tail {
                protobuf::put_tail(tail, &mut batch);
            }
            Ok(Some(frame::encode(&batch, None).into()))
        }
        Step::Complete => Ok(None),
    }
}

/// Encodes a whole frame, so that readers with the same codec also share its compression.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct FrameEncoder(Option<Codec>);

impl Encoder for FrameEncoder {
    fn encode(&self, record: RecordView<'_>, output: &mut Vec<u8>) {
        RecordEncoder.encode(record, output);
    }

    fn metered_bytes(&self, record: RecordView<'_>) -> u64 {
        RecordEncoder.metered_bytes(record)
    }

    fn envelope_bytes(&self, record: RecordView<'_>) -> usize {
        RecordEncoder.envelope_bytes(record)
    }

    fn finish(&self, chunk: &mut Chunk) {
        if let Some(tail) = live::tail_behind(chunk) {
            protobuf::put_tail(tail, &mut chunk.bytes);
        }
        if chunk.bytes.len() > PAYLOAD_BYTES_MAX {
            chunk.cutoff = Some(Cutoff::Unencodable);
        } else {
            chunk.bytes = frame::encode(&chunk.bytes, self.0);
        }
    }
}
