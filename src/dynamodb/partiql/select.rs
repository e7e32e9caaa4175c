//! PartiQL `SELECT`. Runs one query per partition key in the `WHERE` clause, or a scan if the
//! clause does not restrict the partition key.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kinfold_attributes::condition::{Condition, Operand};
use kinfold_attributes::path::{Path, Step};
use kinfold_attributes::schema::Keys;
use kinfold_attributes::{Attributes, Value, json};

use crate::context::Context;
use crate::error::{self, Result};
use crate::pages::{MAX_BYTES, Page, Wanted};
use crate::query::{Listing, is_equality, key_part, wanted};
use crate::reply::Reply;

/// Applies a `SELECT` list to an item and returns its JSON. Each path becomes a top-level
/// attribute, named after the path's last map key and any list indexes that follow it.
pub fn selected(paths: Option<&[Path]>, item: &Attributes) -> String {
    let Some(paths) = paths else {
        return json::write_item(item);
    };
    let name = |path: &Path| {
        path.steps.iter().fold(path.attribute.clone(), |name, step| match step {
            Step::Member(member) => member.clone(),
            Step::Element(place) => format!("{name}[{place}]"),
        })
    };
    let found = paths.iter().filter_map(|path| Some((name(path), path.get(item)?.clone())));
    json::write_item(&found.collect())
}

/// Returns the values that `condition` restricts `attribute` to, or `None` if it does not restrict
/// it to a finite set.
pub fn choices(condition: &Condition, attribute: &str) -> Option<Vec<Value>> {
    let value = |operand: &Operand| match operand {
        Operand::Value(value) => Some(value.clone()),
        _ => None,
    };
    match condition {
        Condition::All(all) => all.iter().find_map(|one| choices(one, attribute)),
        Condition::Any(all) => {
            let all = all.iter().map(|one| choices(one, attribute));
            Some(all.collect::<Option<Vec<_>>>()?.concat())
        }
        Condition::In(Operand::Path(path), all) if *path == Path::of(attribute) => {
            all.iter().map(value).collect()
        }
        one => {
            let (name, part) = key_part(one).ok()?;
            (name == attribute && is_equality(&part)).then(|| vec![part.partition])
        }
    }
}

/// Returns key conditions that cover all items matching `condition`, sorted by partition key.
/// Returns `None` if a scan is needed.
fn queries(condition: &Condition, keys: &Keys) -> Result<Option<Vec<Wanted>>> {
    let Some(values) = choices(condition, &keys.partition.name) else {
        return Ok(None);
    };
    let parts = condition.parts().into_iter().filter_map(|part| key_part(part).ok());
    let mut of_sort_key =
        parts.filter(|(name, _)| keys.sort.as_ref().is_some_and(|it| it.name == *name));
    let of_sort_key = of_sort_key.next();
    let query = |value: Value| {
        let (low, high) =
            (std::ops::Bound::Included(value.clone()), std::ops::Bound::Included(value.clone()));
        let first = (&*keys.partition.name, Wanted { low, high, ..Wanted::all(value) });
        wanted([first].into_iter().chain(of_sort_key.clone()).collect(), keys)
    };
    let mut all = values.into_iter().map(query).collect::<Result<Vec<Wanted>>>()?;
    all.sort_by(|one, other| {
        one.partition.order(&other.partition).expect("they have the key's type")
    });
    all.dedup_by(|one, other| one.partition == other.partition);
    Ok(Some(all))
}

/// Decodes a `NextToken` into the exclusive start key of the next page.
pub fn start(token: &str) -> Result<Attributes> {
    let key = STANDARD.decode(token).ok().and_then(|it| json::read_item(&it).ok());
    key.ok_or_else(error::bad_next_token)
}

/// Reads one page of a `SELECT`. `scan_params.filter` holds the statement's `WHERE` clause.
pub async fn select(
    context: &Context<'_>,
    mut listing: Listing,
    order: &[(String, bool)],
) -> Result<Reply> {
    let source = listing.source(context).await?;
    let keys = source.keys();
    let queries = listing.filter.as_ref().map(|it| queries(it, keys)).transpose()?.flatten();
    if !order.is_empty() && (queries.is_none() || order.iter().any(|(name, _)| !keys.has(name))) {
        return Err(error::bad_order());
    }
    let is_down = |wanted: &String| order.iter().any(|(name, is_down)| name == wanted && *is_down);
    let mut all = Page::default();
    match queries {
        None => {
            all = listing.read(context, (&source, None), source.scan(context.node, None)).await?
        }
        Some(mut queries) => {
            if is_down(&keys.partition.name) {
                queries.reverse();
            }
            if let Some(start) = &listing.start {
                let begun =
                    queries.iter().position(|it| Some(&it.partition) == keys.partition.of(start));
                queries.drain(..begun.ok_or_else(error::bad_next_token)?);
            }
            for wanted in &queries {
                all.is_cut |= all.bytes >= MAX_BYTES;
                if all.is_cut {
                    break;
                }
                let mut reading = source.query(context.node, wanted);
                reading.reverse = keys.sort.as_ref().is_some_and(|key| is_down(&key.name));
                let page =
                    listing.read(context, (&source, Some(&wanted.partition)), reading).await?;
                listing.limit = listing.limit.map(|limit| limit - page.items.len() as u64);
                (all.bytes, all.is_cut) = (all.bytes + page.bytes, page.is_cut);
                all.last = page.last.or(all.last);
                all.items.extend(page.items);
            }
        }
    }
    let paths = listing.showing.projection.as_deref();
    let items = listing.passing(&all).map(|item| selected(paths, item));
    let last = all.last.as_ref().filter(|_| all.is_cut);
    let reply = Reply::of("NextToken", last.map(|key| STANDARD.encode(json::write_item(key))));
    Ok(listing.bill.add_to(reply.with_list("Items", items).with_item("LastEvaluatedKey", last)))
}
