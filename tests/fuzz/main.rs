//! Mutation fuzzing of the decoders for untrusted input.
//!
//! Targets: context tokens, peer frames, stored rows, percent-encoded paths, the membership record,
//! credentials and the formats of strict tables. Each target starts from valid encodings and
//! mutates them with bit flips, truncation, duplication, splicing and bogus lengths. Checksums are
//! recomputed, so that the mutated input reaches the decoder. Inputs that still decode join the
//! corpus. Every case is checked for:
//!
//! - no panic (debug assertions and overflow checks are on);
//! - peak memory within a linear bound of the input size, measured by this process's allocator;
//! - round trip: re-encoding a decoded value and decoding it again gives the same value.
//!
//! `KINFOLD_RUNS` sets the number of cases per target (default 2,000) and `KINFOLD_SEED`
//! the seed. A failure reports its case, seed and input. The fuzzer is not coverage-guided.

mod credentials;
mod strict;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use kinfold_api::{context_token, path};
use kinfold_base::clock::SeededRng;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{ClusterId, ItemKey, NodeId, TableId};
use kinfold_causality::time::Now;
use kinfold_cluster::layout::{Layout as RingLayout, PlacementCandidate};
use kinfold_cluster::membership::{
    GossipTiming, Member, MemberStatus, MembershipRecord, NodeIdentity,
};
use kinfold_protocol::format::{self, NEWEST, frame as codec, record, samples};
use kinfold_protocol::machine::Machine;
use kinfold_protocol::message::Message;
use kinfold_protocol::replica::{ClientWrite, MintParams, Mutation, Row, SiblingLimits, apply};
use kinfold_store::row;

// Tracks allocated bytes per thread, because tests run in parallel.

struct CountingAllocator;

thread_local! {
    static ALLOCATED_BYTES: Cell<usize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<usize> = const { Cell::new(0) };
}

fn record_allocation(bytes: usize) {
    // Use `try_with` and skip counting on failure: an exiting thread may allocate after its
    // thread-locals are destroyed.
    let allocated = ALLOCATED_BYTES.try_with(|allocated| {
        allocated.set(allocated.get().wrapping_add(bytes));
        allocated.get()
    });
    if let Ok(allocated) = allocated
        && PEAK_BYTES.try_with(|peak| peak.set(peak.get().max(allocated))).is_err()
    {
        std::process::abort();
    }
}

fn record_deallocation(bytes: usize) {
    if ALLOCATED_BYTES
        .try_with(|allocated| allocated.set(allocated.get().wrapping_sub(bytes)))
        .is_err()
    {
        // The thread is exiting, so this deallocation is not counted.
    }
}

// SAFETY: every call is forwarded unchanged to the system allocator, and counting never touches the
// allocated memory.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size());
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        record_deallocation(layout.size());
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(ptr, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Runs a closure and returns its result and its peak additional memory use in bytes.
fn measure_peak_memory<T>(run: impl FnOnce() -> T) -> (T, usize) {
    let before = ALLOCATED_BYTES.with(Cell::get);
    PEAK_BYTES.with(|peak| peak.set(before));
    let result = run();
    (result, PEAK_BYTES.with(Cell::get).saturating_sub(before))
}

// Input mutation.

/// Maximum number of inputs retained for further mutation.
const MAX_CORPUS_SIZE: usize = 512;

/// Varint encodings of boundary values that tend to break length and counter handling.
const BOUNDARY_VARINTS: &[&[u8]] = &[
    &[0],
    &[1],
    &[0x7f],
    &[0x80, 0x01],
    &[0xff, 0xff, 0x03],
    &[0xff, 0xff, 0xff, 0xff, 0x0f],
    &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
    &[0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
    &[0x80, 0x00],
];

struct Mutator {
    rng: SeededRng,
    corpus: Vec<Vec<u8>>,
    /// Number of seed inputs at the start of the corpus. They are never evicted.
    seed_count: usize,
}

impl Mutator {
    fn new(seed: u64, seed_inputs: Vec<Vec<u8>>) -> Self {
        let (rng, count) = (SeededRng::from_seed(seed), seed_inputs.len());
        Mutator { rng, corpus: seed_inputs, seed_count: count }
    }

    fn random_index(&mut self, bound: usize) -> usize {
        (self.rng.next_u64() % bound.max(1) as u64) as usize
    }

    fn random_range(&mut self, length: usize) -> std::ops::Range<usize> {
        let start = self.random_index(length + 1);
        let max_len = (length - start).min(40);
        start..start + self.random_index(max_len + 1)
    }

    fn next_input(&mut self) -> Vec<u8> {
        let pick = self.random_index(self.corpus.len());
        let mut bytes = self.corpus[pick].clone();
        for _ in 0..=self.random_index(4) {
            self.mutate(&mut bytes);
        }
        bytes
    }

    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        let position = self.random_index(bytes.len() + 1);
        match self.random_index(9) {
            0 if position < bytes.len() => bytes[position] ^= 1 << self.random_index(8),
            1 if position < bytes.len() => bytes[position] = self.rng.next_u64() as u8,
            2 => bytes.insert(position, self.rng.next_u64() as u8),
            3 => {
                let removed_range = self.random_range(bytes.len());
                bytes.drain(removed_range);
            }
            4 => {
                let duplicate = self.random_range(bytes.len());
                let duplicate = bytes[duplicate].to_vec();
                bytes.splice(position..position, duplicate);
            }
            5 => {
                let other = self.random_index(self.corpus.len());
                let piece = self.random_range(self.corpus[other].len());
                let piece = self.corpus[other][piece].to_vec();
                let replaced_range = self.random_range(bytes.len());
                bytes.splice(replaced_range, piece);
            }
            6 => bytes.truncate(position),
            7 => {
                let number = BOUNDARY_VARINTS[self.random_index(BOUNDARY_VARINTS.len())];
                bytes.splice(position..position, number.iter().copied());
            }
            _ => {
                let number = BOUNDARY_VARINTS[self.random_index(BOUNDARY_VARINTS.len())];
                let end = (position + 1).min(bytes.len());
                bytes.splice(position..end, number.iter().copied());
            }
        }
    }

    fn add_to_corpus(&mut self, bytes: Vec<u8>) {
        // Size limit for inputs added to the corpus: inputs much longer than any seed are unlikely
        // to reach new code.
        const MAX_CORPUS_INPUT_BYTES: usize = 4 << 10;
        if bytes.len() > MAX_CORPUS_INPUT_BYTES {
            return;
        }
        if self.corpus.len() < MAX_CORPUS_SIZE {
            self.corpus.push(bytes);
        } else {
            let position = self.seed_count + self.random_index(MAX_CORPUS_SIZE - self.seed_count);
            self.corpus[position] = bytes;
        }
    }
}

/// Limit on a decoder's peak memory: `per_byte` times the input size, plus `constant`.
#[derive(Clone, Copy)]
struct MemoryBound {
    per_byte: usize,
    constant: usize,
}

/// Mutates `seed_inputs`, frames each result and decodes it. `decode` returns `None` for rejected
/// input; accepted values must survive an encode-decode round trip.
fn fuzz<T: PartialEq + Debug>(
    target: &str,
    seed_inputs: Vec<Vec<u8>>,
    bound: MemoryBound,
    add_framing: impl Fn(&[u8]) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Vec<u8>,
) {
    let cases = kinfold_test_support::runs().unwrap_or(2_000);
    let seed = kinfold_test_support::seed().unwrap_or(1);
    for bytes in &seed_inputs {
        assert!(decode(&add_framing(bytes)).is_some(), "{target}: a seed input was rejected");
    }
    let mut mutator = Mutator::new(seed, seed_inputs);
    let (mut decoded_count, mut max_excess) = (0u64, 0usize);
    let mut max_per_byte = 0;
    for case in 0..cases {
        let bytes = mutator.next_input();
        let framed_input = add_framing(&bytes);
        let describe_case =
            || format!("{target}, seed {seed}, case {case}: {}", framed_input.escape_ascii());
        let run = || measure_peak_memory(|| decode(&framed_input));
        let (outcome, peak_bytes) = catch_unwind(AssertUnwindSafe(run))
            .unwrap_or_else(|_| panic!("the decoder panicked: {}", describe_case()));
        let allowed_bytes = bound.per_byte * framed_input.len() + bound.constant;
        assert!(
            peak_bytes <= allowed_bytes,
            "{peak_bytes} bytes allocated, {allowed_bytes} allowed: {}",
            describe_case()
        );
        max_excess = max_excess.max(peak_bytes.saturating_sub(bound.per_byte * framed_input.len()));
        if framed_input.len() > 64 {
            max_per_byte = max_per_byte.max(peak_bytes / framed_input.len());
        }
        if let Some(value) = outcome {
            decoded_count += 1;
            let reencoded = encode(&value);
            assert_eq!(decode(&reencoded).as_ref(), Some(&value), "{}", describe_case());
            mutator.add_to_corpus(bytes);
        }
    }
    assert!(
        cases < 1_000 || decoded_count > 0,
        "{target}: {decoded_count} of {cases} decoded, so the decoder is barely exercised"
    );
    println!(
        "{target}: {cases} cases, {decoded_count} decoded; peak memory at most {max_per_byte} bytes per \
         byte of input, and {max_excess} above the per-byte bound"
    );
}

// Valid sample values, used as seed inputs.

fn dot(node: u64, counter: u64) -> Dot {
    let actor = Actor { node: NodeId(node), epoch: Epoch(node * 0x0101_0101) };
    Dot { actor, counter }
}

fn context(dots: &[(u64, u64)]) -> Context {
    let mut context = Context::new();
    for &(node, counter) in dots {
        context.add(dot(node, counter), counter.saturating_mul(1_000_000));
    }
    context
}

fn contexts() -> Vec<Context> {
    let many_actors: Vec<(u64, u64)> = (1..20).map(|node| (node, node)).collect();
    let gapped_dots: Vec<(u64, u64)> = (1..100).map(|counter| (1, counter * 2)).collect();
    vec![
        context(&[]),
        context(&[(1, 1)]),
        context(&[(1, 1), (1, 2), (2, 7), (2, 9), (3, u64::MAX)]),
        context(&many_actors),
        context(&gapped_dots),
    ]
}

fn key() -> ItemKey {
    ItemKey::new(TableId(7), b"a\0b", Some(b"s"))
}

fn rows() -> Vec<Vec<u8>> {
    let mut rows = vec![Row::default()];
    for client_context in contexts() {
        let last = rows.last().cloned();
        let mutation = Mutation::Write {
            write: ClientWrite {
                client_context,
                value: (rows.len() % 3 != 2).then(|| Bytes::from(vec![b'v'; rows.len() * 20])),
                content_type: "text/plain".into(),
                idempotency: None,
                expires_at_us: None,
                kept: None,
                rules: Default::default(),
                now_us: 0,
            },
            mint_params: MintParams {
                node: NodeId(rows.len() as u64 % 2 + 50),
                incarnation: 3,
                now_us: 5,
                fresh_epoch: Epoch(rows.len() as u64),
            },
            limits: SiblingLimits {
                merge_threshold: None,
                max_siblings: 100,
                context: ContextLimits::new(30),
            },
        };
        let (row, _) = apply(last, mutation);
        rows.push(row.expect("a write changes the row"));
    }
    rows.iter().map(encoded_row).collect()
}

fn encoded_row(row: &Row) -> Vec<u8> {
    let mut buffer = Vec::new();
    row::encode(&key(), row, row.set.hash(), &mut buffer);
    buffer
}

fn sample_membership_record() -> MembershipRecord {
    let candidate =
        |node| PlacementCandidate { node: NodeId(node), weight_milli: 1000, zone: Arc::from("z") };
    let member = |node| Member {
        node: NodeId(node),
        name: Arc::from("name"),
        incarnation: 2,
        status: MemberStatus::Up,
        address: Arc::from("127.0.0.1:8102"),
        weight_milli: 1000,
        zone: Arc::from("z"),
        wire_version: NEWEST,
        heartbeat: 99,
        join_incarnation: 1,
        layout_seen: 1,
        layout_synced: 1,
        synced_fingerprint: 7,
        layout_read: 1,
        failing_repairs: 0,
        disk: Default::default(),
        has_hints: false,
        security_status: Default::default(),
    };
    let layout = RingLayout::bootstrap(8, 3, candidate(1));
    MembershipRecord {
        node: NodeId(1),
        incarnation: 3,
        cluster: Some(ClusterId(9)),
        members: (1..4).map(member).collect(),
        layouts: vec![layout.next(&[candidate(1), candidate(2), candidate(3)])],
        catalog: samples::catalog(),
    }
}

/// Returns the identity of the node that the sample membership record belongs to.
fn identity() -> NodeIdentity {
    NodeIdentity {
        node: NodeId(1),
        name: "name".into(),
        address: "127.0.0.1:8101".into(),
        weight_milli: 1000,
        zone: "z".into(),
        wire_version: NEWEST,
        seeds: Vec::new(),
        partitions: 8,
        replicas: 3,
    }
}

/// Encodes a membership record in the newest format version.
fn encode_newest_record(membership_record: &MembershipRecord) -> Vec<u8> {
    let mut bytes = vec![u8::try_from(NEWEST).expect("there are few versions")];
    bytes.extend(
        format::encode(membership_record, NEWEST)
            .expect("the newest version can encode every field"),
    );
    bytes
}

#[test]
fn fuzz_context_tokens() {
    let key = key();
    // Strip the version byte and checksum, which are recomputed after mutation.
    let seed_inputs = contexts().into_iter().map(|context| {
        let token = context_token::encode_for_read(&key, &context);
        let bytes = URL_SAFE_NO_PAD.decode(token).expect("our own token");
        bytes[5..].to_vec()
    });
    fuzz(
        "context tokens",
        seed_inputs.collect(),
        MemoryBound { per_byte: 20, constant: 4 << 10 },
        |payload| {
            let checksum = crc32c::crc32c_append(crc32c::crc32c(&[1]), payload);
            let mut bytes = vec![1];
            bytes.extend_from_slice(&checksum.to_be_bytes());
            bytes.extend_from_slice(payload);
            URL_SAFE_NO_PAD.encode(bytes).into_bytes()
        },
        |token| {
            let token = std::str::from_utf8(token).expect("base64 is ASCII");
            let context = context_token::decode(&key, token).ok()?;
            assert_eq!(
                context_token::encode_for_read(&key, &context),
                token,
                "the encoding must be canonical"
            );
            Some(context)
        },
        |context| context_token::encode_for_read(&key, context).into_bytes(),
    );
}

#[test]
fn fuzz_context_token_text() {
    let key = key();
    let seed_inputs = contexts().into_iter();
    fuzz(
        "the text of context tokens",
        seed_inputs
            .map(|context| context_token::encode_for_read(&key, &context).into_bytes())
            .collect(),
        MemoryBound { per_byte: 20, constant: 4 << 10 },
        <[u8]>::to_vec,
        |text| context_token::decode(&key, &String::from_utf8_lossy(text)).ok(),
        |context| context_token::encode_for_read(&key, context).into_bytes(),
    );
}

fn frame(message: &Message) -> Vec<u8> {
    let mut buffer = BytesMut::new();
    codec::encode(message, NEWEST, &mut buffer).expect("the samples are small");
    buffer.to_vec()
}

#[test]
fn fuzz_peer_frames() {
    let messages = [samples::all_message_kinds(), samples::release_0_3::messages()];
    let bound = MemoryBound { per_byte: 64, constant: 8 << 10 };
    fuzz_frames("peer frames", &messages.concat(), bound);
}

/// Fuzzes the frame decoder, starting from these messages.
fn fuzz_frames(target: &str, messages: &[Message], bound: MemoryBound) {
    let payload = |message| frame(message)[codec::HEADER_BYTES..].to_vec();
    fuzz(
        target,
        messages.iter().map(payload).collect(),
        bound,
        |payload| {
            let length = u32::try_from(payload.len()).expect("small");
            let mut frame = length.to_be_bytes().to_vec();
            frame.extend_from_slice(&crc32c::crc32c(payload).to_be_bytes());
            frame.extend_from_slice(payload);
            frame
        },
        |frame| codec::decode_one(frame, NEWEST).ok().flatten(),
        frame,
    );
}

#[test]
fn fuzz_stored_rows() {
    let key = key();
    // Strip the version byte and checksum, which are recomputed after mutation.
    let seed_inputs = rows().into_iter().map(|bytes| bytes[5..].to_vec());
    fuzz(
        "stored rows",
        seed_inputs.collect(),
        MemoryBound { per_byte: 40, constant: 4 << 10 },
        |payload| {
            let checksum = crc32c::crc32c_append(crc32c::crc32c(key.as_bytes()), &[1]);
            let checksum = crc32c::crc32c_append(checksum, payload);
            let mut bytes = vec![1];
            bytes.extend_from_slice(&checksum.to_le_bytes());
            bytes.extend_from_slice(payload);
            bytes
        },
        |bytes| {
            let decoded = row::decode(&key, bytes).ok()?;
            row::decode_summary(&key, bytes).expect("a row that decodes can be skimmed");
            Some(decoded)
        },
        encoded_row,
    );
}

#[test]
fn fuzz_percent_encoded_paths() {
    let seed_inputs =
        ["/v1/tables/carts/items/alice/2024%2F01", "%00%ff%2f%25", "plain", "%E2%82%AC/\u{20ac}"];
    fuzz(
        "percent-encoded paths",
        seed_inputs.iter().map(|text| text.as_bytes().to_vec()).collect(),
        MemoryBound { per_byte: 20, constant: 4 << 10 },
        |bytes| String::from_utf8_lossy(bytes).into_owned().into_bytes(),
        |text| {
            let text = std::str::from_utf8(text).expect("valid UTF-8");
            assert!(path::truncate(text).len() <= text.len());
            for segment in path::segments(text).iter() {
                let keys = [path::partition_key(segment), path::sort_key(segment)];
                let decoded = path::decode(segment).ok();
                for key in keys.into_iter().flatten() {
                    assert_eq!(Some(key), decoded);
                }
            }
            path::decode(text).ok().map(|decoded| decoded.into_owned())
        },
        |decoded| {
            let digits = decoded.iter().map(|byte| format!("%{byte:02X}"));
            digits.collect::<String>().into_bytes()
        },
    );
}

#[test]
fn catalog_with_an_impossible_format_version_is_rejected() {
    let mut membership_record = sample_membership_record();
    membership_record.catalog.require_format_version(256);
    let decoded = Machine::decode_membership_record(&encode_newest_record(&membership_record));
    assert_eq!(decoded.err(), Some(record::RecordError::Corrupt));
}

#[test]
fn fuzz_membership_records() {
    fuzz(
        "membership records",
        vec![
            record::write_membership(&sample_membership_record()),
            encode_newest_record(&sample_membership_record()),
        ],
        MemoryBound { per_byte: 80, constant: 16 << 10 },
        <[u8]>::to_vec,
        |bytes| Machine::decode_membership_record(bytes).ok(),
        |membership_record| {
            // A node must be able to start from any record that decodes.
            let mut rng = SeededRng::from_seed(1);
            let now = Now { wall_us: 1, monotonic_ms: 1 };
            let (_, effects) = Machine::new(
                identity(),
                GossipTiming::new(200),
                Some(membership_record.clone()),
                1,
                now,
                Box::new(move || rng.next_u64()),
            );
            drop(effects);
            encode_newest_record(membership_record)
        },
    );
}
