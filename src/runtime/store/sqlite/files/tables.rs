//! The SQL tables of a database file, and what it means to lose some of their rows.

/// What a store lacks if a table is incomplete.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LossClass {
    /// Nothing, because the table is rebuilt from the items.
    Derived,
    /// Only an optimization or a pending cleanup.
    Auxiliary,
    Items,
    /// The node's records: its membership, or the bootstrap of its Raft groups.
    Metadata,
    /// The store's identity and counters.
    Properties,
    /// The change feed of eventual tables.
    ChangeLog,
    /// Votes and applied positions, without which a Raft member is unsafe.
    RaftState,
    /// Entries that a Raft member has acknowledged.
    RaftLog,
    /// The results of strict requests, for their retries.
    Deduplication,
    /// The change feed of strict tables.
    ChangeRecords,
    /// The expiry times of strict items, which the items also have.
    ExpiryIndex,
}

/// A table that some release creates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Table {
    Items,
    KeyIndex,
    Hints,
    Metadata,
    Properties,
    LeafIndex,
    LeafJournal,
    EvictedKeys,
    Changes,
    ChangePeriods,
    SyncPoints,
    RaftGroups,
    RaftLog,
    AppliedIndexes,
    DedupRecords,
    ChangeRecords,
    ExpiryTimes,
    UnlinkedRows,
}

impl Table {
    /// Returns the table with this SQL name, or `None` if a later release has added it.
    pub fn from_name(name: &str) -> Option<Table> {
        Some(match name {
            "items" => Table::Items,
            "places" => Table::KeyIndex,
            "hints" => Table::Hints,
            "meta" => Table::Metadata,
            "store" => Table::Properties,
            "derived" => Table::LeafIndex,
            "leaf_journal" => Table::LeafJournal,
            "evicted_keys" | "older_keys" => Table::EvictedKeys,
            "changes" => Table::Changes,
            "turns" => Table::ChangePeriods,
            "agreed" => Table::SyncPoints,
            "groups" => Table::RaftGroups,
            "log" => Table::RaftLog,
            "applied" => Table::AppliedIndexes,
            "answers" => Table::DedupRecords,
            "notes" => Table::ChangeRecords,
            "ends" => Table::ExpiryTimes,
            "unlinked" => Table::UnlinkedRows,
            _ => return None,
        })
    }

    /// Returns what the store lacks if this table is incomplete.
    pub fn loss_class(self) -> LossClass {
        match self {
            Table::KeyIndex | Table::LeafIndex | Table::LeafJournal => LossClass::Derived,
            Table::Hints | Table::EvictedKeys | Table::UnlinkedRows => LossClass::Auxiliary,
            Table::Items => LossClass::Items,
            Table::Metadata => LossClass::Metadata,
            Table::Properties => LossClass::Properties,
            Table::Changes | Table::ChangePeriods | Table::SyncPoints => LossClass::ChangeLog,
            Table::RaftGroups | Table::AppliedIndexes => LossClass::RaftState,
            Table::RaftLog => LossClass::RaftLog,
            Table::DedupRecords => LossClass::Deduplication,
            Table::ChangeRecords => LossClass::ChangeRecords,
            Table::ExpiryTimes => LossClass::ExpiryIndex,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::files::definitions::SCHEMAS;

    #[test]
    fn every_table_has_a_loss_class() {
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        connection.execute_batch(&SCHEMAS.join(";")).unwrap();
        let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'";
        let mut select = connection.prepare(sql).unwrap();
        let names = select.query_map([], |row| row.get::<_, String>(0)).unwrap();
        let names = Vec::from_iter(names.map(Result::unwrap));
        assert!(!names.is_empty());
        names.iter().for_each(|name| assert!(Table::from_name(name).is_some(), "{name}"));
    }
}
