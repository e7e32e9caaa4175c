//! Unpacks the data that earlier releases wrote.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::output_of;

/// Unpacks an archive from `tests/released/` into `dir`, and returns its `expected.json`.
pub fn unpack_archive(name: &str, dir: &Path) -> Value {
    let archive = format!("{}/tests/released/{name}", env!("CARGO_MANIFEST_DIR"));
    output_of(Command::new("tar").args(["-xzf", &archive, "-C"]).arg(dir)).assert_exit_code(0);
    let expected = fs::read(dir.join("expected.json")).expect("read expected.json");
    serde_json::from_slice(&expected).expect("JSON")
}
