//! Tests adding a secondary index while clients write and the node that backfills it is killed.

use std::collections::BTreeSet;

use super::*;

const ITEMS: usize = 150;
const TABLE: &str = "/v1/tables/locks";

fn paint(node: &Http, number: usize, colour: &str) {
    let path = format!("{}?timeout_ms=30000", item("locks", format!("i{number}")));
    let value = json!({"colour": colour}).to_string();
    let json = put(&path, &value, "content-type", "application/json");
    node.send(json).is(204);
}

/// Collects items from a cursor onward, until a page is empty or has no next cursor.
fn pages(node: &Http, path: &str, first: &str) -> Result<Vec<Value>, String> {
    let (mut all, mut cursor) = (Vec::new(), first.to_owned());
    loop {
        let page = node.get(&format!("{path}&cursor={cursor}")).document();
        let items = page["items"].as_array().ok_or(page.to_string())?;
        all.extend(items.clone());
        match page["cursor"].as_str().filter(|_| !items.is_empty()) {
            Some(next) => cursor = next.to_owned(),
            None => return Ok(all),
        }
    }
}

#[test]
fn an_index_and_a_history_miss_nothing_when_a_node_dies() {
    let cluster = with_copies();
    let run = |arguments: &[&str]| {
        let mut command = std::process::Command::new(KINFOLD);
        command.args(["table", "set", "locks"]).args(arguments);
        let output = command.env("KINFOLD_ENDPOINT", cluster.nodes[1].endpoint()).output();
        let output = output.expect("it runs");
        assert!(output.status.success(), "{output:?}");
    };
    run(&["--history", "1h"]);
    let history = format!("{TABLE}/changes?every=true&limit=100");
    let begun = cluster.at(1).get(&history).is(200).document();
    (0..ITEMS).for_each(|number| paint(cluster.at(number % 3), number, "red"));
    run(&["--indexes", "by_colour=/colour"]);
    // Kill each node in turn, so that the one running the backfill is hit.
    for dead in 0..3 {
        cluster.nodes[dead].kill9();
        let repainted = (dead..ITEMS).step_by(6);
        repainted.for_each(|number| paint(cluster.at((dead + 1) % 3), number, "blue"));
        cluster.restart(dead);
        assert!(cluster.settle());
    }
    for (colour, is_blue) in [("red", false), ("blue", true)] {
        let path = format!("{TABLE}/indexes/by_colour/%22{colour}%22?keys_only=true&limit=16");
        let numbers = (0..ITEMS).filter(|number| (number % 6 < 3) == is_blue);
        let wanted: BTreeSet<String> = numbers.map(|number| format!("i{number}")).collect();
        eventually("the index has all items", || {
            let found = pages(cluster.at(0), &path, "")?;
            let keys = found.iter().filter_map(|item| item["partition_key"].as_str());
            keys.eq(&wanted).then_some(()).ok_or(format!("{found:?}"))
        });
    }
    let cursor = begun["cursor"].as_str().expect("a cursor");
    let changes = eventually("the history is read", || pages(cluster.at(2), &history, cursor));
    let from_red = changes.iter().filter(|it| it["old"]["value"]["colour"] == "red");
    assert_eq!((changes.len(), from_red.count()), (ITEMS + ITEMS / 2, ITEMS / 2));
}
