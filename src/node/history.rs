//! Readers of the history of a strict table. They ask the groups as [readers of
//! changes](super::following) do.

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

/// One change of an item.
#[derive(Debug)]
pub struct Recorded {
    /// What it left.
    pub new: PageItem,
    /// The item before it, if there was one.
    pub old: Option<PageItem>,
    /// The transaction that it was a part of.
    pub transaction: Option<Name>,
}

impl Node {
    /// Reads the history on this shelf, and says where the reader goes on.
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

/// The bytes of a record.
fn row(changed: &Changed) -> Option<&[u8]> {
    match &changed.left {
        Left::Item(item) => Some(&item.value),
        Left::Nothing | Left::Ended => None,
    }
}

/// What the row of a record says; none if this release cannot read it.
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
