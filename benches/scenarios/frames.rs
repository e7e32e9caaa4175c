//! Microbenchmarks for encoding and decoding the peer messages of a put and a get.

use bytes::{Bytes, BytesMut};
use kinfold_causality::context::Context;
use kinfold_causality::id::Partition;
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::format::NEWEST;
use kinfold_protocol::format::frame::{Decoder, encode};
use kinfold_protocol::message::{Message, MessageId, ReadResponse};

use super::{
    LARGE_VALUE_BYTES, SMALL_VALUE_BYTES, Scenario, dot, key, typical_sibling_set, version,
};

/// Returns the peer messages of a put and a get, each with a label.
pub fn messages() -> Vec<(&'static str, Message)> {
    let id = MessageId(0x1234_5678_9abc_def0);
    let partition = Partition(171);
    let delta = |size_bytes| SiblingSet::delta(&Context::new(), dot(1, 5), version(size_bytes));
    let write = |size_bytes| Message::Write {
        id,
        partition,
        key: key(1),
        set: delta(size_bytes),
        hint_for: None,
    };
    let state = |size_bytes| Message::ReadResponse {
        id,
        response: Ok(ReadResponse::State(typical_sibling_set(size_bytes))),
    };
    vec![
        ("Write, 900 bytes", write(SMALL_VALUE_BYTES)),
        ("Write, 100 kB", write(LARGE_VALUE_BYTES)),
        ("WriteAnswer", Message::WriteResponse { id, response: Ok(()) }),
        (
            "Read, hash only",
            Message::Read { id, partition, key: key(1), hash_only: true, idempotency: None },
        ),
        (
            "ReadAnswer, hash",
            Message::ReadResponse {
                id,
                response: Ok(ReadResponse::Hash {
                    hash: typical_sibling_set(SMALL_VALUE_BYTES).hash(),
                    is_empty: false,
                }),
            },
        ),
        ("ReadAnswer, 900 bytes", state(SMALL_VALUE_BYTES)),
        ("ReadAnswer, 100 kB", state(LARGE_VALUE_BYTES)),
    ]
}

/// Returns an encode and a decode scenario for each message.
pub fn scenarios() -> Vec<Scenario> {
    let mut scenarios = Vec::new();
    for (label, message) in messages() {
        let mut frame = BytesMut::new();
        encode(&message, NEWEST, &mut frame).expect("the message fits in a frame");
        let frame: Bytes = frame.freeze();
        let batch = if frame.len() > SMALL_VALUE_BYTES * 2 { 32 } else { 1024 };
        let mut buffer = BytesMut::with_capacity(frame.len());
        // Reuse the buffer, as a connection does.
        let work = move |()| {
            buffer.clear();
            encode(&message, NEWEST, &mut buffer).expect("the message fits in a frame");
            buffer.len()
        };
        let name = format!("frame/encode {label}");
        scenarios.push(Scenario::new(name, || (), work).with_batch_size(batch));
        let make_decoder = move || {
            let mut decoder = Decoder::new(NEWEST);
            decoder.buffer().extend_from_slice(&frame);
            decoder
        };
        let work = |mut decoder: Decoder| {
            let message = decoder.next_message().expect("our own frame");
            (message.expect("a complete frame"), decoder)
        };
        // Limit the batch size, because each decoder allocates a full connection buffer.
        let name = format!("frame/decode {label}");
        scenarios.push(Scenario::new(name, make_decoder, work).with_batch_size(batch.min(256)));
    }
    scenarios
}
