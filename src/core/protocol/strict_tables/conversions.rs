//! Converts between strict table items and the sibling sets of eventual tables.
//!
//! Scans, backups, change feeds and dry runs handle only sibling sets. They see a strict item as a
//! single sibling whose dot counter is the item version.

use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::expiry::{Expiry, NEVER_EXPIRES_US};
use kinfold_causality::id::NodeId;
use kinfold_causality::siblings::{self, SiblingSet};
use kinfold_strict::request::{Item, Version};

use crate::item::rendering::STATE_CONTENT_TYPE;
use crate::message::ValueResponse;

/// The placeholder writer id used when a strict item's version is represented as a version vector
/// entry.
pub const STRICT_ITEM_ACTOR: Actor = Actor { node: NodeId::UNSPECIFIED, epoch: Epoch(0) };

fn version_to_dot(Version(counter): Version) -> Dot {
    let actor = STRICT_ITEM_ACTOR;
    Dot { actor, counter }
}

/// Encodes an item version as a causal context. `None` gives an empty context.
pub fn version_to_context(version: Option<Version>) -> Context {
    let mut context = Context::new();
    if let Some(version) = version {
        context.add(version_to_dot(version), 0);
    }
    context
}

/// Extracts the item version from a strict item's context, or `None` if the item was absent.
pub fn version_from_context(context: &Context) -> Option<Version> {
    let version = Some(context.max_counter(STRICT_ITEM_ACTOR));
    version.filter(|version| *version > 0).map(Version)
}

/// Converts a strict table's item to a set with one sibling. The sibling holds the item's internal
/// CRDT state if there is one, and otherwise the item's value.
pub fn to_sibling_set(item: &Item) -> SiblingSet {
    let (value, content_type) = match &item.state {
        Some(state) => (state.clone(), STATE_CONTENT_TYPE.into()),
        None => (item.value.clone(), item.content_type.clone()),
    };
    let mut sibling = siblings::Version::new(Some(value), content_type, item.written_us);
    let expires_at_us = item.expires_at_us;
    sibling.expires = expires_at_us.map(|at_us| Expiry { at_us, created_at_us: 0, change: None });
    SiblingSet::delta(&Context::new(), version_to_dot(item.version), sibling)
}

/// Reverses [`to_sibling_set`], returning any module state as the value. Returns `None` if the set
/// is not a strict item.
pub fn from_sibling_set(set: &SiblingSet) -> Option<Item> {
    let item = from_eventual_item(set)?;
    let (dot, _) = set.siblings().next()?;
    (dot.actor == STRICT_ITEM_ACTOR).then(|| Item { version: Version(dot.counter), ..item })
}

/// Converts an eventual table's item to a strict item whose item version is not assigned yet.
/// Returns `None` if the item has several siblings or is deleted.
pub fn from_eventual_item(set: &SiblingSet) -> Option<Item> {
    let (_, sibling) = set.siblings().next().filter(|_| set.len() == 1)?;
    Some(Item {
        version: Version::default(),
        value: sibling.value.clone()?,
        content_type: sibling.content_type.clone(),
        expires_at_us: Some(sibling.expires_at_us())
            .filter(|expires_at_us| *expires_at_us != NEVER_EXPIRES_US),
        written_us: sibling.written_at_us,
        state: None,
    })
}

/// Builds the read response for a strict item.
pub fn to_value_response(item: Item) -> ValueResponse {
    ValueResponse {
        context: version_to_context(Some(item.version)),
        siblings: 1,
        hash: to_sibling_set(&item).hash(),
        value: item.value,
        content_type: item.content_type,
        merged_by: None,
        expires_at_us: item.expires_at_us,
        written_at_us: Some(item.written_us),
        conflicts: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strict_item_round_trips_through_sibling_set() {
        let make_item = |state: Option<&'static [u8]>, expires_at_us| Item {
            version: Version((1 << 52) + 7),
            value: "view".into(),
            content_type: "text/plain".into(),
            expires_at_us,
            written_us: 99,
            state: state.map(Into::into),
        };
        for expires_at_us in [None, Some(1_000)] {
            let stateless_item = make_item(None, expires_at_us);
            assert_eq!(
                from_sibling_set(&to_sibling_set(&stateless_item)),
                Some(stateless_item.clone())
            );
            assert!(to_sibling_set(&stateless_item).is_well_formed());
            assert_eq!(
                version_from_context(&to_value_response(stateless_item.clone()).context),
                Some(stateless_item.version)
            );
            let round_tripped_item =
                from_sibling_set(&to_sibling_set(&make_item(Some(b"state"), expires_at_us)))
                    .expect("an item");
            assert_eq!(
                (round_tripped_item.value, round_tripped_item.version),
                ("state".into(), stateless_item.version)
            );
        }
        assert_eq!(version_from_context(&version_to_context(None)), None);
        assert_eq!(from_sibling_set(&SiblingSet::new()), None);
        assert_eq!(from_eventual_item(&SiblingSet::new()), None);
    }
}
