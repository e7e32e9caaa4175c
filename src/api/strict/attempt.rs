//! Parses the retry headers of strict writes: `Idempotency-Key`, `Kinfold-Attempt` and
//! `Kinfold-Sent`.
//!
//! Each Raft group deduplicates writes, and uses a request's first send time to determine whether
//! its deduplication entry may have expired. That time must therefore be the same on every retry.

use hyper::header::HeaderName;
use sha2::{Digest as _, Sha256};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;

use super::super::problem::Problem;
use super::super::query::number;
use super::super::{Call, expires, headers, path};
use crate::node::Node;
use crate::protocol::id::ItemKey;
use crate::protocol::strict::request::{Attempt, Name};

/// How far `Kinfold-Sent` may be ahead of the cluster's time, to allow for a client that took its
/// time from a skewed node. Raft groups retain deduplication entries correspondingly longer.
const AHEAD_US: u64 = 3_600_000_000;

/// A request's attempt number and first send time. In a batch, they apply to all writes.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    number: Option<u64>,
    /// When the first attempt was sent, in microseconds since the Unix epoch.
    first_us: Option<u64>,
}

impl Sent {
    /// Parses the `Kinfold-Attempt` and `Kinfold-Sent` headers.
    pub fn of_request(service: &Node, call: &Call<'_>) -> Result<Self, Problem> {
        let number = said(call, &headers::ATTEMPT, number)?;
        if number == Some(0) {
            return Err(unreadable(&headers::ATTEMPT, "0"));
        }
        let now_us = service.shared_us();
        let first_us = said(call, &headers::SENT, point)?;
        if first_us.is_some_and(|sent_us| sent_us > now_us + AHEAD_US) {
            return Err(Problem::bad_request(
                "Kinfold-Sent is more than an hour ahead of the cluster's time; send the time at \
                 which the first attempt was sent, or leave it out",
            ));
        }
        Ok(Sent { number, first_us })
    }

    /// Builds a write's deduplication identity from its idempotency `key`, or returns `None` if it
    /// has none. `fingerprint_parts` must be identical on every retry.
    pub fn attempt(
        self,
        item: &ItemKey,
        key: Option<&[u8]>,
        request: &[&[u8]],
    ) -> Result<Option<Attempt>, Problem> {
        let Some(key) = key else {
            return match self.number {
                None | Some(1) => Ok(None),
                Some(_) => Err(Problem::bad_request(
                    "Kinfold-Attempt says that this write was sent before, but no Idempotency-Key \
                     says which one it is; it would be carried out again",
                )),
            };
        };
        let [digest, ..] = hash(request);
        let name = hash(&[item.as_bytes(), key]);
        let mut name_bytes = [0; 16];
        name_bytes[..8].copy_from_slice(&name[0].to_be_bytes());
        name_bytes[8..].copy_from_slice(&name[1].to_be_bytes());
        Ok(Some(Attempt {
            name: Name(name_bytes),
            digest,
            // Zero means that the client sent no `Kinfold-Sent`; the Raft group handles that case.
            sent_us: self.first_us.unwrap_or_default(),
            is_first: self.number == Some(1),
        }))
    }
}

/// Returns the first 128 bits of the SHA-256 of the length-prefixed parts.
fn hash(parts: &[&[u8]]) -> [u64; 2] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let hash = hash.finalize();
    [0, 8].map(|at| {
        let mut number = [0; 8];
        number.copy_from_slice(&hash[at..at + 8]);
        u64::from_be_bytes(number)
    })
}

fn unreadable(name: &HeaderName, text: &str) -> Problem {
    Problem::bad_request(format_args!(
        "{name} is {:?}; {}",
        path::shorten(text),
        match *name == headers::ATTEMPT {
            true => "it counts the attempts of a write, from 1",
            false => "it is a time like 2027-01-31T12:00:00Z, or like the Date of an answer",
        }
    ))
}

/// Parses a single-valued header. Returns `None` if it is absent.
fn said<T>(
    call: &Call<'_>,
    name: &HeaderName,
    read: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, Problem> {
    let Some(value) = headers::single(&call.parts.headers, name)? else {
        return Ok(None);
    };
    let text = value.to_str().unwrap_or("?").trim();
    let read = read(text).ok_or_else(|| unreadable(name, text))?;
    Ok(Some(read))
}

/// Parses an HTTP date, an RFC 3339 timestamp or a Unix time into microseconds since the epoch. A
/// number's unit (seconds, milliseconds or microseconds) is inferred from its magnitude.
fn point(text: &str) -> Option<u64> {
    /// Unix times below this are seconds. It is far in the future as seconds, and long past as
    /// milliseconds.
    const SECONDS: u64 = 100_000_000_000;
    /// Unix times at or above this are microseconds.
    const MILLISECONDS: u64 = 1_000 * SECONDS;
    if let Some(number) = number(text) {
        return Some(match number {
            0..SECONDS => number * 1_000_000,
            SECONDS..MILLISECONDS => number * 1_000,
            MILLISECONDS.. => number,
        });
    }
    match OffsetDateTime::parse(text, &Rfc2822) {
        Ok(time) => u64::try_from(time.unix_timestamp_nanos() / 1_000).ok(),
        Err(_) => expires::point(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_however_it_is_written() {
        for text in [
            "Thu, 31 Dec 2026 12:00:00 GMT",
            "2026-12-31T12:00:00Z",
            "2026-12-31T12:00:00.000+00:00",
            "1798718400",
            "1798718400000",
            "1798718400000000",
        ] {
            assert_eq!(point(text), Some(1_798_718_400_000_000), "{text}");
        }
        for text in ["", "now", "-1", "12:00"] {
            assert_eq!(point(text), None, "{text}");
        }
    }
}
