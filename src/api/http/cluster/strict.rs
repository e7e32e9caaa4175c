//! Reports the health of strict tables in `GET /v1/cluster`, as warnings and as structured data.
//!
//! Guarantees: the section is absent if there are no strict tables, and has no warnings while they
//! are healthy.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinfold_node::{DegradedPartitions, StrictTablesStatus};
use kinfold_strict::groups::{Degradation, StoreFault};
use schemars::JsonSchema;
use serde::Serialize;

/// Maximum number of partition ranges listed in a warning. The remaining partitions are only
/// counted.
const MAX_LISTED_RANGES: usize = 8;

/// Each cause of degradation, with its description in warnings.
const DEGRADATIONS: [(Degradation, &str); 4] = [
    (Degradation::Store(StoreFault::DiskFull), "out of disk space"),
    (Degradation::Store(StoreFault::Stalled), "stalled on disk I/O"),
    (Degradation::Store(StoreFault::Failing), "failing to write to disk"),
    (Degradation::Lagging, "lagging"),
];

/// Cluster-wide health of strict tables, if there are any.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct StrictStatus {
    /// Descriptions of current problems; empty when healthy.
    says: Vec<String>,
    unwritable: Lacking,
    under_replicated: Lacking,
}

/// Partitions of strict tables that lack replicas: `missing` nodes are down, `empty` ones are being
/// rebuilt or have lost their data. The other lists name nodes that are up but degraded.
#[derive(Serialize, JsonSchema)]
struct Lacking {
    partitions: Vec<u32>,
    missing: Vec<Arc<str>>,
    empty: Vec<Arc<str>>,
    lagging: Vec<Arc<str>>,
    disk_full: Vec<Arc<str>>,
    stalled: Vec<Arc<str>>,
    failing: Vec<Arc<str>>,
}

fn nodes_degraded_by(degraded: &DegradedPartitions, cause: Degradation) -> BTreeSet<Arc<str>> {
    let nodes = degraded.degraded_nodes.iter().filter(|(_, other)| **other == cause);
    nodes.map(|(node, _)| node.clone()).collect()
}

/// Converts the strict tables' status to JSON.
pub fn status_to_json(view: &StrictTablesStatus) -> StrictStatus {
    let lacking = |degraded: &DegradedPartitions| {
        let nodes = |cause| Vec::from_iter(nodes_degraded_by(degraded, cause));
        Lacking {
            partitions: degraded.partitions.clone(),
            missing: degraded.down_nodes.iter().cloned().collect(),
            empty: degraded.nodes_without_data.iter().cloned().collect(),
            lagging: nodes(Degradation::Lagging),
            disk_full: nodes(Degradation::Store(StoreFault::DiskFull)),
            stalled: nodes(Degradation::Store(StoreFault::Stalled)),
            failing: nodes(Degradation::Store(StoreFault::Failing)),
        }
    };
    StrictStatus {
        says: warnings(view),
        unwritable: lacking(&view.unavailable_partitions),
        under_replicated: lacking(&view.under_replicated_partitions),
    }
}

/// Returns one operator-facing warning per problem.
fn warnings(view: &StrictTablesStatus) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(reason) = &view.not_ready_reason {
        warnings.push(format!("strict tables cannot be used yet: {reason}"));
    }
    let unavailable_partitions = &view.unavailable_partitions;
    if !unavailable_partitions.partitions.is_empty() {
        let data_loss_label = "without their previous replicas";
        let down: Vec<&str> =
            unavailable_partitions.down_nodes.iter().map(|node| &**node).collect();
        // A replica that cannot write may still serve reads, and needs no forced reconfiguration.
        let has_store_faults = !unavailable_partitions.degraded_nodes.is_empty();
        let operations = if has_store_faults { "written" } else { "written or read" };
        let hint = if down.is_empty() || has_store_faults {
            String::new()
        } else {
            format!(
                "; start them or restore the network. Do not recover while they may still be running: \
                 both sides would accept writes. Only if they are stopped and permanently lost: \
                 kinfold cluster recover --lost {}",
                down.join(",")
            )
        };
        warnings.push(format!(
            "strict tables: {} cannot be {operations}{}{hint}",
            format_partitions(&unavailable_partitions.partitions),
            describe_nodes(unavailable_partitions, data_loss_label)
        ));
    }
    let mut under_replicated = view.under_replicated_partitions.clone();
    under_replicated
        .partitions
        .retain(|partition| !unavailable_partitions.partitions.contains(partition));
    if !under_replicated.partitions.is_empty() {
        warnings.push(format!(
            "strict tables: {} {} fewer replicas than configured{}",
            format_partitions(&under_replicated.partitions),
            if under_replicated.partitions.len() == 1 { "has" } else { "have" },
            describe_nodes(&under_replicated, "rebuilding")
        ));
    }
    warnings
}

/// Describes the nodes that are down, empty or degraded, as a suffix for a warning. For example: `: a
/// and b are missing`.
fn describe_nodes(degraded: &DegradedPartitions, no_data_label: &str) -> String {
    let describe = |nodes: &BTreeSet<Arc<str>>, state: &str| {
        let names: Vec<&str> = nodes.iter().map(|node| &**node).collect();
        let (last, first) = names.split_last()?;
        Some(if first.is_empty() {
            format!("{last} is {state}")
        } else {
            format!("{} and {last} are {state}", first.join(", "))
        })
    };
    let down = describe(&degraded.down_nodes, "missing");
    let empty = describe(&degraded.nodes_without_data, no_data_label);
    let others =
        DEGRADATIONS.map(|(cause, state)| describe(&nodes_degraded_by(degraded, cause), state));
    let clauses: Vec<String> = [down, empty].into_iter().chain(others).flatten().collect();
    if clauses.is_empty() { String::new() } else { format!(": {}", clauses.join(", ")) }
}

/// Describes which partitions may have lost writes in a forced reconfiguration.
pub fn recovery_summary(reconfigured_partitions: &[u32]) -> String {
    if reconfigured_partitions.is_empty() {
        "strict tables had not lost a majority; no writes are missing".to_owned()
    } else {
        format!(
            "strict tables are available again; their last writes may be missing in {}",
            format_partitions(reconfigured_partitions)
        )
    }
}

/// Formats sorted partition ids as ranges, such as `partitions 0-3, 7`.
fn format_partitions(ids: &[u32]) -> String {
    let ranges: Vec<&[u32]> = ids.chunk_by(|id, next| id + 1 == *next).collect();
    let listed_ranges = ranges.iter().take(MAX_LISTED_RANGES).map(|range| match range {
        [id] => id.to_string(),
        [first, .., last] => format!("{first}-{last}"),
        [] => String::new(),
    });
    let listed_ranges: Vec<String> = listed_ranges.collect();
    let omitted_count: usize = ranges.iter().skip(MAX_LISTED_RANGES).map(|range| range.len()).sum();
    let noun = if ids.len() == 1 { "partition" } else { "partitions" };
    match omitted_count {
        0 => format!("{noun} {}", listed_ranges.join(", ")),
        omitted_count => format!("{noun} {} and {omitted_count} more", listed_ranges.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn degraded(partitions: &[u32], down: &[&str], empty: &[&str]) -> DegradedPartitions {
        let names = |nodes: &[&str]| nodes.iter().map(|node| Arc::from(*node)).collect();
        DegradedPartitions {
            partitions: partitions.to_vec(),
            down_nodes: names(down),
            nodes_without_data: names(empty),
            ..DegradedPartitions::default()
        }
    }

    #[test]
    fn degraded_replicas_are_named_with_their_cause() {
        let mut view = StrictTablesStatus::default();
        let full_disk = (Arc::from("b"), Degradation::Store(StoreFault::DiskFull));
        view.under_replicated_partitions.partitions = vec![3];
        view.under_replicated_partitions.degraded_nodes =
            [(Arc::from("a"), Degradation::Lagging), full_disk.clone()].into();
        assert!(warnings(&view)[0].ends_with(": b is out of disk space, a is lagging"));
        let section = &json!(status_to_json(&view))["under_replicated"];
        assert_eq!((&section["lagging"], &section["disk_full"]), (&json!(["a"]), &json!(["b"])));
        view.unavailable_partitions = degraded(&[3], &["c"], &[]);
        view.unavailable_partitions.degraded_nodes = [full_disk].into();
        let expected =
            "strict tables: partition 3 cannot be written: c is missing, b is out of disk space";
        assert_eq!(warnings(&view), [expected]);
    }

    #[test]
    fn each_problem_produces_one_warning() {
        let healthy = StrictTablesStatus::default();
        assert_eq!(warnings(&healthy), Vec::<String>::new());
        let mut view = StrictTablesStatus {
            not_ready_reason: None,
            unavailable_partitions: degraded(&[0, 1, 2, 7], &["a", "b"], &[]),
            under_replicated_partitions: degraded(&[0, 1, 2, 7, 9], &["a", "b"], &["c"]),
        };
        let expected = [
            "strict tables: partitions 0-2, 7 cannot be written or read: a and b are missing; start \
             them or restore the network. Do not recover while they may still be running: both \
             sides would accept writes. Only if they are stopped and permanently lost: \
             kinfold cluster recover --lost a,b",
            "strict tables: partition 9 has fewer replicas than configured: a and b are missing, c is \
             rebuilding",
        ];
        assert_eq!(warnings(&view), expected);
        assert_eq!(json!(status_to_json(&view))["under_replicated"]["empty"], json!(["c"]));
        view.unavailable_partitions = DegradedPartitions::default();
        let many: Vec<u32> = (0..20).map(|number| number * 2).collect();
        view.under_replicated_partitions = degraded(&many, &["a"], &[]);
        let expected = "strict tables: partitions 0, 2, 4, 6, 8, 10, 12, 14 and 12 more have fewer \
                    replicas than configured: a is missing";
        assert_eq!(warnings(&view), [expected]);
    }
}
