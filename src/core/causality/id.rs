//! Node, table and cluster ids, ring positions, and the order-preserving encoding of item keys.
//!
//! Every id is a totally ordered newtype that is cheap to clone and means the same on every node.
//! Random ids come from the state machine's RNG, not from this module.

use std::borrow::{Borrow, Cow};
use std::fmt;
use std::sync::Arc;

use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};

/// Maximum size of a partition key (DynamoDB's limit).
pub const MAX_PARTITION_KEY_BYTES: usize = 2048;
/// Maximum size of a sort key (DynamoDB's limit).
pub const MAX_SORT_KEY_BYTES: usize = 1024;

/// Encoded item keys up to this size are built on the stack.
const STACK_KEY_BYTES: usize = 128;

/// Hashes `parts` to a fixed-size id: the first 8 bytes of their MD5, big-endian.
fn md5_u64(parts: &[&[u8]]) -> u64 {
    let mut hash = Md5::new();
    for part in parts {
        hash.update(part);
    }
    let digest = hash.finalize();
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&digest[..8]);
    u64::from_be_bytes(prefix)
}

/// A node's id: the hash of its configured name, so a wiped node keeps its id and dots stay small.
/// On a hash collision, the second node's join request is rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl NodeId {
    /// Placeholder node id, used as the recipient when the sender knows only a peer's address.
    /// Matches any node at that address.
    pub const UNSPECIFIED: NodeId = NodeId(0);

    /// Derives a node's id from its name.
    pub fn from_name(name: &str) -> Self {
        NodeId(md5_u64(&[b"node\0", name.as_bytes()]))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A table's id, derived from the table's name and generation (a counter that increases when the
/// table is re-created). A re-created table therefore shares no data with its predecessor, while
/// concurrent creation on two nodes yields a single table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TableId(pub u64);

impl TableId {
    /// Derives a table's id from its name and generation (a counter that increases when the table
    /// is re-created).
    pub fn from_name(name: &str, generation: u64) -> Self {
        TableId(md5_u64(&[b"table\0", name.as_bytes(), b"\0", &generation.to_be_bytes()]))
    }
}

impl fmt::Debug for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A random id chosen at cluster bootstrap. Every handshake includes it, so nodes of different
/// clusters never mix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The index of a ring partition, in `0..Q` for a ring of Q partitions.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default,
)]
pub struct Partition(pub u32);

/// The position of an item on the ring: the MD5 of table name, a zero byte and partition key, as
/// 128 bits (Dynamo, section 4.2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RingPosition(pub u128);

impl RingPosition {
    /// Hashes a table name and partition key to a ring position.
    pub fn from_key(table: &str, partition_key: &[u8]) -> Self {
        let mut hash = Md5::new();
        hash.update(table.as_bytes());
        hash.update([0]);
        hash.update(partition_key);
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&hash.finalize());
        RingPosition(u128::from_be_bytes(bytes))
    }

    /// Returns the partition that contains this position, given by its top bits.
    ///
    /// `partitions` must be a power of two, at most 2^31.
    pub fn partition(self, partitions: u32) -> Partition {
        debug_assert!(partitions.is_power_of_two());
        let partition_bits = partitions.trailing_zeros();
        if partition_bits == 0 {
            Partition(0)
        } else {
            Partition((self.0 >> (128 - partition_bits)) as u32)
        }
    }
}

impl fmt::Debug for RingPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Display for RingPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// An item's key in the order-preserving encoding that stores use.
///
/// The partition key is escaped and terminated as in FoundationDB's tuple encoding:
///
/// ```text
/// ┌──────────────┬───────────────────────────────┬───────┬──────────┐
/// │ table id, BE │ partition key, 00 → 00 FF     │ 00 01 │ sort key │
/// │ 8 bytes      │ 1..=4096 bytes                │       │ 0..=1024 │
/// └──────────────┴───────────────────────────────┴───────┴──────────┘
/// ```
///
/// Byte order equals (table, partition key, sort key) order, so items with the same partition key
/// are contiguous and ordered by sort key. A missing sort key is encoded as empty; clients cannot
/// supply an empty one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ItemKey(Arc<[u8]>);

/// Allows map lookups by byte slice, since keys compare like their encodings.
impl Borrow<[u8]> for ItemKey {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl ItemKey {
    /// Encodes an item key. The caller must have validated the lengths of the partition key and
    /// sort key.
    pub fn new(table: TableId, partition_key: &[u8], sort_key: Option<&[u8]>) -> Self {
        debug_assert!((1..=MAX_PARTITION_KEY_BYTES).contains(&partition_key.len()));
        debug_assert!(sort_key.is_none_or(|key| (1..=MAX_SORT_KEY_BYTES).contains(&key.len())));
        let sort_key = sort_key.unwrap_or_default();
        let length = 8 + partition_key.len() + 2 + sort_key.len();
        let mut stack_buffer = [0; STACK_KEY_BYTES];
        if length <= STACK_KEY_BYTES && !partition_key.contains(&0) {
            // Fast path: build a short key on the stack and copy it once.
            let (table_id, rest) = stack_buffer.split_at_mut(8);
            table_id.copy_from_slice(&table.0.to_be_bytes());
            let (partition_key_slot, rest) = rest.split_at_mut(partition_key.len());
            partition_key_slot.copy_from_slice(partition_key);
            rest[1] = 1;
            rest[2..][..sort_key.len()].copy_from_slice(sort_key);
            return ItemKey(stack_buffer[..length].into());
        }
        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(&table.0.to_be_bytes());
        for &byte in partition_key {
            bytes.push(byte);
            if byte == 0 {
                bytes.push(0xff);
            }
        }
        bytes.extend_from_slice(&[0, 1]);
        bytes.extend_from_slice(sort_key);
        ItemKey(bytes.into())
    }

    /// Returns the greatest key that sorts before `table`, as an exclusive start for scanning it.
    /// Returns `None` for table id 0.
    pub fn before_table(table: TableId) -> Option<Self> {
        let previous_table = TableId(table.0.checked_sub(1)?);
        let max_partition_key = [0xff; MAX_PARTITION_KEY_BYTES];
        Some(ItemKey::new(previous_table, &max_partition_key, Some(&[0xff; MAX_SORT_KEY_BYTES])))
    }

    /// Validates an encoded key. Returns `None` if it is malformed or exceeds the size limits.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (partition_key_len, sort_key_len) = Self::decoded_lengths(bytes)?;
        let is_within_limits = (1..=MAX_PARTITION_KEY_BYTES).contains(&partition_key_len)
            && sort_key_len <= MAX_SORT_KEY_BYTES;
        is_within_limits.then(|| ItemKey(bytes.into()))
    }

    /// Returns the unescaped lengths of the partition key and sort key, or `None` if the encoding
    /// is invalid. Hot path: runs for every message that carries a key.
    fn decoded_lengths(bytes: &[u8]) -> Option<(usize, usize)> {
        let mut rest = bytes.get(8..)?;
        let mut partition_key_len = 0;
        loop {
            let zero_index = memchr::memchr(0, rest)?;
            partition_key_len += zero_index;
            match rest.get(zero_index + 1)? {
                0xff => partition_key_len += 1,
                1 => return Some((partition_key_len, rest.len() - zero_index - 2)),
                _ => return None,
            }
            rest = &rest[zero_index + 2..];
        }
    }

    /// Returns the encoded item key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the id of the item's table.
    pub fn table(&self) -> TableId {
        let mut id = [0; 8];
        id.copy_from_slice(&self.0[..8]);
        TableId(u64::from_be_bytes(id))
    }

    /// Returns the partition key. Allocates only if it contains a zero byte.
    pub fn partition_key(&self) -> Cow<'_, [u8]> {
        let escaped = &self.0[8..];
        match memchr::memchr(0, escaped) {
            Some(end) if escaped[end + 1] == 1 => Cow::Borrowed(&escaped[..end]),
            _ => Cow::Owned(self.parts().1),
        }
    }

    /// Decodes the key into table id, partition key and sort key.
    pub fn parts(&self) -> (TableId, Vec<u8>, Option<Vec<u8>>) {
        self.try_parts().expect("an ItemKey is validated on construction")
    }

    fn try_parts(&self) -> Option<(TableId, Vec<u8>, Option<Vec<u8>>)> {
        if self.0.len() < 8 {
            return None;
        }
        let mut partition_key = Vec::new();
        let mut offset = 8;
        loop {
            match (self.0.get(offset)?, self.0.get(offset + 1)) {
                (0, Some(0xff)) => {
                    partition_key.push(0);
                    offset += 2;
                }
                (0, Some(1)) => {
                    offset += 2;
                    break;
                }
                (0, _) => return None,
                (&byte, _) => {
                    partition_key.push(byte);
                    offset += 1;
                }
            }
        }
        let sort_key = &self.0[offset..];
        let sort_key = (!sort_key.is_empty()).then(|| sort_key.to_vec());
        Some((self.table(), partition_key, sort_key))
    }
}

impl fmt::Debug for ItemKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.try_parts() {
            Some((table, partition_key, sort_key)) => {
                write!(f, "{table:?}/{}", partition_key.escape_ascii())?;
                sort_key.map_or(Ok(()), |key| write!(f, "/{}", key.escape_ascii()))
            }
            None => write!(f, "{}", self.0.escape_ascii()),
        }
    }
}

impl Serialize for ItemKey {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for ItemKey {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes: Cow<'de, [u8]> = serde_bytes::deserialize(deserializer)?;
        ItemKey::decode(&bytes).ok_or_else(|| serde::de::Error::custom("not an item key"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ring_position_is_md5_of_table_and_key() {
        // The expected value is the output of `printf 'carts\0alice' | md5sum`.
        assert_eq!(
            RingPosition::from_key("carts", b"alice").to_string(),
            "54fb3cdc0463d0f967e84de1e79b75fb"
        );
        assert_eq!(RingPosition(u128::MAX).partition(256), Partition(255));
        assert_eq!(RingPosition(1 << 120).partition(256), Partition(1));
        assert_eq!(RingPosition(u128::MAX).partition(1), Partition(0));
    }

    #[test]
    fn before_table_sorts_between_adjacent_tables() {
        let boundary_key = ItemKey::before_table(TableId(7)).expect("the table id is not 0");
        assert_eq!(ItemKey::decode(boundary_key.as_bytes()), Some(boundary_key.clone()));
        let first_key = ItemKey::new(TableId(7), &[0], None);
        let previous_table_key = ItemKey::new(TableId(6), &[0xff; 9], Some(&[0xff; 9]));
        assert!(previous_table_key < boundary_key && boundary_key < first_key);
        assert_eq!(ItemKey::before_table(TableId(0)), None);
    }

    #[test]
    fn short_and_long_keys_round_trip() {
        for length in 1..2 * STACK_KEY_BYTES {
            let key_without_zeros = vec![7; length];
            let mut with_trailing_zero = key_without_zeros.clone();
            with_trailing_zero.push(0);
            for partition_key in [key_without_zeros, with_trailing_zero] {
                for sort_key in [None, Some(vec![9]), Some(vec![0; STACK_KEY_BYTES / 2])] {
                    let key = ItemKey::new(TableId(5), &partition_key, sort_key.as_deref());
                    let zero_byte_count = partition_key.iter().filter(|byte| **byte == 0).count();
                    let sort_key_len = sort_key.as_ref().map_or(0, Vec::len);
                    let expected_len = 8 + partition_key.len() + zero_byte_count + 2 + sort_key_len;
                    assert_eq!(key.as_bytes().len(), expected_len);
                    assert_eq!(key.parts(), (TableId(5), partition_key.clone(), sort_key));
                }
            }
        }
    }

    proptest! {
        #[test]
        fn item_keys_round_trip_and_keep_order(
            a in (any::<u8>(), prop::collection::vec(0u8..3, 1..6), prop::option::of(prop::collection::vec(0u8..3, 1..4))),
            b in (any::<u8>(), prop::collection::vec(0u8..3, 1..6), prop::option::of(prop::collection::vec(0u8..3, 1..4))),
        ) {
            let key = |(table, pk, sk): &(u8, Vec<u8>, Option<Vec<u8>>)| {
                ItemKey::new(TableId(u64::from(*table)), pk, sk.as_deref())
            };
            let (left, right) = (key(&a), key(&b));
            prop_assert_eq!(a.cmp(&b), left.cmp(&right));
            prop_assert_eq!(left.parts(), (TableId(u64::from(a.0)), a.1.clone(), a.2.clone()));
            prop_assert_eq!(&*left.partition_key(), &a.1[..]);
            prop_assert_eq!(ItemKey::decode(left.as_bytes()), Some(left));
        }

        #[test]
        fn arbitrary_bytes_decode_or_are_rejected(
            bytes in prop::collection::vec(prop_oneof![any::<u8>(), 0u8..2, Just(0xff)], 0..40),
        ) {
            // Bytes that parse are a valid key unless the partition key is empty.
            let key = ItemKey(bytes[..].into());
            let parts = key.try_parts();
            let is_key = parts.is_some_and(|(_, partition_key, _)| !partition_key.is_empty());
            prop_assert_eq!(ItemKey::decode(&bytes), is_key.then_some(key));
        }
    }
}
