//! Reads and discards the rest of a request body after the server has already responded. If the
//! connection were closed with unread data, the TCP reset could make the client lose the response
//! (RFC 9112, section 9.6).
//!
//! Bounds: [`DRAIN_BYTES_MAX`] and [`DRAIN_TIME_MAX`] for one body.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::runtime::Handle;
use tokio::time::timeout;

const DRAIN_BYTES_MAX: usize = 256 << 20;
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);
/// A client that sends nothing for this long is assumed to have seen the response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Wraps a body so that, if the handler drops it early, a background task reads the remainder.
pub(super) fn drain_on_drop(body: Incoming) -> axum::body::Body {
    axum::body::Body::new(DrainOnDrop { body: Some(body) })
}

#[derive(Debug)]
struct DrainOnDrop {
    /// `None` once the body has ended or failed.
    body: Option<Incoming>,
}

impl Body for DrainOnDrop {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        if let Some(body) = self.body.take()
            && !body.is_end_stream()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(timeout(DRAIN_TIME_MAX, drain(body)));
        }
    }
}

/// Discards frames until the body ends, fails, stalls, or reaches [`DRAIN_BYTES_MAX`].
async fn drain(mut body: Incoming) {
    let mut drained_bytes = 0;
    while drained_bytes < DRAIN_BYTES_MAX
        && let Ok(Some(Ok(frame))) = timeout(IDLE_TIMEOUT, body.frame()).await
    {
        drained_bytes += frame.data_ref().map_or(0, Bytes::len);
    }
}
