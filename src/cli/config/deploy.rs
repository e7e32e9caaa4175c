//! `kinfold config diff` and `kinfold config apply`: compare a config file's tables and modules with
//! a running cluster, and apply the differences through the HTTP API.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use clap::Args;
use hyper::header::{HeaderName, IF_NONE_MATCH};
use hyper::{Method, StatusCode};
use kinfold_client::{Client, Request};
use kinfold_cluster::catalog::table_changes::{self, SettingsPatch};
use kinfold_cluster::catalog::{Digest, TableDefinition, table_spec};
use kinfold_cluster::config_file::{Declaration, DeclaringFile, Difference, SectionName};
use kinfold_node::config_file::{ConfigFile, ConfigModule};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{self, Output};
use crate::cli::reconciler::{expect_change_applied, push, reconciler_path};
use crate::cli::table::{set, table_path};
use crate::config::Config;

pub const DIFF_HELP: &str = "\
Compares the tables, settings and modules that the file specifies, and the settings that it has
removed. The exit code is 0 if nothing differs, and 7 if something does.";

pub const APPLY_HELP: &str = "\
Checks the file, uploads the modules that differ, then creates the missing tables and changes the
settings that differ. It deletes no table. It resets a setting that an earlier version of the file
declared, so keep the file's name. Each change has the checks of `kinfold reconciler push` or
`kinfold table set`, and going back to an earlier version of a module needs confirmation. The
command stops at the first rejected change, and is safe to repeat.";

const PREFER: HeaderName = HeaderName::from_static("prefer");

#[derive(Args, Debug)]
pub struct DiffArgs {
    /// The config file
    file: PathBuf,
}

#[derive(Args, Debug)]
pub struct ApplyArgs {
    /// The config file
    file: PathBuf,
    #[command(flatten)]
    confirmations: Confirmations,
}

/// The tables and modules whose changes the operator has confirmed.
#[derive(Args, Debug, Default)]
struct Confirmations {
    /// Confirm all changes that may delete, alter or invalidate stored data
    #[arg(long)]
    yes: bool,
    /// Like --yes, but only for this table or module; can be repeated
    #[arg(long, value_name = "NAME")]
    confirm: Vec<String>,
}

impl Confirmations {
    fn is_confirmed(&self, name: &str) -> bool {
        self.yes || self.confirm.iter().any(|confirmed| confirmed == name)
    }

    /// Adds the `confirm` parameter to a request if the change of `name` is confirmed.
    fn confirm(&self, request: Request, name: &str) -> Request {
        if self.is_confirmed(name) { request.query("confirm", name) } else { request }
    }
}

/// Prints the differences, and fails if there are any.
pub async fn diff(global_args: &GlobalArgs, args: &DiffArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let comparison = Comparison::new(&global_args.client()?, load(&args.file)?).await?;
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
    let comparison = Comparison::new(&client, load(&args.file)?).await?;
    apply_differences(&output, &client, &comparison, &args.confirmations).await?;
    comparison.print_result(&output)
}

/// Deploys the tables and modules of `config`, and fails if a change needs confirmation.
pub async fn apply_unconfirmed(
    output: &Output,
    client: &Client,
    config: Config,
) -> Result<(), CliError> {
    let comparison = Comparison::new(client, config).await?;
    apply_differences(output, client, &comparison, &Confirmations::default()).await
}

async fn apply_differences(
    output: &Output,
    client: &Client,
    comparison: &Comparison,
    confirmations: &Confirmations,
) -> Result<(), CliError> {
    let file = &comparison.file;
    let is_declared =
        |name: &str| file.tables.contains_key(name) || comparison.has_module_file(name);
    if let Some(name) = confirmations.confirm.iter().find(|name| !is_declared(name)) {
        return Err(CliError::Usage(format!(
            "--confirm is {name:?}, but {} has no such table or module; nothing was changed",
            file.path
        )));
    }
    for ConfigModule { name, path, digest, .. } in &file.modules {
        if comparison.earlier_versions.contains(&(name.clone(), *digest))
            && !confirmations.is_confirmed(name)
        {
            return Err(CliError::Usage(format!(
                "{0} is an earlier version of the module {name}, so nothing was changed; replace it \
                 with the current version, or go back to it with --yes or --confirm {name}. That also \
                 accepts changed reads, which `kinfold reconciler dry-run {0} --table TABLE` lists",
                path.display()
            )));
        }
    }
    for name in file.tables.keys() {
        let result = comparison
            .check_table(name)
            .with_context(|| format!("nothing was changed because of tables.{name}"));
        result.map_err(|source| CliError::BadConfig { file: file.path.clone(), source })?;
    }
    // Only this process can check a table against a module that is not uploaded yet.
    let uploads =
        file.modules.iter().filter(|it| comparison.modules.get(&it.name) != Some(&it.digest));
    let uploads = Vec::from_iter(uploads.cloned());
    crate::server::check_table_options(&comparison.config, &uploads)
        .map_err(|source| CliError::BadConfig { file: file.path.clone(), source })?;
    for (name, section) in &file.tables {
        let is_upload = |module: &Arc<str>| uploads.iter().any(|upload| upload.name == *module);
        if !section.definition().module_names().any(is_upload)
            && let Some((request, Some(_))) = comparison.table_change(name)?
        {
            let reply = client
                .send(confirmations.confirm(request, name).query("check_only", "true"))
                .await?;
            if reply.status != StatusCode::OK {
                output::warn(&format!("nothing was changed because of table {name}"));
                expect_change_applied(output, reply)?;
            }
        }
    }

    for ConfigModule { name, path, bytes, digest } in &uploads {
        let request = push::upload_request(name, bytes.clone())?;
        let reply = client.send(confirmations.confirm(request, name)).await?;
        let upload = push::expect_uploaded(output, reply, name, path)?;
        if upload["laws"]["cut_short"] == true {
            output::warn(&format!("module {name}: {}", output::cell(&upload["laws"]["text"])));
        }
        output.report(&format!("uploaded module {name} ({digest})"))?;
        push::warn_about_pinned_tables(client, name).await;
    }
    for name in file.tables.keys() {
        let Some((request, description)) = comparison.table_change(name)? else { continue };
        let reply = client.send(confirmations.confirm(request, name)).await?;
        let reply = expect_change_applied(output, reply)
            .inspect_err(|_| output::warn(&format!("stopped at table {name}")))?;
        if let Some(description) = description {
            output.report(&description)?;
            set::print_warnings(&reply.json()?);
        }
    }
    Ok(())
}

/// Loads a file for its tables and modules, and prints its warnings.
pub fn load(path: &Path) -> Result<Config, CliError> {
    let config = Config::load_definitions(path)?;
    config.warnings.iter().for_each(|warning| output::warn(warning));
    if config.tables.is_empty() && config.reconcilers.is_empty() {
        output::warn(&format!("{} has no [tables] or [reconcilers] to compare", config.file));
    }
    Ok(config)
}

/// A config file, and the cluster's versions of what it mentions.
struct Comparison {
    config: Config,
    file: ConfigFile,
    identity: DeclaringFile,
    tables: BTreeMap<Arc<str>, ClusterTable>,
    modules: BTreeMap<Arc<str>, Digest>,
    /// The versions of the file's modules that the cluster has replaced.
    earlier_versions: BTreeSet<(Arc<str>, Digest)>,
    differences: Vec<Difference>,
}

struct ClusterTable {
    definition: TableDefinition,
    declaration: Declaration,
}

impl Comparison {
    async fn new(client: &Client, config: Config) -> Result<Self, CliError> {
        let file = crate::server::config_file(&config)
            .map_err(|source| CliError::BadConfig { file: config.file.clone(), source })?;
        let (mut tables, mut modules) = (BTreeMap::new(), BTreeMap::new());
        let (mut earlier_versions, mut differences) = (BTreeSet::new(), Vec::new());
        for module in &file.modules {
            let (current, earlier) = fetch_digests(client, &module.name).await?;
            differences.extend(Difference::of_module(&module.name, module.digest, current));
            modules.extend(current.map(|digest| (module.name.clone(), digest)));
            earlier_versions
                .extend(earlier.into_iter().map(|digest| (module.name.clone(), digest)));
        }
        for (name, section) in &file.tables {
            let table = fetch_table(client, name).await?;
            let current = table.as_ref().map(|table| &table.definition);
            for module in new_modules(section.definition(), current) {
                let (current, _) = fetch_digests(client, module).await?;
                modules.extend(current.map(|digest| (module.clone(), digest)));
            }
            tables.extend(table.map(|table| (name.clone(), table)));
        }
        let mut identity = DeclaringFile::new(&file.path, !config.is_node_file());
        let node_files = tables.values().filter_map(|table| table.declaration.node_file.as_ref());
        identity.is_partial &= !Vec::from_iter(node_files).contains(&&identity.name);
        for (name, section) in &file.tables {
            let table = tables.get(name).map(|table| (&table.definition, &table.declaration));
            differences.extend(Difference::of_table(name, (section, &identity), table));
        }
        let this =
            Comparison { config, file, identity, tables, modules, earlier_versions, differences };
        this.warn_about_kept_settings(client).await?;
        Ok(this)
    }

    /// Names the settings that stay although the operator may expect this file to remove them.
    async fn warn_about_kept_settings(&self, client: &Client) -> Result<(), CliError> {
        let request = Request::new(Method::GET, "/v1/tables").header(PREFER, "config-file")?;
        let list: Value = expect_success(client.send(request).await?)?.json()?;
        let own_file = DeclaringFile { is_partial: true, ..self.identity.clone() };
        for table in output::array_field(&list, "tables") {
            let name = table["name"].as_str().unwrap_or_default();
            let declared = Declaration::deserialize(&table["config_file"]).unwrap_or_default();
            if !self.file.tables.contains_key(name) {
                for setting in declared.settings_of(&own_file) {
                    output::warn(&format!(
                        "tables.{name}.{setting} stays, although the file no longer has the table; \
                         to reset it, add an empty [tables.{name}] section"
                    ));
                }
                continue;
            }
            let governed = self.patch(name);
            for setting in self.undeclared_settings(name, &governed) {
                output::warn(&format!(
                    "tables.{name}.{setting} was set through the API or by a restore, so this file \
                     leaves it alone; `kinfold table set` can reset it"
                ));
            }
            let kept = declared.settings_of_other_files();
            for (setting, file) in kept.filter(|(setting, _)| !governed.contains_key(*setting)) {
                output::warn(&match file {
                    Some(file) => format!(
                        "tables.{name}.{setting} was declared by {file}; to reset it, apply a file \
                         of that name without it"
                    ),
                    None => format!(
                        "tables.{name}.{setting} was declared by a node's file or through an earlier \
                         release, so this file leaves it alone; `kinfold table set` can reset it"
                    ),
                });
            }
        }
        Ok(())
    }

    /// Returns the settings that a table has beyond its section, if no file has declared any of its settings.
    /// A backup does not record the files, so the operator may expect an earlier version of this one to reset them.
    fn undeclared_settings(&self, name: &str, governed: &SettingsPatch) -> Vec<String> {
        let table = self.tables.get(name).filter(|table| table.declaration.is_empty());
        let expected = self.file.tables[name].definition().to_json();
        let settings = table.into_iter().flat_map(|table| table.definition.to_json());
        let is_extra = |(setting, value): &(String, Value)| {
            !governed.contains_key(setting) && expected.get(setting) != Some(value)
        };
        settings.filter(is_extra).map(|(setting, _)| setting).collect()
    }

    fn current(&self, name: &str) -> Option<&TableDefinition> {
        self.tables.get(name).map(|table| &table.definition)
    }

    /// Returns the settings that make a table match its section.
    fn patch(&self, name: &str) -> SettingsPatch {
        let section = &self.file.tables[name];
        self.tables.get(name).map_or_else(
            || section.settings().clone(),
            |table| table.declaration.targets(section, &self.identity, &table.definition),
        )
    }

    fn has_module_file(&self, name: &str) -> bool {
        self.file.modules.iter().any(|module| *module.name == *name)
    }

    /// Fails if the cluster is certain to reject a table, even with confirmation.
    fn check_table(&self, name: &str) -> anyhow::Result<()> {
        let (section, current) = (&self.file.tables[name], self.current(name));
        for module in new_modules(section.definition(), current) {
            anyhow::ensure!(
                self.modules.contains_key(module) || self.has_module_file(module),
                "the cluster has no module {module}; upload it, or add a [reconcilers.{module}] section"
            );
        }
        if let Some(current) = current {
            let new = table_changes::apply(current, self.patch(name))?;
            table_changes::check_replacement(name, current, &new)?;
        }
        Ok(())
    }

    /// Returns the request that makes a table match its section and logs that edit, and a description
    /// of the change if there is one. Returns `None` if nothing is left to do.
    fn table_change(&self, name: &Arc<str>) -> Result<Option<(Request, Option<String>)>, CliError> {
        let (section, mut settings) = (&self.file.tables[name], self.patch(name));
        let removals = settings.keys().filter(|name| !section.settings().contains_key(*name));
        let removals: String = removals.map(|name| format!(", omit={name}")).collect();
        let (request, description) = if let Some(table) = self.tables.get(name) {
            let section_name = SectionName::Table(name.clone());
            let differences = self.differences.iter().filter(|other| other.section == section_name);
            let lines: String = differences
                .map(|Difference { setting, file, cluster, .. }| {
                    format!("\n  {}: {cluster} → {file}", setting.as_deref().unwrap_or_default())
                })
                .collect();
            let is_logged = table.declaration.contains(section, &self.identity);
            if lines.is_empty() && removals.is_empty() && is_logged {
                return Ok(None);
            }
            let description = (!lines.is_empty()).then(|| format!("updated {section_name}{lines}"));
            (Request::new(Method::PATCH, table_path(name)), description)
        } else {
            settings.retain(|_, value| !value.is_null());
            let request = Request::new(Method::PUT, table_path(name)).header(IF_NONE_MATCH, "*")?;
            (request, Some(format!("created table {name}")))
        };
        let partial = if self.identity.is_partial { ", partial" } else { "" };
        let preferences = format!("config-file, file={}{partial}{removals}", self.identity.name);
        let request =
            request.header(PREFER, &preferences)?.body(Value::Object(settings).to_string());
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

/// Returns a table, or `None` if it does not exist.
async fn fetch_table(client: &Client, name: &str) -> Result<Option<ClusterTable>, CliError> {
    let request = Request::new(Method::GET, table_path(name)).header(PREFER, "config-file")?;
    let reply = client.send(request).await?;
    if reply.problem().code == "no_such_table" {
        return Ok(None);
    }
    let mut settings: SettingsPatch = expect_success(reply)?.json()?;
    let declaration = settings.remove("config_file").unwrap_or_else(|| json!({}));
    // Ignore the fields that are not settings, and the settings of later releases.
    settings.retain(|name, _| table_spec::introduction_of(name).is_some());
    let (definition, declaration) = serde_json::from_value(json!([settings, declaration]))
        .map_err(|error| {
            CliError::Usage(format!(
                "cannot read the table {name}: {error}; use the CLI of the cluster's release"
            ))
        })?;
    Ok(Some(ClusterTable { definition, declaration }))
}

/// Returns the digest of a module's current version if it exists, and those of its other versions.
async fn fetch_digests(
    client: &Client,
    name: &str,
) -> Result<(Option<Digest>, Vec<Digest>), CliError> {
    let reply = client.get(&reconciler_path(name)).await?;
    if reply.problem().code == "no_such_reconciler" {
        return Ok((None, Vec::new()));
    }
    let module: Value = expect_success(reply)?.json()?;
    let digest = |version: &Value| version["digest"].as_str()?.parse::<Digest>().ok();
    let current = digest(&module);
    let versions = module["versions"].as_array().into_iter().flatten().filter_map(digest);
    Ok((current, versions.filter(|version| Some(*version) != current).collect()))
}
