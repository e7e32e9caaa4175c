//! What a client sees of an item: the same in the response to a GET as on a page.
//!
//! Promises: showing an item changes nothing; siblings that no module can fold are shown as they
//! are, with the reason.

use std::sync::Arc;

use bytes::Bytes;

use super::super::catalog::{ModuleInfo, Table};
use super::super::effect::{GuestReply, GuestRequest, GuestSibling};
use super::super::expiry::{self, Expiry, NEVER_US};
use super::super::id::ItemKey;
use super::super::message::{Response, ValueResponse};
use super::super::siblings::{SiblingSet, StateHash, Version};

/// The media type of a data type's state, which clients never see.
pub(crate) const STATE_TYPE: &str = "application/octet-stream";

/// The siblings as a module gets them, sorted by the dots that they carry or represent.
pub fn guest_siblings(set: &SiblingSet) -> Vec<GuestSibling> {
    let mut siblings: Vec<GuestSibling> = set
        .siblings()
        .map(|(dot, version)| GuestSibling { dot: version.folds_as(dot), version: version.clone() })
        .collect();
    siblings.sort_by_key(|sibling| sibling.dot);
    siblings
}

/// The media type of a folded value. Modules return bytes only, so it is that of the latest sibling
/// with exactly these bytes, otherwise that of the latest sibling with a value.
pub fn folded_type(siblings: &[GuestSibling], value: &Bytes) -> Arc<str> {
    let newest = |wanted: &dyn Fn(&Version) -> bool| {
        siblings
            .iter()
            .filter(|sibling| wanted(&sibling.version))
            .max_by_key(|sibling| (sibling.version.written_at_us, sibling.dot))
            .map(|sibling| sibling.version.content_type.clone())
    };
    newest(&|version| version.value.as_ref() == Some(value))
        .or_else(|| newest(&|version| version.value.is_some()))
        .unwrap_or_else(|| Arc::from(STATE_TYPE))
}

/// What to do with an item that was read.
pub(crate) enum Shown {
    /// Send this response.
    Told(Response),
    /// Have the table's module fold the siblings, and pass its result to [`folded`].
    Fold(SiblingSet, Box<GuestRequest>),
}

/// Shows what was read, as it is or folded by the table's module. `hash` is the hash of its state.
/// What has ended by `now_us` is absent.
pub(crate) fn show(
    table: &Table,
    key: &ItemKey,
    set: SiblingSet,
    hash: StateHash,
    now_us: u64,
) -> Shown {
    let is_data_type = table.is_data_type();
    if table.has_ended(&set, now_us) {
        let context = Some(set.context().ended());
        return Shown::Told(Response::Absent { context });
    }
    if set.is_absent() {
        let context = (!set.is_empty()).then(|| set.context().clone());
        return Shown::Told(Response::Absent { context });
    }
    // Siblings with the same bytes are shown as one value: most likely a client repeated a write.
    // Where the table names a reconciler, its module decides.
    let has_reconciler = table.definition.reconciler.is_some();
    if (set.len() == 1 && !is_data_type) || (!has_reconciler && is_one_value(&set)) {
        return Shown::Told(value_response(set, hash));
    }
    let Some(module) = &table.module else {
        // If the table names a reconciler that this node does not know yet, the response says so.
        let reason = table.definition.reconciler.as_ref().map(|name| match table.is_orphaned {
            true => format!(
                "the reconciler {name} was deleted; upload it again, or give the table another"
            ),
            false => format!("the reconciler {name} is not known on this node yet"),
        });
        return Shown::Told(Response::Siblings { set, reason, raw: false });
    };
    let request = guest_request(table, key, module, &set);
    // Clients can read what was stored, even if the table has a smaller limit since then. And they
    // must be able to write back what they get for several values.
    let stored_bytes = match is_data_type {
        true => 2 * value_sizes(&set).sum::<u64>(),
        false => value_sizes(&set).max().unwrap_or(0),
    };
    let request = GuestRequest {
        render: is_data_type,
        max_output_bytes: request.max_output_bytes.max(stored_bytes),
        ..request
    };
    Shown::Fold(set, Box::new(request))
}

/// The response that a read of this state would give, if nothing in it has expired. `run` has the
/// table's module do what it is asked.
pub fn told(
    table: &Table,
    key: &ItemKey,
    set: SiblingSet,
    run: impl FnOnce(&GuestRequest) -> GuestReply,
) -> Response {
    let hash = set.hash();
    match show(table, key, set, hash, 0) {
        Shown::Told(response) => response,
        Shown::Fold(set, request) => folded(table, set, run(&request), 0),
    }
}

fn value_sizes(set: &SiblingSet) -> impl Iterator<Item = u64> {
    let values = set.siblings().filter_map(|(_, version)| version.value.as_ref());
    values.map(|value| value.len() as u64)
}

/// The request that has a table's module fold these siblings.
pub(super) fn guest_request(
    table: &Table,
    key: &ItemKey,
    module: &ModuleInfo,
    set: &SiblingSet,
) -> GuestRequest {
    GuestRequest {
        digest: module.digest,
        table: table.name.clone(),
        key: key.clone(),
        siblings: guest_siblings(set),
        operation: None,
        check: false,
        render: false,
        max_output_bytes: table.definition.max_value_bytes,
        others: table.other_modules.clone(),
        is_stand_in: false,
    }
}

/// Whether all siblings have the same bytes and type.
fn is_one_value(set: &SiblingSet) -> bool {
    let mut versions = set.siblings().map(|(_, version)| version);
    let first = versions.next();
    first.is_some_and(|first| {
        let is_same = |other: &Version| {
            other.value == first.value && other.content_type == first.content_type
        };
        !first.is_tombstone() && versions.all(is_same)
    })
}

/// The response with the only value of a set without a conflict.
fn value_response(set: SiblingSet, hash: StateHash) -> Response {
    let siblings = set.len() as u32;
    let (ends_us, written_at_us) = (set.ends_us(), Some(set.newest_us()));
    let (context, mut versions) = set.into_parts();
    let version = versions.next().expect("the set has a sibling");
    Response::Value(ValueResponse {
        value: version.value.unwrap_or_default(),
        content_type: version.content_type,
        context,
        siblings,
        hash,
        folded_by: None,
        ends_us,
        written_at_us,
    })
}

/// When the value ends that a table's module makes of these siblings.
pub(super) fn folded_expiry(table: &Table, set: &SiblingSet) -> Option<Expiry> {
    expiry::folded(set, table.last_write_wins())
}

/// The response with what the module made of the siblings, or with the siblings and the reason why
/// it failed.
pub(crate) fn folded(table: &Table, set: SiblingSet, reply: GuestReply, now_us: u64) -> Response {
    let ends_us = folded_expiry(table, &set).map_or(NEVER_US, |expiry| expiry.at_us);
    let siblings = set.len() as u32;
    let folded_by = match (&table.definition.reconciler, &table.module) {
        (Some(name), Some(module)) if siblings > 1 => Some((name.clone(), module.digest)),
        _ => None,
    };
    let reason = match reply {
        GuestReply::Done { value: None, .. } => {
            return Response::Absent { context: Some(set.context().clone()) };
        }
        // The last write has expired, and what it replaced has not.
        GuestReply::Done { .. } if ends_us <= now_us => {
            return Response::Absent { context: Some(set.context().ended()) };
        }
        GuestReply::Done { value: Some(value), view } => {
            let (value, content_type) = match view {
                Some(view) => (view.body, view.content_type),
                None => {
                    let content_type = folded_type(&guest_siblings(&set), &value);
                    (value, content_type)
                }
            };
            return Response::Value(ValueResponse {
                value,
                content_type,
                context: set.context().clone(),
                siblings,
                hash: set.hash(),
                folded_by,
                ends_us: Some(ends_us).filter(|ends_us| *ends_us != NEVER_US),
                written_at_us: Some(set.newest_us()),
            });
        }
        GuestReply::Unresolved => "the reconciler declines to decide".to_owned(),
        GuestReply::Missing => {
            "the reconciler's module has not arrived on this node yet".to_owned()
        }
        GuestReply::Failed(reason)
        | GuestReply::Refused(reason)
        | GuestReply::BadOperation { why: reason, .. } => reason,
        GuestReply::Overloaded => "too many folds wait on this node".to_owned(),
        GuestReply::Quarantined(reason) => {
            format!("the reconciler is quarantined on this node: {reason}")
        }
    };
    Response::Siblings { set, reason: Some(reason), raw: false }
}
