//! Tests that messages round-trip through frames and that invalid frames are rejected.

use super::super::{FIRST, NEWEST, samples};
use super::*;
use proptest::prelude::*;

fn frames(messages: &[Message]) -> BytesMut {
    let mut buffer = BytesMut::new();
    for message in messages {
        let before = buffer.len();
        encode(message, NEWEST, &mut buffer).expect("the samples are small");
        assert_eq!(buffer.len() - before, frame_bytes(message));
        assert!(buffer.len() - before <= room_for(message));
    }
    buffer
}

/// Feeds `stream` to a decoder in chunks, cycling through `chunk_sizes`.
fn decode_in_pieces(mut stream: &[u8], pieces: &[usize]) -> (Vec<Message>, Result<(), FrameError>) {
    let mut decoder = Decoder::new(NEWEST);
    let mut messages = Vec::new();
    for &piece in pieces.iter().cycle() {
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
        let (now, later) = stream.split_at(piece.min(stream.len()));
        decoder.buffer().extend_from_slice(now);
        stream = later;
    }
    (messages, Ok(()))
}

#[test]
fn a_probe_is_these_bytes() {
    // The bytes are spelled out to catch accidental format changes: variant 6, then id 300 as a
    // varint.
    let frame = frames(&[Message::Probe { id: crate::message::MessageId(300) }]);
    let payload = [6, 0xac, 2];
    let mut expected = vec![0, 0, 0, 3];
    expected.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    expected.extend_from_slice(&payload);
    assert_eq!(&frame[..], &expected[..]);
    assert_eq!(crc32c::crc32c(b"123456789"), 0xe306_9283, "Castagnoli's");
}

#[test]
fn a_stamp_tells_of_what_follows_and_is_no_message() {
    let mut stream = frames(&samples::one_of_each()[..1]);
    stamp(7, &mut stream);
    stream.extend_from_slice(&frames(&samples::one_of_each()[1..2]));
    stamp(u32::MAX, &mut stream);
    let mut decoder = Decoder::new(NEWEST);
    let mut read = Vec::new();
    for byte in &stream[..] {
        decoder.buffer().extend_from_slice(&[*byte]);
        let message = decoder.next_message().expect("whole");
        read.extend(message.map(|message| (decoder.take_sent_ms(), message)));
    }
    let mut expected = samples::one_of_each();
    expected.truncate(2);
    assert_eq!(read, [None, Some(7)].into_iter().zip(expected).collect::<Vec<_>>());
    assert_eq!(decoder.take_sent_ms(), Some(u32::MAX));
    assert!(decoder.is_between_frames());
    let stamp = stream.split_off(stream.len() - HEADER_BYTES);
    for bit in 0..64 {
        let mut broken = stamp.clone();
        broken[bit / 8] ^= 1 << (bit % 8);
        let read = decode_one(&broken, NEWEST);
        // With its top bit cleared, a timestamp frame parses as the header of an ordinary frame.
        let is_seen = matches!(read, Err(FrameError::BadLength { .. })) || bit == 7;
        assert!(is_seen, "bit {bit}: {read:?}");
    }
}

#[test]
fn an_oversized_message_leaves_the_buffer_alone() {
    let mut buffer = frames(&samples::one_of_each()[..1]);
    let before = buffer.clone();
    assert_eq!(
        encode(&samples::module(MAX_FRAME_BYTES), NEWEST, &mut buffer),
        Err(FrameError::TooLarge)
    );
    assert_eq!(buffer, before);
    // The largest module that fits, after 38 bytes for the variant, digest, option tag and
    // four-byte length.
    let largest = samples::module(MAX_FRAME_BYTES - 38);
    encode(&largest, NEWEST, &mut buffer).expect("fits to the byte");
    assert_eq!(buffer.len(), before.len() + HEADER_BYTES + MAX_FRAME_BYTES, "this is the largest");
    let (decoded, end) = decode_in_pieces(&buffer, &[READ_STEP_BYTES]);
    assert_eq!(end, Ok(()));
    assert_eq!(decoded.last(), Some(&largest));
}

#[test]
fn a_claimed_length_reserves_nothing() {
    let mut decoder = Decoder::new(NEWEST);
    let header = u32::try_from(MAX_FRAME_BYTES).expect("small").to_be_bytes();
    decoder.buffer().extend_from_slice(&header);
    decoder.buffer().extend_from_slice(&[0; 4]);
    assert_eq!(decoder.next_message(), Ok(None));
    assert!(decoder.buffer().capacity() <= 4 * READ_STEP_BYTES);
}

#[test]
fn memory_for_a_large_frame_is_given_back() {
    let stream = frames(&[samples::module(8 << 20)]);
    let mut decoder = Decoder::new(NEWEST);
    for piece in stream.chunks(READ_STEP_BYTES) {
        decoder.buffer().extend_from_slice(piece);
    }
    assert!(decoder.next_message().expect("whole").is_some());
    assert!(decoder.is_between_frames());
    assert!(decoder.buffer().capacity() <= KEEP_BYTES);
}

#[test]
fn impossible_lengths_and_ends_are_refused() {
    for claimed in [0, MAX_FRAME_BYTES as u32 + 1, u32::MAX] {
        let mut frame = claimed.to_be_bytes().to_vec();
        frame.extend_from_slice(&[0; 12]);
        assert_eq!(decode_one(&frame, NEWEST), Err(FrameError::BadLength { claimed }));
    }
    let payload = [6, 1, 0];
    let mut frame = vec![0, 0, 0, 3];
    frame.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    frame.extend_from_slice(&payload);
    assert_eq!(decode_one(&frame, NEWEST), Err(FrameError::Malformed("end")));
}

#[test]
fn a_message_of_the_future_costs_itself_alone() {
    // Variant 99, id 300, and an arbitrary body that a future release might send.
    let payload = [99, 0xac, 2, 1, 2, 3];
    let mut stream = BytesMut::from(&[0, 0, 0, 6][..]);
    stream.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    stream.extend_from_slice(&payload);
    stream.extend_from_slice(&frames(&[samples::probe(1)]));
    let mut decoder = Decoder::new(FIRST);
    decoder.buffer().extend_from_slice(&stream);
    let error = decoder.next_message().expect_err("nobody knows it");
    assert!(!error.ends_stream(), "{error}");
    let id = Some(MessageId(300));
    assert!(matches!(error, FrameError::NotAMessage { kind: 99, id: known, .. } if known == id));
    assert_eq!(decoder.next_message(), Ok(Some(samples::probe(1))));
}

#[test]
fn a_peer_is_not_told_what_its_version_has_no_words_for() {
    let newer = Message::NotUnderstood { id: MessageId(1), kind: 99, why: "".into() };
    let mut buffer = frames(&[samples::probe(1)]);
    let before = buffer.clone();
    let refused = encode(&newer, FIRST, &mut buffer);
    assert_eq!(refused, Err(FrameError::TooNew(TooNew { since: 4 })));
    assert_eq!(buffer, before);
}

#[test]
fn an_ill_formed_sibling_set_is_refused() {
    // `SiblingSet` cannot represent a sibling that its causal context does not cover, so splice the
    // bytes: an empty context followed by the siblings of a valid set.
    let write = samples::write(b"value");
    let mut frame = frames(std::slice::from_ref(&write));
    let payload = frame.split_off(HEADER_BYTES).to_vec();
    let Message::Write { set, .. } = &write else {
        unreachable!("samples::write writes");
    };
    let context = postcard::to_stdvec(set.context()).expect("encodes");
    let at = payload
        .windows(context.len())
        .position(|window| window == context)
        .expect("the set's context is in the payload");
    let mut broken = payload[..at].to_vec();
    broken.push(0);
    broken.extend_from_slice(&payload[at + context.len()..]);
    assert!(postcard::from_bytes::<Message>(&broken).is_ok());
    assert_eq!(decode_payload(&broken, NEWEST), Err(FrameError::Malformed("content")));
}

proptest! {
    #[test]
    fn any_cut_of_a_stream_gives_the_same_messages(
        picks in prop::collection::vec(any::<prop::sample::Index>(), 0..8),
        pieces in prop::collection::vec(1usize..200, 1..6),
    ) {
        let all = samples::one_of_each();
        let sent: Vec<Message> = picks.iter().map(|pick| pick.get(&all).clone()).collect();
        let (received, end) = decode_in_pieces(&frames(&sent), &pieces);
        prop_assert_eq!(end, Ok(()));
        prop_assert_eq!(received, sent);
    }

    #[test]
    fn any_bytes_are_refused_or_wait(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let (messages, _) = decode_in_pieces(&bytes, &[7]);
        prop_assert!(messages.is_empty(), "random bytes passed a checksum");
    }

    /// Feeds random bytes directly to the payload decoder, bypassing the checksum.
    #[test]
    fn any_payload_decodes_or_is_refused(
        variant in 0u8..16,
        mut bytes in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        bytes.insert(0, variant);
        if let Ok(message) = decode_payload(&bytes, NEWEST) {
            prop_assert!(is_well_formed(&message));
        }
    }

    #[test]
    fn a_damaged_payload_of_a_real_message_never_panics(
        pick in any::<prop::sample::Index>(),
        place in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let frame = frames(std::slice::from_ref(pick.get(&samples::one_of_each())));
        let mut payload = frame[HEADER_BYTES..].to_vec();
        let at = place.index(payload.len());
        payload[at] = byte;
        if let Ok(message) = decode_payload(&payload, NEWEST) {
            prop_assert!(is_well_formed(&message));
        }
    }

    #[test]
    fn one_flipped_bit_is_noticed(
        pick in any::<prop::sample::Index>(),
        place in any::<prop::sample::Index>(),
        bit in 0u32..8,
    ) {
        let message = pick.get(&samples::one_of_each()).clone();
        let mut frame = frames(&[message, samples::write(b"next")]);
        let at = place.index(frame.len());
        frame[at] ^= 1 << bit;
        let (received, _) = decode_in_pieces(&frame, &[1000]);
        prop_assert!(received.len() < 2);
    }
}
