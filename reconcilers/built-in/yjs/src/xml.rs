//! Writes XML types as strings, without recursion. As in Yjs, each run of text is enclosed in one
//! element for each of its formats.
//!
//! Guarantees: the result is well-formed XML content, in which no text, value or name is markup.

use std::collections::BTreeMap;

use crate::block::Parent;
use crate::tree::{Kind, Node, Tree};
use crate::value::Value;

/// Maximum size of a view's format tags, per byte of the document. Every run repeats its tags,
/// which could take quadratic space. Text beyond this limit is written without its formats.
pub const MAX_FORMAT_EXPANSION: usize = 16;
/// The lowest limit on the size of format tags. It fits in the memory of any module call.
pub const MIN_FORMAT_LIMIT_BYTES: usize = 512 << 10;

/// The start and end tags of an element.
#[derive(Default)]
struct Tags {
    start: String,
    end: String,
}

impl Tags {
    fn new<'a>(name: &str, attributes: impl IntoIterator<Item = (&'a str, String)>) -> Self {
        let name = escape_name(name);
        let mut start = format!("<{name}");
        for (key, value) in attributes {
            start += &format!(" {}=\"", escape_name(key));
            put_attribute_value(&mut start, &value);
            start.push('"');
        }
        Tags { start: start + ">", end: format!("</{name}>") }
    }

    fn for_format(name: &str, value: &Value) -> Self {
        let Value::Object(attributes) = value else { return Tags::new(name, []) };
        let attributes = attributes.iter().map(|(key, value)| (key.as_str(), value.to_string()));
        Tags::new(name, attributes)
    }
}

/// Writes the XML types of one document.
pub struct XmlWriter<'a> {
    tree: &'a Tree<'a>,
    remaining_format_bytes: usize,
}

/// A shared type whose end is not written yet.
struct OpenNode<Children> {
    children: Children,
    end_tag: String,
    /// The formats at the current position, by name.
    formats: BTreeMap<String, Tags>,
}

impl<'a> XmlWriter<'a> {
    /// Creates a writer for a document whose encoded size is `document_bytes`.
    pub fn new(tree: &'a Tree<'a>, document_bytes: usize) -> Self {
        let limit = document_bytes.saturating_mul(MAX_FORMAT_EXPANSION);
        XmlWriter { tree, remaining_format_bytes: limit.max(MIN_FORMAT_LIMIT_BYTES) }
    }

    /// Returns a node with its descendants. Omits shared maps and arrays, which have no XML form.
    pub fn write(&mut self, kind: Kind<'a>, parent: Parent<'a>) -> String {
        let tree = self.tree;
        let open = |output: &mut String, kind, parent| {
            let tags = tags_of(tree, kind, parent);
            output.push_str(&tags.start);
            let children = tree.elements(parent).peekable();
            OpenNode { children, end_tag: tags.end, formats: BTreeMap::new() }
        };
        let mut output = String::new();
        let mut stack = vec![open(&mut output, kind, parent)];
        while let Some(OpenNode { children, end_tag, formats }) = stack.last_mut() {
            match children.next() {
                Some(Node::Characters(mut run)) => {
                    while let Some(Node::Characters(more)) = children.peek() {
                        run.push_str(more);
                        children.next();
                    }
                    self.put_run(&mut output, &run, formats);
                }
                Some(Node::Value(embed)) => self.put_run(&mut output, &embed.to_string(), formats),
                Some(Node::Format(name, Value::Null)) => _ = formats.remove(name),
                Some(Node::Format(name, value)) => {
                    formats.insert(name.to_owned(), Tags::for_format(name, &value));
                }
                Some(Node::Shared(Kind::Array | Kind::Map, _)) => {}
                Some(Node::Shared(kind, child)) => stack.push(open(&mut output, kind, child)),
                None => {
                    output.push_str(end_tag);
                    stack.pop();
                }
            }
        }
        output
    }

    fn put_run(&mut self, output: &mut String, text: &str, formats: &BTreeMap<String, Tags>) {
        let remaining = formats.values().try_fold(self.remaining_format_bytes, |bytes, tags| {
            bytes.checked_sub(tags.start.len() + tags.end.len())
        });
        self.remaining_format_bytes = remaining.unwrap_or(0);
        let formats = remaining.map(|_| formats.values()).unwrap_or_default();
        formats.clone().for_each(|tags| output.push_str(&tags.start));
        text.chars().for_each(|character| put_character(output, character));
        formats.rev().for_each(|tags| output.push_str(&tags.end));
    }
}

/// Returns whether [`XmlWriter::write`] shows all of a node and its descendants.
pub fn omits_nothing<'a>(tree: &Tree<'a>, kind: Kind<'a>, parent: Parent<'a>) -> bool {
    let mut stack = vec![(kind, parent)];
    while let Some((kind, parent)) = stack.pop() {
        let is_element = matches!(kind, Kind::XmlElement(_));
        if tree.entries(parent).any(|(_, node)| !is_element || matches!(node, Node::Shared(..))) {
            return false;
        }
        let (mut has_characters, mut value_count) = (false, 0);
        for node in tree.elements(parent) {
            match node {
                Node::Characters(_) => has_characters = true,
                Node::Value(_) => value_count += 1,
                Node::Format(_, Value::Null | Value::Bool(true) | Value::Object(_)) => {}
                Node::Format(..) | Node::Shared(Kind::Array | Kind::Map, _) => return false,
                Node::Shared(kind, child) => stack.push((kind, child)),
            }
        }
        // Yjs 14 encodes a list like this. Its values would run together.
        if value_count > 1 && !has_characters {
            return false;
        }
    }
    true
}

/// Returns the tags of a shared type, which are empty unless it is an element.
fn tags_of<'a>(tree: &Tree<'a>, kind: Kind<'a>, parent: Parent<'a>) -> Tags {
    let Kind::XmlElement(name) = kind else { return Tags::default() };
    let attributes = tree.entries(parent).map(|(key, node)| match node {
        Node::Value(value) | Node::Format(_, value) => (key, value.to_string()),
        Node::Characters(text) => (key, text),
        Node::Shared(_, shared) => (key, tree.text(shared)),
    });
    Tags::new(name, attributes)
}

fn put_character(output: &mut String, character: char) {
    match character {
        '&' => output.push_str("&amp;"),
        '<' => output.push_str("&lt;"),
        '>' => output.push_str("&gt;"),
        '\r' => output.push_str("&#13;"),
        '\t' | '\n' | ' '..='\u{fffd}' | '\u{10000}'.. => output.push(character),
        // XML 1.0 forbids the others, even as character references.
        _ => output.push(char::REPLACEMENT_CHARACTER),
    }
}

fn put_attribute_value(output: &mut String, value: &str) {
    for character in value.chars() {
        match character {
            '"' => output.push_str("&quot;"),
            // A parser would replace these with spaces.
            '\t' => output.push_str("&#9;"),
            '\n' => output.push_str("&#10;"),
            _ => put_character(output, character),
        }
    }
}

/// Replaces each character that a name cannot have with its code point, as in `a_x0020_b`.
/// Distinct names stay distinct.
fn escape_name(name: &str) -> String {
    const EMPTY_NAME: &str = "_x_";
    let is_like_escape = |rest: &str| {
        let digits = rest.strip_prefix("_x").and_then(|rest| rest.as_bytes().get(..4));
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    let mut escaped = String::from(if name.is_empty() { EMPTY_NAME } else { "" });
    for (offset, character) in name.char_indices() {
        let is_allowed = match character {
            '_' => name != EMPTY_NAME && !is_like_escape(&name[offset..]),
            '0'..='9' | '-' | '.' => offset > 0,
            ':' | 'A'..='Z' | 'a'..='z' => true,
            // XML allows all letters in these ranges.
            '\u{c0}'..='\u{2ff}' | '\u{370}'..='\u{1fff}' | '\u{3001}'..='\u{d7ff}' => {
                character.is_alphabetic()
            }
            _ => false,
        };
        if is_allowed {
            escaped.push(character);
        } else {
            escaped += &format!("_x{:04X}_", u32::from(character));
        }
    }
    escaped
}
