//! Framing of peer messages. Does no I/O.
//!
//! A stream is a sequence of frames:
//!
//! ```text
//! byte 0        4             8                      8 + length
//! ┌─────────────┬─────────────┬──────────────────────┐
//! │ length, BE  │ CRC32C, BE  │ payload              │
//! │ u32         │ u32         │ postcard(Message)    │
//! └─────────────┴─────────────┴──────────────────────┘
//! ```
//!
//! `length` is the payload size, in 1..=[`MAX_FRAME_BYTES`], and the checksum covers the payload.
//! The payload is a [`Message`] in postcard 1 (a varint tag, then the fields), in the format
//! version negotiated in the handshake.
//!
//! If the top bit of `length` is set, the 8 bytes are a *timestamp header* instead. The second word
//! is the sender's clock in milliseconds when it wrote the following frames, and the rest of the
//! first word is a check value. Markers are sent only to peers that announced support in the
//! handshake.
//!
//! Guarantees: decoding never panics, and every decoded message is well formed. Memory grows with
//! the bytes received, not with the declared length. An intact frame with an undecodable message is
//! skipped. A bad length or checksum ends the stream, since the next frame boundary is unknown
//! ([`FrameError::ends_stream`]).

use std::convert::Infallible;

use bytes::{Buf, BytesMut};
use kinfold_causality::format::DecodeError;
use postcard::ser_flavors::Flavor;
use postcard::{BufferFull, SerializerError};
use serde::de::Error as _;

use super::RequiresNewerFormat;
use super::well_formed::is_well_formed;
use crate::message::{Message, MessageId, ReadResponse};

/// Maximum payload size of a frame. Large enough for the siblings that six isolated nodes accept for
/// one item. Kept no larger because both peers buffer whole frames, and a huge frame causes
/// head-of-line blocking.
pub const MAX_FRAME_BYTES: usize = 256 << 20;

/// Size of the frame header: length and checksum.
pub const HEADER_BYTES: usize = 8;

/// Bit of a frame header's length field that marks the header as carrying the sender's timestamp,
/// with no payload.
const TIMESTAMP_FLAG: u32 = 1 << 31;
/// Constant XORed into the checksum of a timestamp header, so that corrupt bytes are unlikely to
/// pass as a timestamp.
const TIMESTAMP_MAGIC: u32 = u32::from_be_bytes(*b"kinf");

/// Buffer space reserved before each read. Allows many small frames per system call, and bounds the
/// memory of an idle connection.
const READ_RESERVE_BYTES: usize = 64 << 10;

/// A decoder releases a buffer larger than this once it is empty.
const MAX_RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// An error in encoding or decoding a frame.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The message exceeds the maximum frame size. Nothing was written.
    #[error("the message exceeds the maximum frame size of the peer's release")]
    TooLarge,
    /// The length in the header is out of range.
    #[error("a frame claims a payload of {declared} bytes, which is out of range")]
    BadLength { declared: u32 },
    /// The payload does not match its checksum.
    #[error("a frame's checksum is {found:08x} where its header says {declared:08x}")]
    BadChecksum { declared: u32, found: u32 },
    /// The peer's format version cannot represent the message. Nothing was written.
    #[error("the message cannot be encoded for this peer: {0}")]
    TooNew(#[from] RequiresNewerFormat),
    /// The checksum matches, but the payload does not decode. The peer uses a newer format than it
    /// negotiated, or has a bug.
    #[error(
        "a peer sent a message that this release cannot read (kind {kind}: {error}); if the peer \
         is of a newer release, upgrade this node"
    )]
    UndecodableMessage {
        /// The message's variant tag.
        kind: u32,
        /// The message's id, if the payload begins with one.
        id: Option<MessageId>,
        error: DecodeError,
    },
    /// The payload decodes, but violates an invariant.
    #[error("a frame holds a message whose {0} is malformed")]
    Malformed(&'static str),
}

impl FrameError {
    /// Returns whether frame boundaries are lost, so that the connection must be closed.
    pub fn ends_stream(&self) -> bool {
        matches!(self, Self::BadLength { .. } | Self::BadChecksum { .. })
    }
}

/// A postcard output that appends to a buffer up to a size limit.
struct BoundedWriter<'a> {
    buffer: &'a mut BytesMut,
    max_len: usize,
}

impl Flavor for BoundedWriter<'_> {
    type Output = ();
    type PushError = BufferFull;
    type FinalizeError = Infallible;

    fn try_push(&mut self, byte: u8) -> Result<(), BufferFull> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        if self.max_len - self.buffer.len() < bytes.len() {
            return Err(BufferFull);
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Returns the exact frame size including the header, even if it exceeds the limit. Does not copy
/// values.
fn frame_bytes(message: &Message) -> usize {
    HEADER_BYTES + postcard::serialized_size(message).expect("messages are always serializable")
}

/// Returns an upper bound on the frame size, for send queue accounting. Avoids serializing hot-path
/// messages.
pub fn max_frame_bytes(message: &Message) -> usize {
    let estimated_bytes = match message {
        Message::Read { key, .. } => MAX_SMALL_FRAME_BYTES + key.as_bytes().len(),
        Message::Write { key, set, .. } => {
            MAX_SMALL_FRAME_BYTES + key.as_bytes().len() + set.max_encoded_bytes()
        }
        Message::Propose { key, set, key_hashes, .. } => {
            MAX_SMALL_FRAME_BYTES
                + key.as_bytes().len()
                + set.max_encoded_bytes()
                + 10 * key_hashes.len()
        }
        Message::ReadResponse { response: Ok(ReadResponse::State(set)), .. } => {
            MAX_SMALL_FRAME_BYTES + set.max_encoded_bytes()
        }
        Message::ReadResponse { response: Ok(ReadResponse::Hash { .. }), .. }
        | Message::WriteResponse { response: Ok(()), .. }
        | Message::Probe { .. }
        | Message::ProbeResponse { .. } => MAX_SMALL_FRAME_BYTES,
        other_message => return frame_bytes(other_message),
    };
    // If the estimate exceeds the frame size limit, compute the exact size, so that an overestimate
    // never causes a rejection.
    if estimated_bytes > MAX_FRAME_BYTES {
        return frame_bytes(message);
    }
    estimated_bytes
}

/// Upper bound on a frame without keys or values: five 10-byte varints and a hash.
const MAX_SMALL_FRAME_BYTES: usize = HEADER_BYTES + 5 * 10 + 16;

/// Appends the message's frame in the given format version. Leaves the buffer unchanged on error.
pub fn encode(message: &Message, version: u32, buffer: &mut BytesMut) -> Result<(), FrameError> {
    let frame_start = buffer.len();
    let payload_start = frame_start + HEADER_BYTES;
    buffer.extend_from_slice(&[0; HEADER_BYTES]);
    let writer = BoundedWriter { max_len: payload_start + MAX_FRAME_BYTES, buffer };
    let encode_result =
        super::with_version(version, || postcard::serialize_with_flavor(message, writer));
    let failure = match encode_result {
        Ok(Ok(())) => None,
        Ok(Err(SerializerError::PushError(BufferFull))) => Some(FrameError::TooLarge),
        Ok(Err(error)) => unreachable!("messages are always serializable: {error}"),
        Err(format_error) => Some(format_error.into()),
    };
    if let Some(error) = failure {
        buffer.truncate(frame_start);
        return Err(error);
    }
    let payload = &buffer[payload_start..];
    let length = u32::try_from(payload.len()).expect("a frame's length is bounded");
    let checksum = crc32c::crc32c(payload);
    buffer[frame_start..frame_start + 4].copy_from_slice(&length.to_be_bytes());
    buffer[frame_start + 4..payload_start].copy_from_slice(&checksum.to_be_bytes());
    Ok(())
}

/// Appends an 8-byte timestamp header that tells the receiver when the following frames were sent.
pub fn encode_timestamp(sent_ms: u32, buffer: &mut BytesMut) {
    let timestamp_header = u64::from(timestamp_check_word(sent_ms)) << 32 | u64::from(sent_ms);
    buffer.extend_from_slice(&timestamp_header.to_be_bytes());
}

/// Returns the first 32-bit word of a timestamp header: [`TIMESTAMP_FLAG`] plus a checksum of
/// `sent_ms` that detects any single-bit error.
fn timestamp_check_word(sent_ms: u32) -> u32 {
    TIMESTAMP_FLAG | sent_ms ^ sent_ms >> 31 ^ TIMESTAMP_MAGIC
}

/// An incremental decoder that splits a byte stream into messages.
pub struct Decoder {
    buffer: BytesMut,
    version: u32,
    /// The most recent send timestamp that the peer wrote to the stream. Cleared by `take_sent_ms`.
    sent_ms: Option<u32>,
}

impl Decoder {
    /// Creates a decoder for a stream in the given format version.
    pub fn new(version: u32) -> Self {
        Decoder { buffer: BytesMut::new(), version, sent_ms: None }
    }

    /// Takes the most recent send timestamp that the peer wrote to the stream. Returns `None` if no
    /// timestamp has arrived since the last call.
    pub fn take_sent_ms(&mut self) -> Option<u32> {
        self.sent_ms.take()
    }

    /// Returns the receive buffer, with space reserved for one read.
    pub fn buffer(&mut self) -> &mut BytesMut {
        if self.buffer.is_empty() && self.buffer.capacity() > MAX_RETAINED_BUFFER_BYTES {
            self.buffer = BytesMut::new();
        }
        // Reserve a fixed amount, never the untrusted length from a frame header.
        self.buffer.reserve(READ_RESERVE_BYTES);
        &mut self.buffer
    }

    /// Returns whether no partial frame is buffered, so that the stream can end cleanly.
    pub fn is_between_frames(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Decodes the next message, or returns `None` if more bytes are needed. After an error that
    /// [ends the stream](FrameError::ends_stream), the decoder is unusable. Other errors skip one
    /// frame.
    pub fn next_message(&mut self) -> Result<Option<Message>, FrameError> {
        while let Some((declared_length, checksum)) = self.peek_header() {
            if declared_length & TIMESTAMP_FLAG != 0
                && declared_length == timestamp_check_word(checksum)
            {
                self.sent_ms = Some(checksum);
                self.buffer.advance(HEADER_BYTES);
                continue;
            }
            let length = declared_length as usize;
            if !(1..=MAX_FRAME_BYTES).contains(&length) {
                return Err(FrameError::BadLength { declared: declared_length });
            }
            let Some(payload) = self.buffer.get(HEADER_BYTES..HEADER_BYTES + length) else {
                return Ok(None);
            };
            let computed_checksum = crc32c::crc32c(payload);
            if computed_checksum != checksum {
                return Err(FrameError::BadChecksum {
                    declared: checksum,
                    found: computed_checksum,
                });
            }
            let message = decode_payload(payload, self.version);
            self.buffer.advance(HEADER_BYTES + length);
            return message.map(Some);
        }
        Ok(None)
    }

    /// Peeks at the next 8-byte header as two 32-bit words. Returns `None` if fewer than 8 bytes
    /// are buffered.
    fn peek_header(&self) -> Option<(u32, u32)> {
        let header = u64::from_be_bytes(*self.buffer.first_chunk::<HEADER_BYTES>()?);
        Some(((header >> 32) as u32, header as u32))
    }
}

/// Decodes a single frame. Returns `None` if it is incomplete.
pub fn decode_one(frame: &[u8], version: u32) -> Result<Option<Message>, FrameError> {
    let mut decoder = Decoder::new(version);
    decoder.buffer.extend_from_slice(frame);
    decoder.next_message()
}

fn decode_payload(payload: &[u8], version: u32) -> Result<Message, FrameError> {
    let decoded = super::with_version(version, || postcard::take_from_bytes(payload));
    let decoded = decoded.map_err(DecodeError::custom).flatten();
    let (message, trailing_bytes) = decoded.map_err(|error| {
        // Try to extract the tag and id of the undecodable message: messages added by later
        // releases start with both.
        let tag_and_id = postcard::take_from_bytes::<(u32, MessageId)>(payload).ok();
        FrameError::UndecodableMessage {
            kind: tag_and_id.map_or(u32::MAX, |((kind, _), _)| kind),
            id: tag_and_id.map(|((_, id), _)| id),
            error,
        }
    })?;
    if !trailing_bytes.is_empty() {
        return Err(FrameError::Malformed("end"));
    }
    if !is_well_formed(&message) {
        return Err(FrameError::Malformed("content"));
    }
    Ok(message)
}

#[cfg(test)]
mod tests;
