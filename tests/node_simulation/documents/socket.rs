//! A WebSocket client (RFC 6455) with a fixed key and mask. Libraries draw both from the operating
//! system, so a seed's network bytes would differ between runs.

use anyhow::ensure;
use bytes::{Buf, BytesMut};
use kinfold_net::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::site::Site;

const CONTINUATION: u8 = 0;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
/// The bit of the first byte that marks a message's last frame.
const FINAL: u8 = 0x80;
/// The bit of the second byte that announces a mask.
const MASKED: u8 = 0x80;
/// The length that announces a 16-bit length. No frame here needs more.
const EXTENDED_LENGTH: u8 = 126;
const MASK: [u8; 4] = *b"mask";

/// What a node sends.
pub enum Event {
    Message(BytesMut),
    Closed { code: u16, reason: String },
}

/// An open WebSocket.
pub struct Socket {
    stream: Stream,
    input: BytesMut,
    output: BytesMut,
    fragments: BytesMut,
}

impl Socket {
    /// Connects to a node, and completes the handshake.
    pub async fn connect(site: &Site, node: usize, path: &str) -> anyhow::Result<Self> {
        let mut stream = site.cluster.connect(node).await?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {}\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
            site.cluster.address(node)
        );
        stream.write_all(request.as_bytes()).await?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        ensure!(head.starts_with(b"HTTP/1.1 101"), "{}", head.escape_ascii());
        let [input, output, fragments] = Default::default();
        Ok(Socket { stream, input, output, fragments })
    }

    /// Sends a binary message.
    pub async fn send(&mut self, message: &[u8]) -> anyhow::Result<()> {
        self.queue_frame(BINARY, message);
        Ok(self.stream.write_all_buf(&mut self.output).await?)
    }

    /// Waits for the next event, and responds to pings. Cancelling the call loses nothing.
    pub async fn receive(&mut self) -> anyhow::Result<Event> {
        loop {
            self.stream.write_all_buf(&mut self.output).await?;
            let Some((first_byte, mut payload)) = self.take_frame() else {
                ensure!(self.stream.read_buf(&mut self.input).await? > 0, "the connection closed");
                continue;
            };
            match first_byte & !FINAL {
                BINARY | CONTINUATION => {
                    self.fragments.unsplit(payload);
                    if first_byte & FINAL != 0 {
                        return Ok(Event::Message(self.fragments.split()));
                    }
                }
                PING => self.queue_frame(PONG, &payload),
                CLOSE => {
                    let code = payload.get_u16();
                    return Ok(Event::Closed { code, reason: payload.escape_ascii().to_string() });
                }
                opcode => panic!("unexpected opcode {opcode}"),
            }
        }
    }

    fn queue_frame(&mut self, opcode: u8, payload: &[u8]) {
        let len = u16::try_from(payload.len()).expect("the message is small");
        self.output.extend([FINAL | opcode, MASKED | len.min(EXTENDED_LENGTH.into()) as u8]);
        if len >= EXTENDED_LENGTH.into() {
            self.output.extend(len.to_be_bytes());
        }
        self.output.extend(MASK);
        self.output.extend(payload.iter().zip(MASK.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    }

    /// Returns the first byte and the payload of the next frame, or `None` if it is incomplete.
    fn take_frame(&mut self) -> Option<(u8, BytesMut)> {
        let (header_len, len) = match self.input[..] {
            [_, len @ ..EXTENDED_LENGTH, ..] => (2, len.into()),
            [_, EXTENDED_LENGTH, high, low, ..] => (4, u16::from_be_bytes([high, low])),
            _ => return None,
        };
        let is_complete = self.input.len() >= header_len + usize::from(len);
        is_complete.then(|| (self.input.split_to(header_len)[0], self.input.split_to(len.into())))
    }
}
