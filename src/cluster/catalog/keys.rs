//! The catalog's access keys.
//!
//! Guarantees: revocation is permanent and wins over concurrent changes, and a key id is never
//! reused, so the catalog keeps the name and hash of revoked keys. Revocation cascades to the keys
//! created with the revoked key, unless the operator opts out. It also covers keys created on nodes
//! that have not received the revocation yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::parts::{PartDigest, part_of_key};
use super::{Applied, Catalog, ChangeRefused, Entry};
use crate::access::{Key, KeyId, Maker};
use crate::format;

/// Maximum number of active access keys. Each takes about 400 bytes on every node and in each
/// membership record.
pub const MAX_KEYS: usize = 10_000;
/// Maximum number of revoked keys retained, at about 100 bytes each. At this limit no keys can be
/// created, but keys can still be revoked.
pub const MAX_REVOKED_KEYS: usize = 100_000;
/// Maximum length of a chain of access keys, each created with the previous one. Nodes walk the
/// chain on every request.
pub const MAX_MAKERS: usize = 32;
/// The format version that introduced access keys.
pub(super) const SINCE: u32 = 4;

/// An access key's catalog entry, with the decoded key and the digest cached from it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyEntry {
    entry: Entry,
    /// The decoded key, or `None` if the entry is from a later release and cannot be decoded. Such
    /// a key grants no access on this node.
    key: Option<Key>,
    pub(super) part: PartDigest,
}

impl KeyEntry {
    fn new(id: KeyId, entry: Entry) -> Self {
        KeyEntry {
            key: entry.settings.as_ref().and_then(Key::from_settings),
            part: part_of_key(id, &entry),
            entry,
        }
    }
}

/// Access keys by id.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Keys(BTreeMap<KeyId, Arc<KeyEntry>>);

impl Serialize for Keys {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(id, known)| (id, &known.entry)))
    }
}

impl<'de> Deserialize<'de> for Keys {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entries = BTreeMap::<KeyId, Entry>::deserialize(deserializer)?;
        let entries = entries.into_iter();
        let known = entries.map(|(id, entry)| (id, Arc::new(KeyEntry::new(id, entry))));
        Ok(Keys(known.collect()))
    }
}

impl Keys {
    pub(super) fn parts(&self) -> impl Iterator<Item = PartDigest> {
        self.0.values().map(|known| known.part)
    }

    /// Keeps only the keys whose entry digest satisfies `keep`.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(PartDigest) -> bool) {
        self.0.retain(|_, known| is_wanted(known.part));
    }

    /// Merges the keys of another catalog into these. Returns whether anything changed.
    pub(super) fn merge(&mut self, other: &Keys) -> bool {
        let mut changed = false;
        for (id, theirs) in &other.0 {
            let Some(mine) = self.0.get(id) else {
                self.0.insert(*id, theirs.clone());
                changed = true;
                continue;
            };
            // Fast path for the common case: equal digests mean equal entries.
            if mine.part == theirs.part {
                continue;
            }
            let mut entry = mine.entry.clone();
            if entry.merge(&theirs.entry) {
                self.0.insert(*id, Arc::new(KeyEntry::new(*id, entry)));
                changed = true;
            }
        }
        changed
    }

    fn set(&mut self, id: KeyId, key: &Key) {
        let mut entry = match self.0.get(&id) {
            Some(known) => known.entry.clone(),
            None => Entry::new(1, 0, []),
        };
        entry.change(key.to_settings());
        self.0.insert(id, Arc::new(KeyEntry::new(id, entry)));
    }
}

impl Catalog {
    /// Returns an access key even if it is revoked, or `None` if it is unknown or cannot be
    /// decoded.
    pub fn key(&self, id: KeyId) -> Option<&Key> {
        self.keys.0.get(&id)?.key.as_ref()
    }

    /// Returns the keys that are not revoked, in id order, including expired ones.
    pub fn keys(&self) -> impl Iterator<Item = (KeyId, &Key)> {
        let known = self.keys.0.iter();
        known
            .filter_map(|(id, known)| Some((*id, known.key.as_ref()?)))
            .filter(|(_, key)| !self.has_ended(key))
    }

    /// Returns whether the key is revoked, directly or through a revoked ancestor.
    pub fn has_ended(&self, key: &Key) -> bool {
        if key.is_revoked {
            return true;
        }
        let mut made_us = key.made_us;
        for maker in self.makers(key.made_by) {
            if maker.is_revoked {
                return !maker.keeps_made || made_us > maker.made_us;
            }
            made_us = maker.made_us;
        }
        false
    }

    /// Returns the chain of keys that created a key, parent first. The chain stops at a revoked
    /// key, which no longer records its creator.
    fn makers(&self, made_by: Maker) -> impl Iterator<Item = &Key> {
        let key = |made_by: Maker| match made_by {
            Maker::Key(id) => self.key(id),
            Maker::Secret => None,
        };
        let makers = std::iter::successors(key(made_by), move |maker| key(maker.made_by));
        makers.take(MAX_MAKERS)
    }

    /// Returns `ids` and all keys created with them, transitively.
    pub fn with_made(&self, ids: impl IntoIterator<Item = KeyId>) -> BTreeSet<KeyId> {
        let mut made: BTreeMap<KeyId, Vec<KeyId>> = BTreeMap::new();
        for (id, key) in self.keys() {
            if let Maker::Key(maker) = key.made_by {
                made.entry(maker).or_default().push(id);
            }
        }
        let mut found = BTreeSet::new();
        let mut left: Vec<KeyId> = ids.into_iter().collect();
        while let Some(id) = left.pop() {
            if found.insert(id) {
                left.extend(made.get(&id).into_iter().flatten());
            }
        }
        found
    }

    /// Checks the catalog's preconditions for creating a key (`created_by` is set) or updating one
    /// (`None`).
    pub(super) fn may_set_key(
        &self,
        id: KeyId,
        made_by: Option<Maker>,
    ) -> Result<(), ChangeRefused> {
        let known = self.keys.0.get(&id);
        let Some(made_by) = made_by else {
            let lives = self.key(id).is_some_and(|key| !self.has_ended(key));
            return lives.then_some(()).ok_or(ChangeRefused::NoSuchKey);
        };
        if known.is_some() {
            return Err(ChangeRefused::KeyExists);
        }
        let living = self.keys().count();
        if self.makers(made_by).count() >= MAX_MAKERS {
            return Err(ChangeRefused::TooManyKeys);
        }
        if living >= MAX_KEYS || self.keys.0.len() - living >= MAX_REVOKED_KEYS {
            return Err(ChangeRefused::TooManyKeys);
        }
        Ok(())
    }

    /// Creates or updates a key. Applies the settings in which it differs from `base`, or from the
    /// current state if `base` is `None`.
    pub(super) fn set_key(&mut self, id: KeyId, seen: Option<&Key>, key: &Key) -> Applied {
        let present = self.key(id);
        // Preserve concurrent changes to other settings.
        let key = match (present, seen) {
            (Some(present), Some(seen)) => present.with_changes(seen, key),
            _ => key.clone(),
        };
        let created = present.is_none();
        let changed = present != Some(&key);
        if changed {
            self.raise(SINCE);
            self.keys.set(id, &key);
        }
        Applied { created, changed, ..Applied::default() }
    }

    /// Revokes keys permanently. Unknown ids are ignored.
    pub(super) fn revoke_keys(
        &mut self,
        ids: &BTreeSet<KeyId>,
        keeps_made: bool,
        now_us: u64,
    ) -> Applied {
        let mut applied = Applied::default();
        for id in ids {
            if let Some(key) = self.key(*id).filter(|key| !key.is_revoked) {
                let revoked = key.revoked(keeps_made, now_us);
                self.keys.set(*id, &revoked);
                applied.changed = true;
            }
        }
        applied
    }

    /// Revokes a key and clears its name, as release 0.2 did. Needed to reproduce the format
    /// samples of that release.
    pub fn revoke_unnamed(&mut self, id: KeyId, now_us: u64) {
        if let Some(key) = self.key(id) {
            let revoked = Key { name: "".into(), ..key.revoked(false, now_us) };
            self.keys.set(id, &revoked);
        }
    }

    /// Returns a catalog that contains only the given keys.
    pub(super) fn excerpt_of_keys(&self, ids: impl IntoIterator<Item = KeyId>) -> Catalog {
        let known = |id| Some((id, self.keys.0.get(&id)?.clone()));
        Catalog {
            oldest: self.oldest.max(format::FIRST),
            keys: Keys(ids.into_iter().filter_map(known).collect()),
            ..Catalog::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Secret;
    use crate::catalog::{CatalogChange, Stamp};

    const SHOP: KeyId = KeyId([1; 10]);

    fn key(name: &str, allow: &str, made_by: Maker) -> Box<Key> {
        Box::new(Key {
            name: name.into(),
            hash: Secret([7; 32]).hash(),
            allow: vec![allow.parse().expect("a grant")],
            expires_us: None,
            made_by,
            made_us: 1,
            limits: Default::default(),
            is_revoked: false,
            keeps_made: false,
            signing: None,
        })
    }

    fn apply(catalog: &mut Catalog, change: CatalogChange) -> Result<Applied, ChangeRefused> {
        let by = "a".into();
        catalog.apply(&change, &Stamp { at_us: 1, by })
    }

    fn set(catalog: &mut Catalog, id: KeyId, key: Box<Key>) -> Result<Applied, ChangeRefused> {
        let seen = catalog.key(id).cloned().map(Box::new);
        apply(catalog, CatalogChange::SetKey { id, key, seen })
    }

    fn revoke(catalog: &mut Catalog, ids: impl IntoIterator<Item = KeyId>) -> bool {
        let ids = ids.into_iter().collect();
        let change = CatalogChange::RevokeKeys { ids, keeps_made: false };
        let applied = apply(catalog, change);
        applied.expect("there are some").changed
    }

    fn with_shop() -> Catalog {
        let mut catalog = Catalog::default();
        let made = set(&mut catalog, SHOP, key("shop", "read:carts", Maker::Secret));
        assert!(made.expect("there is room").created);
        catalog
    }

    #[test]
    fn a_revoked_key_never_comes_back() {
        let (mut revoked, mut changed) = (with_shop(), with_shop());
        assert!(revoke(&mut revoked, [SHOP]));
        for allow in ["read:*", "write:*", "read,write:*"] {
            set(&mut changed, SHOP, key("shop", allow, Maker::Secret)).expect("it lives");
        }
        let mut both = revoked.clone();
        both.merge(&changed);
        changed.merge(&revoked);
        assert_eq!(both, changed);
        let known = both.key(SHOP).expect("it is remembered");
        assert!(known.is_revoked && known.has(&Secret([7; 32])));
        assert_eq!(both.keys().count(), 0);
        assert!(!revoke(&mut both, [SHOP]), "it is so already");
        let again = CatalogChange::SetKey {
            id: SHOP,
            key: key("shop", "read:*", Maker::Secret),
            seen: None,
        };
        assert_eq!(apply(&mut both, again), Err(ChangeRefused::KeyExists));
        let late = CatalogChange::SetKey {
            id: SHOP,
            key: key("shop", "read:*", Maker::Secret),
            seen: Some(key("shop", "read:carts", Maker::Secret)),
        };
        assert_eq!(apply(&mut both, late), Err(ChangeRefused::NoSuchKey));
    }

    #[test]
    fn changes_of_different_settings_at_once_both_survive() {
        let (mut one, mut other) = (with_shop(), with_shop());
        let seen = key("shop", "read:carts", Maker::Secret);
        set(&mut one, SHOP, key("till", "read:carts", Maker::Secret)).expect("it lives");
        let mut ending = seen.clone();
        ending.expires_us = Some(9);
        set(&mut other, SHOP, ending.clone()).expect("it lives");
        one.merge(&other);
        let joined = one.key(SHOP).expect("it lives");
        assert_eq!((&*joined.name, joined.expires_us), ("till", Some(9)));
        // Both changes also survive on one node, if the second is based on a stale read.
        let mut alone = with_shop();
        set(&mut alone, SHOP, key("till", "read:carts", Maker::Secret)).expect("it lives");
        let late = CatalogChange::SetKey { id: SHOP, key: ending, seen: Some(seen) };
        apply(&mut alone, late).expect("it lives");
        assert_eq!(alone.key(SHOP), Some(joined));
    }

    #[test]
    fn what_a_key_made_is_found_to_the_last() {
        let mut catalog = with_shop();
        let ids: Vec<KeyId> = (2..6).map(|number| KeyId([number; 10])).collect();
        let makers = [SHOP, ids[0], ids[1]].map(Maker::Key);
        for (id, maker) in ids.iter().zip(makers.into_iter().chain([Maker::Secret])) {
            set(&mut catalog, *id, key("made", "read:carts", maker)).expect("there is room");
        }
        let made = catalog.with_made([SHOP]);
        assert_eq!(made, BTreeSet::from([SHOP, ids[0], ids[1], ids[2]]));
        assert!(revoke(&mut catalog, made));
        let left: Vec<KeyId> = catalog.keys().map(|(id, _)| id).collect();
        assert_eq!(left, [ids[3]]);
    }

    #[test]
    fn what_is_made_with_a_revoked_key_where_nobody_knows_it_is_dead() {
        // Only keys created no later than the revocation may stay valid. The `apply` helper revokes
        // at time 1.
        for (keeps_made, made_us, left) in [(false, 1, 0), (true, 1, 2), (true, 2, 0)] {
            let (mut here, mut there) = (with_shop(), with_shop());
            let ids = [SHOP].into();
            apply(&mut here, CatalogChange::RevokeKeys { ids, keeps_made }).expect("it lives");
            let ids = [KeyId([2; 10]), KeyId([3; 10])];
            for (id, maker) in ids.into_iter().zip([SHOP, ids[0]]) {
                let mut key = key("child", "read:carts", Maker::Key(maker));
                key.made_us = made_us;
                set(&mut there, id, key).expect("there is room");
            }
            here.merge(&there);
            assert_eq!(here.keys().count(), left, "keeps_made: {keeps_made}");
            let child = here.key(ids[1]).expect("it is known");
            assert_eq!(here.has_ended(child), left == 0);
        }
    }

    #[test]
    fn a_key_has_a_bounded_number_of_makers() {
        let mut catalog = with_shop();
        let mut maker = SHOP;
        for number in 0..MAX_MAKERS + 3 {
            let id = KeyId([10 + number as u8; 10]);
            let made = set(&mut catalog, id, key("one", "read:carts", Maker::Key(maker)));
            assert_eq!(made.is_ok(), number + 1 < MAX_MAKERS, "{number}");
            if made.is_err() {
                break;
            }
            maker = id;
        }
    }

    #[test]
    fn keys_travel_alone_and_shut_out_those_who_cannot_carry_them() {
        let catalog = with_shop();
        assert_eq!(catalog.oldest(), SINCE);
        assert!(format::encode(&catalog, format::FIRST).is_err());
        let excerpt = catalog.excerpt_of_keys([SHOP]);
        let mut other = Catalog::default();
        assert!(other.merge(&excerpt) && !other.merge(&excerpt));
        assert_eq!(other, catalog);
        let (mine, theirs) = Catalog::default().compare(&catalog.part_digests());
        assert!(mine.is_empty() && theirs.len() == 1);
        assert_eq!(catalog.only(&theirs), catalog);
    }
}
