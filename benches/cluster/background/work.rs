//! The kinds of background work that the benchmark measures, with the config and progress metric
//! for each.

use clap::ValueEnum;

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum BackgroundWork {
    /// Hinted handoff to a node that was down
    Hints,
    /// Merkle tree recovery on a restarted node that missed no writes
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

impl BackgroundWork {
    /// Returns the metric that counts this work's progress when summed over all nodes.
    pub fn metric(self) -> &'static str {
        match self {
            BackgroundWork::Return => "kinfold_partitions_derived_total",
            BackgroundWork::Hints => "kinfold_hints_delivered_total",
            BackgroundWork::Filling | BackgroundWork::Join => {
                "kinfold_exchange_rows_total{direction=\"received\"}"
            }
            BackgroundWork::Reaping => "kinfold_tombstones_reaped_total",
            BackgroundWork::Expiring => "kinfold_expired_items_removed_total",
            BackgroundWork::Backup => {
                "kinfold_requests_total{kind=\"copies\",status=\"200\",code=\"\"}"
            }
            BackgroundWork::Restore => {
                "kinfold_requests_total{kind=\"copies\",status=\"204\",code=\"\"}"
            }
            BackgroundWork::Greedy | BackgroundWork::GreedyEverywhere => {
                "kinfold_requests_total{kind=\"put\",status=\"429\",code=\"throttled\"}"
            }
        }
    }

    /// Returns the factor by which to lengthen the measurement. Tombstone GC needs longer, because
    /// it checks each tombstone three times, ten seconds apart.
    pub fn duration_multiplier(self) -> u64 {
        match self {
            BackgroundWork::Reaping => 8,
            _ => 1,
        }
    }

    /// Returns true if the work is caused by a client exceeding its rate limit.
    pub fn exceeds_rate_limit(self) -> bool {
        matches!(self, BackgroundWork::Greedy | BackgroundWork::GreedyEverywhere)
    }

    pub fn unit(self) -> &'static str {
        match self {
            BackgroundWork::Return => "partitions",
            BackgroundWork::Hints => "hints",
            BackgroundWork::Filling | BackgroundWork::Join => "rows",
            BackgroundWork::Reaping => "deletions",
            BackgroundWork::Expiring => "items",
            BackgroundWork::Backup => "pages",
            BackgroundWork::Restore => "batches",
            BackgroundWork::Greedy | BackgroundWork::GreedyEverywhere => "rejections",
        }
    }

    /// Returns cluster settings that make this work occur within a minute and keep other work from
    /// interfering.
    pub fn config(self) -> &'static str {
        match self {
            BackgroundWork::Reaping => "exchange_interval = \"10m\"\nreap_after = \"10s\"\n",
            BackgroundWork::Hints
            | BackgroundWork::Return
            | BackgroundWork::Expiring
            | BackgroundWork::Filling
            | BackgroundWork::Join
            | BackgroundWork::Backup
            | BackgroundWork::Restore
            | BackgroundWork::Greedy
            | BackgroundWork::GreedyEverywhere => "exchange_interval = \"10m\"\n",
        }
    }
}
