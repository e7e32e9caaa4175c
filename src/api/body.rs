//! Request bodies: read up to a limit, within a time, or not at all.
//!
//! Promises: a body whose `Content-Length` is over the limit is refused before any of it is
//! requested (`Expect: 100-continue` is then never answered); one of unknown length is refused at
//! the first byte over the limit. Bytes that are unread when the answer is ready are read and
//! discarded while it is sent, for a bounded time: if a server closes a connection with unread
//! bytes, many clients get a reset and lose the answer.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};

use super::headers::RequestHeaders;
use super::problem::{Code, Problem};

/// How long a client may take over its body. A megabyte in 30 s is 280 kbit/s;
/// slower clients hold memory for too long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an unwanted body is read and discarded before the connection is closed. Proxies go on
/// sending after the answer has come, and take a connection that closes meanwhile for a broken
/// server: nginx then sends no requests to this node for ten seconds. They get as long as clients
/// get for wanted bodies; it costs no memory.
const DISCARD_TIMEOUT: Duration = READ_TIMEOUT;

/// A body that may still be read.
#[derive(Debug, Default)]
pub struct RequestBody {
    incoming: Option<Incoming>,
    /// Whether the client waits for `100 Continue` and sends nothing until then.
    waits: bool,
}

impl RequestBody {
    /// The body of a request with these headers.
    pub fn new(said: RequestHeaders, incoming: Incoming) -> Self {
        RequestBody {
            incoming: (!incoming.is_end_stream()).then_some(incoming),
            waits: said.has(RequestHeaders::EXPECTATION),
        }
    }

    /// How many bytes to reserve before [`RequestBody::read`] with this limit: the length that the
    /// client gives, or the limit if it gives none. Zero for a body that is going to be refused.
    pub fn expected_bytes(&self, limit_bytes: u64) -> u64 {
        let Some(incoming) = &self.incoming else {
            return 0;
        };
        match incoming.size_hint().exact() {
            Some(bytes) if bytes > limit_bytes => 0,
            Some(bytes) => bytes,
            None => limit_bytes,
        }
    }

    /// Reads the whole body; 413 when it has more than `limit_bytes`.
    pub async fn read(&mut self, limit_bytes: u64) -> Result<Bytes, Problem> {
        let too_large = || {
            Problem::body_too_large(format_args!(
                "the body is longer than the {limit_bytes} bytes that are taken here"
            ))
        };
        let Some(incoming) = &mut self.incoming else {
            return Ok(Bytes::new());
        };
        if incoming.size_hint().lower() > limit_bytes {
            return Err(too_large());
        }
        self.waits = false;
        let all = async {
            let mut first = Bytes::new();
            let mut whole = BytesMut::new();
            while let Some(frame) = incoming.frame().await {
                let frame = frame.map_err(|error| {
                    Problem::bad_request(format_args!("the body ended early: {error}"))
                })?;
                // Trailers have no meaning in this API.
                let Ok(data) = frame.into_data() else {
                    continue;
                };
                let so_far = first.len() + whole.len() + data.len();
                if so_far as u64 > limit_bytes {
                    return Err(too_large());
                }
                if first.is_empty() && whole.is_empty() {
                    // Most bodies come in one piece, which need not be copied.
                    first = data;
                } else {
                    if whole.is_empty() {
                        whole.reserve(so_far + incoming.size_hint().lower() as usize);
                        whole.extend_from_slice(&std::mem::take(&mut first));
                    }
                    whole.extend_from_slice(&data);
                }
            }
            Ok(if whole.is_empty() { first } else { whole.freeze() })
        };
        let read = {
            let mut all = pin!(all);
            let at_once = poll_fn(|context| Poll::Ready(all.as_mut().poll(context))).await;
            match at_once {
                // Most bodies arrive together with their heads, and need no timer.
                Poll::Ready(read) => read,
                Poll::Pending => {
                    tokio::time::timeout(READ_TIMEOUT, all).await.unwrap_or_else(|_| {
                        Err(Problem::new(
                            Code::RequestTimeout,
                            format_args!(
                                "the body did not come within {} s",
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

    /// Discards what was not read, while the answer is sent.
    pub fn discard(&mut self) {
        let Some(mut incoming) = self.incoming.take() else {
            return;
        };
        if self.waits {
            // Polling would ask the client to send a body that is not wanted.
            return;
        }
        if take_what_is_there(&mut incoming) {
            return;
        }
        // Such a task ends with its connection at the latest, and the number of connections is
        // bounded.
        tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move {
            while let Some(Ok(_)) = incoming.frame().await {}
        }));
    }
}

/// Discards the bytes of a body that have arrived. True when that was all of it, which is the usual
/// case, since bodies arrive with their heads.
fn take_what_is_there(incoming: &mut Incoming) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    loop {
        match Pin::new(&mut *incoming).poll_frame(&mut context) {
            Poll::Ready(Some(Ok(_))) => {}
            Poll::Ready(Some(Err(_)) | None) => return true,
            Poll::Pending => return incoming.is_end_stream(),
        }
    }
}
