//! Tracks the position in the input, and collects warnings and losses. A *loss* drops or changes data,
//! so it is an error unless the user passes `--allow-loss`.
//!
//! Guarantees: each kind of warning or loss is reported once, so memory and output do not grow with
//! the input.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::number_format::NumberFormats;
use super::usage_error;
use crate::cli::error::CliError;
use crate::cli::output::preview;

/// Maximum number of attribute names or keys that a warning lists, to keep it readable.
const MAX_SUBJECTS: usize = 10;
/// Maximum length of an error's reason, which may quote input of any length.
const MAX_REASON_CHARS: usize = 1_000;

/// The current input position, and the warnings and losses so far.
#[derive(Default)]
pub struct Diagnostics {
    pub path: PathBuf,
    /// The line on which the current record starts, or 0 outside a record.
    pub line: u64,
    /// Whether the input has the last page of a scan; `None` if it has no scan output.
    pub has_last_scan_page: Option<bool>,
    /// How the CSV files write their numbers.
    pub number_formats: NumberFormats,
    warnings: BTreeMap<&'static str, Occurrences>,
    losses: BTreeMap<&'static str, Occurrences>,
}

#[derive(Default)]
struct Occurrences {
    count: u64,
    first_position: Option<String>,
    subjects: BTreeSet<String>,
}

impl Occurrences {
    fn add(&mut self, subject: &str, path: &Path, line: u64) {
        self.count += 1;
        if self.count == 1 && line > 0 {
            self.first_position = Some(format!("{}, line {line}", path.display()));
        }
        if !subject.is_empty() && self.subjects.len() < MAX_SUBJECTS {
            self.subjects.insert(preview(subject.as_bytes()));
        }
    }

    fn describe(&self, message: &str) -> String {
        let subjects = self.subjects.iter().cloned().reduce(|list, next| list + ", " + &next);
        let position = self.first_position.as_ref().map(|position| match self.count {
            1 => position.clone(),
            count => format!("{count} times, first in {position}"),
        });
        match Vec::from_iter(subjects.into_iter().chain(position)).join("; ") {
            details if details.is_empty() => String::from(message),
            details => format!("{message} ({details})"),
        }
    }
}

impl Diagnostics {
    /// Returns the current file and line.
    pub fn position(&self) -> String {
        let line = if self.line > 0 { format!(", line {}", self.line) } else { String::new() };
        format!("{}{line}", self.path.display())
    }

    /// Returns an error at the current position.
    pub fn error(&self, reason: &str) -> CliError {
        usage_error(format_args!("{}: {reason:.MAX_REASON_CHARS$}", self.position()))
    }

    /// Records a warning at the current position. `subject` is the affected attribute, key or table,
    /// or empty.
    pub fn warn(&mut self, message: &'static str, subject: &str) {
        self.warnings.entry(message).or_default().add(subject, &self.path, self.line);
    }

    /// Records a loss at the current position. `message` says what happens with `--allow-loss`.
    pub fn record_loss(&mut self, message: &'static str, subject: &str) {
        self.losses.entry(message).or_default().add(subject, &self.path, self.line);
    }

    /// Describes all kinds of losses in one line. Returns `None` if there are none.
    pub fn losses(&self) -> Option<String> {
        let losses = self.losses.iter().map(|(message, occurrences)| occurrences.describe(message));
        losses.reduce(|list, next| list + "; " + &next)
    }

    /// Returns one line for each kind of loss and warning.
    pub fn into_warnings(self) -> Vec<String> {
        let all = self.losses.iter().chain(&self.warnings);
        all.map(|(message, occurrences)| occurrences.describe(message)).collect()
    }
}

/// A node's warning about an item that an import has written.
pub struct WriteWarning {
    /// The item's place in the source.
    pub number: u64,
    /// The item's file and line.
    pub position: String,
    pub text: String,
}

/// The number of warnings with each code, such as `not_changed`, and the first of them in the source.
#[derive(Default)]
pub struct WriteWarnings(BTreeMap<String, (u64, WriteWarning)>);

impl WriteWarnings {
    pub fn add(&mut self, warning: WriteWarning) {
        let code = warning_code(&warning.text);
        let Some((count, first)) = self.0.get_mut(code) else {
            self.0.insert(code.to_owned(), (1, warning));
            return;
        };
        *count += 1;
        if warning.number < first.number {
            *first = warning;
        }
    }

    /// Returns one line for each code, except for the codes that validation has already `reported`.
    pub fn into_lines(mut self, reported: &[String]) -> Vec<String> {
        for warning in reported {
            self.0.remove(warning_code(warning));
        }
        let format = |(count, WriteWarning { text, position, .. })| match count {
            1 => format!("{text} ({position})"),
            _ => format!("{text} ({count} times, first in {position})"),
        };
        self.0.into_values().map(format).collect()
    }
}

/// Returns the code at the start of a node's warning.
pub fn warning_code(warning: &str) -> &str {
    warning.split_once(':').map_or(warning, |(code, _)| code)
}

/// Prints the warnings of an import or export of `table` to standard error.
pub fn print_warnings(table: &str, warnings: &[String]) {
    for warning in warnings {
        kinfold_base::logging::print_to_stderr(&format!("kinfold: warning: {table}: {warning}"));
    }
}
