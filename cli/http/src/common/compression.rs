//! Decompresses the body of a request while it arrives.
//!
//! A gzip body may be a concatenation of separately compressed blocks, which RFC 1952 calls
//! members.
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

use super::HttpError;
use super::request::header;

/// High enough for a client that gzips each record separately. A limit is needed because each
/// member costs a new decoder, even if the member is empty.
const MEMBERS_MAX: usize = 65_536;
/// An empty member results only from compressing an empty file, so few empty members are expected.
const EMPTY_MEMBERS_MAX: usize = 1024;
/// The maximum number of bytes that one step of the gzip decoder produces.
const OUTPUT_BUFFER_BYTES: usize = 4096;

/// Whether the body is compressed with zstd. Such a body is decompressed only when it is complete,
/// because a streaming decoder would allocate the window that the client asks for.
pub(super) fn is_zstd(headers: &HeaderMap) -> Result<bool, HttpError> {
    let encoding = header(headers, "content-encoding")?.unwrap_or_default();
    Ok(encoding.trim().eq_ignore_ascii_case("zstd"))
}

/// Returns a body that yields the decompressed bytes of `body`, according to its
/// `Content-Encoding`.
pub(super) fn decompress(headers: &HeaderMap, body: Body) -> Result<Body, HttpError> {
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
            let message = format!(
                "content-encoding: {encoding:?} is not supported: use gzip, deflate, zstd or identity"
            );
            let http_error = HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message);
            Err(http_error.with_header("accept-encoding", "gzip, deflate, zstd"))
        }
    }
}

/// Returns the [`TooManyMembers`] among the causes of `error`, if there is one.
pub(super) fn find_member_limit_error(error: &axum::Error) -> Option<&TooManyMembers> {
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
            "the request body consists of too many concatenated gzip members (at most \
             {MEMBERS_MAX} are allowed, of which {EMPTY_MEMBERS_MAX} may be empty): compress the \
             whole body in one pass"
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
        finished_members: 0,
        empty_members: 0,
    };
    stream::try_unfold(members, GzipMembers::next_output)
}

/// Decodes the consecutive members of a gzip body.
struct GzipMembers<R> {
    /// The decoder of the current member.
    decoder: GzipDecoder<R>,
    /// Whether the current member has produced any output.
    has_content: bool,
    /// The number of members before the current one.
    finished_members: usize,
    /// The number of empty members before the current one.
    empty_members: usize,
}

impl<R: AsyncBufRead + Unpin> GzipMembers<R> {
    /// The next decompressed bytes, with the state for the next call. `None` after the last member.
    async fn next_output(mut self) -> Result<Option<(Bytes, Self)>, BoxError> {
        let mut output = BytesMut::with_capacity(OUTPUT_BUFFER_BYTES);
        while self.decoder.read_buf(&mut output).await? == 0 {
            // The current member is exhausted. Any remaining input begins another member.
            let mut rest = self.decoder.into_inner();
            if rest.fill_buf().await?.is_empty() {
                return Ok(None);
            }

            let finished_members = self.finished_members + 1;
            let empty_members = self.empty_members + usize::from(!self.has_content);
            let started_members = finished_members + 1;
            if started_members > MEMBERS_MAX || empty_members > EMPTY_MEMBERS_MAX {
                return Err(TooManyMembers.into());
            }
            let decoder = GzipDecoder::new(rest);
            self = GzipMembers { decoder, has_content: false, finished_members, empty_members };
        }

        self.has_content = true;
        Ok(Some((output.freeze(), self)))
    }
}
