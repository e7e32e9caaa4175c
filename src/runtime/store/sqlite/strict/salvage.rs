//! Makes the [salvaged copy](crate::sqlite::files::salvage) of a strict store usable, if that is safe.
//!
//! A member with peers keeps its identity only if its votes and its log are complete, because Raft
//! relies on them. If it lacks unknown items, it serves nothing until it has fetched a snapshot over
//! its rows. The only member of a group has no such source, so it keeps whatever is left.

use kinfold_causality::id::ItemKey;
use rusqlite::Connection;

use super::expiry::ExpiryIndex;
use super::{encoding, raft_log};
use crate::sqlite::files::file;
use crate::sqlite::files::salvage::Damage;
use crate::sqlite::files::tables::LossClass;

/// What to do with the salvaged copy of a strict store.
pub enum Verdict {
    /// Use the copy. `has_lost_items` is set if unknown items that no peer has may be missing.
    Keep { has_lost_items: bool },
    /// Start with an empty store, which the peers fill.
    Discard,
    /// Do not start: the Raft groups cannot be loaded, and no peer is known to have their items.
    Unusable,
}

/// Repairs the Raft state in `copy`.
pub fn repair_copy(copy: &Connection, damage: &Damage) -> rusqlite::Result<Verdict> {
    let has_peers = raft_log::has_peers(copy)?;
    let unusable = if has_peers { Verdict::Discard } else { Verdict::Unusable };
    if damage.affects(&[LossClass::RaftState, LossClass::Metadata])
        || has_peers && damage.affects(&[LossClass::RaftLog, LossClass::Properties])
    {
        return Ok(unusable);
    }
    let Ok(mut logs) = raft_log::load_groups(copy)? else {
        return Ok(unusable);
    };

    if damage.affects(&[LossClass::RaftLog]) {
        logs.drop_incomplete_logs(copy)?;
    }
    if damage.affects(&[LossClass::Properties]) {
        let mut members =
            logs.groups.values().flat_map(|log| &log.group_record.state.members.voters);
        if let Some(member) = members.next() {
            file::set_property(copy, "incarnation", member.store_id)?;
        }
    }
    if damage.affects(&[LossClass::ExpiryIndex]) {
        index_expiry_times(copy)?;
    }

    let lacks_items =
        damage.has_unknown_keys || damage.affects(&[LossClass::ChangeRecords, LossClass::RaftLog]);
    let is_replicated = if lacks_items || damage.affects(&[LossClass::Deduplication]) {
        logs.mark_items_missing(copy)?
    } else {
        true
    };
    Ok(Verdict::Keep { has_lost_items: lacks_items && !is_replicated })
}

/// Adds every intact item to the index of expiry times.
fn index_expiry_times(copy: &Connection) -> rusqlite::Result<()> {
    let mut index = ExpiryIndex::load(copy)?;
    let transaction = copy.unchecked_transaction()?;
    let mut select = copy.prepare("SELECT id, key, CAST(row AS BLOB) FROM items")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        if let Some(key) = ItemKey::decode(row.get_ref(1)?.as_blob()?)
            && let Ok(item) = encoding::decode_item(&key, row.get_ref(2)?.as_blob()?)
        {
            index.set(copy, row.get(0)?, item.expires_at_us)?;
        }
    }
    transaction.commit()
}
