//! Knows how an item of each type of native table is given an exact value.
//!
//! A live restore adds what an item lacks, and keeps the rest. An import replaces the item, so its
//! operations first remove everything. They embed a record's JSON as it is, so that the module
//! rejects a number that it cannot store instead of receiving a rounded one.

use kinfold_client::Client;
use kinfold_client::path::segment;
use kinfold_cluster::catalog::Digest;
use kinfold_reconcile::registry::built_ins;
use serde_json::Value;
use serde_json::value::RawValue;

use super::plain_json::{self, quote_json_string};
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{array_field, cell};

/// The remedy for items that an export and an import cannot carry.
pub const BACKUP_ADVICE: &str = "copy the table with `kinfold backup` and `kinfold restore`";
/// Maximum number of operations in one request. It is the limit of the built-in data types.
const MAX_OPERATIONS: usize = 1_000;
/// The largest quantity in an `or-cart`.
const MAX_QUANTITY: u64 = (1 << 53) - 1;
const CLEAR: &str = r#"{"clear":true}"#;

/// The type of a native table's items, as far as it determines how to replace one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemType {
    /// A PUT replaces what its context has read: plain values, merged or not, documents, texts and lists.
    EventualValue,
    /// A PUT replaces the item: plain values and documents.
    StrictValue,
    Cart,
    Set,
    Map,
    PnCounter,
    Counter,
    StrictText,
    StrictList,
    /// The value is an operation that merges it into the item. Nothing replaces a document.
    Yjs,
}

impl ItemType {
    /// Returns the type of the table with these settings, or `None` for a custom data type that accepts
    /// only operations.
    pub async fn of(client: &Client, table: &Value) -> Result<Option<Self>, CliError> {
        let is_strict = table["consistency"] == "strict";
        let whole_value = if is_strict { ItemType::StrictValue } else { ItemType::EventualValue };
        let Some(digest) = table["folds_with"]["digest"].as_str() else {
            return Ok(Some(whole_value));
        };
        // Ask the node only about other modules, because that needs a permission for all tables.
        let known = built_ins().iter().find(|(_, wasm)| Digest::of(wasm).to_string() == digest);
        if let Some((name, _)) = known {
            return Ok(Some(ItemType::of_built_in(name, is_strict).unwrap_or(whole_value)));
        }
        let name = cell(&table["reconciler"]);
        let path = format!("/v1/reconcilers/{}", segment(name.as_bytes()));
        let reconciler: Value = expect_success(client.get(&path).await?)?.json()?;
        let mut versions = array_field(&reconciler, "versions").iter();
        let module = versions.find(|version| version["digest"] == digest).unwrap_or(&reconciler);
        if module["built_in"] == true {
            return Ok(Some(ItemType::of_built_in(&name, is_strict).unwrap_or(whole_value)));
        }
        let accepts_values = module["kind"] != "data-type"
            || module["document"] == true
            || module["editable"] == true && !is_strict;
        Ok(accepts_values.then_some(whole_value))
    }

    /// Returns the type of a built-in module, or `None` if its table accepts a PUT.
    fn of_built_in(name: &str, is_strict: bool) -> Option<Self> {
        match name {
            "or-cart" => Some(ItemType::Cart),
            "or-set" => Some(ItemType::Set),
            "lww-map" => Some(ItemType::Map),
            "pn-counter" => Some(ItemType::PnCounter),
            "counter" => Some(ItemType::Counter),
            "text" if is_strict => Some(ItemType::StrictText),
            "list" if is_strict => Some(ItemType::StrictList),
            "yjs" => Some(ItemType::Yjs),
            _ => None,
        }
    }

    /// Fails if an item of this type cannot be given `value`.
    pub fn check(self, value: &[u8], max_bytes: u64) -> Result<(), String> {
        self.operations(value, None, max_bytes).map(drop)
    }

    /// Returns the requests that give an item `value`, each an array of operations of at most
    /// `max_bytes`. There are none if the value itself is sent. Only a text or list needs the item's
    /// `current` value.
    pub fn operations(
        self,
        value: &[u8],
        current: Option<&[u8]>,
        max_bytes: u64,
    ) -> Result<Vec<String>, String> {
        let operations = match self {
            ItemType::EventualValue | ItemType::StrictValue | ItemType::Yjs => Vec::new(),
            ItemType::Cart => cart_operations(value)?,
            ItemType::Set => after_clear("add_all", &container(value, '[', "a set")?),
            ItemType::Map => after_clear("set", &container(value, '{', "a map")?),
            ItemType::PnCounter => after_clear("add", &integer(value)?.to_string()),
            ItemType::Counter => vec![format!(r#"{{"set":{}}}"#, integer(value)?)],
            ItemType::StrictText => {
                let text = |bytes| str::from_utf8(bytes).map_err(|_| "a text must be UTF-8");
                let length = text(current.unwrap_or_default())?.chars().count();
                after_deletion(length, "insert", &quote_json_string(text(value)?))
            }
            ItemType::StrictList => {
                let entries: Vec<&RawValue> = serde_json::from_slice(current.unwrap_or(b"[]"))
                    .map_err(|error| format!("the stored list is invalid: {error}"))?;
                after_deletion(entries.len(), "insert_all", &container(value, '[', "a list")?)
            }
        };
        pack(operations, max_bytes)
    }
}

/// Returns the minified JSON of `value`. Fails unless it starts with `bracket`.
fn container(value: &[u8], bracket: char, name: &str) -> Result<String, String> {
    let json = serde_json::from_slice::<&RawValue>(value).ok().map(RawValue::get);
    json.filter(|json| json.starts_with(bracket)).map(plain_json::minify).ok_or_else(|| {
        let expected = if bracket == '[' { "array" } else { "object" };
        format!("the value of {name} must be a JSON {expected}; for operations, pass --operations")
    })
}

fn integer(value: &[u8]) -> Result<i64, String> {
    serde_json::from_slice(value).map_err(|_| {
        format!(
            "the value of a counter must be a 64-bit integer; for operations, pass --operations, \
             and for a larger total, {BACKUP_ADVICE}"
        )
    })
}

fn cart_operations(value: &[u8]) -> Result<Vec<String>, String> {
    let json = container(value, '{', "a cart")?;
    let products = plain_json::parse_members(&json).map_err(|error| error.to_string())?;
    let sets = products.iter().map(|(product, quantity)| match quantity.get().parse::<u64>() {
        Ok(quantity @ 1..=MAX_QUANTITY) => {
            Ok(format!(r#"{{"set":{},"quantity":{quantity}}}"#, quote_json_string(product)))
        }
        _ => Err(format!(
            "the quantity of {product:?} must be an integer from 1 to {MAX_QUANTITY}; for \
             operations, pass --operations, and for CSV, --infer-types"
        )),
    });
    [Ok(CLEAR.to_owned())].into_iter().chain(sets).collect()
}

/// Returns a `clear`, and then the operation `name` unless it has nothing to add.
fn after_clear(name: &str, argument: &str) -> Vec<String> {
    let addition =
        (!["[]", "{}"].contains(&argument)).then(|| format!(r#"{{"{name}":{argument}}}"#));
    [CLEAR.to_owned()].into_iter().chain(addition).collect()
}

/// Returns the deletion of a text or list of this length, and then the insertion `name`.
fn after_deletion(length: usize, name: &str, argument: &str) -> Vec<String> {
    vec![format!(r#"{{"at":0,"delete":{length}}}"#), format!(r#"{{"{name}":{argument}}}"#)]
}

/// Groups operations into as few JSON arrays as a node accepts. Each array is applied atomically.
fn pack(operations: Vec<String>, max_bytes: u64) -> Result<Vec<String>, String> {
    let (mut arrays, mut bytes) = (Vec::<Vec<String>>::new(), 0);
    for operation in operations {
        // An element is followed by a comma or by the closing bracket.
        let element_bytes = operation.len() as u64 + 1;
        bytes += element_bytes;
        match arrays.last_mut() {
            Some(array) if array.len() < MAX_OPERATIONS && bytes <= max_bytes => {
                array.push(operation);
            }
            _ => {
                bytes = 1 + element_bytes;
                arrays.push(vec![operation]);
            }
        }
        if bytes > max_bytes {
            return Err(format!(
                "the operation that sets the value has {bytes} bytes, but the limit is {max_bytes}; \
                 raise it with `kinfold table set --max-value-bytes`, or {BACKUP_ADVICE}"
            ));
        }
    }
    Ok(arrays.iter().map(|array| format!("[{}]", array.join(","))).collect())
}
