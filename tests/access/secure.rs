//! Tests that the endpoints and credentials printed by `kinfold dev --secure` work.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::run;
use crate::common::{KINFOLD, signals, wait, watch};

#[test]
fn a_secure_play_cluster_is_ready_to_be_tried() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut child = Command::new(KINFOLD)
        .args(["dev", "--secure", "--port-base", "0", "--json"])
        .env_clear()
        .current_dir(dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program runs");
    watch(&child);
    let mut line = String::new();
    let mut output = BufReader::new(child.stdout.take().expect("a pipe"));
    output.read_line(&mut line).expect("it is ready");
    let told: Value = serde_json::from_str(&line).expect("JSON");
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    let endpoint = text(&told["nodes"][1]["endpoint"]);
    let (ca, key_file) = (text(&told["ca"]), text(&told["key_file"]));
    let common = ["--endpoint", &endpoint, "--ca", &ca, "--key-file", &key_file];
    let with = |arguments: &[&str]| run(dir.path(), &[arguments, &common].concat(), &[]);
    with(&["put", "profiles", "ann", "{\"name\":\"Ann\"}"]);
    assert!(with(&["get", "profiles", "ann"]).contains("Ann"));
    let report = with(&[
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
    let curl = text(&told["curl_config"]);
    let asked = Command::new("curl")
        .args(["-s", "-K", &curl, &format!("{endpoint}/v1/tables/profiles/items/ann")])
        .output();
    if let Ok(asked) = asked {
        assert_eq!(asked.stdout, b"{\"name\":\"Ann\"}");
    }
    signals::terminate(&child);
    assert!(wait(&mut child).success());
}
