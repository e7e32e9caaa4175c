//! Reads request bodies with a size limit and a timeout, or discards them.
//!
//! Guarantees: a body counts in [`HeldBytes`] as it arrives, until its request ends, and allocates at
//! most twice what has arrived. One whose `Content-Length` exceeds the limit is rejected before it is
//! read, without sending `100 Continue`. A body of unknown length is rejected as soon as it exceeds the
//! limit. Unread bytes are drained for a bounded time while the response is sent, because closing a
//! socket with unread data resets it and many clients then lose the response.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};

use crate::headers::HeaderFlags;
use crate::held_bytes::{HeldBytes, Hold, Purpose};
use crate::problem::{ErrorCode, Problem};
use crate::stale_requests::ProcessPaused;

/// Timeout for reading a request body. One megabyte in 30 s is 280 kbit/s; slower clients would
/// hold memory for too long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an unneeded body is drained before the connection is closed. Proxies keep sending after
/// an early response and treat a close as a server failure: nginx then avoids the node for ten
/// seconds. Draining uses no memory, so it gets the full read timeout.
const DISCARD_TIMEOUT: Duration = READ_TIMEOUT;

/// A request body that has not been consumed yet.
#[derive(Debug, Default)]
pub struct RequestBody {
    incoming: Option<Incoming>,
    /// Whether the client waits for `100 Continue` and sends nothing until then.
    expects_continue: bool,
    /// Says whether the body has a coding that hyper has not decoded.
    header_flags: HeaderFlags,
    /// Whether the handler decodes `Content-Encoding` itself.
    decodes_content: bool,
    hold: Option<Hold>,
}

impl RequestBody {
    /// Wraps a request's body, recording whether the client expects `100 Continue`.
    pub fn new(header_flags: HeaderFlags, incoming: Incoming) -> Self {
        RequestBody {
            incoming: (!incoming.is_end_stream()).then_some(incoming),
            expects_continue: header_flags.has(HeaderFlags::EXPECTATION),
            header_flags,
            decodes_content: false,
            hold: None,
        }
    }

    /// Lets [`read`](Self::read) return a body with a `Content-Encoding`, which the caller must
    /// decode or reject.
    pub fn accept_content_coding(&mut self) {
        self.decodes_content = true;
    }

    /// Fails if the body has a coding that nothing decodes.
    fn check_codings(&self) -> Result<(), Problem> {
        let detail = if self.header_flags.has(HeaderFlags::TRANSFER_CODING) {
            "the body has a Transfer-Encoding other than chunked, or a Content-Transfer-Encoding, \
             which is not decoded; send it unencoded"
        } else if self.header_flags.has(HeaderFlags::CONTENT_CODING) && !self.decodes_content {
            "Content-Encoding is neither decoded nor stored; send the body unencoded, or give a \
             value a Content-Type that identifies the encoding"
        } else {
            return Ok(());
        };
        Err(Problem::new(ErrorCode::UnsupportedMediaType, detail))
    }

    /// Counts the bytes that will be read.
    pub fn counted_in(self, held_bytes: &Arc<HeldBytes>) -> Self {
        RequestBody { hold: self.incoming.as_ref().map(|_| held_bytes.hold(Purpose::Body)), ..self }
    }

    /// Returns the `Content-Length`, or `None` for an empty or chunked body.
    pub fn declared_bytes(&self) -> Option<u64> {
        self.incoming.as_ref()?.size_hint().exact()
    }

    /// Reads the entire body. Fails with 413 if it exceeds `limit_bytes`, with 415 if it is encoded,
    /// and with 503 if there is no memory.
    pub async fn read(&mut self, limit_bytes: u64) -> Result<Bytes, Problem> {
        self.check_codings()?;
        let too_large = || {
            Problem::body_too_large(format_args!(
                "the body exceeds the limit of {limit_bytes} bytes"
            ))
        };
        let Some(incoming) = &mut self.incoming else {
            return Ok(Bytes::new());
        };
        if incoming.size_hint().lower() > limit_bytes {
            return Err(too_large());
        }
        let hold = &mut self.hold;
        hold.iter().try_for_each(|hold| hold.check_room(incoming.size_hint().lower()))?;
        self.expects_continue = false;
        let read_all = async {
            let mut first_chunk = Bytes::new();
            let mut buffer = Vec::new();
            while let Some(frame) = incoming.frame().await {
                let frame = frame.map_err(|error| {
                    if ProcessPaused::is_cause_of(&error) {
                        return ProcessPaused::problem();
                    }
                    Problem::bad_request(format_args!("the body ended early: {error}"))
                })?;
                // Ignore HTTP trailers.
                let Ok(data) = frame.into_data() else {
                    continue;
                };
                let total_bytes = first_chunk.len() + buffer.len() + data.len();
                if total_bytes as u64 > limit_bytes {
                    return Err(too_large());
                }
                hold.iter_mut().try_for_each(|hold| hold.resize(total_bytes as u64))?;
                if first_chunk.is_empty() && buffer.is_empty() {
                    // Keep the first chunk without copying it: most bodies arrive in a single
                    // chunk.
                    first_chunk = data;
                } else {
                    grow(&mut buffer, total_bytes, incoming.size_hint().upper());
                    buffer.extend_from_slice(&std::mem::take(&mut first_chunk));
                    buffer.extend_from_slice(&data);
                }
            }
            Ok(if buffer.is_empty() { first_chunk } else { buffer.into() })
        };
        let read = {
            let mut read_all = pin!(read_all);
            let first_poll = poll_fn(|context| Poll::Ready(read_all.as_mut().poll(context))).await;
            match first_poll {
                // Fast path: most bodies arrive with the headers and need no timer.
                Poll::Ready(read) => read,
                Poll::Pending => {
                    tokio::time::timeout(READ_TIMEOUT, read_all).await.unwrap_or_else(|_| {
                        Err(Problem::new(
                            ErrorCode::RequestTimeout,
                            format_args!(
                                "the body did not arrive within {} s",
                                READ_TIMEOUT.as_secs()
                            ),
                        ))
                    })
                }
            }
        };
        if read.is_ok() {
            self.incoming = None;
        }
        read
    }

    /// Drains any unread body in the background while the response is sent.
    pub fn discard(&mut self) {
        let Some(mut incoming) = self.incoming.take() else {
            return;
        };
        if self.expects_continue {
            // Do not drain the body: polling it would send `100 Continue` and make the client start
            // the upload.
            return;
        }
        if drain_buffered(&mut incoming) {
            return;
        }
        // Drain the rest of the body in a background task. The connection limit bounds the number
        // of such tasks, because each ends with its connection.
        tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move {
            while let Some(Ok(_)) = incoming.frame().await {}
        }));
    }
}

/// Makes room for the `arrived_bytes` of a body, and for as many again unless fewer are outstanding.
fn grow(buffer: &mut Vec<u8>, arrived_bytes: usize, outstanding_bytes: Option<u64>) {
    if arrived_bytes > buffer.capacity() {
        let spare_bytes = outstanding_bytes.unwrap_or(u64::MAX).min(arrived_bytes as u64) as usize;
        buffer.reserve_exact(arrived_bytes + spare_bytes - buffer.len());
    }
}

/// Discards the body bytes already received. Returns true if that was the entire body, which is the
/// usual case.
fn drain_buffered(incoming: &mut Incoming) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    loop {
        match Pin::new(&mut *incoming).poll_frame(&mut context) {
            Poll::Ready(Some(Ok(_))) => {}
            Poll::Ready(Some(Err(_)) | None) => return true,
            Poll::Pending => return incoming.is_end_stream(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_follows_the_bytes_that_have_arrived_and_ends_at_the_declared_size() {
        let (chunk, declared_bytes) = ([0; 10_000], 1_000_000);
        let mut buffer = Vec::new();
        while buffer.len() < declared_bytes {
            let arrived_bytes = buffer.len() + chunk.len();
            grow(&mut buffer, arrived_bytes, Some((declared_bytes - arrived_bytes) as u64));
            assert!((arrived_bytes..=2 * arrived_bytes).contains(&buffer.capacity()));
            buffer.extend_from_slice(&chunk);
        }
        assert_eq!(buffer.capacity(), declared_bytes);
    }
}
