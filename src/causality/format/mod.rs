//! The stored and sent forms of all data, by version.
//!
//! One number counts for all of it, the *format version*: peers agree on one in their handshake
//! (where it is called the wire version), and rows, records and tokens begin with the one in which
//! they are written.
//!
//! | version | release | what came with it |
//! | --- | --- | --- |
//! | 3 | 0.1 | everything; a row or token of it begins with 1, its membership record with 3 |
//! | 4 | 0.2 | tables by the names of their settings, the catalog by entry, and an answer to messages that cannot be read |
//! | 5 | 0.3 | reads that ask for the key of a write; a node that speaks it counts an operation once even if several nodes carried it out; one pair of messages for the questions of all features |
//!
//! Promises: every release reads the bytes of all released versions (`src/protocol/format/pinned/`
//! holds some of each); data that uses nothing new is written in the layout of the oldest version,
//! so that the release before can open it again; a node sends a peer only what the peer's version
//! can express.
//!
//! # How a type changes
//!
//! The types of the protocol are laid out by position, as postcard does it, and each field says
//! since which version it travels:
//!
//! ```ignore
//! /// When the value ends.
//! #[serde(
//!     skip_serializing_if = "format::needs::<6, _>",
//!     deserialize_with = "format::since::<6, _, _>"
//! )]
//! pub expires_us: Option<u64>,
//! ```
//!
//! In an older version such a field is absent, and its default is read. `needs` is for fields that
//! must not be lost on the way: a value that uses one cannot be expressed in an older version
//! ([`TooNew`]). `before` is for fields that older releases can do without. A new variant stands at
//! the end of its enum, begins with an id, and has `serialize_with = "format::only_since::<6, _,
//! _>"` on that id. Where the forms in memory and in bytes differ, `src/cluster/format/` has a
//! separate type for the bytes. Frames between nodes are in `src/protocol/format/`.
//!
//! Raise [`NEWEST`] after any such change, once for each release. A test there compares every
//! layout with `pinned/`, and fails with that advice.

pub mod row;
pub mod token;

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The format version of kinfold 0.1, the first release.
pub const FIRST: u32 = 3;
/// The format version of this release: the latest that it reads and writes. (A rehearsal of the
/// next release has one more, see `Cargo.toml`.)
pub const NEWEST: u32 = if cfg!(feature = "next-release") { 6 } else { 5 };

/// The release that brought a format version, as operators know it.
pub fn release(version: u32) -> &'static str {
    match version {
        0..=FIRST => "0.1",
        4 => "0.2",
        5 => "0.3",
        _ => "newer than 0.3",
    }
}

/// A value uses something that an older release does not know.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("it uses what came with kinfold {} (format version {since})", release(*since))]
pub struct TooNew {
    /// The oldest format version that can express it.
    pub since: u32,
}

thread_local! {
    /// The version in which this thread reads or writes at the moment.
    static SPOKEN: Cell<u32> = const { Cell::new(NEWEST) };
    /// The oldest version that can express what `needs` left out, 0 if it left out nothing.
    static LACKS: Cell<u32> = const { Cell::new(0) };
}

/// Restores the earlier version, even after a panic.
struct Before {
    spoken: u32,
    lacks: u32,
}

impl Drop for Before {
    fn drop(&mut self) {
        SPOKEN.set(self.spoken);
        LACKS.set(self.lacks);
    }
}

/// The version in which this thread reads or writes: the latest, unless [`in_version`] sets another
/// one.
pub fn spoken() -> u32 {
    SPOKEN.get()
}

/// Has `work` read or write everything in this version.
///
/// serde passes no context to the types that it goes through, so the version is kept in a variable
/// of this thread for the time of this call.
///
/// # Errors
/// When something was left out because this version cannot express it.
pub fn in_version<T>(version: u32, work: impl FnOnce() -> T) -> Result<T, TooNew> {
    let _before = Before { spoken: SPOKEN.replace(version), lacks: LACKS.replace(0) };
    let done = work();
    match LACKS.get() {
        0 => Ok(done),
        since => Err(TooNew { since }),
    }
}

/// Writes a value in the layout of this version.
///
/// # Errors
/// When this version cannot express the value.
pub fn encode<T: Serialize + ?Sized>(value: &T, version: u32) -> Result<Vec<u8>, TooNew> {
    in_version(version, || {
        postcard::to_stdvec(value).expect("what the protocol keeps encodes into memory")
    })
}

/// Writes a value in the layout of the oldest version that can express it, but of none older than
/// `from`. Returns that version, too.
pub fn encode_oldest<T: Serialize + ?Sized>(value: &T, from: u32) -> (u32, Vec<u8>) {
    let mut version = from;
    loop {
        match encode(value, version) {
            Ok(bytes) => return (version, bytes),
            // Each round uses a later version, and the latest can express everything.
            Err(TooNew { since }) => version = since.max(version + 1),
        }
    }
}

/// Reads a value in the layout of this version; nothing may follow it.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8], version: u32) -> postcard::Result<T> {
    let read = in_version(version, || postcard::take_from_bytes(bytes));
    match read.unwrap_or(Err(postcard::Error::DeserializeBadEncoding))? {
        (value, []) => Ok(value),
        _ => Err(postcard::Error::DeserializeBadEncoding),
    }
}

/// For `skip_serializing_if`: leaves out a field that older releases can do without.
pub fn before<const SINCE: u32, T>(_value: &T) -> bool {
    spoken() < SINCE
}

/// For `skip_serializing_if`: leaves out a field that older releases do not know, and notes it if
/// the value needs the field.
pub fn needs<const SINCE: u32, T: Default + PartialEq>(value: &T) -> bool {
    let is_older = spoken() < SINCE;
    if is_older && *value != T::default() {
        lacks(SINCE);
    }
    is_older
}

/// Notes that the written value needs this version.
pub fn lacks(since: u32) {
    LACKS.set(LACKS.get().max(since));
}

/// For `deserialize_with`: reads a field that exists since this version, and takes its default in
/// older ones.
pub fn since<'de, const SINCE: u32, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Default + Deserialize<'de>,
    D: Deserializer<'de>,
{
    if spoken() < SINCE {
        return Ok(T::default());
    }
    T::deserialize(deserializer)
}

/// For `serialize_with`: writes the id of a variant that exists since this version.
pub fn only_since<const SINCE: u32, T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Serialize,
    S: Serializer,
{
    if spoken() < SINCE {
        lacks(SINCE);
    }
    value.serialize(serializer)
}
