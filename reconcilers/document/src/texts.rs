//! Fields with the policy `text`.
//!
//! Such a field holds a plain string until its first edit. That converts the string to a text, whose
//! characters belong to a *seed*: an actor that is named after the string's write. Only texts with the same
//! seed merge. A field that was removed and written again has another, so an edit of the old text is a
//! conflict.

use std::borrow::Cow;

use kinfold_reconciler::Dot;
use kinfold_reconciler::varint::Fault;
use kinfold_sequence::embedded;

use crate::state::Actor;
use crate::tree::{Content, Entry, Node, Stamp};
use crate::version::Version;

/// The write of the string from which a text stems, as an actor's index and a counter. `None` for an empty
/// string, which leaves no characters.
pub type Seed = Option<(usize, u64)>;

/// Converts a string to a text. Every replica gets the same state.
pub fn from_string(string: &str, stamp: Stamp, actors: &[Actor<'_>]) -> Result<Vec<u8>, Fault> {
    let actor = [&actors[stamp.actor].id[..], &stamp.counter.to_le_bytes()].concat();
    embedded::save_text(None, string, &[], &Dot { actor, counter: 1 })
}

/// Returns the seed of a text.
pub fn seed_of(state: &[u8], actors: &[Actor<'_>]) -> Seed {
    embedded::actors(state).into_iter().find_map(|name| {
        let (id, counter) = name.split_last_chunk()?;
        let counter = u64::from_le_bytes(*counter);
        let has_write =
            |actor: &Actor<'_>| *actor.id == *id && (actor.first..=actor.last).contains(&counter);
        Some((actors.iter().position(has_write)?, counter))
    })
}

/// Joins the states of the texts among `entries` with `first`. Returns `None` if there is none.
pub fn join<'e, 'a: 'e>(
    entries: impl Iterator<Item = &'e Entry<'a>>,
    first: Option<Cow<'e, [u8]>>,
) -> Result<Option<Cow<'e, [u8]>>, Fault> {
    let mut joined = first;
    for entry in entries {
        if let Content::Text(state) = &entry.content {
            joined = Some(match joined {
                Some(joined) => embedded::join_texts(&joined, state)?.into(),
                None => Cow::Borrowed(state),
            });
        }
    }
    Ok(joined)
}

/// Gives each text that the log has restored without its state a later state, which includes it. Returns
/// `None` if the tree does not say which.
pub fn complete(node: &mut Node<'_>, version: &Version, actors: &[Actor<'_>]) -> Option<()> {
    let lacks_state =
        |entry: &Entry<'_>| matches!(&entry.content, Content::Text(state) if state.is_empty());
    if node.entries.iter().any(lacks_state) {
        let states = node.entries.iter().filter_map(|entry| match &entry.content {
            Content::Text(state) if !state.is_empty() => Some((seed_of(state, actors), state)),
            _ => None,
        });
        let is_seen = |(actor, counter)| version.has_seen(Stamp { actor, counter, time: 0 });
        let mut known = states.filter(|(seed, _)| seed.is_none_or(is_seen));
        let (seed, state) = known.next()?;
        let state = known.all(|(other, _)| other == seed).then(|| state.clone())?;
        for entry in node.entries.iter_mut().filter(|entry| lacks_state(entry)) {
            entry.content = Content::Text(state.clone());
        }
    }
    node.children.iter_mut().try_for_each(|(_, child)| complete(child, version, actors))
}
