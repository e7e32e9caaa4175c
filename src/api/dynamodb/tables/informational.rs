//! Settings that have no effect in kinfold: table class, encryption, and on-demand and warm
//! throughput. They are validated and stored, so that tools such as Terraform read back what they
//! set. Only `kinfold dynamodb` accepts and describes encryption, because no node encrypts its files.
//!
//! Each setting is a JSON value in [`Schema::shown`]. Its key is `NAME` for a table and
//! `INDEX/NAME` for a global index. Release 0.3 copies every entry into its table descriptions,
//! where SDKs ignore the unknown ones.

use kinfold_attributes::schema::{Index, Schema, Throughput};
use serde_json::{Value, json};

use crate::context::RequestContext;
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params};
use crate::reply::{JsonObject, epoch_seconds};

const ON_DEMAND: &str = "OnDemandThroughput";
const ON_DEMAND_MEMBERS: [&str; 2] = ["MaxReadRequestUnits", "MaxWriteRequestUnits"];
const WARM: &str = "WarmThroughput";
const WARM_MEMBERS: [&str; 2] = ["ReadUnitsPerSecond", "WriteUnitsPerSecond"];
const TABLE_CLASS: &str = "TableClassSummary";
const ENCRYPTION: &str = "SSEDescription";
/// The members of `ProvisionedThroughputDescription` that describe past changes.
const THROUGHPUT_CHANGES: &str = "ThroughputChanges";
const ON_DEMAND_SINCE: &str = "LastUpdateToPayPerRequestDateTime";

/// The `OnDemandThroughput` value that removes a maximum.
const NO_MAXIMUM: i64 = -1;
/// The warm throughput of a new on-demand table on AWS.
const INITIAL_WARM_THROUGHPUT: Throughput = Throughput { reads: 12_000, writes: 4_000 };
/// The length limit of a key id in the KMS API.
const MAX_KMS_KEY_ID_BYTES: i64 = 2_048;
const DEFAULT_KMS_KEY: &str = "arn:aws:kms:us-east-1:000000000000:alias/aws/dynamodb";
const SECONDS_PER_DAY: u64 = 86_400;

/// The table or global index that a setting belongs to.
#[derive(Clone, Copy)]
pub enum Resource<'a> {
    Table,
    Index(&'a str),
}

impl Resource<'_> {
    fn key(self, setting: &str) -> String {
        match self {
            Resource::Table => setting.to_owned(),
            Resource::Index(name) => format!("{name}/{setting}"),
        }
    }

    /// Returns a setting's members, or `null` if it is not set.
    fn get(self, schema: &Schema, setting: &str) -> Value {
        let stored = schema.shown.get(&self.key(setting));
        let value = stored.and_then(|json| serde_json::from_str(json).ok());
        value.filter(Value::is_object).unwrap_or_default()
    }

    /// Stores a setting, or removes it if `value` is `null`.
    fn set(self, schema: &mut Schema, setting: &str, value: Value) {
        match value {
            Value::Null => schema.shown.remove(&self.key(setting)),
            value => schema.shown.insert(self.key(setting), value.to_string()),
        };
    }

    /// Returns the provisioned throughput, or `None` in on-demand mode.
    fn throughput(self, schema: &Schema) -> Option<Throughput> {
        match self {
            Resource::Table => schema.throughput,
            Resource::Index(name) => {
                schema.shape.indexes.iter().find(|index| index.name == name)?.throughput
            }
        }
    }

    /// Returns the warm throughput, which is at least the current capacity. Every table has one:
    /// Terraform waits indefinitely if it is missing.
    fn warm_throughput(self, schema: &Schema) -> Value {
        let Throughput { reads, writes } =
            self.throughput(schema).unwrap_or(INITIAL_WARM_THROUGHPUT);
        let mut warm = self.get(schema, WARM);
        for (member, capacity) in WARM_MEMBERS.into_iter().zip([reads, writes]) {
            warm[member] = json!(warm[member].as_i64().max(Some(capacity)));
        }
        warm["Status"] = json!("ACTIVE");
        warm
    }

    /// Returns the number of throughput decreases on the current UTC day.
    fn decreases_today(self, schema: &Schema, now_us: u64) -> u64 {
        let changes = self.get(schema, THROUGHPUT_CHANGES);
        let day = |seconds: f64| seconds as u64 / SECONDS_PER_DAY;
        let is_today =
            changes["LastDecreaseDateTime"].as_f64().map(day) == Some(day(epoch_seconds(now_us)));
        changes["NumberOfDecreasesToday"].as_u64().filter(|_| is_today).unwrap_or(0)
    }

    /// Adds the provisioned, on-demand and warm throughput to the resource's description.
    pub fn describe_capacity(self, schema: &Schema, now_us: u64, reply: JsonObject) -> JsonObject {
        let Throughput { reads, writes } = self.throughput(schema).unwrap_or_default();
        let mut provisioned = self.get(schema, THROUGHPUT_CHANGES);
        provisioned["NumberOfDecreasesToday"] = json!(self.decreases_today(schema, now_us));
        provisioned["ReadCapacityUnits"] = json!(reads);
        provisioned["WriteCapacityUnits"] = json!(writes);
        reply
            .with("ProvisionedThroughput", provisioned)
            .with(ON_DEMAND, self.get(schema, ON_DEMAND))
            .with(WARM, self.warm_throughput(schema))
    }

    /// Updates the settings that depend on a change of billing mode or provisioned throughput.
    fn record_capacity_change(self, old: &Schema, new: &mut Schema, now_us: u64) {
        let (before, after) = (self.throughput(old), self.throughput(new));
        if before == after {
            return;
        }
        // Warm throughput does not decrease with the capacity.
        let (previous, mut warm) = (self.warm_throughput(old), self.warm_throughput(new));
        for member in WARM_MEMBERS {
            warm[member] = json!(warm[member].as_i64().max(previous[member].as_i64()));
        }
        self.set(new, WARM, warm);
        let Some(after) = after else { return };
        self.set(new, ON_DEMAND, Value::Null);
        let Some(before) = before else { return };
        let mut changes = self.get(old, THROUGHPUT_CHANGES);
        if after.reads > before.reads || after.writes > before.writes {
            changes["LastIncreaseDateTime"] = json!(epoch_seconds(now_us));
        }
        if after.reads < before.reads || after.writes < before.writes {
            changes["LastDecreaseDateTime"] = json!(epoch_seconds(now_us));
            changes["NumberOfDecreasesToday"] = json!(self.decreases_today(old, now_us) + 1);
        }
        self.set(new, THROUGHPUT_CHANGES, changes);
    }
}

/// The `OnDemandThroughput` and `WarmThroughput` of a request, each as read and write units.
#[derive(Clone, Copy)]
pub struct CapacitySettings {
    on_demand: Option<[Option<i64>; 2]>,
    warm: Option<[Option<i64>; 2]>,
}

impl CapacitySettings {
    /// Parses the settings from a table request or an index definition.
    pub fn from_request(request: &Params<'_>) -> Result<Self> {
        let parse = |param, [reads, writes]: [&str; 2]| -> Result<Option<[Option<i64>; 2]>> {
            let Some(units) = request.object(param)? else { return Ok(None) };
            Ok(Some([units.get(reads)?, units.get(writes)?]))
        };
        Ok(CapacitySettings {
            on_demand: parse(ON_DEMAND, ON_DEMAND_MEMBERS)?,
            warm: parse(WARM, WARM_MEMBERS)?,
        })
    }

    /// Returns true if the request has neither setting.
    pub fn is_empty(&self) -> bool {
        self.on_demand.is_none() && self.warm.is_none()
    }

    /// Validates and stores the settings. An omitted member keeps its value. `schema` must already
    /// have the request's billing mode and provisioned throughput.
    pub fn store(self, schema: &mut Schema, resource: Resource<'_>) -> Result<()> {
        if let Some(units) = self.on_demand {
            let mut maximums = resource.get(schema, ON_DEMAND);
            for (member, units) in specified_units(ON_DEMAND, ON_DEMAND_MEMBERS, units)? {
                match units {
                    NO_MAXIMUM => {}
                    ..=0 => return Err(error::on_demand_out_of_range(member)),
                    _ if schema.throughput.is_some() => {
                        return Err(error::unexpected_on_demand_throughput(member));
                    }
                    _ => {}
                }
                maximums[member] = json!(units);
            }
            let has_maximum = ON_DEMAND_MEMBERS.iter().any(|member| maximums[member].is_u64());
            resource.set(schema, ON_DEMAND, if has_maximum { maximums } else { Value::Null });
        }
        if let Some(units) = self.warm {
            let mut warm = resource.warm_throughput(schema);
            for (member, units) in specified_units(WARM, WARM_MEMBERS, units)? {
                if Some(units) < warm[member].as_i64() {
                    return Err(error::warm_throughput_too_low(member, &warm[member]));
                }
                warm[member] = json!(units);
            }
            resource.set(schema, WARM, warm);
        }
        Ok(())
    }
}

/// Pairs the specified units with their member names. Fails if neither is specified.
fn specified_units(
    param: &str,
    members: [&'static str; 2],
    units: [Option<i64>; 2],
) -> Result<Vec<(&'static str, i64)>> {
    if units == [None, None] {
        return Err(error::no_members(param, members.join(", ")));
    }
    Ok(members
        .into_iter()
        .zip(units)
        .filter_map(|(member, units)| Some((member, units?)))
        .collect())
}

/// Removes all settings of an index.
pub fn remove_index_settings(schema: &mut Schema, index: &str) {
    let prefix = Resource::Index(index).key("");
    schema.shown.retain(|key, _| !key.starts_with(&prefix));
}

/// Stores the request's `TableClass` and `SSESpecification`. Returns false if it has neither.
/// `updated_us` is the time of an `UpdateTable` request, and `None` for a new table.
pub fn store_storage_settings(
    schema: &mut Schema,
    request: &Params<'_>,
    updated_us: Option<u64>,
) -> Result<bool> {
    let mut validator = ParamValidator::default();
    let table_class =
        validator.enum_value(request, "TableClass", &["STANDARD", "STANDARD_INFREQUENT_ACCESS"])?;
    validator.finish()?;
    if let Some(table_class) = table_class {
        let mut summary = json!({ "TableClass": table_class });
        if let Some(updated_us) = updated_us {
            summary["LastUpdateDateTime"] = json!(epoch_seconds(updated_us));
        }
        Resource::Table.set(schema, TABLE_CLASS, summary);
    }
    let encryption = request.object("SSESpecification")?;
    if let Some(specification) = &encryption {
        Resource::Table.set(schema, ENCRYPTION, parse_encryption(specification)?);
    }
    Ok(table_class.is_some() || encryption.is_some())
}

/// Fails if a `CreateTable` or `UpdateTable` request asks a regular node for encryption.
pub fn reject_encryption(context: &RequestContext<'_>, request: &Params<'_>) -> Result<()> {
    let Some(specification) = request.object("SSESpecification")? else { return Ok(()) };
    let is_enabled = !parse_encryption(&specification)?.is_null();
    // A type or a key is a request for encryption too, even without `Enabled`.
    let names_key = specification.string("KMSMasterKeyId")?.is_some_and(|key| !key.is_empty());
    let wants_encryption = is_enabled || names_key || specification.has("SSEType");
    if wants_encryption && !emulates_encryption(context) {
        return Err(error::no_encryption());
    }
    Ok(())
}

/// Returns true for `kinfold dynamodb`, which runs table definitions that were written for AWS.
fn emulates_encryption(context: &RequestContext<'_>) -> bool {
    context.node.indexes.is_emulator()
}

/// Converts an `SSESpecification` into an `SSEDescription`, or `null` if it is not enabled.
fn parse_encryption(specification: &Params<'_>) -> Result<Value> {
    let mut validator = ParamValidator::default();
    let is_enabled: Option<bool> = specification.get("Enabled")?;
    let key = specification.string("KMSMasterKeyId")?;
    let encryption_type = validator.with_path("sSESpecification", |validator| {
        if let Some(key) = &key {
            validator.check_length("KMSMasterKeyId", key, key.len(), 0..=MAX_KMS_KEY_ID_BYTES);
        }
        validator.enum_value(specification, "SSEType", &["AES256", "KMS"])
    })?;
    validator.finish()?;
    match (is_enabled, encryption_type, key.filter(|key| !key.is_empty())) {
        (Some(false), Some(_), _) => Err(error::encryption_disabled("SSEType")),
        (Some(false), _, Some(_)) => Err(error::encryption_disabled("KMSMasterKeyId")),
        (_, Some("AES256"), _) => Err(error::unsupported_encryption_type()),
        (Some(true), _, key) => {
            let key = key.as_deref().unwrap_or(DEFAULT_KMS_KEY);
            Ok(json!({"Status": "ENABLED", "SSEType": "KMS", "KMSMasterKeyArn": key}))
        }
        _ => Ok(Value::Null),
    }
}

/// Returns when the table last entered on-demand mode, or `None` if it never did.
fn on_demand_since(schema: &Schema) -> Option<f64> {
    let stored = schema.shown.get(ON_DEMAND_SINCE).and_then(|json| json.parse().ok());
    stored.or(schema.throughput.is_none().then(|| epoch_seconds(schema.created_us)))
}

/// Records how an `UpdateTable` request changed the billing mode and the provisioned throughput.
pub fn record_capacity_changes(old: &Schema, new: &mut Schema, now_us: u64) {
    let since = match (old.throughput, new.throughput) {
        (Some(_), None) => Some(epoch_seconds(now_us)),
        (None, Some(_)) => on_demand_since(old),
        _ => None,
    };
    new.shown.extend(since.map(|seconds| (ON_DEMAND_SINCE.to_owned(), seconds.to_string())));
    Resource::Table.record_capacity_change(old, new, now_us);
    for Index { name, .. } in &old.shape.indexes {
        if new.shape.indexes.iter().any(|index| index.name == *name) {
            Resource::Index(name).record_capacity_change(old, new, now_us);
        }
    }
}

/// Adds the billing mode, capacity, table class and encryption to a table's description.
pub fn describe_table_settings(
    context: &RequestContext<'_>,
    schema: &Schema,
    reply: JsonObject,
) -> JsonObject {
    let now_us = context.node.cluster.cluster_time_us();
    // On a regular node, the setting can come from release 0.8, a backup or a linked cluster.
    let encryption = if emulates_encryption(context) {
        Resource::Table.get(schema, ENCRYPTION)
    } else {
        Value::Null
    };
    let mode = schema.throughput.map_or("PAY_PER_REQUEST", |_| "PROVISIONED");
    let billing =
        JsonObject::from_field("BillingMode", mode).with(ON_DEMAND_SINCE, on_demand_since(schema));
    Resource::Table
        .describe_capacity(schema, now_us, reply)
        .with_object("BillingModeSummary", billing)
        .with(TABLE_CLASS, Resource::Table.get(schema, TABLE_CLASS))
        .with(ENCRYPTION, encryption)
}
