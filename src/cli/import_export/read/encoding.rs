//! Turns a file into a stream of UTF-8 text: decompresses gzip and converts UTF-16.

use std::io::{self, BufRead, BufReader};

use encoding_rs::{UTF_16BE, UTF_16LE};
use encoding_rs_rw::{DecodingReader, MalformedError};
use flate2::bufread::MultiGzDecoder;
use kinfold_base::text::TextError;

pub const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
pub const NOT_UTF8: &str = "the text is not valid UTF-8; save the file as UTF-8";

/// The first bytes of unsupported formats, with the error for each.
const UNSUPPORTED_FORMATS: [(&[u8], &str); 7] = [
    (b"$ion_1_0", "Amazon Ion is not supported; export the table as DYNAMODB_JSON"),
    (b"\x28\xb5\x2f\xfd", "Zstandard compression is not supported; decompress the file"),
    (
        b"PK\x03\x04",
        "ZIP archives and Excel workbooks are not supported; extract the archive, or save the sheet as CSV",
    ),
    (b"\xd0\xcf\x11\xe0", "Excel workbooks are not supported; save the sheet as CSV"),
    (b"PAR1\x15", "Parquet is not supported; convert the file to JSON or CSV"),
    (
        b"SQLite format 3\0",
        "SQLite databases are not supported; use `kinfold restore` for a backup, or the output of `aws dynamodb scan` for DynamoDB Local",
    ),
    (b"\xff\xfe\0\0", "UTF-32 is not supported; save the file as UTF-8"),
];

/// Returns a file's content as UTF-8, which may start with a byte order mark.
pub fn decode(file: std::fs::File) -> Result<Box<dyn BufRead>, String> {
    let mut file: Box<dyn BufRead> = Box::new(BufReader::new(file));
    if file.fill_buf().map_err(read_error)?.starts_with(&[0x1f, 0x8b]) {
        file = Box::new(BufReader::new(MultiGzDecoder::new(file)));
    }
    let start = file.fill_buf().map_err(read_error)?;
    if let Some((_, error)) = UNSUPPORTED_FORMATS.iter().find(|(magic, _)| start.starts_with(magic))
    {
        return Err((*error).to_owned());
    }
    let encoding = match start {
        [0xff, 0xfe, ..] => UTF_16LE,
        [0xfe, 0xff, ..] => UTF_16BE,
        [0, 0, ..] => return Err("the file contains binary data instead of JSON or CSV".to_owned()),
        [_, 0, ..] | [0, ..] => return Err(TextError::Utf16WithoutBom.to_string()),
        _ => return Ok(file),
    };
    Ok(Box::new(BufReader::new(DecodingReader::new(file, encoding.new_decoder()))))
}

fn read_error(error: io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidInput => {
            format!("the gzip data is truncated or corrupt ({error}); copy the file again")
        }
        _ if MalformedError::wrapped_in(&error).is_some() => TextError::Malformed.to_string(),
        _ => error.to_string(),
    }
}

/// A stream of text that counts lines.
pub struct Input<'a> {
    pub text: &'a mut dyn BufRead,
    /// The line of the next byte.
    pub line: u64,
}

impl Input<'_> {
    /// Returns the next byte without consuming it, or `None` at the end of the file.
    pub fn peek(&mut self) -> Result<Option<u8>, String> {
        Ok(self.text.fill_buf().map_err(read_error)?.first().copied())
    }

    /// Consumes the next byte if it is `byte`, and returns whether it was.
    pub fn consume(&mut self, byte: u8) -> Result<bool, String> {
        let is_next = self.peek()? == Some(byte);
        self.text.consume(usize::from(is_next));
        self.line += u64::from(is_next && byte == b'\n');
        Ok(is_next)
    }

    /// Consumes bytes while `accept` returns true.
    pub fn consume_while(&mut self, mut accept: impl FnMut(u8) -> bool) -> Result<(), String> {
        loop {
            let buffer = self.text.fill_buf().map_err(read_error)?;
            let mut count = 0;
            while count < buffer.len() && accept(buffer[count]) {
                self.line += u64::from(buffer[count] == b'\n');
                count += 1;
            }
            let is_done = count < buffer.len() || buffer.is_empty();
            self.text.consume(count);
            if is_done {
                return Ok(());
            }
        }
    }
}
