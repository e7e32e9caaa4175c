//! Point reads: `GetItem`, and the individual keys of a batch or transaction.
//!
//! Guarantees: every read is linearizable. `ConsistentRead` only affects the reported consumed
//! capacity.

use kinfold_api::access::rate_limits::usage;
use kinfold_attributes::path::{Path, project};
use kinfold_attributes::{Attributes, json, size_of_item};
use kinfold_cluster::access::Action;
use kinfold_node::KeyAccess;
use kinfold_strict::request::{Item, RequestKind, Response};

use crate::context::{REQUEST_TIMEOUT_MS, RequestContext, response_error};
use crate::cost::ConsumedCapacity;
use crate::error::{self, Error, Result};
use crate::expression::RequestExpressions;
use crate::keys::ItemLocation;
use crate::params::{ParamValidator, Params};
use crate::reply::JsonObject;

/// The projection and `ConsistentRead` setting of a read.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    pub projection: Option<Vec<Path>>,
    pub is_consistent: bool,
}

impl ReadOptions {
    pub fn from_request(request: &Params<'_>) -> Result<Self> {
        let mut expressions = RequestExpressions::from_request(
            request,
            &["AttributesToGet"],
            &["ProjectionExpression"],
        )?;
        let projection = expressions.projection()?;
        expressions.check_all_used()?;
        Ok(ReadOptions {
            projection,
            is_consistent: request.get("ConsistentRead")?.unwrap_or(false),
        })
    }

    /// Returns the projected JSON of an item, or `None` if it was not found. Records the read's
    /// rate limit usage and consumed capacity.
    pub fn render_item(
        &self,
        context: &RequestContext<'_>,
        capacity: &mut ConsumedCapacity,
        location: &ItemLocation,
        found_item: Option<&Item>,
    ) -> Result<Option<String>> {
        let stored_json = found_item.map(|item| &item.value[..]);
        let bytes = stored_json.map_or(0, <[u8]>::len);
        context.permit.record_value(location.table.id, bytes);
        context.charge_rate_limits(&location.table, usage::for_page(1, bytes));
        if self.projection.is_none() && !capacity.is_requested() {
            let json = stored_json.map(str::from_utf8).transpose().map_err(error::internal)?;
            return Ok(json.map(str::to_owned));
        }
        let item = found_item.map(decode_attributes).transpose()?;
        capacity.record_read(
            &location.table,
            None,
            item.as_ref().map_or(0, size_of_item),
            self.is_consistent,
        );
        Ok(item.map(|item| self.project_to_json(&item)))
    }

    /// Applies the projection to `item` and serializes the result.
    pub fn project_to_json(&self, item: &Attributes) -> String {
        match &self.projection {
            Some(paths) => json::serialize_item(&project(item, paths)),
            None => json::serialize_item(item),
        }
    }
}

/// Decodes the attributes of a stored item.
pub fn decode_attributes(item: &Item) -> Result<Attributes> {
    let decode_error =
        |cause| error::internal(format_args!("a stored item cannot be read: {cause:?}"));
    json::parse_item(&item.value).map_err(decode_error)
}

/// Extracts the item from a read response. Returns `None` if the item does not exist.
pub fn item_from_response(response: Response) -> Result<Option<Item>> {
    match response {
        Response::Item(item) => Ok(item),
        other => Err(response_error(other)),
    }
}

impl RequestContext<'_> {
    /// Locates an item, checks the caller's read permission and counts the read for the hot keys.
    pub fn authorize_read(&self, table: &str, key: &Attributes) -> Result<ItemLocation> {
        let table = self.table(table, Action::Read)?;
        let location = ItemLocation::from_key(self.node, &table, key)?;
        self.authorize_partition_key(Action::Read, &table, &location.partition_key)?;
        self.node.hot_keys.record(table.id, &location.partition_key, KeyAccess::Read);
        Ok(location)
    }

    /// Like [`Self::authorize_read`], and also charges the read to the rate limits.
    pub fn prepare_read(&self, table: &str, key: &Attributes) -> Result<ItemLocation> {
        let location = self.authorize_read(table, key)?;
        self.check_rate_limits(&location.table, usage::SINGLE_READ)?;
        Ok(location)
    }

    pub async fn read_item(&self, location: &ItemLocation) -> Result<Option<Item>> {
        item_from_response(
            self.node.requests.execute_strict(location.request(RequestKind::Get)).await,
        )
    }
}

pub async fn get_item(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    let table = request.table_name()?;
    let mut validator = ParamValidator::default();
    validator.require(request, "Key");
    let mut capacity = ConsumedCapacity::from_request(&mut validator, request)?;
    validator.finish()?;
    let key = request.item("Key")?.unwrap_or_default();
    let read_options = ReadOptions::from_request(request)?;
    let location = context.prepare_read(&table, &key)?;
    let turn = context.permit.wait_for_turn(location.table.id, &mut { REQUEST_TIMEOUT_MS }).await;
    let _turn = turn.map_err(|problem| Error::from(problem).before_execution())?;
    let found_item = context.read_item(&location).await?;
    let item_json =
        read_options.render_item(context, &mut capacity, &location, found_item.as_ref())?;
    Ok(capacity.add_to_response(JsonObject::default().with_json("Item", item_json)))
}
