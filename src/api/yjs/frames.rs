//! Encodes and decodes the messages of the `y-websocket` protocol.
//!
//! A message is a sequence of variable-length integers and length-prefixed byte strings.

use bytes::Bytes;
use serde::de::IgnoredAny;

const SYNC: u8 = 0;
const AWARENESS: u8 = 1;
const QUERY_AWARENESS: u8 = 3;

/// The second byte of a sync message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncKind {
    /// Holds the sender's state vector, and asks for a `Response`.
    Request = 0,
    /// Holds the update that the other side lacked.
    Response = 1,
    /// Holds an edit.
    Update = 2,
}

/// A message from a client.
#[derive(PartialEq, Eq, Debug)]
pub enum ClientMessage {
    Sync(SyncKind, Bytes),
    Presence(Vec<PresenceEntry>),
    QueryPresence,
    /// A type that an application or another provider has defined. Servers ignore it.
    Unknown,
}

/// One client's presence, which Yjs calls its awareness state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PresenceEntry {
    pub client: u64,
    pub clock: u64,
    /// The state as JSON, or `None` if the client has left.
    pub state: Option<Bytes>,
}

/// Removes an integer that JavaScript represents exactly from the front of `input`.
pub fn take_number(input: &mut Bytes) -> Option<u64> {
    let len = 1 + input.iter().take(8).position(|byte| *byte < 0x80)?;
    let bytes = input.split_to(len);
    let number = bytes.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    (number < 1 << 53).then_some(number)
}

fn take_bytes(input: &mut Bytes) -> Option<Bytes> {
    let len = usize::try_from(take_number(input)?).ok()?;
    (len <= input.len()).then(|| input.split_to(len))
}

fn put_number(output: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        output.push(number as u8 | 0x80);
        number >>= 7;
    }
    output.push(number as u8);
}

fn put_bytes(output: &mut Vec<u8>, bytes: &[u8]) {
    put_number(output, bytes.len() as u64);
    output.extend_from_slice(bytes);
}

/// Returns whether a message has the type of sync messages.
pub fn is_sync(message: &[u8]) -> bool {
    message.first() == Some(&SYNC)
}

/// Decodes a message, or returns `None` if it is malformed. The result shares no memory with
/// `message`, which would keep a socket's whole read buffer alive.
pub fn decode(message: &[u8]) -> Option<ClientMessage> {
    let (header, rest) = match message {
        [QUERY_AWARENESS, ..] => return Some(ClientMessage::QueryPresence),
        [SYNC, 0, rest @ ..] => (Some(SyncKind::Request), rest),
        [SYNC, 1, rest @ ..] => (Some(SyncKind::Response), rest),
        [SYNC, 2, rest @ ..] => (Some(SyncKind::Update), rest),
        [AWARENESS, rest @ ..] => (None, rest),
        [] | [SYNC, ..] => return None,
        _ => return Some(ClientMessage::Unknown),
    };
    let mut rest = Bytes::copy_from_slice(rest);
    let payload = take_bytes(&mut rest).filter(|_| rest.is_empty())?;
    match header {
        Some(kind) => Some(ClientMessage::Sync(kind, payload)),
        None => decode_presence(payload).map(ClientMessage::Presence),
    }
}

fn decode_presence(mut input: Bytes) -> Option<Vec<PresenceEntry>> {
    let entries = (0..take_number(&mut input)?).map(|_| {
        let (client, clock) = (take_number(&mut input)?, take_number(&mut input)?);
        let json = take_bytes(&mut input)?;
        // Invalid JSON would throw an exception in every other client.
        serde_json::from_str::<IgnoredAny>(str::from_utf8(&json).ok()?).ok()?;
        let state = (json.trim_ascii() != b"null").then(|| Bytes::copy_from_slice(&json));
        Some(PresenceEntry { client, clock, state })
    });
    entries.collect::<Option<_>>().filter(|_| input.is_empty())
}

/// Encodes a sync message.
pub fn sync(kind: SyncKind, payload: &[u8]) -> Bytes {
    let mut message = vec![SYNC, kind as u8];
    put_bytes(&mut message, payload);
    message.into()
}

/// Encodes an awareness message.
pub fn presence(entries: &[PresenceEntry]) -> Bytes {
    let (mut message, mut payload) = (vec![AWARENESS], Vec::new());
    put_number(&mut payload, entries.len() as u64);
    for PresenceEntry { client, clock, state } in entries {
        put_number(&mut payload, *client);
        put_number(&mut payload, *clock);
        put_bytes(&mut payload, state.as_deref().unwrap_or(b"null"));
    }
    put_bytes(&mut message, &payload);
    message.into()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn encode(message: &ClientMessage) -> Bytes {
        match message {
            ClientMessage::Sync(kind, payload) => sync(*kind, payload),
            ClientMessage::Presence(entries) => presence(entries),
            ClientMessage::QueryPresence => vec![QUERY_AWARENESS].into(),
            ClientMessage::Unknown => vec![100].into(),
        }
    }

    fn message() -> impl Strategy<Value = ClientMessage> {
        let entry =
            (0..1_u64 << 53, 0..300_u64, any::<bool>()).prop_map(|(client, clock, is_present)| {
                PresenceEntry { client, clock, state: is_present.then(|| r#"{"a":[1]}"#.into()) }
            });
        prop_oneof![
            vec(entry, 0..4).prop_map(ClientMessage::Presence),
            vec(any::<u8>(), 0..300)
                .prop_map(|bytes| ClientMessage::Sync(SyncKind::Update, bytes.into())),
        ]
    }

    proptest! {
        #[test]
        fn messages_round_trip_and_damage_is_detected(message in message(), at: prop::sample::Index, byte: u8) {
            let mut encoded = encode(&message).to_vec();
            assert_eq!(decode(&encoded), Some(message));
            assert_eq!(decode(&encoded[..at.index(encoded.len())]), None);
            assert_eq!(decode(&[&encoded[..], &[byte]].concat()), None);
            *at.get_mut(&mut encoded) = byte;
            if let Some(damaged) = decode(&encoded) {
                assert_eq!(decode(&encode(&damaged)), Some(damaged));
            }
        }
    }
}
