//! Maps between config keys and their positions in the file, for error messages.
//!
//! Text that is not valid TOML is treated as having no keys.

use std::ops::Range;

use toml::de::{DeTable, DeValue};

use super::SettingSource;

/// The text of a config file and the positions of its keys.
pub struct KeyLocations<'t> {
    text: &'t str,
    /// For each TOML key: its path, the byte range of its name, and the byte range of its value.
    keys: Vec<(Vec<String>, Range<usize>, Range<usize>)>,
}

impl<'t> KeyLocations<'t> {
    /// Parses `text` as TOML and records the position of each key.
    pub fn parse(text: &'t str) -> Self {
        let mut keys = Vec::new();
        if let Ok(document) = DeTable::parse(text) {
            collect_keys(document.get_ref(), &[], &mut keys);
        }
        KeyLocations { text, keys }
    }

    /// Returns the dotted path and line number of every key.
    pub fn keys(&self) -> impl Iterator<Item = (String, SettingSource)> {
        let keys = self.keys.iter();
        keys.map(|(path, key, _)| (path.join("."), SettingSource::File(self.line(key.start))))
    }

    /// Returns the 1-based line number of a byte offset.
    pub fn line(&self, offset: usize) -> usize {
        let before = &self.text.as_bytes()[..offset.min(self.text.len())];
        1 + before.iter().filter(|&&byte| byte == b'\n').count()
    }

    /// Returns the line of a key, or of its nearest enclosing table if the key is missing. Returns
    /// `None` if neither is in the file.
    pub fn line_of(&self, path: &[String]) -> Option<usize> {
        (1..=path.len()).rev().find_map(|depth| {
            let (_, key, _) =
                self.keys.iter().find(|(candidate, ..)| *candidate == path[..depth])?;
            Some(self.line(key.start))
        })
    }

    /// Returns the dotted path of the innermost key whose name or value covers `span`, if any.
    pub fn key_at(&self, span: Range<usize>) -> Option<String> {
        let covers_span = |range: &Range<usize>| range.start <= span.start && span.end <= range.end;
        self.keys
            .iter()
            .filter(|(_, key, value)| covers_span(key) || covers_span(value))
            .max_by_key(|(path, ..)| path.len())
            .map(|(path, ..)| path.join("."))
    }
}

fn collect_keys(
    table: &DeTable<'_>,
    parent_path: &[String],
    keys: &mut Vec<(Vec<String>, Range<usize>, Range<usize>)>,
) {
    for (key, value) in table {
        let mut path = parent_path.to_vec();
        path.push(key.get_ref().to_string());
        keys.push((path.clone(), key.span(), value.span()));
        if let DeValue::Table(inner) = value.get_ref() {
            collect_keys(inner, &path, keys);
        }
    }
}

/// Returns a hint to append to a parse error if its line contains curly quotes, otherwise an empty
/// string.
pub fn curly_quote_hint(text: &str, span: Option<std::ops::Range<usize>>) -> &'static str {
    let line = span.and_then(|span| {
        let start = text.get(..span.start)?.rfind('\n').map_or(0, |offset| offset + 1);
        text.get(start..)?.lines().next()
    });
    if line.is_some_and(|line| line.contains(['“', '”', '„', '‘', '’'])) {
        "; the quotes are curly, but TOML requires straight quotes (\")"
    } else {
        ""
    }
}
