//! Versioning of the storage and wire formats.
//!
//! A single *format version* covers both. Peers negotiate it in their handshake (as the wire
//! version), and rows, records and tokens start with the version that they are encoded in.
//!
//! | version | release | changes |
//! | --- | --- | --- |
//! | 3 | 0.1 | initial format; rows and tokens start with 1, the membership record with 3 |
//! | 4 | 0.2 | table settings encoded by name, the catalog encoded per entry, a response to undecodable messages |
//! | 5 | 0.3 | reads that look up an idempotency key; deduplication of operations applied on several nodes; one generic peer request/response pair |
//! | 6 | 0.4 | strict group messages report a full disk; status reports include replica health |
//! | 7 | 0.5 | key ranges in comparisons of Merkle leaves; gossip carries failing repairs and the cluster's origin |
//! | 8 | 0.6 | requests for a node's config drift and storage report; responses for a missing leaf index or row copy; reads for a group commit; operations without a view; gossip reports a full disk |
//! | 9 | 0.7 | which write set an item's expiry; replicas truncate long dot clouds |
//! | 10 | 0.8 | operations that keep an item's expiry; writes to documents with decimal numbers |
//! | 11 | 0.9 | nodes with a cluster secret accept TLS from their peers; the lineage of a version and the past of an item; counted incarnations; removals with a context; pushed rows of several partitions |
//!
//! Guarantees:
//!
//! - Every release decodes the stored data of all versions. The protocol crate has golden samples of
//!   each in `pinned/`.
//! - Peers speak [`OLDEST_PEER`] or [`NEWEST`]. A node sends a peer only messages that the peer's
//!   version can represent.
//! - Until the cluster's upgrade is complete, a node stores nothing that needs [`NEWEST`].
//!
//! # Changing a type
//!
//! postcard encodes fields by position, so each new field declares the version that introduced it:
//!
//! ```ignore
//! /// When the value expires.
//! #[serde(
//!     skip_serializing_if = "format::needs::<11, _>",
//!     deserialize_with = "format::since::<11, _, _>"
//! )]
//! pub expires_us: Option<u64>,
//! ```
//!
//! Older versions omit the field and decode it as its default. Use `needs` for a field that must
//! not be lost: encoding a non-default value in an older version fails with
//! [`RequiresNewerFormat`]. Use `before` for a field that older releases can ignore. Add a new
//! variant at the end of its enum, with an id as its first field and `serialize_with =
//! "format::only_since::<11, _, _>"` on that id. The cluster crate has separate wire types where the
//! encoding differs from the in-memory type. The protocol crate defines the frames.
//!
//! Increment both constants once per release, because peers derive a node's release from it. A test
//! compares all encodings with the golden samples and fails with this advice.

pub mod reserved;
pub mod row;
pub mod token;

use std::cell::Cell;
use std::convert::Infallible;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The format version of kinfold 0.1, the first release.
pub const FIRST_VERSION: u32 = 3;
/// The format version of the previous release: the oldest that a peer or a linked site may have.
pub const OLDEST_PEER: u32 = 10;
/// The format version of this release.
pub const NEWEST: u32 = 11;

/// Returns the name of the release that introduced a format version.
pub fn release_name(version: u32) -> &'static str {
    match version {
        0..=FIRST_VERSION => "0.1",
        4 => "0.2",
        5 => "0.3",
        6 => "0.4",
        7 => "0.5",
        8 => "0.6",
        9 => "0.7",
        10 => "0.8",
        11 => "0.9",
        _ => "newer than 0.9",
    }
}

/// The error returned when the requested format version cannot represent a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the data uses features of kinfold {} (format version {since})", release_name(*since))]
pub struct RequiresNewerFormat {
    /// The oldest format version that can represent the value.
    pub since: u32,
}

thread_local! {
    /// The format version that this thread is currently encoding or decoding.
    static ACTIVE_VERSION: Cell<u32> = const { Cell::new(NEWEST) };
    /// The minimum format version needed by the value being encoded, or 0 if the active format
    /// version is sufficient.
    static REQUIRED_VERSION: Cell<u32> = const { Cell::new(0) };
}

/// Restores the previous thread-local format version when dropped, even after a panic.
struct VersionGuard {
    active_version: u32,
    required_version: u32,
}

impl Drop for VersionGuard {
    fn drop(&mut self) {
        ACTIVE_VERSION.set(self.active_version);
        REQUIRED_VERSION.set(self.required_version);
    }
}

/// Returns this thread's active format version: the latest one, except inside [`with_version`].
pub fn active_version() -> u32 {
    ACTIVE_VERSION.get()
}

/// Runs `work` with `version` as the active format version.
///
/// serde passes no context to nested types, so the version is kept in a thread-local during the
/// call.
///
/// # Errors
/// If `version` cannot represent a value that `work` serialized.
pub fn with_version<T>(version: u32, work: impl FnOnce() -> T) -> Result<T, RequiresNewerFormat> {
    let _guard = VersionGuard {
        active_version: ACTIVE_VERSION.replace(version),
        required_version: REQUIRED_VERSION.replace(0),
    };
    let result = work();
    match REQUIRED_VERSION.get() {
        0 => Ok(result),
        since => Err(RequiresNewerFormat { since }),
    }
}

/// Serializes a value in the given format version.
///
/// # Errors
/// If that version cannot represent the value.
pub fn encode<T: Serialize + ?Sized>(
    value: &T,
    version: u32,
) -> Result<Vec<u8>, RequiresNewerFormat> {
    with_version(version, || postcard::to_vec(value).expect("serializing to a Vec cannot fail"))
}

/// Serializes a value in the oldest format version, at least `min_version`, that can represent it.
/// Returns the version and the bytes.
pub fn encode_oldest<T: Serialize + ?Sized>(value: &T, min_version: u32) -> (u32, Vec<u8>) {
    let mut version = min_version;
    loop {
        match encode(value, version) {
            Ok(bytes) => return (version, bytes),
            // Retry with a higher format version. The loop ends because the latest format can
            // represent every value.
            Err(RequiresNewerFormat { since }) => version = since.max(version + 1),
        }
    }
}

/// Why bytes are not the encoding of a value.
pub type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// Deserializes a value in the given format version. Rejects trailing bytes.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8], version: u32) -> Result<T, DecodeError> {
    with_version(version, || postcard::from_bytes_exact(bytes)).map_err(DecodeError::custom)?
}

/// For `skip_serializing_if`: omits an optional field in format versions before `SINCE`.
pub fn before<const SINCE: u32, T>(_value: &T) -> bool {
    active_version() < SINCE
}

/// For `skip_serializing_if`: omits a field in format versions before `SINCE`, and fails the
/// encoding if the omitted value is not the default.
pub fn needs<const SINCE: u32, T: Default + PartialEq>(value: &T) -> bool {
    let format_lacks_field = active_version() < SINCE;
    if format_lacks_field && *value != T::default() {
        require_version(SINCE);
    }
    format_lacks_field
}

/// Records that the value being serialized requires at least format version `since`.
pub fn require_version(since: u32) {
    REQUIRED_VERSION.set(REQUIRED_VERSION.get().max(since));
}

/// For `deserialize_with`: decodes a field added in format version `SINCE`. Returns the default in
/// older versions.
pub fn since<'de, const SINCE: u32, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Default + Deserialize<'de>,
    D: Deserializer<'de>,
{
    if active_version() < SINCE {
        return Ok(T::default());
    }
    T::deserialize(deserializer)
}

/// For `serialize_with`: encodes the id field of a variant added in format version `SINCE`, and
/// fails the encoding in older versions.
pub fn only_since<const SINCE: u32, T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Serialize,
    S: Serializer,
{
    if active_version() < SINCE {
        require_version(SINCE);
    }
    value.serialize(serializer)
}
