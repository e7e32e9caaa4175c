//! Table tags. They are stored and returned, but have no other effect.

use kinfold_attributes::schema::Schema;
use kinfold_cluster::access::Action;
use serde_json::json;

use super::schema_params::parse_each;
use crate::context::RequestContext;
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params, table_name_from_arn};
use crate::reply::JsonObject;

/// Maximum number of tags per table.
const MAX_TAGS: usize = 50;

/// Parses the `Tags` parameter into key-value pairs.
pub(super) fn parse_tags(
    validator: &mut ParamValidator,
    request: &Params<'_>,
) -> Result<Vec<(String, String)>> {
    parse_each(validator, request, "Tags", |validator, tag| {
        Ok((
            validator.required_string(tag, "Key", 1..=128)?,
            validator.required_string(tag, "Value", 0..=256)?,
        ))
    })
}

pub(super) fn insert_tags(schema: &mut Schema, tags: Vec<(String, String)>) -> Result<()> {
    schema.tags.extend(tags);
    match schema.tags.len() {
        0..=MAX_TAGS => Ok(()),
        _ => Err(error::too_many("tags", MAX_TAGS)),
    }
}

/// Returns the request's `ResourceArn` and the table name that it contains.
fn parse_resource_arn(
    request: &Params<'_>,
    mut validator: ParamValidator,
) -> Result<(String, String)> {
    let arn = validator.required_string(request, "ResourceArn", 1..=1_283)?;
    validator.finish()?;
    let name = table_name_from_arn(&arn).ok_or_else(|| error::bad_arn(&arn))?.to_owned();
    Ok((arn, name))
}

pub async fn tag_resource(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    validator.require(request, "Tags");
    let tags = parse_tags(&mut validator, request)?;
    let (_, name) = parse_resource_arn(request, validator)?;
    context.update_schema(&name, |schema, _| insert_tags(schema, tags)).await?;
    Ok(JsonObject::default())
}

pub async fn untag_resource(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    validator.require(request, "TagKeys");
    let keys: Vec<String> = request.get("TagKeys")?.unwrap_or_default();
    let (_, name) = parse_resource_arn(request, validator)?;
    let schema_update = context.update_schema(&name, |schema, _| {
        schema.tags.retain(|key, _| !keys.contains(key));
        Ok(())
    });
    schema_update.await.map(|_| JsonObject::default())
}

pub async fn list_tags_of_resource(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let (arn, name) = parse_resource_arn(request, ParamValidator::default())?;
    context.authorize_table(Action::Observe, &name)?;
    let table = context.find_table(&name).ok_or_else(|| error::list_tags_denied(arn))?;
    let tags = table.schema.tags.iter().map(|(key, value)| json!({"Key": key, "Value": value}));
    Ok(JsonObject::from_field("Tags", tags.collect::<Vec<_>>()))
}
