//! PartiQL `SELECT`. Runs one query per partition key in the `WHERE` clause, or a scan if the
//! clause does not restrict the partition key.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kinfold_attributes::condition::{Condition, Operand};
use kinfold_attributes::path::{Path, PathSegment};
use kinfold_attributes::schema::KeySchema;
use kinfold_attributes::{Attributes, Value, json};

use crate::context::RequestContext;
use crate::error::{self, Result};
use crate::pages::{KeyCondition, MAX_PAGE_BYTES, Page};
use crate::query::{ScanParams, build_key_condition, is_equality, parse_key_predicate};
use crate::reply::JsonObject;

/// Applies a `SELECT` list to an item and returns its JSON. Each path becomes a top-level
/// attribute, named after the path's last map key and any list indexes that follow it.
pub fn project_selection(paths: Option<&[Path]>, item: &Attributes) -> String {
    let Some(paths) = paths else {
        return json::serialize_item(item);
    };
    let name = |path: &Path| {
        path.segments.iter().fold(path.attribute.clone(), |name, segment| match segment {
            PathSegment::MapKey(member) => member.clone(),
            PathSegment::ListIndex(index) => format!("{name}[{index}]"),
        })
    };
    // Deduplicate before copying, because a statement can select one path thousands of times.
    let selected: BTreeMap<String, &Value> =
        paths.iter().filter_map(|path| Some((name(path), path.get(item)?))).collect();
    json::serialize_item(&selected.into_iter().map(|(name, value)| (name, value.clone())).collect())
}

/// Returns the values that `attribute` can have if `condition` holds, or `None` if the condition
/// does not limit the attribute to a finite set.
pub fn possible_values(condition: &Condition, attribute: &str) -> Option<Vec<Value>> {
    let value = |operand: &Operand| match operand {
        Operand::Value(value) => Some(value.clone()),
        _ => None,
    };
    match condition {
        Condition::All(children) => {
            children.iter().find_map(|child| possible_values(child, attribute))
        }
        Condition::Any(children) => {
            let children = children.iter().map(|child| possible_values(child, attribute));
            Some(children.collect::<Option<Vec<_>>>()?.concat())
        }
        Condition::In(Operand::Path(path), children) if *path == Path::top_level(attribute) => {
            children.iter().map(value).collect()
        }
        child => {
            let (name, part) = parse_key_predicate(child).ok()?;
            (name == attribute && is_equality(&part)).then(|| vec![part.partition_key])
        }
    }
}

/// Returns key conditions that cover all items matching `condition`, sorted by partition key.
/// Returns `None` if a scan is needed.
fn plan_queries(condition: &Condition, keys: &KeySchema) -> Result<Option<Vec<KeyCondition>>> {
    let Some(values) = possible_values(condition, &keys.partition.name) else {
        return Ok(None);
    };
    let parts = condition.conjuncts().into_iter().filter_map(|part| parse_key_predicate(part).ok());
    let mut sort_key_condition =
        parts.filter(|(name, _)| keys.sort.as_ref().is_some_and(|key| key.name == *name));
    let sort_key_condition = sort_key_condition.next();
    let query = |value: Value| {
        let (lower_bound, upper_bound) =
            (std::ops::Bound::Included(value.clone()), std::ops::Bound::Included(value.clone()));
        let partition_condition = (
            &*keys.partition.name,
            KeyCondition { lower_bound, upper_bound, ..KeyCondition::for_partition_key(value) },
        );
        build_key_condition(
            [partition_condition].into_iter().chain(sort_key_condition.clone()).collect(),
            keys,
        )
    };
    let mut key_conditions =
        values.into_iter().map(query).collect::<Result<Vec<KeyCondition>>>()?;
    key_conditions.sort_by(|left, right| {
        left.partition_key
            .compare(&right.partition_key)
            .expect("partition key values have the same type")
    });
    key_conditions.dedup_by(|left, right| left.partition_key == right.partition_key);
    Ok(Some(key_conditions))
}

/// Decodes a `NextToken` into the exclusive start key of the next page.
pub fn decode_next_token(token: &str) -> Result<Attributes> {
    let key = STANDARD.decode(token).ok().and_then(|bytes| json::parse_item(&bytes).ok());
    key.ok_or_else(error::bad_next_token)
}

/// Reads one page of a `SELECT`. `scan_params.filter` holds the statement's `WHERE` clause.
pub async fn select(
    context: &RequestContext<'_>,
    mut scan_params: ScanParams,
    order: &[(String, bool)],
) -> Result<JsonObject> {
    let scan_target = scan_params.resolve_target(context).await?;
    let keys = scan_target.keys();
    let queries = scan_params
        .filter
        .as_ref()
        .map(|condition| plan_queries(condition, keys))
        .transpose()?
        .flatten();
    if !order.is_empty()
        && (queries.is_none() || order.iter().any(|(name, _)| !keys.contains(name)))
    {
        return Err(error::bad_order());
    }
    let is_descending = |selector: &String| {
        order.iter().any(|(name, is_descending)| name == selector && *is_descending)
    };
    let mut combined_page = Page::default();
    match queries {
        None => {
            combined_page = scan_params
                .read_page(context, (&scan_target, None), scan_target.scan(context.node, None))
                .await?
        }
        Some(mut queries) => {
            if is_descending(&keys.partition.name) {
                queries.reverse();
            }
            if let Some(start) = &scan_params.exclusive_start_key {
                let start_index = queries.iter().position(|condition| {
                    Some(&condition.partition_key) == keys.partition.value_in(start)
                });
                queries.drain(..start_index.ok_or_else(error::bad_next_token)?);
            }
            for selector in &queries {
                combined_page.has_more |= combined_page.bytes >= MAX_PAGE_BYTES;
                if combined_page.has_more {
                    break;
                }
                let mut paginator = scan_target.query(context.node, selector);
                paginator.reverse = keys.sort.as_ref().is_some_and(|key| is_descending(&key.name));
                let page = scan_params
                    .read_page(context, (&scan_target, Some(&selector.partition_key)), paginator)
                    .await?;
                scan_params.limit = scan_params.limit.map(|limit| limit - page.items.len() as u64);
                (combined_page.bytes, combined_page.has_more) =
                    (combined_page.bytes + page.bytes, page.has_more);
                combined_page.last_key = page.last_key.or(combined_page.last_key);
                combined_page.items.extend(page.items);
            }
        }
    }
    let paths = scan_params.read_options.projection.as_deref();
    let items =
        scan_params.filtered_items(&combined_page).map(|item| project_selection(paths, item));
    let last_key = combined_page.last_key.as_ref().filter(|_| combined_page.has_more);
    let reply = JsonObject::from_field(
        "NextToken",
        last_key.map(|key| STANDARD.encode(json::serialize_item(key))),
    );
    Ok(scan_params
        .capacity
        .add_to_response(reply.with_list("Items", items).with_item("LastEvaluatedKey", last_key)))
}
