//! Holds, which make strict tables record their history while a backup reads them.
//!
//! A hold lasts until its last backup releases it, or until no backup has renewed it for
//! [`HOLD_TTL_MS`]. It is kept in hidden settings, so it never appears in a table's definition.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Catalog, TableDefinition, TableEntry};

/// How long a hold lasts after it was last renewed.
pub const HOLD_TTL_MS: u64 = 60_000;
/// The retention of a held history, which limits the duration of a backup.
pub const HELD_RETENTION_MS: u64 = 24 * 3_600_000;
/// Maximum number of backups that a hold lists. More can only be backups that have died, so the oldest
/// is dropped.
const MAX_HOLDERS: usize = 64;

const HOLD_SETTING: &str = "history hold";
/// The hold's expiry time is the version of this setting. A renewal therefore changes no value, and
/// does not restart the jobs that follow the table's version.
const EXPIRY_SETTING: &str = "history hold expiry";

/// Identifies a backup run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HolderId(pub u64);

/// What a change does to the holds of some tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HoldAction {
    /// Starts, joins or renews the hold.
    Hold(HolderId),
    /// Leaves the hold, which ends if no other backup has it.
    Release(HolderId),
    /// Ends the hold if it has expired.
    Expire,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Hold {
    /// The version of the table's entry at which the hold began.
    since_version: u64,
    holders: Vec<HolderId>,
}

impl TableDefinition {
    /// Returns whether the table's own history is too short for a consistent backup.
    pub fn needs_history_hold(&self) -> bool {
        self.is_strict() && self.history.is_none_or(|retention_ms| retention_ms < HELD_RETENTION_MS)
    }
}

impl TableEntry {
    fn hold(&self) -> Option<Hold> {
        serde_json::from_str(&self.entry().settings.as_ref()?.get(HOLD_SETTING)?.value).ok()
    }

    /// Returns the version at which the current hold began, or `None` if there is no hold.
    pub(super) fn hold_version(&self) -> Option<u64> {
        self.hold().map(|hold| hold.since_version)
    }

    /// Returns whether the table has ever had a hold.
    pub(super) fn was_held(&self) -> bool {
        self.entry().settings.as_ref().is_some_and(|settings| settings.contains_key(HOLD_SETTING))
    }

    fn hold_expiry_us(&self) -> u64 {
        let setting = self.entry().settings.as_ref().and_then(|all| all.get(EXPIRY_SETTING));
        setting.map_or(0, |setting| setting.version)
    }

    fn has_expired_hold(&self, now_us: u64) -> bool {
        self.hold_expiry_us() <= now_us && self.hold().is_some()
    }

    /// Returns the hold that results from `action`.
    fn hold_after(&self, action: HoldAction, now_us: u64) -> Option<Hold> {
        match action {
            HoldAction::Hold(holder) => {
                let new_hold = Hold { since_version: self.entry().version, holders: Vec::new() };
                let mut hold = self.hold().unwrap_or(new_hold);
                if !hold.holders.contains(&holder) {
                    hold.holders.insert(0, holder);
                    hold.holders.truncate(MAX_HOLDERS);
                }
                Some(hold)
            }
            HoldAction::Release(holder) => {
                let mut hold = self.hold()?;
                hold.holders.retain(|other| *other != holder);
                (!hold.holders.is_empty()).then_some(hold)
            }
            HoldAction::Expire => self.hold().filter(|_| !self.has_expired_hold(now_us)),
        }
    }
}

impl Catalog {
    /// Returns the tables whose hold has expired, and has yet to be ended.
    pub fn expired_holds(&self, now_us: u64) -> Vec<Arc<str>> {
        let tables = self.tables.iter().filter(|(_, table)| table.has_expired_hold(now_us));
        tables.map(|(name, _)| name.clone()).collect()
    }

    /// Applies `action` to the hold of a strict table. Ignores any other name.
    pub(super) fn change_hold(&mut self, name: &str, action: HoldAction, now_us: u64) {
        let is_strict = |table: &&TableEntry| table.definition().is_some_and(|it| it.is_strict());
        let Some(table) = self.tables.get(name).filter(is_strict) else { return };
        let (hold, expiry_us) = (table.hold_after(action, now_us), table.hold_expiry_us());
        if hold != table.hold() {
            let value = serde_json::to_string(&hold).expect("a hold encodes as JSON");
            self.edit_table_at(name, now_us, |table| {
                table.update_hidden_setting(HOLD_SETTING, value);
            });
        }
        if let (HoldAction::Hold(_), Some(table)) = (action, self.tables.get_mut(name)) {
            let expiry_us = expiry_us.max(now_us + HOLD_TTL_MS * 1_000);
            table.set_hidden_setting(EXPIRY_SETTING, expiry_us, "true".into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Consistency;

    const TTL_US: u64 = HOLD_TTL_MS * 1_000;

    fn catalog(history: Option<u64>) -> Catalog {
        let mut catalog = Catalog::default();
        let consistency = Consistency::Strict;
        catalog.set_table("t", TableDefinition { consistency, history, ..Default::default() });
        catalog
    }

    fn hold_version(catalog: &Catalog) -> Option<u64> {
        catalog.resolve()["t"].history_hold
    }

    #[test]
    fn hold_ends_with_its_last_backup_and_the_next_one_is_new() {
        let mut catalog = catalog(None);
        let definition = catalog.table("t").cloned();
        catalog.change_hold("t", HoldAction::Hold(HolderId(1)), 0);
        let first = hold_version(&catalog).expect("a hold");
        catalog.change_hold("t", HoldAction::Hold(HolderId(2)), 1);
        catalog.change_hold("t", HoldAction::Release(HolderId(2)), 2);
        assert_eq!(
            (hold_version(&catalog), catalog.table("t").cloned()),
            (Some(first), definition)
        );
        catalog.change_hold("t", HoldAction::Release(HolderId(1)), 3);
        assert_eq!(hold_version(&catalog), None);
        catalog.change_hold("t", HoldAction::Hold(HolderId(1)), 4);
        assert!(hold_version(&catalog) > Some(first));
    }

    #[test]
    fn renewal_reaches_a_peer_without_a_new_version_and_postpones_expiry() {
        let mut catalog = catalog(Some(60_000));
        catalog.change_hold("t", HoldAction::Hold(HolderId(1)), 0);
        let (mut peer, tables) = (catalog.clone(), catalog.resolve());
        catalog.change_hold("t", HoldAction::Hold(HolderId(1)), 10);
        assert_ne!(peer.root_digest(), catalog.root_digest());
        peer.merge(&catalog);
        peer.change_hold("t", HoldAction::Expire, TTL_US + 9);
        assert_eq!((peer.resolve(), peer.expired_holds(TTL_US + 9).len()), (tables, 0));
        assert_eq!(peer.expired_holds(TTL_US + 10), ["t".into()]);
        peer.change_hold("t", HoldAction::Expire, TTL_US + 10);
        assert_eq!(hold_version(&peer), None);
        assert!(peer.settings_log("t").expect("a table").covers(0));
    }
}
