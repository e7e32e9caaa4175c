//! Cluster-wide rate limits for tables and access keys.
//!
//! Each limit is a token bucket with ten seconds of burst capacity. Every node counts the requests
//! that it coordinates and reports its usage to the others, which deduct it from their own buckets.
//! Clients can therefore use the full rate through one node. DynamoDB does the same, because
//! dividing a rate among partitions worked poorly there (Elhemali et al., *Amazon DynamoDB*, USENIX
//! ATC 2022, section 4).
//!
//! Guarantees: a full bucket admits a request of any size and goes into debt. In the long run the
//! cluster admits the configured rate, plus about one second's worth that each node admits before
//! its report arrives. During a network partition, each side admits the full rate.

use std::collections::BTreeMap;
use std::fmt;

use bytesize::ByteSize;
use kinfold_causality::id::TableId;
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::KeyId;

/// Burst window: a token bucket holds this many seconds' worth of tokens at the configured rate.
const BURST_SECONDS: f64 = 10.0;
/// Maximum number of token buckets per node, one for each rate-limited table or access key in use.
/// The fullest bucket is evicted first, since a full bucket is equivalent to a new one.
const MAX_BUCKETS: usize = 20_000;
/// Maximum number of buckets in a usage report to other nodes. The most heavily used ones are
/// included.
pub const MAX_REPORTED_BUCKETS: usize = 256;
/// The largest allowed rate. Values up to this are exact as `f64`.
const MAX_RATE: u64 = 1 << 50;

/// Per-second rate limits. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize)]
pub struct RateLimits {
    /// Maximum items read per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reads_per_second: Option<u64>,
    /// Maximum items written per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes_per_second: Option<u64>,
    /// Maximum value bytes per second, read and written combined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
}

/// The names of the rate limits, in field order.
pub const LIMIT_NAMES: [&str; 3] = ["reads_per_second", "writes_per_second", "bytes_per_second"];

impl RateLimits {
    /// Returns whether no limit is set.
    pub fn is_unlimited(&self) -> bool {
        *self == RateLimits::default()
    }

    fn rates(&self) -> [Option<u64>; 3] {
        [self.reads_per_second, self.writes_per_second, self.bytes_per_second]
    }

    /// Returns whether every limit is at least as strict as its counterpart in `others`.
    pub fn is_at_least_as_strict_as(&self, others: &RateLimits) -> bool {
        let mut rate_pairs = self.rates().into_iter().zip(others.rates());
        rate_pairs.all(|(own_rate, other_rate)| match (own_rate, other_rate) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(own_rate), Some(other_rate)) => own_rate <= other_rate,
        })
    }

    fn set_limit<E: de::Error>(&mut self, name: &str, rate: Option<u64>) -> Result<(), E> {
        let limit = match name.trim() {
            "reads_per_second" => &mut self.reads_per_second,
            "writes_per_second" => &mut self.writes_per_second,
            "bytes_per_second" => &mut self.bytes_per_second,
            unknown_name => return Err(E::unknown_field(unknown_name, &LIMIT_NAMES)),
        };
        if rate.is_some_and(|rate| !(1..=MAX_RATE).contains(&rate)) {
            return Err(E::custom(format_args!("{name} must be from 1 to {MAX_RATE}")));
        }
        *limit = rate;
        Ok(())
    }
}

/// A rate parsed from a number or a size such as `10MiB`. `null` becomes `None`.
struct RateValue(Option<u64>);

impl<'de> Deserialize<'de> for RateValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "a rate is a whole number, or a size like \"10MiB\"")]
        enum RawRate {
            Number(u64),
            Text(String),
            Null(()),
        }
        match RawRate::deserialize(deserializer)? {
            RawRate::Number(rate) => Ok(RateValue(Some(rate))),
            RawRate::Null(()) => Ok(RateValue(None)),
            RawRate::Text(text) => parse_rate(&text).map(|rate| RateValue(Some(rate))),
        }
    }
}

fn parse_rate<E: de::Error>(text: &str) -> Result<u64, E> {
    let size = text.trim().parse::<ByteSize>();
    let size =
        size.map_err(|_| E::custom(format_args!("{text:?} is not a rate such as 100 or 10MiB")));
    size.map(|size| size.as_u64())
}

impl<'de> Deserialize<'de> for RateLimits {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LimitsVisitor;
        impl<'de> Visitor<'de> for LimitsVisitor {
            type Value = RateLimits;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("limits like {reads_per_second = 100}, or reads_per_second=100")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<RateLimits, A::Error> {
                let mut limits = RateLimits::default();
                while let Some((name, RateValue(rate))) = map.next_entry::<String, RateValue>()? {
                    limits.set_limit(&name, rate)?;
                }
                Ok(limits)
            }

            /// Parses the command-line syntax: `reads_per_second=100,bytes_per_second=10MiB`, or
            /// `none`.
            fn visit_str<E: de::Error>(self, text: &str) -> Result<RateLimits, E> {
                let mut limits = RateLimits::default();
                let parts = text.split(',').map(str::trim);
                for part in parts.filter(|part| !part.is_empty() && *part != "none") {
                    let (name, value) = part
                        .split_once('=')
                        .ok_or_else(|| E::invalid_value(de::Unexpected::Str(part), &self))?;
                    limits.set_limit(name, Some(parse_rate(value)?))?;
                }
                Ok(limits)
            }
        }
        deserializer.deserialize_any(LimitsVisitor)
    }
}

/// Identifies the token bucket of a table or access key. The id is the same on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct BucketId(pub u64);

impl From<TableId> for BucketId {
    fn from(table: TableId) -> Self {
        BucketId(table.0)
    }
}

impl From<KeyId> for BucketId {
    fn from(key: KeyId) -> Self {
        let mut prefix = [0; 8];
        prefix.copy_from_slice(&key.0[..8]);
        BucketId(u64::from_be_bytes(prefix))
    }
}

/// The capacity that requests consume: items read, items written and value bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    pub reads: u64,
    pub writes: u64,
    pub bytes: u64,
}

impl Usage {
    fn to_array(self) -> [u64; 3] {
        [self.reads, self.writes, self.bytes]
    }

    /// Adds `other` to this usage, saturating on overflow.
    pub fn add(&mut self, other: Usage) {
        self.reads = self.reads.saturating_add(other.reads);
        self.writes = self.writes.saturating_add(other.writes);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// The rate limit that rejected a request, and the delay until the same request would be admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LimitExceeded {
    pub limit: &'static str,
    pub rate: u64,
    pub retry_after_ms: u64,
}

/// A token bucket for the read, write and byte limits. Tracks consumed tokens instead of available
/// tokens, so zero means full.
#[derive(Clone, Copy, Debug, Default)]
struct TokenBucket {
    consumed_tokens: [f64; 3],
    refilled_at_ms: u64,
    /// Local usage since the last report to the other nodes.
    unreported_usage: Usage,
}

impl TokenBucket {
    /// Refills the bucket for the time elapsed since the last refill.
    fn refill(&mut self, limits: &RateLimits, now_ms: u64) {
        let elapsed_secs = now_ms.saturating_sub(self.refilled_at_ms) as f64 / 1000.0;
        self.refilled_at_ms = self.refilled_at_ms.max(now_ms);
        for (consumed_tokens, rate) in self.consumed_tokens.iter_mut().zip(limits.rates()) {
            *consumed_tokens =
                rate.map_or(0.0, |rate| (*consumed_tokens - elapsed_secs * rate as f64).max(0.0));
        }
    }

    fn check_capacity(&self, limits: &RateLimits, usage: Usage) -> Result<(), LimitExceeded> {
        let requested_tokens = [
            usage.reads,
            usage.writes,
            // The size of a read is not known in advance, so require only that the byte bucket is
            // not empty.
            usage.bytes.max(1),
        ];
        for (index, rate) in limits.rates().into_iter().enumerate() {
            let Some(rate) = rate.filter(|_| requested_tokens[index] > 0) else {
                continue;
            };
            let capacity = BURST_SECONDS * rate as f64;
            // Cap the required tokens at the capacity, so that a full bucket admits a request of
            // any size.
            let required_tokens = (requested_tokens[index] as f64).min(capacity);
            let missing_tokens = required_tokens - (capacity - self.consumed_tokens[index]);
            if missing_tokens > 0.0 {
                return Err(LimitExceeded {
                    limit: LIMIT_NAMES[index],
                    rate,
                    retry_after_ms: (missing_tokens * 1000.0 / rate as f64).ceil() as u64,
                });
            }
        }
        Ok(())
    }

    fn consume(&mut self, usage: Usage) {
        for (consumed_tokens, amount) in self.consumed_tokens.iter_mut().zip(usage.to_array()) {
            *consumed_tokens += amount as f64;
        }
    }
}

/// A token bucket's id, its rate limits, and the usage that a request charges to it.
pub type BucketCharge = (BucketId, RateLimits, Usage);

/// All token buckets of a node.
#[derive(Debug, Default)]
pub struct TokenBuckets(BTreeMap<BucketId, TokenBucket>);

impl TokenBuckets {
    /// Admits and charges a request if all of its buckets allow it. Otherwise charges nothing, and
    /// returns the index of the exhausted bucket in `charges`.
    pub fn admit(
        &mut self,
        charges: &[BucketCharge],
        now_ms: u64,
    ) -> Result<(), (usize, LimitExceeded)> {
        for (index, (id, limits, usage)) in charges.iter().enumerate() {
            let bucket = self.get_or_create_bucket(*id, now_ms);
            bucket.refill(limits, now_ms);
            bucket.check_capacity(limits, *usage).map_err(|exceeded| (index, exceeded))?;
        }
        self.charge(charges, now_ms);
        Ok(())
    }

    /// Charges usage unconditionally, such as usage that was not known at admission.
    pub fn charge(&mut self, charges: &[BucketCharge], now_ms: u64) {
        for (id, _, usage) in charges {
            let bucket = self.get_or_create_bucket(*id, now_ms);
            bucket.consume(*usage);
            bucket.unreported_usage.add(*usage);
        }
    }

    fn get_or_create_bucket(&mut self, id: BucketId, now_ms: u64) -> &mut TokenBucket {
        if self.0.len() >= MAX_BUCKETS && !self.0.contains_key(&id) {
            self.evict_fullest();
        }
        self.0.entry(id).or_insert(TokenBucket { refilled_at_ms: now_ms, ..TokenBucket::default() })
    }

    fn evict_fullest(&mut self) {
        let buckets = self.0.iter();
        let fullest_bucket = buckets.min_by(|(_, left_bucket), (_, right_bucket)| {
            let consumed_tokens = |bucket: &TokenBucket| bucket.consumed_tokens.iter().sum::<f64>();
            consumed_tokens(left_bucket).total_cmp(&consumed_tokens(right_bucket))
        });
        if let Some(id) = fullest_bucket.map(|(id, _)| *id) {
            self.0.remove(&id);
        }
    }

    /// Returns the local usage since the last call, to be reported to the other nodes.
    pub fn take_usage_report(&mut self) -> Vec<(BucketId, Usage)> {
        let usage_report = self.0.iter_mut().filter_map(|(id, bucket)| {
            let unreported_usage = std::mem::take(&mut bucket.unreported_usage);
            (unreported_usage != Usage::default()).then_some((*id, unreported_usage))
        });
        let mut usage_report: Vec<(BucketId, Usage)> = usage_report.collect();
        if usage_report.len() > MAX_REPORTED_BUCKETS {
            usage_report.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.reads + usage.writes));
            usage_report.truncate(MAX_REPORTED_BUCKETS);
        }
        usage_report
    }

    /// Deducts another node's reported usage from the local buckets.
    pub fn apply_usage_report(&mut self, usage_report: &[(BucketId, Usage)], now_ms: u64) {
        for (id, usage) in usage_report.iter().take(MAX_REPORTED_BUCKETS) {
            self.get_or_create_bucket(*id, now_ms).consume(*usage);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: BucketId = BucketId(1);

    fn read_limit(rate: u64) -> RateLimits {
        RateLimits { reads_per_second: Some(rate), ..RateLimits::default() }
    }

    fn read_usage(count: u64) -> Usage {
        Usage { reads: count, ..Usage::default() }
    }

    /// Counts the single-item reads admitted during `time_range_ms` under continuous load on all
    /// nodes.
    fn count_admitted(
        nodes: &mut [TokenBuckets],
        limits: RateLimits,
        time_range_ms: std::ops::Range<u64>,
    ) -> u64 {
        let mut admitted_count = 0;
        for now_ms in time_range_ms {
            for node in nodes.iter_mut() {
                admitted_count +=
                    u64::from(node.admit(&[(TABLE, limits, read_usage(1))], now_ms).is_ok());
            }
            if now_ms.is_multiple_of(1000) {
                let reports: Vec<_> =
                    nodes.iter_mut().map(TokenBuckets::take_usage_report).collect();
                for (sender, usage_report) in reports.iter().enumerate() {
                    let other_nodes =
                        nodes.iter_mut().enumerate().filter(|(receiver, _)| *receiver != sender);
                    other_nodes.for_each(|(_, node)| node.apply_usage_report(usage_report, now_ms));
                }
            }
        }
        admitted_count
    }

    #[test]
    fn rate_limit_is_cluster_wide() {
        for node_count in [1, 3] {
            let mut nodes: Vec<TokenBuckets> =
                (0..node_count).map(|_| TokenBuckets::default()).collect();
            // Run for 20 seconds to use up the initial burst capacity before measuring the
            // sustained rate.
            let admitted_during_burst = count_admitted(&mut nodes, read_limit(100), 0..20_000);
            assert!(
                admitted_during_burst <= 100 * 30 + 1000 * node_count,
                "{admitted_during_burst}"
            );
            let admitted_after_burst = count_admitted(&mut nodes, read_limit(100), 20_000..80_000);
            assert!(
                (5_000..=6_600).contains(&admitted_after_burst),
                "{admitted_after_burst} of 6,000 at {node_count} nodes"
            );
        }
    }

    #[test]
    fn full_bucket_admits_oversized_request_and_goes_into_debt() {
        let mut buckets = TokenBuckets::default();
        let mut admit_reads =
            |count, now_ms| buckets.admit(&[(TABLE, read_limit(10), read_usage(count))], now_ms);
        assert_eq!(admit_reads(1000, 0), Ok(()));
        let (index, limit_error) = admit_reads(1, 0).expect_err("limit exceeded");
        assert_eq!((index, limit_error.limit, limit_error.rate), (0, "reads_per_second", 10));
        // 1,000 reads against a capacity of 100 leave a debt of 900. At 10 per second it is repaid
        // after 90 s, and one more token takes 100 ms.
        assert_eq!(limit_error.retry_after_ms, 90_100);
        assert!(admit_reads(1, 90_099).is_err());
        assert_eq!(admit_reads(1, 90_100), Ok(()));
    }

    #[test]
    fn rejected_request_charges_no_bucket() {
        let mut buckets = TokenBuckets::default();
        let other_bucket_id = BucketId(2);
        let charges_for_both_buckets = |count| {
            [
                (other_bucket_id, read_limit(10), read_usage(count)),
                (TABLE, read_limit(1), read_usage(count)),
            ]
        };
        assert_eq!(buckets.admit(&charges_for_both_buckets(10), 0), Ok(()));
        for _ in 0..100 {
            let (index, _) =
                buckets.admit(&charges_for_both_buckets(1), 0).expect_err("limit exceeded");
            assert_eq!(index, 1);
        }
        assert_eq!(buckets.admit(&charges_for_both_buckets(90)[..1], 0), Ok(()));
        assert!(buckets.admit(&charges_for_both_buckets(1)[..1], 0).is_err());
        // Writes are limited separately from reads.
        let write_usage = Usage { writes: 1, ..Usage::default() };
        assert_eq!(buckets.admit(&[(TABLE, read_limit(1), write_usage)], 0), Ok(()));
    }

    #[test]
    fn rate_limits_parse_from_json_and_flag_syntax() {
        let parse = |json: &str| serde_json::from_str::<RateLimits>(json);
        let read_and_byte_limits =
            RateLimits { bytes_per_second: Some(1 << 20), ..read_limit(100) };
        for input in [
            r#"{"reads_per_second": 100, "bytes_per_second": "1MiB"}"#,
            r#"{"reads_per_second": "100", "bytes_per_second": 1048576, "writes_per_second": null}"#,
            r#""bytes_per_second=1MiB, reads_per_second=100""#,
        ] {
            assert_eq!(parse(input).expect(input), read_and_byte_limits, "{input}");
        }
        assert_eq!(parse("\"none\"").expect("none"), RateLimits::default());
        let serialized = serde_json::to_string(&read_and_byte_limits).expect("JSON");
        assert_eq!(parse(&serialized).expect("the same"), read_and_byte_limits);
        for invalid_json in [r#"{"reads": 1}"#, r#"{"reads_per_second": 0}"#, "3", "\"100\""] {
            assert!(parse(invalid_json).is_err(), "{invalid_json}");
        }
        assert!(
            read_and_byte_limits.is_at_least_as_strict_as(&read_limit(100))
                && !read_limit(100).is_at_least_as_strict_as(&read_and_byte_limits)
        );
    }

    #[test]
    fn buckets_are_bounded() {
        let mut buckets = TokenBuckets::default();
        assert_eq!(buckets.admit(&[(TABLE, read_limit(10), read_usage(50))], 0), Ok(()));
        for id in 2..MAX_BUCKETS as u64 + 10 {
            buckets.apply_usage_report(&[(BucketId(id), read_usage(1))], 0);
        }
        assert_eq!(buckets.0.len(), MAX_BUCKETS);
        assert!(buckets.0.contains_key(&TABLE), "the emptiest stays");
    }
}
