//! Bounds the memory that the parameters of one request take once they are parsed.
//!
//! Some lists and maps of the DynamoDB API have no length limit, and an expression can refer to a
//! large value hundreds of times. Both are charged to the request's budget before they are
//! allocated. Attribute values are not charged, because their parser has its own limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::{self, Result};

/// The budget of even the smallest request: enough to fill an item with copies of one value.
const BASE_BYTES: usize = 16 << 20;
/// Additional budget for each byte of the request body.
const BYTES_PER_BODY_BYTE: usize = 2;
/// The charge for a list element or an object member, including the syntax tree built from it.
const ENTRY_BYTES: usize = 128;

/// The bytes that remain of a request's budget. Clones share one counter. The default is an
/// exhausted budget, for an absent parameter.
#[derive(Clone, Debug, Default)]
pub struct ParseBudget(Option<Arc<AtomicUsize>>);

impl ParseBudget {
    /// Creates the budget for a request with this body.
    pub fn for_body(body: &[u8]) -> Self {
        ParseBudget(Some(Arc::new(AtomicUsize::new(BASE_BYTES + BYTES_PER_BODY_BYTE * body.len()))))
    }

    /// Deducts `bytes`, or fails if fewer remain.
    pub fn charge(&self, bytes: usize) -> Result<()> {
        // Only the request's own task uses the counter, so the check cannot race.
        let counter = self.0.as_ref().filter(|counter| counter.load(Ordering::Relaxed) >= bytes);
        counter.ok_or_else(error::request_too_complex)?.fetch_sub(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Deducts the cost of `count` list elements or object members.
    pub fn charge_entries(&self, count: usize) -> Result<()> {
        self.charge(count * ENTRY_BYTES)
    }
}
