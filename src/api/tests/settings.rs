//! Checks that the table settings documented in `docs/config.md` match [`CLUSTER_CONFIG`].

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::openapi::default_of;
use crate::protocol::catalog::settings::{Kind, SETTINGS, SettingInfo};

/// Environment variable that makes the test regenerate the documentation instead of checking it.
const PIN: &str = "KINFOLD_PIN";

/// Asserts that the text of `file` between the marker `after` and the next marker `before` equals
/// `wanted`.
fn assert_between(file: &str, after: &str, before: &str, wanted: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file);
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{file}: {error}"));
    let (head, rest) = text.split_once(after).unwrap_or_else(|| panic!("{file} has no {after:?}"));
    let end =
        rest.find(before).unwrap_or_else(|| panic!("{file} has no {before:?} behind {after:?}"));
    let (present, tail) = rest.split_at(end);
    if std::env::var_os(PIN).is_some() {
        fs::write(&path, [head, after, wanted, tail].concat()).expect("the file can be written");
        return;
    }
    assert!(
        present == wanted,
        "{file} says something else of the settings than cluster/catalog/settings.rs. Write it \
         anew with {PIN}=1 cargo test -p kinfold-api settings, or put this behind {after:?}:\n\
         {wanted}"
    );
}

/// Formats a byte count, in MiB if it is an exact multiple.
fn size(bytes: u64) -> String {
    match bytes % (1 << 20) {
        0 => format!("{}MiB", bytes >> 20),
        _ => bytes.to_string(),
    }
}

/// Formats a setting as a row of the Markdown table in `docs/config.md`.
fn line(setting: &SettingInfo) -> String {
    let SettingInfo { name, help, .. } = setting;
    let default = match (setting.kind, default_of(setting)) {
        (_, Value::Null) => "not set".to_owned(),
        (Kind::Bytes { .. }, bytes) => format!("`\"{}\"`", size(bytes.as_u64().expect("a number"))),
        (_, default) => format!("`{default}`"),
    };
    let values = match setting.kind {
        Kind::Number { most } => format!("1 to {most}"),
        Kind::Bytes { most, .. } => format!("up to `\"{}\"`", size(most)),
        Kind::Copies => "1 to n, `\"quorum\"`, `\"all\"`".to_owned(),
        Kind::Flag => "`true`, `false`".to_owned(),
        Kind::Word(words) => {
            let words = words.iter().map(|word| format!("`{word:?}`"));
            words.collect::<Vec<_>>().join(", ")
        }
        Kind::Text => "a name".to_owned(),
        Kind::Span(least, most) => format!("`\"{least}\"` to `\"{most}\"`"),
        Kind::Digest => "`\"sha256:…\"`".to_owned(),
        Kind::Indexes => "[up to 20](indexes.md)".to_owned(),
        Kind::Schema => "[see there](dynamodb.md)".to_owned(),
        Kind::Limits => "`{reads_per_second, writes_per_second, bytes_per_second}`".to_owned(),
    };
    format!("\n| `{name}` | {default} | {values} | {help} |")
}

#[test]
fn the_manual_lists_every_setting() {
    let lines: String = SETTINGS.iter().map(line).collect();
    let after = "\n| setting | default | values | what it does |\n| --- | --- | --- | --- |";
    assert_between("docs/config.md", after, "\n\n", &lines);
}
