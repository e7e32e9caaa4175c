//! Parses the retry headers of strict writes: `Idempotency-Key`, `Kinfold-Attempt` and
//! `Kinfold-Sent`.
//!
//! Each Raft group deduplicates writes, and uses a request's first send time to determine whether
//! its deduplication entry may have expired. That time must therefore be the same on every retry.

use hyper::header::HeaderName;
use kinfold_causality::id::ItemKey;
use kinfold_causality::{sha256, timestamp};
use kinfold_node::Node;
use kinfold_strict::request::{RequestAttempt, StrictRequestId};

use crate::problem::Problem;
use crate::query::parse_u64;
use crate::{ApiRequest, expires, headers, path};

/// How far the `Kinfold-Sent` timestamp may be ahead of cluster time, in microseconds, to tolerate
/// a client that took its time from a node with a skewed clock. Raft groups keep the deduplication
/// record of such a request longer by the same offset.
const MAX_CLOCK_AHEAD_US: u64 = 3_600_000_000;

/// A request's attempt number and the send time of its first attempt. In a batch, both values apply
/// to every write.
#[derive(Clone, Copy, Debug)]
pub struct RetryInfo {
    attempt_number: Option<u64>,
    /// When the first attempt was sent, in microseconds since the Unix epoch.
    first_sent_us: Option<u64>,
}

impl RetryInfo {
    /// Parses the `Kinfold-Attempt` and `Kinfold-Sent` headers.
    pub fn from_request(node: &Node, request: &ApiRequest<'_>) -> Result<Self, Problem> {
        let attempt_number = parse_header(request, &headers::ATTEMPT, parse_u64)?;
        if attempt_number == Some(0) {
            return Err(invalid_header(&headers::ATTEMPT, "0"));
        }
        let latest_us = node.cluster.cluster_time_us() + MAX_CLOCK_AHEAD_US;
        let first_sent_us = parse_header(request, &headers::SENT, parse_timestamp)?;
        // The client libraries, which number their attempts, take the time from earlier responses.
        // They must keep working after the nodes' clocks are corrected, so cap their timestamps.
        if attempt_number.is_none() && first_sent_us.is_some_and(|sent_us| sent_us > latest_us) {
            return Err(Problem::bad_request(
                "Kinfold-Sent is more than an hour ahead of the cluster's time; send the time at \
                 which the first attempt was sent, or leave it out",
            ));
        }
        let first_sent_us = first_sent_us.map(|sent_us| sent_us.min(latest_us));
        Ok(RetryInfo { attempt_number, first_sent_us })
    }

    /// Returns whether the client has said that this is its first attempt.
    pub fn is_first(self) -> bool {
        self.attempt_number == Some(1)
    }

    /// Builds the request id and fingerprint that deduplicate a write, or returns `None` if the
    /// idempotency `key` is absent. `fingerprint_parts` must be identical on every retry.
    pub fn attempt(
        self,
        item_key: &ItemKey,
        key: Option<&[u8]>,
        fingerprint_parts: &[&[u8]],
    ) -> Result<Option<RequestAttempt>, Problem> {
        let Some(key) = key else {
            return match self.attempt_number {
                None | Some(1) => Ok(None),
                Some(_) => Err(Problem::bad_request(
                    "Kinfold-Attempt marks this write as a retry, but it cannot be deduplicated \
                     without an Idempotency-Key",
                )),
            };
        };
        let [digest, ..] = hash(fingerprint_parts);
        let id_hash = hash(&[item_key.as_bytes(), key]);
        let mut id_bytes = [0; 16];
        id_bytes[..8].copy_from_slice(&id_hash[0].to_be_bytes());
        id_bytes[8..].copy_from_slice(&id_hash[1].to_be_bytes());
        Ok(Some(RequestAttempt {
            request_id: StrictRequestId(id_bytes),
            digest,
            // Use 0 if the client sent no `Kinfold-Sent` header, which tells the Raft group that
            // the send time is unknown.
            sent_us: self.first_sent_us.unwrap_or_default(),
            is_first: self.is_first(),
        }))
    }
}

/// Returns the first 128 bits of the SHA-256 of the length-prefixed parts.
fn hash(parts: &[&[u8]]) -> [u64; 2] {
    let hash = sha256::hash_parts(parts);
    [0, 8].map(|offset| {
        let mut number = [0; 8];
        number.copy_from_slice(&hash[offset..offset + 8]);
        u64::from_be_bytes(number)
    })
}

fn invalid_header(name: &HeaderName, text: &str) -> Problem {
    Problem::bad_request(format_args!(
        "{name} is {:?}; {}",
        path::truncate(text),
        if *name == headers::ATTEMPT {
            "expected the attempt number, starting from 1"
        } else {
            "expected a time like 2027-01-31T12:00:00Z, or like the Date of a response"
        }
    ))
}

/// Parses a single-valued header. Returns `None` if it is absent.
fn parse_header<T>(
    request: &ApiRequest<'_>,
    name: &HeaderName,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, Problem> {
    let Some(value) = headers::get_single(&request.parts.headers, name)? else {
        return Ok(None);
    };
    let text = value.to_str().unwrap_or("?").trim();
    let parse = parse(text).ok_or_else(|| invalid_header(name, text))?;
    Ok(Some(parse))
}

/// Parses an HTTP date, an RFC 3339 timestamp or a Unix time into microseconds since the epoch. A
/// number's unit (seconds, milliseconds or microseconds) is inferred from its magnitude.
fn parse_timestamp(text: &str) -> Option<u64> {
    /// Unix timestamps below this value are interpreted as seconds. As seconds, the value is in the
    /// year 5138; as milliseconds, in 1973.
    const MAX_EPOCH_SECONDS: u64 = 100_000_000_000;
    /// Unix timestamps at or above this value are interpreted as microseconds.
    const MAX_EPOCH_MILLIS: u64 = 1_000 * MAX_EPOCH_SECONDS;
    if let Some(number) = parse_u64(text) {
        return Some(match number {
            0..MAX_EPOCH_SECONDS => number * 1_000_000,
            MAX_EPOCH_SECONDS..MAX_EPOCH_MILLIS => number * 1_000,
            MAX_EPOCH_MILLIS.. => number,
        });
    }
    timestamp::parse_http_date(text).or_else(|| expires::parse_timestamp(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_timestamp_formats() {
        for text in [
            "Thu, 31 Dec 2026 12:00:00 GMT",
            "2026-12-31T12:00:00Z",
            "2026-12-31T12:00:00.000+00:00",
            "1798718400",
            "1798718400000",
            "1798718400000000",
        ] {
            assert_eq!(parse_timestamp(text), Some(1_798_718_400_000_000), "{text}");
        }
        for text in ["", "now", "-1", "12:00"] {
            assert_eq!(parse_timestamp(text), None, "{text}");
        }
    }
}
