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
            "Quorum requests, by outcome";
        Counter quorum_unmet, "kinfold_quorums" { "outcome": "unmet" },
            "Quorum requests, by outcome";
        Counter read_merges, "kinfold_folds" { "for": "read" },
            "Merges requested, by purpose";
        Counter write_merges, "kinfold_folds" { "for": "write" },
            "Merges requested, by purpose";
        Counter failed_merges, "kinfold_fold_failures",
            "Merges that failed because of a module error, a missing module or a full queue";
        Counter cas_conflicts, "kinfold_swap_conflicts",
            "Merges and operations retried because their item changed concurrently";
        Counter forwarded, "kinfold_forwarded",
            "Requests forwarded to a coordinator";
        Counter hedged, "kinfold_hedges",
            "Requests that found a replica slow";
        Counter read_repairs, "kinfold_read_repairs",
            "Read repairs sent to replicas";
        Counter hints_stored, "kinfold_hints_stored",
            "Hints stored on this node for a primary";
        Counter hints_delivered, "kinfold_hints_delivered",
            "Hints delivered to their primary";
        Gauge hints_waiting_s, "kinfold_hints_waiting_seconds",
            "How long this node has continuously held hints";
        Gauge anti_entropy_age_s, "kinfold_exchange_age_seconds",
            "Time since this node's last anti-entropy exchange";
        Gauge hints_held, "kinfold_hints_held",
            "Approximate number of hints currently stored";
        Counter store_failures, "kinfold_store_failures",
            "Store requests that failed";
        Counter roots_compared, "kinfold_exchange_roots",
            "Partitions compared by anti-entropy";
        Counter trees_differing, "kinfold_exchange_differing",
            "Partitions in which anti-entropy found differences";
        Counter leaves_compared, "kinfold_exchange_compared_rows",
            "Rows that anti-entropy read to find the differences within Merkle buckets";
        Counter rows_received, "kinfold_exchange_rows" { "direction": "received" },
            "Rows sent or received by anti-entropy, transfers and handoff of misplaced rows";
        Counter rows_sent, "kinfold_exchange_rows" { "direction": "given" },
            "Rows sent or received by anti-entropy, transfers and handoff of misplaced rows";
        Counter sessions_failed, "kinfold_exchange_failures",
            "Anti-entropy exchanges that failed and will be retried";
        Gauge failing_repairs, "kinfold_exchange_failing_partitions",
            "Partitions whose last three anti-entropy exchanges with a live peer failed";
        Counter partitions_scrubbed, "kinfold_partitions_derived",
            "Partitions whose Merkle trees were loaded: at startup, and after each scrub";
        Counter trees_corrected, "kinfold_trees_corrected",
            "Partitions whose rows failed verification";
        Gauge partitions_without_trees, "kinfold_partitions_without_trees",
            "Partitions that anti-entropy cannot compare until their Merkle trees are loaded";
        Counter rows_scrubbed, "kinfold_scrubbed_rows",
            "Rows of eventual tables that the scrub has verified";
        Counter scrub_passes, "kinfold_scrub_passes",
            "Completed scrubs of all rows of eventual tables";
        Counter rows_unrecoverable, "kinfold_rows_given_up",
            "Corrupt rows deleted because no other replica had them";
        Gauge has_data_loss, "kinfold_data_loss",
            "1 from when this node loses the last copy of some data until an operator acknowledges it";
        Gauge has_possible_data_loss, "kinfold_data_loss_possible",
            "Like kinfold_data_loss, if only as many replicas were lost as a write needs";
        Gauge disk_health, "kinfold_disk_health",
            "0 if the disk is fine, 1 if it is full, and 2 if it has read errors";
        Counter misplaced_rows_moved, "kinfold_strays_moved",
            "Misplaced rows handed off to their primaries and deleted locally";
        Counter tombstones_purged, "kinfold_tombstones_reaped",
            "Tombstones purged";
        Counter expired_removed, "kinfold_expired_items_removed",
            "Expired items purged at this node's request";
        Gauge expiry_backlog, "kinfold_expired_items_waiting",
            "Expired items waiting to be purged by this node";
        Gauge expiry_lag_s, "kinfold_expired_items_behind_seconds",
            "Time since the oldest unpurged item expired";
        Gauge groups_without_leader, "kinfold_groups_without_leader",
            "Unavailable partitions of strict tables on this node";
        Counter strict_reads, "kinfold_strict_requests" { "kind": "read" },
            "Requests to Raft groups that originated on this node, by kind";
        Counter strict_writes, "kinfold_strict_requests" { "kind": "write" },
            "Requests to Raft groups that originated on this node, by kind";
        Counter strict_transactions, "kinfold_strict_requests" { "kind": "transaction" },
            "Requests to Raft groups that originated on this node, by kind";
        Counter strict_quorum_failures, "kinfold_strict_rejections" { "reason": "quorum_unmet" },
            "Requests to Raft groups that were rejected or timed out, by reason";
        Counter strict_conflicts, "kinfold_strict_rejections" { "reason": "busy" },
            "Requests to Raft groups that were rejected or timed out, by reason";
        Counter strict_other_rejections, "kinfold_strict_rejections" { "reason": "other" },
            "Requests to Raft groups that were rejected or timed out, by reason";
        Counter strict_rows_differing, "kinfold_strict_rows_differing",
            "Rows of strict tables that differed or were missing on another replica";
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
