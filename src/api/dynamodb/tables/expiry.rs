//! TTL: `UpdateTimeToLive` and `DescribeTimeToLive`.
//!
//! Each write derives the item's expiry time from the table's TTL attribute, and the item's Raft
//! group deletes the item when it expires. When the setting changes, the job `ttl_backfill` updates
//! the existing items.

use kinfold_attributes::schema::Schema;
use kinfold_cluster::access::Action;
use serde_json::json;

use crate::context::{DynamoTable, RequestContext};
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params};
use crate::reply::JsonObject;

pub async fn update_time_to_live(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let (name, mut validator) = (request.table_name()?, ParamValidator::default());
    validator.require(request, "TimeToLiveSpecification");
    validator.finish()?;
    let mut validator = ParamValidator::default();
    let specification = request.object("TimeToLiveSpecification")?.unwrap_or_default();
    let attribute = validator.with_path("timeToLiveSpecification", |validator| {
        validator.require(&specification, "Enabled");
        validator.required_string(&specification, "AttributeName", 1..=255)
    })?;
    validator.finish()?;
    let is_enabled: bool = specification.get("Enabled")?.unwrap_or_default();
    let change = |schema: &mut Schema, _: &DynamoTable| {
        match (&schema.shape.expires_by, is_enabled) {
            (Some(other), _) if *other != attribute => return Err(error::ttl_attribute_mismatch()),
            (Some(_), true) => return Err(error::ttl_unchanged("enabled")),
            (None, false) => return Err(error::ttl_unchanged("disabled")),
            _ => {}
        }
        schema.shape.expires_by = is_enabled.then(|| attribute.clone());
        schema.expiry_changed_us =
            context.node.cluster.cluster_time_us().max(schema.expiry_changed_us + 1);
        Ok(())
    };
    context.update_schema(&name, change).await?;
    Ok(JsonObject::from_field(
        "TimeToLiveSpecification",
        json!({"AttributeName": attribute, "Enabled": is_enabled}),
    ))
}

pub async fn describe_time_to_live(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let table = context.authorized_table(&request.table_name()?, Action::Observe)?;
    let attribute = &table.shape().expires_by;
    let status = if attribute.is_some() { "ENABLED" } else { "DISABLED" };
    let description =
        JsonObject::from_field("TimeToLiveStatus", status).with("AttributeName", attribute);
    Ok(JsonObject::default().with_object("TimeToLiveDescription", description))
}
