//! `kinfold reconciler push`: uploads a module, and prints the counterexample if it violates a
//! merge law.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use kinfold_client::{Client, Reply, Request};
use serde_json::{Value, json};

use super::{expect_change_applied, format_law_check, reconciler_path, short_digest};
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, Output, cell};
use crate::cli::table::set::print_warnings;
use crate::cli::{GlobalArgs, item};

pub const EXAMPLES: &str = "\
The node runs the law check before it accepts the module, and shows any counterexample. It
also does a dry run on the tables that use the module. If clients would read different
results, or an unchecked version would replace a checked one, nothing changes until you pass
--yes. Otherwise the tables switch to the new
version.

Examples:
  kinfold reconciler push my_merge.wasm --name my-merge
  kinfold table set wishes --reconciler my-merge";

/// Timeout for an upload, in milliseconds. The node runs the law check before responding, which can
/// take many seconds on a busy machine.
pub const UPLOAD_TIMEOUT_MS: u64 = 180_000;
/// Time that the other nodes get to compile the module, in milliseconds. This is the maximum that a
/// node accepts.
const PROPAGATION_TIMEOUT_MS: &str = "60000";

#[derive(Args, Debug)]
pub struct PushArgs {
    /// Module file: a WebAssembly component, or a core module with embedded type information
    file: PathBuf,
    /// Name that tables use to refer to the module [default: the file name]
    #[arg(long)]
    name: Option<String>,
    /// Accept the module even if it violates a merge law; writes then merge siblings only in
    /// tables that set --fold-above
    #[arg(long)]
    accept_unlawful: bool,
    /// Store the version without making it current; `table set --reconciler-digest` selects it
    #[arg(long)]
    no_activate: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub async fn run(global_args: &GlobalArgs, args: PushArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client_with_timeout(Some(UPLOAD_TIMEOUT_MS))?;
    let name = match args.name {
        Some(name) => name,
        None => name_from_file(&args.file)?,
    };
    let bytes = item::read_input(Some(&args.file))?;
    let mut request = upload_request(&name, bytes.into())?;
    if args.accept_unlawful {
        request = request.query("accept", "unlawful");
    }
    if args.no_activate {
        request = request.query("current", "false");
    }
    let reply = client.send(args.confirmation.apply(request, &name)?).await?;
    let mut response = expect_uploaded(&output, reply, &name, &args.file)?;
    if !args.no_activate {
        response["pinned_tables"] = json!(warn_about_pinned_tables(&client, &name).await);
    }
    if output.json {
        return output.json(&response);
    }
    if args.no_activate {
        let digest = cell(&response["digest"]);
        return output.line(&format!("stored {name} {digest}"));
    }
    output.line(&format!(
        "{name} {} ({}, {} bytes): {}",
        short_digest(&response["digest"]),
        cell(&response["kind"]),
        cell(&response["size_bytes"]),
        format_law_check(&response["laws"]),
    ))
}

/// Builds the request that makes `bytes` the current version of the module `name`.
pub fn upload_request(name: &str, bytes: Bytes) -> Result<Request, CliError> {
    let request = Request::put(reconciler_path(name), bytes).content_type("application/wasm")?;
    Ok(request.query("timeout_ms", PROPAGATION_TIMEOUT_MS))
}

/// Returns the description of an uploaded module. Prints any warnings, or the findings if it was
/// rejected.
pub fn expect_uploaded(
    output: &Output,
    reply: Reply,
    name: &str,
    file: &Path,
) -> Result<Value, CliError> {
    if reply.problem().code == "law_violated" {
        let advice = "fix the module, or upload it with --accept-unlawful; siblings then accumulate \
                      unless a table sets --fold-above";
        return Err(report_law_violation(output, &reply, name, Some(file), advice)?);
    }
    let response = expect_change_applied(output, reply)?.json()?;
    print_warnings(&response);
    for note in output::array_field(&response["laws"], "notes") {
        output::warn(&format!("law check: {}", cell(note)));
    }
    Ok(response)
}

/// Warns about the tables that ignore a new version of the module `name`, and returns their names.
/// Returns `None` if the tables cannot be listed, which does not fail the completed upload.
pub async fn warn_about_pinned_tables(client: &Client, name: &str) -> Option<Vec<String>> {
    let list_tables = async || -> Result<Value, CliError> {
        Ok(expect_success(client.get("/v1/tables").await?)?.json()?)
    };
    let response = list_tables().await.inspect_err(|error| {
        output::warn(&format!(
            "cannot check which tables pin a version of {name}: {error}; `kinfold reconciler show \
             {name}` lists them"
        ));
    });
    let response = response.ok()?;
    let mut pinned_tables = Vec::new();
    for table in output::array_field(&response, "tables") {
        if table["reconciler"] == name && table["reconciler_digest"].is_string() {
            let (table, digest) = (cell(&table["name"]), short_digest(&table["reconciler_digest"]));
            output::warn(&format!(
                "table {table} is pinned to version {digest} of {name}, so uploads do not affect \
                 it; `kinfold table set {table} --reconciler {name}` unpins it"
            ));
            pinned_tables.push(table);
        }
    }
    Some(pinned_tables)
}

/// Derives a module name from its file name: `target/my_merge.wasm` becomes `my-merge`.
fn name_from_file(file: &Path) -> Result<String, CliError> {
    file.file_stem().and_then(|stem| stem.to_str()).map(|stem| stem.replace('_', "-")).ok_or_else(
        || CliError::Usage("cannot derive a module name from the file name; use --name".into()),
    )
}

/// Prints the counterexample, which does not fit in a one-line error, and returns the error to exit
/// with.
pub(super) fn report_law_violation(
    output: &Output,
    reply: &Reply,
    name: &str,
    file: Option<&Path>,
    advice: &'static str,
) -> Result<CliError, CliError> {
    let problem: Value = reply.json()?;
    if output.json {
        output.json(&problem)?;
    } else {
        // Replace the `FILE` placeholder in the node's message with the local file name, which the
        // node does not know.
        let command = format!("check {}", file.unwrap_or(Path::new("FILE")).display());
        output.line(&cell(&problem["detail"]).replacen("check FILE", &command, 1))?;
    }
    Ok(CliError::LawViolated {
        module: name.to_owned(),
        law: problem["counterexample"]["law"].as_str().unwrap_or("a law").to_owned(),
        advice,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_name_defaults_to_file_stem() {
        let name = name_from_file(Path::new("target/wasm32/my_merge.wasm")).unwrap();
        assert_eq!(name, "my-merge");
    }
}
