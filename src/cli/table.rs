//! `kinfold table`: lists, shows, creates, updates and deletes tables, and shows their hot keys.

mod hot;
mod indexes;
pub(super) mod set;

use clap::Subcommand;
use kinfold_client::path::segment;
use kinfold_client::{Client, Request};
use kinfold_cluster::catalog::consistency;
use kinfold_cluster::catalog::settings::{COPY_SOURCE_PREFIX, SETTINGS};
use serde_json::Value;

use self::set::SetArgs;
pub use self::set::read_options;
use super::GlobalArgs;
use super::confirm::ConfirmArgs;
use super::error::{CliError, expect_success};
use super::output::{self, Output, cell};
use super::reconciler::MODULE_CHANGE_TIMEOUT_MS;

/// The setting whose flag takes a file name.
const JSON_SCHEMA_SETTING: &str = "json_schema";

#[derive(Subcommand, Debug)]
pub enum TableCommand {
    /// List tables
    List,
    /// Show a table's definition
    Show { name: String },
    /// Show a table's busiest partition keys
    #[command(after_help = hot::EXAMPLES)]
    Hot {
        /// Name of the table
        name: String,
    },
    /// Create or update a table
    Set(Box<SetArgs>),
    /// Copy a live table into a new strict table
    Copy(super::copy::CopyArgs),
    /// Delete a table and all its items
    Delete {
        name: String,
        #[command(flatten)]
        confirmation: ConfirmArgs,
    },
}

/// Returns the names of all table settings, in display order.
fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.name)
}

pub async fn run(global_args: &GlobalArgs, command: TableCommand) -> Result<(), CliError> {
    let output = global_args.output();
    let client = match &command {
        TableCommand::Set(_) => global_args.client_with_timeout(Some(MODULE_CHANGE_TIMEOUT_MS))?,
        _ => global_args.client()?,
    };
    match command {
        TableCommand::List => list(&output, &client).await,
        TableCommand::Show { name } => {
            let reply = expect_success(client.get(&table_path(&name)).await?)?;
            print_definition(&output, &reply.json()?)
        }
        TableCommand::Hot { name } => hot::run(&output, &client, &name).await,
        TableCommand::Set(args) => set::run(&output, &client, &args).await,
        TableCommand::Copy(args) => super::copy::run(global_args, args).await,
        TableCommand::Delete { name, confirmation } => {
            confirmation.require(
                &name,
                &format!("deleting {name} deletes every item in it on every node"),
            )?;
            let request = Request::delete(table_path(&name)).query("confirm", &name);
            expect_success(client.send(request).await?)?;
            if output.json {
                output.json(&serde_json::json!({ "deleted": name }))
            } else {
                output.line(&format!("deleted {name}"))
            }
        }
    }
}

/// Returns the URL path of a table's definition.
pub(super) fn table_path(name: &str) -> String {
    format!("/v1/tables/{}", segment(name.as_bytes()))
}

async fn list(output: &Output, client: &Client) -> Result<(), CliError> {
    let response: Value = expect_success(client.get("/v1/tables").await?)?.json()?;
    if output.json {
        return output.json(&response);
    }
    let tables = output::array_field(&response, "tables");
    if tables.is_empty() {
        return output.info("there are no tables; `kinfold table set NAME` creates one");
    }
    let mut columns = vec![
        "name",
        "n",
        "r",
        "w",
        "reconciler",
        "quorum",
        "sort_keys",
        consistency::CONSISTENCY_SETTING,
    ];
    let mut header =
        vec!["table", "n", "r", "w", "reconciler", "quorum", "sort keys", "consistency"];
    // Show these columns only if some table sets them. They explain why a table rejects requests.
    for (key, title) in [
        ("restoring", "closed for"),
        ("moved_to", "moved to"),
        ("read_only", "read-only"),
        ("deletion_protection", "protected"),
        ("validator", "validator"),
    ] {
        if tables.iter().any(|table| format_setting(table, key) != cell(&Value::Null)) {
            columns.push(key);
            header.push(title);
        }
    }
    let rows = tables
        .iter()
        .map(|table| columns.iter().map(|key| format_setting(table, key)).collect())
        .collect();
    output.table(&header, rows)
}

/// Formats a table setting for display. Nodes omit `consistency` for eventual tables.
fn format_setting(table: &Value, key: &str) -> String {
    // Without `observe`, the list of tables has only their names.
    let has_settings = table.get("sort_keys").is_some();
    match &table[key] {
        Value::Null if key == consistency::CONSISTENCY_SETTING && has_settings => {
            "eventual".to_owned()
        }
        Value::Null if key == "deletion_protection" && table["schema"]["is_protected"] == true => {
            cell(&Value::Bool(true))
        }
        Value::String(run) if run.starts_with(COPY_SOURCE_PREFIX) => {
            // Show only the copy's source table: drop the copy run's id, which follows the comma.
            run.split(',').next().unwrap_or_default().to_owned()
        }
        Value::Bool(schema) if key == JSON_SCHEMA_SETTING => schema.to_string(),
        value => cell(value),
    }
}

fn print_definition(output: &Output, table: &Value) -> Result<(), CliError> {
    if output.json {
        return output.json(table);
    }
    let is_strict = table[consistency::CONSISTENCY_SETTING] == "strict";
    let rows = names()
        .filter(|name| !is_strict || !consistency::EVENTUAL_ONLY_SETTINGS.contains(name))
        .map(|name| vec![name.to_owned(), format_setting(table, name)])
        .collect();
    output.table(&["key", "value"], rows)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn type_is_shown_only_for_a_table_whose_settings_are_known() {
        let type_of = |table| format_setting(&table, consistency::CONSISTENCY_SETTING);
        assert_eq!(type_of(json!({"name": "carts", "sort_keys": false})), "eventual");
        assert_eq!(type_of(json!({"name": "locks"})), cell(&Value::Null));
    }
}
