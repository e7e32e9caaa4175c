//! Table tags. They are stored and returned, but have no other effect.

use kinfold_attributes::schema::Schema;
use kinfold_protocol::access::Action;
use serde_json::json;

use super::parts::each;
use crate::context::Context;
use crate::error::{self, Result};
use crate::members::{Bounds, Members, table_of_arn};
use crate::reply::Reply;

/// Maximum number of tags per table.
const MAX_TAGS: usize = 50;

/// Parses the `Tags` parameter into key-value pairs.
pub(super) fn read(bounds: &mut Bounds, request: &Members<'_>) -> Result<Vec<(String, String)>> {
    each(bounds, request, "Tags", |bounds, tag| {
        Ok((bounds.text(tag, "Key", 1..=128)?, bounds.text(tag, "Value", 0..=256)?))
    })
}

pub(super) fn put(schema: &mut Schema, tags: Vec<(String, String)>) -> Result<()> {
    schema.tags.extend(tags);
    match schema.tags.len() {
        0..=MAX_TAGS => Ok(()),
        _ => Err(error::too_many("tags", MAX_TAGS)),
    }
}

/// Returns the request's `ResourceArn` and the table name that it contains.
fn resource(request: &Members<'_>, mut bounds: Bounds) -> Result<(String, String)> {
    let arn = bounds.text(request, "ResourceArn", 1..=1_283)?;
    bounds.done()?;
    let name = table_of_arn(&arn).ok_or_else(|| error::bad_arn(&arn))?.to_owned();
    Ok((arn, name))
}

pub async fn add(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    bounds.require(request, "Tags");
    let tags = read(&mut bounds, request)?;
    let (_, name) = resource(request, bounds)?;
    context.change(&name, |schema, _| put(schema, tags)).await?;
    Ok(Reply::default())
}

pub async fn remove(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    bounds.require(request, "TagKeys");
    let keys: Vec<String> = request.get("TagKeys")?.unwrap_or_default();
    let (_, name) = resource(request, bounds)?;
    let removed = context.change(&name, |schema, _| {
        schema.tags.retain(|key, _| !keys.contains(key));
        Ok(())
    });
    removed.await.map(|_| Reply::default())
}

pub async fn list(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let (arn, name) = resource(request, Bounds::default())?;
    context.may(Action::Observe, &name)?;
    let table = context.find(&name).ok_or_else(|| error::no_tags_of(arn))?;
    let tags = table.schema.tags.iter().map(|(key, value)| json!({"Key": key, "Value": value}));
    Ok(Reply::of("Tags", tags.collect::<Vec<_>>()))
}
