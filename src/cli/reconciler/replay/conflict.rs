//! The sources of the siblings that `kinfold reconciler replay` merges.

use std::ffi::OsString;
use std::path::Path;

use kinfold_base::text;
use kinfold_causality::timestamp;
use kinfold_client::Request;
use kinfold_reconcile::laws::{self, Dot, Item, Sibling};
use serde_json::Value;

use super::ReplayArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{array_field, cell, decode_base64};
use crate::cli::reconciler::reconciler_path;
use crate::cli::{GlobalArgs, check, item};

/// The timestamp before that of the first value file: the start of 2026.
const FIRST_TIMESTAMP_US: u64 = 1_767_225_600_000_000;

/// The input of a merge.
pub(super) struct Conflict {
    pub item: Item,
    /// The `reconciler_options`, if the source records them.
    pub options: Value,
    pub siblings: Vec<Sibling>,
}

/// Reads the conflict that the arguments name.
pub(super) async fn load(
    global_args: &GlobalArgs,
    args: &ReplayArgs,
) -> Result<Conflict, CliError> {
    if let Some(name) = &args.violation {
        return fetch_violation(global_args, name).await;
    }
    let siblings = match (&args.from, args.item_name()) {
        (Some(file), _) => {
            let bytes = item::read_input((file.as_os_str() != "-").then_some(file))?;
            let document = serde_json::from_slice(&text::as_utf8(&bytes).unwrap_or_default());
            let not_json =
                |error| CliError::Usage(format!("{} is not JSON: {error}", file.display()));
            parse_siblings(&document.map_err(not_json)?)?
        }
        (None, Some(name)) if args.values.is_empty() => {
            let request = Request::get(name.path()).query("states", "true");
            parse_siblings(&expect_success(global_args.client()?.send(request).await?)?.json()?)?
        }
        (None, _) => {
            let siblings =
                args.values.iter().zip(1..).map(|(file, number)| read_value(file, number));
            siblings.collect::<Result<_, _>>()?
        }
    };
    let item = args.item_name().map_or_else(laws::sample_item, |name| Item {
        table: name.table,
        partition_key: name.partition_key.into_encoded_bytes(),
        sort_key: name.sort_key.map(OsString::into_encoded_bytes),
    });
    Ok(Conflict { item, options: Value::Null, siblings })
}

/// Returns a file as the only write of an actor. The writes are one second apart.
fn read_value(file: &Path, number: u64) -> Result<Sibling, CliError> {
    let mut value = item::read_input(Some(file))?;
    let is_json = check::normalize_json_file(&mut value);
    Ok(Sibling {
        value: Some(value),
        content_type: if is_json { "application/json" } else { "application/octet-stream" }
            .to_owned(),
        written_at_us: FIRST_TIMESTAMP_US + number * 1_000_000,
        dot: Dot { actor: [number.to_be_bytes(), [0; 8]].concat(), counter: 1 },
    })
}

/// Downloads the newest counterexample that the nodes have kept for the module `name`.
async fn fetch_violation(global_args: &GlobalArgs, name: &str) -> Result<Conflict, CliError> {
    let request = Request::get(reconciler_path(name)).query("siblings", "true");
    let module: Value = expect_success(global_args.client()?.send(request).await?)?.json()?;
    let violations = array_field(&module, "violations");
    let Some(violation) =
        violations.iter().find(|violation| violation["counterexample"].is_object())
    else {
        return Err(CliError::Usage(match violations.first() {
            None => format!(
                "no reachable node has found a violation of {name} in a merge since it started; for a \
                 stored conflict that `failures` lists, pass its table and key"
            ),
            Some(violation) if violation["item"].is_null() => format!(
                "the counterexample needs an access key with read permission on the table {}, and \
                 for a data type also define",
                cell(&violation["table"])
            ),
            Some(violation) => format!(
                "the siblings of {} were too large to keep; replay that item while it has a conflict",
                cell(&violation["item"])
            ),
        }));
    };
    let counterexample = &violation["counterexample"];
    let key = |field: &str| counterexample[field].as_str().and_then(decode_base64);
    let item = Item {
        table: cell(&violation["table"]),
        partition_key: key("key").unwrap_or_default(),
        sort_key: key("sort_key"),
    };
    let (options, siblings) = (counterexample["options"].clone(), parse_siblings(counterexample)?);
    Ok(Conflict { item, options, siblings })
}

fn parse_siblings(document: &Value) -> Result<Vec<Sibling>, CliError> {
    let siblings = array_field(document, "siblings");
    if siblings.iter().any(|sibling| sibling["rendered"] == true) {
        let message = "the input has what the siblings of a data type read as, and a merge needs their \
                       stored states; save them with `kinfold get --states --json`";
        return Err(CliError::Usage(message.into()));
    }
    let siblings: Option<Vec<Sibling>> = siblings.iter().map(parse_sibling).collect();
    siblings.filter(|siblings| !siblings.is_empty()).ok_or_else(|| {
        let message = "the input has no siblings; expected the output of `kinfold get --states --json`. \
                       Pass plain values with --values";
        CliError::Usage(message.into())
    })
}

/// Parses a sibling from its JSON form. Returns `None` if it is malformed.
fn parse_sibling(document: &Value) -> Option<Sibling> {
    let value = match &document["value"] {
        Value::Null => None,
        value => Some(decode_base64(value.as_str()?)?),
    };
    let (actor, counter) = document["dot"].as_str()?.rsplit_once(':')?;
    let (node, epoch) = actor.split_once('.')?;
    let parse_hex = |text: &str| u64::from_str_radix(text, 16).ok();
    Some(Sibling {
        value,
        content_type: document["content_type"].as_str()?.to_owned(),
        written_at_us: timestamp::parse(document["written_at"].as_str()?)?,
        dot: Dot {
            actor: [parse_hex(node)?.to_be_bytes(), parse_hex(epoch)?.to_be_bytes()].concat(),
            counter: counter.parse().ok()?,
        },
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sibling_is_parsed_from_json() {
        let document = json!({
            "value": "e30=", "content_type": "application/json",
            "written_at": "1970-01-01T00:00:01.000002Z",
            "dot": "00000000000000ab.0000000000000001:7",
        });
        let parsed = parse_sibling(&document).expect("a version");
        assert_eq!(parsed.value.as_deref(), Some(&b"{}"[..]));
        assert_eq!((parsed.written_at_us, parsed.dot.counter), (1_000_002, 7));
        assert_eq!((parsed.dot.actor[7], parsed.dot.actor[15]), (0xab, 1));
        let tombstone_json = json!({"value": null, "content_type": "", "written_at": document["written_at"],
            "dot": document["dot"]});
        assert_eq!(parse_sibling(&tombstone_json).map(|sibling| sibling.value), Some(None));
        assert_eq!(parse_sibling(&json!({"value": "e30="})), None);
    }
}
