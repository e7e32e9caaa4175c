//! Writes the JSON view of a document. Shared types nest to any depth, so this uses no recursion.
//!
//! A text or an XML node is a string if that omits nothing. Otherwise, a shared type is an object of its
//! entries or an array of its elements. One with both, or with a name, has the members `name`,
//! `attributes` and `children`.

use std::iter::from_fn;

use serde::Serialize;

use crate::block::Parent;
use crate::tree::{Kind, Node, Tree};
use crate::update::Update;
use crate::value::Value;
use crate::xml::{self, XmlWriter};

/// A value that is not written yet.
enum Member<'a> {
    Node(Node<'a>),
    Entries(Parent<'a>),
    Elements(Parent<'a>),
}

/// An object or array whose closing bracket is not written yet.
struct Container<'a> {
    /// The remaining members. Only those of an object have keys.
    members: Box<dyn Iterator<Item = (Option<&'a str>, Member<'a>)> + 'a>,
    brackets: [char; 2],
    /// Whether this is within an XML node that has no XML form. Its descendants are not tested again,
    /// which could take quadratic time.
    is_within_xml: bool,
}

impl<'a> Container<'a> {
    fn object(members: impl Iterator<Item = (&'a str, Member<'a>)> + 'a) -> Self {
        let members = Box::new(members.map(|(key, member)| (Some(key), member)));
        Container { members, brackets: ['{', '}'], is_within_xml: false }
    }

    fn of_nodes(entries: impl Iterator<Item = (&'a str, Node<'a>)> + 'a) -> Self {
        Container::object(entries.map(|(key, node)| (key, Member::Node(node))))
    }

    /// Joins adjacent characters into one string.
    fn array(elements: impl Iterator<Item = Node<'a>> + 'a) -> Self {
        let mut elements = elements.peekable();
        let members = from_fn(move || {
            let mut node = elements.next()?;
            while let (Node::Characters(run), Some(Node::Characters(more))) =
                (&mut node, elements.peek())
            {
                run.push_str(more);
                elements.next();
            }
            Some((None, Member::Node(node)))
        });
        Container { members: Box::new(members), brackets: ['[', ']'], is_within_xml: false }
    }

    fn of_shared_type(tree: &'a Tree<'a>, kind: Kind<'a>, parent: Parent<'a>) -> Self {
        let has_entries = tree.entries(parent).next().is_some();
        let name = match (kind, has_entries, tree.elements(parent).next().is_some()) {
            (Kind::XmlElement(name), ..) => Some(Node::Characters(name.to_owned())),
            (_, true, true) => None,
            (Kind::Map, _, false) | (_, true, _) => {
                return Container::of_nodes(tree.entries(parent));
            }
            _ => return Container::array(tree.elements(parent)),
        };
        let name = name.map(|name| ("name", Member::Node(name)));
        let parts =
            [("attributes", Member::Entries(parent)), ("children", Member::Elements(parent))];
        Container::object(name.into_iter().chain(parts))
    }
}

/// Returns an object with one member for each root. Fails only if `update` is malformed.
pub fn view(update: &[u8]) -> Result<String, String> {
    let tree = Tree::new(Update::union([update])?);
    let mut xml = XmlWriter::new(&tree, update.len());
    let mut output = String::from("{");
    let mut stack = vec![Container::of_nodes(tree.roots())];
    while let Some(container) = stack.last_mut() {
        let Some((key, member)) = container.members.next() else {
            output.push(container.brackets[1]);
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
        let mut is_within_xml = container.is_within_xml;
        let mut child = None;
        match member {
            Member::Entries(parent) => child = Some(Container::of_nodes(tree.entries(parent))),
            Member::Elements(parent) => child = Some(Container::array(tree.elements(parent))),
            Member::Node(Node::Value(value)) => put(&mut output, value),
            Member::Node(Node::Characters(text)) => put(&mut output, text),
            Member::Node(Node::Format(name, value)) => {
                let format = Value::Object([(name.to_owned(), value)].into());
                put(&mut output, Value::Object([("format".to_owned(), format)].into()));
            }
            Member::Node(Node::Shared(kind, parent)) => {
                let is_xml = matches!(kind, Kind::XmlElement(_) | Kind::XmlContent);
                if kind == Kind::Text && tree.has_only_characters(parent) {
                    put(&mut output, tree.text(parent));
                } else if is_xml && !is_within_xml && xml::omits_nothing(&tree, kind, parent) {
                    put(&mut output, xml.write(kind, parent));
                } else {
                    is_within_xml |= is_xml;
                    child = Some(Container::of_shared_type(&tree, kind, parent));
                }
            }
        }
        if let Some(child) = child {
            output.push(child.brackets[0]);
            stack.push(Container { is_within_xml, ..child });
        }
    }
    Ok(output)
}

fn put(output: &mut String, value: impl Serialize) {
    output.push_str(&serde_json::to_string(&value).expect("all keys are strings"));
}
