//! Keeps the stored states of data types out of responses that list siblings.
//!
//! Nodes exchange states, so the node that answers the client renders them.
//!
//! Guarantees: unless the request has `states=true`, a sibling of a data type is shown as the value
//! that it reads as on its own, or the request fails.

use std::sync::Arc;

use futures_util::future::try_join_all;
use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::effect::{ModuleResponse, PageItem};
use kinfold_protocol::message::{Rejection, Response};
use kinfold_protocol::{holds_states, read_request};

use crate::access::StateAccess;
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::{headers, path};

/// Maximum number of a page's items that are rendered at once, to keep the module queue short.
const MAX_CONCURRENT_ITEMS: usize = 8;

/// What a read returns of each item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadForm {
    /// The merged value.
    Value,
    /// `siblings=true`: what each sibling reads as on its own.
    Siblings,
    /// `states=true`: each sibling as it is stored.
    States,
}

impl ReadForm {
    /// Parses the parameters `siblings` and `states`.
    pub fn from_query(query: &Query) -> Result<Self, Problem> {
        match (query.flag("siblings")?, query.flag("states")?) {
            (false, false) => Ok(ReadForm::Value),
            (true, false) => Ok(ReadForm::Siblings),
            (false, true) => Ok(ReadForm::States),
            (true, true) => Err(Problem::bad_request(
                "siblings=true and states=true cannot be combined: one gives what the siblings \
                 read as, the other how they are stored",
            )),
        }
    }

    /// Returns the parameter that asks for unmerged siblings, or `None` for a merged value.
    pub fn parameter(self) -> Option<&'static str> {
        match self {
            ReadForm::Value => None,
            ReadForm::Siblings => Some("siblings=true"),
            ReadForm::States => Some("states=true"),
        }
    }
}

/// The siblings of a data type's item, each with its rendered value in place of its state.
#[derive(Debug)]
pub struct SiblingViews(Vec<(Dot, Version)>);

/// Lists an item's siblings for a response: their `views` if there are any, or else as stored.
pub fn shown_siblings<'a>(
    set: &'a SiblingSet,
    views: Option<&'a SiblingViews>,
) -> Vec<(Dot, &'a Version)> {
    match views {
        Some(views) => views.0.iter().map(|(dot, version)| (*dot, version)).collect(),
        None => set.siblings().collect(),
    }
}

/// Fails if a read that asked for a value got the states of a data type instead, which happens if
/// the module fails.
pub fn ensure_no_states(
    table: &Table,
    key: &ItemKey,
    response: &Response,
    access: StateAccess,
) -> Result<(), Problem> {
    match response {
        Response::Siblings { set, reason, .. } if holds_states(table, set) => {
            let reason = reason.as_deref().unwrap_or("the module did not run");
            Err(unreadable_item(table, key, reason, access))
        }
        _ => Ok(()),
    }
}

/// Like [`ensure_no_states`], for the item that a write returns.
pub fn ensure_write_has_no_states(table: &Table, response: &Response) -> Result<(), Problem> {
    match response {
        Response::Siblings { set, .. } if holds_states(table, set) => {
            let detail = "the write is stored, but the table's module cannot read the item; do not \
                          repeat the write: GET the item for the reason";
            Err(Problem::new(ErrorCode::ReconcileFailed, detail).with_unknown_outcome())
        }
        _ => Ok(()),
    }
}

/// Prepares the result of a read for the client. Returns `None` if it can be shown as it is.
pub async fn render(
    node: &Node,
    (table, key): (&Table, &ItemKey),
    response: &Response,
    form: ReadForm,
    access: StateAccess,
) -> Result<Option<SiblingViews>, Problem> {
    match (form, response) {
        (ReadForm::Value, _) => ensure_no_states(table, key, response, access).map(|()| None),
        (ReadForm::Siblings, Response::Siblings { set, .. }) if holds_states(table, set) => {
            let mut views = Vec::with_capacity(set.len());
            for (dot, version) in set.siblings() {
                views.push((dot, render_sibling(node, (table, key), dot, version, access).await?));
            }
            Ok(Some(SiblingViews(views)))
        }
        (ReadForm::Siblings | ReadForm::States, _) => Ok(None),
    }
}

/// Calls [`render`] for each item of a page.
pub async fn render_page(
    node: &Node,
    table: &Table,
    items: &[PageItem],
    form: ReadForm,
    access: StateAccess,
) -> Result<Vec<Option<SiblingViews>>, Problem> {
    let mut views = Vec::with_capacity(items.len());
    for chunk in items.chunks(MAX_CONCURRENT_ITEMS) {
        let mut renderings = Vec::with_capacity(chunk.len());
        for item in chunk {
            renderings.push(render(node, (table, &item.key), &item.response, form, access));
        }
        views.extend(try_join_all(renderings).await?);
    }
    Ok(views)
}

/// Returns the table's current definition. It may have got a data type since a stream started.
pub fn current_table(node: &Node, table: &Arc<Table>) -> Arc<Table> {
    let tables = node.tables();
    tables.get(&table.name).filter(|current| current.id == table.id).unwrap_or(table).clone()
}

/// Returns `version` with the value that a read would return if it were the only sibling.
async fn render_sibling(
    node: &Node,
    (table, key): (&Table, &ItemKey),
    dot: Dot,
    version: &Version,
    access: StateAccess,
) -> Result<Version, Problem> {
    if version.is_tombstone() {
        return Ok(version.clone());
    }
    let reply = match &table.module {
        Some(module) => {
            let alone = SiblingSet::delta(&Context::new(), dot, version.clone());
            node.modules.call(read_request(table, key, module, &alone)).await
        }
        None => ModuleResponse::Missing,
    };
    let (value, content_type) = match reply {
        ModuleResponse::Done { view: Some(view), .. } => (Some(view.body), view.content_type),
        ModuleResponse::Done { value: None, .. } => (None, Arc::from("")),
        ModuleResponse::Done { .. } | ModuleResponse::Unresolved => {
            return Err(unreadable_item(table, key, "the module rendered no value", access));
        }
        ModuleResponse::Failed(reason, _)
        | ModuleResponse::Rejected(reason)
        | ModuleResponse::BadOperation { reason, .. }
        | ModuleResponse::Quarantined(reason) => {
            return Err(unreadable_item(table, key, &reason, access));
        }
        ModuleResponse::Missing => {
            return Err(Problem::new(
                ErrorCode::NotReady,
                "this node does not have the table's module, which renders the siblings; retry, \
                 upload the module again if it was deleted, or read the stored states with \
                 states=true, which needs define permission",
            ));
        }
        ModuleResponse::Overloaded => return Err(Rejection::Overloaded.into()),
    };
    Ok(Version { value, content_type, ..version.clone() })
}

/// Builds the error for an item whose states the module did not merge or render.
fn unreadable_item(table: &Table, key: &ItemKey, reason: &str, access: StateAccess) -> Problem {
    let (_, partition_key, sort_key) = key.parts();
    let item = path::item_path(&table.name, &partition_key, sort_key.as_deref());
    let reason = access.module_message(reason);
    let detail = format_args!(
        "the table's module cannot read {item}: {reason}. Fix or roll back the module, or DELETE \
         the item; states=true returns it as it is stored, and needs define permission"
    );
    Problem::new(ErrorCode::ReconcileFailed, detail)
        .with_header(headers::RECONCILE_ERROR, headers::sanitized_value(&reason))
}
