//! Formats values for reports as JSON, text or hex, truncating long ones.

use serde_json::{Value as Json, json};

/// The number of characters at which displayed values are truncated.
pub(crate) const MAX_DISPLAY_CHARS: usize = 160;

pub(crate) fn is_json(value: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::value::Value>(value).is_ok()
}

fn hex(value: &[u8]) -> String {
    value.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats a value without truncation, as JSON, quoted text or hex.
pub(crate) fn format_value(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if is_json(value) && !text.contains(['\n', '\r', '\t']) => text.to_owned(),
        Ok(text) if !text.chars().any(|c| c.is_control() && c != '\n' && c != '\t') => {
            format!("text {text:?}")
        }
        _ => format!("bytes {}", hex(value)),
    }
}

/// Formats a value, truncated to the default length.
pub(crate) fn display_value(value: &[u8]) -> String {
    format_truncated(value, MAX_DISPLAY_CHARS)
}

/// Formats a value, truncated to `chars` characters.
pub(crate) fn format_truncated(value: &[u8], chars: usize) -> String {
    let text = format_value(value);
    match text.char_indices().nth(chars) {
        Some((cutoff, _)) => format!("{}… ({} bytes)", &text[..cutoff], value.len()),
        None => text,
    }
}

/// Wraps a value in a JSON object whose key gives its encoding.
pub(crate) fn as_json(value: Option<&[u8]>) -> Json {
    let Some(value) = value else {
        return json!({ "deleted": true });
    };
    if let Ok(json) = serde_json::from_slice::<Json>(value) {
        return json!({ "json": json });
    }
    match std::str::from_utf8(value) {
        Ok(text) => json!({ "text": text }),
        Err(_) => json!({ "hex": hex(value) }),
    }
}

/// Returns excerpts of both lines around their difference and a line of carets under it, or `None`
/// if the lines are equal.
pub(crate) fn mark_difference(left: &str, right: &str) -> Option<[String; 3]> {
    let (left, right): (Vec<char>, Vec<char>) = (left.chars().collect(), right.chars().collect());
    let common_len = |pairs: &mut dyn Iterator<Item = (&char, &char)>| {
        pairs.take_while(|(one, other)| one == other).count()
    };
    let start = common_len(&mut left.iter().zip(&right));
    if start == left.len() && start == right.len() {
        return None;
    }
    let max_suffix = left.len().min(right.len()) - start;
    let tail = common_len(&mut left.iter().rev().zip(right.iter().rev())).min(max_suffix);
    // Elide a long common prefix.
    let cutoff = if start > MAX_DISPLAY_CHARS / 2 { start - MAX_DISPLAY_CHARS / 4 } else { 0 };
    let window = |text: &[char]| {
        let end = text.len().min(cutoff + MAX_DISPLAY_CHARS);
        let mut line = String::from(if cutoff > 0 { "…" } else { "" });
        line.extend(&text[cutoff.min(end)..end]);
        if end < text.len() {
            line.push('…');
        }
        line
    };
    let diff_len = (left.len().max(right.len()) - tail - start).max(1);
    let indent = start - cutoff + usize::from(cutoff > 0);
    let marks = diff_len.min((cutoff + MAX_DISPLAY_CHARS + 1).saturating_sub(start).max(1));
    Some([window(&left), window(&right), format!("{}{}", " ".repeat(indent), "^".repeat(marks))])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_json_text_and_bytes() {
        assert_eq!(display_value(b"{\"a\":1}"), "{\"a\":1}");
        assert_eq!(display_value(b"a\nb"), "text \"a\\nb\"");
        assert_eq!(display_value(b"\xff\x00"), "bytes ff00");
        let long = display_value(&[b'x'; 1000]);
        assert!(long.ends_with("… (1000 bytes)"), "{long}");
    }

    #[test]
    fn marks_differing_characters() {
        let [left, right, marks] =
            mark_difference(r#"{"a":1,"b":2}"#, r#"{"a":12,"b":2}"#).unwrap();
        assert_eq!(left, r#"{"a":1,"b":2}"#);
        assert_eq!(right, r#"{"a":12,"b":2}"#);
        assert_eq!(marks, "      ^");
        assert_eq!(mark_difference("same", "same"), None);
        let long = "x".repeat(500);
        let [left, right, marks] =
            mark_difference(&format!("{long}a"), &format!("{long}b")).unwrap();
        let at = marks.find('^').unwrap();
        assert_eq!(left.chars().nth(at), Some('a'));
        assert_eq!(right.chars().nth(at), Some('b'));
    }
}
