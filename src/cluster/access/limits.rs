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
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::id::TableId;

use super::KeyId;

/// Capacity of a token bucket, in seconds of its rate.
const HOLDS_SECONDS: f64 = 10.0;
/// Maximum number of token buckets per node, one for each rate-limited table or key in use. The
/// fullest bucket is evicted first, since evicting a full bucket has no effect.
const MAX_BUCKETS: usize = 20_000;
/// Maximum number of buckets in a usage report to other nodes. The most heavily used ones are
/// included.
pub const MAX_TOLD: usize = 256;
/// The largest allowed rate. Values up to this are exact as `f64`.
const MAX_RATE: u64 = 1 << 50;

/// Per-second rate limits. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize)]
pub struct Limits {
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
pub const NAMES: [&str; 3] = ["reads_per_second", "writes_per_second", "bytes_per_second"];

impl Limits {
    /// Returns whether no limit is set.
    pub fn is_none(&self) -> bool {
        *self == Limits::default()
    }

    fn rates(&self) -> [Option<u64>; 3] {
        [self.reads_per_second, self.writes_per_second, self.bytes_per_second]
    }

    /// Returns whether every limit is at least as strict as its counterpart in `others`.
    pub fn are_within(&self, others: &Limits) -> bool {
        let mut pairs = self.rates().into_iter().zip(others.rates());
        pairs.all(|(mine, theirs)| match (mine, theirs) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(mine), Some(theirs)) => mine <= theirs,
        })
    }

    fn set<E: de::Error>(&mut self, name: &str, rate: Option<u64>) -> Result<(), E> {
        let limit = match name.trim() {
            "reads_per_second" => &mut self.reads_per_second,
            "writes_per_second" => &mut self.writes_per_second,
            "bytes_per_second" => &mut self.bytes_per_second,
            other => return Err(E::unknown_field(other, &NAMES)),
        };
        if rate.is_some_and(|rate| !(1..=MAX_RATE).contains(&rate)) {
            return Err(E::custom(format_args!("{name} is from 1 to {MAX_RATE}")));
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
        enum Said {
            Number(u64),
            Text(String),
            Nothing(()),
        }
        match Said::deserialize(deserializer)? {
            Said::Number(rate) => Ok(RateValue(Some(rate))),
            Said::Nothing(()) => Ok(RateValue(None)),
            Said::Text(text) => rate(&text).map(|rate| RateValue(Some(rate))),
        }
    }
}

fn rate<E: de::Error>(text: &str) -> Result<u64, E> {
    let size = text.trim().parse::<ByteSize>();
    let size = size.map_err(|_| E::custom(format_args!("{text:?} is no rate, like 100 or 10MiB")));
    size.map(|size| size.as_u64())
}

impl<'de> Deserialize<'de> for Limits {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Said;
        impl<'de> Visitor<'de> for Said {
            type Value = Limits;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("limits like {reads_per_second = 100}, or reads_per_second=100")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Limits, A::Error> {
                let mut limits = Limits::default();
                while let Some((name, RateValue(rate))) = map.next_entry::<String, RateValue>()? {
                    limits.set(&name, rate)?;
                }
                Ok(limits)
            }

            /// Parses the command-line syntax: `reads_per_second=100,bytes_per_second=10MiB`, or
            /// `none`.
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Limits, E> {
                let mut limits = Limits::default();
                let parts = text.split(',').map(str::trim);
                for part in parts.filter(|part| !part.is_empty() && *part != "none") {
                    let (name, value) = part
                        .split_once('=')
                        .ok_or_else(|| E::invalid_value(de::Unexpected::Str(part), &self))?;
                    limits.set(name, Some(rate(value)?))?;
                }
                Ok(limits)
            }
        }
        deserializer.deserialize_any(Said)
    }
}

/// Identifies the token bucket of a table or access key. The id is the same on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ShareId(pub u64);

impl From<TableId> for ShareId {
    fn from(table: TableId) -> Self {
        ShareId(table.0)
    }
}

impl From<KeyId> for ShareId {
    fn from(key: KeyId) -> Self {
        let mut first = [0; 8];
        first.copy_from_slice(&key.0[..8]);
        ShareId(u64::from_be_bytes(first))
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
    fn parts(self) -> [u64; 3] {
        [self.reads, self.writes, self.bytes]
    }

    /// Adds `other` to this usage, saturating on overflow.
    pub fn add(&mut self, more: Usage) {
        self.reads = self.reads.saturating_add(more.reads);
        self.writes = self.writes.saturating_add(more.writes);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }
}

/// The rate limit that rejected a request, and the delay until the same request would be admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Spent {
    pub limit: &'static str,
    pub rate: u64,
    pub for_ms: u64,
}

/// A token bucket, stored as the tokens consumed and not yet refilled for each limit.
#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    taken: [f64; 3],
    at_ms: u64,
    /// Local usage since the last report to the other nodes.
    untold: Usage,
}

impl Bucket {
    /// Refills the bucket for the time elapsed since the last refill.
    fn refill(&mut self, limits: &Limits, now_ms: u64) {
        let passed_s = now_ms.saturating_sub(self.at_ms) as f64 / 1000.0;
        self.at_ms = self.at_ms.max(now_ms);
        for (taken, rate) in self.taken.iter_mut().zip(limits.rates()) {
            *taken = rate.map_or(0.0, |rate| (*taken - passed_s * rate as f64).max(0.0));
        }
    }

    fn check(&self, limits: &Limits, usage: Usage) -> Result<(), Spent> {
        let asked = [
            usage.reads,
            usage.writes,
            // The size of a read is not known in advance, so require only that the byte bucket is
            // not empty.
            usage.bytes.max(1),
        ];
        for (place, rate) in limits.rates().into_iter().enumerate() {
            let Some(rate) = rate.filter(|_| asked[place] > 0) else {
                continue;
            };
            let holds = HOLDS_SECONDS * rate as f64;
            // A full bucket admits a request that exceeds its capacity.
            let wanted = (asked[place] as f64).min(holds);
            let lacks = wanted - (holds - self.taken[place]);
            if lacks > 0.0 {
                return Err(Spent {
                    limit: NAMES[place],
                    rate,
                    for_ms: (lacks * 1000.0 / rate as f64).ceil() as u64,
                });
            }
        }
        Ok(())
    }

    fn take(&mut self, usage: Usage) {
        for (taken, used) in self.taken.iter_mut().zip(usage.parts()) {
            *taken += used as f64;
        }
    }
}

/// A token bucket's id, its rate limits, and the usage that a request charges to it.
pub type Wanted = (ShareId, Limits, Usage);

/// All token buckets of a node.
#[derive(Debug, Default)]
pub struct Shares(BTreeMap<ShareId, Bucket>);

impl Shares {
    /// Admits and charges a request if all of its buckets allow it. Otherwise charges nothing, and
    /// returns the index of the exhausted bucket in `charges`.
    pub fn admit(&mut self, wanted: &[Wanted], now_ms: u64) -> Result<(), (usize, Spent)> {
        for (place, (id, limits, usage)) in wanted.iter().enumerate() {
            let bucket = self.bucket(*id, now_ms);
            bucket.refill(limits, now_ms);
            bucket.check(limits, *usage).map_err(|spent| (place, spent))?;
        }
        self.charge(wanted, now_ms);
        Ok(())
    }

    /// Charges usage unconditionally, such as usage that was not known at admission.
    pub fn charge(&mut self, wanted: &[Wanted], now_ms: u64) {
        for (id, _, usage) in wanted {
            let bucket = self.bucket(*id, now_ms);
            bucket.take(*usage);
            bucket.untold.add(*usage);
        }
    }

    fn bucket(&mut self, id: ShareId, now_ms: u64) -> &mut Bucket {
        if self.0.len() >= MAX_BUCKETS && !self.0.contains_key(&id) {
            self.forget_fullest();
        }
        self.0.entry(id).or_insert(Bucket { at_ms: now_ms, ..Bucket::default() })
    }

    fn forget_fullest(&mut self) {
        let all = self.0.iter();
        let fullest = all.min_by(|(_, one), (_, other)| {
            let taken = |bucket: &Bucket| bucket.taken.iter().sum::<f64>();
            taken(one).total_cmp(&taken(other))
        });
        if let Some(id) = fullest.map(|(id, _)| *id) {
            self.0.remove(&id);
        }
    }

    /// Returns the local usage since the last call, to be reported to the other nodes.
    pub fn tell(&mut self) -> Vec<(ShareId, Usage)> {
        let used = self.0.iter_mut().filter_map(|(id, bucket)| {
            let untold = std::mem::take(&mut bucket.untold);
            (untold != Usage::default()).then_some((*id, untold))
        });
        let mut used: Vec<(ShareId, Usage)> = used.collect();
        if used.len() > MAX_TOLD {
            used.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.reads + usage.writes));
            used.truncate(MAX_TOLD);
        }
        used
    }

    /// Deducts another node's reported usage from the local buckets.
    pub fn hear(&mut self, used: &[(ShareId, Usage)], now_ms: u64) {
        for (id, usage) in used.iter().take(MAX_TOLD) {
            self.bucket(*id, now_ms).take(*usage);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: ShareId = ShareId(1);

    fn reads(rate: u64) -> Limits {
        Limits { reads_per_second: Some(rate), ..Limits::default() }
    }

    fn read(count: u64) -> Usage {
        Usage { reads: count, ..Usage::default() }
    }

    /// Counts the single-item reads admitted during `time_range_ms` under continuous load on all
    /// nodes.
    fn admitted(nodes: &mut [Shares], limits: Limits, ms: std::ops::Range<u64>) -> u64 {
        let mut count = 0;
        for now_ms in ms {
            for node in nodes.iter_mut() {
                count += u64::from(node.admit(&[(TABLE, limits, read(1))], now_ms).is_ok());
            }
            if now_ms.is_multiple_of(1000) {
                let told: Vec<_> = nodes.iter_mut().map(Shares::tell).collect();
                for (at, used) in told.iter().enumerate() {
                    let others = nodes.iter_mut().enumerate().filter(|(to, _)| *to != at);
                    others.for_each(|(_, node)| node.hear(used, now_ms));
                }
            }
        }
        count
    }

    #[test]
    fn a_rate_is_one_rate_however_many_nodes_are_asked() {
        for count in [1, 3] {
            let mut nodes: Vec<Shares> = (0..count).map(|_| Shares::default()).collect();
            // The initial burst capacity is consumed first.
            let burst = admitted(&mut nodes, reads(100), 0..20_000);
            assert!(burst <= 100 * 30 + 1000 * count, "{burst}");
            let then = admitted(&mut nodes, reads(100), 20_000..80_000);
            assert!((5_000..=6_600).contains(&then), "{then} of 6,000 at {count} nodes");
        }
    }

    #[test]
    fn a_full_bucket_admits_anything_and_pays_for_it() {
        let mut shares = Shares::default();
        let mut get = |count, now_ms| shares.admit(&[(TABLE, reads(10), read(count))], now_ms);
        assert_eq!(get(1000, 0), Ok(()));
        let (place, spent) = get(1, 0).expect_err("spent");
        assert_eq!((place, spent.limit, spent.rate), (0, "reads_per_second", 10));
        // 1,000 reads against a capacity of 100 leave a debt of 900. At 10 per second it is repaid
        // after 90 s, and one more token takes 100 ms.
        assert_eq!(spent.for_ms, 90_100);
        assert!(get(1, 90_099).is_err());
        assert_eq!(get(1, 90_100), Ok(()));
    }

    #[test]
    fn one_limit_that_is_spent_charges_no_other() {
        let mut shares = Shares::default();
        let other = ShareId(2);
        let both = |count| [(other, reads(10), read(count)), (TABLE, reads(1), read(count))];
        assert_eq!(shares.admit(&both(10), 0), Ok(()));
        for _ in 0..100 {
            let (place, _) = shares.admit(&both(1), 0).expect_err("spent");
            assert_eq!(place, 1);
        }
        assert_eq!(shares.admit(&both(90)[..1], 0), Ok(()));
        assert!(shares.admit(&both(1)[..1], 0).is_err());
        // Writes are limited separately from reads.
        let write = Usage { writes: 1, ..Usage::default() };
        assert_eq!(shares.admit(&[(TABLE, reads(1), write)], 0), Ok(()));
    }

    #[test]
    fn limits_are_written_as_people_do() {
        let read = |json: &str| serde_json::from_str::<Limits>(json);
        let both = Limits { bytes_per_second: Some(1 << 20), ..reads(100) };
        for written in [
            r#"{"reads_per_second": 100, "bytes_per_second": "1MiB"}"#,
            r#"{"reads_per_second": "100", "bytes_per_second": 1048576, "writes_per_second": null}"#,
            r#""bytes_per_second=1MiB, reads_per_second=100""#,
        ] {
            assert_eq!(read(written).expect(written), both, "{written}");
        }
        assert_eq!(read("\"none\"").expect("none"), Limits::default());
        let shown = serde_json::to_string(&both).expect("JSON");
        assert_eq!(read(&shown).expect("the same"), both);
        for wrong in [r#"{"reads": 1}"#, r#"{"reads_per_second": 0}"#, "3", "\"100\""] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
        assert!(both.are_within(&reads(100)) && !reads(100).are_within(&both));
    }

    #[test]
    fn buckets_are_bounded() {
        let mut shares = Shares::default();
        assert_eq!(shares.admit(&[(TABLE, reads(10), read(50))], 0), Ok(()));
        for id in 2..MAX_BUCKETS as u64 + 10 {
            shares.hear(&[(ShareId(id), read(1))], 0);
        }
        assert_eq!(shares.0.len(), MAX_BUCKETS);
        assert!(shares.0.contains_key(&TABLE), "the emptiest stays");
    }
}
