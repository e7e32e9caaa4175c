//! `kinfold config`: validates a node's config, shows its effective settings, and compares it with
//! a cluster.

pub(super) mod deploy;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use kinfold_base::logging;
use kinfold_reconcile::registry::is_built_in;
use serde_json::{Value, json};

use super::GlobalArgs;
use super::error::CliError;
use super::output::{Output, cell};
use super::serve::{NodeArgs, NodeConfigArgs};
use crate::config::{Config, Setting, SettingSource, flag_and_variable};

const CHECK_HELP: &str = "\
If the file, a flag or a KINFOLD_… variable names a node, checks the config as `kinfold serve`
would use it. Otherwise, checks the tables and modules as `kinfold config apply` would read them.
The exit code is 0 if the config is valid, and 2 otherwise.";

const SHOW_HELP: &str = "\
Accepts the same flags and variables as `kinfold serve`. Tables can also be changed at run
time; `kinfold config diff` compares them with the file.";

#[derive(Subcommand, Debug)]
pub enum ConfigCommand {
    /// Validate a config file, including the secret, certificate and modules that it refers to
    #[command(after_help = CHECK_HELP)]
    Check(CheckArgs),
    /// Show a node's effective settings and the source of each
    #[command(after_help = SHOW_HELP)]
    Show(NodeConfigArgs),
    /// Compare a config file's tables and modules with a running cluster
    #[command(after_help = deploy::DIFF_HELP)]
    Diff(deploy::DiffArgs),
    /// Deploy a config file's tables and modules to a running cluster
    #[command(after_help = deploy::APPLY_HELP)]
    Apply(deploy::ApplyArgs),
}

#[derive(Args, Debug)]
pub struct CheckArgs {
    file: PathBuf,
    #[command(flatten)]
    node: NodeArgs,
}

pub async fn run(global_args: &GlobalArgs, command: ConfigCommand) -> Result<(), CliError> {
    let output = global_args.output();
    match command {
        ConfigCommand::Check(args) => check(&output, args),
        ConfigCommand::Show(config_args) => print_settings(&output, &config_args.load()?),
        ConfigCommand::Diff(args) => deploy::diff(global_args, &args).await,
        ConfigCommand::Apply(args) => deploy::apply(global_args, &args).await,
    }
}

fn check(output: &Output, args: CheckArgs) -> Result<(), CliError> {
    let (config, is_for_node) = match NodeConfigArgs::new(args.file.clone(), args.node).load() {
        Err(error) if error.is_missing_name() => (&Config::load_definitions(&args.file)?, false),
        result => (&result?, true),
    };
    let bad_config = |source| CliError::BadConfig { file: config.file.clone(), source };
    if is_for_node {
        config.check_relative_paths()?;
        crate::server::check_config_files(config).map_err(bad_config)?;
    }
    crate::server::check_module_files(config).map_err(bad_config)?;
    let warnings = [config.warnings.clone(), missing_module_warnings(config)].concat();
    if output.json {
        return output.json(&json!({
            "file": config.file,
            "node": is_for_node.then_some(&*config.node.name),
            "tables": config.tables.keys().collect::<Vec<_>>(),
            "reconcilers": config.reconcilers.keys().collect::<Vec<_>>(),
            "warnings": warnings,
        }));
    }
    for warning in &warnings {
        logging::print_to_stderr(&format!("kinfold: warning: {warning}"));
    }
    if is_for_node && let Some(problem) = crate::server::certificate_problem(config) {
        logging::print_to_stderr(&format!("kinfold: warning: {problem}"));
    }
    let tables = match config.tables.len() {
        0 => "no tables".to_owned(),
        1 => "one table".to_owned(),
        count => format!("{count} tables"),
    };
    let (file, node) = (&config.file, &config.node.name);
    output.line(&if is_for_node {
        format!("{file}: valid, for node {node} with {tables}")
    } else {
        format!("{file}: valid for `kinfold config apply`, with {tables}; to check it for a node, add --name")
    })
}

/// Returns a warning for each module that a table needs and that only an upload can provide.
fn missing_module_warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for (table, definition) in &config.tables {
        for name in definition.module_names() {
            if !is_built_in(name) && !config.reconcilers.contains_key(name) {
                warnings.push(format!(
                    "tables.{table} uses the module {name:?}, which is not built in and has no \
                     [reconcilers.{name}] section; the table cannot use it until it is uploaded"
                ));
            }
        }
    }
    warnings
}

fn print_settings(output: &Output, config: &Config) -> Result<(), CliError> {
    let settings = config.settings();
    if output.json {
        let settings = settings.iter().map(|setting| {
            json!({
                "key": setting.key,
                "value": setting.value,
                "from": describe_source(setting, &config.file),
            })
        });
        return output.json(&json!({"settings": settings.collect::<Vec<_>>()}));
    }
    let rows = settings.iter().map(|setting| {
        let value = match &setting.value {
            Value::Null => "not set".to_owned(),
            Value::Array(_) => setting.value.to_string(),
            value => cell(value),
        };
        vec![setting.key.clone(), value, describe_source(setting, &config.file)]
    });
    output.table(&["setting", "value", "source"], rows.collect())
}

/// Formats the source of a setting, in the same form as config errors.
fn describe_source(setting: &Setting, file: &str) -> String {
    match setting.origin {
        SettingSource::Default => "default".to_owned(),
        SettingSource::File(line) => format!("{file} line {line}"),
        SettingSource::Override => flag_and_variable(&setting.key),
    }
}
