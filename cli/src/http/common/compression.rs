//! Decompresses the body of a request while it arrives.
//!
//! Bounds: a gzip body has at most [`MEMBERS_MAX`] members, of which [`EMPTY_MEMBERS_MAX`] may be
//! empty. The caller limits the length of the output.

use std::error::Error;
use std::{fmt, io, iter};

use async_compression::tokio::bufread::{GzipDecoder, ZlibDecoder};
use axum::BoxError;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, TryStreamExt, stream};
use hyper::body::Body as _;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};
use tokio_util::io::{ReaderStream, StreamReader};

use super::Refusal;
use super::request::header;

/// Allows one member for each record of a request. Each member costs a new decoder, even if it has
/// no content.
const MEMBERS_MAX: usize = 65_536;
/// Only the compression of an empty file makes an empty member.
const EMPTY_MEMBERS_MAX: usize = 1024;
/// The most bytes that are decompressed at once.
const OUTPUT_BYTES: usize = 4096;

/// Removes the `Content-Encoding` from a body.
pub(super) fn decompress(headers: &HeaderMap, body: Body) -> Result<Body, Refusal> {
    let Some(encoding) = header(headers, "content-encoding")? else { return Ok(body) };
    let encoding = encoding.trim().to_ascii_lowercase();
    if matches!(encoding.as_str(), "" | "identity") || body.is_end_stream() {
        return Ok(body);
    }

    let compressed = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    match encoding.as_str() {
        "gzip" | "x-gzip" => Ok(Body::from_stream(gunzip(compressed))),
        "deflate" => Ok(Body::from_stream(ReaderStream::new(ZlibDecoder::new(compressed)))),
        _ => {
            let message =
                format!("content-encoding: {encoding:?} is none of gzip, deflate and identity");
            let refusal = Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message);
            Err(refusal.with_header("accept-encoding", "gzip, deflate"))
        }
    }
}

/// The limit of this module that has caused the error of a body, if any.
pub(super) fn exceeded_limit(error: &axum::Error) -> Option<&TooManyMembers> {
    let mut causes = iter::successors(error.source(), |cause| (*cause).source());
    causes.find_map(|cause| cause.downcast_ref())
}

/// A gzip body has more members than allowed.
#[derive(Debug)]
pub(super) struct TooManyMembers;

impl fmt::Display for TooManyMembers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the gzip body exceeds the limit of {MEMBERS_MAX} members, or of {EMPTY_MEMBERS_MAX} \
             empty ones: compress it as a whole"
        )
    }
}

impl Error for TooManyMembers {}

fn gunzip<R: AsyncBufRead + Unpin + Send>(
    compressed: R,
) -> impl Stream<Item = Result<Bytes, BoxError>> + Send {
    let members = GzipMembers {
        decoder: GzipDecoder::new(compressed),
        has_content: false,
        ended: 0,
        ended_empty: 0,
    };
    stream::try_unfold(members, GzipMembers::next_output)
}

/// Decompresses the members of a gzip body: files that were compressed one by one, and joined.
struct GzipMembers<R> {
    /// The decoder of the current member.
    decoder: GzipDecoder<R>,
    /// Whether the current member has produced any output.
    has_content: bool,
    /// The number of members before the current one.
    ended: usize,
    /// How many of those were empty.
    ended_empty: usize,
}

impl<R: AsyncBufRead + Unpin> GzipMembers<R> {
    /// The next decompressed bytes, with the state for the next call. `None` after the last member.
    async fn next_output(mut self) -> Result<Option<(Bytes, Self)>, BoxError> {
        let mut output = BytesMut::with_capacity(OUTPUT_BYTES);
        while self.decoder.read_buf(&mut output).await? == 0 {
            let mut rest = self.decoder.into_inner();
            if rest.fill_buf().await?.is_empty() {
                return Ok(None);
            }

            let ended = self.ended + 1;
            let ended_empty = self.ended_empty + usize::from(!self.has_content);
            if ended >= MEMBERS_MAX || ended_empty > EMPTY_MEMBERS_MAX {
                return Err(TooManyMembers.into());
            }
            let decoder = GzipDecoder::new(rest);
            self = GzipMembers { decoder, has_content: false, ended, ended_empty };
        }

        self.has_content = true;
        Ok(Some((output.freeze(), self)))
    }
}
