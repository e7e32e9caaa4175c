//! `kinfold config diff` and `kinfold config apply`: compare a config file's tables and modules with
//! a running cluster, and apply the differences through the HTTP API.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use clap::Args;
use hyper::Method;
use hyper::header::IF_NONE_MATCH;
use kinfold_client::{Client, Request};
use kinfold_cluster::catalog::table_changes::{self, SettingsPatch};
use kinfold_cluster::catalog::{Digest, TableDefinition, table_spec};
use kinfold_cluster::config_file::{Difference, SectionName};
use kinfold_node::config_file::ConfigFile;
use serde_json::{Value, json};

use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, Output};
use crate::cli::reconciler::{expect_change_applied, push, reconciler_path};
use crate::cli::table::{set, table_path};
use crate::config::{Config, DEFAULT_LISTEN, NodeSettings};

pub const DIFF_HELP: &str = "\
Only the tables, settings and modules that the file specifies are compared. The exit code is 0
if nothing differs, and 7 if something does.";

pub const APPLY_HELP: &str = "\
Uploads the modules that differ, then creates the missing tables and changes the settings that
differ. It deletes no table, and keeps the settings that the file omits. Each change has the
checks of `kinfold reconciler push` or `kinfold table set`. The command stops at the first
rejected change, and is safe to repeat.";

#[derive(Args, Debug)]
pub struct DiffArgs {
    /// The config file
    file: PathBuf,
}

#[derive(Args, Debug)]
pub struct ApplyArgs {
    /// The config file
    file: PathBuf,
    /// Confirm all changes that may delete, alter or invalidate stored data
    #[arg(long)]
    yes: bool,
    /// Like --yes, but only for this table or module; can be repeated
    #[arg(long, value_name = "NAME")]
    confirm: Vec<String>,
}

impl ApplyArgs {
    /// Adds the `confirm` parameter to a request if the change of `name` is confirmed.
    fn confirm(&self, request: Request, name: &str) -> Request {
        let is_confirmed = self.yes || self.confirm.iter().any(|confirmed| confirmed == name);
        if is_confirmed { request.query("confirm", name) } else { request }
    }
}

/// Prints the differences, and fails if there are any.
pub async fn diff(global_args: &GlobalArgs, args: &DiffArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let comparison = Comparison::new(&global_args.client()?, read_file(&args.file)?).await?;
    if !output.json {
        for difference in &comparison.differences {
            output.line(&output::escape_controls(&difference.to_string()))?;
        }
    }
    comparison.print_result(&output)?;
    if comparison.differences.is_empty() {
        Ok(())
    } else {
        Err(CliError::ConfigDiffers { file: comparison.file.path })
    }
}

/// Applies the differences, and prints each change.
pub async fn apply(global_args: &GlobalArgs, args: &ApplyArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client_with_timeout(Some(push::UPLOAD_TIMEOUT_MS))?;
    let comparison = Comparison::new(&client, read_file(&args.file)?).await?;
    let file = &comparison.file;
    let is_declared =
        |name: &str| file.tables.contains_key(name) || comparison.has_module_file(name);
    if let Some(name) = args.confirm.iter().find(|name| !is_declared(name)) {
        return Err(CliError::Usage(format!(
            "--confirm is {name:?}, but {} has no such table or module; nothing was changed",
            file.path
        )));
    }
    for name in file.tables.keys() {
        let result = comparison
            .check_table(name)
            .with_context(|| format!("nothing was changed because of tables.{name}"));
        result.map_err(|source| CliError::BadConfig { file: file.path.clone(), source })?;
    }

    for module in &file.modules {
        let name = &module.name;
        if comparison.modules.get(name) != Some(&module.digest) {
            let request = push::upload_request(name, module.bytes.clone())?;
            let reply = client.send(args.confirm(request, name)).await?;
            let upload = push::expect_uploaded(&output, reply, name, &module.path)?;
            if upload["laws"]["cut_short"] == true {
                output::warn(&format!("module {name}: {}", output::cell(&upload["laws"]["text"])));
            }
            output.report(&format!("uploaded module {name} ({})", module.digest))?;
            push::warn_about_pinned_tables(&client, name).await;
        }
    }
    for name in file.tables.keys() {
        let Some((request, description)) = comparison.table_change(name)? else { continue };
        let reply = client.send(args.confirm(request, name)).await?;
        let reply = expect_change_applied(&output, reply)
            .inspect_err(|_| output::warn(&format!("stopped at table {name}")))?;
        output.report(&description)?;
        set::print_warnings(&reply.json()?);
    }
    comparison.print_result(&output)
}

fn read_file(path: &Path) -> Result<ConfigFile, CliError> {
    // A file that all nodes share leaves the name and addresses to flags.
    let node = NodeSettings {
        name: Some("any".to_owned()),
        listen: Some(DEFAULT_LISTEN.to_owned()),
        ..NodeSettings::default()
    };
    let config = Config::load(Some(path), node)?;
    config.warnings.iter().for_each(|warning| output::warn(warning));
    if config.tables.is_empty() && config.reconcilers.is_empty() {
        output::warn(&format!("{} has no [tables] or [reconcilers] to compare", config.file));
    }
    crate::server::config_file(&config)
        .map_err(|source| CliError::BadConfig { file: config.file, source })
}

/// A config file, and the cluster's versions of what it mentions.
struct Comparison {
    file: ConfigFile,
    tables: BTreeMap<Arc<str>, TableDefinition>,
    modules: BTreeMap<Arc<str>, Digest>,
    differences: Vec<Difference>,
}

impl Comparison {
    async fn new(client: &Client, file: ConfigFile) -> Result<Self, CliError> {
        let (mut tables, mut modules, mut differences) =
            (BTreeMap::new(), BTreeMap::new(), Vec::new());
        for module in &file.modules {
            let current = fetch_digest(client, &module.name).await?;
            differences.extend(Difference::of_module(&module.name, module.digest, current));
            modules.extend(current.map(|digest| (module.name.clone(), digest)));
        }
        for (name, section) in &file.tables {
            let current = fetch_table(client, name).await?;
            differences.extend(Difference::of_table(name, section, current.as_ref()));
            for module in new_modules(section.definition(), current.as_ref()) {
                modules.extend(
                    fetch_digest(client, module).await?.map(|digest| (module.clone(), digest)),
                );
            }
            tables.extend(current.map(|definition| (name.clone(), definition)));
        }
        Ok(Comparison { file, tables, modules, differences })
    }

    fn has_module_file(&self, name: &str) -> bool {
        self.file.modules.iter().any(|module| *module.name == *name)
    }

    /// Fails if the cluster is certain to reject a table, even with confirmation.
    fn check_table(&self, name: &str) -> anyhow::Result<()> {
        let (section, current) = (&self.file.tables[name], self.tables.get(name));
        for module in new_modules(section.definition(), current) {
            anyhow::ensure!(
                self.modules.contains_key(module) || self.has_module_file(module),
                "the cluster has no module {module}; upload it, or add a [reconcilers.{module}] section"
            );
        }
        if let Some(current) = current {
            let new = table_changes::apply(current, section.settings().clone())?;
            table_changes::check_replacement(name, current, &new)?;
        }
        Ok(())
    }

    /// Returns the request that makes a table match its section, and a description of its effect.
    /// Returns `None` if the table matches already.
    fn table_change(&self, name: &Arc<str>) -> Result<Option<(Request, String)>, CliError> {
        let mut settings = self.file.tables[name].settings().clone();
        let (request, description) = if self.tables.contains_key(name) {
            let section = SectionName::Table(name.clone());
            let (mut patch, mut description) = (SettingsPatch::new(), format!("updated {section}"));
            for Difference { setting, file, cluster, .. } in
                self.differences.iter().filter(|difference| difference.section == section)
            {
                let setting = setting.as_deref().unwrap_or_default();
                patch.extend(settings.remove_entry(setting));
                description += &format!("\n  {setting}: {cluster} → {file}");
            }
            if patch.is_empty() {
                return Ok(None);
            }
            settings = patch;
            (Request::new(Method::PATCH, table_path(name)), description)
        } else {
            settings.retain(|_, value| !value.is_null());
            let request = Request::new(Method::PUT, table_path(name)).header(IF_NONE_MATCH, "*")?;
            (request, format!("created table {name}"))
        };
        let request = request.body(Value::Object(settings).to_string());
        Ok(Some((request.content_type("application/json")?, description)))
    }

    fn print_result(&self, output: &Output) -> Result<(), CliError> {
        if output.json {
            let differences: Vec<Value> =
                self.differences.iter().map(Difference::to_json).collect();
            output.json(&json!({"file": self.file.path, "differences": differences}))
        } else if self.differences.is_empty() {
            output.line(&format!("{} matches the cluster", self.file.path))
        } else {
            Ok(())
        }
    }
}

/// Returns the modules that `definition` uses, and the current table does not.
fn new_modules<'d>(
    definition: &'d TableDefinition,
    current: Option<&TableDefinition>,
) -> Vec<&'d Arc<str>> {
    let is_used = |name| current.is_some_and(|table| table.module_names().any(|used| used == name));
    definition.module_names().filter(|name| !is_used(*name)).collect()
}

/// Returns a table's definition, or `None` if the table does not exist.
async fn fetch_table(client: &Client, name: &str) -> Result<Option<TableDefinition>, CliError> {
    let reply = client.get(&table_path(name)).await?;
    if reply.problem().code == "no_such_table" {
        return Ok(None);
    }
    // Ignore the fields that are not settings, and the settings of later releases.
    let mut settings: SettingsPatch = expect_success(reply)?.json()?;
    settings.retain(|name, _| table_spec::setting_format_version(name).is_some());
    serde_json::from_value(Value::Object(settings)).map(Some).map_err(|error| {
        CliError::Usage(format!(
            "cannot read the table {name}: {error}; use the CLI of the cluster's release"
        ))
    })
}

/// Returns the digest of a module's current version, or `None` if the module does not exist.
async fn fetch_digest(client: &Client, name: &str) -> Result<Option<Digest>, CliError> {
    let reply = client.get(&reconciler_path(name)).await?;
    if reply.problem().code == "no_such_reconciler" {
        return Ok(None);
    }
    let module: Value = expect_success(reply)?.json()?;
    Ok(module["digest"].as_str().and_then(|digest| digest.parse().ok()))
}
