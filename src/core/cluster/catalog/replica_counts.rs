//! Changes of a table's replication factor `n`.
//!
//! Like a layout change, a change of `n` has stages, so that read and write quorums always overlap:
//!
//! | stage | reads use | writes reach | ends when every member |
//! | --- | --- | --- | --- |
//! | copying | the old primaries | the old and the new ones | knows of the change and has synced |
//! | switching | the new primaries | the old and the new ones | reads from the new primaries |
//! | done | the new primaries | the new ones | |
//!
//! The stage is a hidden setting of the table's catalog entry, so it is durable and spreads by
//! gossip. Any member may advance it. That keeps the setting's version, and so never overrides a
//! concurrent change by an operator.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::TableId;
use serde::{Deserialize, Serialize};

use super::{Catalog, TableEntry};
use crate::planted_bugs::{PlantedBug, is_planted};

const STAGE_SETTING: &str = "change of n";
/// The highest replication factor: the length of the ring's preference lists.
pub const MAX_REPLICATION_FACTOR: u32 = 16;

/// The stage of a change. Of two settings with the same version, the greater text wins, so the
/// encodings sort in the order of the stages.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(tag = "stage")]
enum Stage {
    #[serde(rename = "1-copying")]
    Copying { read: u32, earlier: BTreeSet<u32> },
    #[serde(rename = "2-switching")]
    Switching { earlier: BTreeSet<u32> },
    #[serde(rename = "3-done")]
    Done,
}

/// The numbers of leading primaries that an eventual table's requests use.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReplicaCounts {
    stage: Stage,
    n: u32,
}

impl ReplicaCounts {
    /// Returns the counts of a table whose `n` is not changing.
    pub fn stable(n: u32) -> Self {
        ReplicaCounts { stage: Stage::Done, n }
    }

    /// Returns whether a change of `n` is in progress.
    pub fn is_changing(&self) -> bool {
        self.stage != Stage::Done
    }

    /// Returns whether the new primaries have yet to receive the items.
    pub fn is_copying(&self) -> bool {
        matches!(self.stage, Stage::Copying { .. })
    }

    /// Returns the number of primaries that reads use.
    pub fn read(&self) -> u32 {
        match self.stage {
            Stage::Copying { read, .. } if !is_planted(PlantedBug::NewPrimariesReadEarly) => read,
            _ => self.n,
        }
    }

    /// Returns the size of each set of primaries in which a write needs a quorum, `n` first.
    pub fn written(&self) -> impl Iterator<Item = u32> {
        let earlier = self.earlier().filter(|_| !is_planted(PlantedBug::OldPrimariesNotWritten));
        std::iter::once(self.n).chain(earlier.filter(|count| *count != self.n))
    }

    /// Returns the number of primaries that keep and repair the items.
    pub fn stored(&self) -> u32 {
        self.earlier().fold(self.n, u32::max)
    }

    /// Returns the earlier values of `n` with which some node may still read.
    fn earlier(&self) -> impl Iterator<Item = u32> {
        let earlier = match &self.stage {
            Stage::Copying { earlier, .. } | Stage::Switching { earlier } => Some(earlier),
            Stage::Done => None,
        };
        earlier.into_iter().flatten().copied()
    }

    /// Converts a quorum of `n` primaries into one of `count` primaries. A majority stays a
    /// majority, and two quorums that overlapped still do.
    pub fn quorum_among(&self, count: u32, quorum: u32) -> u32 {
        if quorum == self.n / 2 + 1 {
            return count / 2 + 1;
        }
        (quorum.min(self.n) * count).div_ceil(self.n)
    }

    /// Returns the first stage of a change to `n`. An earlier change may still be in progress.
    pub fn changed_to(&self, n: u32) -> Self {
        let earlier = self.earlier().chain([self.n]).collect();
        ReplicaCounts { stage: Stage::Copying { read: self.read(), earlier }, n }
    }

    /// Returns the next stage. Every member must have reached the current one, and have synced.
    pub fn advanced(&self) -> Self {
        let stage = match &self.stage {
            Stage::Copying { earlier, .. } if !is_planted(PlantedBug::OldPrimariesDroppedEarly) => {
                Stage::Switching { earlier: earlier.clone() }
            }
            _ => Stage::Done,
        };
        ReplicaCounts { stage, n: self.n }
    }

    fn is_valid(&self) -> bool {
        let mut counts = self.earlier().chain([self.read()]);
        counts.all(|count| (1..=MAX_REPLICATION_FACTOR).contains(&count))
    }
}

/// An eventual table's replica counts, and the version of its latest change of `n`.
pub(crate) type VersionedCounts = (ReplicaCounts, u64);

impl TableEntry {
    /// Returns the table's replica counts, or `None` if it was dropped.
    pub(super) fn replica_counts(&self) -> Option<VersionedCounts> {
        let n = self.definition()?.n;
        let stored = self.entry().settings.as_ref()?.get(STAGE_SETTING).and_then(|setting| {
            let counts = ReplicaCounts { stage: serde_json::from_str(&setting.value).ok()?, n };
            counts.is_valid().then_some((counts, setting.version))
        });
        Some(stored.unwrap_or((ReplicaCounts::stable(n), 0)))
    }

    fn set_stage(&mut self, counts: &ReplicaCounts, version: u64) {
        let value = serde_json::to_string(&counts.stage).expect("a stage encodes as JSON");
        self.set_hidden_setting(STAGE_SETTING, version, value.into());
    }
}

impl Catalog {
    /// Returns the replica counts of each eventual table.
    pub(crate) fn replica_counts(&self) -> BTreeMap<TableId, VersionedCounts> {
        self.tables
            .iter()
            .filter(|(_, table)| table.definition().is_some_and(|table| !table.is_strict()))
            .filter_map(|(name, table)| {
                Some((TableId::from_name(name, table.entry().generation), table.replica_counts()?))
            })
            .collect()
    }

    /// Starts a staged change for each table whose `n` differs from that in `previous_counts`.
    pub(crate) fn stage_changes_of_n(
        &mut self,
        previous_counts: &BTreeMap<TableId, VersionedCounts>,
    ) {
        for (name, table) in &mut self.tables {
            let id = TableId::from_name(name, table.entry().generation);
            if let Some(((previous, _), definition)) =
                previous_counts.get(&id).zip(table.definition())
                && previous.n != definition.n
            {
                table.set_stage(&previous.changed_to(definition.n), table.entry().version);
            }
        }
    }

    /// Moves every change of `n` that is in progress to its next stage.
    pub(crate) fn advance_changes_of_n(&mut self) {
        for table in self.tables.values_mut() {
            if let Some((counts, version)) = table.replica_counts()
                && counts.is_changing()
            {
                table.set_stage(&counts.advanced(), version);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::TableDefinition;

    fn with_n(catalog: &Catalog, n: u32) -> Catalog {
        let mut changed = catalog.clone();
        changed.set_table("t", TableDefinition { n, ..TableDefinition::default() });
        changed.stage_changes_of_n(&catalog.replica_counts());
        changed
    }

    fn advanced(catalog: &Catalog) -> Catalog {
        let mut catalog = catalog.clone();
        catalog.advance_changes_of_n();
        catalog
    }

    #[test]
    fn later_stage_wins_a_merge_but_loses_to_a_later_change() {
        let copying = with_n(&with_n(&Catalog::default(), 1), 3);
        let switching = advanced(&copying);
        let catalogs = [&copying, &switching, &advanced(&switching), &with_n(&switching, 2)];
        for pair in catalogs.windows(2) {
            assert_ne!(pair[0].replica_counts(), pair[1].replica_counts());
            for (mut local, remote) in [(pair[0].clone(), pair[1]), (pair[1].clone(), pair[0])] {
                local.merge(remote);
                assert_eq!(local.replica_counts(), pair[1].replica_counts());
            }
        }
    }

    #[test]
    fn stored_stages_keep_their_encoding() {
        let copying = ReplicaCounts::stable(1).changed_to(3);
        for (counts, text) in [
            (copying.clone(), r#"{"stage":"1-copying","read":1,"earlier":[1]}"#),
            (copying.advanced(), r#"{"stage":"2-switching","earlier":[1]}"#),
            (ReplicaCounts::stable(3), r#"{"stage":"3-done"}"#),
        ] {
            assert_eq!(serde_json::to_string(&counts.stage).expect("JSON"), text);
        }
    }

    #[test]
    fn converted_quorums_still_overlap() {
        for n in 1..=MAX_REPLICATION_FACTOR {
            let counts = ReplicaCounts::stable(n);
            for r in 1..=n {
                assert_eq!(counts.quorum_among(n, r), r);
                for count in 1..=MAX_REPLICATION_FACTOR {
                    let [r, w] = [r, n + 1 - r].map(|quorum| counts.quorum_among(count, quorum));
                    assert!(r + w > count && r <= count, "n={n}, {r} and {w} of {count}");
                }
            }
        }
    }
}
