//! Tests the history of a `json` item through an upgrade from 0.7, and a downgrade.

use serde_json::{Value, json};

use super::release::Release;
use super::rolling::restart_with_release;
use crate::common::http::with_header;
use crate::common::{Cluster, ClusterConfig, Reply, Request, ResponseExt, item_url};

/// The number of notes that a test saves. Each has 500 characters.
const NOTES: usize = 40;

fn path() -> String {
    format!("{}?r=all", item_url("tickets", "a"))
}

fn read(cluster: &Cluster) -> Reply {
    cluster.client(0).get(&path()).assert_status(200)
}

/// Saves the version of `read` with one changed field.
fn save(cluster: &Cluster, node: usize, read: &Reply, field: &str, value: Value) -> Reply {
    let mut document = read.json_body();
    document[field] = value;
    let put = Request::put(format!("{}?w=all", item_url("tickets", "a")), document.to_string());
    cluster.client(node).send(with_header(put, "kinfold-context", &read.context_token()))
}

fn save_note(cluster: &Cluster, node: usize, number: usize) {
    save(cluster, node, &read(cluster), "note", json!(format!("{number:0500}"))).assert_status(204);
}

fn state_bytes(cluster: &Cluster) -> usize {
    cluster.client(0).get(&format!("{}&states=true", path())).assert_status(200).text().len()
}

#[test]
fn history_becomes_compact_once_all_nodes_are_upgraded_and_stays_readable() {
    let Some(old) = Release::earlier("0.7") else { return };
    let (new, tables) = (Release::under_test(), "[tables.tickets]\nreconciler = \"json\"\n");
    let cluster = old.start_cluster(ClusterConfig::from_toml(tables));
    let url = format!("{}?w=all", item_url("tickets", "a"));
    cluster.client(0).put(&url, r#"{"note":"the first note"}"#).assert_status(204);
    let first = read(&cluster);
    (0..NOTES).for_each(|number| save_note(&cluster, 0, number));

    // A node of 0.7 restores the versions before a write of the new release.
    restart_with_release(&cluster, 0, &new);
    save_note(&cluster, 0, NOTES);
    save(&cluster, 1, &first, "mixed", json!(true)).assert_status(204);
    assert!(state_bytes(&cluster) > NOTES * 500);

    [1, 2].into_iter().for_each(|node| restart_with_release(&cluster, node, &new));
    save_note(&cluster, 1, NOTES + 1);
    assert!(state_bytes(&cluster) < NOTES * 100);
    save(&cluster, 2, &first, "upgraded", json!(true)).assert_status(204);

    (0..3).for_each(|node| restart_with_release(&cluster, node, &old));
    let (current, note) = (read(&cluster), format!("{:0500}", NOTES + 1));
    assert_eq!(current.json_body(), json!({"mixed": true, "note": note, "upgraded": true}));
    save(&cluster, 0, &first, "lost", json!(true)).assert_status(409);
    save(&cluster, 0, &current, "a", json!(1)).assert_status(204);
    save(&cluster, 1, &current, "b", json!(2)).assert_status(204);
    let expected = json!({"a": 1, "b": 2, "mixed": true, "note": note, "upgraded": true});
    assert_eq!(read(&cluster).json_body(), expected);
}
