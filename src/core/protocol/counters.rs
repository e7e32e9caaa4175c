//! The state machine's counters and gauges, and their names in `/metrics`. They never affect
//! protocol decisions.

/// The Prometheus type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetricKind {
    /// A monotonically increasing total.
    Counter,
    /// A current value that can rise and fall.
    Gauge,
}

/// One sample of the `/metrics` output.
#[derive(Clone, Copy, Debug)]
pub struct MetricSample {
    pub kind: MetricKind,
    pub name: &'static str,
    pub help: &'static str,
    /// Label name and value. Samples of the same metric are adjacent.
    pub label: Option<(&'static str, &'static str)>,
    pub value: u64,
}

macro_rules! counters {
    (
        Shown {
            $(
                $kind:ident $field:ident, $name:literal $({ $label:literal: $which:literal })?,
                $help:literal;
            )*
        }
        Hidden { $($(#[$about:meta])* $hidden:ident,)* }
    ) => {
        /// The state machine's counters and gauges since process start.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub struct Counters {
            $(#[doc = $help] pub $field: u64,)*
            $($(#[$about])* pub $hidden: u64,)*
        }

        impl Counters {
            /// Returns the samples to export in `/metrics`.
            pub fn measures(&self) -> Vec<MetricSample> {
                vec![$(MetricSample {
                    kind: MetricKind::$kind,
                    name: $name,
                    help: $help,
                    label: None$(.or(Some(($label, $which))))?,
                    value: self.$field,
                },)*]
            }
        }
    };
}

counters! {
    Shown {
        Counter quorum_met, "kinfold_quorums" { "outcome": "met" },
            "Quorums asked for, by outcome";
        Counter quorum_unmet, "kinfold_quorums" { "outcome": "unmet" },
            "Quorums asked for, by outcome";
        Counter read_merges, "kinfold_folds" { "for": "read" },
            "Folds asked for, by what for";
        Counter write_merges, "kinfold_folds" { "for": "write" },
            "Folds asked for, by what for";
        Counter failed_merges, "kinfold_fold_failures",
            "Folds that a module, its absence or a full queue made fail";
        Counter cas_conflicts, "kinfold_swap_conflicts",
            "Folds and operations made again because their item changed meanwhile";
        Counter forwarded, "kinfold_forwarded",
            "Requests handed to a coordinator";
        Counter hedged, "kinfold_hedges",
            "Requests that found a replica slow";
        Counter read_repairs, "kinfold_read_repairs",
            "Replicas that were sent the join after a read";
        Counter hints_stored, "kinfold_hints_stored",
            "Writes held here for a primary";
        Counter hints_delivered, "kinfold_hints_delivered",
            "Held writes that their primary has stored";
        Gauge hints_waiting_s, "kinfold_hints_waiting_seconds",
            "For how long this node has held writes for others without a break";
        Gauge anti_entropy_age_s, "kinfold_exchange_age_seconds",
            "How long ago this node last compared partitions with another owner";
        Gauge hints_held, "kinfold_hints_held",
            "Writes held now, about";
        Counter store_failures, "kinfold_store_failures",
            "Store requests that failed";
        Counter roots_compared, "kinfold_exchange_roots",
            "Partitions compared with another owner's";
        Counter trees_differing, "kinfold_exchange_differing",
            "Of those, partitions that differed";
        Counter rows_received, "kinfold_exchange_rows" { "direction": "received" },
            "Rows that exchange, transfers and strays brought here or took from here";
        Counter rows_sent, "kinfold_exchange_rows" { "direction": "given" },
            "Rows that exchange, transfers and strays brought here or took from here";
        Counter sessions_failed, "kinfold_exchange_failures",
            "Exchanges with a peer that did not end well, and are made again";
        Counter partitions_scrubbed, "kinfold_partitions_derived",
            "Partitions whose rows were read whole to check them";
        Counter trees_corrected, "kinfold_trees_corrected",
            "Of those, partitions whose rows were not as the writes had left them";
        Counter rows_unrecoverable, "kinfold_rows_given_up",
            "Damaged rows that no other owner had either, forgotten";
        Counter misplaced_rows_moved, "kinfold_strays_moved",
            "Rows handed over to their owners and forgotten here";
        Counter tombstones_purged, "kinfold_tombstones_reaped",
            "Deletions forgotten, since nothing can contradict them any more";
        Counter expired_removed, "kinfold_expired_items_removed",
            "Expired items that this node had removed by their owners";
        Gauge expiry_backlog, "kinfold_expired_items_waiting",
            "Expired items that nobody sees any more and this node is to remove";
        Gauge expiry_lag_s, "kinfold_expired_items_behind_seconds",
            "How long ago the first of the waiting items expired";
        Gauge groups_without_leader, "kinfold_groups_without_leader",
            "Partitions of strict tables that this node holds and nobody can use";
        Counter strict_rows_differing, "kinfold_strict_rows_differing",
            "Rows of strict tables that another node was found to have differently, or not at all";
        Gauge requests_in_flight, "kinfold_coordinated_in_flight",
            "Requests that this node coordinates now";
    }
    Hidden {
        /// When this node last compared Merkle roots with a peer, on the monotonic clock.
        last_compared_ms,
        sessions_started,
        /// Approximate bytes transferred by the anti-entropy sessions that this node initiated.
        anti_entropy_bytes,
    }
}
