//! The catalog's access keys.
//!
//! Guarantees: revocation is permanent and wins over concurrent changes, and a key id is never
//! reused, so the catalog keeps the name and hash of revoked keys. Revocation cascades to the keys
//! created with the revoked key, unless the operator opts out. It also covers keys created on nodes
//! that have not received the revocation yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::entry_digests::{EntryDigest, key_entry_digest};
use super::{Catalog, CatalogChangeError, CatalogEntry, ChangeOutcome};
use crate::access::{AccessKey, KeyCreator, KeyId};

/// Maximum number of active access keys. Each takes about 400 bytes on every node and in each
/// membership record.
pub const MAX_KEYS: usize = 10_000;
/// Maximum number of revoked access keys retained, at about 100 bytes each. At this limit, access
/// keys can still be revoked but no longer created.
pub const MAX_REVOKED_KEYS: usize = 100_000;
/// Maximum length of a chain of access keys, each created with the previous one. Nodes walk the
/// chain on every request.
pub const MAX_DELEGATION_DEPTH: usize = 32;

/// An access key's catalog entry, with the entry's decoded form and digest cached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyEntry {
    entry: CatalogEntry,
    /// The decoded access key, or `None` if a later release wrote an entry that this node cannot
    /// decode. Such an entry grants no access here.
    key: Option<AccessKey>,
    pub(super) digest: EntryDigest,
}

impl KeyEntry {
    fn new(id: KeyId, entry: CatalogEntry) -> Self {
        KeyEntry {
            key: entry.settings.as_ref().and_then(AccessKey::from_settings),
            digest: key_entry_digest(id, &entry),
            entry,
        }
    }
}

/// Access keys by id.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessKeys(BTreeMap<KeyId, Arc<KeyEntry>>);

impl Serialize for AccessKeys {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(id, key_entry)| (id, &key_entry.entry)))
    }
}

impl<'de> Deserialize<'de> for AccessKeys {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entries = BTreeMap::<KeyId, CatalogEntry>::deserialize(deserializer)?;
        let entries = entries.into_iter();
        let key_entries = entries.map(|(id, entry)| (id, Arc::new(KeyEntry::new(id, entry))));
        Ok(AccessKeys(key_entries.collect()))
    }
}

impl AccessKeys {
    pub(super) fn digests(&self) -> impl Iterator<Item = EntryDigest> {
        self.0.values().map(|key_entry| key_entry.digest)
    }

    /// Keeps only the access keys whose entry digest satisfies `keep`.
    pub(super) fn retain(&mut self, keep: impl Fn(EntryDigest) -> bool) {
        self.0.retain(|_, key_entry| keep(key_entry.digest));
    }

    /// Merges in the access keys of another catalog. Returns whether anything changed.
    pub(super) fn merge(&mut self, other: &AccessKeys) -> bool {
        let mut has_changed = false;
        for (id, remote_entry) in &other.0 {
            let Some(local_entry) = self.0.get(id) else {
                self.0.insert(*id, remote_entry.clone());
                has_changed = true;
                continue;
            };
            // Fast path for the common case: equal digests mean equal entries.
            if local_entry.digest == remote_entry.digest {
                continue;
            }
            let mut entry = local_entry.entry.clone();
            if entry.merge(&remote_entry.entry) {
                self.0.insert(*id, Arc::new(KeyEntry::new(*id, entry)));
                has_changed = true;
            }
        }
        has_changed
    }

    fn set(&mut self, id: KeyId, key: &AccessKey) {
        let mut entry = match self.0.get(&id) {
            Some(key_entry) => key_entry.entry.clone(),
            None => CatalogEntry::new(1, 0, []),
        };
        entry.update(key.to_settings());
        self.0.insert(id, Arc::new(KeyEntry::new(id, entry)));
    }
}

impl Catalog {
    /// Returns an access key even if it is revoked, or `None` if it is unknown or cannot be
    /// decoded.
    pub fn key(&self, id: KeyId) -> Option<&AccessKey> {
        self.keys.0.get(&id)?.key.as_ref()
    }

    /// Returns the access keys that are not revoked, in id order, including expired ones.
    pub fn keys(&self) -> impl Iterator<Item = (KeyId, &AccessKey)> {
        let key_entries = self.keys.0.iter();
        key_entries
            .filter_map(|(id, key_entries)| Some((*id, key_entries.key.as_ref()?)))
            .filter(|(_, key)| !self.is_effectively_revoked(key))
    }

    /// Returns whether the access key is revoked, directly or through an access key in its chain of
    /// creators.
    pub fn is_effectively_revoked(&self, key: &AccessKey) -> bool {
        if key.is_revoked {
            return true;
        }
        let mut created_at_us = key.created_at_us;
        for parent in self.ancestors(key.created_by) {
            if parent.is_revoked {
                return !parent.child_keys_stay_valid || created_at_us > parent.created_at_us;
            }
            created_at_us = parent.created_at_us;
        }
        false
    }

    /// Returns an access key's chain of creators, parent first. The chain stops at a revoked access
    /// key, whose creator is no longer recorded.
    fn ancestors(&self, created_by: KeyCreator) -> impl Iterator<Item = &AccessKey> {
        let creator_key = |created_by: KeyCreator| match created_by {
            KeyCreator::Key(id) => self.key(id),
            KeyCreator::ClusterSecret => None,
        };
        let ancestors = std::iter::successors(creator_key(created_by), move |parent| {
            creator_key(parent.created_by)
        });
        ancestors.take(MAX_DELEGATION_DEPTH)
    }

    /// Returns `ids` plus the ids of all access keys created, directly or indirectly, with those
    /// access keys.
    pub fn with_descendants(&self, ids: impl IntoIterator<Item = KeyId>) -> BTreeSet<KeyId> {
        let mut children: BTreeMap<KeyId, Vec<KeyId>> = BTreeMap::new();
        for (id, key) in self.keys() {
            if let KeyCreator::Key(parent) = key.created_by {
                children.entry(parent).or_default().push(id);
            }
        }
        let mut visited_ids = BTreeSet::new();
        let mut pending_ids: Vec<KeyId> = ids.into_iter().collect();
        while let Some(id) = pending_ids.pop() {
            if visited_ids.insert(id) {
                pending_ids.extend(children.get(&id).into_iter().flatten());
            }
        }
        visited_ids
    }

    /// Checks the preconditions for creating an access key (`created_by` is set) or updating one
    /// (`created_by` is `None`).
    pub(super) fn check_set_key(
        &self,
        id: KeyId,
        created_by: Option<KeyCreator>,
    ) -> Result<(), CatalogChangeError> {
        let existing_entry = self.keys.0.get(&id);
        let Some(created_by) = created_by else {
            let is_active = self.key(id).is_some_and(|key| !self.is_effectively_revoked(key));
            return is_active.then_some(()).ok_or(CatalogChangeError::NoSuchKey);
        };
        if existing_entry.is_some() {
            return Err(CatalogChangeError::KeyExists);
        }
        let active_count = self.keys().count();
        if self.ancestors(created_by).count() >= MAX_DELEGATION_DEPTH {
            return Err(CatalogChangeError::TooManyKeys);
        }
        if active_count >= MAX_KEYS || self.keys.0.len() - active_count >= MAX_REVOKED_KEYS {
            return Err(CatalogChangeError::TooManyKeys);
        }
        Ok(())
    }

    /// Creates or updates an access key. Applies only the settings in which `key` differs from
    /// `base`, or all settings if `base` is `None`.
    pub(super) fn set_key(
        &mut self,
        id: KeyId,
        base: Option<&AccessKey>,
        key: &AccessKey,
    ) -> ChangeOutcome {
        let current_key = self.key(id);
        // Apply only the caller's edits, to preserve concurrent changes to the access key's other
        // settings.
        let key = match (current_key, base) {
            (Some(current_key), Some(base)) => current_key.with_changes(base, key),
            _ => key.clone(),
        };
        let was_created = current_key.is_none();
        let was_changed = current_key != Some(&key);
        if was_changed {
            self.keys.set(id, &key);
        }
        ChangeOutcome { was_created, was_changed, ..ChangeOutcome::default() }
    }

    /// Revokes access keys permanently. Unknown ids are ignored.
    pub(super) fn revoke_keys(
        &mut self,
        ids: &BTreeSet<KeyId>,
        keeps_children: bool,
        now_us: u64,
    ) -> ChangeOutcome {
        let mut outcome = ChangeOutcome::default();
        for id in ids {
            if let Some(key) = self.key(*id).filter(|key| !key.is_revoked) {
                let revoked_key = key.to_revoked(keeps_children, now_us);
                self.keys.set(*id, &revoked_key);
                outcome.was_changed = true;
            }
        }
        outcome
    }

    /// Returns a catalog that contains only the given access keys.
    pub(super) fn delta_for_keys(&self, ids: impl IntoIterator<Item = KeyId>) -> Catalog {
        let entry_for_id = |id| Some((id, self.keys.0.get(&id)?.clone()));
        Catalog {
            min_format_version: self.min_format_version,
            keys: AccessKeys(ids.into_iter().filter_map(entry_for_id).collect()),
            ..Catalog::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Secret;
    use crate::catalog::{CatalogChange, ChangeOrigin};

    const SHOP_KEY_ID: KeyId = KeyId([1; 10]);

    fn key(name: &str, grant_text: &str, created_by: KeyCreator) -> Box<AccessKey> {
        Box::new(AccessKey {
            name: name.into(),
            secret_hash: Secret([7; 32]).hash(),
            grants: vec![grant_text.parse().expect("a grant")],
            expires_at_us: None,
            created_by,
            created_at_us: 1,
            limits: Default::default(),
            is_revoked: false,
            child_keys_stay_valid: false,
            signing_secret: None,
        })
    }

    fn apply(
        catalog: &mut Catalog,
        change: CatalogChange,
    ) -> Result<ChangeOutcome, CatalogChangeError> {
        let node_name = "a".into();
        catalog.apply(&change, &ChangeOrigin { at_us: 1, node_name })
    }

    fn set_access_key(
        catalog: &mut Catalog,
        id: KeyId,
        key: Box<AccessKey>,
    ) -> Result<ChangeOutcome, CatalogChangeError> {
        let base = catalog.key(id).cloned().map(Box::new);
        apply(catalog, CatalogChange::SetKey { id, key, base })
    }

    fn revoke(catalog: &mut Catalog, ids: impl IntoIterator<Item = KeyId>) -> bool {
        let ids = ids.into_iter().collect();
        let change = CatalogChange::RevokeKeys { ids, keeps_children: false };
        let outcome = apply(catalog, change);
        outcome.expect("the keys exist").was_changed
    }

    fn catalog_with_key() -> Catalog {
        let mut catalog = Catalog::default();
        let result = set_access_key(
            &mut catalog,
            SHOP_KEY_ID,
            key("shop", "read:carts", KeyCreator::ClusterSecret),
        );
        assert!(result.expect("below the key limit").was_created);
        catalog
    }

    #[test]
    fn revocation_is_permanent() {
        let (mut revoked_catalog, mut updated_catalog) = (catalog_with_key(), catalog_with_key());
        assert!(revoke(&mut revoked_catalog, [SHOP_KEY_ID]));
        for grant_text in ["read:*", "write:*", "read,write:*"] {
            set_access_key(
                &mut updated_catalog,
                SHOP_KEY_ID,
                key("shop", grant_text, KeyCreator::ClusterSecret),
            )
            .expect("the key is active");
        }
        let mut merged_catalog = revoked_catalog.clone();
        merged_catalog.merge(&updated_catalog);
        updated_catalog.merge(&revoked_catalog);
        assert_eq!(merged_catalog, updated_catalog);
        let stored_key = merged_catalog.key(SHOP_KEY_ID).expect("revoked keys are retained");
        assert!(stored_key.is_revoked && stored_key.matches_secret(&Secret([7; 32])));
        assert_eq!(merged_catalog.keys().count(), 0);
        assert!(!revoke(&mut merged_catalog, [SHOP_KEY_ID]), "already revoked");
        let recreate_change = CatalogChange::SetKey {
            id: SHOP_KEY_ID,
            key: key("shop", "read:*", KeyCreator::ClusterSecret),
            base: None,
        };
        assert_eq!(apply(&mut merged_catalog, recreate_change), Err(CatalogChangeError::KeyExists));
        let stale_update = CatalogChange::SetKey {
            id: SHOP_KEY_ID,
            key: key("shop", "read:*", KeyCreator::ClusterSecret),
            base: Some(key("shop", "read:carts", KeyCreator::ClusterSecret)),
        };
        assert_eq!(apply(&mut merged_catalog, stale_update), Err(CatalogChangeError::NoSuchKey));
    }

    #[test]
    fn concurrent_changes_to_different_settings_both_survive() {
        let (mut first_catalog, mut second_catalog) = (catalog_with_key(), catalog_with_key());
        let base = key("shop", "read:carts", KeyCreator::ClusterSecret);
        set_access_key(
            &mut first_catalog,
            SHOP_KEY_ID,
            key("till", "read:carts", KeyCreator::ClusterSecret),
        )
        .expect("the key is active");
        let mut expiring_key = base.clone();
        expiring_key.expires_at_us = Some(9);
        set_access_key(&mut second_catalog, SHOP_KEY_ID, expiring_key.clone())
            .expect("the key is active");
        first_catalog.merge(&second_catalog);
        let merged_key = first_catalog.key(SHOP_KEY_ID).expect("the key is active");
        assert_eq!((&*merged_key.name, merged_key.expires_at_us), ("till", Some(9)));
        // The rename and the expiry change also both survive on a single node, when the second
        // change is based on a stale read.
        let mut single_node = catalog_with_key();
        set_access_key(
            &mut single_node,
            SHOP_KEY_ID,
            key("till", "read:carts", KeyCreator::ClusterSecret),
        )
        .expect("the key is active");
        let stale_update =
            CatalogChange::SetKey { id: SHOP_KEY_ID, key: expiring_key, base: Some(base) };
        apply(&mut single_node, stale_update).expect("the key is active");
        assert_eq!(single_node.key(SHOP_KEY_ID), Some(merged_key));
    }

    #[test]
    fn descendant_keys_are_found_transitively() {
        let mut catalog = catalog_with_key();
        let ids: Vec<KeyId> = (2..6).map(|number| KeyId([number; 10])).collect();
        let parents = [SHOP_KEY_ID, ids[0], ids[1]].map(KeyCreator::Key);
        for (id, parent) in ids.iter().zip(parents.into_iter().chain([KeyCreator::ClusterSecret])) {
            set_access_key(&mut catalog, *id, key("made", "read:carts", parent))
                .expect("below the key limit");
        }
        let descendants = catalog.with_descendants([SHOP_KEY_ID]);
        assert_eq!(descendants, BTreeSet::from([SHOP_KEY_ID, ids[0], ids[1], ids[2]]));
        assert!(revoke(&mut catalog, descendants));
        let active_key_ids: Vec<KeyId> = catalog.keys().map(|(id, _)| id).collect();
        assert_eq!(active_key_ids, [ids[3]]);
    }

    #[test]
    fn revocation_cascades_to_keys_created_on_stale_node() {
        // Only child access keys created no later than the revocation may stay valid. The `apply`
        // helper revokes at time 1.
        for (keeps_children, created_at_us, expected_active_count) in
            [(false, 1, 0), (true, 1, 2), (true, 2, 0)]
        {
            let (mut revoking_node, mut stale_node) = (catalog_with_key(), catalog_with_key());
            let ids = [SHOP_KEY_ID].into();
            apply(&mut revoking_node, CatalogChange::RevokeKeys { ids, keeps_children })
                .expect("the key is active");
            let ids = [KeyId([2; 10]), KeyId([3; 10])];
            for (id, parent) in ids.into_iter().zip([SHOP_KEY_ID, ids[0]]) {
                let mut key = key("child", "read:carts", KeyCreator::Key(parent));
                key.created_at_us = created_at_us;
                set_access_key(&mut stale_node, id, key).expect("below the key limit");
            }
            revoking_node.merge(&stale_node);
            assert_eq!(
                revoking_node.keys().count(),
                expected_active_count,
                "keeps_children: {keeps_children}"
            );
            let child = revoking_node.key(ids[1]).expect("the key exists");
            assert_eq!(revoking_node.is_effectively_revoked(child), expected_active_count == 0);
        }
    }

    #[test]
    fn delegation_depth_is_bounded() {
        let mut catalog = catalog_with_key();
        let mut parent = SHOP_KEY_ID;
        for number in 0..MAX_DELEGATION_DEPTH + 3 {
            let id = KeyId([10 + number as u8; 10]);
            let result =
                set_access_key(&mut catalog, id, key("one", "read:carts", KeyCreator::Key(parent)));
            assert_eq!(result.is_ok(), number + 1 < MAX_DELEGATION_DEPTH, "{number}");
            if result.is_err() {
                break;
            }
            parent = id;
        }
    }

    #[test]
    fn keys_replicate_as_deltas() {
        let catalog = catalog_with_key();
        let delta = catalog.delta_for_keys([SHOP_KEY_ID]);
        let mut peer_catalog = Catalog::default();
        assert!(peer_catalog.merge(&delta) && !peer_catalog.merge(&delta));
        assert_eq!(peer_catalog, catalog);
        let (ids_to_send, ids_to_fetch) = Catalog::default().diff(&catalog.entry_digests());
        assert!(ids_to_send.is_empty() && ids_to_fetch.len() == 1);
        assert_eq!(catalog.subset(&ids_to_fetch), catalog);
    }
}
