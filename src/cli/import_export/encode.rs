//! Formats the items of an export as CSV, plain JSON or DynamoDB JSON.

use std::collections::{BTreeMap, BTreeSet};

use csv::QuoteStyle;
use kinfold_attributes::json;
use serde::{Deserialize, Serialize};

use super::diagnostics::Diagnostics;
use super::read::Record;
use super::{FileFormat, csv_cells, plain_json};

const RESTART_ADVICE: &str = "remove the file and restart the export";

/// A record of an export.
pub struct ExportedItem {
    /// The item's key, for errors.
    pub name: String,
    pub record: Record,
}

/// Returns the error about the item with the key `name`.
pub fn item_error(name: &str, reason: impl std::fmt::Display) -> String {
    format!("cannot export the item {name}: {reason}")
}

/// The columns and the quoting of a CSV export, which depend on all items.
#[derive(Default, Serialize, Deserialize)]
pub struct CsvLayout {
    columns: BTreeSet<String>,
    /// Whether all cells are quoted, which marks the file as having escaped formulas.
    is_quoted: bool,
}

/// The content of a CSV cell.
enum Cell {
    Text(String),
    Number(String),
    /// The JSON of a boolean, null, array or object.
    Json(String),
}

/// Returns the cells of a record by column. Numbers are copied as they are written.
fn cells(record: Record) -> Result<BTreeMap<String, Cell>, serde_json::Error> {
    let json = record.into_json();
    let cells = plain_json::parse_members(&json)?.into_iter().map(|(name, value)| {
        let cell = match value.get().as_bytes()[0] {
            b'"' => Cell::Text(serde_json::from_str(value.get())?),
            b'-' | b'0'..=b'9' => Cell::Number(value.get().to_owned()),
            _ => Cell::Json(plain_json::minify(value.get())),
        };
        Ok((name, cell))
    });
    cells.collect()
}

impl CsvLayout {
    /// Extends the layout to fit an item.
    pub fn add(&mut self, ExportedItem { name, record }: ExportedItem) -> Result<(), String> {
        for (column, cell) in cells(record).map_err(|error| item_error(&name, error))? {
            // These characters could make the header look quoted, or like a preamble.
            self.is_quoted |= csv_cells::needs_quoted_file(&column)
                || column.contains([',', '"', '=', '#'])
                || matches!(cell, Cell::Text(text) | Cell::Json(text) if csv_cells::needs_quoted_file(&text));
            self.columns.insert(column);
        }
        Ok(())
    }

    /// Returns the header row, or nothing if the table is empty.
    pub fn header(&self, diagnostics: &mut Diagnostics) -> Result<Vec<u8>, String> {
        if self.columns.is_empty() {
            return Ok(Vec::new());
        }
        let names = self.columns.iter().map(|name| (name.clone(), Cell::Text(name.clone())));
        self.encode_row(names.collect(), diagnostics)
    }

    fn encode_row(
        &self,
        mut cells: BTreeMap<String, Cell>,
        diagnostics: &mut Diagnostics,
    ) -> Result<Vec<u8>, String> {
        let row = self.columns.iter().map(|column| match cells.remove(column) {
            Some(cell) => self.encode_cell(column, cell, diagnostics),
            None => Ok(String::new()),
        });
        let row = row.collect::<Result<Vec<_>, _>>()?;
        if let Some(name) = cells.keys().next() {
            return Err(format!(
                "the attribute {name:?} was added during the export and has no column; {RESTART_ADVICE}"
            ));
        }
        let quote_style = if self.is_quoted { QuoteStyle::Always } else { QuoteStyle::Necessary };
        let mut writer = csv::WriterBuilder::new().quote_style(quote_style).from_writer(Vec::new());
        writer.write_record(row).map_err(|error| error.to_string())?;
        writer.into_inner().map_err(|error| error.to_string())
    }

    /// Returns the text of a cell, such that a spreadsheet does not run it.
    fn encode_cell(
        &self,
        column: &str,
        cell: Cell,
        diagnostics: &mut Diagnostics,
    ) -> Result<String, String> {
        match cell {
            Cell::Number(json) | Cell::Json(json) => {
                diagnostics.warn(
                    "CSV has no types: an import without --infer-types reads strings",
                    column,
                );
                Ok(json)
            }
            Cell::Text(text) if text.is_empty() => {
                diagnostics.warn("empty values become empty cells, which an import omits", column);
                Ok(text)
            }
            Cell::Text(text) if !csv_cells::needs_escape(&text) => Ok(text),
            Cell::Text(_) if !self.is_quoted => Err(format!(
                "a formula was written to {column:?} during the export and cannot be escaped; \
                 {RESTART_ADVICE}"
            )),
            Cell::Text(text) => {
                diagnostics.warn(
                    "text that a spreadsheet would run as a formula gets a leading apostrophe, \
                     which `kinfold import` removes",
                    column,
                );
                Ok(format!("'{text}"))
            }
        }
    }
}

/// Returns an item's line or row in `format`. Only CSV uses `layout`.
pub fn encode(
    ExportedItem { name, record }: ExportedItem,
    format: FileFormat,
    layout: &CsvLayout,
    diagnostics: &mut Diagnostics,
) -> Result<Vec<u8>, String> {
    if let (Record::Attributes(item), FileFormat::Ndjson | FileFormat::Csv) = (&record, format) {
        plain_json::warn_about_lost_types(item, diagnostics);
    }
    let bytes = match format {
        FileFormat::Dynamodb => record
            .into_attributes()
            .map(|item| format!("{{\"Item\":{}}}\n", json::serialize_item(&item)).into_bytes()),
        FileFormat::Ndjson => Ok((record.into_json() + "\n").into_bytes()),
        FileFormat::Csv => cells(record)
            .map_err(|error| error.to_string())
            .and_then(|cells| layout.encode_row(cells, diagnostics)),
    };
    bytes.map_err(|reason| item_error(&name, reason))
}
