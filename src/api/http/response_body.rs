//! Response bodies, either fully buffered or streamed line by line.
//!
//! Guarantees: streamed lines are forwarded immediately and are never split. The producer blocks
//! once [`MAX_BUFFERED_LINES`] are queued, and gets an error if the client has disconnected.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use tokio::sync::mpsc;

/// The number of lines buffered for a slow client.
pub const MAX_BUFFERED_LINES: usize = 4;

/// An HTTP response body, either buffered or streamed from a channel.
pub enum ResponseBody {
    Buffered(Full<Bytes>),
    Streaming(mpsc::Receiver<Bytes>),
}

impl From<Full<Bytes>> for ResponseBody {
    fn from(body: Full<Bytes>) -> Self {
        ResponseBody::Buffered(body)
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.get_mut() {
            ResponseBody::Buffered(body) => Pin::new(body).poll_frame(context),
            ResponseBody::Streaming(lines) => {
                let line = ready!(lines.poll_recv(context));
                Poll::Ready(line.map(|line| Ok(Frame::data(line))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Buffered(body) => body.is_end_stream(),
            ResponseBody::Streaming(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Buffered(body) => body.size_hint(),
            ResponseBody::Streaming(_) => SizeHint::default(),
        }
    }
}

/// Builds a 200 response with a body of the given media type.
pub(crate) fn ok_response<B>(media_type: &'static str, body: B) -> Response<B> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// Builds a 204 response.
pub(crate) fn no_content() -> Response<crate::Body> {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
