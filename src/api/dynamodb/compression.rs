//! Compressed request and response bodies: `Content-Encoding` and `Accept-Encoding`.
//!
//! Guarantees: decompression stops at the size limit, and its output counts against the node's
//! memory limit before it is allocated. All compression work runs on blocking threads, because even
//! an input that produces no output can take seconds.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::bufread::{GzEncoder, MultiGzDecoder, ZlibDecoder, ZlibEncoder};
use hyper::HeaderMap;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderName};
use kinfold_api::held_bytes::Hold;
use kinfold_node::host;
use tokio::runtime::Handle;

use crate::error::{self, Result};

/// Smaller responses fit into a few packets, so they are not worth compressing.
const MIN_COMPRESSED_RESPONSE_BYTES: usize = 4 << 10;
/// The output of the first decompression step, which is enough for most requests. Each further
/// step doubles the total.
const FIRST_STEP_BYTES: u64 = 64 << 10;
/// `Content-Encoding` values of an uncompressed body. Some older AWS clients send `amz-1.0`.
const IDENTITY_ENCODINGS: [&str; 3] = ["", "identity", "amz-1.0"];

/// A supported content coding (RFC 9110, section 8.4.1).
#[derive(Clone, Copy)]
pub enum Encoding {
    Gzip,
    /// The zlib format.
    Deflate,
}

/// Iterates over the elements of a comma-separated header.
fn list_elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or("?"));
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns the q-value that `Accept-Encoding` gives to `coding`, or `None` if it is not listed.
fn quality(headers: &HeaderMap, coding: &str) -> Option<f32> {
    list_elements(headers, ACCEPT_ENCODING).find_map(|element| {
        let (name, weight) = element.split_once(';').unwrap_or((element, "q=1"));
        let quality = weight.split_once('=')?.1.trim().parse().ok()?;
        name.trim().eq_ignore_ascii_case(coding).then_some(quality)
    })
}

impl Encoding {
    /// Returns the coding's name in HTTP headers.
    pub fn name(self) -> &'static str {
        match self {
            Encoding::Gzip => "gzip",
            Encoding::Deflate => "deflate",
        }
    }

    /// Returns the coding of a request body, or `None` if it is not compressed. Fails if the coding
    /// is unknown or if there are several.
    pub fn of_request(headers: &HeaderMap) -> Result<Option<Self>> {
        let mut encoding = None;
        for name in list_elements(headers, CONTENT_ENCODING) {
            match (name.to_ascii_lowercase().as_str(), encoding) {
                ("gzip" | "x-gzip", None) => encoding = Some(Encoding::Gzip),
                ("deflate", None) => encoding = Some(Encoding::Deflate),
                (name, _) if IDENTITY_ENCODINGS.contains(&name) => {}
                _ => return Err(error::unsupported_encoding(name)),
            }
        }
        Ok(encoding)
    }

    /// Returns the coding that the client prefers, or `None` if the response stays uncompressed.
    pub fn for_response(headers: &HeaderMap, body_bytes: usize) -> Option<Self> {
        // Some proxies, such as Caddy, ask for gzip on their own and decompress the response, which
        // would invalidate its checksum.
        let is_proxied = headers.contains_key("x-forwarded-for");
        if body_bytes < MIN_COMPRESSED_RESPONSE_BYTES || is_proxied {
            return None;
        }
        let [gzip, deflate, identity] = ["gzip", "deflate", "identity"]
            .map(|coding| quality(headers, coding).or(quality(headers, "*")).unwrap_or(0.0));
        let (encoding, best) =
            if deflate > gzip { (Encoding::Deflate, deflate) } else { (Encoding::Gzip, gzip) };
        (best > 0.0 && best >= identity).then_some(encoding)
    }

    /// Decompresses a request body. Fails if the result exceeds `limit_bytes`.
    pub async fn decompress(self, body: Bytes, limit_bytes: u64, hold: &mut Hold) -> Result<Bytes> {
        let mut decoder: Box<dyn Read + Send> = match self {
            Encoding::Gzip => Box::new(MultiGzDecoder::new(body.reader())),
            Encoding::Deflate => Box::new(ZlibDecoder::new(body.reader())),
        };
        let mut output = Vec::new();
        let mut reserved_bytes = 0;
        // A step that does not fill its reservation has reached the end of the body.
        while output.len() as u64 == reserved_bytes {
            if reserved_bytes > limit_bytes {
                return Err(error::body_too_large());
            }
            let step_bytes =
                reserved_bytes.max(FIRST_STEP_BYTES).min(limit_bytes + 1 - reserved_bytes);
            reserved_bytes += step_bytes;
            hold.resize(reserved_bytes)?;
            let step = host::spawn_blocking(&Handle::current(), move || {
                output.reserve_exact(step_bytes as usize);
                decoder.by_ref().take(step_bytes).read_to_end(&mut output)?;
                io::Result::Ok((decoder, output))
            });
            let result = step.await.map_err(|cause| error::internal(cause).before_execution())?;
            (decoder, output) = result.map_err(|cause| error::corrupt_body(self.name(), cause))?;
        }
        Ok(output.into())
    }

    /// Compresses a response body. Returns `None` if the runtime is shutting down.
    pub async fn compress(self, body: Bytes) -> Option<Bytes> {
        let task = host::spawn_blocking(&Handle::current(), move || {
            let (mut output, level) = (Vec::new(), Compression::fast());
            let result = match self {
                Encoding::Gzip => GzEncoder::new(&body[..], level).read_to_end(&mut output),
                Encoding::Deflate => ZlibEncoder::new(&body[..], level).read_to_end(&mut output),
            };
            result.expect("compression in memory does not fail");
            Bytes::from(output)
        });
        task.await.ok()
    }
}
