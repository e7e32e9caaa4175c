//! Paginated responses: one JSON page with a cursor, or an NDJSON stream of pages.
//!
//! Guarantees: each page of a stream ends with a cursor line that covers everything before it. A
//! client that stalls or stays over its rate limit is disconnected and can resume from that cursor.
//! A stream stops when its access key expires or is revoked.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue, VARY};
use hyper::http::request::Parts;
use serde::Serialize;
use tokio::sync::mpsc;

use super::accept;
use super::access::Standing;
use super::access::shares::{Share, usage};
use super::gate::{Gate, MAX_WAIT, Pass};
use super::headers::JSON;
use super::in_json::{self, Item};
use super::problem::{Code, Problem};
use super::room::Room;
use super::sent::Sent;
use crate::node::Node;

pub const NDJSON: &str = "application/x-ndjson";

/// How long a client may stop reading a stream before its buffered page is dropped. It can resume
/// from its last cursor.
const MAX_STALL: Duration = Duration::from_secs(60);
/// How many times a stream retries admission on a busy node before it ends.
const MAX_WAITS: usize = 30;

#[derive(Serialize)]
struct Document<'a, C> {
    items: Vec<Item<'a>>,
    cursor: C,
}

/// The line that ends each page of an NDJSON stream.
#[derive(Serialize)]
struct Mark<C> {
    cursor: C,
}

/// Returns true if the client prefers NDJSON to JSON. Fails with 406 if it accepts neither.
pub fn streams(parts: &Parts, advice: &str) -> Result<bool, Problem> {
    let form = accept::best(&parts.headers, &[JSON, NDJSON]);
    let form = form.ok_or_else(|| Problem::new(Code::NotAcceptable, advice))?;
    Ok(form == NDJSON)
}

/// Serializes items and their cursor as one JSON document.
pub fn document<'a>(items: impl Iterator<Item = Item<'a>>, cursor: impl Serialize) -> Bytes {
    let items: Vec<Item<'a>> = items.collect();
    let count = items.len();
    let mut text = in_json::write(&Document { items, cursor }, count);
    text.push(b'\n');
    text.into()
}

/// Serializes items as NDJSON, one per line, followed by a cursor line.
pub fn lines<'a>(items: impl Iterator<Item = Item<'a>>, cursor: impl Serialize) -> Bytes {
    let mut text = Vec::new();
    for item in items {
        text.extend(in_json::write(&item, 1));
        text.push(b'\n');
    }
    text.extend(in_json::write(&Mark { cursor }, 1));
    text.push(b'\n');
    text.into()
}

/// Builds a response with the JSON or NDJSON content type that matches `body`.
pub fn answer(body: Sent) -> Response<Sent> {
    let form = match body {
        Sent::Lines(_) => NDJSON,
        _ => JSON,
    };
    let mut response = Response::new(body);
    let fields = response.headers_mut();
    fields.insert(CONTENT_TYPE, HeaderValue::from_static(form));
    fields.insert(VARY, HeaderValue::from_static("Accept"));
    response
}

/// The sending side of an NDJSON response, which enforces authorization and limits for each page.
pub struct Stream {
    pub service: Arc<Node>,
    pub gate: Arc<Gate>,
    pub share: Share,
    pub standing: Standing,
    /// Describes the stream in log messages.
    pub what: String,
    pub sent: mpsc::Sender<Bytes>,
}

impl Stream {
    /// Sends one page of `items` items. Returns false if the client has disconnected, stalled or
    /// lost authorization.
    pub async fn send(&self, lines: Bytes, items: usize) -> bool {
        self.send_in(lines, items, Room::default()).await
    }

    /// Works like [`Self::send`], and holds a large-item memory reservation until the page is sent.
    pub async fn send_in(&self, lines: Bytes, items: usize, room: Room) -> bool {
        if let Err(problem) = self.standing.check(&self.service) {
            self.end(format_args!("the key does not hold any more: {:?}", problem.code()));
            return false;
        }
        let used = usage::of_page(items, lines.len());
        self.share.charge(&self.service, used);
        let lines = self.gate.hold_in(lines, room);
        match tokio::time::timeout(MAX_STALL, self.sent.send(lines)).await {
            Ok(Ok(())) => return true,
            Ok(Err(_)) => tracing::debug!(what = self.what, "a client has gone"),
            Err(_) => {
                let seconds = MAX_STALL.as_secs();
                self.end(format_args!("the client took nothing for {seconds} s"));
            }
        }
        false
    }

    /// Waits until the rate limits and the concurrency limiter admit another page. Returns `None`
    /// on timeout.
    pub async fn admitted(&self) -> Option<Pass<'_>> {
        let mut waits = 0;
        while self.share.admit(&self.service, usage::READ).is_err() {
            waits += 1;
            if waits == MAX_WAITS {
                self.end("a limit is spent");
                return None;
            }
            tokio::time::sleep(MAX_WAIT).await;
        }
        for _ in 0..MAX_WAITS {
            let room = self.gate.wait();
            if let Ok(pass) = self.gate.enter() {
                return Some(pass);
            }
            // Retry admission after either a wakeup or a timeout.
            let _ = tokio::time::timeout(MAX_WAIT, room).await;
        }
        self.end("the node has no room");
        None
    }

    /// Logs why a stream ends early.
    pub fn end(&self, why: impl std::fmt::Display) {
        tracing::info!(what = self.what, %why, "a stream ended early");
    }
}
