//! Finds the line of a key in a config file, and the key at a place.
//!
//! This only serves better error messages: a text that is no valid TOML has no keys.

use std::ops::Range;

use toml::de::{DeTable, DeValue};

use super::Origin;

/// A config file's text, with the places of its keys.
pub struct Lines<'t> {
    text: &'t str,
    /// For every key its path, its own range in the text, and that of its value.
    keys: Vec<(Vec<String>, Range<usize>, Range<usize>)>,
}

impl<'t> Lines<'t> {
    /// Finds the keys of a text.
    pub fn of(text: &'t str) -> Self {
        let mut keys = Vec::new();
        if let Ok(document) = DeTable::parse(text) {
            collect(document.get_ref(), &[], &mut keys);
        }
        Lines { text, keys }
    }

    /// All keys with their lines.
    pub fn keys(&self) -> impl Iterator<Item = (String, Origin)> {
        let keys = self.keys.iter();
        keys.map(|(path, key, _)| (path.join("."), Origin::File(self.line(key.start))))
    }

    /// The line of a byte of the text, from 1.
    pub fn line(&self, at: usize) -> usize {
        let before = &self.text.as_bytes()[..at.min(self.text.len())];
        1 + before.iter().filter(|&&byte| byte == b'\n').count()
    }

    /// The line of a key. If the key is missing, the line of the nearest table around it; none if
    /// the text has none of these.
    pub fn line_of(&self, path: &[String]) -> Option<usize> {
        (1..=path.len()).rev().find_map(|depth| {
            let (_, key, _) = self.keys.iter().find(|(known, ..)| *known == path[..depth])?;
            Some(self.line(key.start))
        })
    }

    /// The dotted path of the innermost key whose own text, or whose value, covers these bytes.
    pub fn key_at(&self, span: Range<usize>) -> Option<String> {
        let holds = |place: &Range<usize>| place.start <= span.start && span.end <= place.end;
        self.keys
            .iter()
            .filter(|(_, key, value)| holds(key) || holds(value))
            .max_by_key(|(path, ..)| path.len())
            .map(|(path, ..)| path.join("."))
    }
}

fn collect(
    table: &DeTable<'_>,
    above: &[String],
    keys: &mut Vec<(Vec<String>, Range<usize>, Range<usize>)>,
) {
    for (key, value) in table {
        let mut path = above.to_vec();
        path.push(key.get_ref().to_string());
        keys.push((path.clone(), key.span(), value.span()));
        if let DeValue::Table(inner) = value.get_ref() {
            collect(inner, &path, keys);
        }
    }
}

/// Advice for files in which a word processor has replaced the quotes.
pub fn quotes(text: &str, span: Option<std::ops::Range<usize>>) -> &'static str {
    let line = span.and_then(|span| {
        let start = text.get(..span.start)?.rfind('\n').map_or(0, |at| at + 1);
        text.get(start..)?.lines().next()
    });
    match line.is_some_and(|line| line.contains(['“', '”', '„', '‘', '’'])) {
        true => "; the quotes around it are curly, and TOML wants straight ones (\")",
        false => "",
    }
}
