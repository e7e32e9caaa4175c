//! Reads the visible content of a document, which excludes deleted and pending blocks.
//!
//! Guarantees: every valid update can be read. Loading it into a `yrs` document instead would fail
//! on deeply nested shared types, and on some JSON that Yjs accepts.

use std::collections::BTreeMap;
use std::iter::successors;

use crate::block::{Block, Parent, Position};
use crate::compact;
use crate::document::Document;
use crate::update::Update;
use crate::value::Value;
use crate::wire::{
    self, BINARY, EMBED, FORMAT, Parsed, Parser, SHARED_TYPE, STRING, SUBDOCUMENT, VALUES,
};

/// The kind of a shared type.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind<'a> {
    Array,
    Map,
    Text,
    /// An XML element with this name.
    XmlElement(&'a str),
    /// An XML fragment or XML text, which has no tags of its own.
    XmlContent,
}

/// An element of a sequence, or a value in a map.
pub enum Node<'a> {
    Value(Value),
    Characters(String),
    /// Sets a format of the following text, or removes it if the value is null.
    Format(&'a str, Value),
    Shared(Kind<'a>, Parent<'a>),
}

/// The shared types of a document.
pub struct Tree<'a> {
    blocks: Vec<Block<'a>>,
    document: Document,
    /// The first block of each sequence, and of each map key.
    heads: BTreeMap<(Parent<'a>, Option<&'a str>), usize>,
}

impl<'a> Tree<'a> {
    /// Loads an update.
    pub fn new(update: Update<'a>) -> Self {
        let (Update { blocks, .. }, document) = compact::compact(update);
        let mut heads = BTreeMap::new();
        for (index, block) in blocks.iter().enumerate() {
            if let Position::First(parent, key) = block.position
                && let Some(head) = document.list_of(index).and_then(|list| list.head)
            {
                heads.insert((parent, key), head);
            }
        }
        Tree { blocks, document, heads }
    }

    /// Returns the roots, sorted by name.
    pub fn roots(&self) -> impl Iterator<Item = (&'a str, Node<'a>)> {
        let mut parents = Vec::from_iter(self.heads.keys().map(|(parent, _)| *parent));
        parents.dedup();
        parents.into_iter().filter_map(|parent| match parent {
            Parent::Root(name) => Some((name, Node::Shared(self.infer_kind(parent), parent))),
            Parent::Nested(_) => None,
        })
    }

    /// Returns the elements of an array or a text, or the children of an XML node.
    pub fn elements(&self, parent: Parent<'a>) -> impl Iterator<Item = Node<'a>> {
        self.sequence(parent).flat_map(nodes)
    }

    /// Returns the entries of a map, or the attributes of an XML element, sorted by key.
    pub fn entries(&self, parent: Parent<'a>) -> impl Iterator<Item = (&'a str, Node<'a>)> {
        self.heads
            .range((parent, Some(""))..)
            .take_while(move |((other, _), _)| *other == parent)
            .filter_map(move |(&(_, key), _)| {
                key.zip(self.visible(parent, key).flat_map(nodes).last())
            })
    }

    /// Returns a text without its formats and embeds.
    pub fn text(&self, parent: Parent<'a>) -> String {
        self.sequence(parent).filter(|block| block.kind == STRING).map(characters).collect()
    }

    /// Returns whether [`Tree::text`] is the whole content of a shared type.
    pub fn has_only_characters(&self, parent: Parent<'a>) -> bool {
        self.sequence(parent).all(|block| block.kind == STRING)
            && self.entries(parent).next().is_none()
    }

    /// Infers the kind of a root from its content, because only the clients know it.
    fn infer_kind(&self, root: Parent<'a>) -> Kind<'a> {
        if self.sequence(root).any(|block| block.kind == STRING) {
            Kind::Text
        } else if self.entries(root).next().is_some() {
            Kind::Map
        } else {
            Kind::Array
        }
    }

    fn sequence(&self, parent: Parent<'a>) -> impl Iterator<Item = &Block<'a>> {
        self.visible(parent, None)
    }

    fn visible(
        &self,
        parent: Parent<'a>,
        key: Option<&'a str>,
    ) -> impl Iterator<Item = &Block<'a>> {
        self.list(parent, key).filter(|block| !block.is_deleted())
    }

    /// Returns the blocks of a sequence, or of one key of a map, including the deleted ones.
    pub fn list(
        &self,
        parent: Parent<'a>,
        key: Option<&'a str>,
    ) -> impl Iterator<Item = &Block<'a>> {
        let head = self.heads.get(&(parent, key)).copied();
        successors(head, |index| self.document.right_of(*index)).map(|index| &self.blocks[index])
    }
}

fn characters(block: &Block<'_>) -> String {
    let [before, after] =
        block.lone_surrogates.map(|is_lone| if is_lone { "\u{fffd}" } else { "" });
    [before, &String::from_utf8_lossy(block.content), after].concat()
}

/// Decodes the content of a block that is not deleted.
fn nodes<'a>(block: &Block<'a>) -> impl Iterator<Item = Node<'a>> {
    let mut content = Parser::new(block.content);
    let count = if block.kind == VALUES { block.len } else { 1 };
    (0..count).map(move |_| read_node(block, &mut content).expect("decoding validated the block"))
}

fn read_node<'a>(block: &Block<'a>, content: &mut Parser<'a>) -> Parsed<Node<'a>> {
    Ok(match block.kind {
        STRING => Node::Characters(characters(block)),
        BINARY => Node::Value(Value::Bytes(content.bytes()?.to_vec())),
        EMBED => Node::Value(Value::from_json(content.string()?)),
        FORMAT => Node::Format(content.string()?, Value::from_json(content.string()?)),
        SUBDOCUMENT => {
            let guid = Value::String(content.string()?.to_owned());
            Node::Value(Value::Object([("guid".to_owned(), guid)].into()))
        }
        SHARED_TYPE => {
            let kind = match content.byte()? {
                wire::ARRAY_TYPE => Kind::Array,
                wire::MAP_TYPE => Kind::Map,
                wire::TEXT_TYPE => Kind::Text,
                wire::XML_ELEMENT_TYPE => Kind::XmlElement(content.string()?),
                _ => Kind::XmlContent,
            };
            Node::Shared(kind, Parent::Nested(block.id))
        }
        _ => Node::Value(content.decode_value()?),
    })
}
