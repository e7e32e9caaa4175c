//! Tests adding a secondary index while clients write and the node that backfills it is killed.

use std::collections::BTreeSet;

use super::*;

const ITEM_COUNT: usize = 150;
const TABLE_PATH: &str = "/v1/tables/locks";

fn set_colour(node: &HttpClient, number: usize, colour: &str) {
    let path = format!("{}?timeout_ms=30000", item_url("locks", format!("i{number}")));
    let value = json!({"colour": colour}).to_string();
    let json = put_with_header(&path, &value, "content-type", "application/json");
    node.send(json).assert_status(204);
}

/// Collects items from a cursor onward, until a page is empty or has no next cursor.
fn collect_pages(node: &HttpClient, path: &str, start_cursor: &str) -> Result<Vec<Value>, String> {
    let (mut all_items, mut cursor) = (Vec::new(), start_cursor.to_owned());
    loop {
        let page = node.get(&format!("{path}&cursor={cursor}")).json_body();
        let items = page["items"].as_array().ok_or(page.to_string())?;
        all_items.extend(items.clone());
        match page["cursor"].as_str().filter(|_| !items.is_empty()) {
            Some(next) => cursor = next.to_owned(),
            None => return Ok(all_items),
        }
    }
}

#[test]
fn index_and_history_are_complete_after_node_failures() {
    let cluster = start_replicated_cluster();
    let run = |arguments: &[&str]| {
        cluster.nodes[1].cli(&[&["table", "set", "locks"], arguments].concat()).assert_exit_code(0);
    };
    run(&["--history", "1h"]);
    let history = format!("{TABLE_PATH}/changes?every=true&limit=100");
    let initial_page = cluster.client(1).get(&history).assert_status(200).json_body();
    (0..ITEM_COUNT).for_each(|number| set_colour(cluster.client(number % 3), number, "red"));
    run(&["--indexes", "by_colour=/colour"]);
    // Kill each node in turn, so that the one running the backfill is hit.
    for dead_node in 0..3 {
        cluster.nodes[dead_node].kill9();
        let updated_items = (dead_node..ITEM_COUNT).step_by(6);
        updated_items
            .for_each(|number| set_colour(cluster.client((dead_node + 1) % 3), number, "blue"));
        cluster.restart(dead_node);
        assert!(cluster.wait_healthy());
    }
    for (colour, is_blue) in [("red", false), ("blue", true)] {
        let path = format!("{TABLE_PATH}/indexes/by_colour/%22{colour}%22?keys_only=true&limit=16");
        let numbers = (0..ITEM_COUNT).filter(|number| (number % 6 < 3) == is_blue);
        let expected: BTreeSet<String> = numbers.map(|number| format!("i{number}")).collect();
        eventually("the index has all items", || {
            let entries = collect_pages(cluster.client(0), &path, "")?;
            let keys = entries.iter().filter_map(|item| item["partition_key"].as_str());
            keys.eq(&expected).then_some(()).ok_or(format!("{entries:?}"))
        });
    }
    let cursor = initial_page["cursor"].as_str().expect("a cursor");
    let changes =
        eventually("the history is read", || collect_pages(cluster.client(2), &history, cursor));
    let from_red = changes.iter().filter(|change| change["old"]["value"]["colour"] == "red");
    assert_eq!((changes.len(), from_red.count()), (ITEM_COUNT + ITEM_COUNT / 2, ITEM_COUNT / 2));
}
