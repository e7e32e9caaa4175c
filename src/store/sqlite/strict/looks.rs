//! What the writer of a strict file is asked besides changes, because it knows where logs lie.

use super::ends;
use crate::protocol::effect::{StoreReply, Stored};
use crate::protocol::id::Partition;
use crate::protocol::strict::entry::Index;
use crate::protocol::strict::storage::StrictReply;
use crate::sqlite::Shared;
use crate::sqlite::writing::tools::Tools;

/// A request that reads logs.
pub enum StrictLook {
    Entries {
        group: Partition,
        from: Index,
        max_bytes: usize,
    },
    /// Asks which items end next.
    Ends {
        from_us: u64,
        limit: usize,
    },
    /// Reads all that a node needs when it starts.
    Kept,
}

impl StrictLook {
    /// Answers the request.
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
