//! JSON Pointers (RFC 6901), which select the records and keys of an import.
//!
//! `serde_json::Value::pointer` cannot be used: it needs a parsed document, which rounds long numbers
//! and cannot be streamed.

use std::fmt;

use serde_json::value::RawValue;

use super::plain_json::{self, Members};

/// Maximum number of steps in a pointer. It bounds the recursion of the JSON reader.
const MAX_STEPS: usize = 32;

/// The place of a value inside a JSON document.
#[derive(Clone, Debug)]
pub struct Pointer {
    /// What the user wrote.
    text: String,
    path: Vec<String>,
}

/// Returns the text of the pointer to the member `name` of the object at `parent`.
pub fn append(parent: &str, name: &str) -> String {
    format!("{parent}/{}", name.replace('~', "~0").replace('/', "~1"))
}

impl Pointer {
    /// Parses a pointer to a value below the root.
    pub fn parse(text: &str) -> Result<Self, String> {
        let steps = text.strip_prefix('/').ok_or("a JSON Pointer starts with /, as in /rows")?;
        if steps.split('~').skip(1).any(|escape| !escape.starts_with(['0', '1'])) {
            return Err("in a JSON Pointer, write ~ as ~0, and a / in a name as ~1".to_owned());
        }
        let path =
            Vec::from_iter(steps.split('/').map(|step| step.replace("~1", "/").replace("~0", "~")));
        if path.len() > MAX_STEPS {
            return Err(format!("a JSON Pointer has at most {MAX_STEPS} steps"));
        }
        Ok(Pointer { text: text.to_owned(), path })
    }

    /// Parses a pointer if `text` starts with a slash, and otherwise the name of a top-level member.
    pub fn parse_field(text: &str) -> Result<Self, String> {
        if text.starts_with('/') { Pointer::parse(text) } else { Ok(Pointer::member(text)) }
    }

    /// Returns the pointer to a top-level member.
    pub fn member(name: &str) -> Self {
        Pointer { text: name.to_owned(), path: vec![name.to_owned()] }
    }

    /// Returns the names and indexes that lead to the value. There is at least one.
    pub fn path(&self) -> &[String] {
        &self.path
    }

    /// Returns the JSON of the value in an object, or `None` if the object has no such value.
    pub fn find<'j>(&self, members: &Members<'j>) -> Option<&'j str> {
        let first: &'j RawValue = members.get(&self.path[0])?;
        self.path[1..].iter().try_fold(first.get(), |json, step| {
            let child = match serde_json::from_str::<Vec<&RawValue>>(json) {
                Ok(elements) => *elements.get(step.parse::<usize>().ok()?)?,
                Err(_) => plain_json::parse_members(json).ok()?.remove(step)?,
            };
            Some(child.get())
        })
    }
}

impl fmt::Display for Pointer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}
