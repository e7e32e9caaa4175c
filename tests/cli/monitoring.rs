//! Checks that the exported metrics, alert rules, Grafana dashboard and monitoring docs are
//! consistent, and tests `kinfold table hot`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::json;

use super::{run_cli, run_ok, shared_cluster};
use crate::common::{ResponseExt, item_url, wait_until};

/// Metrics that the test cluster does not export, because they require backups, authentication,
/// TLS, a second cluster or a failure.
const OPTIONAL_METRICS: [&str; 9] = [
    "kinfold_background_failures",
    "kinfold_backup_finished_seconds",
    "kinfold_certificate_days_left",
    "kinfold_insufficient_keys",
    "kinfold_plain_connections",
    "kinfold_replication_differing_settings",
    "kinfold_replication_failed",
    "kinfold_replication_lag_seconds",
    "kinfold_unproven_peers",
];

fn read_repo_file(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Extracts the metric names in a text, without Prometheus suffixes such as `_total`.
fn metric_names(text: &str) -> BTreeSet<String> {
    let is_word = |byte: char| byte.is_ascii_alphanumeric() || byte == '_';
    let words = text.split(|byte| !is_word(byte));
    let words = words.filter(|word| word.starts_with("kinfold_") || word.starts_with("process_"));
    let base_names = words.map(|word| {
        let suffixes = ["_total", "_bucket", "_sum", "_count"];
        suffixes.iter().find_map(|suffix| word.strip_suffix(suffix)).unwrap_or(word)
    });
    base_names.map(str::to_owned).collect()
}

#[test]
fn referenced_metrics_are_exported_and_documented() {
    let cluster = shared_cluster();
    let node = &cluster.nodes[0];
    run_ok(&cluster, 0, &["put", "raw", "watched", "1"]);
    node.http().get(&item_url("raw", "watched")).assert_status(200);
    node.http().get("/v1/tables/feed/changes").assert_status(200);
    let text = node.http().get_text("/metrics");
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let exported_metrics: BTreeSet<String> =
        types.filter_map(|line| line.split(' ').next().map(str::to_owned)).collect();
    for file in [
        "deploy/prometheus/kinfold.rules.yml",
        "deploy/prometheus/kinfold-backup.rules.yml",
        "deploy/grafana/kinfold.json",
    ] {
        let referenced_metrics = metric_names(&read_repo_file(file));
        let missing_metrics =
            referenced_metrics.iter().filter(|name| !exported_metrics.contains(*name));
        let missing_metrics: Vec<&String> =
            missing_metrics.filter(|name| !OPTIONAL_METRICS.contains(&name.as_str())).collect();
        assert!(
            !referenced_metrics.is_empty() && missing_metrics.is_empty(),
            "{file}: {missing_metrics:?}"
        );
    }
    let page = read_repo_file("docs/reference/alerts.md");
    let documented_metrics = metric_names(&read_repo_file("docs/reference/metrics.md"));
    let undocumented_metrics: Vec<&String> =
        exported_metrics.difference(&documented_metrics).collect();
    assert!(undocumented_metrics.is_empty(), "metrics.md lacks {undocumented_metrics:?}");
    for file in ["kinfold.rules.yml", "kinfold-backup.rules.yml"] {
        for line in read_repo_file(&format!("deploy/prometheus/{file}")).lines() {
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

#[test]
fn hot_keys_from_another_node_are_printed_safely() {
    let cluster = shared_cluster();
    run_ok(&cluster, 0, &["table", "set", "skewed"]);
    let hot = |flags: &[&str]| run_cli(&cluster, 1, &[&["table", "hot", "skewed"], flags].concat());
    // Repeat the reads until they are listed, because they leave the window if the test stalls.
    wait_until("the key is listed", || {
        for _ in 0..16 {
            cluster.nodes[0].http().get("/v1/tables/skewed/items/a%1Bb");
        }
        let document = serde_json::from_slice(&hot(&["--json"]).stdout).unwrap_or(json!({}));
        let text = hot(&[]).text();
        document["keys"][0]["partition_key"] == "a\u{1b}b"
            && text.contains("primaries")
            && text.contains(r"a\u001bb")
    });
    run_cli(&cluster, 0, &["table", "hot", "absent"]).assert_fails(3, "kinfold table list");
}
