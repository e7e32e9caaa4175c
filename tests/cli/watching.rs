//! Checks that the exported metrics, alert rules, Grafana dashboard and monitoring docs are
//! consistent.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::{cluster, run};
use crate::common::{Expect, item};

/// Metrics that the test cluster does not export, because they require backups, authentication or
/// TLS.
const ELSEWHERE: [&str; 5] = [
    "kinfold_backup_finished_seconds",
    "kinfold_certificate_days_left",
    "kinfold_insufficient_keys",
    "kinfold_plain_connections",
    "kinfold_unproven_peers",
];

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Extracts the metric names in a text, without Prometheus suffixes such as `_total`.
fn named(text: &str) -> BTreeSet<String> {
    let is_word = |byte: char| byte.is_ascii_alphanumeric() || byte == '_';
    let words = text.split(|byte| !is_word(byte));
    let words = words.filter(|word| word.starts_with("kinfold_") || word.starts_with("process_"));
    let plain = words.map(|word| {
        let ends = ["_total", "_bucket", "_sum", "_count"];
        ends.iter().find_map(|end| word.strip_suffix(end)).unwrap_or(word)
    });
    plain.map(str::to_owned).collect()
}

#[test]
fn what_is_watched_is_there_and_explained() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    run(&cluster, 0, &["put", "raw", "watched", "1"]).code(0);
    node.http().get(&item("raw", "watched")).is(200);
    node.http().get("/v1/tables/feed/changes").is(200);
    let text = node.http().get("/metrics").is(200).text();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let shown: BTreeSet<String> =
        types.filter_map(|line| line.split(' ').next().map(str::to_owned)).collect();
    for file in [
        "deploy/prometheus/kinfold.rules.yml",
        "deploy/prometheus/kinfold-backup.rules.yml",
        "deploy/grafana/kinfold.json",
    ] {
        let asked = named(&read(file));
        let missing = asked.iter().filter(|name| !shown.contains(*name));
        let missing: Vec<&String> =
            missing.filter(|name| !ELSEWHERE.contains(&name.as_str())).collect();
        assert!(!asked.is_empty() && missing.is_empty(), "{file}: {missing:?}");
    }
    let page = read("docs/monitoring.md");
    let explained = named(&page);
    let silent: Vec<&String> = shown.difference(&explained).collect();
    assert!(silent.is_empty(), "docs/monitoring.md lacks {silent:?}");
    for file in ["kinfold.rules.yml", "kinfold-backup.rules.yml"] {
        for line in read(&format!("deploy/prometheus/{file}")).lines() {
            if let Some((_, alert)) = line.split_once("alert: ") {
                assert!(page.contains(&format!("`{alert}`")), "the page lacks {alert}");
            }
        }
    }
    for line in [
        "kinfold_ready 1",
        "kinfold_table_items_total{table=\"raw\",action=\"write\"}",
        "kinfold_changes_behind_seconds{table=\"feed\"} 0",
    ] {
        assert!(text.contains(line), "{line} is not in {text}");
    }
}
