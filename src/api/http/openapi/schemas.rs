//! Derives the JSON schemas of request and response bodies from their Rust types.
//!
//! Doc comments become descriptions, so those of a body type address API users. Generated clients
//! name their classes after the schemas, so `rename` and `inline` are part of the public interface.

use std::sync::LazyLock;

use schemars::generate::SchemaSettings;
use schemars::transform::{ReplaceBoolSchemas, Transform, transform_subschemas};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};

use crate::access::keys;
use crate::{capabilities, cluster, dry_run, explain, hot_keys, jobs, pagination};
use crate::{reconcilers, replication, siblings, yjs};

/// The schemas of all body types, by name.
pub static DERIVED_SCHEMAS: LazyLock<DerivedSchemas> = LazyLock::new(|| {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut schemas = DerivedSchemas::default();

    let requests = &mut settings.clone().for_deserialize().into_generator();
    schemas.add::<replication::ReplicationChange>(requests);
    schemas.add::<yjs::TokenRequest>(requests);

    let responses = &mut settings.for_serialize().into_generator();
    schemas.add::<capabilities::Capabilities>(responses);
    schemas.add::<cluster::AcknowledgedLosses>(responses);
    schemas.add::<cluster::CancelledLeave>(responses);
    schemas.add::<cluster::ClusterStatus>(responses);
    schemas.add::<cluster::DrainStatus>(responses);
    schemas.add::<cluster::Placement>(responses);
    schemas.add::<cluster::Recovery>(responses);
    schemas.add::<cluster::RemovedMember>(responses);
    schemas.add::<cluster::Ring>(responses);
    schemas.add::<cluster::StartedLeave>(responses);
    schemas.add::<dry_run::Report>(responses);
    schemas.add::<explain::ExplanationBody>(responses);
    schemas.add::<hot_keys::HotKeys>(responses);
    schemas.add::<jobs::Jobs>(responses);
    schemas.add::<keys::CreatedKey>(responses);
    schemas.add::<keys::KeyList>(responses);
    schemas.add::<keys::RevokedKeys>(responses);
    schemas.add::<pagination::JsonPage<Option<String>>>(responses);
    schemas.add::<pagination::CountPage>(responses);
    schemas.add::<reconcilers::ModuleLogs>(responses);
    schemas.add::<reconcilers::Reconcilers>(responses);
    schemas.add::<reconcilers::Rollback>(responses);
    schemas.add::<reconcilers::Upload>(responses);
    schemas.add::<replication::Replications>(responses);
    schemas.add::<replication::SettingDifferences>(responses);
    schemas.add::<siblings::SiblingsBody>(responses);
    schemas.add::<yjs::IssuedToken>(responses);
    schemas
});

/// The schemas that were derived from types, by name.
#[derive(Default)]
pub struct DerivedSchemas {
    /// The schemas for `components`.
    pub components: Map<String, Value>,
    /// The schemas of `#[schemars(inline)]` bodies, which appear in their operations.
    pub inline: Map<String, Value>,
}

impl DerivedSchemas {
    /// Adds the schema of `T`, and those that it refers to.
    fn add<T: JsonSchema>(&mut self, generator: &mut SchemaGenerator) {
        let schema = generator.subschema_for::<T>();
        if T::inline_schema() {
            self.inline.insert(T::schema_name().into(), for_client_generators(schema));
        }
        for (name, schema) in generator.take_definitions(false) {
            let schema = schema.try_into().expect("a definition is a schema");
            self.components.insert(name, for_client_generators(schema));
        }
    }
}

/// Returns the schema of a flattened field that makes its struct a subtype of `T`.
pub fn extends<T: JsonSchema>(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({"allOf": [generator.subschema_for::<T>()]})
}

/// Rewrites a schema in the forms from which client generators make plain types.
fn for_client_generators(mut schema: Schema) -> Value {
    let mut replace_bools = ReplaceBoolSchemas::default();
    replace_bools.skip_additional_properties = true;
    replace_bools.transform(&mut schema);
    simplify(&mut schema);
    schema.into()
}

fn simplify(schema: &mut Schema) {
    let Some(keywords) = schema.as_object_mut() else { return };
    merge_enum_variants(keywords);
    transform_subschemas(&mut simplify, schema);
    let schema = schema.ensure_object();
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }
    // The width of a Rust number is no part of the API, and would change the generated types.
    let format = schema.get("format").and_then(Value::as_str).unwrap_or_default();
    if ["int", "uint", "double"].iter().any(|prefix| format.starts_with(prefix)) {
        schema.retain(|keyword, _| !matches!(&**keyword, "format" | "minimum" | "maximum"));
    }
    forbid_null_in_optional_properties(schema);
    // The values imply this type. With it, generators emit extra classes and rename others.
    let is_nullable_enum =
        elements(schema, "enum").is_some_and(|values| values.contains(&Value::Null));
    if is_nullable_enum || schema.contains_key("const") {
        schema.remove("type");
    }
    // A subtype lists its own properties after its base.
    if let Some(Value::Array(mut parts)) = schema.remove("allOf") {
        parts.push(Value::Object(std::mem::take(schema)));
        schema.insert("allOf".into(), parts.into());
    }
}

/// Turns the `oneOf` of an enum with documented variants into one `enum`.
fn merge_enum_variants(schema: &mut Map<String, Value>) {
    let Some(variants) = elements(schema, "oneOf") else { return };
    if variants.iter().all(|variant| variant["type"] == "string") {
        let names = variants.iter().flat_map(|variant| {
            variant["enum"].as_array().into_iter().flatten().chain(variant.get("const"))
        });
        let names = Value::from_iter(names.cloned());
        schema.remove("oneOf");
        schema.extend([("type".into(), json!("string")), ("enum".into(), names)]);
    }
}

/// Removes null from the properties that may be absent, because that is how `None` is sent. A field
/// that can be both has `#[schemars(extend("nullable" = true))]`.
fn forbid_null_in_optional_properties(schema: &mut Map<String, Value>) {
    let required = elements(schema, "required").unwrap_or_default().to_vec();
    let Some(Value::Object(properties)) = schema.get_mut("properties") else { return };
    for (name, property) in properties {
        let Value::Object(property) = property else { continue };
        if property.remove("nullable").is_some() || required.contains(&json!(name)) {
            continue;
        }
        if let Some([non_null, null]) = elements(property, "type")
            && null == "null"
        {
            property["type"] = non_null.clone();
        } else if let Some([Value::Object(non_null), null]) = elements(property, "anyOf")
            && null["type"] == "null"
        {
            property.extend(non_null.clone());
            property.remove("anyOf");
        }
    }
}

fn elements<'a>(schema: &'a Map<String, Value>, keyword: &str) -> Option<&'a [Value]> {
    schema.get(keyword)?.as_array().map(Vec::as_slice)
}
