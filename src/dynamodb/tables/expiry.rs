//! TTL: `UpdateTimeToLive`, `DescribeTimeToLive`, and the backfill of existing items.
//!
//! Each write derives the item's expiry time from the table's TTL attribute, and the item's Raft
//! group deletes the item when it expires. When the TTL setting changes, the first live node scans
//! the table and updates the expiry times. It records completion in a hidden marker item, so that
//! another node takes over if it fails.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use kinfold_attributes::edit::{Action as Edited, Edit, Returns};
use kinfold_attributes::schema::Schema;
use kinfold_node::Node;
use kinfold_protocol::access::Action;
use kinfold_protocol::id::{ItemKey, TableId};
use kinfold_protocol::strict::request::{Ask, Condition, Ends, Response};
use serde_json::json;

use crate::context::{Context, Known, question, refused};
use crate::error::{self, Result};
use crate::keys::Place;
use crate::members::{Bounds, Members};
use crate::pages::Source;
use crate::reads::found;
use crate::reply::Reply;

/// Interval at which a node checks for changed TTL settings.
const LOOK: Duration = Duration::from_secs(1);
/// How long after a TTL change writes may still use the old setting, in microseconds. The table is
/// backfilled immediately, and again after this delay.
const SETTLED_US: u64 = 15_000_000;
/// Number of items whose expiry times are updated per batch.
const AT_ONCE: usize = 256;

pub async fn update(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let (name, mut bounds) = (request.table()?, Bounds::default());
    bounds.require(request, "TimeToLiveSpecification");
    let wanted = request.object("TimeToLiveSpecification")?.unwrap_or_default();
    let attribute = bounds.at("timeToLiveSpecification", |bounds| {
        bounds.require(&wanted, "Enabled");
        bounds.text(&wanted, "AttributeName", 1..=255)
    })?;
    bounds.done()?;
    let is_on: bool = wanted.get("Enabled")?.unwrap_or_default();
    let change = |schema: &mut Schema, _: &Known| {
        match (&schema.shape.expires_by, is_on) {
            (Some(other), _) if *other != attribute => return Err(error::expiry_by_other()),
            (Some(_), true) => return Err(error::expiry_is("enabled")),
            (None, false) => return Err(error::expiry_is("disabled")),
            _ => {}
        }
        schema.shape.expires_by = is_on.then(|| attribute.clone());
        schema.expiry_changed_us = context.node.shared_us().max(schema.expiry_changed_us + 1);
        Ok(())
    };
    context.change(&name, change).await?;
    Ok(Reply::of("TimeToLiveSpecification", json!({"AttributeName": attribute, "Enabled": is_on})))
}

pub async fn describe(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let table = context.defined(&request.table()?, Action::Observe)?;
    let attribute = &table.shape().expires_by;
    let status = if attribute.is_some() { "ENABLED" } else { "DISABLED" };
    let description = Reply::of("TimeToLiveStatus", status).with("AttributeName", attribute);
    Ok(Reply::default().with_object("TimeToLiveDescription", description))
}

/// Backfills expiry times whenever a table's TTL setting changes. Runs until the node is dropped.
pub async fn follow(node: Weak<Node>) {
    // Per table: the timestamp of the TTL change that was last backfilled, and whether that pass
    // ran after the propagation delay.
    let mut done: BTreeMap<TableId, (u64, bool)> = BTreeMap::new();
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(node) = node.upgrade() else { return };
        let tables = node.tables();
        let tables = tables.values().filter_map(Known::of);
        let has_changed =
            |it: &Known| it.schema.expiry_changed_us > 0 && it.definition.restoring.is_none();
        let tables: Vec<Known> = tables.filter(has_changed).collect();
        let mut before = std::mem::take(&mut done);
        for table in tables {
            let changed_us = table.schema.expiry_changed_us;
            let due = (changed_us, node.shared_us() > changed_us + SETTLED_US);
            let is_done = before.remove(&table.id) == Some(due)
                || node.is_first_up()
                    && {
                        let retimed = retime(&node, &table, due.1).await;
                        let later = |error: &error::Error| {
                            tracing::debug!(table = %table.name, error.message, "items get their ends later");
                        };
                        retimed.inspect_err(later).is_ok()
                    };
            done.extend(is_done.then_some((table.id, due)));
        }
    }
}

/// Recomputes every item's expiry time from the table's TTL attribute, unless the final pass has
/// already completed.
async fn retime(node: &Node, table: &Known, is_last: bool) -> Result<()> {
    // Markers outlive their tables, so they are keyed by table name to keep them from accumulating.
    let note = ItemKey::new(TableId::of("", 3), table.name.as_bytes(), None);
    let about_note = |ask| question(node.partition("", table.name.as_bytes()), note.clone(), ask);
    let change = [table.id.0, table.schema.expiry_changed_us].map(u64::to_be_bytes).concat();
    if found(node.strict(about_note(Ask::Get)).await)?.is_some_and(|note| note.value == change) {
        return Ok(());
    }
    let edit = Edit {
        shape: table.shape().clone(),
        condition: None,
        action: Edited::Retime,
        returns: Returns::Nothing,
        counts: false,
    };
    let (edit, source) = (Ask::Edit(edit.write().into()), Source::of(table.clone()));
    let mut reading = source.scan(node, None);
    (reading.limit, reading.background) = (AT_ONCE, true);
    loop {
        let present = node.tables().get(&table.name).and_then(Known::of);
        if present.is_none_or(|it| it.schema.expiry_changed_us != table.schema.expiry_changed_us) {
            return Err(error::no_table());
        }
        let (page, now_us) = (reading.page(node).await?, node.shared_us());
        let wrong = page
            .items
            .iter()
            .filter(|(item, ends_us)| !table.shape().has_its_end(item, *ends_us, now_us));
        let edits = wrong.map(|(item, _)| Ok(Place::of_item(node, table, item)?.ask(edit.clone())));
        let edits = edits.collect::<Result<_>>()?;
        node.stricts(edits).await.into_iter().try_for_each(written)?;
        if !page.is_cut {
            break;
        }
    }
    let put = Ask::Put {
        value: change.into(),
        content_type: "application/octet-stream".into(),
        ends: Ends::Never,
        condition: Condition::None,
    };
    match is_last {
        true => written(node.strict(about_note(put)).await),
        false => Ok(()),
    }
}

fn written(response: Response) -> Result<()> {
    match response {
        Response::Written { .. } => Ok(()),
        other => Err(refused(other)),
    }
}
