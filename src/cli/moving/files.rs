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
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{Format, at, plain, wrong};
use crate::cli::error::CliError;
use crate::text;

/// Maximum length of an input line, in bytes. Fits the largest possible value in base64.
const MAX_LINE_BYTES: u64 = 24 << 20;
/// Files larger than this many bytes are not probed for a table description.
const MAX_DESCRIPTION_BYTES: u64 = 1 << 20;

/// One imported or exported item.
pub enum Record {
    Attributes(Attributes),
    /// A plain JSON object, as unparsed text.
    Json(String),
}

impl Record {
    pub fn attributes(self) -> Result<Attributes, String> {
        match self {
            Record::Attributes(attributes) => Ok(attributes),
            Record::Json(json) => plain::read(&json),
        }
    }

    pub fn json(self) -> String {
        match self {
            Record::Attributes(attributes) => plain::write(&attributes),
            Record::Json(json) => json,
        }
    }
}

/// The data files found at an import path.
pub struct Files {
    pub all: Vec<PathBuf>,
    /// The table description, if one of the files is the output of `aws dynamodb describe-table`.
    pub description: Option<serde_json::Value>,
}

/// Reads the `Table` object from `describe-table` output. Returns `None` if the file contains
/// anything else.
pub fn description(path: &Path) -> Option<serde_json::Value> {
    std::fs::metadata(path).ok().filter(|found| found.len() <= MAX_DESCRIPTION_BYTES)?;
    let bytes = std::fs::read(path).ok()?;
    let mut all: serde_json::Value = serde_json::from_slice(&text::as_utf8(&bytes).ok()?).ok()?;
    Some(all.get_mut("Table")?.take()).filter(|table| table["KeySchema"].is_array())
}

/// Returns a file's lowercase extension, ignoring a trailing `.gz`.
fn extension(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.trim_end_matches(".gz").rsplit('.').next().unwrap_or_default().to_owned()
}

impl Files {
    /// Returns the file at `path`, or all data files under it, sorted by name, if it is a
    /// directory.
    pub fn of(path: &Path) -> Result<Self, CliError> {
        let mut files = Files { all: Vec::new(), description: None };
        match std::fs::metadata(path).map_err(at(path))? {
            found if found.is_dir() => files.look_in(path)?,
            found if found.is_file() => files.all.push(path.to_owned()),
            _ => {
                return Err(wrong(format_args!(
                    "{} is read twice, so it has to be a file",
                    path.display()
                )));
            }
        }
        files.all.sort();
        match files.all.is_empty() {
            true => Err(wrong(format_args!(
                "{} has no files that end with .json, .ndjson, .jsonl, .csv or .tsv, gzipped or not; an \
                 export in the format ION cannot be read",
                path.display()
            ))),
            false => Ok(files),
        }
    }

    fn look_in(&mut self, folder: &Path) -> Result<(), CliError> {
        for entry in std::fs::read_dir(folder).map_err(at(folder))? {
            let entry = entry.map_err(at(folder))?;
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if name.starts_with('.') || name.starts_with("manifest-") {
                continue;
            }
            if entry.file_type().is_ok_and(|it| it.is_dir()) {
                self.look_in(&path)?;
            } else if let Some(table) = description(&path) {
                self.description = Some(table);
            } else if ["json", "ndjson", "jsonl", "csv", "tsv"].contains(&&*extension(&path)) {
                self.all.push(path);
            }
        }
        Ok(())
    }
}

/// Opens a file as UTF-8 text, decompressing gzip and removing any byte order mark.
fn open(path: &Path) -> Result<Box<dyn BufRead>, CliError> {
    let mut file: Box<dyn BufRead> = Box::new(BufReader::new(File::open(path).map_err(at(path))?));
    if file.fill_buf().map_err(at(path))?.starts_with(&[0x1f, 0x8b]) {
        file = Box::new(BufReader::new(MultiGzDecoder::new(file)));
    }
    match file.fill_buf().map_err(at(path))? {
        [0xef, 0xbb, 0xbf, ..] => file.consume(3),
        // Convert UTF-16 in memory. Such files come from spreadsheets and are small.
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [_, 0, ..] | [0, ..] => {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).map_err(at(path))?;
            let text = text::as_utf8(&bytes)
                .map_err(|it| wrong(format_args!("{}: {it}", path.display())))?;
            file = Box::new(Cursor::new(text.into_owned()));
        }
        _ => {}
    }
    Ok(file)
}

/// An iterator over line numbers, each with a record or a parse error.
pub type Records = Box<dyn Iterator<Item = (u64, Result<Record, String>)>>;

/// Returns the records of a file. Without `format`, CSV is detected by file extension, and the JSON
/// dialect per line.
pub fn records(path: &Path, format: Option<Format>) -> Result<Records, CliError> {
    let mut file = open(path)?;
    if format.map_or(["csv", "tsv"].contains(&&*extension(path)), |it| it == Format::Csv) {
        return rows(file).map_err(|why| wrong(format_args!("{}: {why}", path.display())));
    }
    let lines = std::iter::from_fn(move || {
        let mut line = String::new();
        match file.by_ref().take(MAX_LINE_BYTES).read_line(&mut line) {
            Ok(0) => None,
            read => Some(read.map(|_| line).map_err(|error| error.to_string())),
        }
    });
    let lines =
        (1..).zip(lines).filter(|(_, line)| !line.as_ref().is_ok_and(|it| it.trim().is_empty()));
    Ok(Box::new(
        lines.map(move |(number, line)| (number, line.and_then(|it| record(it.trim(), format)))),
    ))
}

fn record(line: &str, format: Option<Format>) -> Result<Record, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Exported<'j> {
        #[serde(borrow, rename = "Item")]
        item: &'j RawValue,
    }
    let advice = "each line has to be one whole JSON object; for CSV say --format csv";
    match (serde_json::from_str::<Exported<'_>>(line), format) {
        _ if !line.starts_with('{') => Err(advice.to_owned()),
        (Ok(Exported { item }), None | Some(Format::Dynamodb)) => {
            let item = json::read_item(item.get().as_bytes());
            item.map(Record::Attributes).map_err(kinfold_dynamodb::in_words)
        }
        (Err(error), Some(Format::Dynamodb)) => {
            Err(format!("it is not like {{\"Item\":{{…}}}}: {error}"))
        }
        _ => match serde_json::from_str::<&RawValue>(line) {
            Ok(_) => Ok(Record::Json(line.to_owned())),
            Err(error) => Err(format!("{error}; {advice}")),
        },
    }
}

/// Returns the records of a CSV file. As on AWS, every cell is a string and empty cells are
/// omitted.
fn rows(mut file: Box<dyn BufRead>) -> Result<Records, String> {
    let first = file.fill_buf().map_err(|error| error.to_string())?;
    let first =
        first.trim_ascii_start().split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    // Ignore quoted text when detecting the delimiter.
    let bare = || first.split(|byte| *byte == b'"').step_by(2).flatten();
    let separator = b"|\t;,".iter().max_by_key(|it| bare().filter(|byte| byte == it).count());
    // Excel may declare the delimiter in a leading `sep=` line.
    let said = usize::from(first.starts_with(b"sep="));
    let mut reader = csv::ReaderBuilder::new();
    reader.delimiter(*separator.unwrap_or(&b',')).has_headers(false).flexible(true);
    let is_empty = |row: &csv::StringRecord| row.iter().all(|cell| cell.trim().is_empty());
    let rows = reader.from_reader(file).into_records().skip(said);
    let mut rows = rows.filter(move |row| !row.as_ref().is_ok_and(is_empty));
    let why = |error: csv::Error| format!("{error}; save the file as UTF-8");
    let names = rows.next().transpose().map_err(why)?.unwrap_or_default();
    // If the header has a space after each delimiter, strip that space from data rows too.
    let is_spaced = names.len() > 1 && names.iter().skip(1).all(|name| name.starts_with(' '));
    let names: Vec<String> = names.iter().map(|name| name.trim().to_owned()).collect();
    if let Some(twice) =
        (0..names.len()).find(|it| !names[*it].is_empty() && names[..*it].contains(&names[*it]))
    {
        return Err(format!(
            "two columns are called {:?}; give one of them another name",
            names[twice]
        ));
    }
    let item = move |row: csv::StringRecord| {
        let cells =
            row.iter().map(|cell| cell.strip_prefix(' ').filter(|_| is_spaced).unwrap_or(cell));
        let cells = cells.enumerate().filter(|(_, cell)| !cell.is_empty());
        let cells =
            cells.map(|(place, cell)| match names.get(place).filter(|name| !name.is_empty()) {
                Some(name) => Ok((name.clone(), Value::String(cell.to_owned()))),
                None => Err(format!(
                    "column {} has no name; the first line has to name all columns",
                    place + 1
                )),
            });
        cells.collect::<Result<_, _>>().map(Record::Attributes)
    };
    Ok(Box::new(rows.map(move |row| {
        let position = row.as_ref().map_or_else(csv::Error::position, csv::StringRecord::position);
        (position.map_or(0, csv::Position::line), row.map_err(why).and_then(&item))
    })))
}
