//! Writes the JSON view of a document. Shared types nest to any depth, so this uses no recursion.

use serde::Serialize;

use crate::tree::{Kind, Node, Tree};
use crate::update::Update;
use crate::xml::XmlWriter;

/// An object or array whose closing bracket is not written yet.
struct Container<'a> {
    /// The remaining members. Only those of an object have keys.
    members: Box<dyn Iterator<Item = (Option<&'a str>, Node<'a>)> + 'a>,
    closing_bracket: char,
}

impl<'a> Container<'a> {
    fn object(entries: impl Iterator<Item = (&'a str, Node<'a>)> + 'a) -> Self {
        let members = Box::new(entries.map(|(key, node)| (Some(key), node)));
        Container { members, closing_bracket: '}' }
    }

    fn array(elements: impl Iterator<Item = Node<'a>> + 'a) -> Self {
        let elements = elements.filter(|node| !matches!(node, Node::Format(..)));
        Container { members: Box::new(elements.map(|node| (None, node))), closing_bracket: ']' }
    }
}

/// Returns an object with one member for each root. Fails only if `update` is malformed.
pub fn view(update: &[u8]) -> Result<String, String> {
    let tree = Tree::new(Update::union([update])?);
    let mut xml = XmlWriter::new(&tree, update.len());
    let mut output = String::from("{");
    let mut stack = vec![Container::object(tree.roots())];
    while let Some(container) = stack.last_mut() {
        let Some((key, node)) = container.members.next() else {
            output.push(container.closing_bracket);
            stack.pop();
            continue;
        };
        if !output.ends_with(['{', '[']) {
            output.push(',');
        }
        if let Some(key) = key {
            put(&mut output, key);
            output.push(':');
        }
        match node {
            Node::Value(value) | Node::Format(_, value) => put(&mut output, value),
            Node::Characters(text) => put(&mut output, text),
            Node::Shared(Kind::Text, text) => put(&mut output, tree.text(text)),
            Node::Shared(Kind::Array, array) => {
                output.push('[');
                stack.push(Container::array(tree.elements(array)));
            }
            Node::Shared(Kind::Map, map) => {
                output.push('{');
                stack.push(Container::object(tree.entries(map)));
            }
            Node::Shared(kind, parent) => put(&mut output, xml.write(kind, parent)),
        }
    }
    Ok(output)
}

fn put(output: &mut String, value: impl Serialize) {
    output.push_str(&serde_json::to_string(&value).expect("all keys are strings"));
}
