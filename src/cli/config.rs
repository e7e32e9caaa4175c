//! `kinfold config`: validates a node's config, shows its effective settings, and compares it with
//! a cluster.

mod deploy;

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
Flags and KINFOLD_… variables apply as for `kinfold serve`. The exit code is 0 if the config
is valid, and 2 otherwise.";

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
        ConfigCommand::Check(args) => {
            check(&output, &NodeConfigArgs::new(args.file, args.node).load()?)
        }
        ConfigCommand::Show(config_args) => print_settings(&output, &config_args.load()?),
        ConfigCommand::Diff(args) => deploy::diff(global_args, &args).await,
        ConfigCommand::Apply(args) => deploy::apply(global_args, &args).await,
    }
}

fn check(output: &Output, config: &Config) -> Result<(), CliError> {
    config.check_relative_paths()?;
    crate::server::check_config_files(config)
        .and_then(|()| crate::server::check_module_files(config))
        .map_err(|source| CliError::BadConfig { file: config.file.clone(), source })?;
    let warnings = [config.warnings.clone(), missing_module_warnings(config)].concat();
    if output.json {
        return output.json(&json!({
            "file": config.file,
            "node": *config.node.name,
            "tables": config.tables.keys().collect::<Vec<_>>(),
            "reconcilers": config.reconcilers.keys().collect::<Vec<_>>(),
            "warnings": warnings,
        }));
    }
    for warning in &warnings {
        logging::print_to_stderr(&format!("kinfold: warning: {warning}"));
    }
    if let Some(problem) = crate::server::certificate_problem(config) {
        logging::print_to_stderr(&format!("kinfold: warning: {problem}"));
    }
    let tables = match config.tables.len() {
        0 => "no tables".to_owned(),
        1 => "one table".to_owned(),
        count => format!("{count} tables"),
    };
    let (file, node) = (&config.file, &config.node.name);
    output.line(&format!("{file}: valid, for node {node} with {tables}"))
}

/// Returns a warning for each module that a table needs and that only an upload can provide.
fn missing_module_warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for (table, definition) in &config.tables {
        for name in definition.module_names() {
            if !is_built_in(name) && !config.reconcilers.contains_key(name) {
                warnings.push(format!(
                    "tables.{table} uses the module {name:?}, which is not built in and has no \
                     [reconcilers.{name}] section; the table waits until that module is uploaded"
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
