//! Lists the values that have lost to a concurrent change.

use std::collections::BTreeSet;
use std::mem;

use kinfold_reconciler::json::text;
use kinfold_reconciler::varint::Fault;

use crate::elements::inherited_family;
use crate::options::{self, Policy};
use crate::orphans::{Reviver, is_revived};
use crate::state::{State, is_predecessor};
use crate::tree::{Container, Content, Entry, Key, Node};
use crate::view::{Candidate, Resolution, View};

/// Returns whether each register of a tree has one entry that accounts for its children, and no element can
/// have a copy. Apart from an object's [trace](is_expired_marker), a removal counts only if it is later than
/// `horizon`.
pub fn is_settled(node: &Node<'_>, horizon: u64) -> bool {
    let mut entries = node.entries.iter().filter(|entry| !entry.is_position());
    match (entries.next(), entries.next()) {
        (Some(Entry { content: Content::Container(container), .. }), None) => {
            let mut may_have_trace = *container == Container::Object;
            node.children.iter().all(|child| {
                let mut is_trace =
                    || is_expired_marker(&child.1, horizon) && mem::take(&mut may_have_trace);
                child.0.container() == *container
                    && inherited_family(child).is_none()
                    && (is_settled(&child.1, horizon) || is_trace())
            })
        }
        (Some(Entry { content: Content::Removed, stamp }), None) if stamp.time <= horizon => false,
        (Some(_), None) => node.children.is_empty(),
        _ => false,
    }
}

/// Returns whether a node only marks a removal that the log has dropped. An object keeps its newest such
/// marker as a *trace*, which shows a client with an older version that it may have missed a removal.
pub fn is_expired_marker(node: &Node<'_>, horizon: u64) -> bool {
    let is_expired =
        |entry: &Entry<'_>| entry.content == Content::Removed && entry.stamp.time <= horizon;
    node.is_removed() && node.children.is_empty() && node.entries.iter().all(is_expired)
}

/// What a value has lost against, or won over, outside of its own register.
#[derive(Default)]
struct Rivals {
    /// The values of other copies of an element, the predecessors of a document, or joined tuples.
    values: Vec<String>,
    /// Whether the element was removed.
    is_removed: bool,
}

/// Finds the conflicts of a tree.
pub struct Conflicts<'a, 'v> {
    view: View<'a, 'v>,
    /// `None` if the conflicts are only counted.
    reviver: Option<Reviver<'a>>,
    count: u32,
    json: Vec<u8>,
}

impl<'a, 'v> Conflicts<'a, 'v> {
    /// Returns the number of paths that have a conflict.
    pub fn count(view: View<'a, 'v>, root: &Node<'a>) -> Result<u32, Fault> {
        let mut conflicts = Conflicts { view, reviver: None, count: 0, json: Vec::new() };
        conflicts.visit_root(root)?;
        Ok(conflicts.count)
    }

    /// Returns the conflicts as a JSON array.
    pub fn list(view: View<'a, 'v>, state: &'a State<'a>) -> Result<Vec<u8>, Fault> {
        let reviver = Some(Reviver::new(state)?);
        let mut conflicts = Conflicts { view, reviver, count: 0, json: vec![b'['] };
        conflicts.visit_root(&state.root)?;
        conflicts.json.pop_if(|last| *last == b',');
        conflicts.json.push(b']');
        Ok(conflicts.json)
    }

    fn visit_root(&mut self, root: &Node<'a>) -> Result<(), Fault> {
        let mut values = Vec::new();
        for (_, holder) in root.children.iter().filter(|(key, _)| is_predecessor(key)).rev() {
            for (_, predecessor) in &holder.children {
                values.extend(self.view.json(predecessor)?);
            }
        }
        self.visit(root, Rivals { values, is_removed: false })
    }

    fn visit(&mut self, node: &Node<'a>, mut rivals: Rivals) -> Result<(), Fault> {
        rivals.values.extend(self.joined_tuples(node)?);
        if !rivals.values.is_empty() {
            let mut known = BTreeSet::from_iter(self.view.json(node)?);
            rivals.values.retain(|json| known.insert(json.clone()));
        }
        if rivals.values.is_empty() && !rivals.is_removed && is_settled(node, 0) {
            return Ok(());
        }
        let resolution = self.view.resolve(node)?;
        let has_orphans =
            [Container::Object, Container::Array].iter().any(|kind| self.has_orphans(node, *kind));
        let has_change = node.entries.iter().any(|entry| entry.is_value() && !entry.is_filler());
        rivals.is_removed |= has_change && node.is_removed();
        if !resolution.losers.is_empty()
            || has_orphans
            || rivals.is_removed
            || !rivals.values.is_empty()
        {
            self.count += 1;
            if self.reviver.is_some() {
                self.describe(node, &resolution, rivals)?;
            }
        }
        match resolution.container() {
            Some(Container::Array) => self.visit_elements(node),
            Some(Container::Object) => {
                let mut fields =
                    node.children.iter().filter(|(key, _)| matches!(key, Key::Field(_)));
                fields.try_for_each(|child| self.visit_child(child, 0, Rivals::default()))
            }
            None => Ok(()),
        }
    }

    /// Returns the concurrent creations of an array, newest first, if they look like *tuples*, in which an index is a
    /// place: equally many numbers, such as coordinates, or values among vacancies, or sums. The array has the
    /// elements of all, which no client may have meant.
    fn joined_tuples(&mut self, node: &Node<'a>) -> Result<Vec<String>, Fault> {
        let creations = self.view.creations(node);
        if creations.len() < 2
            || *self.view.policy() == Policy::Set
            || self.view.resolve(node)?.container() != Some(Container::Array)
        {
            return Ok(Vec::new());
        }
        let mut arrays = Vec::new();
        for creation in creations.into_iter().rev() {
            let mut created = node.clone();
            created.retain(&|entry| entry.stamp.is_same_write(creation));
            arrays.extend(
                self.view.json(&created)?.filter(|json| json != "[]" && !arrays.contains(json)),
            );
        }
        let lengths = BTreeSet::from_iter(arrays.iter().map(|json| text::items(json).count()));
        let are_numbers = arrays
            .iter()
            .flat_map(|json| json.bytes())
            .all(|byte| b"[],+-.0123456789e".contains(&byte));
        let is_vacancy = |json: &str| matches!(json, "null" | r#""""#);
        let has_vacancy = arrays.iter().any(|json| text::items(json).any(is_vacancy));
        let have_one_shape = lengths.len() == 1 && !lengths.contains(&1);
        let are_sums = are_numbers && self.view.options.has_sum_below(&self.view.path);
        let are_tuples =
            arrays.len() > 1 && (are_sums || have_one_shape && (are_numbers || has_vacancy));
        Ok(if are_tuples { arrays } else { Vec::new() })
    }

    fn visit_elements(&mut self, node: &Node<'a>) -> Result<(), Fault> {
        let elements = self.view.elements(node)?;
        for (index, element) in elements.shown.iter().enumerate() {
            let is_removed = elements.removals.contains_key(&element.child);
            let mut rivals = Rivals { values: Vec::new(), is_removed };
            for copy in elements.copies.get(&element.child).into_iter().flatten() {
                let (key, copy) = &node.children[*copy];
                rivals
                    .values
                    .extend(self.view.enter(key, index, |view| view.variants(copy.clone()))?);
            }
            self.visit_child(&node.children[element.child], index, rivals)?;
        }
        Ok(())
    }

    fn visit_child(
        &mut self,
        (key, child): &(Key<'a>, Node<'a>),
        index: usize,
        rivals: Rivals,
    ) -> Result<(), Fault> {
        self.view.path.push((key.clone(), index));
        self.visit(child, rivals)?;
        self.view.path.pop();
        Ok(())
    }

    /// Returns whether a register has orphans of this kind. A removed element has no index, so it counts
    /// towards its array.
    fn has_orphans(&self, node: &Node<'a>, kind: Container) -> bool {
        let is_held = node.entries.iter().any(|entry| entry.content == Content::Container(kind));
        let mut children = node.children.iter().filter(|(key, _)| key.container() == kind);
        children.any(|(key, child)| match is_held {
            _ if is_predecessor(key) => false,
            true => kind == Container::Array && !self.view.is_present(child) && child.has_change(),
            false => child.is_removed() || child.has_change(),
        })
    }

    fn describe(
        &mut self,
        node: &Node<'a>,
        resolution: &Resolution<'a>,
        rivals: Rivals,
    ) -> Result<(), Fault> {
        let mut values = vec![self.view.json(node)?];
        for loser in &resolution.losers {
            let variants = match *loser {
                Candidate::Container(kind) => {
                    self.view.container_variants(node.clone(), kind, &|_| true)?
                }
                loser => vec![self.view.json_of(node, loser)?],
            };
            add_variants(&mut values, variants);
        }
        values.extend(rivals.values.into_iter().map(Some));
        for kind in [Container::Object, Container::Array] {
            if let Some(reviver) = &self.reviver
                && self.has_orphans(node, kind)
            {
                let path = self.view.path.iter().map(|(key, _)| key.clone()).collect();
                let revived = reviver.revive(node, path, kind)?;
                // The other elements of an array list their own conflicts.
                let is_shown = resolution.container() == Some(kind);
                let counts = |child: &Node<'_>| !is_shown || is_revived(child);
                add_variants(&mut values, self.view.container_variants(revived, kind, &counts)?);
            }
        }
        if rivals.is_removed {
            values.push(None);
        }
        self.json.extend_from_slice(br#"{"path":"#);
        text::put_string(&mut self.json, &options::pointer(&self.view.path));
        if let Some(index) = values.iter().position(Option::is_none) {
            self.json.extend_from_slice(format!(r#","removed":{index}"#).as_bytes());
        }
        let values = Vec::from_iter(values.iter().map(|value| value.as_deref().unwrap_or("null")));
        self.json.extend_from_slice(format!(r#","values":[{}]}},"#, values.join(",")).as_bytes());
        Ok(())
    }
}

/// Adds the first variant of a value, and each further one that is new.
fn add_variants(values: &mut Vec<Option<String>>, variants: Vec<String>) {
    for (index, variant) in variants.into_iter().map(Some).enumerate() {
        if index == 0 || !values.contains(&variant) {
            values.push(variant);
        }
    }
}
