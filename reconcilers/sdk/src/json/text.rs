//! Canonical JSON: equal values have identical text.
//!
//! [`canonical`] accepts exactly one JSON value (RFC 8259) that is interoperable (RFC 7493): no
//! duplicate keys, unpaired surrogates, or numbers that lose precision as a double. Errors give the
//! byte offset and the expected input. Canonicalization is idempotent.
//!
//! # Equality and format
//!
//! - Numbers compare by decimal value: `1`, `1.0` and `10e-1` are equal, as are `0` and `-0`. A
//!   number must round-trip through a double and lie within ±(2^53 − 1), where all integers are
//!   exact. `0.1` is accepted, but `0.1000000000000000055` is not, because parsers would round it
//!   to `0.1`. Send 64-bit identifiers as strings. Numbers are formatted as in ECMAScript and RFC
//!   8785: `0.5`, `1e-7`, `100`.
//! - Strings compare by code point, without Unicode normalization. `"`, `\` and control characters
//!   are escaped, in the short form if there is one.
//! - Objects are equal if they have the same keys and values. Keys are sorted by their UTF-8 bytes.
//! - Whitespace is removed.
//!
//! # Order
//!
//! [`Ordered`] sorts `null`, `false`, `true`, numbers (by value), strings (by code point), arrays,
//! then objects. Arrays compare lexicographically by element, and objects by key-value pair.
//!
//! Input is limited by [`MAX_DEPTH`] and [`MAX_BYTES`].

use std::borrow::Cow;
use std::ops::Range;

mod checked;
mod number;
mod order;
mod recognize;
mod spelling;

pub use checked::{Canonical, Sorter};
pub use order::{Ordered, depth, items, members, unquoted};
pub use recognize::is_plain;
pub use spelling::{is_equal, normalized, spelled, spelled_exact};

/// The maximum nesting depth of arrays and objects. The parser is recursive, and a module's stack
/// is small.
pub const MAX_DEPTH: usize = 64;

/// The maximum input size, equal to a table's default value size limit. Bounds the CPU time and
/// memory of one operation.
pub const MAX_BYTES: usize = 1 << 20;

/// Canonicalizes JSON. Syntax errors include the byte offset.
pub fn canonical(json: &[u8]) -> Result<String, String> {
    check_length(json)?;
    parse(json, number::put)
}

fn check_length(json: &[u8]) -> Result<(), String> {
    match json.len() {
        ..=MAX_BYTES => Ok(()),
        length => Err(format!("input has {length} bytes, but at most {MAX_BYTES} are allowed")),
    }
}

/// Like [`canonical`], but accepts input of any size, and keeps every digit of a number.
pub fn canonical_exact(json: &[u8]) -> Result<String, String> {
    parse(json, number::put_exact)
}

/// Appends the canonical form of a number.
type PutNumber = fn(&mut Vec<u8>, &str) -> Result<(), String>;

fn parse(json: &[u8], put_number: PutNumber) -> Result<String, String> {
    let text = str::from_utf8(json).map_err(|error| {
        let offset = error.valid_up_to();
        format!("at byte {offset}: invalid UTF-8")
    })?;
    let mut reader = Parser { source: text, text: text.as_bytes(), offset: 0, put_number };
    let mut out = Vec::with_capacity(text.len());
    reader.skip_whitespace();
    reader.value(&mut out, 0)?;
    reader.skip_whitespace();
    if reader.offset < reader.text.len() {
        return Err(reader.error("trailing characters after the JSON value"));
    }
    Ok(String::from_utf8(out).expect("output is split only at character boundaries"))
}

/// Returns whether `text` is canonical JSON.
pub fn is_canonical(text: &str) -> bool {
    recognize::is_simple_canonical(text.as_bytes())
        || canonical(text.as_bytes()).is_ok_and(|canonical| canonical == text)
}

/// Appends `string` as a quoted and escaped JSON string.
pub fn put_string(out: &mut Vec<u8>, string: &str) {
    out.push(b'"');
    if is_plain(string.as_bytes()) {
        out.extend_from_slice(string.as_bytes());
    } else {
        for byte in string.bytes() {
            put_escaped(out, byte);
        }
    }
    out.push(b'"');
}

/// Appends `number` in decimal.
pub fn put_integer(out: &mut Vec<u8>, number: u64) {
    if number >= 10 {
        put_integer(out, number / 10);
    }
    out.push(b'0' + (number % 10) as u8);
}

/// Appends one byte of a string's UTF-8, escaped if it must be.
fn put_escaped(out: &mut Vec<u8>, byte: u8) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let short = match byte {
        b'"' | b'\\' => byte,
        0x08 => b'b',
        0x09 => b't',
        0x0a => b'n',
        0x0c => b'f',
        0x0d => b'r',
        0..0x20 => {
            let (high, low) = (HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 15)]);
            out.extend_from_slice(&[b'\\', b'u', b'0', b'0', high, low]);
            return;
        }
        _ => return out.push(byte),
    };
    out.extend_from_slice(&[b'\\', short]);
}

struct Parser<'a> {
    source: &'a str,
    /// The bytes of `source`.
    text: &'a [u8],
    offset: usize,
    put_number: PutNumber,
}

/// An object's member, with the offset of its key in the input, and its range in the output.
type Member<'a> = (Cow<'a, str>, usize, Range<usize>);

impl<'a> Parser<'a> {
    fn error(&self, message: &str) -> String {
        format!("at byte {}: {message}", self.offset)
    }

    fn peek(&self) -> Option<u8> {
        self.text.get(self.offset).copied()
    }

    fn skip_whitespace(&mut self) {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.peek() {
            self.offset += 1;
        }
    }

    /// Consumes the next byte if it equals `byte`, and returns whether it did.
    fn consume(&mut self, byte: u8) -> bool {
        let matches = self.peek() == Some(byte);
        self.offset += usize::from(matches);
        matches
    }

    fn value(&mut self, out: &mut Vec<u8>, depth: usize) -> Result<(), String> {
        if depth > MAX_DEPTH {
            return Err(self.error(&format!("JSON nests more than {MAX_DEPTH} deep")));
        }
        match self.peek() {
            Some(b'{') => self.object(out, depth),
            Some(b'[') => self.array(out, depth),
            Some(b'"') => {
                let string = self.string()?;
                put_string(out, &string);
                Ok(())
            }
            Some(b'-' | b'0'..=b'9') => self.number(out),
            Some(b'n') => self.literal("null", out),
            Some(b'f') => self.literal("false", out),
            Some(b't') => self.literal("true", out),
            Some(_) => Err(self.error("invalid character, expected a JSON value")),
            None => Err(self.error("unexpected end of input, expected a JSON value")),
        }
    }

    fn literal(&mut self, literal: &str, out: &mut Vec<u8>) -> Result<(), String> {
        if !self.text[self.offset..].starts_with(literal.as_bytes()) {
            return Err(self.error(&format!("expected {literal}")));
        }
        self.offset += literal.len();
        out.extend_from_slice(literal.as_bytes());
        Ok(())
    }

    fn array(&mut self, out: &mut Vec<u8>, depth: usize) -> Result<(), String> {
        self.offset += 1;
        out.push(b'[');
        self.skip_whitespace();
        if !self.consume(b']') {
            loop {
                self.value(out, depth + 1)?;
                self.skip_whitespace();
                if self.consume(b']') {
                    break;
                }
                if !self.consume(b',') {
                    return Err(self.error("expected a comma or ]"));
                }
                out.push(b',');
                self.skip_whitespace();
            }
        }
        out.push(b']');
        Ok(())
    }

    fn object(&mut self, out: &mut Vec<u8>, depth: usize) -> Result<(), String> {
        self.offset += 1;
        out.push(b'{');
        let start = out.len();
        let mut members = Vec::new();
        self.skip_whitespace();
        if !self.consume(b'}') {
            loop {
                members.push(self.member(out, depth, start)?);
                self.skip_whitespace();
                if self.consume(b'}') {
                    break;
                }
                if !self.consume(b',') {
                    return Err(self.error("expected a comma or }"));
                }
                self.skip_whitespace();
            }
        }
        if !members.is_sorted_by(|one: &Member<'_>, next| one.0 < next.0) {
            members.sort_unstable_by(|one, other| (&one.0, one.1).cmp(&(&other.0, other.1)));
            let duplicates = members.windows(2).filter(|pair| pair[0].0 == pair[1].0);
            if let Some((key, key_at, _)) =
                duplicates.map(|pair| &pair[1]).min_by_key(|member| member.1)
            {
                self.offset = *key_at;
                return Err(self.error(&format!("the key {} is duplicated", clipped(&quoted(key)))));
            }
            let unsorted = out.split_off(start);
            for (_, _, range) in members {
                if out.len() > start {
                    out.push(b',');
                }
                out.extend_from_slice(&unsorted[range.start - start..range.end - start]);
            }
        }
        out.push(b'}');
        Ok(())
    }

    fn member(
        &mut self,
        out: &mut Vec<u8>,
        depth: usize,
        start: usize,
    ) -> Result<Member<'a>, String> {
        if self.peek() != Some(b'"') {
            return Err(self.error("expected a quoted object key"));
        }
        let key_at = self.offset;
        let key = self.string()?;
        if out.len() > start {
            out.push(b',');
        }
        let from = out.len();
        put_string(out, &key);
        self.skip_whitespace();
        if !self.consume(b':') {
            return Err(self.error("expected a colon after the key"));
        }
        self.skip_whitespace();
        out.push(b':');
        self.value(out, depth + 1)?;
        Ok((key, key_at, from..out.len()))
    }

    fn string(&mut self) -> Result<Cow<'a, str>, String> {
        if let Some((contents, _)) = recognize::split_string(&self.text[self.offset..]) {
            self.offset += contents.len() + 2;
            return Ok(self.source[self.offset - 1 - contents.len()..self.offset - 1].into());
        }
        self.offset += 1;
        let mut string = Vec::new();
        loop {
            let Some(byte) = self.peek() else {
                return Err(self.error("unterminated string"));
            };
            match byte {
                b'"' => {
                    self.offset += 1;
                    return Ok(String::from_utf8(string).expect("pieces of UTF-8").into());
                }
                b'\\' => {
                    let character = self.escape()?;
                    let mut bytes = [0; 4];
                    string.extend_from_slice(character.encode_utf8(&mut bytes).as_bytes());
                }
                0..0x20 => {
                    return Err(
                        self.error("a control character in a string must be escaped as \\u00..")
                    );
                }
                _ => {
                    string.push(byte);
                    self.offset += 1;
                }
            }
        }
    }

    fn escape(&mut self) -> Result<char, String> {
        let offset = self.offset;
        self.offset += 1;
        let escape_char = self.peek();
        self.offset += 1;
        Ok(match escape_char {
            Some(b'"') => '"',
            Some(b'\\') => '\\',
            Some(b'/') => '/',
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(b'u') => {
                let first = self.hex(offset)?;
                let code = match first {
                    0xd800..0xdc00 if self.consume(b'\\') && self.consume(b'u') => {
                        let second = self.hex(offset)?;
                        match second {
                            0xdc00..0xe000 => {
                                0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00)
                            }
                            _ => first,
                        }
                    }
                    _ => first,
                };
                match char::from_u32(code) {
                    Some(character) => character,
                    None => {
                        self.offset = offset;
                        return Err(self.error("unpaired surrogate"));
                    }
                }
            }
            _ => {
                self.offset = offset;
                return Err(self.error("after a backslash, expected one of \"\\/bfnrtu"));
            }
        })
    }

    /// Parses the four hex digits of the escape that starts at `escape_at`.
    fn hex(&mut self, escape_at: usize) -> Result<u32, String> {
        let mut code = 0;
        for _ in 0..4 {
            let digit = self.peek().and_then(|byte| char::from(byte).to_digit(16));
            let Some(digit) = digit else {
                self.offset = escape_at;
                return Err(self.error("\\u takes four hexadecimal digits"));
            };
            code = code << 4 | digit;
            self.offset += 1;
        }
        Ok(code)
    }

    fn number(&mut self, out: &mut Vec<u8>) -> Result<(), String> {
        let start = self.offset;
        self.consume(b'-');
        let integer = self.digits()?;
        if self.text[integer.clone()].len() > 1 && self.text[integer.start] == b'0' {
            self.offset = integer.start;
            return Err(self.error("a number must have no leading zeros"));
        }
        if self.consume(b'.') {
            self.digits()?;
        }
        if self.consume(b'e') || self.consume(b'E') {
            if !self.consume(b'-') {
                self.consume(b'+');
            }
            self.digits()?;
        }
        let text = str::from_utf8(&self.text[start..self.offset]).expect("digits and signs");
        (self.put_number)(out, text).map_err(|message| {
            self.offset = start;
            self.error(&message)
        })
    }

    /// Consumes one or more digits and returns their byte range.
    fn digits(&mut self) -> Result<Range<usize>, String> {
        let start = self.offset;
        while let Some(b'0'..=b'9') = self.peek() {
            self.offset += 1;
        }
        if self.offset == start {
            return Err(self.error("expected a digit"));
        }
        Ok(start..self.offset)
    }
}

fn quoted(string: &str) -> String {
    let mut out = Vec::with_capacity(string.len() + 2);
    put_string(&mut out, string);
    String::from_utf8(out).expect("escaping preserves UTF-8")
}

/// Truncates `text` for use in an error message.
pub fn clipped(text: &str) -> String {
    const MAX_CHARS: usize = 40;
    if text.chars().count() <= MAX_CHARS {
        return text.to_owned();
    }
    text.chars().take(MAX_CHARS).chain(['…']).collect()
}
