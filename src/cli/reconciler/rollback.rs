//! `kinfold reconciler rollback`: reactivates an earlier version of a module.

use clap::Args;
use hyper::Method;
use kinfold_client::{Client, Request};
use serde_json::{Value, json};

use super::{expect_change_applied, reconciler_path, short_digest};
use crate::cli::GlobalArgs;
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, cell};
use crate::cli::table::set::print_warnings;

pub const EXAMPLES: &str = "\
Tables that use the module switch to the earlier version, unless they pin a digest. Without a
digest, it undoes the latest push, so repeating it changes nothing. As with a push, if clients
would read different results, nothing changes until you pass --yes.

Examples:
  kinfold reconciler rollback my-merge                undo the latest push
  kinfold reconciler rollback my-merge 7692c3ad3540   restore this version
  kinfold reconciler show my-merge                    list the versions";

/// Timeout for switching tables to another version of a module, in milliseconds. The node first
/// tests that version on stored items, which can take many seconds on a busy machine.
pub const MODULE_CHANGE_TIMEOUT_MS: u64 = 60_000;

#[derive(Args, Debug)]
pub struct RollbackArgs {
    /// Name of the module
    name: String,
    /// Digest prefix of the target version [default: the version before the latest push]
    digest: Option<String>,
    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub async fn run(global_args: &GlobalArgs, args: RollbackArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client_with_timeout(Some(MODULE_CHANGE_TIMEOUT_MS))?;
    let name = &args.name;
    let request = Request::new(Method::POST, format!("{}/rollback", reconciler_path(name)));
    let request = args.confirmation.apply(request, name)?;
    let digest = match &args.digest {
        None => default_target(&fetch_module(&client, name).await?).clone(),
        Some(prefix) => json!(find_digest(&client, name, prefix).await?),
    };
    let request = request.body(json!({ "digest": digest }).to_string());
    let request = request.content_type("application/json")?;
    let response: Value = expect_change_applied(&output, client.send(request).await?)?.json()?;
    print_warnings(&response);
    if output.json {
        return output.json(&response);
    }
    output.line(&format_summary(name, &response))
}

async fn fetch_module(client: &Client, name: &str) -> Result<Value, CliError> {
    Ok(expect_success(client.get(&reconciler_path(name)).await?)?.json()?)
}

/// Returns the digest that undoes a module's latest push: the current one if that is already undone.
/// Returns null if the module has no other version, for the node to reject.
fn default_target(module: &Value) -> &Value {
    let (current, history) = (&module["digest"], output::array_field(module, "history"));
    let latest_push = history.iter().rfind(|entry| entry["deed"] == "uploaded");
    // The history is ordered by the nodes' clocks, so the rollback need not be its last entry.
    let is_undone = latest_push.is_none_or(|push| push["digest"] != *current)
        && history
            .iter()
            .any(|entry| entry["deed"] == "rolled back" && entry["digest"] == *current);
    if is_undone { current } else { &module["previous"] }
}

/// Returns whether a rollback without a digest would change the module.
pub fn has_effect(module: &Value) -> bool {
    let target = default_target(module);
    target.is_string() && *target != module["digest"]
}

/// Fetches a module's versions and returns the full digest of the one that `prefix` selects.
pub async fn find_digest(client: &Client, name: &str, prefix: &str) -> Result<String, CliError> {
    let module = fetch_module(client, name).await?;
    let versions = output::array_field(&module, "versions");
    let digests: Vec<String> = versions.iter().map(|entry| cell(&entry["digest"])).collect();
    resolve_digest_prefix(&digests, prefix, name).map(str::to_owned)
}

/// Returns the digest that starts with `prefix`. Fails unless exactly one matches.
fn resolve_digest_prefix<'a>(
    digests: &'a [String],
    prefix: &str,
    name: &str,
) -> Result<&'a str, CliError> {
    let hex = |digest: &'a String| digest.strip_prefix("sha256:").unwrap_or(digest);
    let prefix = prefix.strip_prefix("sha256:").unwrap_or(prefix);
    let mut matches = digests
        .iter()
        .filter(|digest| !prefix.is_empty() && hex(digest).starts_with(&prefix.to_lowercase()));
    match (matches.next(), matches.next()) {
        (Some(entry), None) => Ok(entry),
        (Some(_), Some(_)) => Err(CliError::Usage(format!(
            "several versions of {name} begin with {prefix}: give more of the digest"
        ))),
        (None, _) => Err(CliError::Usage(format!(
            "no version of {name} begins with {prefix:?}: `kinfold reconciler show {name}` lists \
             them"
        ))),
    }
}

/// Formats a one-line summary of a rollback and the tables it affects.
fn format_summary(name: &str, response: &Value) -> String {
    let rollback = &response["rolled_back"];
    if rollback["changed"] != true {
        return format!(
            "{name} is already at version {}; to switch to another one, give its digest",
            short_digest(&rollback["to"])
        );
    }
    let tables: Vec<String> = output::array_field(response, "tables").iter().map(cell).collect();
    let tables_with_pins = output::array_field(response, "versions")
        .iter()
        .flat_map(|version| output::array_field(version, "pinned_by"))
        .map(cell)
        .collect::<Vec<_>>();
    let (pinned_tables, unpinned_tables): (Vec<_>, Vec<_>) =
        tables.into_iter().partition(|table| tables_with_pins.contains(table));
    let mut text =
        format!("{name}: {} → {}", short_digest(&rollback["from"]), short_digest(&rollback["to"]));
    if !unpinned_tables.is_empty() {
        text = format!("{text}; now used by {}", unpinned_tables.join(", "));
    }
    if !pinned_tables.is_empty() {
        text = format!("{text}; {} pin their own version", pinned_tables.join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_prefix_must_match_exactly_one_version() {
        let digests = ["sha256:aabb".to_owned(), "sha256:aacc".to_owned()];
        for prefix in ["aab", "sha256:aabb", "AABB"] {
            assert_eq!(resolve_digest_prefix(&digests, prefix, "m").unwrap(), "sha256:aabb");
        }
        for prefix in ["aa", "", "x", "sha256:"] {
            assert!(resolve_digest_prefix(&digests, prefix, "m").is_err(), "{prefix}");
        }
    }

    #[test]
    fn default_target_undoes_only_the_latest_push() {
        // In a history, `+v` is a push of the version v, and `-v` a rollback to it.
        for (history, current, previous, target) in [
            ("+1 +2 +3", "3", "2", "2"),
            ("+1 +2 +3 -2", "2", "3", "2"),
            ("+1 +2 +3 -1", "1", "3", "1"),
            ("+1 +2 -1 +3", "3", "1", "1"),
            ("+1 +2 -1 -2", "2", "1", "1"),
            // The clock of the node that took the second push is ahead, or behind.
            ("+1 -1 +2", "1", "2", "1"),
            ("+2 +1", "2", "1", "1"),
        ] {
            let entries = Vec::from_iter(history.split(' ').map(|entry| {
                let deed = if entry.starts_with('+') { "uploaded" } else { "rolled back" };
                json!({"deed": deed, "digest": entry[1..]})
            }));
            let module = json!({"digest": current, "previous": previous, "history": entries});
            assert_eq!(default_target(&module), target, "{history}");
            assert_eq!(has_effect(&module), target != current, "{history}");
        }
    }

    #[test]
    fn rollback_summary_lists_versions_and_affected_tables() {
        let response = json!({
            "rolled_back": {"from": "sha256:aa", "to": "sha256:bb", "changed": true},
            "tables": ["carts", "old", "wishes"],
            "versions": [{"pinned_by": ["old"]}, {"pinned_by": []}],
        });
        assert_eq!(
            format_summary("m", &response),
            "m: aa → bb; now used by carts, wishes; old pin their own version"
        );
        let no_op_response =
            json!({"rolled_back": {"from": "sha256:aa", "to": "sha256:aa", "changed": false}});
        assert!(format_summary("m", &no_op_response).starts_with("m is already at version aa;"));
    }
}
