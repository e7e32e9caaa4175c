//! Serves change feed reads from peers, and records matching change log positions when replicas
//! compare Merkle roots.
//!
//! Guarantees: changes come from one consistent snapshot of the local store. A node that is
//! rebuilding, or does not log the table's changes yet, rejects the request.

use super::super::super::changes::{self, Stretch};
use super::super::super::effect::{StoreReply, StoreRequest, Stored};
use super::super::super::exchange::{Answer, LogReached, Root, RootVerdict, agreed};
use super::super::super::io::{Errand, Io};
use super::super::super::message::Refusal;
use super::super::super::trees::Trees;
use super::{Asker, PeerRequests, What, refusal};

/// Maximum number of pending change feed reads and scans combined.
const MAX_QUESTIONS: usize = 512;
/// Soft limit on value bytes per change feed response.
const MAX_STRETCH_BYTES: usize = 1 << 20;

impl PeerRequests {
    /// Handles a peer's request to read the local change log on behalf of a change feed reader.
    pub fn on_follow(&mut self, io: &mut Io<'_>, asker: Asker, ask: changes::Ask) {
        let table = io.cluster.table(ask.table);
        let keeps = table.is_some_and(|table| table.definition.changes.is_some());
        let mut partitions = ask.partitions.iter();
        let refusal = if !keeps {
            Some(Refusal::NotReady("it does not keep the table's changes yet".to_owned()))
        } else if !partitions.all(|partition| io.cluster.is_filled(partition)) {
            Some(Refusal::NotReady("it does not hold its data yet".to_owned()))
        } else if io.is_full() {
            Some(Refusal::NotReady(
                "its disk is full, so it lacks changes that others have".to_owned(),
            ))
        } else if self.scans >= MAX_QUESTIONS && asker.0 != io.me {
            Some(Refusal::Overloaded)
        } else {
            None
        };
        drop(partitions);
        if let Some(refusal) = refusal {
            return tell(io, asker, Err(refusal));
        }
        self.scans += 1;
        let request = StoreRequest::Changes {
            class: io.cluster.class_of(ask.table),
            ask,
            max_bytes: MAX_STRETCH_BYTES,
        };
        self.look_up(io, asker, What::Follow, request);
    }
}

/// Responds to a change feed request with the changes that the store read.
pub(super) fn tell_changes(io: &mut Io<'_>, asker: Asker, stored: Stored) {
    let answer = match stored {
        Ok(StoreReply::Changes(found)) => found.ok_or(Refusal::ChangesGone),
        Ok(other) => unreachable!("changes were asked for, not {other:?}"),
        Err(error) => Err(refusal(error)),
    };
    tell(io, asker, answer);
}

fn tell(io: &mut Io<'_>, asker: Asker, answer: Result<Stretch, Refusal>) {
    io.answer::<changes::Question>(asker, answer);
}

/// Compares a peer's Merkle roots with the local ones. If both nodes have a change log, each
/// records the other's log position for the matching trees.
pub(super) fn compare_roots(
    io: &mut Io<'_>,
    trees: &Trees,
    width: u32,
    roots: &[Root],
    theirs: Option<LogReached>,
) -> Answer {
    let verdicts = roots.iter().map(|root| verdict(trees, width, root));
    let verdicts: Vec<RootVerdict> = verdicts.collect();
    io.note_compared(&verdicts);
    let mine = trees.reached(roots.iter().map(|root| root.partition));
    let Some((mine, theirs)) = mine.zip(theirs) else {
        return Answer::Roots(verdicts);
    };
    let of = roots.iter().map(|root| (root.partition, root.class));
    io.errand(Errand::Agreed(theirs.log, agreed(of, &verdicts, &mine, &theirs)));
    Answer::RootsReached { verdicts, reached: mine }
}

/// Compares one Merkle root of a peer with the local root.
fn verdict(trees: &Trees, width: u32, theirs: &Root) -> RootVerdict {
    match trees.root(theirs.partition, theirs.class) {
        Some(_) if trees.width() != width => RootVerdict::Unknown,
        None => RootVerdict::Unknown,
        Some((sum, _)) if sum == theirs.sum => RootVerdict::Same,
        Some((_, items)) => RootVerdict::Differs { items },
    }
}
