//! The content of CSV cells: formula escaping and type inference.
//!
//! An export escapes a formula with a leading apostrophe, and then quotes every cell. An import
//! unescapes only if every column name is quoted. Release 0.3 neither escaped nor quoted needlessly,
//! so the apostrophes in its exports are preserved.

use kinfold_attributes::{Value, json};
use serde_json::value::RawValue;

use super::plain_json;

/// The characters that start a formula, including their full-width forms.
const FORMULA_PREFIXES: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// Returns whether a spreadsheet could run `text` as a formula, or an import would unescape it.
pub fn needs_escape(text: &str) -> bool {
    let text = text.trim_start_matches('\'');
    text.starts_with(['\t', '\r', '\n']) || text.trim_start().starts_with(FORMULA_PREFIXES)
}

/// Returns the original text of an escaped cell, or `None` if the cell is not escaped.
pub fn unescape(cell: &str) -> Option<&str> {
    cell.strip_prefix('\'').filter(|text| needs_escape(text))
}

/// Returns whether `text` is only read back correctly from a file in which every cell is quoted.
pub fn needs_quoted_file(text: &str) -> bool {
    needs_escape(text)
        || text.contains([';', '\t', '|', '\r', '\n', '\u{feff}'])
        || text.trim() != text
}

/// Parses a cell of a known DynamoDB type. Returns `None` if it is not a value of that type.
pub fn parse_as(type_name: &str, text: &str) -> Option<Value> {
    match type_name {
        "S" => Some(Value::String(text.to_owned())),
        "N" => text.trim().parse().map(Value::Number).ok(),
        "B" => json::decode_base64(text.trim()).map(Value::Binary).ok(),
        "NULL" => Some(Value::Null),
        "SS" | "NS" | "BS" => parse_set(Some(type_name), text),
        _ => infer(text).filter(|value| value.type_name() == type_name),
    }
}

/// Returns the value that a cell spells, or `None` if it is ordinary text. Numbers must have JSON
/// syntax, so postal codes like 01234 and phone numbers like +4930123 are text.
pub fn infer(text: &str) -> Option<Value> {
    match text.as_bytes() {
        b"true" | b"True" | b"TRUE" => Some(Value::Boolean(true)),
        b"false" | b"False" | b"FALSE" => Some(Value::Boolean(false)),
        b"null" => Some(Value::Null),
        [b'-' | b'0'..=b'9', ..] => {
            serde_json::from_str::<&RawValue>(text).ok().and_then(|_| parse_as("N", text))
        }
        [b'[', ..] => parse_container("L", text, serde_json::from_str(text).ok()?),
        [b'{', ..] => match plain_json::parse_members(text) {
            Ok(members) => parse_container("M", text, members.into_values().collect()),
            Err(_) => parse_set(None, text),
        },
        _ => None,
    }
}

/// Returns whether a cell is a JSON number, array or object. Unlike [`infer`], it accepts those that
/// DynamoDB cannot store, such as `1e-200`.
pub fn is_json(text: &str) -> bool {
    matches!(text.as_bytes(), [b'-' | b'0'..=b'9' | b'[' | b'{', ..])
        && serde_json::from_str::<&RawValue>(text).is_ok()
}

/// Returns whether a cell looks like `1,5` or `1,234.5`, whose meaning depends on the locale.
pub fn is_localized_number(text: &str) -> bool {
    let mut groups = text.trim_start_matches('-').split([',', '.', ' ', '\u{a0}', '\u{202f}']);
    text.contains(',') && groups.all(|group| group.parse::<u64>().is_ok())
}

fn parse_typed(type_name: &str, json: &str) -> Option<Value> {
    json::parse_value(format!("{{\"{type_name}\":{json}}}").as_bytes()).ok()
}

/// Parses a list or map. The AWS console writes its elements as DynamoDB JSON, and `kinfold export`
/// as plain JSON.
fn parse_container(type_name: &str, json: &str, elements: Vec<&RawValue>) -> Option<Value> {
    let is_typed = elements.iter().all(|element| plain_json::is_typed_value(element.get()));
    let typed_value = is_typed.then(|| parse_typed(type_name, json)).flatten();
    typed_value.or_else(|| plain_json::parse_value(json, 1).ok())
}

/// Parses a set in braces, such as `{"a","b"}` or `{1,2}`.
fn parse_set(type_name: Option<&str>, text: &str) -> Option<Value> {
    let members = text.strip_prefix('{')?.strip_suffix('}')?.trim();
    if members.starts_with('"') {
        return parse_typed(type_name.unwrap_or("SS"), &format!("[{members}]"));
    }
    let members = Vec::from_iter(members.split(',').map(str::trim));
    parse_typed(type_name.unwrap_or("NS"), &serde_json::to_string(&members).ok()?)
}
