//! Tests quorum scans of one partition with scripted replica responses: merging, truncation,
//! failures and invalid responses.

use kinfold_causality::id::TableId;
use kinfold_causality::samples;

use super::*;

const LOCAL_NODE: NodeId = NodeId(1);

fn key(name: &str) -> ItemKey {
    ItemKey::new(TableId(7), name.as_bytes(), None)
}

fn scan_response(names: &[&str], is_last_page: bool) -> ScanResponse {
    let set = samples::peer_delta(1, "theirs");
    let rows = names.iter().map(|name| ScanRow {
        key: key(name),
        state_hash: set.hash(),
        set: Some(set.clone()),
        visible_until_us: None,
    });
    ScanResponse { rows: rows.collect(), done: is_last_page }
}

/// Creates a scan of a partition whose primaries are the first three of five nodes.
fn new_scan(read_quorum: usize, strict_quorum: bool, down_nodes: &[u64]) -> QuorumRangeRead {
    let preference_list: Vec<NodeId> = (1..=5).map(NodeId).collect();
    QuorumRangeRead::new(&preference_list, 3, read_quorum, strict_quorum, LOCAL_NODE, |node| {
        !down_nodes.contains(&node.0)
    })
}

fn nodes(numbers: &[u64]) -> Vec<NodeId> {
    numbers.iter().map(|number| NodeId(*number)).collect()
}

fn next_targets(scan: &mut QuorumRangeRead) -> Vec<NodeId> {
    scan.next_requests().into_iter().map(|(node, _)| node).collect()
}

fn respond(scan: &mut QuorumRangeRead, node: u64, names: &[&str], is_last_page: bool) {
    scan.on_rows(NodeId(node), &KeyRange::default(), false, scan_response(names, is_last_page));
}

/// Returns the keys of the merged items and the last key that the scan covered.
fn merged_keys(scan: QuorumRangeRead) -> (Vec<String>, Option<String>) {
    let key_to_string = |key: &ItemKey| String::from_utf8(key.parts().1).expect("text");
    let merged_page = scan.join(false);
    let names = merged_page.rows.iter().map(|row| key_to_string(&row.key)).collect();
    (names, merged_page.last_key.as_ref().map(key_to_string))
}

#[test]
fn result_is_truncated_at_smallest_last_key() {
    let mut scan = new_scan(2, false, &[]);
    assert_eq!(next_targets(&mut scan), nodes(&[1, 2]));
    respond(&mut scan, 1, &["a", "c"], false);
    assert_eq!(scan.quorum_status(), QuorumStatus::Waiting);
    respond(&mut scan, 2, &["a", "b", "d"], false);
    assert_eq!(scan.quorum_status(), QuorumStatus::Met);
    // The state hashes differ, so full rows are fetched from both replicas.
    assert!(scan.refetch_mismatches());
    assert_eq!(scan.next_requests(), [(NodeId(2), false)]);
    respond(&mut scan, 2, &["a", "b", "d"], false);
    assert_eq!(scan.quorum_status(), QuorumStatus::Met);
    assert!(!scan.refetch_mismatches());
    let (names, last_key) = merged_keys(scan);
    assert_eq!(names, ["a", "b", "c"]);
    assert_eq!(last_key.as_deref(), Some("c"));
}

#[test]
fn matching_hashes_avoid_second_full_read() {
    for (names, is_last_page, expect_mismatch) in [
        (&["a", "b"][..], true, false),
        (&["a", "b"], false, false),
        (&["a"], false, false),
        (&["a"], true, true),
        (&["a", "c"], true, true),
        (&["a", "b", "c"], true, true),
    ] {
        let mut scan = new_scan(2, false, &[]);
        assert_eq!(scan.next_requests(), [(LOCAL_NODE, false), (NodeId(2), true)]);
        respond(&mut scan, 1, &["a", "b"], true);
        respond(&mut scan, 2, names, is_last_page);
        assert_eq!(scan.refetch_mismatches(), expect_mismatch, "{names:?}");
    }
}

#[test]
fn hash_only_scan_fetches_rows_only_on_mismatch() {
    let hash_requests = [(LOCAL_NODE, true), (NodeId(2), true)];
    let mut scan = new_scan(2, false, &[]).hashes_only();
    assert_eq!(scan.next_requests(), hash_requests);
    respond(&mut scan, 1, &["a", "b"], true);
    respond(&mut scan, 2, &["a", "b"], true);
    assert!(!scan.refetch_mismatches());
    assert_eq!(merged_keys(scan).0, ["a", "b"]);

    let mut scan = self::new_scan(2, false, &[]).hashes_only();
    assert_eq!(scan.next_requests(), hash_requests);
    respond(&mut scan, 1, &["a"], true);
    respond(&mut scan, 2, &["a", "b"], true);
    assert!(scan.refetch_mismatches());
    assert_eq!(scan.next_requests(), [(LOCAL_NODE, false), (NodeId(2), false)]);
    respond(&mut scan, 1, &["a"], true);
    respond(&mut scan, 2, &["a", "b"], true);
    assert!(!scan.refetch_mismatches());
    assert_eq!(merged_keys(scan).0, ["a", "b"]);

    // A fallback node holds an item that the primaries do not have.
    let mut scan = self::new_scan(2, false, &[3]).hashes_only();
    assert_eq!(scan.next_requests().len(), 3);
    respond(&mut scan, 1, &["a"], true);
    respond(&mut scan, 2, &["a"], true);
    respond(&mut scan, 4, &["b"], true);
    assert!(scan.refetch_mismatches());
}

#[test]
fn full_read_moves_to_another_replica_after_failure() {
    let mut scan = new_scan(2, false, &[]);
    scan.next_requests();
    respond(&mut scan, 2, &["a"], true);
    scan.on_failure(LOCAL_NODE);
    assert_eq!(scan.next_requests(), [(NodeId(3), false)]);
    let mut scan = self::new_scan(1, false, &[]);
    scan.next_requests();
    scan.on_hedge();
    assert_eq!(scan.next_requests(), [(NodeId(2), true)]);
    respond(&mut scan, 2, &["a"], true);
    assert!(scan.refetch_mismatches());
    assert_eq!(scan.next_requests(), [(NodeId(2), false)]);
}

#[test]
fn exhausted_replica_does_not_truncate_result() {
    let mut scan = new_scan(2, false, &[]);
    scan.next_requests();
    respond(&mut scan, 1, &[], true);
    respond(&mut scan, 2, &["a", "b"], false);
    assert!(scan.refetch_mismatches());
    scan.next_requests();
    respond(&mut scan, 2, &["a", "b"], false);
    assert_eq!(merged_keys(scan), (vec!["a".into(), "b".into()], Some("b".into())));
}

#[test]
fn failed_replica_is_replaced_until_quorum_is_unreachable() {
    let mut scan = new_scan(2, true, &[]);
    scan.next_requests();
    scan.on_failure(NodeId(2));
    assert_eq!(next_targets(&mut scan), nodes(&[3]));
    respond(&mut scan, 1, &["a"], true);
    scan.on_failure(NodeId(3));
    assert_eq!(next_targets(&mut scan), nodes(&[]));
    assert_eq!(scan.quorum_status(), QuorumStatus::Unmet(1));
}

#[test]
fn fallback_rows_are_merged_but_do_not_count_toward_quorum() {
    let mut scan = new_scan(2, false, &[3]);
    assert_eq!(next_targets(&mut scan), nodes(&[1, 2, 4]));
    respond(&mut scan, 4, &["b"], true);
    respond(&mut scan, 1, &["a"], true);
    assert_eq!(scan.quorum_status(), QuorumStatus::Waiting);
    respond(&mut scan, 2, &["a"], true);
    assert_eq!(scan.quorum_status(), QuorumStatus::Met);
    assert_eq!(merged_keys(scan).0, ["a", "b"]);
    // With two of three primaries down, the scan cannot know which items are missing.
    let mut scan = self::new_scan(2, false, &[2, 3]);
    assert_eq!(next_targets(&mut scan), nodes(&[1, 2, 4, 5]));
    respond(&mut scan, 1, &["a"], true);
    respond(&mut scan, 4, &["a"], true);
    respond(&mut scan, 5, &["a"], true);
    scan.on_failure(NodeId(2));
    assert_eq!(next_targets(&mut scan), nodes(&[3]));
    scan.on_failure(NodeId(3));
    assert_eq!(scan.quorum_status(), QuorumStatus::Unmet(1));
}

#[test]
fn slow_primary_triggers_hedged_request() {
    let mut scan = new_scan(1, false, &[2]);
    assert_eq!(next_targets(&mut scan), nodes(&[1, 4]));
    respond(&mut scan, 1, &["a"], true);
    assert_eq!(scan.quorum_status(), QuorumStatus::Waiting);
    scan.on_hedge();
    assert_eq!(scan.quorum_status(), QuorumStatus::Met);
    let mut scan = self::new_scan(1, false, &[]);
    assert_eq!(next_targets(&mut scan), nodes(&[1]));
    scan.on_hedge();
    assert_eq!(next_targets(&mut scan), nodes(&[2]));
    respond(&mut scan, 2, &["a"], true);
    assert_eq!(scan.quorum_status(), QuorumStatus::Met);
}

#[test]
fn response_without_forward_progress_is_rejected() {
    let range = KeyRange::after(Some(&key("b")));
    for (names, is_last_page) in [(vec!["a"], true), (vec!["d", "c"], true), (vec![], false)] {
        let mut scan = new_scan(1, true, &[2, 3]);
        scan.next_requests();
        scan.on_rows(LOCAL_NODE, &range, false, scan_response(&names, is_last_page));
        assert_eq!(next_targets(&mut scan), nodes(&[2]), "{names:?}");
    }
}
