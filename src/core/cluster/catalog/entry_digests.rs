//! Compares two catalogs by per-entry digests, so that gossip sends only the entries that differ. A
//! catalog may have thousands of entries, and a change usually affects one.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Catalog, CatalogEntry, Digest};
use crate::access::KeyId;
use crate::format;

/// A catalog entry's id (a hash of its kind and name) and a hash of its content.
pub type EntryDigest = (u64, u64);

/// Entry kinds, which are hashed into entry ids.
const TABLE_KIND: &str = "table";
const RECONCILER_KIND: &str = "reconciler";
const KEY_KIND: &str = "key";

fn short_hash(bytes: &[u8]) -> u64 {
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&Digest::of(bytes).0[..8]);
    u64::from_be_bytes(prefix)
}

fn entry_id(kind: &str, name: &str) -> u64 {
    short_hash(format!("{kind}\0{name}").as_bytes())
}

/// Computes the digest of an access key's catalog entry.
pub(super) fn key_entry_digest(key: KeyId, entry: &CatalogEntry) -> EntryDigest {
    let bytes = format::encode(entry, format::OLDEST_PEER).unwrap_or_default();
    (entry_id(KEY_KIND, &key.to_string()), short_hash(&bytes))
}

impl Catalog {
    /// Returns the digests of all entries, sorted.
    pub fn entry_digests(&self) -> Vec<EntryDigest> {
        // Encode entries in a format version that all members support, so that every member
        // computes the same digests.
        let version = self.min_format_version;
        let tables = self.tables.iter().map(|(name, entry)| {
            entry.digest(version, || {
                let bytes = format::encode(entry.entry(), version).unwrap_or_default();
                (entry_id(TABLE_KIND, name), short_hash(&bytes))
            })
        });
        let reconcilers = self.reconcilers.iter().map(|(name, register)| {
            let content = (register, self.histories.get(name));
            let bytes = format::encode(&content, version).unwrap_or_default();
            (entry_id(RECONCILER_KIND, name), short_hash(&bytes))
        });
        let mut entries: Vec<EntryDigest> =
            tables.chain(reconcilers).chain(self.keys.digests()).collect();
        entries.sort_unstable();
        entries
    }

    /// Returns the hash of the entire catalog. Nodes compare this hash
    /// to detect differences.
    pub fn root_digest(&self) -> u64 {
        let content = (self.min_format_version, self.entry_digests());
        let bytes = postcard::to_vec(&content).expect("numbers encode into memory");
        short_hash(&bytes)
    }

    /// Compares a peer's entry digests with the local ones. Returns the ids of the entries to send
    /// and of those to fetch. Both sets are empty if the peer sent no digests.
    pub fn diff(&self, remote_digests: &[EntryDigest]) -> (BTreeSet<u64>, BTreeSet<u64>) {
        if remote_digests.is_empty() {
            return Default::default();
        }
        let local_digests: BTreeSet<EntryDigest> = self.entry_digests().into_iter().collect();
        let remote_digests: BTreeSet<EntryDigest> = remote_digests.iter().copied().collect();
        let ids_only_in_first = |entries: &BTreeSet<EntryDigest>,
                                 others: &BTreeSet<EntryDigest>| {
            let differing_entries = entries.difference(others);
            differing_entries.map(|(id, _)| *id).collect()
        };
        (
            ids_only_in_first(&local_digests, &remote_digests),
            ids_only_in_first(&remote_digests, &local_digests),
        )
    }

    /// Returns a catalog with only the entries in `ids`, plus the catalog-wide fields.
    pub fn subset(&self, ids: &BTreeSet<u64>) -> Catalog {
        let is_selected = |kind: &str, name: &Arc<str>| ids.contains(&entry_id(kind, name));
        let mut entries = self.clone();
        entries.tables.retain(|name, _| is_selected(TABLE_KIND, name));
        entries.reconcilers.retain(|name, _| is_selected(RECONCILER_KIND, name));
        entries.histories.retain(|name, _| is_selected(RECONCILER_KIND, name));
        entries.keys.retain(|(id, _)| ids.contains(&id));
        entries
    }
}
