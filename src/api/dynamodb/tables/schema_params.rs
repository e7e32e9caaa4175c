//! Parses the parameters shared by `CreateTable` and `UpdateTable`: keys, indexes, throughput and
//! streams.
//!
//! As on AWS, validation has two phases: first the constraints of each parameter, then consistency
//! between parameters.

use std::collections::BTreeSet;

use kinfold_attributes::index_keys::{IndexKeySchema, MAX_ATTRIBUTES_PER_KEY};
use kinfold_attributes::schema::{
    Index, ItemSchema, KeyAttribute, KeySchema, Schema, StreamSettings, Throughput,
};

use super::informational::{self, CapacitySettings, Resource};
use crate::error::{self, Result};
use crate::params::{ParamValidator, Params};

/// Maximum number of global secondary indexes per table.
const MAX_GLOBAL_INDEXES: usize = 20;
const MAX_LOCAL_INDEXES: usize = 5;
/// Maximum number of `NonKeyAttributes` in one index projection.
const MAX_PROJECTED_PER_INDEX: i64 = 20;
const MAX_PROJECTED_PER_TABLE: usize = 100;
/// Maximum size of the name of an index's key attribute, in UTF-8.
const MAX_INDEX_KEY_NAME_BYTES: usize = 255;
/// The parameters of unimplemented features, and what the caller can do instead.
const UNSUPPORTED_PARAMS: [(&[&str], &str); 3] = [
    (&["ResourcePolicy"], "omit it, and restrict access with `kinfold access create`"),
    (&["VectorIndexes", "VectorIndexUpdates"], "omit it, because there is no vector search"),
    (
        &[
            "GlobalTableSourceArn",
            "GlobalTableSettingsReplicationMode",
            "GlobalTableWitnessUpdates",
            "MultiRegionConsistency",
            "DisassociationProtectionEnabled",
        ],
        "instead of using global tables, spread the cluster's nodes over zones",
    ),
];

/// The elements of a `KeySchema`: attribute name and key type (`HASH` or `RANGE`).
pub type KeySchemaElements = Vec<(String, &'static str)>;

/// An index definition from a request, not yet validated against the table.
pub struct IndexSpec {
    pub name: String,
    key_schema: KeySchemaElements,
    projection_type: Option<&'static str>,
    non_key_attributes: Option<Vec<String>>,
    throughput: Option<Throughput>,
    capacity: CapacitySettings,
}

/// Parses each object of an optional list parameter with `read`. Validation errors include the
/// object's position.
pub fn parse_each<'j, T>(
    validator: &mut ParamValidator,
    request: &Params<'j>,
    param: &str,
    read: impl Fn(&mut ParamValidator, &Params<'j>) -> Result<T>,
) -> Result<Vec<T>> {
    let entries = request.objects(param)?.unwrap_or_default();
    let name = param[..1].to_ascii_lowercase() + &param[1..];
    let entry = |(entry, position)| {
        validator
            .with_path(format_args!("{name}.{position}.member"), |validator| read(validator, entry))
    };
    entries.iter().zip(1..).map(entry).collect()
}

/// Parses a list whose entries have an `AttributeName` and one enum field.
fn parse_attribute_list(
    validator: &mut ParamValidator,
    request: &Params<'_>,
    [list, param]: [&str; 2],
    allowed: &[&'static str],
) -> Result<KeySchemaElements> {
    parse_each(validator, request, list, |validator, entry| {
        let name = validator.required_string(entry, "AttributeName", 1..=255)?;
        validator.require(entry, param);
        Ok((name, validator.enum_value(entry, param, allowed)?.unwrap_or_default()))
    })
}

/// Parses the `AttributeDefinitions` parameter.
pub fn parse_attribute_definitions(
    validator: &mut ParamValidator,
    request: &Params<'_>,
) -> Result<Vec<KeyAttribute>> {
    let entries = parse_attribute_list(
        validator,
        request,
        ["AttributeDefinitions", "AttributeType"],
        &["B", "N", "S"],
    )?;
    let key =
        |(name, type_name): (String, &str)| KeyAttribute { name, type_name: type_name.to_owned() };
    Ok(entries.into_iter().map(key).collect())
}

/// Parses the required `KeySchema` parameter. Only a global index can have more than two elements.
pub fn parse_key_schema(
    validator: &mut ParamValidator,
    request: &Params<'_>,
    is_global_index: bool,
) -> Result<KeySchemaElements> {
    validator.require(request, "KeySchema");
    let entries =
        parse_attribute_list(validator, request, ["KeySchema", "KeyType"], &["HASH", "RANGE"])?;
    let format_element = |(name, role): &(String, &str)| {
        format!("KeySchemaElement(attributeName={name}, keyType={role})")
    };
    if request.has("KeySchema") {
        let displayed_value = entries.iter().map(format_element).collect::<Vec<_>>().join(", ");
        let max_length = if is_global_index { i64::MAX } else { 2 };
        validator.check_length(
            "keySchema",
            &format!("[{displayed_value}]"),
            entries.len(),
            1..=max_length,
        );
    }
    Ok(entries)
}

fn find_definition(name: &str, definitions: &[KeyAttribute]) -> Result<KeyAttribute> {
    let names = || definitions.iter().map(|key| &*key.name).collect::<Vec<_>>().join(", ");
    let found = definitions.iter().find(|key| key.name == name).cloned();
    found.ok_or_else(|| error::key_undefined(name, names()))
}

/// Resolves the key schema of a global index. Requires one to four `HASH` elements followed by up
/// to four `RANGE` elements, all with different names.
fn resolve_global_index_keys(
    elements: &KeySchemaElements,
    definitions: &[KeyAttribute],
) -> Result<IndexKeySchema> {
    let mut keys = IndexKeySchema { partition: Vec::new(), sort: Vec::new() };
    for (name, key_type) in elements {
        let is_in_partition_key = keys.partition.iter().any(|key| key.name == *name);
        let attributes = match *key_type {
            "RANGE" if keys.partition.is_empty() => return Err(error::key_order("first", "HASH")),
            "RANGE" if is_in_partition_key => return Err(error::same_keys()),
            _ if keys.contains(name) => return Err(error::duplicate_key_attribute(name)),
            "RANGE" => &mut keys.sort,
            _ if keys.sort.is_empty() => &mut keys.partition,
            _ => return Err(error::hash_after_range()),
        };
        if attributes.len() == MAX_ATTRIBUTES_PER_KEY {
            return Err(error::too_many_key_attributes(key_type, MAX_ATTRIBUTES_PER_KEY));
        }
        attributes.push(find_definition(name, definitions)?);
    }
    Ok(keys)
}

/// Resolves key schema elements against the attribute definitions. Requires a `HASH` key,
/// optionally followed by a different `RANGE` key.
pub fn resolve_keys(
    elements: &KeySchemaElements,
    definitions: &[KeyAttribute],
) -> Result<KeySchema> {
    let key_attribute = |name: &String| find_definition(name, definitions);
    let (partition, sort) = match &elements[..] {
        [(first, "HASH")] => (first, None),
        [(first, "HASH"), (second, "RANGE")] if first == second => return Err(error::same_keys()),
        [(first, "HASH"), (second, "RANGE")] => (first, Some(second)),
        [(_, "HASH"), ..] => return Err(error::key_order("second", "RANGE")),
        _ => return Err(error::key_order("first", "HASH")),
    };
    Ok(KeySchema {
        partition: key_attribute(partition)?,
        sort: sort.map(key_attribute).transpose()?,
    })
}

/// Parses `ProvisionedThroughput`. If `is_on_demand`, zeros are accepted and treated as absent,
/// because `DescribeTable` reports zeros for such tables.
pub fn parse_throughput(
    validator: &mut ParamValidator,
    request: &Params<'_>,
    is_on_demand: bool,
) -> Result<Option<Throughput>> {
    let Some(throughput_params) = request.object("ProvisionedThroughput")? else {
        return Ok(None);
    };
    let mut units = |param| {
        validator.with_path("provisionedThroughput", |validator| {
            validator.require(&throughput_params, param);
            let units =
                validator.integer(&throughput_params, param, i64::from(!is_on_demand)..=i64::MAX);
            units.map(|units| units.unwrap_or_default() as i64)
        })
    };
    let throughput =
        Throughput { writes: units("WriteCapacityUnits")?, reads: units("ReadCapacityUnits")? };
    Ok(Some(throughput).filter(|value| *value != Throughput::default()))
}

/// Parses `BillingMode`. Returns true for on-demand, false for provisioned, and `None` if it is
/// absent.
pub fn parse_billing_mode(
    validator: &mut ParamValidator,
    request: &Params<'_>,
) -> Result<Option<bool>> {
    let mode = validator.enum_value(request, "BillingMode", &["PROVISIONED", "PAY_PER_REQUEST"])?;
    Ok(mode.map(|mode| mode == "PAY_PER_REQUEST"))
}

impl IndexSpec {
    pub fn from_request(
        validator: &mut ParamValidator,
        index: &Params<'_>,
        is_local: bool,
    ) -> Result<Self> {
        let name = validator.required_string(index, "IndexName", 0..=i64::MAX)?;
        validator.check_name("indexName", &name);
        validator.require(index, "Projection");
        let projection = index.object("Projection")?.unwrap_or_default();
        let non_key_attributes: Option<Vec<String>> = projection.get("NonKeyAttributes")?;
        let projection_type = validator.with_path("projection", |validator| {
            if let Some(non_key_attributes) = &non_key_attributes {
                let displayed_value = format!("[{}]", non_key_attributes.join(", "));
                validator.check_length(
                    "nonKeyAttributes",
                    &displayed_value,
                    non_key_attributes.len(),
                    1..=MAX_PROJECTED_PER_INDEX,
                );
                non_key_attributes.iter().for_each(|attribute| {
                    validator.check_length("nonKeyAttributes", attribute, attribute.len(), 1..=255)
                });
            }
            validator.enum_value(&projection, "ProjectionType", &["ALL", "INCLUDE", "KEYS_ONLY"])
        })?;
        Ok(IndexSpec {
            name,
            key_schema: parse_key_schema(validator, index, !is_local)?,
            projection_type,
            non_key_attributes,
            throughput: parse_throughput(validator, index, true)?,
            capacity: CapacitySettings::from_request(index)?,
        })
    }

    /// Validates the index against the table's keys and limits, and adds it to `schema`.
    pub fn add_to_schema(
        self,
        schema: &mut Schema,
        definitions: &[KeyAttribute],
        is_local: bool,
    ) -> Result<()> {
        let (ItemSchema { keys: table_keys, indexes, .. }, name) = (&mut schema.shape, self.name);
        if is_local && table_keys.sort.is_none() {
            return Err(error::local_needs_sort_key());
        }
        let keys = if is_local {
            IndexKeySchema::from(resolve_keys(&self.key_schema, definitions)?)
        } else {
            resolve_global_index_keys(&self.key_schema, definitions)?
        };
        let projected_attributes = match (self.projection_type, self.non_key_attributes) {
            (Some("ALL"), None) => None,
            (Some("KEYS_ONLY"), None) => Some(Vec::new()),
            (Some("INCLUDE"), projected @ Some(_)) => projected,
            (projection_type, Some(_)) => {
                return Err(error::bad_projection(projection_type.unwrap_or("null"), "specified"));
            }
            (projection_type, None) => {
                return Err(error::bad_projection(
                    projection_type.unwrap_or("null"),
                    "not specified",
                ));
            }
        };
        match (is_local, schema.throughput, self.throughput) {
            (true, ..) if keys.sort.is_empty() => {
                return Err(error::local_index_missing_sort_key(name));
            }
            (true, ..) if keys.partition[0] != table_keys.partition => {
                return Err(error::local_index_partition_key_mismatch(name));
            }
            (false, Some(_), None) => return Err(error::no_index_throughput(name)),
            _ if indexes.iter().any(|index| index.name == name) => {
                return Err(error::duplicate_index(name));
            }
            (false, ..) => check_index_throughput(&name, schema.throughput, self.throughput)?,
            _ => {}
        }
        if let Some(attribute) = first_duplicate(projected_attributes.iter().flatten()) {
            return Err(error::duplicate_projected_attribute(attribute));
        }
        if self.key_schema.iter().any(|(key, _)| key.len() > MAX_INDEX_KEY_NAME_BYTES) {
            return Err(error::index_key_name_too_long(name, MAX_INDEX_KEY_NAME_BYTES));
        }
        indexes.push(Index {
            name: name.clone(),
            keys,
            is_local,
            shows: projected_attributes,
            throughput: self.throughput.filter(|_| !is_local),
        });
        let local_index_count = indexes.iter().filter(|index| index.is_local).count();
        let projected = indexes.iter().flat_map(|index| index.shows.iter().flatten()).count();
        let counts = [
            ("LocalSecondaryIndexes", local_index_count, MAX_LOCAL_INDEXES),
            ("GlobalSecondaryIndexes", indexes.len() - local_index_count, MAX_GLOBAL_INDEXES),
            ("projected attributes in all indexes", projected, MAX_PROJECTED_PER_TABLE),
        ];
        let exceeded_limit = counts.into_iter().find(|(_, count, limit)| count > limit);
        if let Some((quantity, _, limit)) = exceeded_limit {
            return Err(error::too_many(quantity, limit));
        }
        // Release 0.3 deletes an index without removing its settings.
        informational::remove_index_settings(schema, &name);
        if is_local { Ok(()) } else { self.capacity.store(schema, Resource::Index(&name)) }
    }
}

/// Checks a global index's requested throughput against the table's billing mode.
pub fn check_index_throughput(
    name: &str,
    table: Option<Throughput>,
    index: Option<Throughput>,
) -> Result<()> {
    match (table, index) {
        (None, Some(_)) => Err(error::unexpected_index_throughput(name)),
        (_, Some(Throughput { reads: 0, .. } | Throughput { writes: 0, .. })) => {
            Err(error::no_index_throughput(name))
        }
        _ => Ok(()),
    }
}

/// Parses `StreamSpecification`. Returns `None` if it is absent, `Some(None)` to disable the
/// stream, or the view type to enable it.
pub fn parse_stream_specification(
    validator: &mut ParamValidator,
    request: &Params<'_>,
) -> Result<Option<Option<&'static str>>> {
    let Some(stream_params) = request.object("StreamSpecification")? else {
        return Ok(None);
    };
    let view_types = ["OLD_IMAGE", "KEYS_ONLY", "NEW_AND_OLD_IMAGES", "NEW_IMAGE"];
    let view_type = validator.with_path("streamSpecification", |validator| {
        validator.require(&stream_params, "StreamEnabled");
        validator.enum_value(&stream_params, "StreamViewType", &view_types)
    })?;
    match stream_params.get("StreamEnabled")? {
        Some(true) if !stream_params.has("StreamViewType") => {
            Err(error::stream_view_type_mismatch())
        }
        Some(true) => Ok(Some(view_type)),
        _ => Ok(Some(None)),
    }
}

/// Creates a stream that starts at `now_us`. `has_prior_history` is true if the table already had
/// change history enabled.
pub fn new_stream(view: &str, now_us: u64, has_prior_history: bool) -> StreamSettings {
    StreamSettings {
        view: view.to_owned(),
        begun_us: now_us,
        is_on: true,
        is_late: has_prior_history,
        ended_us: None,
        has_log: true,
    }
}

/// Returns the first name that occurs twice.
pub fn first_duplicate<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<&'a String> {
    let mut seen_names = BTreeSet::new();
    names.into_iter().find(|name| !seen_names.insert(*name))
}

/// Fails if the request has a parameter of a feature that kinfold does not implement.
pub fn reject_unsupported_params(request: &Params<'_>) -> Result<()> {
    for (params, remedy) in UNSUPPORTED_PARAMS {
        if let Some(param) = params.iter().find(|param| request.has(param)) {
            return Err(error::unsupported_param(param, remedy));
        }
    }
    Ok(())
}
