//! Completes *orphans*: changes inside a value that was removed concurrently.
//!
//! The removal wins, and the conflict shows the changed value. The log supplies its other parts for as long
//! as it has the removal, but only as [digests](crate::digests). The write or join that creates an orphan
//! still has their values, and keeps them in the state's *conflict values* until the conflict is gone.

use std::mem;

use kinfold_reconciler::varint::Fault;

use crate::conflicts::is_settled;
use crate::digests::{Digest, Values};
use crate::elements::{Elements, position_of};
use crate::history::{History, LogReader, Removal};
use crate::state::{Actor, State, is_predecessor};
use crate::tree::{Container, Content, Entry, Key, Node, Stamp};
use crate::view::View;

/// The total size of the conflict values. Every write stores them again.
const MAX_CONFLICT_VALUE_BYTES: usize = 256 << 10;
/// The time of a parent that is given back. It wins over any copy of itself.
const REVIVED_TIME: u64 = u64::MAX;

fn is_changed((key, child): &(Key<'_>, Node<'_>)) -> bool {
    !is_predecessor(key) && (child.is_removed() || child.has_change())
}

fn holds(node: &Node<'_>, kind: Container) -> bool {
    node.entries.iter().any(|entry| match entry.packed() {
        Some((container, _)) => container == kind,
        None => entry.content == Content::Container(kind),
    })
}

/// Returns the removed parent of the orphans of one kind, without the parts that they remove or replace.
fn removed_parent<'a>(
    log: &LogReader<'a>,
    path: &[Key<'a>],
    (orphans, kind): (&Node<'a>, Container),
) -> Result<Node<'a>, Fault> {
    // It may have been removed as part of a value that was written again since.
    let mut parents = Vec::new();
    for depth in 0..=path.len() {
        for Removal { edit, mut tree } in
            log.select_at(&path[..depth], |it| it.sole_write.is_none())?
        {
            let parent = tree.get_mut(&path[depth..]).filter(|parent| holds(parent, kind));
            parents.extend(parent.map(|parent| ((edit.time, edit.counter), mem::take(parent))));
        }
    }
    let newest = parents.into_iter().max_by_key(|(edit, _)| *edit);
    let mut parent = newest.map(|(_, parent)| parent).unwrap_or_default();
    apply_changes(&mut parent, orphans);
    add_earlier_values(log, &mut parent, &mut path.to_vec())?;
    Ok(parent)
}

/// Adds the earlier values of each register that has a digest. The client that has removed the parent may have
/// changed it first, and then only the value that the other client has read is known.
fn add_earlier_values<'a>(
    log: &LogReader<'a>,
    node: &mut Node<'a>,
    path: &mut Vec<Key<'a>>,
) -> Result<(), Fault> {
    if node.entries.iter().any(Entry::is_digest) {
        let removals = log.select_at(path, |_| true)?.into_iter();
        let earlier = removals.flat_map(|removal| removal.tree.entries);
        node.entries.extend(earlier.filter(|entry| match entry.content {
            Content::Json(json) => Container::of(json).is_none(),
            _ => entry.is_digest(),
        }));
    }
    for (key, child) in &mut node.children {
        path.push(key.clone());
        add_earlier_values(log, child, path)?;
        path.pop();
    }
    Ok(())
}

/// Leaves only the newest value of each register, so that a replaced one is no [variant](crate::variants).
fn drop_earlier_values(node: &mut Node<'_>) {
    let is_plain = |entry: &Entry<'_>| entry.is_value() && !entry.is_cumulative();
    let newest = node.entries.iter().filter(|it| is_plain(it)).map(|it| it.stamp.time).max();
    node.entries.retain(|entry| {
        !is_plain(entry)
            || matches!(entry.content, Content::Container(_))
            || Some(entry.stamp.time) == newest
    });
    node.children.iter_mut().for_each(|(_, child)| drop_earlier_values(child));
}

fn apply_changes<'a>(value: &mut Node<'a>, orphans: &Node<'a>) {
    for (key, orphan) in &orphans.children {
        let Some(part) = value.get_mut(std::slice::from_ref(key)) else { continue };
        if orphan.is_removed() {
            *part = Node::default();
            continue;
        }
        if orphan.entries.iter().any(|entry| entry.is_value() && !entry.is_filler()) {
            part.unpack();
            // Sums and texts include their earlier values, and equal containers merge.
            part.entries.retain(|old| {
                old.is_position()
                    || old.is_cumulative()
                    || orphan.entries.iter().any(|it| it.content == old.content)
            });
        }
        apply_changes(part, orphan);
    }
}

/// An array element that is gone, as the concurrent writes have changed it.
pub struct ChangedElement {
    /// The index that it would have.
    pub index: usize,
    /// Its [variants](crate::variants).
    pub values: Vec<String>,
}

/// Gives orphans their parents back, with the parts whose values are known.
pub struct Reviver<'a> {
    log: LogReader<'a>,
    conflict_values: &'a str,
}

impl<'a> Reviver<'a> {
    pub fn new(history: &'a History<'_>, actors: &[Actor<'_>]) -> Result<Self, Fault> {
        Ok(Reviver { log: history.open(actors)?, conflict_values: &history.conflict_values })
    }

    /// Completes an element of the array at the view's path that is gone, and was changed concurrently.
    pub fn element(
        &self,
        view: &mut View<'a, '_>,
        elements: &Elements<'_>,
        (key, orphan): &(Key<'a>, Node<'a>),
    ) -> Result<ChangedElement, Fault> {
        let mut element = ChangedElement { index: elements.shown.len(), values: Vec::new() };
        for kind in [Container::Object, Container::Array] {
            if !orphan.children.iter().any(|it| it.0.container() == kind && is_changed(it)) {
                continue;
            }
            let path = view.path.iter().map(|(key, _)| key).chain([key]).cloned().collect();
            let revived = (key.clone(), self.revive(orphan, path, kind)?);
            element.index = elements.index_at(position_of(&revived));
            let variants = |view: &mut View<'a, '_>| view.container_variants(revived.1, kind);
            element.values.extend(view.enter(key, element.index, variants)?);
        }
        Ok(element)
    }

    /// Returns a copy of the register at `path` that has the parent of its orphans of one kind.
    pub fn revive(
        &self,
        node: &Node<'a>,
        mut path: Vec<Key<'a>>,
        kind: Container,
    ) -> Result<Node<'a>, Fault> {
        let mut revived = node.clone();
        revived.children.retain(|(key, _)| !is_predecessor(key));
        self.add_parents(&mut revived, &mut path, kind)?;
        Ok(revived)
    }

    fn add_parents(
        &self,
        node: &mut Node<'a>,
        path: &mut Vec<Key<'a>>,
        kind: Container,
    ) -> Result<(), Fault> {
        if !holds(node, kind) {
            let mut parent = removed_parent(&self.log, path, (node, kind))?;
            let mut values = Values::default();
            values.want(&parent);
            values.search(self.conflict_values);
            values.recover(&mut parent);
            parent.retain(&|entry| !entry.is_digest());
            drop_earlier_values(&mut parent);
            node.union(parent);
            let stamp = Stamp { time: REVIVED_TIME, ..Stamp::default() };
            node.entries.push(Entry { stamp, content: Content::Container(kind) });
        }
        for (key, child) in &mut node.children {
            let orphan = child.children.iter().find(|it| is_changed(it));
            if let Some(kind) = orphan.map(|(key, _)| key.container())
                && !child.entries.iter().any(Entry::is_value)
            {
                path.push(key.clone());
                self.add_parents(child, path, kind)?;
                path.pop();
            }
        }
        Ok(())
    }
}

/// A register with orphans of one kind, and its path.
type OrphanSite<'n, 'a> = (Vec<Key<'a>>, &'n Node<'a>, Container);

fn find_orphans<'n, 'a>(
    node: &'n Node<'a>,
    path: &mut Vec<Key<'a>>,
    found: &mut Vec<OrphanSite<'n, 'a>>,
) {
    for kind in [Container::Object, Container::Array] {
        let mut children = node.children.iter().filter(|(key, _)| key.container() == kind);
        if !holds(node, kind) && children.any(is_changed) {
            found.push((path.clone(), node, kind));
        }
    }
    for (key, child) in &node.children {
        if !child.children.is_empty() && !is_predecessor(key) && !is_settled(child, 0) {
            path.push(key.clone());
            find_orphans(child, path, found);
            path.pop();
        }
    }
}

/// Sets the conflict values of a new state from the states and the `request` from which it stems. Returns the
/// digests whose values none of them has.
pub fn keep_conflict_values<'s>(
    state: &mut State<'_>,
    sources: impl FnOnce() -> Result<Vec<State<'s>>, Fault>,
    request: Option<(Stamp, &str)>,
) -> Result<Vec<Digest>, Fault> {
    let mut orphans = Vec::new();
    if state.history.is_compact() {
        find_orphans(&state.root, &mut Vec::new(), &mut orphans);
    }
    if orphans.is_empty() {
        return Ok(Vec::new());
    }
    let (sources, log) = (sources()?, state.history.open(&state.actors)?);
    let mut values = Values::default();
    for (path, node, kind) in &orphans {
        values.want(&removed_parent(&log, path, (node, *kind))?);
    }
    if values.is_empty() {
        return Ok(Vec::new());
    }
    if let Some((write, body)) = request {
        let mut has_orphan = false;
        for (_, node, _) in &orphans {
            node.for_each(&mut |entry| has_orphan |= entry.stamp.is_same_write(write));
        }
        if has_orphan {
            values.search(body);
        }
    }
    values.search_tree(&state.root);
    for source in &sources {
        values.search_tree(&source.root);
        values.search(&source.history.conflict_values);
        if !source.history.is_compact() {
            let log = source.history.open(&source.actors)?;
            for (path, ..) in &orphans {
                log.select_at(path, |_| true)?.iter().for_each(|it| values.search_tree(&it.tree));
            }
        }
    }
    let mut bytes = 0;
    let kept = values.found().take_while(|json| {
        bytes += json.len();
        bytes <= MAX_CONFLICT_VALUE_BYTES
    });
    let (kept, missing) = (Vec::from_iter(kept).join(","), values.missing().collect());
    if !kept.is_empty() {
        state.history.conflict_values = format!("[{kept}]").into();
    }
    Ok(missing)
}
