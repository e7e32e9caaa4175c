//! Wire compatibility with releases before 0.3.
//!
//! Those releases have a separate request and response message per feature. This module translates
//! them to and from [`Message::PeerRequest`] and [`Message::PeerResponse`]. Request types added
//! later cannot be encoded in those versions.

use kinfold_causality::format::DecodeError;
use kinfold_causality::id::TableId;
use postcard::SerializerError;
use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

use super::{FIRST_VERSION, active_version, require_version};
use crate::changes::{self, ChangeLogStart, PartitionSet};
use crate::message::{Message, MessageId};
use crate::rpc::{PeerRequest, PeerResponse};

/// The first format version in which all features share one request and one response message.
const GENERIC_RPC_MIN_VERSION: u32 = 5;

/// The message tag of an anti-entropy request in releases before 0.3. On the wire, the message id
/// follows the tag.
const TAG_ANTI_ENTROPY: u32 = 12;
const TAG_ANTI_ENTROPY_RESPONSE: u32 = 13;
/// The highest variant tag that release 0.1 can decode.
const LAST_TAG_OF_0_1: u32 = 16;
const TAG_SCAN: u32 = 18;
const TAG_SCAN_RESPONSE: u32 = 19;
const TAG_USAGE: u32 = 20;
const TAG_CHANGES: u32 = 21;
const TAG_CHANGES_RESPONSE: u32 = 22;

/// Encodes a message in the connection's format version.
pub(super) fn encode_message<F: Flavor>(
    message: &Message,
    flavor: F,
) -> Result<F::Output, SerializerError<F::PushError, F::FinalizeError>> {
    if active_version() >= GENERIC_RPC_MIN_VERSION {
        return postcard::serialize_with_flavor(message, flavor);
    }
    let request = match message {
        Message::PeerRequest { id, request } => Some((id, &**request)),
        _ => None,
    };
    match request {
        Some((id, PeerRequest::AntiEntropy(request))) => {
            return encode_tagged(TAG_ANTI_ENTROPY, id, request, flavor);
        }
        Some((id, PeerRequest::Scan(request))) => {
            return encode_tagged(TAG_SCAN, id, request, flavor);
        }
        Some((id, PeerRequest::Changes(changes::ChangeLogRequest::Read(request)))) => {
            return encode_tagged(TAG_CHANGES, id, request, flavor);
        }
        Some((id, PeerRequest::Changes(changes::ChangeLogRequest::Poll(table)))) => {
            return encode_tagged(TAG_CHANGES, id, &legacy_poll_request(*table), flavor);
        }
        // Leave other request types unchanged: they were added in release 0.3 or later and have no
        // legacy encoding.
        _ => {}
    }
    match message {
        Message::PeerResponse { id, response: PeerResponse::AntiEntropy(response) } => {
            encode_tagged(TAG_ANTI_ENTROPY_RESPONSE, id, response, flavor)
        }
        Message::PeerResponse { id, response: PeerResponse::Scan(response) } => {
            encode_tagged(TAG_SCAN_RESPONSE, id, response, flavor)
        }
        Message::PeerResponse { id, response: PeerResponse::Changes(response) } => {
            encode_tagged(TAG_CHANGES_RESPONSE, id, response, flavor)
        }
        Message::RateLimitUsage { id, usage } => encode_tagged(TAG_USAGE, id, usage, flavor),
        // Serialize all other messages directly: they need no translation for older format
        // versions.
        _ => postcard::serialize_with_flavor(message, flavor),
    }
}

fn encode_tagged<F: Flavor>(
    tag: u32,
    id: &MessageId,
    body: &impl Serialize,
    flavor: F,
) -> Result<F::Output, SerializerError<F::PushError, F::FinalizeError>> {
    if tag > LAST_TAG_OF_0_1 && active_version() == FIRST_VERSION {
        require_version(FIRST_VERSION + 1);
    }
    postcard::serialize_with_flavor(&(tag, id, body), flavor)
}

/// Decodes a message in the connection's format version. Also returns the remaining bytes.
pub(super) fn decode_message(payload: &[u8]) -> Result<(Message, &[u8]), DecodeError> {
    if active_version() >= GENERIC_RPC_MIN_VERSION {
        return postcard::take_from_bytes(payload);
    }
    let wrap_request = |id, request| Message::PeerRequest { id, request: Box::new(request) };
    let response = |id, response| Message::PeerResponse { id, response };
    let (tag, _) = postcard::take_from_bytes::<u32>(payload)?;
    match tag {
        TAG_ANTI_ENTROPY => {
            decode_tagged(payload, |id, body| wrap_request(id, PeerRequest::AntiEntropy(body)))
        }
        TAG_ANTI_ENTROPY_RESPONSE => {
            decode_tagged(payload, |id, body| response(id, PeerResponse::AntiEntropy(body)))
        }
        TAG_SCAN => decode_tagged(payload, |id, body| wrap_request(id, PeerRequest::Scan(body))),
        TAG_SCAN_RESPONSE => {
            decode_tagged(payload, |id, body| response(id, PeerResponse::Scan(body)))
        }
        TAG_USAGE => decode_tagged(payload, |id, usage| Message::RateLimitUsage { id, usage }),
        TAG_CHANGES => decode_tagged(payload, |id, body: changes::ChangeLogRead| {
            let request = match body.limit {
                0 => changes::ChangeLogRequest::Poll(body.table),
                _ => changes::ChangeLogRequest::Read(body),
            };
            wrap_request(id, PeerRequest::Changes(request))
        }),
        TAG_CHANGES_RESPONSE => {
            decode_tagged(payload, |id, body| response(id, PeerResponse::Changes(body)))
        }
        _ => postcard::take_from_bytes(payload),
    }
}

fn decode_tagged<'a, T: Deserialize<'a>>(
    payload: &'a [u8],
    build_message: impl FnOnce(MessageId, T) -> Message,
) -> Result<(Message, &'a [u8]), DecodeError> {
    let ((_, id, body), rest) = postcard::take_from_bytes::<(u32, MessageId, T)>(payload)?;
    Ok((build_message(id, body), rest))
}

/// Builds the pre-0.3 form of a change log poll: a read with limit 0.
fn legacy_poll_request(table: TableId) -> changes::ChangeLogRead {
    changes::ChangeLogRead {
        table,
        partitions: PartitionSet::default(),
        start: ChangeLogStart::Now,
        subscribed_at_us: 0,
        is_within_retention: true,
        limit: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::frame::{decode_one, encode};

    #[test]
    fn poll_uses_release_0_2_encoding() {
        let message = Message::PeerRequest {
            id: MessageId(128),
            request: PeerRequest::Changes(changes::ChangeLogRequest::Poll(TableId(7))).into(),
        };
        let mut frame = bytes::BytesMut::new();
        encode(&message, 4, &mut frame).expect("release 0.2 supports polls");
        // The expected bytes are the tag, message id and table id, followed by: no partitions,
        // start from now, subscribed at 0, within retention, limit 0.
        assert_eq!(frame[8..], [21, 0x80, 1, 7, 0, 0, 0, 1, 0]);
        assert_eq!(decode_one(&frame, 4), Ok(Some(message)));
    }
}
