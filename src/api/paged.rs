//! Sends items with the cursor from which to go on: as one JSON document, or as lines for as long
//! as the client reads them.
//!
//! Promises: the last line of each part of a stream has the cursor that covers everything before
//! it; a client that does not read, or has used up its limits, is cut off and can go on from there;
//! a client whose key has ended gets nothing more.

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

/// How long a client may read nothing of a stream: after that the page in memory is dropped. The
/// client goes on with its last cursor.
const MAX_STALL: Duration = Duration::from_secs(60);
/// How often a stream waits for room at a busy node before it ends with its last cursor.
const MAX_WAITS: usize = 30;

#[derive(Serialize)]
struct Document<'a, C> {
    items: Vec<Item<'a>>,
    cursor: C,
}

/// The last line of each part of a stream.
#[derive(Serialize)]
struct Mark<C> {
    cursor: C,
}

/// Whether the client wants a stream of lines, or one document.
pub fn streams(parts: &Parts, advice: &str) -> Result<bool, Problem> {
    let form = accept::best(&parts.headers, &[JSON, NDJSON]);
    let form = form.ok_or_else(|| Problem::new(Code::NotAcceptable, advice))?;
    Ok(form == NDJSON)
}

/// The items as one document.
pub fn document<'a>(items: impl Iterator<Item = Item<'a>>, cursor: impl Serialize) -> Bytes {
    let items: Vec<Item<'a>> = items.collect();
    let count = items.len();
    let mut text = in_json::write(&Document { items, cursor }, count);
    text.push(b'\n');
    text.into()
}

/// The items as lines, one for each.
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

/// The response with this body.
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

/// A stream to a client.
pub struct Stream {
    pub service: Arc<Node>,
    pub gate: Arc<Gate>,
    pub share: Share,
    pub standing: Standing,
    /// The name of the list, for the log.
    pub what: String,
    pub sent: mpsc::Sender<Bytes>,
}

impl Stream {
    /// Sends lines with this many items. Returns whether the client took them.
    pub async fn send(&self, lines: Bytes, items: usize) -> bool {
        self.send_in(lines, items, Room::default()).await
    }

    /// Does the same with lines that may have room of their own.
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

    /// Waits until the client's limits and this node's gate admit more; none if that takes too
    /// long.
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
            // After the wait or the timeout the gate is asked again.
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
