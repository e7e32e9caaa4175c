//! Checks that `docs/reference/table-settings.md` matches [`SETTINGS`].

use std::fs;
use std::path::Path;

use kinfold_cluster::catalog::settings::{SETTINGS, SettingInfo, SettingType};
use serde_json::Value;

use crate::openapi::setting_default;

/// Environment variable that makes the test regenerate the documentation instead of checking it.
const REGENERATE_ENV_VAR: &str = "KINFOLD_PIN";

/// Asserts that the text of `file` between `after` and the next `before` equals `expected`.
fn assert_file_section(file: &str, after: &str, before: &str, expected: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(file);
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{file}: {error}"));
    let (head, rest) = text.split_once(after).unwrap_or_else(|| panic!("{file} has no {after:?}"));
    let end =
        rest.find(before).unwrap_or_else(|| panic!("{file} has no {before:?} after {after:?}"));
    let (actual, tail) = rest.split_at(end);
    if std::env::var_os(REGENERATE_ENV_VAR).is_some() {
        fs::write(&path, [head, after, expected, tail].concat()).expect("the file can be written");
        return;
    }
    assert!(
        actual == expected,
        "{file} does not match SETTINGS. Regenerate it with {REGENERATE_ENV_VAR}=1 cargo test -p kinfold-api settings, or put this after {after:?}:\n\
         {expected}"
    );
}

/// Formats a byte count, in MiB if it is an exact multiple.
fn format_size(bytes: u64) -> String {
    match bytes % (1 << 20) {
        0 => format!("{}MiB", bytes >> 20),
        _ => bytes.to_string(),
    }
}

/// Formats a setting as a row of the Markdown table.
fn markdown_row(setting: &SettingInfo) -> String {
    let SettingInfo { name, help, .. } = setting;
    let default = match (setting.kind, setting_default(setting)) {
        (_, Value::Null) => "not set".to_owned(),
        (SettingType::Bytes { .. }, bytes) => {
            format!("`\"{}\"`", format_size(bytes.as_u64().expect("a number")))
        }
        (_, default) => format!("`{default}`"),
    };
    let values = match setting.kind {
        SettingType::Number { max } => format!("1 to {max}"),
        SettingType::Bytes { max, .. } => format!("up to `\"{}\"`", format_size(max)),
        SettingType::Quorum => "1 to n, `\"quorum\"`, `\"all\"`".to_owned(),
        SettingType::Flag => "`true`, `false`".to_owned(),
        SettingType::Choice(words) => {
            let words = words.iter().map(|word| format!("`{word:?}`"));
            words.collect::<Vec<_>>().join(", ")
        }
        SettingType::Text => "a name".to_owned(),
        SettingType::Duration(min, max) => format!("`\"{min}\"` to `\"{max}\"`"),
        SettingType::Digest => "`\"sha256:…\"`".to_owned(),
        SettingType::Indexes => "[up to 20](../queries.md)".to_owned(),
        SettingType::JsonSchema => "[up to 64 KiB](../validation.md)".to_owned(),
        SettingType::Options => "[up to 16 KiB](../module-reference.md#options)".to_owned(),
        SettingType::Schema => "[a DynamoDB schema](../dynamodb.md)".to_owned(),
        SettingType::Limits => {
            "`{reads_per_second, writes_per_second, bytes_per_second}`".to_owned()
        }
    };
    format!("\n| `{name}` | {default} | {values} | {help} |")
}

#[test]
fn manual_lists_every_table_setting() {
    let lines: String = SETTINGS.iter().map(markdown_row).collect();
    let after = "\n| setting | default | values | what it does |\n| --- | --- | --- | --- |";
    assert_file_section("docs/reference/table-settings.md", after, "\n\n", &lines);
}
