//! Turns the files of one table into a sequence of writes, and validates that sequence.
//!
//! Guarantees: unchanged files always give the same sequence, so a checkpoint is a position in it.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};

use clap::Args;
use indicatif::ProgressBar;
use kinfold_attributes::{Attributes, Value};

use super::diagnostics::Diagnostics;
use super::files::DataFile;
use super::read::{self, ReadOptions, Record};
use super::rules::Rules;
use super::target::{NativeTarget, PreparedItem, Target};
use super::{FileFormat, csv_cells, plain_json, usage_error};
use crate::cli::error::CliError;

/// Maximum number of key hashes that are kept to find duplicates. They take 75 MB.
const MAX_TRACKED_KEYS: usize = 7_000_000;
/// The warning about batch-write requests that do not belong to the table.
pub const OTHER_TABLES_WARNING: &str = "requests for other tables are skipped";

/// The flags that control how files are parsed.
#[derive(Args, Clone, Copy, Default, Debug)]
pub struct ParseArgs {
    /// Input format [default: inferred from file names and contents]
    #[arg(long, value_enum)]
    pub format: Option<FileFormat>,
    /// Convert CSV cells to numbers, booleans, nulls, lists, maps and sets
    #[arg(long)]
    pub infer_types: bool,
    /// Remove the apostrophe from CSV cells like '=1+1, even if the header is not quoted
    #[arg(long)]
    pub unescape_formulas: bool,
}

/// The files to import into one table.
pub struct Source {
    pub table: String,
    pub target: Target,
    pub files: Vec<DataFile>,
    /// The rules of the table.
    pub rules: Rules,
    args: ParseArgs,
    /// The table whose batch-write requests are imported.
    batch_table: String,
    /// The CSV columns in which some cell is ordinary text.
    text_columns: BTreeSet<String>,
    /// The CSV columns in which a point may separate thousands.
    ambiguous_columns: BTreeSet<String>,
}

/// The result of validating a source.
#[derive(Default)]
pub struct Summary {
    pub items: u64,
    /// How many of the items repeat an earlier key.
    pub duplicates: u64,
    /// How many of the items are skipped because they have expired.
    pub expired: u64,
    /// Whether the global indexes must be added after the items.
    pub defers_indexes: bool,
    pub warnings: Vec<String>,
}

/// Iterates over the column names and cells of a CSV row.
fn cells(row: &Attributes) -> impl Iterator<Item = (&String, &str)> {
    row.iter().filter_map(|(name, value)| match value {
        Value::String(text) => Some((name, text.as_str())),
        _ => None,
    })
}

impl Source {
    /// Creates a source. Call [`Self::validate`] before reading its items.
    pub fn new(table: &str, target: Target, files: Vec<DataFile>, args: ParseArgs) -> Self {
        let (table, batch_table) = (table.to_owned(), table.to_owned());
        Source {
            table,
            target,
            files,
            rules: Rules::default(),
            args,
            batch_table,
            text_columns: BTreeSet::new(),
            ambiguous_columns: BTreeSet::new(),
        }
    }

    fn read_options(&self) -> ReadOptions<'_> {
        let ParseArgs { format, unescape_formulas, .. } = self.args;
        ReadOptions { format, unescape_formulas, partition_key: Some(self.target.partition_key()) }
    }

    /// Determines the properties that depend on all files: `batch_table`, `text_columns` and
    /// `ambiguous_columns`.
    fn analyze(&mut self) -> Result<(), CliError> {
        let (mut tables, mut text_columns) = (BTreeSet::new(), BTreeSet::new());
        let (options, mut diagnostics) = (self.read_options(), Diagnostics::default());
        for DataFile { path, .. } in &self.files {
            if !options.is_csv(path) {
                tables.extend(read::batch_tables(path, options)?);
            } else if self.args.infer_types {
                read::read_file(path, options, &mut diagnostics, &mut |entry, _| {
                    let row = entry.record.into_attributes()?;
                    plain_json::check_element_count(cells(&row).map(|(_, text)| text))?;
                    let text_cells =
                        cells(&row).filter(|(_, text)| csv_cells::infer(text).is_none());
                    text_columns.extend(text_cells.map(|(name, _)| name.clone()));
                    Ok(())
                })?;
            }
        }
        self.text_columns = text_columns;
        let ambiguous_columns = diagnostics.number_formats.ambiguous_columns();
        self.ambiguous_columns = ambiguous_columns.into_keys().collect();
        match &*Vec::from_iter(tables) {
            [table] => self.batch_table.clone_from(table),
            tables if tables.is_empty() || tables.contains(&self.table) => {}
            tables => {
                return Err(usage_error(format_args!(
                    "the batch-write requests are for the tables {}; import into one of them",
                    tables.join(", ")
                )));
            }
        }
        Ok(())
    }

    /// Converts the cells of a CSV row to the types that they spell, or warns that they stay strings.
    fn infer_types(&self, row: &mut Attributes, diagnostics: &mut Diagnostics) {
        for (name, value) in row.iter_mut().filter(|(name, _)| !self.target.is_key(name)) {
            let inferred = match value {
                Value::String(text) if csv_cells::is_localized_number(text) => {
                    diagnostics.warn(
                        "numbers with commas are imported as strings; write them like 1234.5",
                        name,
                    );
                    None
                }
                Value::String(text) if plain_json::check_element_count([text.as_str()]).is_ok() => {
                    csv_cells::infer(text)
                }
                _ => None,
            };
            let is_text_column = self.text_columns.contains(name)
                && self.target.ttl_attribute() != Some(name.as_str());
            match inferred {
                None => {}
                Some(_) if !self.args.infer_types => diagnostics.warn(
                    "cells that look like numbers, booleans, nulls, lists, maps or sets are \
                     imported as strings; --infer-types converts them", name),
                Some(Value::Number(_)) if self.ambiguous_columns.contains(name) => diagnostics.warn(
                    "numbers are imported as strings in columns with cells like 1.200, because the \
                     input may use decimal commas; write them like 1200 or 1.2", name),
                Some(Value::Number(_) | Value::Boolean(_)) if is_text_column => diagnostics.warn(
                    "numbers and booleans are imported as strings in columns that also contain text", name),
                Some(inferred) => {
                    if is_text_column {
                        diagnostics.warn(
                            "nulls, lists, maps and sets are converted in columns that also contain text",
                            name,
                        );
                    }
                    *value = inferred;
                }
            }
        }
    }

    /// Passes each item to `sink`, and checks each file against its manifest.
    pub fn for_each_item(
        &self,
        diagnostics: &mut Diagnostics,
        mut sink: impl FnMut(PreparedItem, &mut Diagnostics) -> Result<(), String>,
    ) -> Result<(), CliError> {
        for DataFile { path, manifest } in &self.files {
            let mut count = 0;
            read::read_file(
                path,
                self.read_options(),
                diagnostics,
                &mut |mut entry, diagnostics| {
                    count += 1;
                    if let Some(table) = entry.table.filter(|table| *table != self.batch_table) {
                        diagnostics.warn(OTHER_TABLES_WARNING, table);
                        return Ok(());
                    }
                    if let (true, Record::Attributes(row)) = (entry.is_untyped, &mut entry.record) {
                        self.infer_types(row, diagnostics);
                    }
                    sink(self.target.prepare(entry, diagnostics)?, diagnostics)
                },
            )?;
            match manifest {
                Some(manifest) => manifest.verify(path, count)?,
                None if count == 0 => diagnostics.warn(
                    "a file has no items",
                    &path.file_name().unwrap_or_default().to_string_lossy(),
                ),
                None => {}
            }
        }
        Ok(())
    }

    /// Reads all files, and fails at the first item that cannot be imported.
    pub fn validate(&mut self, bar: &ProgressBar) -> Result<Summary, CliError> {
        self.analyze()?;
        let (mut summary, mut diagnostics) = (Summary::default(), Diagnostics::default());
        let (hasher, mut key_hashes) = (RandomState::new(), HashSet::new());
        let allows_duplicates =
            matches!(self.target, Target::Native(NativeTarget { is_operations: true, .. }));
        self.for_each_item(&mut diagnostics, |item, diagnostics| {
            bar.inc(1);
            if let Some(schema) = &self.rules.json_schema
                && let Some(value) = self.target.plain_value(&item).filter(|_| !item.is_expired())
                && let Err(reason) = schema.check(&value)
            {
                return Err(format!(
                    "the item {} is invalid, so nothing was imported: {reason}",
                    item.name()
                ));
            }
            summary.items += 1;
            summary.expired += u64::from(item.is_expired());
            summary.defers_indexes |= item.violates_index;
            let hash = hasher.hash_one(&item.key);
            if key_hashes.contains(&hash) {
                summary.duplicates += 1;
                let message = match self.target {
                    Target::DynamoDb(_) => "duplicate key: the later item replaces the earlier one",
                    Target::Native(_) => {
                        "duplicate key: the later item replaces the earlier one, or becomes its \
                         sibling in an eventual table"
                    }
                };
                diagnostics.warn(message, &String::from_utf8_lossy(&item.key.join(&b'/')));
            } else if key_hashes.len() == MAX_TRACKED_KEYS {
                diagnostics.warn(
                    "too many keys to track: duplicates among the last items are not reported",
                    "",
                );
            } else if !allows_duplicates {
                key_hashes.insert(hash);
            }
            Ok(())
        })?;
        for (name, is_declared_number) in diagnostics.number_formats.ambiguous_columns() {
            if is_declared_number || self.target.is_number_key(&name) {
                diagnostics.warn(
                    "cells like 1.200 are read as 1.2 in columns that are declared as numbers, \
                     although the input may use decimal commas; write thousands like 1200",
                    &name,
                );
            }
        }
        if diagnostics.has_last_scan_page == Some(false) {
            diagnostics.warn(
                "the scan output is incomplete: every page has a LastEvaluatedKey or NextToken",
                "",
            );
        }
        Ok(Summary { warnings: diagnostics.into_warnings(), ..summary })
    }
}
