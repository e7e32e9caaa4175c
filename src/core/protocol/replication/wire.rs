//! The messages between clusters for eventual tables, and their encoding.
//!
//! A message is one byte with the [format version](crate::format), followed by postcard. It uses
//! the oldest version that can represent it, or one that the receiver has stated, so linked clusters
//! can be upgraded independently.

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::{SiblingSet, StateHash};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::changes::ChangeFeedCursor;
use crate::format;

/// The media type of encoded messages.
pub const MEDIA_TYPE: &str = "application/vnd.kinfold.replication";

/// The request header in which a destination states its newest format version.
/// Without the `x-` prefix, a source would log it as a misspelt client header.
pub const FORMAT_HEADER: &str = "x-kinfold-format";

/// The format version of the oldest stored checkpoints.
const FIRST_VERSION: u32 = 6;

/// Maximum number of items in a [`SourceRequest::Fetch`]: about 1 MiB of typical values.
pub(super) const MAX_FETCH_ITEMS: usize = 1_024;

/// A partition, and the key after which a scan continues in it.
pub type ScanPoint = (Partition, Option<ItemKey>);

/// How much of the source table has been listed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Position {
    pub cursor: ChangeFeedCursor,
    /// Where the initial copy continues; `None` once it is complete.
    pub scan: Option<ScanPoint>,
    /// Where the initial copy first missed a replica. That replica may have the only copy of a
    /// write from before the cursor, so the scan is repeated from here when all nodes are up.
    pub rescan: Option<ScanPoint>,
}

/// An item that the destination may lack.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedItem {
    pub key: ItemKey,
    pub hash: StateHash,
    /// A state with a write after this time may be sent instead of the listed state, because the
    /// item will then be listed again.
    pub replaceable_after_us: u64,
}

/// A request from the destination cluster to any node of the source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SourceRequest {
    /// Sent continually to list the items after a position. `None` starts the initial copy.
    List(Option<Position>),
    /// Sent for listed items whose hash differs, each with the destination's sibling set without
    /// its values.
    Fetch(Vec<(ListedItem, SiblingSet)>),
}

/// The source's response to a [`SourceRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SourceResponse {
    /// The response to [`SourceRequest::List`].
    Page {
        items: Vec<ListedItem>,
        position: Position,
        /// The age of the oldest change that may be unlisted, when the request arrived. `None` if
        /// the page reaches the end of the change feed, and `u64::MAX` if the age is unknown.
        backlog_us: Option<u64>,
    },
    /// The response to a non-empty prefix of a [`SourceRequest::Fetch`]. Values that the destination
    /// has seen are empty, and a set is `None` if it would change nothing there.
    Sets(Vec<Option<SiblingSet>>),
}

/// Encodes a message or a checkpoint.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    encode_for(message, format::OLDEST_PEER)
}

/// Encodes a response with all optional fields that a destination with `format_version` can decode.
pub fn encode_for<T: Serialize>(message: &T, format_version: u32) -> Vec<u8> {
    let min_version = format_version.clamp(format::OLDEST_PEER, format::NEWEST);
    let (version, mut bytes) = format::encode_oldest(message, min_version);
    bytes.insert(0, version as u8);
    bytes
}

/// Decodes the output of [`encode`]. Returns `None` if it is malformed or needs a newer release.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, message) = bytes.split_first()?;
    let version = u32::from(*version);
    (FIRST_VERSION..=format::NEWEST)
        .contains(&version)
        .then(|| format::decode(message, version).ok())?
}

impl SourceRequest {
    /// Returns whether a source cluster with this many partitions can serve the request.
    pub fn is_well_formed(&self, partitions: u32) -> bool {
        match self {
            SourceRequest::List(position) => position
                .as_ref()
                .is_none_or(|position| position.cursor.covers_all_partitions(partitions)),
            SourceRequest::Fetch(items) => {
                items.len() <= MAX_FETCH_ITEMS && items.iter().all(|(_, set)| set.is_well_formed())
            }
        }
    }
}
