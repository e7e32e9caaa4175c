//! Wire compatibility with releases before 0.3.
//!
//! Those releases have a separate request and response message per feature. This module translates
//! them to and from [`Message::PeerRequest`] and [`Message::PeerResponse`]. Request types added
//! later cannot be encoded in those versions.

use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

use super::{FIRST, lacks, spoken};
use crate::changes::{self, From, Partitions};
use crate::id::TableId;
use crate::message::{Message, MessageId};
use crate::questions::{Answer, Question};

/// The first format version in which all features share one request and one response message.
const SHARED_SINCE: u32 = 5;

/// The first of the legacy variant tags. On the wire, the message id follows the tag.
const EXCHANGE: u32 = 12;
const EXCHANGE_ANSWER: u32 = 13;
/// The highest variant tag that release 0.1 can decode.
const ACCEPTED: u32 = 16;
const SCAN: u32 = 18;
const SCAN_ANSWER: u32 = 19;
const USED: u32 = 20;
const CHANGES: u32 = 21;
const CHANGES_ANSWER: u32 = 22;

/// Encodes a message in the connection's format version.
pub(super) fn write<F: Flavor>(message: &Message, flavor: F) -> postcard::Result<F::Output> {
    if spoken() >= SHARED_SINCE {
        return postcard::serialize_with_flavor(message, flavor);
    }
    let question = match message {
        Message::Ask { id, question } => Some((id, &**question)),
        _ => None,
    };
    match question {
        Some((id, Question::Exchange(ask))) => return say(EXCHANGE, id, ask, flavor),
        Some((id, Question::Scan(ask))) => return say(SCAN, id, ask, flavor),
        Some((id, Question::Changes(changes::Question::Read(ask)))) => {
            return say(CHANGES, id, ask, flavor);
        }
        Some((id, Question::Changes(changes::Question::Peek(table)))) => {
            return say(CHANGES, id, &peek(*table), flavor);
        }
        // Newer messages declare their minimum version through serde attributes.
        _ => {}
    }
    match message {
        Message::Answer { id, answer: Answer::Exchange(answer) } => {
            say(EXCHANGE_ANSWER, id, answer, flavor)
        }
        Message::Answer { id, answer: Answer::Scan(answer) } => {
            say(SCAN_ANSWER, id, answer, flavor)
        }
        Message::Answer { id, answer: Answer::Changes(answer) } => {
            say(CHANGES_ANSWER, id, answer, flavor)
        }
        Message::Used { id, used } => say(USED, id, used, flavor),
        // All other messages have the same layout in every version.
        _ => postcard::serialize_with_flavor(message, flavor),
    }
}

fn say<F: Flavor>(
    kind: u32,
    id: &MessageId,
    said: &impl Serialize,
    flavor: F,
) -> postcard::Result<F::Output> {
    if kind > ACCEPTED && spoken() == FIRST {
        lacks(FIRST + 1);
    }
    postcard::serialize_with_flavor(&(kind, id, said), flavor)
}

/// Decodes a message in the connection's format version. Also returns the remaining bytes.
pub(super) fn read(payload: &[u8]) -> postcard::Result<(Message, &[u8])> {
    if spoken() >= SHARED_SINCE {
        return postcard::take_from_bytes(payload);
    }
    let ask = |id, question| Message::Ask { id, question: Box::new(question) };
    let answer = |id, answer| Message::Answer { id, answer };
    let (kind, _) = postcard::take_from_bytes::<u32>(payload)?;
    match kind {
        EXCHANGE => hear(payload, |id, said| ask(id, Question::Exchange(said))),
        EXCHANGE_ANSWER => hear(payload, |id, said| answer(id, Answer::Exchange(said))),
        SCAN => hear(payload, |id, said| ask(id, Question::Scan(said))),
        SCAN_ANSWER => hear(payload, |id, said| answer(id, Answer::Scan(said))),
        USED => hear(payload, |id, used| Message::Used { id, used }),
        CHANGES => hear(payload, |id, said: changes::Ask| {
            let question = match said.limit {
                0 => changes::Question::Peek(said.table),
                _ => changes::Question::Read(said),
            };
            ask(id, Question::Changes(question))
        }),
        CHANGES_ANSWER => hear(payload, |id, said| answer(id, Answer::Changes(said))),
        _ => postcard::take_from_bytes(payload),
    }
}

fn hear<'a, T: Deserialize<'a>>(
    payload: &'a [u8],
    message: impl FnOnce(MessageId, T) -> Message,
) -> postcard::Result<(Message, &'a [u8])> {
    let ((_, id, said), rest) = postcard::take_from_bytes::<(u32, MessageId, T)>(payload)?;
    Ok((message(id, said), rest))
}

/// Builds the pre-0.3 form of a change log poll: a read with limit 0.
fn peek(table: TableId) -> changes::Ask {
    changes::Ask {
        table,
        partitions: Partitions::default(),
        from: From::Now,
        since_us: 0,
        is_recent: true,
        limit: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::{decode_one, encode};
    use super::*;

    #[test]
    fn a_peek_is_what_0_2_has_for_it() {
        let message = Message::Ask {
            id: MessageId(128),
            question: Question::Changes(changes::Question::Peek(TableId(7))).into(),
        };
        let mut frame = bytes::BytesMut::new();
        encode(&message, 4, &mut frame).expect("0.2 knows it");
        // Tag, id and table, then: no partitions, start from now, subscribed at 0, within
        // retention, limit 0.
        assert_eq!(frame[8..], [21, 0x80, 1, 7, 0, 0, 0, 1, 0]);
        assert_eq!(decode_one(&frame, 4), Ok(Some(message)));
    }
}
