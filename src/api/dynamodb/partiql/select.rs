//! PartiQL `SELECT`. Runs one query per partition key in the `WHERE` clause, or a scan if the
//! clause does not restrict the partition key.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kinfold_attributes::condition::{Condition, Operand};
use kinfold_attributes::index_keys::IndexKeySchema;
use kinfold_attributes::path::{Path, PathSegment};
use kinfold_attributes::{Attributes, Value, json};
use kinfold_causality::sha256::hash_parts;

use crate::context::RequestContext;
use crate::error::{self, Result};
use crate::key_condition::{KeyCondition, KeyPredicate};
use crate::pages::{MAX_PAGE_BYTES, Page};
use crate::query::ScanParams;
use crate::reply::JsonObject;

/// Maximum number of partition keys that one statement queries; with more, it scans. `IN` lists on
/// the attributes of a multi-attribute key multiply, so the statement's length is not a bound.
const MAX_QUERIES: usize = 4_096;
/// Maximum number of queries that the sort keys of a statement add. Planning each takes time in
/// proportion to the statement.
const MAX_NARROWED_QUERIES: usize = 512;
/// Maximum length of an `IN` list on a partition key attribute. Matches the AWS limit.
const MAX_PARTITION_KEY_VALUES: usize = 50;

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
pub fn possible_values<'c>(condition: &'c Condition, attribute: &str) -> Option<Vec<&'c Value>> {
    possible_values_given(condition, attribute, &[])
}

/// Like [`possible_values`], for the items that satisfy the equalities in `known`.
fn possible_values_given<'c>(
    condition: &'c Condition,
    attribute: &str,
    known: &[(&str, KeyPredicate<'_>)],
) -> Option<Vec<&'c Value>> {
    let may_hold = |child: &&Condition| {
        known.iter().all(|(name, predicate)| {
            let values = possible_values(child, name).zip(predicate.equal_value());
            values.is_none_or(|(values, value)| values.contains(&value))
        })
    };
    let value = |operand: &'c Operand| match operand {
        Operand::Value(value) => Some(value),
        _ => None,
    };
    match condition {
        Condition::All(children) => {
            children.iter().find_map(|child| possible_values_given(child, attribute, known))
        }
        Condition::Any(children) => {
            let children = children.iter().filter(may_hold);
            let children = children.map(|child| possible_values_given(child, attribute, known));
            Some(children.collect::<Option<Vec<_>>>()?.concat())
        }
        Condition::In(Operand::Path(path), children) if *path == Path::top_level(attribute) => {
            children.iter().map(value).collect()
        }
        child => {
            let (name, predicate) = KeyPredicate::parse(child).ok()?;
            predicate.equal_value().filter(|_| name == attribute).map(|value| vec![value])
        }
    }
}

/// Returns the predicates of `condition` that narrow the range of sort keys: equalities on the
/// leading sort key attributes, followed by at most one other predicate.
fn sort_key_predicates<'c>(
    condition: &'c Condition,
    keys: &IndexKeySchema,
) -> Vec<(&'c str, KeyPredicate<'c>)> {
    let conjuncts = condition.conjuncts().into_iter();
    let candidates: Vec<_> = conjuncts.filter_map(|part| KeyPredicate::parse(part).ok()).collect();
    let mut predicates = Vec::new();
    for key in &keys.sort {
        let on_key = candidates.iter().copied().filter(|(name, _)| *name == key.name);
        let best = on_key.min_by_key(|(_, predicate)| predicate.equal_value().is_none());
        predicates.extend(best);
        if !matches!(best, Some((_, KeyPredicate::Equal(_)))) {
            break;
        }
    }
    predicates
}

/// Returns key conditions that cover all items matching `condition`, sorted by partition key.
/// Returns `None` if a scan is needed.
fn plan_queries<'c>(
    condition: &'c Condition,
    keys: &IndexKeySchema,
) -> Result<Option<Vec<KeyCondition<'c>>>> {
    let mut combinations = vec![sort_key_predicates(condition, keys)];
    for key in &keys.partition {
        let is_too_long = |part: &Condition| {
            matches!(part, Condition::In(Operand::Path(path), values)
                if path.attribute == key.name && values.len() > MAX_PARTITION_KEY_VALUES)
        };
        if condition.conjuncts().into_iter().any(is_too_long) {
            return Err(error::too_many_partition_keys(MAX_PARTITION_KEY_VALUES));
        }
        let values = possible_values(condition, &key.name);
        let Some(values) = values.filter(|values| values.len() * combinations.len() <= MAX_QUERIES)
        else {
            return Ok(None);
        };
        for predicates in std::mem::take(&mut combinations) {
            for value in &values {
                let equality = (key.name.as_str(), KeyPredicate::Equal(value));
                combinations.push([&predicates[..], &[equality]].concat());
            }
        }
    }
    let queries = combinations.into_iter().map(|predicates| KeyCondition::new(predicates, keys));
    let mut queries = queries.collect::<Result<Vec<_>>>()?;
    for position in (0..keys.partition.len()).rev() {
        sort_queries(&mut queries, position, false);
    }
    queries.dedup_by(|left, right| left.partition_key == right.partition_key);
    Ok(Some(queries))
}

/// Splits the query of one partition key into at most `max_queries` narrower ones, in sort key order.
/// Uses the `IN` lists, alternatives and pairs of bounds that a single key condition cannot express.
fn narrow_query<'c>(
    query: &KeyCondition<'c>,
    condition: &'c Condition,
    keys: &IndexKeySchema,
    max_queries: usize,
) -> Vec<KeyCondition<'c>> {
    if max_queries == 0 {
        return vec![query.clone()];
    }
    let partition = keys.partition.iter().zip(&query.partition_key);
    let partition = partition.map(|(key, value)| (key.name.as_str(), KeyPredicate::Equal(value)));
    let mut pending = vec![Vec::from_iter(partition)];
    let mut queries = Vec::new();
    while let Some(mut predicates) = pending.pop() {
        if let Some(key) = keys.sort.get(predicates.len() - keys.partition.len()) {
            let name = key.name.as_str();
            if let Some(mut values) = possible_values_given(condition, name, &predicates) {
                values.retain(|value| value.type_name() == key.type_name);
                values.sort_by(|left, right| {
                    right.compare(left).expect("keys of one type are ordered")
                });
                values.dedup();
                if queries.len() + pending.len() + values.len() > max_queries {
                    return vec![query.clone()];
                }
                let with_value =
                    |value| [&predicates[..], &[(name, KeyPredicate::Equal(value))]].concat();
                pending.extend(values.into_iter().map(with_value));
                continue;
            }
            let parts =
                condition.conjuncts().into_iter().filter_map(|part| KeyPredicate::parse(part).ok());
            let on_key = parts.filter(|(other, _)| *other == name).map(|(_, predicate)| predicate);
            predicates
                .extend(on_key.reduce(KeyPredicate::narrow).map(|predicate| (name, predicate)));
        }
        // An operand that is no valid key is left to the filter.
        let Ok(narrower) = KeyCondition::new(predicates, keys) else { return vec![query.clone()] };
        queries.push(narrower);
    }
    queries
}

/// Sorts queries by the partition key attribute at `position`. The sort is stable.
fn sort_queries(queries: &mut [KeyCondition<'_>], position: usize, is_descending: bool) {
    queries.sort_by(|left, right| {
        let ordering = left.partition_key[position].compare(right.partition_key[position]);
        let ordering = ordering.expect("partition key values have the same type");
        if is_descending { ordering.reverse() } else { ordering }
    });
}

/// Returns whether `order` requires reading each partition in reverse. Fails if neither direction
/// gives that order. Ignores sort key attributes that `condition` fixes to one value.
fn is_reverse_order(
    order: &[(String, bool)],
    condition: &Condition,
    keys: &IndexKeySchema,
) -> Result<bool> {
    let varies = |name: &&String| {
        keys.sort.len() == 1
            || possible_values(condition, name).is_none_or(|values| values.len() > 1)
    };
    let names: Vec<&String> = keys.sort.iter().map(|key| &key.name).filter(varies).collect();
    let terms: Vec<_> = order.iter().filter(|(name, _)| names.contains(&name)).collect();
    let is_reverse = terms.first().is_some_and(|(_, is_descending)| *is_descending);
    let follows_key = terms
        .iter()
        .zip(names)
        .all(|((name, is_descending), key_name)| name == key_name && *is_descending == is_reverse);
    if follows_key { Ok(is_reverse) } else { Err(error::bad_sort_key_order()) }
}

/// Converts between a `NextToken` and the exclusive start key of the next page.
pub struct PageTokens {
    /// Ends a token, and identifies its statement.
    suffix: String,
}

impl PageTokens {
    pub fn new(text: &str, parameters: Vec<Value>) -> Self {
        let parameters =
            json::serialize_item(&[(String::new(), Value::List(parameters))].into_iter().collect());
        let hash = hash_parts(&[text.as_bytes(), parameters.as_bytes()]);
        PageTokens { suffix: format!(".{}", STANDARD.encode(&hash[..9])) }
    }

    fn encode(&self, key: &Attributes) -> String {
        STANDARD.encode(json::serialize_item(key)) + &self.suffix
    }

    /// Fails if the token is malformed, or belongs to another statement.
    pub fn decode(&self, token: &str) -> Result<Attributes> {
        let bytes = token.strip_suffix(&self.suffix).and_then(|key| STANDARD.decode(key).ok());
        bytes.and_then(|bytes| json::parse_item(&bytes).ok()).ok_or_else(error::bad_next_token)
    }
}

/// Reads one page of a `SELECT`. `scan_params.filter` holds the statement's `WHERE` clause.
pub async fn select(
    context: &RequestContext<'_>,
    mut scan_params: ScanParams,
    order: &[(String, bool)],
    tokens: &PageTokens,
) -> Result<JsonObject> {
    let scan_target = scan_params.resolve_target(context).await?;
    let keys = scan_target.keys();
    let filter = scan_params.filter.clone();
    let queries =
        filter.as_ref().map(|condition| plan_queries(condition, keys)).transpose()?.flatten();
    if !order.is_empty()
        && (queries.is_none() || order.iter().any(|(name, _)| !keys.contains(name)))
    {
        return Err(error::bad_order());
    }
    let mut combined_page = Page::default();
    match queries.zip(filter.as_ref()) {
        None => {
            combined_page = scan_params
                .read_page(context, (&scan_target, None), scan_target.scan(context.node, None))
                .await?
        }
        Some((mut queries, filter)) => {
            let is_reverse = is_reverse_order(order, filter, keys)?;
            for (name, is_descending) in order.iter().rev() {
                if let Some(position) = keys.partition.iter().position(|key| key.name == *name) {
                    sort_queries(&mut queries, position, *is_descending);
                }
            }
            let max_queries = MAX_NARROWED_QUERIES / queries.len().max(1);
            let mut start = scan_params.exclusive_start_key.clone();
            if let Some(start) = &start {
                let start_key: Vec<&Value> =
                    keys.partition.iter().filter_map(|key| key.value_in(start)).collect();
                let start_index =
                    queries.iter().position(|condition| condition.partition_key == start_key);
                queries.drain(..start_index.ok_or_else(error::bad_next_token)?);
            }
            let narrowed = queries.iter().flat_map(|query| {
                let mut parts = narrow_query(query, filter, keys, max_queries);
                if is_reverse {
                    parts.reverse();
                }
                let Some(start) = start.take() else { return parts };
                // A forged token can point between the parts.
                let position = parts.iter().position(|part| part.matches_sort_key(&start, keys));
                position.map_or_else(|| vec![query.clone()], |position| parts.split_off(position))
            });
            for selector in &Vec::from_iter(narrowed) {
                combined_page.has_more |= combined_page.bytes >= MAX_PAGE_BYTES;
                if combined_page.has_more {
                    break;
                }
                let mut paginator = scan_target.query(context.node, selector);
                paginator.reverse = is_reverse;
                let page = scan_params
                    .read_page(context, (&scan_target, Some(selector)), paginator)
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
    let reply = JsonObject::from_field("NextToken", last_key.map(|key| tokens.encode(key)));
    Ok(scan_params
        .capacity
        .add_to_response(reply.with_list("Items", items).with_item("LastEvaluatedKey", last_key)))
}
