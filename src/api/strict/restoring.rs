//! Imports items from a backup or another table into a strict table that is being restored.
//!
//! Guarantees: items keep their versions if the table's name has never been used before. Otherwise
//! they get versions above all earlier ones. Restoring an item is idempotent, and an empty sibling
//! set deletes it.

use super::super::problem::{Code, Problem};
use crate::node::Node;
use crate::protocol::catalog::Table;
use crate::protocol::groups::{StrictItem, forms};
use crate::protocol::id::ItemKey;
use crate::protocol::siblings::SiblingSet;
use crate::protocol::strict::request::{Ask, Condition, Item, Response, Verdict};

/// Restores `items`, whose keys do not include a table id.
pub async fn restore(
    service: &Node,
    table: &Table,
    items: &[(&ItemKey, &SiblingSet)],
    timeout_ms: u64,
) -> Result<(), Problem> {
    let keeps_version = service.catalog().is_first_of_its_name(&table.name);
    let mut asked = Vec::with_capacity(items.len());
    for (key, set) in items {
        let (_, partition_key, sort_key) = key.parts();
        if sort_key.is_some() != table.definition.sort_keys {
            return Err(Problem::bad_request(
                "an item has a sort key and the table has none, or the other way round",
            ));
        }
        let key = ItemKey::new(table.id, &partition_key, sort_key.as_deref());
        let ask = match set.is_empty() {
            true => Ask::Delete { condition: Condition::None },
            false => ask_to_restore(service, table, &key, set, keeps_version).await?,
        };
        asked.push(StrictItem {
            partition: service.partition(&table.name, &partition_key),
            key,
            ask,
            attempt: None,
            timeout_ms,
        });
    }
    for told in service.stricts(asked).await {
        match told {
            Response::Written { verdict: Verdict::Done { .. } | Verdict::NotFound, .. } => {}
            Response::Refused(refusal) => return Err(refusal.into()),
            other => {
                tracing::error!(?other, "an item of a backup was answered by something else");
                let why = "the node cannot say what became of it";
                return Err(Problem::new(Code::StorageFailed, why));
            }
        }
    }
    Ok(())
}

/// Builds the request that restores `set` as a strict item. Items from eventual tables have no
/// version to preserve.
async fn ask_to_restore(
    service: &Node,
    table: &Table,
    key: &ItemKey,
    set: &SiblingSet,
    keeps_version: bool,
) -> Result<Ask, Problem> {
    let strict = forms::item(set);
    let keeps_version = keeps_version && strict.is_some();
    let item = strict.or_else(|| forms::copied(set)).ok_or_else(|| {
        Problem::bad_request(format_args!(
            "{key:?} has siblings, and an item of a strict table has one value"
        ))
    })?;
    Ok(Ask::Restore {
        item: Box::new(rendered(service, table, key, set, item).await?),
        keeps_version,
    })
}

/// Renders the client-facing value of a data type's item, because backups contain only its internal
/// state.
async fn rendered(
    service: &Node,
    table: &Table,
    key: &ItemKey,
    set: &SiblingSet,
    item: Item,
) -> Result<Item, Problem> {
    if !table.is_data_type() {
        return Ok(item);
    }
    let view = service.view(table, key, set.clone()).await;
    let view = view.map_err(|why| {
        Problem::new(
            Code::ReconcileFailed,
            format_args!("{key:?} cannot be shown by the table's data type: {why}"),
        )
    })?;
    Ok(Item {
        state: (view.value != item.value).then(|| item.value.clone()),
        value: view.value,
        content_type: view.content_type,
        ..item
    })
}
