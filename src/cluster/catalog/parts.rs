//! Compares the catalogs of two nodes part by part: digests show which parts differ, and only those
//! are sent. A catalog may hold thousands of entries, and a change concerns one.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Catalog, Digest, Entry};
use crate::access::KeyId;
use crate::format;

/// The format version since which nodes send catalogs by part.
const SINCE: u32 = 4;

/// Two hashes for a name: one of its kind and text, one of everything that the catalog knows under
/// it.
pub type PartDigest = (u64, u64);

/// The kinds of names, which their hashes include.
const TABLE: &str = "table";
const RECONCILER: &str = "reconciler";
const KEY: &str = "key";

fn short(bytes: &[u8]) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&Digest::of(bytes).0[..8]);
    u64::from_be_bytes(first)
}

fn id(kind: &str, name: &str) -> u64 {
    short(format!("{kind}\0{name}").as_bytes())
}

/// The digest of a key.
pub(super) fn part_of_key(key: KeyId, entry: &Entry) -> PartDigest {
    let bytes = format::encode(entry, SINCE).unwrap_or_default();
    (id(KEY, &key.to_string()), short(&bytes))
}

impl Catalog {
    /// A hash of the whole catalog as kinfold 0.1 makes it, by which nodes compare catalogs with
    /// 0.1. It is 0 once 0.1 may not take part any more, because no node needs it then.
    pub fn digest(&self) -> u64 {
        format::encode(self, format::FIRST).map_or(0, |bytes| short(&bytes))
    }

    /// The digests of all parts, ascending.
    pub fn part_digests(&self) -> Vec<PartDigest> {
        // The digests cover a format that all members know, or the members would never agree.
        let version = self.oldest.max(SINCE);
        let tables = self.tables.iter().map(|(name, entry)| {
            entry.digest(version, || {
                let bytes = format::encode(entry.entry(), version).unwrap_or_default();
                (id(TABLE, name), short(&bytes))
            })
        });
        let reconcilers = self.reconcilers.iter().filter_map(|(name, register)| {
            let known = (register.as_known_to(version)?, self.histories.get(name));
            let bytes = format::encode(&known, version).unwrap_or_default();
            Some((id(RECONCILER, name), short(&bytes)))
        });
        let mut parts: Vec<PartDigest> =
            tables.chain(reconcilers).chain(self.keys.parts()).collect();
        parts.sort_unstable();
        parts
    }

    /// A hash of the whole catalog, as releases since 0.2 compare it.
    pub fn whole_digest(&self) -> u64 {
        let whole = (self.oldest, self.part_digests());
        let bytes = postcard::to_stdvec(&whole).expect("numbers encode into memory");
        short(&bytes)
    }

    /// Compares a peer's parts with this catalog's. Returns the ids of the parts that differ or are
    /// missing at the peer, and of those that differ or are missing here. Both are empty where the
    /// peer sent none.
    pub fn compare(&self, theirs: &[PartDigest]) -> (BTreeSet<u64>, BTreeSet<u64>) {
        if theirs.is_empty() {
            return Default::default();
        }
        let mine: BTreeSet<PartDigest> = self.part_digests().into_iter().collect();
        let theirs: BTreeSet<PartDigest> = theirs.iter().copied().collect();
        let ids = |parts: &BTreeSet<PartDigest>, others: &BTreeSet<PartDigest>| {
            let differing = parts.difference(others);
            differing.map(|(id, _)| *id).collect()
        };
        (ids(&mine, &theirs), ids(&theirs, &mine))
    }

    /// Only the parts with these ids, together with what concerns the whole catalog.
    pub fn only(&self, ids: &BTreeSet<u64>) -> Catalog {
        let wanted = |kind: &str, name: &Arc<str>| ids.contains(&id(kind, name));
        let mut parts = self.clone();
        parts.tables.retain(|name, _| wanted(TABLE, name));
        parts.reconcilers.retain(|name, _| wanted(RECONCILER, name));
        parts.histories.retain(|name, _| wanted(RECONCILER, name));
        parts.keys.retain(|(id, _)| ids.contains(&id));
        parts
    }
}
