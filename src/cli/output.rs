//! Prints command results as raw bytes, JSON or tables. Tables only have borders on a terminal.

use std::io::{IsTerminal, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Table, Width, presets};
use data_encoding::HEXLOWER;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use kinfold_base::logging;
use serde_json::Value;

use super::error::CliError;

/// Number of characters of a value shown in a table cell. Fits next to the other columns on a
/// typical terminal.
const PREVIEW_CHARS: usize = 48;

/// Minimum terminal width for wrapping table cells. Below it, overlong lines are more readable than
/// very narrow columns.
const MIN_TERMINAL_WIDTH: u16 = 20;

/// Words up to this many characters are never wrapped, so that names and addresses can be copied
/// from a table.
const MAX_UNBROKEN_WORD_CHARS: u16 = 24;
/// Padding per table column, in characters.
const COLUMN_PADDING: u16 = 2;

/// Returns the length of the longest word in a cell, in characters.
fn longest_word(cell: &str) -> u16 {
    let widths = cell.split_whitespace().map(|word| word.chars().count());
    u16::try_from(widths.max().unwrap_or_default()).unwrap_or(u16::MAX)
}

/// Writes results to stdout, depending on `--json` and on whether stdout is a terminal.
pub struct Output {
    pub json: bool,
    pub terminal: bool,
}

impl Output {
    pub fn new(json: bool) -> Self {
        Output { json, terminal: std::io::stdout().is_terminal() }
    }

    /// Prints raw bytes. On a terminal, adds a trailing newline if it is missing.
    pub fn bytes(&self, bytes: &[u8]) -> Result<(), CliError> {
        let mut out = std::io::stdout().lock();
        let skip_newline = !self.terminal || bytes.ends_with(b"\n");
        out.write_all(bytes)
            .and_then(|()| if skip_newline { Ok(()) } else { out.write_all(b"\n") })
            .and_then(|()| out.flush())
            .map_err(|source| CliError::Output { source })
    }

    /// Prints a line to stdout.
    pub fn line(&self, text: &str) -> Result<(), CliError> {
        let mut out = std::io::stdout().lock();
        writeln!(out, "{text}")
            .and_then(|()| out.flush())
            .map_err(|source| CliError::Output { source })
    }

    /// Prints an informational line, but only on a terminal and without `--json`.
    pub fn info(&self, text: &str) -> Result<(), CliError> {
        if self.terminal && !self.json {
            self.line(text)?;
        }
        Ok(())
    }

    /// Reports what a command changed. With `--json`, prints to stderr, so that stdout has only
    /// the JSON document.
    pub fn report(&self, text: &str) -> Result<(), CliError> {
        if self.json {
            logging::print_to_stderr(text);
            return Ok(());
        }
        self.line(text)
    }

    /// Prints a JSON document on a line of its own.
    pub fn json(&self, value: &Value) -> Result<(), CliError> {
        self.line(&value.to_string())
    }

    /// Returns a progress bar on stderr. It is hidden with `--json` or if stderr is not a terminal.
    pub fn progress_bar(&self, total: Option<u64>, template: &'static str) -> ProgressBar {
        let target =
            if self.json { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        ProgressBar::with_draw_target(total, target).with_style(style)
    }

    /// Prints a table, fitted to the terminal width where possible.
    pub fn table(&self, header: &[&str], rows: Vec<Vec<String>>) -> Result<(), CliError> {
        let longest_in_column = |column: usize| {
            let cells = rows.iter().filter_map(|row| row.get(column));
            let cells = cells.map(String::as_str).chain([header[column]]);
            cells.map(longest_word).max().unwrap_or_default()
        };
        let longest_word_len: Vec<u16> = (0..header.len()).map(longest_in_column).collect();
        let mut table = self.build_table(header, rows);
        // Get the terminal width, which is 0 if unknown or if the terminal reports 0.
        let width = table.width().unwrap_or_default();
        let min_width = |longest_word_len: &u16| {
            longest_word_len.min(&MAX_UNBROKEN_WORD_CHARS) + COLUMN_PADDING
        };
        let required_width: u16 =
            longest_word_len.iter().map(|longest_word_len| min_width(longest_word_len) + 1).sum();
        if self.terminal && required_width >= width {
            // Drop the borders if the table is wider than the terminal: wrapped lines are easier to
            // read without them.
            table.load_style(presets::NOTHING);
        } else if self.terminal && width >= MIN_TERMINAL_WIDTH {
            for (column, longest_word_len) in table.column_iter_mut().zip(longest_word_len) {
                let min_width = Width::Fixed(min_width(&longest_word_len));
                column.set_constraint(ColumnConstraint::LowerBoundary(min_width));
            }
            table.set_content_arrangement(ContentArrangement::Dynamic);
        }
        self.line(&table.trim_fmt())
    }

    /// Prints a table of numbers, right-aligned except for the first `label_columns` columns. Cells
    /// are never wrapped.
    pub fn numeric_table(
        &self,
        header: &[&str],
        rows: Vec<Vec<String>>,
        label_columns: usize,
    ) -> Result<(), CliError> {
        let mut table = self.build_table(header, rows);
        for column in table.column_iter_mut().skip(label_columns) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        self.line(&table.trim_fmt())
    }

    fn build_table(&self, header: &[&str], rows: Vec<Vec<String>>) -> Table {
        let mut table = Table::new();
        if self.terminal {
            table.load_style(presets::UTF8_FULL_CONDENSED);
        } else {
            table.load_style(presets::NOTHING);
        }
        table.set_header(header.to_vec());
        for row in rows {
            table.add_row(row);
        }
        table
    }
}

/// Prints a warning to stderr.
pub fn warn(text: &str) {
    logging::print_to_stderr(&format!("kinfold: warning: {text}"));
}

/// Warns about each node that did not contribute to a cluster-wide response.
pub fn warn_about_missing_nodes(response: &Value, consequence: &str) {
    for node in array_field(response, "unreachable_nodes").iter().map(cell) {
        warn(&format!("node {node} is unreachable, so {consequence}"));
    }
}

/// Replaces control characters, line separators and bidirectional controls with JSON escapes.
pub fn escape_controls(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        let affects_layout = matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if character == '\n' {
            escaped.push_str("\\n");
        } else if character.is_control() || affects_layout {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Formats a JSON value for a table cell: strings without quotes, booleans as yes or no, and null
/// as a dash.
pub fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        other => other.to_string(),
    }
}

/// Returns a truncated preview of a value: as text if it is printable, otherwise in hex.
pub fn preview(bytes: &[u8]) -> String {
    let printable_text = std::str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.chars().any(|c| c.is_control() && !c.is_whitespace()));
    let (preview_text, is_complete) = match printable_text {
        Some(text) => {
            let single_line: String = text
                .chars()
                .take(PREVIEW_CHARS)
                .map(|c| if c.is_whitespace() { ' ' } else { c })
                .collect();
            (single_line, text.chars().count() <= PREVIEW_CHARS)
        }
        None => {
            let max_bytes = PREVIEW_CHARS / 2 - 1;
            let hex = HEXLOWER.encode(&bytes[..bytes.len().min(max_bytes)]);
            (format!("0x{hex}"), bytes.len() <= max_bytes)
        }
    };
    if is_complete { preview_text } else { preview_text + "…" }
}

/// Encodes bytes as standard base64, as used in JSON output and the HTTP API.
pub fn encode_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Decodes standard base64. Returns `None` if `text` is invalid.
pub fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

/// Returns the array in field `key` of a JSON response, or an empty slice if there is none.
pub fn array_field<'a>(response: &'a Value, key: &str) -> &'a [Value] {
    response[key].as_array().map_or(&[], Vec::as_slice)
}
