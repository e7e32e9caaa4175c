//! Reads records from an import file.
//!
//! Guarantees: memory use is bounded, whatever the file's size or compression ratio. Errors name
//! the file and line.

mod csv_rows;
mod encoding;
mod json_documents;

use std::collections::BTreeSet;
use std::path::Path;

use kinfold_attributes::Attributes;

use super::diagnostics::Diagnostics;
use super::pointer::Pointer;
use super::{FileFormat, file_error, plain_json};
use crate::cli::error::CliError;

/// Maximum size of a CSV row or a JSON item. Fits the largest possible value in base64.
pub const MAX_RECORD_BYTES: usize = 24 << 20;

/// One imported or exported item.
pub enum Record {
    Attributes(Attributes),
    /// A plain JSON object, as unparsed text.
    Json(String),
}

impl Record {
    pub fn into_attributes(self) -> Result<Attributes, String> {
        match self {
            Record::Attributes(attributes) => Ok(attributes),
            Record::Json(json) => plain_json::parse_item(&json),
        }
    }

    pub fn into_json(self) -> String {
        match self {
            Record::Attributes(attributes) => plain_json::format_item(&attributes),
            Record::Json(json) => json,
        }
    }
}

/// A record, with what its file says about it.
pub struct Entry<'a> {
    pub record: Record,
    /// Whether the record is a CSV row, whose attributes are all strings.
    pub is_untyped: bool,
    /// The table that a batch-write request names.
    pub table: Option<&'a str>,
}

impl Entry<'_> {
    /// Returns whether the file states the DynamoDB type of each attribute.
    pub fn has_dynamodb_types(&self) -> bool {
        !self.is_untyped && matches!(self.record, Record::Attributes(_))
    }
}

/// Receives each entry of a file. An error stops the reader.
pub type Sink<'a> = dyn FnMut(Entry<'_>, &mut Diagnostics) -> Result<(), String> + 'a;

/// How to interpret a file.
#[derive(Clone, Copy, Default)]
pub struct ReadOptions<'a> {
    /// `None` detects CSV by the file extension, and the kind of JSON by its content.
    pub format: Option<FileFormat>,
    /// The name of the partition key, which distinguishes an item from a document that lists items.
    pub partition_key: Option<&'a str>,
    /// The array of records in each JSON document. `None` detects it.
    pub records: Option<&'a Pointer>,
    /// Whether to unescape formulas even if the CSV header is not quoted.
    pub unescape_formulas: bool,
}

impl ReadOptions<'_> {
    /// Returns whether the file is read as CSV.
    pub fn is_csv(&self, path: &Path) -> bool {
        self.format
            .map_or(["csv", "tsv"].contains(&&*extension(path)), |format| format == FileFormat::Csv)
    }
}

/// Returns a file's lowercase extension, ignoring a trailing `.gz`.
fn extension(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.trim_end_matches(".gz").rsplit('.').next().unwrap_or_default().to_owned()
}

/// Passes all entries of a file to `sink`.
pub fn read_file(
    path: &Path,
    options: ReadOptions<'_>,
    diagnostics: &mut Diagnostics,
    sink: &mut Sink<'_>,
) -> Result<(), CliError> {
    let file = std::fs::File::open(path).map_err(file_error(path))?;
    (diagnostics.path, diagnostics.line) = (path.to_owned(), 0);
    let result = encoding::decode(file).and_then(|mut text| {
        let mut input = encoding::Input { text: &mut *text, line: 1 };
        if options.is_csv(path) {
            csv_rows::read(&mut input, options, diagnostics, sink)
        } else {
            json_documents::read(&mut input, options, diagnostics, sink)
        }
    });
    result.map_err(|reason| diagnostics.error(&reason))?;
    diagnostics.line = 0;
    Ok(())
}

/// Passes the entries of a file to `wants_more` until it returns false. Discards warnings.
pub fn read_while(
    path: &Path,
    options: ReadOptions<'_>,
    mut wants_more: impl FnMut(Entry<'_>) -> bool,
) -> Result<(), CliError> {
    let mut is_stopped = false;
    let result = read_file(path, options, &mut Diagnostics::default(), &mut |entry, _| {
        is_stopped = !wants_more(entry);
        if is_stopped { Err(String::new()) } else { Ok(()) }
    });
    if is_stopped { Ok(()) } else { result }
}

/// Maximum number of table names that are collected from a file. It is Amazon's highest quota for
/// the tables of an account.
const MAX_BATCH_TABLES: usize = 10_000;

/// Returns the tables that a file of batch-write requests names. For any other file, reads only the
/// first item and returns an empty set.
pub fn batch_tables(path: &Path, options: ReadOptions<'_>) -> Result<BTreeSet<String>, CliError> {
    let mut tables = BTreeSet::new();
    read_while(path, options, |entry| {
        tables.extend(entry.table.map(str::to_owned));
        entry.table.is_some() && tables.len() < MAX_BATCH_TABLES
    })?;
    Ok(tables)
}
