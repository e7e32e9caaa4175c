//! Converts JSON arrays to the content of a list: one value per line, which is canonical except for
//! the spelling of its numbers.

use kinfold_reconciler::json::text::{self, MAX_BYTES};

/// Converts a canonical JSON array. Returns `None` if `json` is not an array.
pub fn to_lines(json: &str) -> Option<String> {
    let lines = || {
        let mut lines = String::with_capacity(json.len());
        lines.extend(text::items(json).flat_map(|value| [value, "\n"]));
        lines
    };
    json.starts_with('[').then(lines)
}

/// Validates and converts an array of any size. The JSON parser accepts only [`MAX_BYTES`], so it
/// gets a larger array in batches of whole entries.
pub fn parse(json: &[u8]) -> Result<String, String> {
    if json.len() <= MAX_BYTES {
        return parse_batch(json);
    }
    let (mut json, mut lines, mut start) = (json.to_vec(), String::with_capacity(json.len()), 0);
    loop {
        let rest = &mut json[start..];
        // The comma between two batches serves as a bracket of each in turn.
        let comma = rest.get(..MAX_BYTES).and_then(last_separator);
        let batch = match comma {
            Some(comma) => {
                rest[comma] = b']';
                &rest[..=comma]
            }
            None => rest,
        };
        let locate = |error: &str| format!("in the entries from byte {start}: {error}");
        let entries = parse_batch(batch).map_err(|error| locate(&error))?;
        if entries.is_empty() {
            return Err(locate("expected a value"));
        }
        lines.push_str(&entries);
        let Some(comma) = comma else { return Ok(lines) };
        start += comma;
        json[start] = b'[';
    }
}

fn parse_batch(json: &[u8]) -> Result<String, String> {
    to_lines(&text::spelled(json)?).ok_or_else(|| "expected an array".to_owned())
}

/// Returns the offset of the last comma between entries in a prefix of an array, if there is one.
fn last_separator(json: &[u8]) -> Option<usize> {
    let (mut depth, mut is_in_string, mut last) = (0, false, None);
    let mut bytes = json.iter().enumerate();
    while let Some((offset, byte)) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b',' if depth == 1 => last = Some(offset),
            _ => {}
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_may_exceed_the_limit_of_the_parser() {
        let entry = format!(r#"{{"a":[1,2],"b":"\"}}],{}\\"}}"#, "é,".repeat(300));
        let entries = vec![&entry[..]; 2 * MAX_BYTES / entry.len() + 1];
        let json = format!(" [{}]\n", entries.join(" , "));
        assert!(parse(json.as_bytes()) == Ok(entries.join("\n") + "\n"));
    }

    #[test]
    fn errors_between_batches_are_rejected() {
        let largest = format!(r#""{}""#, "x".repeat(MAX_BYTES - 4));
        let is_valid = |pattern: &str| parse(pattern.replace('X', &largest).as_bytes()).is_ok();
        assert!(is_valid("[1,X,2]"));
        for pattern in ["[X,]", "[,X]", "[X,,X]", "[X,1", "[X,1],2]", "{X,1]", "[1,[X]]"] {
            assert!(!is_valid(pattern), "{pattern}");
        }
    }
}
