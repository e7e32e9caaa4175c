//! `kinfold reconciler replay`: merges the siblings of a stored item locally.
//!
//! Guarantees: the module runs exactly as it does on a node, and the cluster is only read. The
//! module's debug output and panic messages are printed. The siblings are also merged in every
//! order and grouping, and the exit code is 0 only if all results agree.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use kinfold_base::text;
use kinfold_client::Request;
use kinfold_reconcile::laws::{self, Dot, Item, Sibling, Verdict};
use kinfold_reconcile::user_cache;
use kinfold_reconcile::wasm::{
    CallError, ConfiguredModule, Sandbox, SandboxLimits, take_debug_output, thread_fuel_consumed,
};
use serde_json::{Value, json};

use crate::cli::GlobalArgs;
use crate::cli::check::{self, CheckError};
use crate::cli::error::{CliError, expect_success};
use crate::cli::item::{self, ItemName};
use crate::cli::output::{Output, array_field, cell, decode_base64, preview};
use crate::cli::table::{read_options, table_path};

pub const EXAMPLES: &str = "\
Reads the item's siblings from the cluster, or from the saved output of
`kinfold get --siblings --json`, and merges them locally with the module. The module gets the
table's name and options, and the item's key. Nothing is uploaded or changed.

Examples:
  kinfold reconciler replay my_merge.wasm carts alice
  kinfold get carts alice --siblings --json > conflict.json
  kinfold reconciler replay my_merge.wasm carts alice --from conflict.json
  kinfold reconciler replay my_merge.wasm carts alice --save samples/ && \\
    kinfold reconciler check my_merge.wasm --samples samples/";

#[derive(Args, Debug)]
pub struct ReplayArgs {
    /// Module file: a WebAssembly component, or a core module with embedded type information
    file: PathBuf,
    #[arg(required_unless_present = "from", requires = "key")]
    table: Option<String>,
    /// Partition key (arbitrary bytes)
    key: Option<OsString>,
    /// Sort key, if the table has sort keys
    sort_key: Option<OsString>,
    /// Read the siblings from this file instead of the cluster; - reads standard input. Without a
    /// table and key, the module gets `t` and `k`
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// The `reconciler_options` that the module receives [default: the table's]
    #[arg(long, value_name = "JSON|FILE")]
    options: Option<String>,
    /// Save each sibling as a file in this directory, for `check --samples`
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
}

impl ReplayArgs {
    fn item_name(&self) -> Option<ItemName> {
        let (table, partition_key) = self.table.clone().zip(self.key.clone())?;
        Some(ItemName { table, partition_key, sort_key: self.sort_key.clone() })
    }
}

pub async fn run(global_args: &GlobalArgs, args: ReplayArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let document = fetch_siblings(global_args, &args).await?;
    let siblings: Option<Vec<Sibling>> =
        array_field(&document, "siblings").iter().map(parse_sibling).collect();
    let siblings = siblings.filter(|siblings| !siblings.is_empty()).ok_or_else(|| {
        CliError::Usage(
            "the input has no siblings; expected the output of `kinfold get --siblings --json`"
                .into(),
        )
    })?;
    if let Some(dir) = &args.save {
        save_samples(dir, &siblings)?;
    }
    let bytes = check::read_module(&args.file)?;
    let sandbox =
        Sandbox::new(SandboxLimits::default(), user_cache::open()).map_err(CheckError::from)?;
    let loaded_module = sandbox.prepare(&bytes);
    let loaded_module =
        loaded_module.map_err(|source| CheckError::Invalid { file: args.file.clone(), source })?;
    let options = match (&args.options, &args.table) {
        (Some(options), _) => read_options(options)?,
        (None, Some(table)) if loaded_module.interfaces().options => {
            let reply = global_args.client()?.get(&table_path(table)).await?;
            expect_success(reply)?.json::<Value>()?["reconciler_options"].take()
        }
        (None, _) => Value::Null,
    };
    let options = check::check_options(&sandbox, &loaded_module, options)?;
    let item = args.item_name().map_or_else(laws::sample_item, |name| Item {
        table: name.table,
        partition_key: name.partition_key.into_encoded_bytes(),
        sort_key: name.sort_key.map(OsString::into_encoded_bytes),
    });
    let module = loaded_module.with_options(options.as_ref());
    let replay = ReplayResult::run(&sandbox, module, &item, &siblings);
    if output.json {
        output.json(&replay.to_json())?
    } else {
        replay.print(&output, &siblings)?
    }
    replay.check_success(&args.file)
}

/// Returns the siblings JSON, from the `--from` file or from the cluster.
async fn fetch_siblings(global_args: &GlobalArgs, args: &ReplayArgs) -> Result<Value, CliError> {
    if let Some(file) = &args.from {
        let bytes = item::read_input((file.as_os_str() != "-").then_some(file))?;
        return serde_json::from_slice(&text::as_utf8(&bytes).unwrap_or_default())
            .map_err(|error| CliError::Usage(format!("{} is not JSON: {error}", file.display())));
    }
    let name = args.item_name().expect("the arguments have an item or --from");
    let request = Request::get(name.path()).query("siblings", "true");
    Ok(expect_success(global_args.client()?.send(request).await?)?.json()?)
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
    let written_at = humantime::parse_rfc3339(document["written_at"].as_str()?).ok()?;
    let since_epoch = written_at.duration_since(std::time::UNIX_EPOCH).ok()?;
    Some(Sibling {
        value,
        content_type: document["content_type"].as_str()?.to_owned(),
        written_at_us: u64::try_from(since_epoch.as_micros()).ok()?,
        dot: Dot {
            actor: [parse_hex(node)?.to_be_bytes(), parse_hex(epoch)?.to_be_bytes()].concat(),
            counter: counter.parse().ok()?,
        },
    })
}

/// Writes each sibling's value to a numbered file, skipping tombstones.
fn save_samples(dir: &Path, siblings: &[Sibling]) -> Result<(), CliError> {
    let file_error = |path: &Path| {
        let path = path.to_owned();
        move |source| CliError::File { path, source }
    };
    fs::create_dir_all(dir).map_err(file_error(dir))?;
    let values = siblings.iter().filter_map(|sibling| sibling.value.as_ref());
    for (index, value) in values.enumerate() {
        let path = dir.join(format!("version-{}", index + 1));
        fs::write(&path, value).map_err(file_error(&path))?;
    }
    Ok(())
}

/// The result of merging an item's siblings locally.
struct ReplayResult {
    /// The merged value, `None` if the result is a deletion, or the reason why the merge failed.
    result: Result<Option<Vec<u8>>, String>,
    fuel: u64,
    debug_output: String,
    /// Whether every order and grouping of the siblings gives the same result.
    law_check: Verdict,
}

impl ReplayResult {
    fn run(
        sandbox: &Sandbox,
        module: ConfiguredModule<'_>,
        item: &Item,
        siblings: &[Sibling],
    ) -> Self {
        drop(take_debug_output());
        let fuel_before = thread_fuel_consumed();
        let merged_value = match siblings {
            [only_sibling] => Ok(only_sibling.value.clone()),
            _ => laws::fold(sandbox, module, item, siblings),
        };
        let result = merged_value.and_then(|merged_value| match merged_value {
            Some(state) if module.kind().takes_operations() => {
                laws::render(sandbox, module, item, state).map(Some)
            }
            merged_value => Ok(merged_value),
        });
        let fuel = thread_fuel_consumed().wrapping_sub(fuel_before);
        let debug_output = take_debug_output();
        ReplayResult {
            result: result.map_err(|failure: CallError| failure.to_string()),
            fuel,
            debug_output,
            law_check: laws::check_siblings(sandbox, module, item, siblings),
        }
    }

    fn to_json(&self) -> Value {
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        json!({
            "value": self.result.as_ref().ok().and_then(|value| value.as_deref().map(text)),
            "error": self.result.as_ref().err(),
            "fuel": self.fuel,
            "printed": self.debug_output,
            "counterexample": match &self.law_check {
                Verdict::Violated(counterexample) => counterexample.to_json(),
                _ => Value::Null,
            },
        })
    }

    fn print(&self, output: &Output, siblings: &[Sibling]) -> Result<(), CliError> {
        let rows = siblings.iter().map(|sibling| {
            let value = sibling.value.as_deref();
            vec![
                value.map_or_else(|| "deleted".to_owned(), preview),
                sibling.written_at_us.to_string(),
                cell(&json!(sibling.content_type)),
            ]
        });
        output.table(&["version", "written at, µs", "type"], rows.collect())?;
        if !self.debug_output.is_empty() {
            output.line(&format!("\nprinted\n{}", self.debug_output))?;
        }
        let result = match &self.result {
            Ok(Some(value)) => preview(value),
            Ok(None) => "deleted".to_owned(),
            Err(reason) => format!("no value: {reason}"),
        };
        output.line(&format!("\nmerged, using {} fuel\n{result}", self.fuel))?;
        match &self.law_check {
            Verdict::Violated(counterexample) => {
                output.line(&format!("\n{}", counterexample.tell_case()))
            }
            _ => Ok(()),
        }
    }

    fn check_success(&self, file: &Path) -> Result<(), CliError> {
        let module = file.display().to_string();
        match (&self.law_check, &self.result) {
            (Verdict::Violated(counterexample), _) => Err(CliError::LawViolated {
                module,
                law: counterexample.law.name().to_owned(),
                advice: "fix the module and replay the item again",
            }),
            (_, Err(reason)) => Err(CliError::MergeFailed { module, reason: reason.clone() }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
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
