//! Converts between strict table items and the sibling sets of eventual tables.
//!
//! Scans, backups, change feeds and dry runs handle only sibling sets. They see a strict item as a
//! single sibling whose dot counter is the item version.

use super::super::context::Context;
use super::super::dot::{Actor, Dot, Epoch};
use super::super::expiry::{Expiry, NEVER_US};
use super::super::id::NodeId;
use super::super::item::show::STATE_TYPE;
use super::super::message::ValueResponse;
use super::super::siblings::{self, SiblingSet};
use super::super::strict::request::{Item, Version};

/// The synthetic actor in the dots of strict items.
pub const ACTOR: Actor = Actor { node: NodeId::NOBODY, epoch: Epoch(0) };

fn dot(Version(counter): Version) -> Dot {
    let actor = ACTOR;
    Dot { actor, counter }
}

/// Encodes an item version as a causal context. `None` gives an empty context.
pub fn context(version: Option<Version>) -> Context {
    let mut context = Context::new();
    if let Some(version) = version {
        context.add(dot(version), 0);
    }
    context
}

/// Extracts the item version from a strict item's context, or `None` if the item was absent.
pub fn version(context: &Context) -> Option<Version> {
    let version = Some(context.highest(ACTOR));
    version.filter(|version| *version > 0).map(Version)
}

/// Converts a strict item to a sibling set that holds its module state or, if it has none, its
/// value.
pub fn set(item: &Item) -> SiblingSet {
    let (value, content_type) = match &item.state {
        Some(state) => (state.clone(), STATE_TYPE.into()),
        None => (item.value.clone(), item.content_type.clone()),
    };
    let mut stored = siblings::Version::new(Some(value), content_type, item.written_us);
    let ends_us = item.ends_us;
    stored.expires = ends_us.map(|at_us| Expiry { at_us, since_us: 0 });
    SiblingSet::delta(&Context::new(), dot(item.version), stored)
}

/// Reverses [`to_sibling_set`], returning any module state as the value. Returns `None` if the set
/// is not a strict item.
pub fn item(set: &SiblingSet) -> Option<Item> {
    let item = copied(set)?;
    let (dot, _) = set.siblings().next()?;
    (dot.actor == ACTOR).then(|| Item { version: Version(dot.counter), ..item })
}

/// Converts an eventual item to a strict item with no version assigned. Returns `None` if it has
/// several siblings or is deleted.
pub fn copied(set: &SiblingSet) -> Option<Item> {
    let (_, stored) = set.siblings().next().filter(|_| set.len() == 1)?;
    Some(Item {
        version: Version::default(),
        value: stored.value.clone()?,
        content_type: stored.content_type.clone(),
        ends_us: Some(stored.ends_us()).filter(|ends_us| *ends_us != NEVER_US),
        written_us: stored.written_at_us,
        state: None,
    })
}

/// Builds the read response for a strict item.
pub fn value(item: Item) -> ValueResponse {
    ValueResponse {
        context: context(Some(item.version)),
        siblings: 1,
        hash: set(&item).hash(),
        value: item.value,
        content_type: item.content_type,
        folded_by: None,
        ends_us: item.ends_us,
        written_at_us: Some(item.written_us),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_comes_back_as_it_was() {
        let item_of = |state: Option<&'static [u8]>, ends_us| Item {
            version: Version((1 << 52) + 7),
            value: "view".into(),
            content_type: "text/plain".into(),
            ends_us,
            written_us: 99,
            state: state.map(Into::into),
        };
        for ends_us in [None, Some(1_000)] {
            let plain = item_of(None, ends_us);
            assert_eq!(item(&set(&plain)), Some(plain.clone()));
            assert!(set(&plain).is_well_formed());
            assert_eq!(version(&value(plain.clone()).context), Some(plain.version));
            let kept = item(&set(&item_of(Some(b"state"), ends_us))).expect("an item");
            assert_eq!((kept.value, kept.version), ("state".into(), plain.version));
        }
        assert_eq!(version(&context(None)), None);
        assert_eq!(item(&SiblingSet::new()), None);
        assert_eq!(copied(&SiblingSet::new()), None);
    }
}
