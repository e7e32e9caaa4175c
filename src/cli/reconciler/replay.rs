//! `kinfold reconciler replay`: merges the siblings of a stored item locally.
//!
//! Guarantees: the module runs exactly as it does on a node, and the cluster is only read. The
//! module's debug output and panic messages are printed. The siblings are also merged in other
//! orders and groupings, and the exit code is 0 only if all results agree.

mod conflict;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use kinfold_reconcile::laws::{self, Item, Sibling, Verdict};
use kinfold_reconcile::user_cache;
use kinfold_reconcile::wasm::{
    CallError, ConfiguredModule, Sandbox, SandboxLimits, take_debug_output, thread_fuel_consumed,
};
use serde_json::{Value, json};

use self::conflict::Conflict;
use crate::cli::GlobalArgs;
use crate::cli::check::{self, CheckError};
use crate::cli::error::{CliError, expect_success};
use crate::cli::item::ItemName;
use crate::cli::output::{Output, cell, preview};
use crate::cli::table::{read_options, table_path};

pub const EXAMPLES: &str = "\
Merges siblings locally with the module, and checks the laws on them. They come from an item
in the cluster, from the saved output of `kinfold get --states --json`, from a violation
that the nodes have found, or from files with one value each. The module gets the table's name
and options, and the item's key. Nothing is uploaded or changed. Reading an item from the
cluster needs the permissions read and define.

Examples:
  kinfold reconciler replay my_merge.wasm carts alice
  kinfold reconciler replay my_merge.wasm --values a.json b.json
  kinfold reconciler replay my_merge.wasm --violation my-merge
  kinfold get carts alice --states --json > conflict.json
  kinfold reconciler replay my_merge.wasm carts alice --from conflict.json
  kinfold reconciler replay my_merge.wasm carts alice --save samples/ && \\
    kinfold reconciler check my_merge.wasm --samples samples/";

#[derive(Args, Debug)]
pub struct ReplayArgs {
    /// Module file: a WebAssembly component, or a core module with embedded type information
    file: PathBuf,
    #[arg(required_unless_present_any = ["from", "values", "violation"], requires = "key")]
    table: Option<String>,
    /// Partition key (arbitrary bytes)
    key: Option<OsString>,
    /// Sort key, if the table has sort keys
    sort_key: Option<OsString>,
    /// Read the siblings from this file instead of the cluster; - reads standard input. Without a
    /// table and key, the module gets `t` and `k`
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Merge these files, one value each and the oldest first, instead of an item in the cluster
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with = "from")]
    values: Vec<PathBuf>,
    /// Merge the newest conflict on which this uploaded module has violated a law
    #[arg(long, value_name = "NAME", conflicts_with_all = ["from", "values", "table"])]
    violation: Option<String>,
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
    let Conflict { item, options, siblings } = conflict::load(global_args, &args).await?;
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
        (None, Some(table)) if loaded_module.interfaces().options && args.values.is_empty() => {
            let reply = global_args.client()?.get(&table_path(table)).await?;
            expect_success(reply)?.json::<Value>()?["reconciler_options"].take()
        }
        (None, _) if loaded_module.interfaces().options => options,
        (None, _) => Value::Null,
    };
    let options = check::check_options(&sandbox, &loaded_module, options)?;
    let module = loaded_module.with_options(options.as_ref());
    let replay = ReplayResult::run(&sandbox, module, &item, &siblings, !args.values.is_empty());
    if output.json {
        output.json(&replay.to_json())?
    } else {
        replay.print(&output, &siblings)?
    }
    replay.check_success(&args.file)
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
    /// Whether other orders and groupings of the siblings give the same result.
    law_check: Verdict,
}

impl ReplayResult {
    /// A node passes a single sibling through. With `merges_one`, the module gets it.
    fn run(
        sandbox: &Sandbox,
        module: ConfiguredModule<'_>,
        item: &Item,
        siblings: &[Sibling],
        merges_one: bool,
    ) -> Self {
        drop(take_debug_output());
        let fuel_before = thread_fuel_consumed();
        let merged_value = match siblings {
            [only_sibling] if !merges_one => Ok(only_sibling.value.clone()),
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
            Ok(Some(value)) => match str::from_utf8(value) {
                Ok(text) if !text.contains(char::is_control) => text.to_owned(),
                _ => preview(value),
            },
            Ok(None) => "deleted".to_owned(),
            Err(reason) => format!("no value: {reason}"),
        };
        output.line(&format!("\nmerged, using {} fuel\n{result}", self.fuel))?;
        match &self.law_check {
            Verdict::Violated(counterexample) => {
                output.line(&format!("\n{}", counterexample.report_case()))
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
