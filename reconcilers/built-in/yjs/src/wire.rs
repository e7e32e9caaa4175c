//! Validates updates, and hides their values from `yrs`.
//!
//! `yrs` would reorder the keys of an object and turn a small `BigInt` into a number. It therefore
//! gets each value as a byte string, which it stores unchanged.
//!
//! Guarantees: Yjs can decode an accepted update, and decoding one takes bounded stack space.

use std::fmt::Display;

use kinfold_reconciler::varint;
use serde::de::IgnoredAny;

/// Maximum nesting of a value, which every client decodes recursively.
const MAX_DEPTH: u32 = 100;
/// The largest client id that JavaScript represents exactly.
const MAX_CLIENT: u64 = (1 << 53) - 1;
/// `yrs` subtracts clocks as 32-bit signed integers.
const MAX_CLOCK: u64 = i32::MAX as u64;

// The kinds of blocks, in the low bits of a block's first byte.
const KIND_MASK: u8 = 0x1f;
const COLLECTED: u8 = 0;
const DELETED: u8 = 1;
const BINARY: u8 = 3;
const STRING: u8 = 4;
const EMBED: u8 = 5;
const FORMAT: u8 = 6;
const SHARED_TYPE: u8 = 7;
const VALUES: u8 = 8;
const SUBDOCUMENT: u8 = 9;
const SKIP: u8 = 10;

const HAS_KEY: u8 = 0x20;
const HAS_RIGHT_ORIGIN: u8 = 0x40;
const HAS_ORIGIN: u8 = 0x80;

/// The tag of a byte string among the values.
const BYTES_TAG: u8 = 116;

type Parsed<T = ()> = Result<T, &'static str>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Validate,
    Wrap,
    Unwrap,
}

/// Returns the message for an invalid update.
pub fn malformed(reason: impl Display) -> String {
    format!("not a Yjs update in the v1 encoding: {reason}")
}

/// Checks that `update` is well-formed.
pub fn validate(update: &[u8]) -> Result<(), String> {
    convert(update, Mode::Validate).map(drop)
}

/// Validates an update, and replaces each value with a byte string.
pub fn wrap_values(update: &[u8]) -> Result<Vec<u8>, String> {
    convert(update, Mode::Wrap)
}

/// Reverses [`wrap_values`].
pub fn unwrap_values(update: &[u8]) -> Result<Vec<u8>, String> {
    convert(update, Mode::Unwrap)
}

/// Checks that `state_vector` is well-formed.
pub fn validate_state_vector(state_vector: &[u8]) -> Result<(), String> {
    let mut parser = Parser::new(state_vector, Mode::Validate);
    let result = parser.repeat(|parser| parser.id().map(drop)).and_then(|()| parser.end());
    result.map_err(|reason| format!("not a Yjs state vector: {reason}"))
}

/// Returns a valid update without each client's blocks that follow a gap in its clock.
pub fn before_gaps(update: &[u8]) -> Parsed<Vec<u8>> {
    let (mut parser, mut sections) = (Parser::new(update, Mode::Validate), Vec::new());
    parser.repeat(|parser| {
        let (count, start) = (parser.number(MAX_CLOCK)?, parser.position);
        let (client, mut clock) = parser.id()?;
        let (mut has_gap, mut kept_count, mut end) = (clock > 0, 0, start);
        for _ in 0..count {
            has_gap |= update.get(parser.position) == Some(&SKIP);
            clock += parser.block((client, clock))?;
            if !has_gap {
                (kept_count, end) = (kept_count + 1, parser.position);
            }
        }
        sections.extend((kept_count > 0).then(|| (kept_count, &update[start..end])));
        Ok(())
    })?;
    let mut output = Vec::with_capacity(update.len());
    varint::put(&mut output, sections.len() as u64);
    for (count, section) in sections {
        varint::put(&mut output, count);
        output.extend_from_slice(section);
    }
    output.extend_from_slice(&update[parser.position..]);
    Ok(output)
}

fn convert(update: &[u8], mode: Mode) -> Result<Vec<u8>, String> {
    let mut parser = Parser::new(update, mode);
    parser.update().map_err(malformed)?;
    parser.copy_up_to(update.len());
    Ok(parser.output)
}

/// Reads the input, and copies it to the output except for the parts that it replaces.
struct Parser<'a> {
    input: &'a [u8],
    position: usize,
    mode: Mode,
    output: Vec<u8>,
    /// The output corresponds to the input before this offset.
    copied: usize,
}

impl<'a> Parser<'a> {
    fn new(input: &'a [u8], mode: Mode) -> Self {
        let capacity = if mode == Mode::Validate { 0 } else { input.len() };
        Parser { input, position: 0, mode, output: Vec::with_capacity(capacity), copied: 0 }
    }

    fn copy_up_to(&mut self, end: usize) {
        if self.mode != Mode::Validate {
            self.output.extend_from_slice(&self.input[self.copied..end]);
        }
        self.copied = end;
    }

    /// Leaves the input from `start` to the current position out of the output.
    fn omit_from(&mut self, start: usize) -> &'a [u8] {
        self.copy_up_to(start);
        self.copied = self.position;
        &self.input[start..self.position]
    }

    fn take(&mut self, len: u64) -> Parsed<&'a [u8]> {
        let rest = &self.input[self.position..];
        let bytes = usize::try_from(len).ok().and_then(|len| rest.get(..len));
        let bytes = bytes.ok_or("it is truncated")?;
        self.position += bytes.len();
        Ok(bytes)
    }

    fn byte(&mut self) -> Parsed<u8> {
        let byte = *self.input.get(self.position).ok_or("it is truncated")?;
        self.position += 1;
        Ok(byte)
    }

    fn number(&mut self, max: u64) -> Parsed<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS - max.leading_zeros()).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 && number <= max {
                return Ok(number);
            } else if byte < 0x80 {
                break;
            }
        }
        Err("a number is too large")
    }

    fn bytes(&mut self) -> Parsed<&'a [u8]> {
        let len = self.number(MAX_CLOCK)?;
        self.take(len)
    }

    fn string(&mut self) -> Parsed<&'a str> {
        str::from_utf8(self.bytes()?).map_err(|_| "a string is not UTF-8")
    }

    fn json(&mut self) -> Parsed {
        serde_json::from_str::<IgnoredAny>(self.string()?).map(drop).map_err(|_| "invalid JSON")
    }

    /// Reads a client id and a clock.
    fn id(&mut self) -> Parsed<(u64, u64)> {
        Ok((self.number(MAX_CLIENT)?, self.number(MAX_CLOCK)?))
    }

    /// Reads a count, and then that many elements. Each must consume some input.
    fn repeat(&mut self, mut element: impl FnMut(&mut Self) -> Parsed) -> Parsed {
        (0..self.number(MAX_CLOCK)?).try_for_each(|_| element(self))
    }

    fn end(&self) -> Parsed {
        (self.position == self.input.len()).then_some(()).ok_or("it has trailing bytes")
    }

    fn update(&mut self) -> Parsed {
        self.per_client(|parser| {
            let count = parser.number(MAX_CLOCK)?;
            let (client, mut clock) = parser.id()?;
            for _ in 0..count {
                clock = end_of_range(clock, parser.block((client, clock))?)?;
            }
            Ok(client)
        })?;
        self.per_client(|parser| {
            let (client, mut end) = (parser.number(MAX_CLIENT)?, 0);
            parser.repeat(|parser| {
                let (start, len) = (parser.number(MAX_CLOCK)?, parser.number(MAX_CLOCK)?);
                let is_sorted = start >= std::mem::replace(&mut end, end_of_range(start, len)?);
                is_sorted.then_some(()).ok_or("its deletions are not sorted")
            })?;
            Ok(client)
        })?;
        self.end()
    }

    /// Reads the sections of distinct clients. `section` returns the client's id.
    fn per_client(&mut self, section: impl Fn(&mut Self) -> Parsed<u64>) -> Parsed {
        let mut clients = Vec::new();
        self.repeat(|parser| section(parser).map(|client| clients.push(client)))?;
        clients.sort_unstable();
        clients.is_sorted_by(|one, next| one < next).then_some(()).ok_or("a client is listed twice")
    }

    /// Reads the block with this id, and returns how many clock values it takes.
    fn block(&mut self, id: (u64, u64)) -> Parsed<u64> {
        let start = self.position;
        let info = self.byte()?;
        if info == COLLECTED || info == SKIP {
            return self.number(MAX_CLOCK);
        }
        self.dependencies(info, id)?;
        match info & KIND_MASK {
            DELETED => self.number(MAX_CLOCK),
            STRING => self.string().map(|text| {
                (if text.is_ascii() { text.len() } else { text.encode_utf16().count() }) as u64
            }),
            SHARED_TYPE => match self.byte()? {
                // An XML element has a name.
                3 => self.string().map(|_| 1),
                0..=2 | 4 | 6 => Ok(1),
                _ => Err("the shared type is not supported"),
            },
            VALUES => {
                let count = self.number(MAX_CLOCK)?;
                (0..count).try_for_each(|_| self.convert_value()).map(|()| count)
            }
            BINARY | EMBED | FORMAT | SUBDOCUMENT => self.convert_content(start, info).map(|()| 1),
            _ => Err("the kind of content is not supported"),
        }
    }

    /// Reads the neighbours or the parent of the item with this id.
    fn dependencies(&mut self, info: u8, (client, clock): (u64, u64)) -> Parsed {
        let dependency = |parser: &mut Self| match parser.id()? {
            other if other.0 == client && other.1 >= clock => Err("an item depends on a later one"),
            _ => Ok(()),
        };
        let origin_count = (info & (HAS_ORIGIN | HAS_RIGHT_ORIGIN)).count_ones();
        if origin_count > 0 {
            return (0..origin_count).try_for_each(|_| dependency(self));
        }
        let is_in_root = self.number(1)? == 1;
        if is_in_root { self.string().map(drop) } else { dependency(self) }?;
        if info & HAS_KEY == 0 { Ok(()) } else { self.string().map(drop) }
    }

    /// Converts an element of an array or a map.
    fn convert_value(&mut self) -> Parsed {
        let start = self.position;
        if self.mode == Mode::Unwrap {
            let len = self.byte().and_then(|_| self.number(MAX_CLOCK))?;
            self.omit_from(start);
            return self.take(len).map(drop);
        }
        self.value(0)?;
        if self.mode == Mode::Wrap {
            let value = self.omit_from(start);
            self.output.push(BYTES_TAG);
            varint::put_bytes(&mut self.output, value);
        }
        Ok(())
    }

    /// Converts content of length one. Wrapped, it is binary content that starts with its real kind.
    fn convert_content(&mut self, block_start: usize, info: u8) -> Parsed {
        let (start, kind) = (self.position, info & KIND_MASK);
        match kind {
            BINARY => self.bytes().map(drop),
            EMBED => self.json(),
            FORMAT => self.string().and_then(|_| self.json()),
            _ => self.string().and_then(|_| self.options()),
        }?;
        if self.mode == Mode::Validate {
            return Ok(());
        }
        let info_offset = self.output.len() + block_start - self.copied;
        let content = self.omit_from(start);
        let new_kind = if self.mode == Mode::Wrap {
            varint::put_bytes(&mut self.output, &[&[kind], content].concat());
            BINARY
        } else {
            let wrapped = Parser::new(content, Mode::Validate).bytes()?;
            let (kind, content) = wrapped.split_first().ok_or("a value is empty")?;
            self.output.extend_from_slice(content);
            *kind
        };
        self.output[info_offset] = info & !KIND_MASK | new_kind;
        Ok(())
    }

    /// Reads the options of a subdocument, which must be an object.
    fn options(&mut self) -> Parsed {
        let is_object = self.input.get(self.position) == Some(&118);
        if is_object { self.value(0) } else { Err("a subdocument has no options") }
    }

    /// Reads a value in the encoding of lib0.
    fn value(&mut self, depth: u32) -> Parsed {
        if depth == MAX_DEPTH {
            return Err("a value is nested more than 100 levels deep");
        }
        match self.byte()? {
            // Undefined, null and the booleans.
            127 | 126 | 121 | 120 => Ok(()),
            125 => self.number(MAX_CLIENT).map(drop),
            124 => self.take(4).map(drop),
            123 | 122 => self.take(8).map(drop),
            119 => self.string().map(drop),
            118 => self.repeat(|parser| parser.string().and_then(|_| parser.value(depth + 1))),
            117 => self.repeat(|parser| parser.value(depth + 1)),
            BYTES_TAG => self.bytes().map(drop),
            _ => Err("a value has an unknown type"),
        }
    }
}

fn end_of_range(start: u64, len: u64) -> Parsed<u64> {
    (len > 0 && start + len <= MAX_CLOCK)
        .then_some(start + len)
        .ok_or("a range is empty or too long")
}
