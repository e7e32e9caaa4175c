//! The model's table: a real sibling set, and a data type whose documents are sets of bytes.

use std::collections::BTreeSet;

use bytes::Bytes;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::NodeId;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::lifecycle::{IncarnationsOf, Lifecycle, LifecycleRules};
use kinfold_causality::restore::rewrite_for_restore;
use kinfold_causality::siblings::{SiblingSet, Version};

use crate::outbox::{Close, CloseCause};
use crate::room::{Comparison, Content, Snapshot, Task, TaskResult};

/// A document, an update or a state vector: the ids of its edits.
pub type Doc = BTreeSet<u8>;

pub const MAX_DOCUMENT_BYTES: usize = 1_000;
/// The edit that exceeds the size limit.
pub const OVERSIZED_EDIT: u8 = 0;

pub fn encode(doc: &Doc) -> Bytes {
    let padding = if doc.contains(&OVERSIZED_EDIT) { MAX_DOCUMENT_BYTES } else { 0 };
    doc.iter().copied().chain(std::iter::repeat_n(OVERSIZED_EDIT, padding)).collect()
}

pub fn decode<'a>(updates: impl IntoIterator<Item = &'a Bytes>) -> Doc {
    updates.into_iter().flat_map(|update| update.iter().copied()).collect()
}

fn merge(set: &SiblingSet) -> Doc {
    decode(set.siblings().filter_map(|(_, version)| version.value.as_ref()))
}

pub fn unavailable() -> Close {
    Close::new(CloseCause::Unavailable, "")
}

#[derive(Default)]
pub struct Table {
    set: SiblingSet,
    /// The state of a replica that has missed the latest write.
    previous: SiblingSet,
    pub write_count: u64,
    pub rejected_count: u64,
    pub deletion_count: u64,
    pub ever_stored: Doc,
    deleted: Doc,
    pub has_resurrected: bool,
}

impl Table {
    pub fn doc(&self) -> Doc {
        merge(&self.set)
    }

    fn store(&mut self, value: Option<Bytes>) {
        self.previous = self.set.clone();
        self.write_count += 1;
        let incarnation = incarnation_of(&self.set);
        self.set.record_incarnation(if value.is_some() {
            incarnation
        } else {
            incarnation.absence()
        });
        let actor = Actor { node: NodeId(1), epoch: Epoch(1) };
        let version = Version::new(value, "".into(), self.write_count);
        self.set.supersede_all(Dot { actor, counter: self.write_count }, version);
    }

    pub fn apply(&mut self, update: &Doc) {
        self.has_resurrected |= !update.is_disjoint(&self.deleted);
        self.ever_stored.extend(update);
        self.store(Some(encode(&(&self.doc() | update))));
    }

    /// Deletes the item, with the edits that only its clients have. Then restores `backup`, if any.
    pub fn delete(&mut self, unstored: &Doc, backup: Option<Doc>) {
        self.deletion_count += 1;
        self.deleted.extend(&self.doc() | unstored);
        self.store(None);
        if let Some(doc) = backup {
            let mut source = Table::default();
            source.apply(&doc);
            self.set.sync(&rewrite_for_restore(&source.set, &self.write_count.to_string()));
            self.ever_stored.extend(doc);
        }
    }

    pub fn execute(&mut self, task: Task, reads_stale: bool) -> TaskResult {
        let set = match task {
            Task::Read if reads_stale => &self.previous,
            Task::Read => &self.set,
            Task::Write { updates, incarnation, .. } => {
                let update = decode(updates.iter().map(|(_, update)| update));
                if incarnation < incarnation_of(&self.set) {
                    return TaskResult::Failed(unavailable());
                } else if update.contains(&OVERSIZED_EDIT) {
                    self.rejected_count += 1;
                    return TaskResult::Failed(Close::new(CloseCause::TooLarge, ""));
                }
                self.apply(&update);
                &self.set
            }
            Task::Compare { content, state_vectors } => return compare(content, state_vectors),
        };
        TaskResult::Snapshot(Snapshot {
            content: (!set.is_absent()).then(|| Content::Merged(encode(&merge(set)))),
            context: set.context().clone(),
            incarnation: incarnation_of(set),
            expires_in: None,
            former_editors: None,
        })
    }
}

fn incarnation_of(set: &SiblingSet) -> ItemIncarnation {
    let incarnations = Some(IncarnationsOf::YjsDocuments);
    let rules = LifecycleRules { incarnations, is_upgraded: true, ..LifecycleRules::default() };
    Lifecycle::new(rules, set, 0).incarnation()
}

fn compare(content: Option<Content>, state_vectors: BTreeSet<Bytes>) -> TaskResult {
    let doc = match content {
        Some(Content::Merged(view)) => decode([&view]),
        Some(Content::Siblings(set)) => merge(&set),
        None => Doc::new(),
    };
    let missing = |known: Bytes| (known.clone(), Ok(encode(&(&doc - &decode([&known])))));
    TaskResult::Compared(Comparison {
        size_bytes: doc.len(),
        summary: encode(&doc),
        deletions: Bytes::new(),
        missing: state_vectors.into_iter().map(missing).collect(),
    })
}
