//! Edits an array with the policy `set`.

use std::collections::BTreeMap;

use kinfold_reconciler::json::text;

use super::arrays::Fate;
use super::{Children, Editor, Outcome};
use crate::patch::Intent;
use crate::tree::{Content, Key, Node};

/// A member of the new set.
struct Member<'a> {
    json: &'a str,
    /// Whether the write names it. It is then added again, so that it wins over a concurrent removal.
    is_named: bool,
    /// Whether it stays from the client's version.
    is_present: bool,
}

impl<'a> Editor<'a, '_> {
    pub(super) fn write_set(
        &mut self,
        node: &mut Node<'a>,
        new: &'a str,
        intent: &Intent<'_>,
    ) -> Outcome {
        let mut members = BTreeMap::new();
        for (index, json) in text::items(new).enumerate() {
            let new = Member { json, is_named: false, is_present: false };
            members.entry(text::normalized(json)).or_insert(new).is_named |=
                intent.names_element(index);
        }
        let mut fates = vec![Fate::Removed; node.children.len()];
        for (json, child) in self.view.members(node)? {
            if let Some(member) = members.get_mut(&*text::normalized(&json)) {
                member.is_present = !member.is_named;
                fates[child] = if member.is_named { Fate::Dropped } else { Fate::Kept };
            }
        }
        self.remove_elements(node, &fates, intent);
        let mut children = Children::new(node);
        for Member { json, .. } in members.into_values().filter(|member| !member.is_present) {
            self.require_known(json)?;
            let child = children.get(&Key::Member(json));
            self.enter(&Key::Member(json), 0, |editor| editor.remove(child));
            self.add(child, Content::Json(""));
        }
        children.finish();
        Ok(())
    }
}
