//! `kinfold table`: lists, shows, creates, updates and deletes tables.

use std::path::{Path, PathBuf};

use clap::builder::{
    BoolValueParser, PossibleValuesParser, StringValueParser, TypedValueParser as _,
};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, Subcommand, value_parser};
use hyper::{Method, StatusCode};
use kinfold_base::{logging, text};
use kinfold_client::path::segment;
use kinfold_client::{Client, Reply, Request};
use kinfold_cluster::catalog::consistency;
use kinfold_cluster::catalog::settings::{COPY_SOURCE_PREFIX, SETTINGS, SettingInfo, SettingType};
use serde_json::{Map, Value};

use super::error::{CliError, expect_success};
use super::output::{self, Output, cell};
use super::reconciler::{MODULE_CHANGE_TIMEOUT_MS, expect_change_applied};
use super::{GlobalArgs, item};

/// The setting whose flag takes a file name.
const JSON_SCHEMA_SETTING: &str = "json_schema";

const SET_EXAMPLES: &str = "\
An existing table keeps the settings that you do not specify. --file replaces its whole
definition.

Examples:
  kinfold table set wishes --reconciler cart-union
  kinfold table set carts --n 3 --r 2 --w 2 --reconciler or-cart --quorum strict
  kinfold table set raw --reconciler none
  kinfold table set locks --consistency strict
  kinfold table set accounts --json-schema account.json --validator rules
  kinfold table set accounts --json-schema none --validator none
  kinfold table show carts --json > carts.json && kinfold table set carts --file carts.json";

#[derive(Subcommand, Debug)]
pub enum TableCommand {
    /// List tables
    List,
    /// Show a table's definition
    Show { name: String },
    /// Create or update a table
    Set(Box<SetArgs>),
    /// Copy a live table into a new strict table
    Copy(super::copy::CopyArgs),
    /// Delete a table and all its items
    Delete {
        name: String,
        /// Confirm the deletion, which cannot be undone
        #[arg(long)]
        yes: bool,
    },
}

/// Create or update a table
#[derive(Args, Debug)]
#[command(after_help = SET_EXAMPLES)]
pub struct SetArgs {
    name: String,
    #[command(flatten)]
    settings: SettingFlags,
    /// Repeat the table's name to confirm a change that may alter, break or invalidate its items
    #[arg(long, value_name = "TABLE")]
    confirm: Option<String>,
    /// Read the complete definition from this JSON file; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = names())]
    file: Option<PathBuf>,
}

/// Returns the names of all table settings, in display order.
fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.name)
}

/// The table settings given as flags, as a PATCH body. One flag is generated for each entry of
/// [`SETTINGS`].
#[derive(Clone, Debug, Default)]
struct SettingFlags(Map<String, Value>);

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        command.args(SETTINGS.iter().map(setting_flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given_settings = names().filter_map(|name| {
            let value = matches.get_one::<Value>(name)?;
            Some((name.to_owned(), value.clone()))
        });
        let mut settings: Map<String, Value> = given_settings.collect();
        if settings.contains_key("reconciler") {
            // When `--reconciler` is given without a digest, clear the table's pinned module
            // version.
            settings.entry("reconciler_digest").or_insert(Value::Null);
        }
        Ok(SettingFlags(settings))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

/// Builds the flag for a table setting. Range checks are left to the node, which may run a
/// different release.
fn setting_flag(setting: &SettingInfo) -> Arg {
    let flag = Arg::new(setting.name)
        .long(setting.name.replace('_', "-"))
        .help(setting.help)
        .value_name(setting.name.to_uppercase());
    let text = StringValueParser::new();
    match setting.kind {
        SettingType::Number { .. } => {
            flag.value_name("COUNT").value_parser(value_parser!(u32).map(Value::from))
        }
        SettingType::Quorum => flag.value_parser(text.map(number_or_text)),
        SettingType::Bytes { .. } => flag.value_name("SIZE").value_parser(text.map(number_or_text)),
        SettingType::Flag => flag
            .value_name("BOOL")
            .num_args(0..=1)
            .default_missing_value("true")
            .value_parser(BoolValueParser::new().map(Value::from)),
        SettingType::Choice(words) => {
            flag.value_parser(PossibleValuesParser::new(words).map(Value::from))
        }
        SettingType::Duration(..) => flag.value_name("SPAN").value_parser(text.map(Value::from)),
        SettingType::Text => flag.value_name("NAME").value_parser(text.map(Value::from)),
        SettingType::Limits => flag.value_name("NAME=RATE,…").value_parser(text.map(Value::from)),
        SettingType::Indexes => flag
            .value_name("NAME=/FIELD[+/FIELD],…")
            .value_parser(text.try_map(|text| parse_indexes(&text))),
        SettingType::JsonSchema => flag.value_name("FILE").value_parser(text.map(Value::from)),
        SettingType::Schema => {
            flag.hide(true).value_parser(text.try_map(|text| serde_json::from_str::<Value>(&text)))
        }
        SettingType::Digest => flag.value_name("DIGEST").value_parser(text.map(Value::from)),
    }
}

/// Applies `changes` to the current definition, giving a complete definition for a PUT. Needed for
/// new tables and for nodes without PATCH.
fn merge_definition(
    mut current_definition: Map<String, Value>,
    changes: Map<String, Value>,
) -> Map<String, Value> {
    current_definition.retain(|key, _| names().any(|name| name == key));
    current_definition.extend(changes);
    current_definition.retain(|_, value| !value.is_null());
    current_definition
}

/// Parses `--indexes`, given as JSON or in the short form `name=/field+/field,…`.
fn parse_indexes(text: &str) -> Result<Value, String> {
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"));
    }
    let index = |index: &str| {
        let advice = "expected a list like by_email=/email,by_day=/customer+/day, JSON, or none";
        let (name, keys) = index.split_once('=').ok_or(advice)?;
        let keys: Value = keys.split('+').map(str::trim).collect();
        Ok((name.trim().to_owned(), keys))
    };
    match text.trim() {
        "" | "none" => Ok(Value::Null),
        list => list.split(',').map(index).collect(),
    }
}

/// Converts `text` to a JSON number if it is numeric, and otherwise to a string for the node to
/// validate.
fn number_or_text(text: String) -> Value {
    text.parse::<u64>().map_or_else(|_| Value::from(text), Value::from)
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
        TableCommand::Set(args) => set(&output, &client, &args).await,
        TableCommand::Copy(args) => super::copy::run(global_args, args).await,
        TableCommand::Delete { name, yes: false } => Err(CliError::Usage(format!(
            "deleting {name} deletes every item in it on every node; add --yes to confirm"
        ))),
        TableCommand::Delete { name, yes: true } => {
            let request = Request::delete(table_path(&name)).query("confirm", &name);
            expect_success(client.send(request).await?)?;
            if output.json {
                output.json(&serde_json::json!({ "deleted": name }))
            } else {
                output.info(&format!("deleted {name}"))
            }
        }
    }
}

fn table_path(name: &str) -> String {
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
    match &table[key] {
        Value::Null if key == consistency::CONSISTENCY_SETTING => "eventual".to_owned(),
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

async fn set(output: &Output, client: &Client, args: &SetArgs) -> Result<(), CliError> {
    let send = async |method, definition: Map<String, Value>| {
        let body = Value::Object(definition).to_string();
        let mut request = Request::new(method, table_path(&args.name)).body(body);
        if let Some(confirm) = &args.confirm {
            request = request.query("confirm", confirm);
        }
        let request = request.content_type("application/json")?;
        Ok::<Reply, CliError>(client.send(request).await?)
    };
    let reply = match &args.file {
        Some(file) => send(Method::PUT, read_definition(file)?).await?,
        None => {
            let mut settings = args.settings.0.clone();
            if let Some(schema) = settings.get_mut(JSON_SCHEMA_SETTING) {
                *schema = read_json_schema(schema.as_str().unwrap_or_default())?;
            }
            let patch_response = send(Method::PATCH, settings.clone()).await?;
            match patch_response.status {
                StatusCode::NOT_FOUND if patch_response.problem().code == "no_such_table" => {
                    send(Method::PUT, merge_definition(Map::new(), settings)).await?
                }
                // Release 0.1 does not support PATCH, so fall back to GET and PUT.
                StatusCode::METHOD_NOT_ALLOWED => {
                    let current_definition = client.get(&table_path(&args.name)).await?;
                    let current_definition = match current_definition.status {
                        StatusCode::NOT_FOUND => Map::new(),
                        _ => expect_success(current_definition)?.json()?,
                    };
                    send(Method::PUT, merge_definition(current_definition, settings)).await?
                }
                _ => patch_response,
            }
        }
    };
    let response: Value = expect_change_applied(output, reply)?.json()?;
    if output.json {
        return output.json(&response);
    }
    if output.terminal {
        print_definition(output, &response)?;
    }
    for warning in output::array_field(&response, "warnings") {
        logging::print_to_stderr(&format!("kinfold: warning: {}", cell(warning)));
    }
    Ok(())
}

/// Reads a complete table definition from a JSON file.
fn read_definition(file: &Path) -> Result<Map<String, Value>, CliError> {
    match read_json(file)? {
        Value::Object(definition) => Ok(definition),
        _ => Err(CliError::Usage(format!("{} is not a JSON object", file.display()))),
    }
}

/// Reads the file that `--json-schema` names. Returns null for `none`, which removes the schema.
fn read_json_schema(file: &str) -> Result<Value, CliError> {
    if matches!(file, "" | "none") {
        return Ok(Value::Null);
    }
    match read_json(Path::new(file))? {
        schema @ (Value::Object(_) | Value::Bool(_)) => Ok(schema),
        _ => Err(CliError::Usage(format!(
            "{file} is not a JSON Schema: expected an object or a boolean"
        ))),
    }
}

/// Reads a JSON file, or stdin if the path is `-`.
fn read_json(file: &Path) -> Result<Value, CliError> {
    let bytes = item::read_input((file.as_os_str() != "-").then_some(file))?;
    let invalid_json = |reason: &dyn std::fmt::Display| {
        CliError::Usage(format!("{} is not JSON: {reason}", file.display()))
    };
    let text = text::as_utf8(&bytes).map_err(|error| invalid_json(&error))?;
    serde_json::from_slice(&text).map_err(|error| invalid_json(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use serde_json::json;

    #[derive(Parser)]
    struct SetArgsParser {
        #[command(flatten)]
        set: SetArgs,
    }

    fn parse_flags(flags: &[&str]) -> Map<String, Value> {
        let arguments = ["set", "carts"].iter().chain(flags);
        SetArgsParser::parse_from(arguments).set.settings.0
    }

    #[test]
    fn patch_contains_only_given_flags() {
        assert_eq!(
            Value::Object(parse_flags(&["--r", "quorum", "--w", "3", "--sort-keys"])),
            json!({"r": "quorum", "w": 3, "sort_keys": true})
        );
        assert_eq!(
            Value::Object(parse_flags(&["--reconciler", "or-set", "--max-value-bytes", "2MiB"])),
            json!({"reconciler": "or-set", "reconciler_digest": null, "max_value_bytes": "2MiB"})
        );
        let pinned_digest_flags = ["--reconciler", "or-set", "--reconciler-digest", "sha256:0"];
        assert_eq!(parse_flags(&pinned_digest_flags)["reconciler_digest"], "sha256:0");
        assert!(parse_flags(&[]).is_empty());
    }

    #[test]
    fn file_conflicts_with_setting_flags() {
        for (flag, value) in [("--n", "3"), ("--check-values", "true")] {
            let arguments = ["set", "carts", "--file", "carts.json", flag, value];
            let parse_error = SetArgsParser::try_parse_from(arguments).map(|_| ());
            let parse_error = parse_error.expect_err("the flags conflict").to_string();
            assert!(
                parse_error.contains(&format!("cannot be used with '{flag} ")),
                "{parse_error}"
            );
        }
    }

    #[test]
    fn merged_definition_applies_changes_to_current() {
        let Value::Object(current_definition) = json!({"name": "carts", "n": 3, "r": 2, "reconciler": "lww",
            "reconciler_digest": "sha256:0", "quorum": "strict", "folds_with": null})
        else {
            panic!("definitions are objects")
        };
        assert_eq!(
            Value::Object(merge_definition(
                current_definition.clone(),
                parse_flags(&["--r", "quorum"])
            )),
            json!({"n": 3, "r": "quorum", "reconciler": "lww", "reconciler_digest": "sha256:0",
                "quorum": "strict"})
        );
        assert_eq!(
            Value::Object(merge_definition(
                current_definition,
                parse_flags(&["--reconciler", "none"])
            )),
            json!({"n": 3, "r": 2, "reconciler": "none", "quorum": "strict"})
        );
    }
}
