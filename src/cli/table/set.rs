//! `kinfold table set`: creates or updates a table, and reports what changed.

use std::path::{Path, PathBuf};

use clap::builder::{
    BoolValueParser, PossibleValuesParser, StringValueParser, TypedValueParser as _,
};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, value_parser};
use hyper::header::{HeaderName, IF_NONE_MATCH};
use hyper::{Method, StatusCode};
use kinfold_base::text;
use kinfold_client::{Client, Reply, Request};
use kinfold_cluster::catalog::consistency::CONSISTENCY_SETTING;
use kinfold_cluster::catalog::settings::{SETTINGS, SettingInfo, SettingType};
use serde_json::{Map, Value};

use super::indexes::{self, INDEXES_SETTING, IndexEditArgs, parse_indexes};
use super::{JSON_SCHEMA_SETTING, format_setting, names, table_path};
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::item;
use crate::cli::output::{self, Output, cell};
use crate::cli::reconciler::expect_change_applied;

const SET_EXAMPLES: &str = "\
An existing table keeps the settings that you do not specify. --file replaces its whole
definition, unless it has deletion protection, and needs --yes to reset a setting or drop an
index. --indexes replaces all its indexes; --add-index and --drop-index keep the others.

Examples:
  kinfold table set wishes --reconciler cart-union
  kinfold table set carts --n 3 --r 2 --w 2 --reconciler or-cart --quorum strict
  kinfold table set players --reconciler json --reconciler-options '{\"fields\":{\"/coins\":\"sum\"}}'
  kinfold table set raw --reconciler none
  kinfold table set locks --consistency strict
  kinfold table set users --add-index by_email=/email --drop-index by_name
  kinfold table set accounts --json-schema account.json --validator rules
  kinfold table set accounts --json-schema none --validator none
  kinfold table show carts --json > carts.json && kinfold table set carts --file carts.json";

/// Create or update a table
#[derive(Args, Debug)]
#[command(after_help = SET_EXAMPLES)]
pub struct SetArgs {
    name: String,
    #[command(flatten)]
    settings: SettingFlags,
    #[command(flatten)]
    index_edits: IndexEditArgs,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    /// Read the complete definition from this JSON file; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = names())]
    file: Option<PathBuf>,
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
        SettingType::Options => flag.value_name("JSON|FILE").value_parser(text.map(Value::from)),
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

/// Converts `text` to a JSON number if it is numeric, and otherwise to a string for the node to
/// validate.
fn number_or_text(text: String) -> Value {
    text.parse::<u64>().map_or_else(|_| Value::from(text), Value::from)
}

pub async fn run(output: &Output, client: &Client, args: &SetArgs) -> Result<(), CliError> {
    let name = &args.name;
    let request = |method| args.confirmation.apply(Request::new(method, table_path(name)), name);
    let (put, mut patch) = (request(Method::PUT)?, request(Method::PATCH)?);
    let send = async |request: Request, settings: Map<String, Value>| {
        let request = request.body(Value::Object(settings).to_string());
        Ok::<Reply, CliError>(client.send(request.content_type("application/json")?).await?)
    };
    let mut settings = args.read_settings()?;
    let before = fetch_definition(client, args).await?;
    if !args.index_edits.is_empty() {
        let indexes = args.index_edits.apply(name, &before[INDEXES_SETTING])?;
        settings.insert(INDEXES_SETTING.to_owned(), indexes);
        if before.is_null() {
            // The table may turn out to exist, with other indexes.
            patch = patch.header(HeaderName::from_static("prefer"), "keep-indexes")?;
        }
    }
    let replaces_indexes = args.file.is_some() || args.settings.0.contains_key(INDEXES_SETTING);
    let reply = if args.file.is_some() {
        send(put, settings).await?
    } else {
        let reply = send(patch.clone(), settings.clone()).await?;
        if reply.problem().code == "no_such_table" {
            let create = put.header(IF_NONE_MATCH, "*")?;
            let reply = send(create, merge_definition(Map::new(), settings.clone())).await?;
            match reply.status {
                // The node has learned of the table in the meantime.
                StatusCode::PRECONDITION_FAILED => send(patch, settings).await?,
                _ => reply,
            }
        } else {
            reply
        }
    };
    let reply = expect_change_applied(output, reply)?;
    let after: Value = reply.json()?;
    if reply.status == StatusCode::CREATED {
        let consistency = format_setting(&after, CONSISTENCY_SETTING);
        output.report(&format!("created table {name} ({consistency})"))?;
    } else if before.is_null() {
        output.report(&format!("updated table {name}"))?;
        if replaces_indexes {
            output::warn(
                "any index that you did not list was dropped; naming them requires the observe permission",
            );
        }
    } else {
        output.report(&describe_update(name, &before, &after))?;
    }
    if output.json {
        return output.json(&after);
    }
    print_warnings(&after);
    Ok(())
}

/// Prints the warnings in the response to a table change.
pub fn print_warnings(response: &Value) {
    for warning in output::array_field(response, "warnings") {
        output::warn(&cell(warning));
    }
    for node in output::array_field(response, "unconfirmed").iter().map(cell) {
        output::warn(&format!(
            "node {node} has not confirmed the change and may still accept writes; repeat the command to check again"
        ));
    }
}

/// Returns the table's definition, or null if the table is missing or the access key may not read
/// it. Fails instead if the command needs the current indexes.
async fn fetch_definition(client: &Client, args: &SetArgs) -> Result<Value, CliError> {
    let reply = client.get(&table_path(&args.name)).await?;
    let is_optional = args.index_edits.is_empty();
    let may_create = is_optional || args.settings.0.contains_key(CONSISTENCY_SETTING);
    match reply.status {
        StatusCode::NOT_FOUND if may_create => Ok(Value::Null),
        StatusCode::FORBIDDEN if is_optional => Ok(Value::Null),
        _ => Ok(expect_success(reply)?.json()?),
    }
}

/// Describes the differences between two definitions of a table, one per line.
fn describe_update(table: &str, before: &Value, after: &Value) -> String {
    let mut changes = Vec::new();
    for name in names().filter(|name| before[name] != after[name]) {
        let [old, new] = [before, after].map(|definition| match definition[name] {
            Value::Null => "not set".to_owned(),
            _ => format_setting(definition, name),
        });
        match name {
            INDEXES_SETTING => {
                changes.extend(indexes::describe_changes(&before[name], &after[name]))
            }
            // Schemas are too large to print.
            JSON_SCHEMA_SETTING if after[name].is_null() => {
                changes.push(format!("{name}: removed"))
            }
            JSON_SCHEMA_SETTING | "schema" => changes.push(format!("{name}: changed")),
            _ => changes.push(format!("{name}: {old} → {new}")),
        }
    }
    if changes.is_empty() {
        format!("table {table} is unchanged")
    } else {
        format!("updated table {table}\n  {}", changes.join("\n  "))
    }
}

impl SetArgs {
    /// Returns the settings from `--file`, or else from the flags.
    fn read_settings(&self) -> Result<Map<String, Value>, CliError> {
        if let Some(file) = &self.file {
            return read_definition(file);
        }
        let mut settings = self.settings.0.clone();
        if let Some(schema) = settings.get_mut(JSON_SCHEMA_SETTING) {
            *schema = read_json_schema(schema.as_str().unwrap_or_default())?;
        }
        if let Some(options) = settings.get_mut("reconciler_options") {
            *options = read_options(options.as_str().unwrap_or_default())?;
        }
        Ok(settings)
    }
}

/// Reads a module's options from a JSON object or a file. Returns null for `none`.
pub fn read_options(text: &str) -> Result<Value, CliError> {
    match text.trim_start() {
        "" | "none" => Ok(Value::Null),
        json if json.starts_with('{') => serde_json::from_str(json)
            .map_err(|error| CliError::Usage(format!("the options are not JSON: {error}"))),
        _ => read_definition(Path::new(text)).map(Value::Object),
    }
}

/// Reads a JSON object, such as a complete table definition, from a file.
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
