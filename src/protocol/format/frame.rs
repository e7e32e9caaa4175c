//! Frames: how a message lies on the wire, and how bytes become messages again.
//!
//! Nothing here uses a socket. A stream is a sequence of frames, each of them
//!
//! ```text
//! byte 0        4             8                      8 + length
//! ┌─────────────┬─────────────┬──────────────────────┐
//! │ length, BE  │ CRC32C, BE  │ payload              │
//! │ u32         │ u32         │ postcard(Message)    │
//! └─────────────┴─────────────┴──────────────────────┘
//! ```
//!
//! `length` counts the payload alone, 1..=[`MAX_FRAME_BYTES`]; the checksum covers the payload. The
//! payload is the number of the variant of [`Message`] as a varint, and then its fields in order,
//! as postcard 1 lays them out in the format version on which the two sides agreed in their
//! handshake.
//!
//! Where the length has its highest bit set, these eight bytes are a *stamp* and no frame: the
//! second number is the sender's time in milliseconds when it wrote what follows, and the other
//! bits of the first number check it. A node sends stamps only to a peer that said in the handshake
//! that it reads them.
//!
//! Promises: any bytes decode to messages, a wish for more bytes, or an error, never to a panic;
//! every decoded message is well formed (its sibling sets obey their invariants); memory grows with
//! the bytes that arrived, never with a length that was only claimed. A whole frame that holds no
//! message of this release costs only itself: the stream goes on behind it
//! ([`FrameError::ends_stream`]). After a wrong length or checksum the stream ends, because it is
//! unknown where the next frame begins.

use bytes::{Buf, BytesMut};
use postcard::ser_flavors::Flavor;

use super::well_formed::is_well_formed;
use super::{TooNew, earlier};
use crate::message::{Message, MessageId, ReadAnswer};

/// The largest payload, in bytes. Sixty-four values of the default limit (1 MiB) fit, and so does
/// every set that a table with a reconciler is likely to hold. A hundred full siblings do not fit;
/// but both sides hold a whole frame in memory, and a frame that takes a second to send delays
/// every other message on its connection.
pub const MAX_FRAME_BYTES: usize = 64 << 20;

/// The length and the checksum, in bytes.
pub const HEADER_BYTES: usize = 8;

/// Set in the first number of a stamp.
const STAMP: u32 = 1 << 31;
/// Distinguishes a stamp from any other eight bytes.
const STAMP_MARK: u32 = u32::from_be_bytes(*b"kinf");

/// How much room a decoder makes before each read, in bytes: many small frames
/// per system call, and the most that an idle connection costs.
const READ_STEP_BYTES: usize = 64 << 10;

/// A decoder that grew beyond this many bytes for a large frame gives the memory
/// back when it is empty again.
const KEEP_BYTES: usize = 1 << 20;

/// Why bytes are no frames, or why a message does not fit into a frame.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The message is larger than a frame may be. Nothing was written.
    #[error("the message is larger than {MAX_FRAME_BYTES} bytes, the most that a frame holds")]
    TooLarge,
    /// The header claims a length that no frame has.
    #[error("a frame claims a payload of {claimed} bytes; 1 to {MAX_FRAME_BYTES} are allowed")]
    BadLength { claimed: u32 },
    /// The payload differs from what the peer sent.
    #[error("a frame's checksum is {found:08x} where its header says {claimed:08x}")]
    BadChecksum { claimed: u32, found: u32 },
    /// The peer's version cannot express the message. Nothing was written.
    #[error("the message cannot be said to this peer: {0}")]
    TooNew(#[from] TooNew),
    /// The checksum is right, but the payload is no message: the peer runs a newer release than it
    /// agreed to speak like, or has a bug.
    #[error(
        "a peer sent a message that this release cannot read (kind {kind}: {error}); if the peer \
         is of a newer release, upgrade this node"
    )]
    NotAMessage {
        /// The number of the variant.
        kind: u32,
        /// The message's id, if the payload begins with one.
        id: Option<MessageId>,
        error: postcard::Error,
    },
    /// The payload decodes, but breaks an invariant of its types.
    #[error("a frame holds a message whose {0} is malformed")]
    Malformed(&'static str),
}

impl FrameError {
    /// Whether nothing can be read behind the frame.
    pub fn ends_stream(&self) -> bool {
        matches!(self, Self::BadLength { .. } | Self::BadChecksum { .. })
    }
}

/// Appends to a buffer, up to a bound.
struct Appender<'a> {
    buffer: &'a mut BytesMut,
    /// The length that the buffer may reach.
    end: usize,
}

impl Flavor for Appender<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        if self.end - self.buffer.len() < bytes.len() {
            return Err(postcard::Error::SerializeBufferFull);
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Counts what would be appended.
struct Counter(usize);

impl Flavor for Counter {
    type Output = usize;

    fn try_push(&mut self, _: u8) -> postcard::Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0 += bytes.len();
        Ok(())
    }

    fn finalize(self) -> postcard::Result<usize> {
        Ok(self.0)
    }
}

/// How long the message's frame is, including its header, even if frames may not be that long. This
/// goes through the message but not through its values.
fn frame_bytes(message: &Message) -> usize {
    postcard::serialize_with_flavor(message, Counter(HEADER_BYTES))
        .expect("messages hold nothing that postcard cannot encode")
}

/// An upper estimate of the length of the message's frame, which a queue counts for it. It does not
/// go through the messages that client requests send.
pub fn room_for(message: &Message) -> usize {
    let room = match message {
        Message::Read { key, .. } => MAX_SMALL_FRAME_BYTES + key.as_bytes().len(),
        Message::Write { key, set, .. } => {
            MAX_SMALL_FRAME_BYTES + key.as_bytes().len() + set.room_bytes()
        }
        Message::ReadAnswer { answer: Ok(ReadAnswer::State(set)), .. } => {
            MAX_SMALL_FRAME_BYTES + set.room_bytes()
        }
        Message::ReadAnswer { answer: Ok(ReadAnswer::Hash { .. }), .. }
        | Message::WriteAnswer { answer: Ok(()), .. }
        | Message::Probe { .. }
        | Message::ProbeAnswer { .. } => MAX_SMALL_FRAME_BYTES,
        other => return frame_bytes(other),
    };
    // A message that might not fit is measured, because it must not be refused because of an
    // estimate.
    if room > MAX_FRAME_BYTES {
        return frame_bytes(message);
    }
    room
}

/// The largest frame of a message of numbers only: at most five of ten bytes, and a hash.
const MAX_SMALL_FRAME_BYTES: usize = HEADER_BYTES + 5 * 10 + 16;

/// Appends the message's frame in this format version to the buffer, or leaves the
/// buffer as it was.
pub fn encode(message: &Message, version: u32, buffer: &mut BytesMut) -> Result<(), FrameError> {
    let start = buffer.len();
    let payload_start = start + HEADER_BYTES;
    buffer.extend_from_slice(&[0; HEADER_BYTES]);
    let appender = Appender { end: payload_start + MAX_FRAME_BYTES, buffer };
    let written = super::in_version(version, || earlier::write(message, appender));
    let failed = match written {
        Ok(Ok(())) => None,
        Ok(Err(error)) => {
            assert_eq!(
                error,
                postcard::Error::SerializeBufferFull,
                "messages hold nothing that postcard cannot encode"
            );
            Some(FrameError::TooLarge)
        }
        Err(too_new) => Some(too_new.into()),
    };
    if let Some(error) = failed {
        buffer.truncate(start);
        return Err(error);
    }
    let payload = &buffer[payload_start..];
    let length = u32::try_from(payload.len()).expect("a frame's length is bounded");
    let checksum = crc32c::crc32c(payload);
    buffer[start..start + 4].copy_from_slice(&length.to_be_bytes());
    buffer[start + 4..payload_start].copy_from_slice(&checksum.to_be_bytes());
    Ok(())
}

/// Appends a stamp: the sender writes what follows at this time of its own.
pub fn stamp(sent_ms: u32, buffer: &mut BytesMut) {
    let stamp = u64::from(stamp_head(sent_ms)) << 32 | u64::from(sent_ms);
    buffer.extend_from_slice(&stamp.to_be_bytes());
}

/// The first number of a stamp with this time. A change of any single bit in the two numbers shows.
fn stamp_head(sent_ms: u32) -> u32 {
    STAMP | sent_ms ^ sent_ms >> 31 ^ STAMP_MARK
}

/// Cuts a stream of bytes into messages.
pub struct Decoder {
    buffer: BytesMut,
    version: u32,
    /// The time in the last stamp, until the connection takes it.
    sent_ms: Option<u32>,
}

impl Decoder {
    /// A decoder at the beginning of a stream of this format version.
    pub fn new(version: u32) -> Self {
        Decoder { buffer: BytesMut::new(), version, sent_ms: None }
    }

    /// The sender's time when it wrote what arrived since the last stamp. Each stamp is returned
    /// once.
    pub fn take_sent_ms(&mut self) -> Option<u32> {
        self.sent_ms.take()
    }

    /// The buffer to which the connection appends the bytes that it read, with room for one read.
    pub fn buffer(&mut self) -> &mut BytesMut {
        if self.buffer.is_empty() && self.buffer.capacity() > KEEP_BYTES {
            self.buffer = BytesMut::new();
        }
        // Beyond this step, the buffer grows only with bytes that have arrived.
        self.buffer.reserve(READ_STEP_BYTES);
        &mut self.buffer
    }

    /// Whether the stream may end here, because the decoder holds no part of a frame.
    pub fn is_between_frames(&self) -> bool {
        self.buffer.is_empty()
    }

    /// The next message; none when more bytes are needed. After an error that [ends the
    /// stream](FrameError::ends_stream) the decoder is of no more use. Any other error concerns one
    /// frame, which the decoder passes over.
    pub fn next_message(&mut self) -> Result<Option<Message>, FrameError> {
        while let Some((claimed, checksum)) = self.header() {
            if claimed & STAMP != 0 && claimed == stamp_head(checksum) {
                self.sent_ms = Some(checksum);
                self.buffer.advance(HEADER_BYTES);
                continue;
            }
            let length = claimed as usize;
            if !(1..=MAX_FRAME_BYTES).contains(&length) {
                return Err(FrameError::BadLength { claimed });
            }
            let Some(payload) = self.buffer.get(HEADER_BYTES..HEADER_BYTES + length) else {
                return Ok(None);
            };
            let found = crc32c::crc32c(payload);
            if found != checksum {
                return Err(FrameError::BadChecksum { claimed: checksum, found });
            }
            let message = decode_payload(payload, self.version);
            self.buffer.advance(HEADER_BYTES + length);
            return message.map(Some);
        }
        Ok(None)
    }

    /// The length and the checksum that the next frame claims, or the two numbers of a stamp; none
    /// when more bytes are needed.
    fn header(&self) -> Option<(u32, u32)> {
        let header = u64::from_be_bytes(*self.buffer.first_chunk::<HEADER_BYTES>()?);
        Some(((header >> 32) as u32, header as u32))
    }
}

/// Decodes bytes that are one frame of this format version and nothing else.
pub fn decode_one(frame: &[u8], version: u32) -> Result<Option<Message>, FrameError> {
    let mut decoder = Decoder::new(version);
    decoder.buffer.extend_from_slice(frame);
    decoder.next_message()
}

fn decode_payload(payload: &[u8], version: u32) -> Result<Message, FrameError> {
    let read = super::in_version(version, || earlier::read(payload));
    let read = read.unwrap_or(Err(postcard::Error::DeserializeBadEncoding));
    let (message, rest) = read.map_err(|error| {
        // Every message of a later release begins with its id.
        let start = postcard::take_from_bytes::<(u32, MessageId)>(payload).ok();
        FrameError::NotAMessage {
            kind: start.map_or(u32::MAX, |((kind, _), _)| kind),
            id: start.map(|((_, id), _)| id),
            error,
        }
    })?;
    if !rest.is_empty() {
        return Err(FrameError::Malformed("end"));
    }
    if !is_well_formed(&message) {
        return Err(FrameError::Malformed("content"));
    }
    Ok(message)
}

#[cfg(test)]
mod tests;
