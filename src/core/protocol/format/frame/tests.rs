//! Tests that messages round-trip through frames and that invalid frames are rejected.

use proptest::prelude::*;

use super::*;
use crate::format::{FIRST_VERSION, NEWEST, samples};

fn encode_frames(messages: &[Message]) -> BytesMut {
    let mut buffer = BytesMut::new();
    for message in messages {
        let previous_len = buffer.len();
        encode(message, NEWEST, &mut buffer).expect("the samples are small");
        assert_eq!(buffer.len() - previous_len, frame_bytes(message));
        assert!(buffer.len() - previous_len <= max_frame_bytes(message));
    }
    buffer
}

/// Feeds `stream` to a decoder in chunks, cycling through `chunk_sizes`.
fn decode_in_chunks(
    mut stream: &[u8],
    chunk_sizes: &[usize],
) -> (Vec<Message>, Result<(), FrameError>) {
    let mut decoder = Decoder::new(NEWEST);
    let mut messages = Vec::new();
    for &chunk_size in chunk_sizes.iter().cycle() {
        loop {
            match decoder.next_message() {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(error) => return (messages, Err(error)),
            }
        }
        if stream.is_empty() {
            break;
        }
        let (head, tail) = stream.split_at(chunk_size.min(stream.len()));
        decoder.buffer().extend_from_slice(head);
        stream = tail;
    }
    (messages, Ok(()))
}

#[test]
fn probe_encoding_is_stable() {
    // Spell out the expected bytes to catch accidental format changes: enum variant 6 (`Probe`),
    // then message id 300 as a varint.
    let frame = encode_frames(&[Message::Probe { id: crate::message::MessageId(300) }]);
    let payload = [6, 0xac, 2];
    let mut expected = vec![0, 0, 0, 3];
    expected.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    expected.extend_from_slice(&payload);
    assert_eq!(&frame[..], &expected[..]);
    assert_eq!(crc32c::crc32c(b"123456789"), 0xe306_9283, "CRC-32C check value");
}

#[test]
fn timestamp_frame_applies_to_next_message() {
    let mut stream = encode_frames(&samples::all_message_kinds()[..1]);
    encode_timestamp(7, &mut stream);
    stream.extend_from_slice(&encode_frames(&samples::all_message_kinds()[1..2]));
    encode_timestamp(u32::MAX, &mut stream);
    let mut decoder = Decoder::new(NEWEST);
    let mut decoded = Vec::new();
    for byte in &stream[..] {
        decoder.buffer().extend_from_slice(&[*byte]);
        let message = decoder.next_message().expect("valid frame");
        decoded.extend(message.map(|message| (decoder.take_sent_ms(), message)));
    }
    let mut expected = samples::all_message_kinds();
    expected.truncate(2);
    assert_eq!(decoded, [None, Some(7)].into_iter().zip(expected).collect::<Vec<_>>());
    assert_eq!(decoder.take_sent_ms(), Some(u32::MAX));
    assert!(decoder.is_between_frames());
    let timestamp_frame = stream.split_off(stream.len() - HEADER_BYTES);
    for bit in 0..64 {
        let mut corrupt_frame = timestamp_frame.clone();
        corrupt_frame[bit / 8] ^= 1 << (bit % 8);
        let decoded = decode_one(&corrupt_frame, NEWEST);
        // Exempt bit 7: clearing that flag turns a timestamp frame into the valid header of an
        // ordinary frame.
        let is_detected = matches!(decoded, Err(FrameError::BadLength { .. })) || bit == 7;
        assert!(is_detected, "bit {bit}: {decoded:?}");
    }
}

#[test]
fn oversized_message_leaves_buffer_unchanged() {
    let mut buffer = encode_frames(&samples::all_message_kinds()[..1]);
    let original_buffer = buffer.clone();
    assert_eq!(
        encode(&samples::module_transfer_message(MAX_FRAME_BYTES), NEWEST, &mut buffer),
        Err(FrameError::TooLarge)
    );
    assert_eq!(buffer, original_buffer);
    // Build the largest module message that fits in a frame. The enum variant, digest, option tag
    // and length take 38 bytes.
    let largest_message = samples::module_transfer_message(MAX_FRAME_BYTES - 38);
    encode(&largest_message, NEWEST, &mut buffer).expect("fits to the byte");
    assert_eq!(
        buffer.len(),
        original_buffer.len() + HEADER_BYTES + MAX_FRAME_BYTES,
        "this is the largest"
    );
    let (decoded, result) = decode_in_chunks(&buffer, &[READ_RESERVE_BYTES]);
    assert_eq!(result, Ok(()));
    assert_eq!(decoded.last(), Some(&largest_message));
}

#[test]
fn declared_length_does_not_preallocate() {
    let mut decoder = Decoder::new(NEWEST);
    let header = u32::try_from(MAX_FRAME_BYTES).expect("small").to_be_bytes();
    decoder.buffer().extend_from_slice(&header);
    decoder.buffer().extend_from_slice(&[0; 4]);
    assert_eq!(decoder.next_message(), Ok(None));
    assert!(decoder.buffer().capacity() <= 4 * READ_RESERVE_BYTES);
}

#[test]
fn buffer_shrinks_after_large_frame() {
    let stream = encode_frames(&[samples::module_transfer_message(8 << 20)]);
    let mut decoder = Decoder::new(NEWEST);
    for chunk in stream.chunks(READ_RESERVE_BYTES) {
        decoder.buffer().extend_from_slice(chunk);
    }
    assert!(decoder.next_message().expect("valid frame").is_some());
    assert!(decoder.is_between_frames());
    assert!(decoder.buffer().capacity() <= MAX_RETAINED_BUFFER_BYTES);
}

#[test]
fn invalid_lengths_and_trailing_bytes_are_rejected() {
    for declared in [0, MAX_FRAME_BYTES as u32 + 1, u32::MAX] {
        let mut frame = declared.to_be_bytes().to_vec();
        frame.extend_from_slice(&[0; 12]);
        assert_eq!(decode_one(&frame, NEWEST), Err(FrameError::BadLength { declared }));
    }
    let payload = [6, 1, 0];
    let mut frame = vec![0, 0, 0, 3];
    frame.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    frame.extend_from_slice(&payload);
    assert_eq!(decode_one(&frame, NEWEST), Err(FrameError::Malformed("end")));
}

#[test]
fn unknown_message_is_skipped_without_closing_stream() {
    // A message that a future release might send: unknown enum variant 99, message id 300, and an
    // arbitrary body.
    let payload = [99, 0xac, 2, 1, 2, 3];
    let mut stream = BytesMut::from(&[0, 0, 0, 6][..]);
    stream.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    stream.extend_from_slice(&payload);
    stream.extend_from_slice(&encode_frames(&[samples::probe(1)]));
    let mut decoder = Decoder::new(FIRST_VERSION);
    decoder.buffer().extend_from_slice(&stream);
    let error = decoder.next_message().expect_err("the variant is unknown");
    assert!(!error.ends_stream(), "{error}");
    let id = Some(MessageId(300));
    assert!(
        matches!(error, FrameError::UndecodableMessage { kind: 99, id: decoded_id, .. } if decoded_id == id)
    );
    assert_eq!(decoder.next_message(), Ok(Some(samples::probe(1))));
}

#[test]
fn malformed_sibling_set_is_rejected() {
    // `SiblingSet` cannot represent a sibling that its causal context does not cover, so splice the
    // bytes: an empty context followed by the siblings of a valid set.
    let write = samples::write_message(b"value");
    let mut frame = encode_frames(std::slice::from_ref(&write));
    let payload = frame.split_off(HEADER_BYTES).to_vec();
    let Message::Write { set, .. } = &write else {
        unreachable!("samples::write writes");
    };
    let encoded_context = postcard::to_vec(set.context()).expect("encodes");
    let offset = payload
        .windows(encoded_context.len())
        .position(|window| window == encoded_context)
        .expect("the set's context is in the payload");
    let mut corrupt_payload = payload[..offset].to_vec();
    corrupt_payload.push(0);
    corrupt_payload.extend_from_slice(&payload[offset + encoded_context.len()..]);
    assert!(postcard::from_bytes::<Message>(&corrupt_payload).is_ok());
    assert_eq!(decode_payload(&corrupt_payload, NEWEST), Err(FrameError::Malformed("content")));
}

proptest! {
    #[test]
    fn decoding_is_independent_of_chunking(
        sample_indexes in prop::collection::vec(any::<prop::sample::Index>(), 0..8),
        chunk_sizes in prop::collection::vec(1usize..200, 1..6),
    ) {
        let all_samples = samples::all_message_kinds();
        let sent: Vec<Message> = sample_indexes.iter().map(|sample_index| sample_index.get(&all_samples).clone()).collect();
        let (received, result) = decode_in_chunks(&encode_frames(&sent), &chunk_sizes);
        prop_assert_eq!(result, Ok(()));
        prop_assert_eq!(received, sent);
    }

    #[test]
    fn random_bytes_never_decode_to_message(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let (messages, _) = decode_in_chunks(&bytes, &[7]);
        prop_assert!(messages.is_empty(), "random bytes passed a checksum");
    }

    /// Feeds random bytes directly to the payload decoder, bypassing the checksum.
    #[test]
    fn random_payload_is_well_formed_or_rejected(
        variant in 0u8..16,
        mut bytes in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        bytes.insert(0, variant);
        if let Ok(message) = decode_payload(&bytes, NEWEST) {
            prop_assert!(is_well_formed(&message));
        }
    }

    #[test]
    fn corrupt_payload_never_panics(
        sample_index in any::<prop::sample::Index>(),
        position in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let frame = encode_frames(std::slice::from_ref(sample_index.get(&samples::all_message_kinds())));
        let mut payload = frame[HEADER_BYTES..].to_vec();
        let offset = position.index(payload.len());
        payload[offset] = byte;
        if let Ok(message) = decode_payload(&payload, NEWEST) {
            prop_assert!(is_well_formed(&message));
        }
    }

    #[test]
    fn single_bit_flip_is_detected(
        sample_index in any::<prop::sample::Index>(),
        position in any::<prop::sample::Index>(),
        bit in 0u32..8,
    ) {
        let message = sample_index.get(&samples::all_message_kinds()).clone();
        let mut frame = encode_frames(&[message, samples::write_message(b"next")]);
        let offset = position.index(frame.len());
        frame[offset] ^= 1 << bit;
        let (received, _) = decode_in_chunks(&frame, &[1000]);
        prop_assert!(received.len() < 2);
    }
}
