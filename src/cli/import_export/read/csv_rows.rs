//! Reads CSV with commas, semicolons, tabs or pipes. As on AWS, empty cells are omitted.
//!
//! The `csv` crate cannot be used here: it accepts unclosed quotes, has no limit on the size of a
//! row, and does not report which cells were quoted.

use std::collections::BTreeSet;

use kinfold_attributes::{Attributes, Value};

use super::encoding::{Input, NOT_UTF8, UTF8_BOM};
use super::{Entry, MAX_RECORD_BYTES, ReadOptions, Record, Sink};
use crate::cli::import_export::diagnostics::Diagnostics;
use crate::cli::import_export::{csv_cells, plain_json};

/// Maximum number of cells in a row. It bounds the memory for a row that has only delimiters.
const MAX_COLUMNS: usize = 100_000;
/// The supported delimiters. If they are equally frequent in the header, the later one is used.
const DELIMITERS: [char; 4] = ['|', '\t', ';', ','];
const QUOTE_ADVICE: &str = "close the quote, and write each quote inside a quoted cell as \"\"";

struct Cell {
    text: String,
    is_quoted: bool,
}

/// Appends the next line and its line break to `row`. Returns false at the end of the file.
fn read_line(input: &mut Input<'_>, row: &mut String) -> Result<bool, String> {
    let mut line = Vec::new();
    input.consume_while(|byte| {
        let is_accepted = byte != b'\n' && byte != b'\r' && line.len() <= MAX_RECORD_BYTES;
        if is_accepted {
            line.push(byte);
        }
        is_accepted
    })?;
    if row.len() + line.len() > MAX_RECORD_BYTES {
        return Err(format!(
            "the row is larger than {} MiB; check for an unclosed quote",
            MAX_RECORD_BYTES >> 20
        ));
    }
    for byte in *b"\r\n" {
        line.extend(input.consume(byte)?.then_some(byte));
    }
    input.line += u64::from(line.ends_with(b"\r"));
    row.push_str(str::from_utf8(&line).map_err(|_| NOT_UTF8)?);
    Ok(!line.is_empty())
}

/// Splits the input into rows of cells.
#[derive(Default)]
struct RowParser {
    /// `None` until it is detected in the header.
    delimiter: Option<char>,
    /// Whether the header has a space after each delimiter, which is then skipped in all rows.
    skips_space: bool,
    /// Whether every cell of the header is quoted. `None` until the header is read.
    has_quoted_header: Option<bool>,
}

impl RowParser {
    /// Returns the next row that is not blank, or `None` at the end of the file.
    fn next_row(
        &mut self,
        input: &mut Input<'_>,
        diagnostics: &mut Diagnostics,
    ) -> Result<Option<Vec<Cell>>, String> {
        loop {
            diagnostics.line = input.line;
            let mut row = String::new();
            if !read_line(input, &mut row)? {
                return Ok(None);
            }
            // Concatenated files have a byte order mark before each header.
            if row.as_bytes().starts_with(UTF8_BOM) {
                row.remove(0);
            }
            // Skip the preambles of Excel and Windows PowerShell.
            let is_preamble = row.starts_with("#TYPE ") || row.starts_with("sep=");
            if self.delimiter.is_none() && (is_preamble || row.trim().is_empty()) {
                self.delimiter = row.strip_prefix("sep=").and_then(|rest| rest.chars().next());
                continue;
            }
            let delimiter = self.delimiter.unwrap_or_else(|| self.detect_dialect(&row));
            let cells = self.split(input, &mut row, delimiter)?;
            let is_blank = |cell: &Cell| {
                cell.text.is_empty() || !cell.is_quoted && cell.text.trim().is_empty()
            };
            if !cells.iter().all(is_blank) {
                self.delimiter = Some(delimiter);
                self.has_quoted_header
                    .get_or_insert_with(|| cells.iter().all(|cell| cell.is_quoted));
                if self.may_hide_rows(&row, &cells, delimiter) {
                    diagnostics.record_loss(
                        "lines that look like rows are read as one quoted cell; if its quotes are \
                         text, double them and quote their cells",
                        "",
                    );
                }
                return Ok(Some(cells));
            }
        }
    }

    /// Returns whether the quotes of a cell with several lines could be stray ones in different rows.
    fn may_hide_rows(&self, row: &str, cells: &[Cell], delimiter: char) -> bool {
        let mut multiline_cells = cells.iter().filter(|cell| cell.text.contains(['\r', '\n']));
        // Tab-separated files often have no quoting at all, and their text rarely has a tab.
        if delimiter == '\t' {
            return multiline_cells.any(|cell| cell.text.contains('\t'));
        }
        let mut lines = row.split(['\r', '\n']).filter(|line| !line.is_empty());
        multiline_cells.next().is_some()
            && self.has_quoted_header == Some(false)
            && lines.all(|line| line.split(delimiter).count() == cells.len())
    }

    /// Returns the most frequent delimiter outside quotes, and records whether spaces follow it.
    fn detect_dialect(&mut self, header: &str) -> char {
        let count = |pattern: String| -> usize {
            header.split('"').step_by(2).map(|text| text.matches(&pattern).count()).sum()
        };
        let delimiter = DELIMITERS
            .into_iter()
            .max_by_key(|candidate| count(candidate.to_string()))
            .unwrap_or(',');
        self.skips_space = count(format!("{delimiter} ")) == count(delimiter.to_string()).max(1);
        delimiter
    }

    /// Splits a row into cells. `row` is its first line; a quoted cell may continue in `input`.
    fn split(
        &self,
        input: &mut Input<'_>,
        row: &mut String,
        delimiter: char,
    ) -> Result<Vec<Cell>, String> {
        let (mut cells, mut position) = (Vec::new(), 0);
        for column in 1..=MAX_COLUMNS {
            position += usize::from(self.skips_space && row[position..].starts_with(' '));
            let mut quoted_text = None;
            if row[position..].starts_with('"') {
                let end = find_closing_quote(input, row, position + 1)?.ok_or_else(|| {
                    format!("column {column} has an unclosed quote; {QUOTE_ADVICE}")
                })?;
                quoted_text = Some(row[position + 1..end].replace("\"\"", "\""));
                position = end + 1;
            }
            let rest = row[position..].split([delimiter, '\r', '\n']).next().unwrap_or_default();
            let is_quoted = quoted_text.is_some();
            if is_quoted && !rest.trim().is_empty() {
                return Err(format!(
                    "column {column} has an unclosed quote, or text after its closing quote; {QUOTE_ADVICE}"
                ));
            }
            cells.push(Cell { text: quoted_text.unwrap_or_else(|| rest.to_owned()), is_quoted });
            position += rest.len();
            if !row[position..].starts_with(delimiter) {
                return Ok(cells);
            }
            position += delimiter.len_utf8();
        }
        Err(format!("the row has more than {MAX_COLUMNS} columns"))
    }
}

/// Returns the position of the next quote that is not doubled, appending lines to `row` as needed.
/// Returns `None` if the file ends first.
fn find_closing_quote(
    input: &mut Input<'_>,
    row: &mut String,
    mut position: usize,
) -> Result<Option<usize>, String> {
    loop {
        match row[position..].find('"').map(|offset| position + offset) {
            Some(quote) if row[quote + 1..].starts_with('"') => position = quote + 2,
            Some(quote) => return Ok(Some(quote)),
            None => {
                position = row.len();
                if !read_line(input, row)? {
                    return Ok(None);
                }
            }
        }
    }
}

/// The meaning of a file's columns.
struct Columns {
    names: Vec<String>,
    /// The types of a header like `"id (S)","total (N)"`, as older AWS consoles write it.
    types: Option<Vec<&'static str>>,
    unescapes_formulas: bool,
}

/// Splits a column's name like `total (N)` into the name and the type.
fn split_type<'n>(name: &'n str, options: ReadOptions<'_>) -> Option<(&'n str, &'static str)> {
    let name = name.strip_suffix(')').filter(|_| Some(name) != options.partition_key)?;
    let (name, suffix) = name.rsplit_once(" (")?;
    Some((name, Value::TYPE_NAMES.into_iter().find(|type_name| *type_name == suffix)?))
}

impl Columns {
    fn from_header(header: &[Cell], options: ReadOptions<'_>) -> Result<Self, String> {
        let is_quoted = header.iter().all(|cell| cell.is_quoted);
        let unescapes_formulas = is_quoted || options.unescape_formulas;
        let mut names = Vec::from_iter(header.iter().map(|cell| {
            let name = if is_quoted { cell.text.as_str() } else { cell.text.trim() };
            csv_cells::unescape(name).filter(|_| unescapes_formulas).unwrap_or(name)
        }));
        let typed_names = names.iter().map(|name| split_type(name, options));
        let typed_names: Option<(Vec<_>, Vec<_>)> = typed_names.collect();
        let mut types = None;
        if let Some((bare_names, type_names)) = typed_names {
            (names, types) = (bare_names, Some(type_names));
        }
        let mut seen_names = BTreeSet::new();
        if let Some(name) = names.iter().find(|name| !name.is_empty() && !seen_names.insert(**name))
        {
            return Err(format!("duplicate column name {name:?}; rename one of the columns"));
        }
        Ok(Columns {
            names: names.into_iter().map(str::to_owned).collect(),
            types,
            unescapes_formulas,
        })
    }

    fn to_item(&self, row: &[Cell], diagnostics: &mut Diagnostics) -> Result<Attributes, String> {
        if self.names.get(row.len()).is_some_and(|name| !name.is_empty()) {
            diagnostics.record_loss(
                "a row has fewer cells than the header, so its last attributes are omitted",
                "",
            );
        }
        let mut item = Attributes::new();
        for (index, cell) in row.iter().enumerate().filter(|(_, cell)| !cell.text.is_empty()) {
            let name = self.names.get(index).filter(|name| !name.is_empty()).ok_or_else(|| {
                format!(
                    "column {} has no name; the first line must name all columns, and a cell that \
                         contains the delimiter must be quoted",
                    index + 1
                )
            })?;
            let unescaped_text = csv_cells::unescape(&cell.text);
            if unescaped_text.is_some() {
                let warning = if self.unescapes_formulas {
                    "the leading apostrophe is removed from cells that look like escaped formulas"
                } else {
                    "cells that look like escaped formulas keep their leading apostrophe; \
                     --unescape-formulas removes it"
                };
                diagnostics.warn(warning, name);
            }
            let text = unescaped_text.filter(|_| self.unescapes_formulas).unwrap_or(&cell.text);
            let type_name = self.types.as_ref().map_or("S", |types| types[index]);
            diagnostics.number_formats.observe(name, text, type_name == "N");
            let value = csv_cells::parse_as(type_name, text).ok_or_else(|| {
                format!("the column {name} has the type {type_name}, but contains {text}")
            })?;
            item.insert(name.clone(), value);
        }
        Ok(item)
    }
}

/// Passes each row after the header to `sink`.
pub fn read(
    input: &mut Input<'_>,
    options: ReadOptions<'_>,
    diagnostics: &mut Diagnostics,
    sink: &mut Sink<'_>,
) -> Result<(), String> {
    if options.records.is_some() {
        return Err("--records selects an array in JSON, but this file is read as CSV".to_owned());
    }
    let mut parser = RowParser::default();
    let Some(header) = parser.next_row(input, diagnostics)? else {
        return Ok(());
    };
    let columns = Columns::from_header(&header, options)?;
    let untyped_names = columns.names.iter().filter(|_| columns.types.is_none());
    for name in untyped_names.filter(|name| split_type(name, options).is_some()) {
        diagnostics
            .warn("a type stays part of its column's name, unless every column has one", name);
    }
    diagnostics.number_formats.has_semicolons |= parser.delimiter == Some(';');
    let header_texts =
        BTreeSet::from_iter(header.iter().map(|cell| &cell.text).filter(|text| !text.is_empty()));
    while let Some(row) = parser.next_row(input, diagnostics)? {
        if row[0].text == header[0].text
            && row[1..].iter().any(|cell| header_texts.contains(&cell.text))
        {
            if row.iter().map(|cell| &cell.text).eq(header.iter().map(|cell| &cell.text)) {
                diagnostics.record_loss("a row that repeats the header is skipped", "");
                continue;
            }
            diagnostics.record_loss(
                "a row that looks like a different header is imported as an item; keep \
                 files with different columns separate",
                "",
            );
        }
        if columns.types.is_some() {
            plain_json::check_element_count(row.iter().map(|cell| cell.text.as_str()))?;
        }
        let record = Record::Attributes(columns.to_item(&row, diagnostics)?);
        sink(Entry { record, is_untyped: columns.types.is_none(), table: None }, diagnostics)?;
    }
    Ok(())
}
