//! Compares two catalogs by per-entry digests, so that gossip sends only the entries that differ. A
//! catalog may have thousands of entries, and a change usually affects one.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Catalog, Digest, Entry};
use crate::access::KeyId;
use crate::format;

/// The format version that introduced sending individual catalog entries.
const SINCE: u32 = 4;

/// A catalog entry's id (a hash of its kind and name) and a hash of its content.
pub type PartDigest = (u64, u64);

/// Entry kinds, which are hashed into entry ids.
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

/// Computes the digest of an access key's catalog entry.
pub(super) fn part_of_key(key: KeyId, entry: &Entry) -> PartDigest {
    let bytes = format::encode(entry, SINCE).unwrap_or_default();
    (id(KEY, &key.to_string()), short(&bytes))
}

impl Catalog {
    /// Returns the catalog hash as kinfold 0.1 computes it, for comparison with 0.1 nodes. Returns
    /// 0 once the minimum format version excludes 0.1.
    pub fn digest(&self) -> u64 {
        format::encode(self, format::FIRST).map_or(0, |bytes| short(&bytes))
    }

    /// Returns the digests of all entries, sorted.
    pub fn part_digests(&self) -> Vec<PartDigest> {
        // Hash an encoding that all members support; otherwise their digests would never match.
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

    /// Returns the hash of the entire catalog that releases since 0.2 compare.
    pub fn whole_digest(&self) -> u64 {
        let whole = (self.oldest, self.part_digests());
        let bytes = postcard::to_stdvec(&whole).expect("numbers encode into memory");
        short(&bytes)
    }

    /// Compares a peer's entry digests with the local ones. Returns the ids of the entries to send
    /// and of those to fetch. Both sets are empty if the peer sent no digests.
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

    /// Returns a catalog with only the entries in `ids`, plus the catalog-wide fields.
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
