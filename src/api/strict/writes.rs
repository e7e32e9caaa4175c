//! Builds writes to strict items, for both single requests and batches.
//!
//! Guarantees: a write has the same request id and fingerprint in both forms, so it can be retried
//! in either.

use std::sync::Arc;

use bytes::Bytes;

use super::super::Call;
use super::super::once;
use super::super::problem::Problem;
use super::attempt::Sent;
use super::condition::{Given, Wish};
use crate::node::Node;
use crate::protocol::catalog::Table;
use crate::protocol::expiry::{NEVER_US, span_ms};
use crate::protocol::id::ItemKey;
use crate::protocol::strict::request::{Ask, Attempt, Ends};

/// The retry information, precondition and expiry of a write.
pub struct Said<'a> {
    pub sent: Sent,
    /// The client's idempotency key, without quotes.
    pub key: Option<&'a [u8]>,
    pub wish: Wish,
    /// The requested expiry, as raw text and in microseconds since the Unix epoch.
    pub expires: Option<(&'a str, u64)>,
}

/// A strict write, ready to submit to the node.
pub struct Write {
    pub ask: Ask,
    pub attempt: Option<Attempt>,
    pub wish: Wish,
}

impl<'a> Said<'a> {
    /// Reads the write options from a single request's headers.
    pub fn of_request(
        service: &Node,
        call: &Call<'a>,
        item: &ItemKey,
        expires: Option<(&'a str, u64)>,
    ) -> Result<Self, Problem> {
        Ok(Said {
            sent: Sent::of_request(service, call)?,
            key: once::key_of_request(call.said, &call.parts.headers)?,
            wish: Wish::new(&Given::of_request(call, item)?, item)?,
            expires,
        })
    }

    /// Builds a put of `value`.
    pub fn put(
        self,
        table: &Table,
        item: &ItemKey,
        value: Bytes,
        content_type: Arc<str>,
    ) -> Result<Write, Problem> {
        let attempt = self.attempt(item, &[b"PUT", content_type.as_bytes(), &value])?;
        let ask = Ask::Put {
            value,
            content_type,
            ends: self.ends(table),
            condition: self.wish.condition.clone(),
        };
        Ok(self.write(ask, attempt))
    }

    /// Builds a data type operation.
    pub fn operate(
        self,
        table: &Table,
        item: &ItemKey,
        operation: Bytes,
    ) -> Result<Write, Problem> {
        let attempt = self.attempt(item, &[b"POST", &operation])?;
        let ends = match self.ends(table) {
            Ends::Never if self.expires.is_none() => Ends::Unchanged,
            ends => ends,
        };
        let ask = Ask::Operate { operation, ends, condition: self.wish.condition.clone() };
        Ok(self.write(ask, attempt))
    }

    /// Builds a delete.
    pub fn delete(self, item: &ItemKey) -> Result<Write, Problem> {
        let attempt = self.attempt(item, &[b"DELETE"])?;
        let condition = self.wish.condition.clone();
        Ok(self.write(Ask::Delete { condition }, attempt))
    }

    /// Builds a transaction's condition check, which does not modify the item.
    pub fn check(self, item: &ItemKey) -> Result<Write, Problem> {
        let attempt = self.attempt(item, &[b"CHECK"])?;
        let condition = self.wish.condition.clone();
        Ok(self.write(Ask::Check { condition }, attempt))
    }

    fn write(self, ask: Ask, attempt: Option<Attempt>) -> Write {
        Write { ask, attempt, wish: self.wish }
    }

    fn attempt(&self, item: &ItemKey, request: &[&[u8]]) -> Result<Option<Attempt>, Problem> {
        let wish = self.wish.bytes();
        let expires = self.expires.map(|(text, _)| text.as_bytes());
        let request = request.iter().copied().chain([&wish[..]]).chain(expires);
        self.sent.attempt(item, self.key, &request.collect::<Vec<_>>())
    }

    /// Returns the written item's expiry, defaulting to the table's TTL.
    fn ends(&self, table: &Table) -> Ends {
        let after = |span_ms: u64| Ends::After(span_ms.saturating_mul(1_000));
        match self.expires {
            None => table.definition.expire_after.map_or(Ends::Never, after),
            Some((_, NEVER_US)) => Ends::Never,
            // Keep a duration relative, so that the leader counts it from the time of the write.
            Some((text, ends_us)) => span_ms(text).map_or(Ends::At(ends_us), after),
        }
    }
}
