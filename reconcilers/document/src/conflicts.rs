//! Lists the values that have lost to a concurrent change.

use std::collections::BTreeSet;
use std::mem;

use kinfold_reconciler::json::text;
use kinfold_reconciler::varint::Fault;

use crate::elements::{Elements, inherited_family};
use crate::orphans::{ChangedElement, Reviver};
use crate::state::{State, is_predecessor};
use crate::tree::{Container, Content, Entry, Key, Node, unquote};
use crate::view::{Candidate, Resolution, View};
use crate::{old_tuples, options};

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
    /// The values of other copies of an element, or the predecessors of a document.
    values: Vec<String>,
    /// Whether the element was removed.
    is_removed: bool,
    /// Whether an element that it has replaced was changed. Only a list has the values of that one.
    has_changed_predecessor: bool,
}

/// Finds the conflicts of a tree.
pub struct Conflicts<'a, 'v> {
    view: View<'a, 'v>,
    /// `None` if the conflicts are only counted.
    reviver: Option<Reviver<'a>>,
    has_old_tuples: bool,
    count: u32,
    json: Vec<u8>,
}

impl<'a, 'v> Conflicts<'a, 'v> {
    fn find(
        view: View<'a, 'v>,
        state: &State<'a>,
        reviver: Option<Reviver<'a>>,
    ) -> Result<Self, Fault> {
        let has_old_tuples = !state.history.is_current_revision;
        let mut conflicts = Conflicts { view, reviver, has_old_tuples, count: 0, json: Vec::new() };
        conflicts.visit_root(&state.root)?;
        Ok(conflicts)
    }

    /// Returns the number of conflicts.
    pub fn count(view: View<'a, 'v>, state: &State<'a>) -> Result<u32, Fault> {
        Ok(Conflicts::find(view, state, None)?.count)
    }

    /// Returns the conflicts as a JSON array.
    pub fn list(view: View<'a, 'v>, state: &'a State<'a>) -> Result<Vec<u8>, Fault> {
        let reviver = Reviver::new(&state.history, &state.actors)?;
        let mut json = Conflicts::find(view, state, Some(reviver))?.json;
        json.pop_if(|last| *last == b',');
        json.insert(0, b'[');
        json.push(b']');
        Ok(json)
    }

    fn visit_root(&mut self, root: &Node<'a>) -> Result<(), Fault> {
        let mut values = Vec::new();
        for (_, holder) in root.children.iter().filter(|(key, _)| is_predecessor(key)).rev() {
            for (_, predecessor) in &holder.children {
                values.extend(self.view.json(predecessor)?);
            }
        }
        self.visit(root, Rivals { values, ..Rivals::default() })
    }

    fn visit(&mut self, node: &Node<'a>, mut rivals: Rivals) -> Result<(), Fault> {
        if self.has_old_tuples {
            rivals.values.extend(old_tuples::creations(&mut self.view, node)?);
        }
        if !rivals.values.is_empty() {
            let canonical = |json: &String| text::normalized(json).into_owned();
            let mut known = BTreeSet::from_iter(self.view.json(node)?.as_ref().map(canonical));
            rivals.values.retain(|json| known.insert(canonical(json)));
        }
        let has_change = node.entries.iter().any(|entry| entry.is_value() && !entry.is_filler());
        rivals.is_removed |= has_change && node.is_removed();
        let has_rivals =
            !rivals.values.is_empty() || rivals.is_removed || rivals.has_changed_predecessor;
        if !has_rivals && is_settled(node, 0) {
            return Ok(());
        }
        let resolution = self.view.resolve(node)?;
        let has_orphans = [Container::Object, Container::Array]
            .into_iter()
            .any(|kind| self.has_orphans(node, &resolution, kind));
        if has_rivals || has_orphans || !resolution.losers.is_empty() {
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

    fn visit_elements(&mut self, node: &Node<'a>) -> Result<(), Fault> {
        let elements = self.view.elements(node)?;
        self.count += elements.removed.len() as u32;
        let mut removed = self.complete(node, &elements, &elements.removed)?;
        removed.sort_by_key(|element| element.index);
        let mut removed = removed.into_iter().peekable();
        for (index, element) in elements.shown.iter().enumerate() {
            while let Some(element) = removed.next_if(|element| element.index == index) {
                self.describe_removed(element);
            }
            let rivals = self.rivals_of(node, &elements, index)?;
            self.visit_child(&node.children[element.child], index, rivals)?;
        }
        removed.for_each(|element| self.describe_removed(element));
        Ok(())
    }

    /// Returns what conflicts with the element at `index`.
    fn rivals_of(
        &mut self,
        node: &Node<'a>,
        elements: &Elements<'_>,
        index: usize,
    ) -> Result<Rivals, Fault> {
        let child = elements.shown[index].child;
        let is_removed = elements.removals.contains_key(&child);
        let mut rivals = Rivals { is_removed, ..Rivals::default() };
        for copy in elements.copies.get(&child).into_iter().flatten() {
            let (key, copy) = &node.children[*copy];
            rivals.is_removed |= copy.is_removed();
            rivals.values.extend(self.view.enter(key, index, |view| view.variants(copy.clone()))?);
        }
        if let Some(replaced) = elements.replaced.get(&child) {
            let (json, mut changed) =
                (self.view.element_json(&node.children[child], index)?, replaced.clone());
            changed.retain(|orphan| !has_changes_of(&json, &node.children[*orphan].1));
            rivals.has_changed_predecessor = !changed.is_empty();
            let changed = self.complete(node, elements, &changed)?;
            rivals.values.extend(changed.into_iter().flat_map(|element| element.values));
        }
        Ok(rivals)
    }

    /// Returns the values of elements that are gone, or nothing if the conflicts are only counted.
    fn complete(
        &mut self,
        node: &Node<'a>,
        elements: &Elements<'_>,
        gone: &[usize],
    ) -> Result<Vec<ChangedElement>, Fault> {
        let Some(reviver) = &self.reviver else { return Ok(Vec::new()) };
        let children = gone.iter().map(|child| &node.children[*child]);
        children.map(|child| reviver.element(&mut self.view, elements, child)).collect()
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

    /// Returns whether a register has orphans of this kind. The array that a read shows lists its own, by element.
    fn has_orphans(&self, node: &Node<'a>, resolution: &Resolution<'a>, kind: Container) -> bool {
        if resolution.container() == Some(kind) {
            return false;
        }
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
                Candidate::Container(kind) => self.view.container_variants(node.clone(), kind)?,
                loser => vec![self.view.json_of(node, loser)?],
            };
            add_variants(&mut values, variants);
        }
        values.extend(rivals.values.into_iter().map(Some));
        for kind in [Container::Object, Container::Array] {
            if let Some(reviver) = &self.reviver
                && self.has_orphans(node, resolution, kind)
            {
                let path = self.view.path.iter().map(|(key, _)| key.clone()).collect();
                let revived = reviver.revive(node, path, kind)?;
                add_variants(&mut values, self.view.container_variants(revived, kind)?);
            }
        }
        if rivals.is_removed {
            values.push(None);
        }
        self.put(&options::pointer(&self.view.path), values);
        Ok(())
    }

    fn describe_removed(&mut self, ChangedElement { index, values: variants }: ChangedElement) {
        let mut values = vec![None];
        add_variants(&mut values, variants);
        self.put(&format!("{}/{index}", options::pointer(&self.view.path)), values);
    }

    /// Appends a conflict. `None` stands for a removal.
    fn put(&mut self, pointer: &str, values: Vec<Option<String>>) {
        self.json.extend_from_slice(br#"{"path":"#);
        text::put_string(&mut self.json, pointer);
        if let Some(index) = values.iter().position(Option::is_none) {
            self.json.extend_from_slice(format!(r#","removed":{index}"#).as_bytes());
        }
        let values = Vec::from_iter(values.iter().map(|value| value.as_deref().unwrap_or("null")));
        self.json.extend_from_slice(format!(r#","values":[{}]}},"#, values.join(",")).as_bytes());
    }
}

/// Returns whether a value has all that was changed in the fields of an `orphan`, as it does after equal changes.
fn has_changes_of(json: &str, orphan: &Node<'_>) -> bool {
    let is_object = Container::of(json) == Some(Container::Object);
    orphan.children.iter().all(|(key, change)| {
        let (Key::Field(name), true) = (key, is_object) else { return false };
        let field = text::members(json).find(|(other, _)| unquote(other) == *name).map(|it| it.1);
        let has_entry = |entry: &Entry<'_>| match entry.content {
            Content::Json(json) | Content::Whole(json) => {
                entry.is_filler() || field.is_some_and(|field| text::is_equal(field, json))
            }
            Content::Removed => field.is_none(),
            _ => false,
        };
        change.entries.iter().all(has_entry) && has_changes_of(field.unwrap_or_default(), change)
    })
}

/// Adds the first variant of a value, and each further one that is new.
fn add_variants(values: &mut Vec<Option<String>>, variants: Vec<String>) {
    for (index, variant) in variants.into_iter().map(Some).enumerate() {
        if index == 0 || !values.contains(&variant) {
            values.push(variant);
        }
    }
}
