//! `kinfold reconciler replay`: merges the siblings of a stored item locally.
//!
//! Guarantees: the module runs exactly as it does on a node, and the cluster is only read. The
//! module's debug output and panic messages are printed. The siblings are also merged in every
//! order and grouping, and the exit code is 0 only if all results agree.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use kinfold_client::Request;
use serde_json::{Value, json};

use super::super::Common;
use super::super::check::CheckError;
use super::super::error::{CliError, expect_success};
use super::super::item::{self, ItemName};
use super::super::output::{Output, cell, decode, list, preview};
use crate::reconcile::laws::{self, Dot, Sibling, Verdict};
use crate::reconcile::wasm::{Failure, Loaded, Sandbox, SandboxLimits, fuel_burnt, take_words};

pub const EXAMPLES: &str = "\
Reads the item's versions from the cluster, or from a file that `kinfold get --siblings --json`
has written, and folds them with the module in this file. Nothing is uploaded or changed.

Examples:
  kinfold reconciler replay my_merge.wasm carts alice
  kinfold get carts alice --siblings --json > conflict.json
  kinfold reconciler replay my_merge.wasm --from conflict.json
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
    /// Read the siblings from this file instead of the cluster; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "table")]
    from: Option<PathBuf>,
    /// Save each sibling as a file in this directory, for `check --samples`
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
}

pub async fn run(common: &Common, args: ReplayArgs) -> Result<(), CliError> {
    let output = common.output();
    let document = versions(common, &args).await?;
    let siblings: Option<Vec<Sibling>> = list(&document, "siblings").iter().map(sibling).collect();
    let siblings = siblings.filter(|siblings| !siblings.is_empty()).ok_or_else(|| {
        CliError::Usage(
            "there are no versions in it: give what `kinfold get --siblings --json` says".into(),
        )
    })?;
    if let Some(folder) = &args.save {
        save(folder, &siblings)?;
    }
    let bytes = item::read_input(Some(&args.file))?;
    let sandbox = Sandbox::new(SandboxLimits::default(), None).map_err(CheckError::from)?;
    let loaded = sandbox.prepare(&bytes);
    let loaded =
        loaded.map_err(|source| CheckError::Invalid { file: args.file.clone(), source })?;
    let replayed = Replayed::of(&sandbox, &loaded, &siblings);
    match output.json {
        true => output.json(&replayed.to_json())?,
        false => replayed.show(&output, &siblings)?,
    }
    replayed.verdict(&args.file)
}

/// Returns the siblings JSON, from the `--from` file or from the cluster.
async fn versions(common: &Common, args: &ReplayArgs) -> Result<Value, CliError> {
    if let Some(file) = &args.from {
        let bytes = item::read_input((file.as_os_str() != "-").then_some(file))?;
        return serde_json::from_slice(&bytes)
            .map_err(|error| CliError::Usage(format!("{} is not JSON: {error}", file.display())));
    }
    let name = ItemName {
        table: args.table.clone().unwrap_or_default(),
        partition_key: args.key.clone().unwrap_or_default(),
        sort_key: args.sort_key.clone(),
    };
    let request = Request::get(name.path()).query("siblings", "true");
    Ok(expect_success(common.client()?.send(request).await?)?.json()?)
}

/// Parses a sibling from its JSON form. Returns `None` if it is malformed.
fn sibling(told: &Value) -> Option<Sibling> {
    let value = match &told["value"] {
        Value::Null => None,
        value => Some(decode(value.as_str()?)?),
    };
    let (actor, counter) = told["dot"].as_str()?.rsplit_once(':')?;
    let (node, epoch) = actor.split_once('.')?;
    let half = |text: &str| u64::from_str_radix(text, 16).ok();
    let written_at = humantime::parse_rfc3339(told["written_at"].as_str()?).ok()?;
    let since = written_at.duration_since(std::time::UNIX_EPOCH).ok()?;
    Some(Sibling {
        value,
        content_type: told["content_type"].as_str()?.to_owned(),
        written_at_us: u64::try_from(since.as_micros()).ok()?,
        dot: Dot {
            actor: [half(node)?.to_be_bytes(), half(epoch)?.to_be_bytes()].concat(),
            counter: counter.parse().ok()?,
        },
    })
}

/// Writes each sibling's value to a numbered file, skipping tombstones.
fn save(folder: &Path, siblings: &[Sibling]) -> Result<(), CliError> {
    let at = |path: &Path| {
        let path = path.to_owned();
        move |source| CliError::File { path, source }
    };
    fs::create_dir_all(folder).map_err(at(folder))?;
    let values = siblings.iter().filter_map(|sibling| sibling.value.as_ref());
    for (place, value) in values.enumerate() {
        let path = folder.join(format!("version-{}", place + 1));
        fs::write(&path, value).map_err(at(&path))?;
    }
    Ok(())
}

/// The result of merging an item's siblings locally.
struct Replayed {
    /// The merged value, `None` if the result is a deletion, or the reason why the merge failed.
    result: Result<Option<Vec<u8>>, String>,
    fuel: u64,
    printed: String,
    /// Whether every order and grouping of the siblings gives the same result.
    verdict: Verdict,
}

impl Replayed {
    fn of(sandbox: &Sandbox, loaded: &Loaded, siblings: &[Sibling]) -> Self {
        drop(take_words());
        let burnt = fuel_burnt();
        let folded = laws::fold(sandbox, loaded, siblings);
        let result = folded.and_then(|folded| match (folded, loaded.kind()) {
            (Some(state), kind) if kind.takes_operations() => {
                let view = sandbox.render(loaded, &state, laws::MAX_OUTPUT_BYTES);
                view.map(|view| Some(view.body.to_vec()))
            }
            (folded, _) => Ok(folded),
        });
        let fuel = fuel_burnt().wrapping_sub(burnt);
        let printed = take_words();
        Replayed {
            result: result.map_err(|failure: Failure| failure.to_string()),
            fuel,
            printed,
            verdict: laws::check_siblings(sandbox, loaded, siblings),
        }
    }

    fn to_json(&self) -> Value {
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        json!({
            "value": self.result.as_ref().ok().and_then(|value| value.as_deref().map(text)),
            "error": self.result.as_ref().err(),
            "fuel": self.fuel,
            "printed": self.printed,
            "counterexample": match &self.verdict {
                Verdict::Violated(found) => found.to_json(),
                _ => Value::Null,
            },
        })
    }

    fn show(&self, output: &Output, siblings: &[Sibling]) -> Result<(), CliError> {
        let rows = siblings.iter().map(|sibling| {
            let value = sibling.value.as_deref();
            vec![
                value.map_or_else(|| "deleted".to_owned(), preview),
                sibling.written_at_us.to_string(),
                cell(&json!(sibling.content_type)),
            ]
        });
        output.table(&["version", "written at, µs", "type"], rows.collect())?;
        if !self.printed.is_empty() {
            output.line(&format!("\nprinted\n{}", self.printed))?;
        }
        let result = match &self.result {
            Ok(Some(value)) => preview(value),
            Ok(None) => "deleted".to_owned(),
            Err(reason) => format!("no value: {reason}"),
        };
        output.line(&format!("\nfolded, with {} fuel\n{result}", self.fuel))?;
        match &self.verdict {
            Verdict::Violated(found) => output.line(&format!("\n{}", found.tell_case())),
            _ => Ok(()),
        }
    }

    fn verdict(&self, file: &Path) -> Result<(), CliError> {
        let module = file.display().to_string();
        match (&self.verdict, &self.result) {
            (Verdict::Violated(found), _) => Err(CliError::Unlawful {
                module,
                law: found.law.name().to_owned(),
                advice: "mend the module and replay the item again",
            }),
            (_, Err(reason)) => Err(CliError::NotFolded { module, reason: reason.clone() }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_read_as_it_is_told() {
        let told = json!({
            "value": "e30=", "content_type": "application/json",
            "written_at": "1970-01-01T00:00:01.000002Z",
            "dot": "00000000000000ab.0000000000000001:7",
        });
        let read = sibling(&told).expect("a version");
        assert_eq!(read.value.as_deref(), Some(&b"{}"[..]));
        assert_eq!((read.written_at_us, read.dot.counter), (1_000_002, 7));
        assert_eq!((read.dot.actor[7], read.dot.actor[15]), (0xab, 1));
        let deleted = json!({"value": null, "content_type": "", "written_at": told["written_at"],
            "dot": told["dot"]});
        assert_eq!(sibling(&deleted).map(|one| one.value), Some(None));
        assert_eq!(sibling(&json!({"value": "e30="})), None);
    }
}
