//! Single-item writes: `PutItem`, `UpdateItem`, `DeleteItem`, and the individual actions of a batch
//! or transaction.
//!
//! Guarantees: all validation that does not need the stored item happens before the write is sent
//! to the Raft leader. An SDK retry gets the original result, even after a leader change. If
//! that result was evicted, the retry is executed again, as on AWS.

use bytes::Bytes;
use kinfold_api::access::rate_limits::usage;
use kinfold_api::write_checks;
use kinfold_attributes::condition::Condition;
use kinfold_attributes::item_write::{ItemWrite, ReturnValues, WriteAction, WriteReport};
use kinfold_attributes::update::Update;
use kinfold_attributes::{AttributeError, Attributes, MAX_ITEM_BYTES, json, size_of_item};
use kinfold_cluster::access::limits::Usage;
use kinfold_cluster::access::{Action as Permission, Scope};
use kinfold_cluster::catalog::Table;
use kinfold_node::KeyAccess;
use kinfold_protocol::effect::{ModuleResponse, SchemaCheck};
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_protocol::strict_tables::promotion::may_predate_promotion;
use kinfold_strict::request::{
    self as strict, ExpiryPolicy, Item, Rejection, RequestKind, Response, Version, WriteOutcome,
};

use crate::context::{RequestContext, SdkInvocation, response_error};
use crate::cost::ConsumedCapacity;
use crate::error::{self, Result};
use crate::expression::RequestExpressions;
use crate::keys::{ItemLocation, key_attributes};
use crate::params::{ParamValidator, Params};
use crate::reads::decode_attributes;
use crate::reply::JsonObject;
use crate::retries;

/// The allowed values of the `ReturnValues` parameter.
const RETURN_VALUES: [(&str, ReturnValues); 5] = [
    ("ALL_NEW", ReturnValues::AllNew),
    ("UPDATED_OLD", ReturnValues::UpdatedOld),
    ("ALL_OLD", ReturnValues::AllOld),
    ("NONE", ReturnValues::Nothing),
    ("UPDATED_NEW", ReturnValues::UpdatedNew),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKind {
    Put,
    Update,
    Delete,
    ConditionCheck,
}

/// A parsed write that has not been validated against its table yet.
#[derive(Debug)]
pub struct WriteRequest {
    pub table: String,
    pub kind: WriteKind,
    /// The full item for a put, or the primary key for other writes.
    pub attributes: Attributes,
    pub update: Update,
    pub condition: Option<Condition>,
    pub return_values: ReturnValues,
    /// Whether to return the current item if the condition fails
    /// (`ReturnValuesOnConditionCheckFailure`).
    pub return_item_on_failure: bool,
}

/// A validated and authorized write, ready to be sent to the item's Raft leader.
#[derive(Debug)]
pub struct PreparedWrite {
    pub location: ItemLocation,
    item_write: ItemWrite,
    usage: Usage,
    return_item_on_failure: bool,
    /// The partition key attribute for `ItemCollectionMetrics`. `None` unless the table has local
    /// indexes.
    collection_key: Option<Attributes>,
}

/// Returns whether `ReturnItemCollectionMetrics` is `SIZE`.
pub fn wants_metrics(validator: &mut ParamValidator, request: &Params<'_>) -> Result<bool> {
    Ok(validator.enum_value(request, "ReturnItemCollectionMetrics", &["SIZE", "NONE"])?
        == Some("SIZE"))
}

/// Returns whether `ReturnValuesOnConditionCheckFailure` is `ALL_OLD`.
pub fn wants_item_on_failure(validator: &mut ParamValidator, request: &Params<'_>) -> Result<bool> {
    let param = "ReturnValuesOnConditionCheckFailure";
    Ok(validator.enum_value(request, param, &["ALL_OLD", "NONE"])? == Some("ALL_OLD"))
}

impl WriteRequest {
    /// Creates a write with no condition and no return values. Fails if the item of a put is too
    /// large.
    pub fn unconditional(table: &str, kind: WriteKind, attributes: Attributes) -> Result<Self> {
        if kind == WriteKind::Put && size_of_item(&attributes) > MAX_ITEM_BYTES {
            return Err(error::item_too_large());
        }
        Ok(WriteRequest {
            table: table.to_owned(),
            kind,
            attributes,
            update: Update::default(),
            condition: None,
            return_values: ReturnValues::Nothing,
            return_item_on_failure: false,
        })
    }

    /// Parses a write request or a transaction action. `validator` holds the violations that the
    /// caller already found in the request's other parameters.
    pub fn from_request(
        table: &str,
        kind: WriteKind,
        request: &Params<'_>,
        mut validator: ParamValidator,
    ) -> Result<Self> {
        let param = if kind == WriteKind::Put { "Item" } else { "Key" };
        validator.require(request, param);
        let return_name = validator.enum_value(
            request,
            "ReturnValues",
            &RETURN_VALUES.map(|(return_name, _)| return_name),
        )?;
        let return_values = RETURN_VALUES.into_iter().find(|(name, _)| Some(*name) == return_name);
        let return_values = return_values.unwrap_or_default().1;
        let return_item_on_failure = wants_item_on_failure(&mut validator, request)?;
        validator.finish()?;
        let attributes = request.item(param)?.unwrap_or_default();
        // Skip the first entry of each parameter list below unless the write is an update.
        let first_param_index = usize::from(kind != WriteKind::Update);
        let legacy_params =
            &["AttributeUpdates", "Expected", "ConditionalOperator"][first_param_index..];
        let expression_params = &["UpdateExpression", "ConditionExpression"][first_param_index..];
        let mut expressions =
            RequestExpressions::from_request(request, legacy_params, expression_params)?;
        let update = (kind == WriteKind::Update).then(|| expressions.update()).transpose()?;
        let condition = expressions.condition("ConditionExpression", "Expected")?;
        expressions.check_all_used()?;
        if kind != WriteKind::Update
            && !matches!(return_values, ReturnValues::Nothing | ReturnValues::AllOld)
        {
            return Err(error::bad_return_values());
        }
        Ok(WriteRequest {
            update: update.unwrap_or_default(),
            condition,
            return_values,
            return_item_on_failure,
            ..WriteRequest::unconditional(table, kind, attributes)?
        })
    }

    /// Estimates the size of the write, in bytes.
    pub fn size(&self) -> usize {
        size_of_item(&self.attributes) + self.update.size()
    }
}

impl RequestContext<'_> {
    /// Validates a write against the table schema, checks the caller's permissions and counts the
    /// write for the hot keys.
    pub fn prepare_write(
        &self,
        request: WriteRequest,
        capacity: &ConsumedCapacity,
    ) -> Result<PreparedWrite> {
        let (permission, access) = if request.kind == WriteKind::ConditionCheck {
            (Permission::Read, KeyAccess::Read)
        } else {
            (Permission::Write, KeyAccess::Write)
        };
        let table = self.table(&request.table, permission)?;
        let item_schema = table.shape();
        let location = match request.kind {
            WriteKind::Put => ItemLocation::from_item(self.node, &table, &request.attributes)?,
            _ => ItemLocation::from_key(self.node, &table, &request.attributes)?,
        };
        self.authorize_partition_key(permission, &table, &location.partition_key)?;
        if request.condition.is_some() || request.return_values != ReturnValues::Nothing {
            self.authorize_partition_key(Permission::Read, &table, &location.partition_key)?;
        }
        if request.kind != WriteKind::ConditionCheck {
            write_checks::ensure_not_read_only(&table).map_err(|problem| {
                retries::for_this_attempt(self.call, error::read_only(problem.detail()))
            })?;
        }
        let mut updated_attributes = request.update.0.iter().map(|(path, _)| &path.attribute);
        if let Some(key) = updated_attributes.find(|name| item_schema.keys.contains(name)) {
            return Err(error::key_updated(key));
        }
        // The leader validates an update, because unchanged values may predate the index.
        if request.kind == WriteKind::Put {
            item_schema.validate_index_keys(&request.attributes, None)?;
        }
        let usage = usage::for_write(request.size());
        let has_collections = item_schema.indexes.iter().any(|index| index.is_local);
        if has_collections
            && item_schema.size_with_local_index(&request.attributes) > MAX_ITEM_BYTES
        {
            return Err(error::item_too_large());
        }
        self.node.hot_keys.record(table.id, &location.partition_key, access);
        let collection_key = has_collections
            .then(|| key_attributes(&request.attributes, [&item_schema.keys.partition]));
        let action = match request.kind {
            WriteKind::Put => WriteAction::Put(request.attributes),
            WriteKind::Update => WriteAction::Update(request.attributes, request.update),
            WriteKind::Delete => WriteAction::Delete,
            WriteKind::ConditionCheck => WriteAction::ConditionCheck,
        };
        let item_write = ItemWrite {
            schema: item_schema.clone(),
            condition: request.condition,
            action,
            return_values: request.return_values,
            returns_capacity: capacity.is_requested(),
        };
        Ok(PreparedWrite {
            location,
            item_write,
            usage,
            return_item_on_failure: request.return_item_on_failure,
            collection_key,
        })
    }

    /// Executes one write. Returns the JSON of the attributes selected by `ReturnValues`, if any.
    pub async fn execute_write(
        &self,
        write: &PreparedWrite,
        capacity: &mut ConsumedCapacity,
    ) -> Result<Option<String>> {
        self.check_rate_limits(&write.location.table, write.usage)?;
        let request = write.to_strict_request(self, self.invocation().as_ref());
        let response = self.node.requests.execute_strict(request).await;
        write.handle_response(self, response, capacity).await
    }
}

impl PreparedWrite {
    /// Returns the write's table and its rate limit usage.
    pub fn cost(&self) -> (&Table, Usage) {
        (&*self.location.table, self.usage)
    }

    /// Fails with an unknown outcome if the table became read-only while the write was in flight.
    pub fn check_still_writable(&self, context: &RequestContext<'_>) -> Result<()> {
        Ok(write_checks::ensure_still_writable(context.node, &self.location.table)?)
    }

    /// Fails if the write is a put that the table's JSON Schema rejects. The leader checks again.
    pub async fn check_json_schema(&self, context: &RequestContext<'_>) -> Result<()> {
        let table = &self.location.table.table;
        let (Some(_), WriteAction::Put(item)) =
            (&table.definition.json_schema, &self.item_write.action)
        else {
            return Ok(());
        };
        let value = Bytes::from(json::serialize_item(item));
        if let Some(result) = table.definition.check_json_schema_if_cheap(&value) {
            return result.map_err(error::value_rejected);
        }
        match context
            .node
            .schema_checks
            .check(SchemaCheck { table: table.clone(), value, previous: None })
            .await
        {
            ModuleResponse::Done { .. } => Ok(()),
            ModuleResponse::Rejected(reason) => Err(error::value_rejected(reason)),
            _ => Err(Rejection::Overloaded.into()),
        }
    }

    /// Returns the request to send to the Raft leader. An unconditional put or delete that returns
    /// no attributes or capacity is sent as a plain `Put` or `Delete`, so the leader need not parse
    /// the stored item.
    pub fn request_kind(&self, now_us: u64) -> RequestKind {
        let is_plain = self.item_write.condition.is_none() && !self.item_write.needs_report();
        let condition = strict::Condition::None;
        match &self.item_write.action {
            WriteAction::Put(item) if is_plain => RequestKind::Put {
                value: json::serialize_item(item).into(),
                content_type: json::CONTENT_TYPE.into(),
                expiry: (self.item_write.schema.expiry_time_us(item, now_us))
                    .map_or(ExpiryPolicy::Never, ExpiryPolicy::At),
                condition,
            },
            WriteAction::Delete if is_plain => RequestKind::Delete { condition },
            _ => RequestKind::DynamoDbWrite(self.item_write.encode().into()),
        }
    }

    /// Builds the request for the item's Raft group. Its request id is derived from the SDK
    /// invocation, so that retries are deduplicated.
    pub fn to_strict_request(
        &self,
        context: &RequestContext<'_>,
        invocation: Option<&SdkInvocation>,
    ) -> StrictItemRequest {
        let now_us = context.node.cluster.cluster_time_us();
        let key = &self.location.key;
        let attempt = invocation.map(|invocation| {
            if may_predate_promotion(&self.location.table, 0, now_us) {
                invocation.attempt(key)
            } else {
                invocation.write_attempt(key, now_us)
            }
        });
        StrictItemRequest { attempt, ..self.location.request(self.request_kind(now_us)) }
    }

    /// Converts the leader's response into returned attributes or a DynamoDB error, and records the
    /// consumed capacity. A caller without read permission gets a redacted rejection.
    pub async fn handle_response(
        &self,
        context: &RequestContext<'_>,
        mut response: Response,
        capacity: &mut ConsumedCapacity,
    ) -> Result<Option<String>> {
        self.check_still_writable(context)?;
        let depends_on_item = matches!(
            response,
            Response::Written {
                outcome: WriteOutcome::OperationRejected { .. }
                    | WriteOutcome::ValueRejected { .. },
                ..
            } | Response::Rejected(Rejection::ValueRejected(_))
        );
        let scope = Scope::Items(&self.location.table.name, &self.location.partition_key);
        let may_read = || context.call.caller.is_allowed(Permission::Read, scope);
        // A validator's panic message can quote the stored item.
        if let Response::Rejected(Rejection::ModuleFailed(reason) | Rejection::Quarantined(reason)) =
            &mut response
            && !may_read()
        {
            *reason = "details are shown only to an access key with read permission".to_owned();
        }
        if depends_on_item && !may_read() {
            return Err(error::redacted_write_error());
        }
        // A missing or quarantined validator gives 503, unless an earlier attempt may have been applied.
        if matches!(
            response,
            Response::Rejected(Rejection::Quarantined(_) | Rejection::NotReady(_))
        ) && self.location.table.definition.validator.is_some()
            && !retries::is_retry(context.call)
        {
            return Err(response_error(response).before_execution());
        }
        let Response::Written { outcome, returned_item: current_item, .. } = response else {
            return Err(response_error(response));
        };
        let report = match (outcome, current_item) {
            (WriteOutcome::ConditionFailed { version }, mut current_item) => {
                if let (true, None, Some(version)) =
                    (self.return_item_on_failure, &current_item, version)
                {
                    current_item = self.read_if_version(context, version).await?;
                }
                let item_to_return = current_item.as_ref().filter(|_| self.return_item_on_failure);
                let item_to_return =
                    item_to_return.and_then(|item| str::from_utf8(&item.value).ok());
                return Err(error::condition_failed().with_json_field("Item", item_to_return));
            }
            (WriteOutcome::OperationRejected { reason, .. }, _) => {
                let kind = error::ErrorKind::ItemValidation;
                return Err(error::Error { kind, ..AttributeError::decode(&reason).into() });
            }
            (WriteOutcome::ValueRejected { reason }, _) => {
                return Err(error::value_rejected(reason));
            }
            (WriteOutcome::OperationApplied { value, .. }, _) | (_, Some(Item { value, .. })) => {
                WriteReport::decode(&value)
            }
            (WriteOutcome::Done { version }, None)
                if self.item_write.return_values != ReturnValues::Nothing =>
            {
                Some(self.rebuild_report(context, version).await?)
            }
            (WriteOutcome::Done { .. } | WriteOutcome::NotFound, None) => None,
        };
        let report = report.unwrap_or_default();
        capacity.record_write(&self.location.table, &report.consumed_capacity);
        Ok(report.attributes)
    }

    /// Reads the item. Returns `None` unless it is still at `version`.
    async fn read_if_version(
        &self,
        context: &RequestContext<'_>,
        version: Version,
    ) -> Result<Option<Item>> {
        let item = context.read_item(&self.location).await?;
        Ok(item.filter(|item| item.version == version))
    }

    /// Reconstructs the return values of a retried write from the current item, for results too
    /// large for the deduplication table. Fails if the item has changed or old values were
    /// requested.
    async fn rebuild_report(
        &self,
        context: &RequestContext<'_>,
        version: Version,
    ) -> Result<WriteReport> {
        // The write was applied, so a failed read must not report that nothing was changed.
        let item =
            self.read_if_version(context, version).await.map_err(|_| error::response_lost())?;
        let new_attributes = item.as_ref().map(decode_attributes).transpose()?;
        let returned_attributes =
            self.item_write.returned_attributes(None, new_attributes.as_ref());
        Ok(WriteReport {
            attributes: Some(returned_attributes.ok_or_else(error::response_lost)?),
            ..WriteReport::default()
        })
    }

    /// Returns the write's `ItemCollectionMetrics`, or `None` if the table has no local index.
    /// Collection sizes are unlimited and not tracked, so the estimate is always the lowest range
    /// that AWS reports.
    pub fn collection_metrics(&self) -> Option<String> {
        let metrics = JsonObject::default()
            .with_item("ItemCollectionKey", Some(self.collection_key.as_ref()?));
        Some(metrics.with("SizeEstimateRangeGB", [0.0, 1.0]).into_json())
    }
}

/// Returns the `ItemCollectionMetrics` of `writes`, grouped by table. Returns `None` if no table
/// has a local index.
pub fn collection_metrics_by_table(writes: &[PreparedWrite]) -> Option<String> {
    let mut tables = std::collections::BTreeMap::<&str, std::collections::BTreeSet<String>>::new();
    for (write, metrics) in
        writes.iter().filter_map(|write| Some((write, write.collection_metrics()?)))
    {
        tables.entry(&write.location.table.name).or_default().insert(metrics);
    }
    let add = |reply: JsonObject, (table, entries)| reply.with_list(table, entries);
    (!tables.is_empty()).then(|| tables.into_iter().fold(JsonObject::default(), add).into_json())
}

async fn write_single_item(
    context: &RequestContext<'_>,
    request: &Params<'_>,
    kind: WriteKind,
) -> Result<JsonObject> {
    let table = request.table_name()?;
    let mut validator = ParamValidator::default();
    let mut capacity = ConsumedCapacity::from_request(&mut validator, request)?;
    let wants_metrics = wants_metrics(&mut validator, request)?;
    let write = context
        .prepare_write(WriteRequest::from_request(&table, kind, request, validator)?, &capacity)?;
    let returned_attributes = context.execute_write(&write, &mut capacity).await?;
    let metrics = wants_metrics.then(|| write.collection_metrics()).flatten();
    let reply = JsonObject::default().with_json("Attributes", returned_attributes);
    Ok(capacity.add_to_response(reply.with_json("ItemCollectionMetrics", metrics)))
}

pub async fn put_item(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    write_single_item(context, request, WriteKind::Put).await
}

pub async fn update_item(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    write_single_item(context, request, WriteKind::Update).await
}

pub async fn delete_item(context: &RequestContext<'_>, request: &Params<'_>) -> Result<JsonObject> {
    write_single_item(context, request, WriteKind::Delete).await
}
