//! `kinfold dynamodb --import`: creates tables and their seed data at startup.
//!
//! Guarantees: the files of all missing tables are validated before any table is created. An
//! existing table is not changed, unless its own import was interrupted.

use std::path::Path;

use indicatif::ProgressBar;
use kinfold_client::Client;

use super::definition::Definition;
use super::diagnostics::print_warnings;
use super::files::{DataFile, InputFiles, check_single_export};
use super::load::{Load, Progress, task_digest};
use super::read::{self, ReadOptions};
use super::source::{ParseArgs, Source};
use super::target::{DynamoDbTarget, Target};
use super::{Checkpoint, find_table, usage_error};
use crate::cli::error::CliError;

/// A table definition and its data files.
pub struct SeedTable {
    pub(super) definition: Definition,
    pub(super) files: Vec<DataFile>,
}

/// Returns whether a file or directory is named after `table`, like `Orders` or `orders-2.json`.
fn is_named_after(path: &Path, table: &str) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.strip_prefix(&table.to_lowercase())
        .is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
}

/// Returns the definition that the path of a data file selects, among the nearest definitions.
fn match_path<'d>(path: &Path, input: &'d InputFiles) -> Option<&'d Definition> {
    let InputFiles { data, definitions, .. } = input;
    let under = |dir| definitions.iter().filter(move |definition| definition.path.starts_with(dir));
    let dir = path.ancestors().find(|dir| under(*dir).next().is_some())?;
    let by_name = path.ancestors().take_while(|part| *part != dir).find_map(|part| {
        let matches = under(dir).filter(|definition| is_named_after(part, definition.name()));
        matches.max_by_key(|definition| {
            (definition.name().len(), part.to_string_lossy().contains(definition.name()))
        })
    });
    // If seed files are named after their tables, another name indicates a missing definition.
    let has_named_file = |definition: &Definition| {
        data.iter().any(|file| {
            file.path.parent() == path.parent() && is_named_after(&file.path, definition.name())
        })
    };
    by_name.or_else(|| {
        under(dir)
            .find(|definition| definition.path.parent() == Some(dir) && under(dir).count() == 1)
            .filter(|definition| !has_named_file(definition))
    })
}

/// Returns the names of the tables that a data file has items for.
fn tables_of(file: &DataFile, input: &InputFiles) -> Result<Vec<String>, CliError> {
    let is_defined =
        |name: &String| input.definitions.iter().any(|definition| definition.name() == name);
    let reject = |reason: &str| Err(usage_error(format_args!("{}: {reason}", file.path.display())));
    let mut tables = Vec::from_iter(read::batch_tables(&file.path, ReadOptions::default())?);
    if let Some(table) = tables.iter().find(|table| !is_defined(table)) {
        return reject(&format!(
            "the table {table} has no definition; add its CreateTable request"
        ));
    }
    if tables.is_empty() {
        let exported_table =
            file.manifest.as_ref().and_then(|entry| entry.table.clone()).filter(is_defined);
        tables.extend(
            exported_table.or_else(|| Some(match_path(&file.path, input)?.name().to_owned())),
        );
    }
    if tables.is_empty() {
        // No item has an empty key name, so this reports a file in an unsupported format.
        let options = ReadOptions { partition_key: Some(""), ..ReadOptions::default() };
        read::read_while(&file.path, options, |_| false)?;
        return reject(
            "no table definition matches this file; add a CreateTable request or \
             describe-table output, and name the file after its table",
        );
    }
    Ok(tables)
}

/// Finds the tables that are defined under `dir`, and assigns every data file to them.
pub fn discover(dir: &Path) -> Result<Vec<SeedTable>, CliError> {
    let input = InputFiles::discover(dir, None)?;
    let (data, definitions) = (&input.data, &input.definitions);
    for (index, definition) in definitions.iter().enumerate() {
        definition.schema()?;
        if let Some(other) =
            definitions[..index].iter().find(|other| other.name() == definition.name())
        {
            return Err(usage_error(format_args!(
                "both {} and {} define the table {}; remove one of them",
                other.path.display(),
                definition.path.display(),
                definition.name()
            )));
        }
    }
    let assignments =
        data.iter().map(|file| tables_of(file, &input)).collect::<Result<Vec<_>, _>>()?;
    if definitions.is_empty() {
        return Err(usage_error(format_args!(
            "{} has no table definitions; add an export or a CreateTable request as JSON",
            dir.display()
        )));
    }
    let with_files = |definition: Definition| {
        let files = data
            .iter()
            .zip(&assignments)
            .filter(|(_, tables)| tables.iter().any(|table| table == definition.name()));
        let files = Vec::from_iter(files.map(|(file, _)| file.clone()));
        check_single_export(&files).map(|()| SeedTable { definition, files })
    };
    input.definitions.into_iter().map(with_files).collect()
}

/// Creates and fills the tables that do not exist. Checkpoints are kept in the node's `data_dir`,
/// because the seed directory may be read-only.
pub async fn load(
    client: &Client,
    tables: Vec<SeedTable>,
    data_dir: &Path,
    allows_loss: bool,
) -> Result<(), CliError> {
    let mut loads = Vec::new();
    for SeedTable { definition, files } in tables {
        let table = definition.name();
        let checkpoint = Checkpoint {
            path: data_dir.join(format!("{table:.200}.import")),
            task: task_digest(table, &files),
        };
        let table_exists = find_table(client, table).await?.is_some();
        if table_exists && !checkpoint.path.exists() {
            continue;
        }
        let mut progress = Progress::resume(&checkpoint, table_exists);
        progress.creates_table = true;
        let target =
            Target::DynamoDb(DynamoDbTarget { schema: definition.schema()?, is_new: true });
        let mut source = Source::new(
            table,
            target,
            files,
            ParseArgs { infer_types: true, ..ParseArgs::default() },
        );
        (source.allows_loss, source.shares_batches) = (allows_loss, true);
        let load =
            Load { source, definition: Some(definition), table_exists, checkpoint, progress };
        loads.push(load.validate(ProgressBar::hidden()).await?);
    }
    for (load, mut summary) in loads {
        print_warnings(&load.source.table, &summary.warnings);
        load.write(client, &mut summary, ProgressBar::hidden()).await?;
    }
    Ok(())
}
