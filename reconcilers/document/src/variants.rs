//! Lists the *variants* of a losing value that has concurrent changes inside it.
//!
//! Those have no path in the document, so they cannot be conflicts of their own. Each further variant has the
//! next value of each of them instead, and so every value occurs in one.

use kinfold_reconciler::varint::Fault;

use crate::tree::{Container, Key, Node};
use crate::view::{Candidate, View};

/// The size up to which a value gets further variants, each of which is as large as the value.
const MAX_VARIANT_BYTES: usize = 2 << 20;

fn has_room(variants: &[String]) -> bool {
    variants.iter().map(String::len).sum::<usize>() < MAX_VARIANT_BYTES
}

impl<'a> View<'a, '_> {
    /// Returns the variants of a register's value.
    pub fn variants(&mut self, mut node: Node<'a>) -> Result<Vec<String>, Fault> {
        let mut variants = Vec::from_iter(self.json(&node)?);
        while has_room(&variants) && self.drop_winners(&mut node)? {
            variants.extend(self.json(&node)?);
        }
        Ok(variants)
    }

    /// Returns the variants of the value that consists of a register's children of one kind.
    pub fn container_variants(
        &mut self,
        mut node: Node<'a>,
        kind: Container,
    ) -> Result<Vec<String>, Fault> {
        let mut variants = vec![self.json_of(&node, Candidate::Container(kind))?];
        while has_room(&variants) && self.drop_child_winners(&mut node, kind)? {
            variants.push(self.json_of(&node, Candidate::Container(kind))?);
        }
        Ok(variants)
    }

    /// Removes the innermost values that hide others. Returns whether there was any.
    fn drop_winners(&mut self, node: &mut Node<'a>) -> Result<bool, Fault> {
        let resolution = self.resolve(node)?;
        if let Some(kind) = resolution.container()
            && self.drop_child_winners(node, kind)?
        {
            return Ok(true);
        }
        let has_losers = !resolution.losers.is_empty();
        node.entries.retain(|entry| !has_losers || self.candidate(entry) != resolution.winner);
        Ok(has_losers)
    }

    fn drop_child_winners(&mut self, node: &mut Node<'a>, kind: Container) -> Result<bool, Fault> {
        // Each shown child, and whether it hides a copy.
        let mut shown = Vec::new();
        if kind == Container::Object {
            let is_field = |child: &usize| matches!(node.children[*child].0, Key::Field(_));
            shown.extend((0..node.children.len()).filter(is_field).map(|child| (child, false)));
        } else {
            let elements = self.elements(node)?;
            let children = elements.shown.iter().map(|element| element.child);
            shown.extend(children.map(|child| (child, elements.copies.contains_key(&child))));
        }
        let mut has_dropped = false;
        for (index, (child, hides_copy)) in shown.into_iter().enumerate() {
            let (key, child) = &mut node.children[child];
            if self.enter(key, index, |view| view.drop_winners(child))? {
                has_dropped = true;
            } else if hides_copy {
                (*child, has_dropped) = (Node::default(), true);
            }
        }
        Ok(has_dropped)
    }
}
