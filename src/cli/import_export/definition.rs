//! Table definitions in import files, and the creation of tables from them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kinfold_attributes::schema::ItemSchema;
use kinfold_client::Client;
use serde_json::{Value, json};

use super::rules::{RULES_MEMBER, Rules};
use super::{call_dynamodb, describe, usage_error};
use crate::cli::error::CliError;
use crate::cli::output::array_field;

/// Larger files are assumed to contain items, and are not checked for table definitions.
const MAX_DEFINITION_BYTES: u64 = 1 << 20;
/// Interval between checks of an index backfill.
const BACKFILL_POLL_INTERVAL: Duration = Duration::from_millis(100);
const GLOBAL_INDEXES: &str = "GlobalSecondaryIndexes";
const LOCAL_INDEXES: &str = "LocalSecondaryIndexes";
const THROUGHPUT: &str = "ProvisionedThroughput";

/// A table definition from `describe-table` output or a `CreateTable` request.
pub struct Definition {
    /// The file that contains the definition.
    pub path: PathBuf,
    /// The `CreateTable` request.
    pub request: Value,
    pub ttl: TtlSetting,
    /// The rules of the exported table.
    pub rules: Rules,
}

/// A table's TTL setting, as far as the files contain it.
#[derive(PartialEq, Eq, Debug)]
pub enum TtlSetting {
    /// The output of `describe-table` does not include the setting.
    Unknown,
    Disabled,
    /// Enabled for this attribute.
    Enabled(String),
}

/// Returns the content of a small JSON file, or null for any other file.
pub fn read_document(path: &Path) -> Value {
    let is_small = std::fs::metadata(path)
        .is_ok_and(|file| file.is_file() && file.len() <= MAX_DEFINITION_BYTES);
    let bytes = if is_small { std::fs::read(path).unwrap_or_default() } else { Vec::new() };
    serde_json::from_slice(&kinfold_base::text::as_utf8(&bytes).unwrap_or_default())
        .unwrap_or_default()
}

/// Returns the document's `TimeToLiveDescription` or `TimeToLiveSpecification`, if it has one.
pub fn ttl_setting(document: &Value) -> Option<TtlSetting> {
    let ttl = document.get("TimeToLiveDescription").or(document.get("TimeToLiveSpecification"))?;
    let is_disabled = ttl["Enabled"] == false
        || matches!(ttl["TimeToLiveStatus"].as_str(), Some("DISABLED" | "DISABLING"));
    Some(if is_disabled {
        TtlSetting::Disabled
    } else {
        TtlSetting::Enabled(ttl["AttributeName"].as_str().unwrap_or_default().to_owned())
    })
}

/// Applies a separate TTL file to the definition that it names, or to the one in its directory.
pub fn assign_ttl(
    definitions: &mut [Definition],
    path: &Path,
    document: &Value,
) -> Result<(), CliError> {
    let count = definitions.len();
    let mut matches =
        definitions.iter_mut().filter(|definition| match document["TableName"].as_str() {
            Some(name) => definition.name() == name,
            None => count == 1 || definition.path.parent() == path.parent(),
        });
    let (Some(definition), None, Some(ttl)) =
        (matches.next(), matches.next(), ttl_setting(document))
    else {
        return Err(usage_error(format_args!(
            "{}: the TTL setting must belong to exactly one table definition; add the \
             definition, or a TableName",
            path.display()
        )));
    };
    definition.ttl = ttl;
    Ok(())
}

/// Copies the members `names` of an object, except nulls and empty lists.
fn select(object: &Value, names: &[&str]) -> Value {
    let members = names.iter().map(|name| (*name, object[name].clone()));
    members.filter(|(_, value)| !value.is_null() && *value != json!([])).collect()
}

/// Builds a `CreateTable` request from a table description.
fn request_from_description(table: &Value) -> Value {
    let is_provisioned = table[THROUGHPUT]["ReadCapacityUnits"].as_u64() > Some(0);
    let with_throughput = |source: &Value, names: &[&str]| {
        let mut copy = select(source, names);
        if is_provisioned && source[THROUGHPUT].is_object() {
            // Release 0.3 describes an index that has no throughput with zeros.
            let units = |name| (name, source[THROUGHPUT][name].as_u64().max(Some(1)));
            copy[THROUGHPUT] =
                ["ReadCapacityUnits", "WriteCapacityUnits"].into_iter().map(units).collect();
        }
        copy
    };
    let mut request = with_throughput(
        table,
        &["TableName", "KeySchema", "AttributeDefinitions", "StreamSpecification"],
    );
    for kind in [GLOBAL_INDEXES, LOCAL_INDEXES] {
        if let indexes @ [_, ..] = array_field(table, kind) {
            request[kind] = indexes
                .iter()
                .map(|index| with_throughput(index, &["IndexName", "KeySchema", "Projection"]))
                .collect();
        }
    }
    request
}

impl Definition {
    /// Returns the definitions in a document, which is one definition or an array of them.
    pub fn parse_all(path: &Path, document: &Value) -> Vec<Self> {
        let documents = document.as_array().map_or(std::slice::from_ref(document), Vec::as_slice);
        documents
            .iter()
            .map(|document| Self::parse(path, document))
            .collect::<Option<_>>()
            .unwrap_or_default()
    }

    fn parse(path: &Path, document: &Value) -> Option<Self> {
        let description = document.get("Table").or(document.get("TableDescription"));
        let description = description.or(document.get("TableStatus").and(Some(document)));
        description.unwrap_or(document)["KeySchema"].as_array()?;
        let (mut request, default_ttl) = match description {
            Some(table) => (request_from_description(table), TtlSetting::Unknown),
            None => (document.clone(), TtlSetting::Disabled),
        };
        request.as_object_mut()?.retain(|name, _| !name.starts_with("TimeToLive"));
        if request[THROUGHPUT].is_null() && request["BillingMode"].is_null() {
            request["BillingMode"] = json!("PAY_PER_REQUEST");
        }
        Some(Definition {
            path: path.to_owned(),
            request,
            ttl: ttl_setting(document).unwrap_or(default_ttl),
            rules: Rules::of(&document[RULES_MEMBER]),
        })
    }

    /// Returns the table's name, or an empty string if the definition has none.
    pub fn name(&self) -> &str {
        self.request["TableName"].as_str().unwrap_or_default()
    }

    /// Validates the definition, and returns the schema that the table will have.
    pub fn schema(&self) -> Result<ItemSchema, CliError> {
        let invalid = |reason: &str| {
            usage_error(format_args!("{}: cannot create the table: {reason}", self.path.display()))
        };
        let mut schema =
            kinfold_dynamodb::validate_create_table(self.request.to_string().as_bytes())
                .map_err(|reason| invalid(&reason))?;
        if let TtlSetting::Enabled(attribute) = &self.ttl {
            if !(1..=255).contains(&attribute.len()) {
                return Err(invalid(
                    "the AttributeName of the TTL setting must have 1 to 255 bytes",
                ));
            }
            schema.expires_by = Some(attribute.clone());
        }
        Ok(schema)
    }

    /// Returns the `AttributeDefinitions` that the keys of these tables or indexes use.
    fn key_definitions(&self, owners: &[Value]) -> Value {
        let keys = || owners.iter().flat_map(|owner| array_field(owner, "KeySchema"));
        let definitions = array_field(&self.request, "AttributeDefinitions").iter();
        definitions
            .filter(|definition| {
                keys().any(|key| key["AttributeName"] == definition["AttributeName"])
            })
            .cloned()
            .collect()
    }

    /// Creates the table. With `defers_indexes`, leaves the global indexes to [`Self::add_indexes`].
    pub async fn create_table(
        &self,
        client: &Client,
        defers_indexes: bool,
    ) -> Result<(), CliError> {
        let mut request = self.request.clone();
        if defers_indexes {
            let owners =
                [std::slice::from_ref(&request), array_field(&request, LOCAL_INDEXES)].concat();
            request["AttributeDefinitions"] = self.key_definitions(&owners);
            request[GLOBAL_INDEXES] = Value::Null;
        }
        call_dynamodb(client, "CreateTable", &request.to_string()).await.map(drop)
    }

    /// Enables TTL if the definition has it and the table does not.
    pub async fn enable_ttl(&self, client: &Client) -> Result<(), CliError> {
        if let TtlSetting::Enabled(attribute) = &self.ttl
            && ttl_setting(&describe(client, "DescribeTimeToLive", self.name()).await?)
                == Some(TtlSetting::Disabled)
        {
            let specification = json!({"Enabled": true, "AttributeName": attribute});
            let request =
                json!({"TableName": self.name(), "TimeToLiveSpecification": specification});
            call_dynamodb(client, "UpdateTimeToLive", &request.to_string()).await?;
        }
        Ok(())
    }

    /// Adds the global indexes that the table lacks, one at a time, and waits for each backfill.
    pub async fn add_indexes(&self, client: &Client) -> Result<(), CliError> {
        for index in array_field(&self.request, GLOBAL_INDEXES) {
            loop {
                let description = describe(client, "DescribeTable", self.name()).await?;
                let indexes = array_field(&description["Table"], GLOBAL_INDEXES);
                match indexes.iter().find(|existing| existing["IndexName"] == index["IndexName"]) {
                    Some(existing) if existing["IndexStatus"] == "ACTIVE" => break,
                    Some(_) => tokio::time::sleep(BACKFILL_POLL_INTERVAL).await,
                    None => {
                        let request = json!({
                            "TableName": self.name(),
                            "AttributeDefinitions": self.key_definitions(std::slice::from_ref(index)),
                            "GlobalSecondaryIndexUpdates": [{"Create": index}],
                        });
                        call_dynamodb(client, "UpdateTable", &request.to_string()).await?;
                    }
                }
            }
        }
        Ok(())
    }
}
