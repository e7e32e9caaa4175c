//! Validates and decodes updates in the v1 encoding.
//!
//! Values stay encoded, which preserves the order of an object's keys and the types of numbers.
//!
//! Guarantees: Yjs can decode an accepted update, and decoding one takes bounded stack space.

use std::fmt::Display;
use std::ops::Range;

use serde::de::IgnoredAny;

use crate::block::{Block, Id, Parent, Position};
use crate::value::Value;

/// Maximum nesting of a value, which every client decodes recursively.
const MAX_DEPTH: u32 = 100;
/// The largest client id that JavaScript represents exactly.
const MAX_CLIENT: u64 = (1 << 53) - 1;
/// The largest encoding of an integer that JavaScript represents exactly. One bit is its sign.
const MAX_INTEGER_BITS: u64 = (1 << 54) - 1;
/// `yrs` subtracts clocks as 32-bit signed integers.
const MAX_CLOCK: u64 = i32::MAX as u64;

// The kinds of blocks, in the low bits of a block's first byte.
const KIND_MASK: u8 = 0x1f;
/// Elements of a deleted shared type, with neither content nor a position.
pub const COLLECTED: u8 = 0;
/// Deleted elements that keep their position.
pub const DELETED: u8 = 1;
/// A byte string.
pub const BINARY: u8 = 3;
/// Characters of a text.
pub const STRING: u8 = 4;
/// A JSON value in a text.
pub const EMBED: u8 = 5;
/// The start or end of a format in a text.
pub const FORMAT: u8 = 6;
/// A nested map, array, text or XML node.
pub const SHARED_TYPE: u8 = 7;
/// Elements of an array, or a value in a map.
pub const VALUES: u8 = 8;
/// A reference to another document.
pub const SUBDOCUMENT: u8 = 9;
/// A gap in a client's clock.
pub const SKIP: u8 = 10;

/// The block is a map entry.
pub const HAS_KEY: u8 = 0x20;
/// The block was inserted before another element.
pub const HAS_RIGHT_ORIGIN: u8 = 0x40;
/// The block was inserted after another element.
pub const HAS_ORIGIN: u8 = 0x80;

// The kinds of shared types, in the first byte of such a block's content.
/// A `Y.Array`.
pub const ARRAY_TYPE: u8 = 0;
/// A `Y.Map`.
pub const MAP_TYPE: u8 = 1;
/// A `Y.Text`.
pub const TEXT_TYPE: u8 = 2;
/// A `Y.XmlElement`, whose name follows.
pub const XML_ELEMENT_TYPE: u8 = 3;
const XML_FRAGMENT_TYPE: u8 = 4;
const XML_TEXT_TYPE: u8 = 6;

// The first byte of each type of value.
const UNDEFINED_TAG: u8 = 127;
const NULL_TAG: u8 = 126;
/// An integer, with its sign in bit 6 of a variable-length number.
pub const INTEGER_TAG: u8 = 125;
const FLOAT32_TAG: u8 = 124;
const FLOAT64_TAG: u8 = 123;
const BIGINT_TAG: u8 = 122;
const FALSE_TAG: u8 = 121;
const TRUE_TAG: u8 = 120;
const STRING_TAG: u8 = 119;
const OBJECT_TAG: u8 = 118;
const ARRAY_TAG: u8 = 117;
const BYTES_TAG: u8 = 116;

/// The result of reading, or the reason why the input is malformed.
pub type Parsed<T = ()> = Result<T, &'static str>;

/// Returns the message for an invalid update.
fn malformed(reason: impl Display) -> String {
    format!("not a Yjs update in the v1 encoding: {reason}")
}

/// Checks that `update` is well-formed.
pub fn validate(update: &[u8]) -> Result<(), String> {
    decode(update, drop, drop)
}

/// Validates an update, and passes each block and each deleted range to a callback.
pub fn decode<'a>(
    update: &'a [u8],
    on_block: impl FnMut(Block<'a>),
    on_deletion: impl FnMut(Range<Id>),
) -> Result<(), String> {
    Parser::new(update).update(on_block, on_deletion).map_err(malformed)
}

/// Validates a state vector, and returns its entries in ascending order, and the bytes after it.
pub fn decode_state_vector(state_vector: &[u8]) -> Result<(Vec<Id>, &[u8]), String> {
    let (mut parser, mut ids) = (Parser::new(state_vector), Vec::new());
    let result = parser.repeat(|parser| parser.id().map(|id| ids.push(id)));
    result.map_err(|reason| format!("not a Yjs state vector: {reason}"))?;
    ids.sort_unstable();
    Ok((ids, &state_vector[parser.position..]))
}

/// Returns the size in bytes of the first `count` values of a decoded block.
pub fn size_of_values(content: &[u8], count: u32) -> usize {
    let mut parser = Parser::new(content);
    (0..count).for_each(|_| parser.value(0).expect("decoding validated the values"));
    parser.position
}

/// Reads an update, or the content of a block.
pub struct Parser<'a> {
    input: &'a [u8],
    position: usize,
}

impl<'a> Parser<'a> {
    /// Starts at the first byte of `input`.
    pub fn new(input: &'a [u8]) -> Self {
        Parser { input, position: 0 }
    }

    /// Returns the bytes that `read` consumes.
    fn consumed_by(&mut self, read: impl FnOnce(&mut Self) -> Parsed) -> Parsed<&'a [u8]> {
        let start = self.position;
        read(self).map(|()| &self.input[start..self.position])
    }

    fn take(&mut self, len: u64) -> Parsed<&'a [u8]> {
        let rest = &self.input[self.position..];
        let bytes = usize::try_from(len).ok().and_then(|len| rest.get(..len));
        let bytes = bytes.ok_or("it is truncated")?;
        self.position += bytes.len();
        Ok(bytes)
    }

    /// Reads one byte.
    pub fn byte(&mut self) -> Parsed<u8> {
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

    /// Reads a length, and then that many bytes.
    pub fn bytes(&mut self) -> Parsed<&'a [u8]> {
        let len = self.number(MAX_CLOCK)?;
        self.take(len)
    }

    /// Reads a length, and then that many bytes of UTF-8.
    pub fn string(&mut self) -> Parsed<&'a str> {
        str::from_utf8(self.bytes()?).map_err(|_| "a string is not UTF-8")
    }

    fn json(&mut self) -> Parsed {
        serde_json::from_str::<IgnoredAny>(self.string()?).map(drop).map_err(|_| "invalid JSON")
    }

    /// Reads a clock, or a number of elements.
    fn clock(&mut self) -> Parsed<u32> {
        self.number(MAX_CLOCK).map(|clock| clock as u32)
    }

    fn id(&mut self) -> Parsed<Id> {
        Ok(Id { client: self.number(MAX_CLIENT)?, clock: self.clock()? })
    }

    /// Reads a count, and then that many elements. Each must consume some input.
    fn repeat(&mut self, mut element: impl FnMut(&mut Self) -> Parsed) -> Parsed {
        (0..self.number(MAX_CLOCK)?).try_for_each(|_| element(self))
    }

    fn end(&self) -> Parsed {
        (self.position == self.input.len()).then_some(()).ok_or("it has trailing bytes")
    }

    fn update(
        &mut self,
        mut on_block: impl FnMut(Block<'a>),
        mut on_deletion: impl FnMut(Range<Id>),
    ) -> Parsed {
        self.per_client(|parser| {
            let count = parser.number(MAX_CLOCK)?;
            let mut id = parser.id()?;
            for _ in 0..count {
                let block = parser.block(id)?;
                id.clock = end_of_range(id.clock, block.len)?;
                if block.kind != SKIP {
                    on_block(block);
                }
            }
            Ok(id.client)
        })?;
        self.per_client(|parser| {
            let (client, mut end) = (parser.number(MAX_CLIENT)?, 0);
            parser.repeat(|parser| {
                let (start, len) = (parser.clock()?, parser.clock()?);
                let is_sorted = start >= std::mem::replace(&mut end, end_of_range(start, len)?);
                on_deletion(Id { client, clock: start }..Id { client, clock: end });
                is_sorted.then_some(()).ok_or("its deletions are not sorted")
            })?;
            Ok(client)
        })?;
        self.end()
    }

    /// Reads the sections of distinct clients. `section` returns the client's id.
    fn per_client(&mut self, mut section: impl FnMut(&mut Self) -> Parsed<u64>) -> Parsed {
        let mut clients = Vec::new();
        self.repeat(|parser| section(parser).map(|client| clients.push(client)))?;
        clients.sort_unstable();
        clients.is_sorted_by(|one, next| one < next).then_some(()).ok_or("a client is listed twice")
    }

    /// Reads the block with this id.
    fn block(&mut self, id: Id) -> Parsed<Block<'a>> {
        let info = self.byte()?;
        if info == COLLECTED || info == SKIP {
            return Ok(Block { kind: info, ..Block::collected(id, self.clock()?) });
        }
        let (kind, position) = (info & KIND_MASK, self.block_position(info, id)?);
        let (len, content) = match kind {
            DELETED => (self.clock()?, &[][..]),
            STRING => {
                let text = self.string()?;
                let len = if text.is_ascii() { text.len() } else { text.encode_utf16().count() };
                (len as u32, text.as_bytes())
            }
            VALUES => {
                let count = self.clock()?;
                (count, self.consumed_by(|parser| (0..count).try_for_each(|_| parser.value(0)))?)
            }
            _ => (1, self.consumed_by(|parser| parser.single_element(kind))?),
        };
        Ok(Block { kind, position, content, ..Block::collected(id, len) })
    }

    /// Reads the neighbours or the parent of the item with this id.
    fn block_position(&mut self, info: u8, id: Id) -> Parsed<Position<'a>> {
        let dependency = |parser: &mut Self| match parser.id()? {
            other if other.client == id.client && other >= id => {
                Err("an item depends on a later one")
            }
            other => Ok(other),
        };
        if info & (HAS_ORIGIN | HAS_RIGHT_ORIGIN) != 0 {
            let mut origin = |flag: u8| (info & flag != 0).then(|| dependency(self)).transpose();
            return Ok(Position::Between(origin(HAS_ORIGIN)?, origin(HAS_RIGHT_ORIGIN)?));
        }
        let is_in_root = self.number(1)? == 1;
        let parent = if is_in_root {
            Parent::Root(self.string()?)
        } else {
            Parent::Nested(dependency(self)?)
        };
        Ok(Position::First(parent, (info & HAS_KEY != 0).then(|| self.string()).transpose()?))
    }

    /// Reads content of length one.
    fn single_element(&mut self, kind: u8) -> Parsed {
        match kind {
            BINARY => self.bytes().map(drop),
            EMBED => self.json(),
            FORMAT => self.string().and_then(|_| self.json()),
            SHARED_TYPE => match self.byte()? {
                XML_ELEMENT_TYPE => self.string().map(drop),
                ARRAY_TYPE | MAP_TYPE | TEXT_TYPE | XML_FRAGMENT_TYPE | XML_TEXT_TYPE => Ok(()),
                _ => Err("the shared type is not supported"),
            },
            SUBDOCUMENT => self.string().and_then(|_| self.options()),
            _ => Err("the kind of content is not supported"),
        }
    }

    /// Reads the options of a subdocument, which must be an object.
    fn options(&mut self) -> Parsed {
        let is_object = self.input.get(self.position) == Some(&OBJECT_TAG);
        if is_object { self.value(0) } else { Err("a subdocument has no options") }
    }

    /// Validates a value in the encoding of lib0, without allocating.
    fn value(&mut self, depth: u32) -> Parsed {
        if depth == MAX_DEPTH {
            return Err("a value is nested more than 100 levels deep");
        }
        match self.byte()? {
            UNDEFINED_TAG | NULL_TAG | FALSE_TAG | TRUE_TAG => Ok(()),
            INTEGER_TAG => self.number(MAX_INTEGER_BITS).map(drop),
            FLOAT32_TAG => self.take(4).map(drop),
            FLOAT64_TAG | BIGINT_TAG => self.take(8).map(drop),
            STRING_TAG => self.string().map(drop),
            OBJECT_TAG => {
                self.repeat(|parser| parser.string().and_then(|_| parser.value(depth + 1)))
            }
            ARRAY_TAG => self.repeat(|parser| parser.value(depth + 1)),
            BYTES_TAG => self.bytes().map(drop),
            _ => Err("a value has an unknown type"),
        }
    }

    /// Decodes a value of a decoded block, whose validation has bounded the nesting.
    pub fn decode_value(&mut self) -> Parsed<Value> {
        Ok(match self.byte()? {
            UNDEFINED_TAG => Value::Undefined,
            NULL_TAG => Value::Null,
            tag @ (FALSE_TAG | TRUE_TAG) => Value::Bool(tag == TRUE_TAG),
            INTEGER_TAG => {
                let bits = self.number(MAX_INTEGER_BITS)?.cast_signed();
                let magnitude = (bits >> 7 << 6) | (bits & 0x3f);
                Value::Integer(if bits & 0x40 == 0 { magnitude } else { -magnitude })
            }
            FLOAT32_TAG => Value::Float(f32::from_be_bytes(self.array()?).into()),
            FLOAT64_TAG => Value::Float(f64::from_be_bytes(self.array()?)),
            BIGINT_TAG => Value::Integer(i64::from_be_bytes(self.array()?)),
            STRING_TAG => Value::String(self.string()?.to_owned()),
            OBJECT_TAG => {
                let count = self.number(MAX_CLOCK)?;
                let entry = |_| Ok((self.string()?.to_owned(), self.decode_value()?));
                Value::Object((0..count).map(entry).collect::<Parsed<_>>()?)
            }
            ARRAY_TAG => {
                let count = self.number(MAX_CLOCK)?;
                Value::Array((0..count).map(|_| self.decode_value()).collect::<Parsed<_>>()?)
            }
            BYTES_TAG => Value::Bytes(self.bytes()?.to_vec()),
            _ => return Err("a value has an unknown type"),
        })
    }

    fn array<const N: usize>(&mut self) -> Parsed<[u8; N]> {
        self.take(N as u64).map(|bytes| bytes.try_into().expect("it has this length"))
    }
}

fn end_of_range(start: u32, len: u32) -> Parsed<u32> {
    (len > 0 && u64::from(start + len) <= MAX_CLOCK)
        .then_some(start + len)
        .ok_or("a range is empty or too long")
}
