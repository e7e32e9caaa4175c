//! Reads the history of a strict table: every write with its old and new item. Polls the Raft
//! groups in the same way as the change feed.

mod records;

use super::Node;
use super::following::shown;
use crate::protocol::catalog::Table;
use crate::protocol::changes::{ChangesAsk, Cursor};
use crate::protocol::effect::PageItem;
use crate::protocol::message::Refusal;
use crate::protocol::strict::derived::Shelf;
use crate::protocol::strict::derived::history::Record;
use crate::protocol::strict::request::{Ask, Changed, Left, Name};

/// One write in a table's history, with the item before and after it.
#[derive(Debug)]
pub struct Recorded {
    /// The item after the write.
    pub new: PageItem,
    /// The item before the write, or `None` if it did not exist.
    pub old: Option<PageItem>,
    /// The id of the transaction that made the write, if any.
    pub transaction: Option<Name>,
}

impl Node {
    /// Reads a page of the history stored under the key prefix, and returns it with the next
    /// cursor.
    pub async fn history(
        &self,
        table: &Table,
        shelf: Shelf,
        ask: ChangesAsk,
    ) -> Result<(Vec<Recorded>, Cursor), Refusal> {
        let asking = |following| Ask::History(shelf, following);
        let (rows, cursor, _) = self.follow_groups(table, ask, &asking).await?;
        let records: Option<Vec<Recorded>> = rows.into_iter().map(recorded).collect();
        Ok((records.ok_or(Refusal::ChangesGone)?, cursor))
    }
}

/// Returns the encoded history record in a row, or `None` if the row was deleted or has expired.
fn row(changed: &Changed) -> Option<&[u8]> {
    match &changed.left {
        Left::Item(item) => Some(&item.value),
        Left::Nothing | Left::Ended => None,
    }
}

/// Decodes a history record. Returns `None` if it is missing or this release cannot read it.
fn recorded(row: Changed) -> Option<Recorded> {
    let record = Record::read(self::row(&row)?)?;
    let show = |left| {
        shown(Changed { key: record.key.clone(), at: record.version, at_us: row.at_us, left })
    };
    Some(Recorded {
        new: show(record.new),
        old: record.old.map(|old| show(Left::Item(Box::new(old)))),
        transaction: record.transaction,
    })
}
