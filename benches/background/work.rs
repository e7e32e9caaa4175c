//! The kinds of background work that the benchmark measures, with the config and progress metric
//! for each.

use clap::ValueEnum;

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Work {
    /// Merkle tree rebuilding, which runs every ten anti-entropy intervals
    Trees,
    /// Hinted handoff to a node that was down
    Hints,
    /// Merkle tree building on a restarted node that missed no writes
    Return,
    /// Rebuilding a node that lost its disk
    Filling,
    /// Tombstone garbage collection
    Reaping,
    /// Removal of expired items
    Expiring,
    /// Rebalancing after a fourth node joins
    Join,
    /// Continuous full backups by another local process
    Backup,
    /// Continuous table restores by another local process
    Restore,
    /// A client that sends ten times its table's rate limit to one node
    Greedy,
    /// A client that sends ten times its table's rate limit across all nodes
    GreedyEverywhere,
}

impl Work {
    /// Returns the metric that counts this work's progress when summed over all nodes.
    pub fn metric(self) -> &'static str {
        match self {
            Work::Trees | Work::Return => "kinfold_partitions_derived_total",
            Work::Hints => "kinfold_hints_delivered_total",
            Work::Filling | Work::Join => "kinfold_exchange_rows_total{direction=\"received\"}",
            Work::Reaping => "kinfold_tombstones_reaped_total",
            Work::Expiring => "kinfold_expired_items_removed_total",
            Work::Backup => "kinfold_requests_total{kind=\"copies\",status=\"200\",code=\"\"}",
            Work::Restore => "kinfold_requests_total{kind=\"copies\",status=\"204\",code=\"\"}",
            Work::Greedy | Work::GreedyEverywhere => {
                "kinfold_requests_total{kind=\"put\",status=\"429\",code=\"throttled\"}"
            }
        }
    }

    /// Returns the factor applied to `--seconds`. Tombstone GC checks each tombstone three times,
    /// ten seconds apart, before purging it, and the measurement must cover all of that.
    pub fn stretch(self) -> u64 {
        match self {
            Work::Reaping => 8,
            _ => 1,
        }
    }

    /// Returns the number of items to load. For tombstone GC it is capped, so that a full scan
    /// takes less than the ten-second interval.
    pub fn keys(self, asked: u64) -> u64 {
        match self {
            Work::Reaping => asked.min(50_000),
            _ => asked,
        }
    }

    /// Returns true if the work is caused by a client exceeding its rate limit.
    pub fn is_greedy(self) -> bool {
        matches!(self, Work::Greedy | Work::GreedyEverywhere)
    }

    pub fn unit(self) -> &'static str {
        match self {
            Work::Trees | Work::Return => "partitions",
            Work::Hints => "hints",
            Work::Filling | Work::Join => "rows",
            Work::Reaping => "deletions",
            Work::Expiring => "items",
            Work::Backup => "pages",
            Work::Restore => "parcels",
            Work::Greedy | Work::GreedyEverywhere => "refusals",
        }
    }

    /// Returns cluster settings that make this work occur within a minute and keep other work from
    /// interfering.
    pub fn config(self) -> &'static str {
        match self {
            Work::Trees => "exchange_interval = \"6s\"\n",
            Work::Expiring => "exchange_interval = \"1s\"\n",
            Work::Reaping => "exchange_interval = \"10s\"\nreap_after = \"10s\"\n",
            Work::Hints
            | Work::Return
            | Work::Filling
            | Work::Join
            | Work::Backup
            | Work::Restore
            | Work::Greedy
            | Work::GreedyEverywhere => "exchange_interval = \"10m\"\n",
        }
    }
}
