//! Reads a sequence of JSON documents: items, arrays of items, scan output and batch-write requests.
//!
//! Arrays and *envelopes* (objects that list items) are streamed, so only an item has a size limit.
//! This module finds the boundaries of values, and `serde_json` parses them.

use std::io::Read;

use kinfold_attributes::json;
use serde::de::IgnoredAny;

use super::encoding::{Input, NOT_UTF8, UTF8_BOM};
use super::{Entry, MAX_RECORD_BYTES, ReadOptions, Record, Sink};
use crate::cli::import_export::diagnostics::Diagnostics;
use crate::cli::import_export::plain_json::{self, Members, StringTracker};
use crate::cli::import_export::{FileFormat, pointer};

/// The members that the AWS CLI and SDKs put next to items.
const METADATA_MEMBERS: [&str; 10] = [
    "$metadata",
    "ConsumedCapacity",
    "Count",
    "LastEvaluatedKey",
    "NextToken",
    "ResponseMetadata",
    "ReturnConsumedCapacity",
    "ReturnItemCollectionMetrics",
    "ScannedCount",
    "TableName",
];
/// Maximum length of a member name in an envelope. It is DynamoDB's limit for a table ARN.
const MAX_NAME_BYTES: usize = 1_024;

/// The members that identify unsupported documents, with the error for each.
const UNSUPPORTED_DOCUMENTS: [(&[&str], &str); 9] = [
    (&["Keys", "Metadata"], "incremental exports are not supported; use a full export"),
    (
        &["DataModel"],
        "NoSQL Workbench models are not supported; commit the model to kinfold from Workbench, \
        or select a table's items with --records /DataModel/0/TableData",
    ),
    (
        &["Resources"],
        "CloudFormation templates are not supported; save a table's Properties as a definition file",
    ),
    (&["Records"], "stream records are not supported; use a full export or scan output"),
    (
        &["TransactItems"],
        "transaction requests are not supported; use `aws dynamodb transact-write-items`",
    ),
    (&["Responses"], "this is batch-get output; select its items with --records /Responses/TABLE"),
    (&["DeleteRequest"], "an import cannot delete items; remove the DeleteRequest"),
    (&["dataFileS3Key"], "this file is a manifest; import the directory that contains it"),
    (&["manifestFilesS3Key"], "this file is a manifest; import the directory that contains it"),
];

/// Skips whitespace, and the byte order marks of concatenated files. Returns the next byte.
fn peek_token(input: &mut Input<'_>) -> Result<Option<u8>, String> {
    input.consume_while(|byte| byte.is_ascii_whitespace() || UTF8_BOM.contains(&byte))?;
    input.peek()
}

/// Returns the text of the next value, unvalidated. Stops after `MAX_RECORD_BYTES`.
fn read_value(input: &mut Input<'_>) -> Result<Vec<u8>, String> {
    let (mut bytes, mut strings) = (Vec::new(), StringTracker::default());
    let (mut depth, mut is_complete) = (0_usize, false);
    input.consume_while(|byte| {
        if is_complete || bytes.len() == MAX_RECORD_BYTES {
            return false;
        }
        if strings.is_outside(byte) {
            match byte {
                b',' | b':' | b'}' | b']' if depth == 0 => return false,
                b'{' | b'[' => depth += 1,
                b'}' | b']' => (depth, is_complete) = (depth - 1, depth == 1),
                _ => {}
            }
        }
        bytes.push(byte);
        true
    })?;
    Ok(bytes)
}

fn too_large() -> String {
    format!(
        "the item is larger than {} MiB; if it contains the records, select their array with \
         --records POINTER",
        MAX_RECORD_BYTES >> 20
    )
}

/// Returns advice for a document that has no key, or nothing if it cannot contain records.
fn records_advice(members: &Members<'_>) -> String {
    let has_objects = |json: &str| {
        json.strip_prefix('[').is_some_and(|elements| elements.trim_start().starts_with('{'))
    };
    let pointer = match members.iter().find(|(_, json)| has_objects(json.get())) {
        Some((name, _)) => pointer::append("", name),
        None if members.values().any(|json| json.get().starts_with('{')) => "POINTER".to_owned(),
        None => return String::new(),
    };
    format!("; if the records are in an inner array, select it with --records {pointer}")
}

/// Returns whether `json` is an array that starts with a `PutRequest` or `DeleteRequest`.
fn is_request_list(json: &str) -> bool {
    let first_member = json.strip_prefix('[').and_then(|rest| rest.trim_start().strip_prefix('{'));
    first_member.is_some_and(|member| {
        ["\"PutRequest\"", "\"DeleteRequest\""]
            .iter()
            .any(|name| member.trim_start().starts_with(name))
    })
}

/// Returns the name and JSON of the only member that is not metadata, if there is exactly one.
fn payload<'m>(members: &'m Members<'_>) -> Option<(&'m str, &'m str)> {
    let mut others = members.iter().filter(|(name, _)| !METADATA_MEMBERS.contains(&name.as_str()));
    others
        .next()
        .filter(|_| others.next().is_none())
        .map(|(name, json)| (name.as_str(), json.get()))
}

/// Where an object appears.
#[derive(Clone, Copy)]
enum Parent<'a> {
    /// At the top level, or in a top-level array.
    File,
    ScanPage,
    /// In the write requests for this table.
    Batch(&'a str),
    /// In the array that `--records` selects.
    Selection,
}

struct Reader<'a, 's> {
    options: ReadOptions<'a>,
    diagnostics: &'a mut Diagnostics,
    sink: &'a mut Sink<'s>,
}

impl Reader<'_, '_> {
    /// Moves the input and the reported position to the next token, and returns its first byte.
    fn seek_token(&mut self, input: &mut Input<'_>) -> Result<Option<u8>, String> {
        let token = peek_token(input);
        self.diagnostics.line = input.line;
        if token == Ok(Some(b'/')) {
            return Err("JSON does not allow comments; remove them".to_owned());
        }
        token
    }

    /// Consumes and returns the next token, which must be one of `expected`.
    fn expect(&mut self, input: &mut Input<'_>, expected: &[u8]) -> Result<u8, String> {
        match self.seek_token(input)? {
            Some(byte) if expected.contains(&byte) => input.consume(byte).map(|_| byte),
            Some(_) => {
                let expected =
                    Vec::from_iter(expected.iter().map(|byte| format!("`{}`", char::from(*byte))));
                Err(format!("invalid JSON: expected {}", expected.join(" or ")))
            }
            None => Err("the JSON is incomplete; check whether the file is truncated".to_owned()),
        }
    }

    /// Describes a syntax error in the current value, with a line number relative to the file.
    fn syntax_error(&self, error: &serde_json::Error) -> String {
        let message = error.to_string();
        let cause = message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause);
        let line = self.diagnostics.line + error.line().saturating_sub(1) as u64;
        format!("expected a complete JSON object: {cause} at line {line}")
    }

    /// Calls `read_element` for each element of an array or member of an object.
    fn read_sequence(
        &mut self,
        input: &mut Input<'_>,
        [open, close]: [u8; 2],
        read_element: &mut dyn FnMut(&mut Self, &mut Input<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        self.expect(input, &[open])?;
        loop {
            if self.seek_token(input)?.is_some_and(|byte| byte != close) {
                read_element(self, input)?;
            }
            if self.expect(input, &[b',', close])? == close {
                return Ok(());
            }
        }
    }

    fn read_array(&mut self, input: &mut Input<'_>, parent: Parent<'_>) -> Result<(), String> {
        self.read_sequence(input, *b"[]", &mut |reader, input| reader.read_object(input, parent))
    }

    /// Reads a member's name and the colon after it.
    fn read_name(&mut self, input: &mut Input<'_>) -> Result<String, String> {
        let name: String = serde_json::from_slice(&read_value(input)?)
            .map_err(|error| self.syntax_error(&error))?;
        if name.len() > MAX_NAME_BYTES {
            return Err(format!("the name of a field is longer than {MAX_NAME_BYTES} bytes"));
        }
        self.expect(input, b":").map(|_| name)
    }

    /// Reads the records in the array at `path` below the next value, and skips the rest of that value.
    /// Returns false if there is no such array.
    fn read_selection(&mut self, input: &mut Input<'_>, path: &[String]) -> Result<bool, String> {
        let (name, rest, brackets) = match (path, self.seek_token(input)?) {
            ([], Some(b'[')) => return self.read_array(input, Parent::Selection).map(|()| true),
            ([name, rest @ ..], Some(b'{')) => (name, rest, *b"{}"),
            ([index, rest @ ..], Some(b'[')) => (index, rest, *b"[]"),
            _ => return self.skip_value(input).map(|()| false),
        };
        let (mut is_found, mut index) = (false, 0_u64);
        self.read_sequence(input, brackets, &mut |reader, input| {
            let label =
                if brackets == *b"{}" { reader.read_name(input)? } else { index.to_string() };
            index += 1;
            if label != *name {
                return reader.skip_value(input);
            }
            is_found |= reader.read_selection(input, rest)?;
            Ok(())
        })?;
        Ok(is_found)
    }

    /// Consumes the next value. Fails if it is invalid or too large.
    fn skip_value(&mut self, input: &mut Input<'_>) -> Result<(), String> {
        self.seek_token(input)?;
        let bytes = read_value(input)?;
        if bytes.len() == MAX_RECORD_BYTES {
            return Err(format!(
                "a value that --records does not select is larger than {} MiB; check the pointer",
                MAX_RECORD_BYTES >> 20
            ));
        }
        let value = serde_json::from_slice::<IgnoredAny>(&bytes);
        value.map(drop).map_err(|error| self.syntax_error(&error))
    }

    /// Reads a page of scan output, or a batch-write request.
    fn read_envelope(&mut self, input: &mut Input<'_>) -> Result<(), String> {
        let (mut is_page, mut has_next_page) = (false, false);
        self.read_sequence(input, *b"{}", &mut |reader, input| match (
            reader.read_name(input)?.as_str(),
            reader.seek_token(input)?,
        ) {
            ("Items", Some(b'[')) => {
                is_page = true;
                reader.read_array(input, Parent::ScanPage)
            }
            (table, Some(b'[')) => reader.read_array(input, Parent::Batch(table)),
            ("RequestItems", _) => reader.read_sequence(input, *b"{}", &mut |reader, input| {
                let table = reader.read_name(input)?;
                reader.read_array(input, Parent::Batch(&table))
            }),
            (name, _) if METADATA_MEMBERS.contains(&name) => {
                let value: Option<IgnoredAny> = serde_json::from_slice(&read_value(input)?)
                    .map_err(|error| reader.syntax_error(&error))?;
                has_next_page |=
                    value.is_some() && ["LastEvaluatedKey", "NextToken"].contains(&name);
                Ok(())
            }
            _ => Err(too_large()),
        })?;
        if is_page {
            *self.diagnostics.has_last_scan_page.get_or_insert(false) |= !has_next_page;
        }
        Ok(())
    }

    fn has_key(&self, members: &Members<'_>) -> bool {
        self.options.partition_key.is_some_and(|name| members.contains_key(name))
    }

    /// Returns whether an object is an item, whatever its other members are called.
    fn is_item(&self, members: &Members<'_>) -> bool {
        let key =
            self.options.partition_key.and_then(|name| members.get(name)).map(|key| key.get());
        self.options.format == Some(FileFormat::Ndjson)
            || key
                .is_some_and(|key| !key.starts_with(['{', '[']) || plain_json::is_typed_value(key))
    }

    fn is_envelope(&self, members: &Members<'_>) -> bool {
        let values = || members.values().map(|json| json.get());
        !self.is_item(members)
            && match payload(members) {
                Some(("Items", json)) => json.starts_with('['),
                Some(("RequestItems", _)) => true,
                _ => values().all(|json| json.starts_with('[')) && values().any(is_request_list),
            }
    }

    /// Reads an item or an envelope.
    fn read_object(&mut self, input: &mut Input<'_>, parent: Parent<'_>) -> Result<(), String> {
        if input.peek()? != Some(b'{') {
            return Err("each item must be a complete JSON object".to_owned());
        }
        let (line, bytes) = (input.line, read_value(input)?);
        let allows_envelope = matches!(parent, Parent::File);
        if bytes.len() < MAX_RECORD_BYTES {
            let json = str::from_utf8(&bytes).map_err(|_| NOT_UTF8)?;
            let members =
                plain_json::parse_members(json).map_err(|error| self.syntax_error(&error))?;
            if !(allows_envelope && self.is_envelope(&members)) {
                return self.emit(json, &members, parent);
            }
        } else {
            match serde_json::from_slice::<IgnoredAny>(&bytes) {
                // An error in the last line may be due to the cut at the size limit.
                Err(error) if line + error.line() as u64 <= input.line => {
                    return Err(self.syntax_error(&error));
                }
                _ if !allows_envelope => return Err(too_large()),
                _ => {}
            }
        }
        let mut text = bytes.as_slice().chain(&mut *input.text);
        let mut rewound_input = Input { text: &mut text, line };
        self.read_envelope(&mut rewound_input)?;
        input.line = rewound_input.line;
        Ok(())
    }

    /// Removes the `PutRequest` and `Item` wrappers of an item, and passes it to the sink.
    fn emit(
        &mut self,
        json: &str,
        members: &Members<'_>,
        parent: Parent<'_>,
    ) -> Result<(), String> {
        let parse = |json| plain_json::parse_members(json).map_err(|error| error.to_string());
        let wrapper = payload(members).filter(|_| !self.is_item(members));
        let table = match (parent, wrapper) {
            (Parent::Batch(table), _) => Some(table),
            // A batch-write request for a table named Items looks like a scan page.
            (Parent::ScanPage, Some(("PutRequest", _))) => Some("Items"),
            _ => None,
        };
        let item = match wrapper {
            Some(("PutRequest", json)) => {
                Some(parse(json)?.remove("Item").ok_or("the PutRequest has no Item")?.get())
            }
            Some(("Item", json)) if json.starts_with('{') => Some(json),
            _ => None,
        };
        let record = match item {
            Some(json) => self.parse_record(json, &parse(json)?)?,
            None => self.parse_record(json, members)?,
        };
        let may_contain_records =
            matches!(parent, Parent::File) && item.is_none() && !self.has_key(members);
        let result = (self.sink)(Entry { record, is_untyped: false, table }, self.diagnostics);
        result.map_err(
            |reason| if may_contain_records { reason + &records_advice(members) } else { reason },
        )
    }

    /// Parses an item as DynamoDB JSON or plain JSON. The key decides, because a plain key is never
    /// an object.
    fn parse_record(&self, json: &str, members: &Members<'_>) -> Result<Record, String> {
        let key = self.options.partition_key.and_then(|name| members.get(name));
        let is_typed = match (self.options.format, key) {
            (Some(format), _) => format == FileFormat::Dynamodb,
            (None, Some(key)) => plain_json::is_typed_value(key.get()),
            (None, None) => members.values().all(|json| plain_json::is_typed_value(json.get())),
        };
        if key.is_none() && self.options.partition_key.is_some() {
            let is_match = |names: &[&str]| names.iter().all(|name| members.contains_key(*name));
            if let Some((_, error)) =
                UNSUPPORTED_DOCUMENTS.iter().find(|(names, _)| is_match(names))
            {
                return Err((*error).to_owned());
            }
        }
        if is_typed {
            json::parse_item(json.as_bytes())
                .map(Record::Attributes)
                .map_err(kinfold_dynamodb::error_message)
        } else if json.contains(['\r', '\n']) {
            Ok(Record::Json(plain_json::minify(json)))
        } else {
            Ok(Record::Json(json.to_owned()))
        }
    }
}

/// Passes each item of each document to `sink`.
pub fn read(
    input: &mut Input<'_>,
    options: ReadOptions<'_>,
    diagnostics: &mut Diagnostics,
    sink: &mut Sink<'_>,
) -> Result<(), String> {
    let mut reader = Reader { options, diagnostics, sink };
    if reader.seek_token(input)?.is_some_and(|byte| !b"{[".contains(&byte)) {
        return Err("the file does not start with a JSON object or array; use --format csv for \
                    CSV, save AWS CLI output with --output json, and move files without items out of \
                    an imported directory"
            .to_owned());
    }
    while let Some(token) = reader.seek_token(input)? {
        match (options.records, token) {
            (None, b'[') => reader.read_array(input, Parent::File)?,
            (None, _) => reader.read_object(input, Parent::File)?,
            (Some(pointer), _) => {
                if !reader.read_selection(input, pointer.path())? {
                    reader.diagnostics.record_loss(
                        "a document that has no array at the pointer of --records is skipped",
                        &pointer.to_string(),
                    );
                }
            }
        }
    }
    Ok(())
}
