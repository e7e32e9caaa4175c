//! Items of strict tables in the form of eventual ones.
//!
//! Lists, backups, readers of changes and dry runs know one form of an item. For them a strict item
//! is one version, whose dot has the item's version for its counter.

use super::super::context::Context;
use super::super::dot::{Actor, Dot, Epoch};
use super::super::expiry::{Expiry, NEVER_US};
use super::super::id::NodeId;
use super::super::item::show::STATE_TYPE;
use super::super::message::ValueResponse;
use super::super::siblings::{self, SiblingSet};
use super::super::strict::request::{Item, Version};

/// The writer of all strict items.
pub const ACTOR: Actor = Actor { node: NodeId::NOBODY, epoch: Epoch(0) };

fn dot(Version(counter): Version) -> Dot {
    let actor = ACTOR;
    Dot { actor, counter }
}

/// The context of an item with this version, or of one that is not there.
pub fn context(version: Option<Version>) -> Context {
    let mut context = Context::new();
    if let Some(version) = version {
        context.add(dot(version), 0);
    }
    context
}

/// The version that is in a context of a strict item; none if it was not there.
pub fn version(context: &Context) -> Option<Version> {
    let version = Some(context.highest(ACTOR));
    version.filter(|version| *version > 0).map(Version)
}

/// What is stored of an item: the state of a data type, or else the value.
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

/// The item that [`set`] was made of, with the state of a data type as its value; none if this is no
/// strict item.
pub fn item(set: &SiblingSet) -> Option<Item> {
    let item = copied(set)?;
    let (dot, _) = set.siblings().next()?;
    (dot.actor == ACTOR).then(|| Item { version: Version(dot.counter), ..item })
}

/// What a strict table makes of an eventual item with one version, which has no version of a strict
/// one; none if it has several, or was deleted.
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

/// What a read of the item answers.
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
