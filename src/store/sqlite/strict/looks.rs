//! Reads that run on the strict store's writer thread, which owns the in-memory index of the Raft
//! logs.

use super::ends;
use crate::protocol::effect::{StoreReply, Stored};
use crate::protocol::id::Partition;
use crate::protocol::strict::entry::Index;
use crate::protocol::strict::storage::StrictReply;
use crate::sqlite::Shared;
use crate::sqlite::writing::tools::Tools;

/// A read executed by the strict store's writer thread, in order with the writes.
pub enum StrictLook {
    Entries {
        group: Partition,
        from: Index,
        max_bytes: usize,
    },
    /// Lists the items that expire next.
    Ends {
        from_us: u64,
        limit: usize,
    },
    /// Loads the bootstrap record and all Raft groups for node startup.
    Kept,
}

impl StrictLook {
    /// Executes the read on the writer's connection.
    pub fn answer(&self, tools: &mut Tools<'_>, shared: &Shared) -> rusqlite::Result<Stored> {
        let connection = tools.statements.connection;
        let groups = match tools.groups()? {
            Ok(groups) => groups,
            Err(error) => return Ok(Err(error)),
        };
        match self {
            StrictLook::Entries { group, from, max_bytes } => {
                groups.entries(connection, *group, *from, *max_bytes)
            }
            StrictLook::Ends { from_us, limit } => {
                let ends = ends::next(connection, *from_us, *limit)?;
                Ok(Ok(StoreReply::Strict(StrictReply::Ends(ends))))
            }
            StrictLook::Kept => {
                let kept = groups.kept(connection, shared.incarnation())?;
                Ok(kept.map(|kept| StoreReply::Strict(StrictReply::Kept(Box::new(kept)))))
            }
        }
    }
}
