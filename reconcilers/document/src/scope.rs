//! Narrows a tree to the fields that a patch names, so that the others are neither rendered nor compared.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem;

use kinfold_reconciler::json::text;

use crate::options::Policy;
use crate::tree::{Container, Content, Entry, Key, Node, unquote};
use crate::view::View;

/// The parts of a value that a write reads or changes.
pub enum Scope<'p> {
    All,
    /// Only these fields, if the value is an object.
    Fields(BTreeMap<Cow<'p, str>, Scope<'p>>),
}

impl<'p> Scope<'p> {
    pub fn of_merge_patch(patch: &'p str) -> Self {
        if Container::of(patch) != Some(Container::Object) {
            return Scope::All;
        }
        let field = |(name, value)| (unquote(name), Scope::of_merge_patch(value));
        Scope::Fields(text::members(patch).map(field).collect())
    }

    /// Returns the scope that has the values at these paths.
    pub fn of_paths(paths: impl Iterator<Item = &'p [String]>) -> Self {
        let mut scope = Scope::Fields(BTreeMap::new());
        paths.for_each(|path| scope.include(path));
        scope
    }

    fn include(&mut self, path: &'p [String]) {
        match (self, path) {
            (Scope::All, _) => {}
            // No document is that deep, and neither is the recursion.
            (scope, path) if path.is_empty() || path.len() > text::MAX_DEPTH + 1 => {
                *scope = Scope::All
            }
            (Scope::Fields(fields), path) => {
                let field = fields.entry(Cow::Borrowed(&path[0]));
                field.or_insert_with(|| Scope::Fields(BTreeMap::new())).include(&path[1..]);
            }
        }
    }

    /// Moves what is in scope to a new tree. It leaves empty nodes behind, until [`put_back`] is called.
    pub fn extract<'a>(&self, node: &mut Node<'a>, view: &mut View<'a, '_>) -> Node<'a> {
        let Scope::Fields(fields) = self else { return mem::take(node) };
        let is_object = |entry: &Entry<'_>| match entry.content {
            Content::Json(json) => Container::of(json) == Some(Container::Object),
            ref content => *content == Content::Container(Container::Object),
        };
        // Otherwise the register's value can depend on all of its children.
        let is_plain_object = !node.entries.is_empty()
            && node.entries.iter().all(is_object)
            && *view.policy() != Policy::Whole;
        if !is_plain_object {
            return mem::take(node);
        }
        node.unpack();
        let mut children = Vec::with_capacity(fields.len());
        for (name, scope) in fields {
            if let Ok(index) = node.find(&Key::Field(Cow::Borrowed(name))) {
                let (key, child) = &mut node.children[index];
                children.push((key.clone(), view.enter(key, 0, |view| scope.extract(child, view))));
            }
        }
        Node { entries: mem::take(&mut node.entries), children }
    }
}

/// Returns an [extracted](Scope::extract) tree to its place, after it has been edited.
pub fn put_back<'a>(node: &mut Node<'a>, extracted: Node<'a>) {
    if node.children.is_empty() {
        return *node = extracted;
    }
    node.entries = extracted.entries;
    let mut added = Vec::new();
    for (key, child) in extracted.children {
        match node.find(&key) {
            Ok(index) => put_back(&mut node.children[index].1, child),
            Err(_) => added.push((key, child)),
        }
    }
    node.add_children(added);
}
