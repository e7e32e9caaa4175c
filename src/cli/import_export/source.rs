//! Turns the files of one table into a sequence of writes, and validates that sequence.
//!
//! Guarantees: unchanged files always give the same sequence, so a checkpoint is a position in it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};

use clap::Args;
use indicatif::ProgressBar;
use kinfold_attributes::{Attributes, Value};

use super::diagnostics::Diagnostics;
use super::files::DataFile;
use super::plain_json::{quote_json_string, to_text};
use super::pointer::Pointer;
use super::read::{self, ReadOptions, Record};
use super::rules::Rules;
use super::target::{PreparedItem, Target};
use super::{FileFormat, csv_cells, plain_json, usage_error};
use crate::cli::error::CliError;

/// Maximum number of key hashes that are kept to find duplicates. They take 75 MB.
const MAX_TRACKED_KEYS: usize = 7_000_000;

/// The flags that control how files are parsed.
#[derive(Args, Clone, Default, Debug)]
pub struct ParseArgs {
    /// Input format [default: inferred from file names and contents]
    #[arg(long, value_enum)]
    pub format: Option<FileFormat>,
    /// JSON Pointer to the array of records in each JSON document, such as /rows
    #[arg(long, value_name = "POINTER", value_parser = Pointer::parse)]
    pub records: Option<Pointer>,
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
    /// Whether losses are only warnings.
    pub allows_loss: bool,
    /// Whether other sources import the batch-write requests for other tables.
    pub shares_batches: bool,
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

/// The value that a CSV cell spells.
enum Inferred {
    Attribute(Value),
    /// JSON that only a native table can store, such as `1e-200`.
    Json(String),
}

impl Inferred {
    fn is_number(&self) -> bool {
        match self {
            Inferred::Attribute(value) => matches!(value, Value::Number(_)),
            Inferred::Json(json) => !json.starts_with(['[', '{']),
        }
    }

    fn is_boolean(&self) -> bool {
        matches!(self, Inferred::Attribute(Value::Boolean(_)))
    }
}

/// Returns a row as a record, with the JSON in `json_cells` in place of those attributes.
fn to_record(row: Attributes, json_cells: &BTreeMap<String, String>) -> Record {
    if json_cells.is_empty() {
        return Record::Attributes(row);
    }
    let members = row.iter().map(|(name, value)| {
        let json = json_cells.get(name).cloned().unwrap_or_else(|| match value {
            Value::String(_) | Value::Binary(_) => quote_json_string(&to_text(value)),
            _ => to_text(value),
        });
        format!("{}:{json}", quote_json_string(name))
    });
    Record::Json(format!("{{{}}}", Vec::from_iter(members).join(",")))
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
            allows_loss: false,
            shares_batches: false,
            args,
            batch_table,
            text_columns: BTreeSet::new(),
            ambiguous_columns: BTreeSet::new(),
        }
    }

    fn read_options(&self) -> ReadOptions<'_> {
        ReadOptions {
            format: self.args.format,
            partition_key: Some(self.target.partition_key()),
            records: self.args.records.as_ref(),
            unescape_formulas: self.args.unescape_formulas,
        }
    }

    /// Returns the value that a cell spells, or `None` if it is ordinary text.
    fn infer(&self, text: &str) -> Option<Inferred> {
        csv_cells::infer(text).map(Inferred::Attribute).or_else(|| {
            let is_native = matches!(self.target, Target::Native(_));
            (is_native && csv_cells::is_json(text))
                .then(|| Inferred::Json(plain_json::minify(text)))
        })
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
                    let text_cells = cells(&row).filter(|(_, text)| self.infer(text).is_none());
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
    fn infer_types(&self, mut row: Attributes, diagnostics: &mut Diagnostics) -> Record {
        let mut json_cells = BTreeMap::new();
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
                    self.infer(text)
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
                Some(it) if it.is_number() && self.ambiguous_columns.contains(name) => diagnostics.warn(
                    "numbers are imported as strings in columns with cells like 1.200, because the \
                     input may use decimal commas; write them like 1200 or 1.2", name),
                Some(it) if is_text_column && (it.is_number() || it.is_boolean()) => diagnostics.warn(
                    "numbers and booleans are imported as strings in columns that also contain text", name),
                Some(inferred) => {
                    if is_text_column {
                        diagnostics.warn(
                            "nulls, lists, maps and sets are converted in columns that also contain text",
                            name,
                        );
                    }
                    match inferred {
                        Inferred::Attribute(attribute) => *value = attribute,
                        Inferred::Json(json) => json_cells.extend([(name.clone(), json)]),
                    }
                }
            }
        }
        to_record(row, &json_cells)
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
                        if !self.shares_batches {
                            diagnostics.record_loss("requests for other tables are skipped", table);
                        }
                        return Ok(());
                    }
                    if entry.is_untyped {
                        entry.record =
                            self.infer_types(entry.record.into_attributes()?, diagnostics);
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

    /// Reads all files. Fails at the first item that cannot be imported, or at the end if there are
    /// losses.
    pub fn validate(&mut self, bar: &ProgressBar) -> Result<Summary, CliError> {
        self.analyze()?;
        let (mut summary, mut diagnostics) = (Summary::default(), Diagnostics::default());
        let (hasher, mut key_hashes) = (RandomState::new(), HashSet::new());
        let allows_duplicates = self.target.has_operations();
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
                diagnostics.record_loss(
                    "duplicate key: the later item replaces the earlier one",
                    &item.name(),
                );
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
                diagnostics.record_loss(
                    "cells like 1.200 are read as 1.2 in columns that are declared as numbers, \
                     although the input may use decimal commas; write thousands like 1200",
                    &name,
                );
            }
        }
        if diagnostics.has_last_scan_page == Some(false) {
            diagnostics.record_loss(
                "the scan output is incomplete: every page has a LastEvaluatedKey or NextToken",
                "",
            );
        }
        if let Some(losses) = diagnostics.losses().filter(|_| !self.allows_loss) {
            return Err(usage_error(format_args!(
                "nothing was imported, because data would be dropped or changed: {losses}. Correct \
                 the input, or proceed with --allow-loss"
            )));
        }
        Ok(Summary { warnings: diagnostics.into_warnings(), ..summary })
    }
}
