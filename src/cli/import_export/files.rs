//! Reads records from import files.
//!
//! Guarantees: files are streamed, whatever their size. They may be gzipped, and may have a byte
//! order mark and any line endings. CSV files may use semicolons or tabs. Errors name the file and
//! line.

use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use kinfold_attributes::{Attributes, Value, json};
use kinfold_base::text;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{FileFormat, file_error, plain_json, usage_error};
use crate::cli::error::CliError;

/// Maximum length of an input line, in bytes. Fits the largest possible value in base64.
const MAX_LINE_BYTES: u64 = 24 << 20;
/// Size limit in bytes for checking whether an input file holds `aws dynamodb describe-table`
/// output. Larger files are not checked.
const MAX_DESCRIPTION_BYTES: u64 = 1 << 20;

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

/// The data files found at an import path.
pub struct InputFiles {
    pub paths: Vec<PathBuf>,
    /// The table description, if one of the files is the output of `aws dynamodb describe-table`.
    pub description: Option<serde_json::Value>,
}

/// Reads the `Table` object from `describe-table` output. Returns `None` if the file contains
/// anything else.
pub fn read_table_description(path: &Path) -> Option<serde_json::Value> {
    std::fs::metadata(path).ok().filter(|metadata| metadata.len() <= MAX_DESCRIPTION_BYTES)?;
    let bytes = std::fs::read(path).ok()?;
    let mut document: serde_json::Value =
        serde_json::from_slice(&text::as_utf8(&bytes).ok()?).ok()?;
    Some(document.get_mut("Table")?.take()).filter(|table| table["KeySchema"].is_array())
}

/// Returns a file's lowercase extension, ignoring a trailing `.gz`.
fn extension(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.trim_end_matches(".gz").rsplit('.').next().unwrap_or_default().to_owned()
}

impl InputFiles {
    /// Returns `path` itself if it is a file. If `path` is a directory, returns all data files
    /// under it, sorted by name.
    pub fn discover(path: &Path) -> Result<Self, CliError> {
        let mut files = InputFiles { paths: Vec::new(), description: None };
        match std::fs::metadata(path).map_err(file_error(path))? {
            metadata if metadata.is_dir() => files.scan_dir(path)?,
            metadata if metadata.is_file() => files.paths.push(path.to_owned()),
            _ => {
                return Err(usage_error(format_args!(
                    "{} must be a regular file, because it is read twice",
                    path.display()
                )));
            }
        }
        files.paths.sort();
        if files.paths.is_empty() {
            Err(usage_error(format_args!(
                "{} has no .json, .ndjson, .jsonl, .csv or .tsv files (plain or gzipped); the \
                 ION export format is not supported",
                path.display()
            )))
        } else {
            Ok(files)
        }
    }

    fn scan_dir(&mut self, dir: &Path) -> Result<(), CliError> {
        for entry in std::fs::read_dir(dir).map_err(file_error(dir))? {
            let entry = entry.map_err(file_error(dir))?;
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if name.starts_with('.') || name.starts_with("manifest-") {
                continue;
            }
            if entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
                self.scan_dir(&path)?;
            } else if let Some(table) = read_table_description(&path) {
                self.description = Some(table);
            } else if ["json", "ndjson", "jsonl", "csv", "tsv"].contains(&&*extension(&path)) {
                self.paths.push(path);
            }
        }
        Ok(())
    }
}

/// Opens a file as UTF-8 text, decompressing gzip and removing any byte order mark.
fn open(path: &Path) -> Result<Box<dyn BufRead>, CliError> {
    let mut file: Box<dyn BufRead> =
        Box::new(BufReader::new(File::open(path).map_err(file_error(path))?));
    if file.fill_buf().map_err(file_error(path))?.starts_with(&[0x1f, 0x8b]) {
        file = Box::new(BufReader::new(MultiGzDecoder::new(file)));
    }
    match file.fill_buf().map_err(file_error(path))? {
        [0xef, 0xbb, 0xbf, ..] => file.consume(3),
        // Convert UTF-16 in memory. Such files come from spreadsheets and are small.
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [_, 0, ..] | [0, ..] => {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).map_err(file_error(path))?;
            let text = text::as_utf8(&bytes)
                .map_err(|error| usage_error(format_args!("{}: {error}", path.display())))?;
            file = Box::new(Cursor::new(text.into_owned()));
        }
        _ => {}
    }
    Ok(file)
}

/// An iterator over line numbers, each with a record or a parse error.
pub type Records = Box<dyn Iterator<Item = (u64, Result<Record, String>)>>;

/// Returns the records of a file. If `format` is `None`, detects CSV by the file extension, and
/// detects DynamoDB JSON or plain JSON for each line.
pub fn read_records(path: &Path, format: Option<FileFormat>) -> Result<Records, CliError> {
    let mut file = open(path)?;
    if format.map_or(["csv", "tsv"].contains(&&*extension(path)), |value| value == FileFormat::Csv)
    {
        return read_csv_records(file)
            .map_err(|reason| usage_error(format_args!("{}: {reason}", path.display())));
    }
    let lines = std::iter::from_fn(move || {
        let mut line = String::new();
        match file.by_ref().take(MAX_LINE_BYTES).read_line(&mut line) {
            Ok(0) => None,
            read => Some(read.map(|_| line).map_err(|error| error.to_string())),
        }
    });
    let lines = (1..)
        .zip(lines)
        .filter(|(_, line)| !line.as_ref().is_ok_and(|value| value.trim().is_empty()));
    Ok(Box::new(lines.map(move |(number, line)| {
        (number, line.and_then(|value| parse_json_line(value.trim(), format)))
    })))
}

fn parse_json_line(line: &str, format: Option<FileFormat>) -> Result<Record, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct DynamoExportLine<'j> {
        #[serde(borrow, rename = "Item")]
        item: &'j RawValue,
    }
    let advice = "each line must be a complete JSON object; for CSV, use --format csv";
    match (serde_json::from_str::<DynamoExportLine<'_>>(line), format) {
        _ if !line.starts_with('{') => Err(advice.to_owned()),
        (Ok(DynamoExportLine { item }), None | Some(FileFormat::Dynamodb)) => {
            let item = json::parse_item(item.get().as_bytes());
            item.map(Record::Attributes).map_err(kinfold_dynamodb::error_message)
        }
        (Err(error), Some(FileFormat::Dynamodb)) => {
            Err(format!("expected {{\"Item\":{{…}}}}: {error}"))
        }
        _ => match serde_json::from_str::<&RawValue>(line) {
            Ok(_) => Ok(Record::Json(line.to_owned())),
            Err(error) => Err(format!("{error}; {advice}")),
        },
    }
}

/// Returns the records of a CSV file. As on AWS, every cell is a string and empty cells are
/// omitted.
fn read_csv_records(mut file: Box<dyn BufRead>) -> Result<Records, String> {
    let first_line = file.fill_buf().map_err(|error| error.to_string())?;
    let first_line = first_line
        .trim_ascii_start()
        .split(|byte| b"\r\n".contains(byte))
        .next()
        .unwrap_or_default();
    // Ignore quoted text when detecting the delimiter.
    let unquoted_bytes = || first_line.split(|byte| *byte == b'"').step_by(2).flatten();
    let separator = b"|\t;,"
        .iter()
        .max_by_key(|candidate| unquoted_bytes().filter(|byte| byte == candidate).count());
    // Excel may declare the delimiter in a leading `sep=` line.
    let sep_lines = usize::from(first_line.starts_with(b"sep="));
    let mut reader = csv::ReaderBuilder::new();
    reader.delimiter(*separator.unwrap_or(&b',')).has_headers(false).flexible(true);
    let is_empty = |row: &csv::StringRecord| row.iter().all(|cell| cell.trim().is_empty());
    let rows = reader.from_reader(file).into_records().skip(sep_lines);
    let mut rows = rows.filter(move |row| !row.as_ref().is_ok_and(is_empty));
    let encoding_error = |error: csv::Error| format!("{error}; save the file as UTF-8");
    let column_names = rows.next().transpose().map_err(encoding_error)?.unwrap_or_default();
    // If the header has a space after each delimiter, strip that space from data rows too.
    let has_space_after_delimiter =
        column_names.len() > 1 && column_names.iter().skip(1).all(|name| name.starts_with(' '));
    let column_names: Vec<String> =
        column_names.iter().map(|name| name.trim().to_owned()).collect();
    if let Some(duplicate_index) = (0..column_names.len()).find(|candidate| {
        !column_names[*candidate].is_empty()
            && column_names[..*candidate].contains(&column_names[*candidate])
    }) {
        return Err(format!(
            "duplicate column name {:?}; rename one of the columns",
            column_names[duplicate_index]
        ));
    }
    let row_to_record = move |row: csv::StringRecord| {
        let cells = row.iter().map(|cell| {
            cell.strip_prefix(' ').filter(|_| has_space_after_delimiter).unwrap_or(cell)
        });
        let cells = cells.enumerate().filter(|(_, cell)| !cell.is_empty());
        let cells = cells.map(|(index, cell)| {
            match column_names.get(index).filter(|name| !name.is_empty()) {
                Some(name) => Ok((name.clone(), Value::String(cell.to_owned()))),
                None => Err(format!(
                    "column {} has no name; the first line must name all columns",
                    index + 1
                )),
            }
        });
        cells.collect::<Result<_, _>>().map(Record::Attributes)
    };
    Ok(Box::new(rows.map(move |row| {
        let position = row.as_ref().map_or_else(csv::Error::position, csv::StringRecord::position);
        (
            position.map_or(0, csv::Position::line),
            row.map_err(encoding_error).and_then(&row_to_record),
        )
    })))
}
