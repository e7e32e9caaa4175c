//! Tests that the endpoints and credentials printed by `kinfold dev --secure` work.

use std::process::{Command, Stdio};

use serde_json::Value;

use super::run_cli_ok;
use crate::common::{DevCluster, kinfold_command};

#[test]
fn secure_dev_cluster_prints_working_credentials() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = kinfold_command(&["dev", "--secure"]);
    let mut dev = DevCluster::start(command.current_dir(dir.path()).stderr(Stdio::null()));
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    let endpoint = text(&dev.info["nodes"][1]["endpoint"]);
    let (ca, key_file) = (text(&dev.info["ca"]), text(&dev.info["key_file"]));
    let common_args = ["--endpoint", &endpoint, "--ca", &ca, "--key-file", &key_file];
    let run_authenticated =
        |arguments: &[&str]| run_cli_ok(dir.path(), &[arguments, &common_args].concat(), &[]);
    run_authenticated(&["put", "profiles", "ann", "{\"name\":\"Ann\"}"]);
    assert!(run_authenticated(&["get", "profiles", "ann"]).contains("Ann"));
    let report = run_authenticated(&[
        "bench",
        "--table",
        "raw",
        "--keys",
        "50",
        "--connections",
        "2",
        "--seconds",
        "1",
        "--warmup",
        "0",
        "--json",
    ]);
    let report: Value = serde_json::from_str(&report).expect("JSON");
    assert!(report.to_string().contains("\"ok\""), "{report}");

    // The generated curl config must work too, if curl is installed.
    let curl_config = text(&dev.info["curl_config"]);
    let curl_output = Command::new("curl")
        .args(["-s", "-K", &curl_config, &format!("{endpoint}/v1/tables/profiles/items/ann")])
        .output();
    if let Ok(curl_output) = curl_output {
        assert_eq!(curl_output.stdout, b"{\"name\":\"Ann\"}");
    }
    dev.stop();
}
