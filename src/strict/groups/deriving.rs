//! Maintenance of table histories and secondary indexes on a group's leader.
//!
//! Nodes learn table definitions through gossip, at different times. A group therefore records the
//! definition in its log and follows that, so a leader with a stale catalog omits no rows. Each
//! forwarded request carries the sender's definitions, and the leader logs any newer one before
//! evaluating the request.

use std::sync::Arc;

use super::super::derived::history::place;
use super::super::derived::outbox::Letter;
use super::super::derived::rows::{Rows, Written, unasked};
use super::super::derived::{Adopted, Adoptions, Chore, Derivation, Shelf};
use super::super::entry::{Change, Command, Index, Write};
use super::super::id::{ItemKey, TableId};
use super::super::request::{
    Ask, Begin, Changed, Followed, Item, Left, Listed, Listing, Name, Part, Refusal, Request,
    Response, Version,
};
use super::super::sabotage::{Variant, broken};
use super::super::storage::{StrictReply, StrictRequest};
use super::group::{Group, give};
use super::serving::refuse;
use super::shell::{Job, Served, Shell};
use super::waits::Ready;

/// The size limit of the derived rows of a single-group transaction, whose log entry must fit into
/// a network frame.
const MAX_ROW_BYTES: usize = 8 << 20;

/// The history and index definitions that a leader has proposed.
#[derive(Debug, Default)]
pub(super) struct Deriving {
    /// The derivations that this leader has proposed. They override those in the group's state.
    pub proposed: Adoptions,
}

impl Group {
    /// Returns the derivation that applies to the next write of a table, if it has one.
    fn derivation(&self, table: TableId) -> Option<&Arc<Adopted>> {
        let proposed = self.deriving.proposed.get(&table);
        proposed.or_else(|| self.state.adopted.get(&table))
    }
}

impl Shell {
    /// Records a table's derivation from the catalog or from a peer, if it is newer than the known
    /// one.
    pub fn wish(&mut self, derivation: Arc<Derivation>) {
        let known = self.wished.get(&derivation.table);
        if known.is_none_or(|known| known.revision < derivation.revision) {
            self.wished.insert(derivation.table, derivation);
        }
    }

    /// Returns the derivations to send along with a request, one for each of its tables that has
    /// any.
    pub fn wished_for(&self, request: &Request) -> Vec<Arc<Derivation>> {
        if self.wished.is_empty() || request.ask == Ask::Get || broken(Variant::WishStaysBehind) {
            return Vec::new();
        }
        let mut tables = vec![request.key.table()];
        if let Ask::Transact(transaction) = &request.ask {
            tables.extend(transaction.parts.iter().map(|part| part.key.table()));
            tables.sort_unstable();
            tables.dedup();
        }
        let wished = tables.iter().filter_map(|table| self.wished.get(table));
        wished.cloned().collect()
    }
}

impl Group {
    /// Proposes this node's derivation of a table if it is newer than the group's. Returns false if
    /// the proposal is rejected because of backpressure.
    pub(super) fn adopt(&mut self, shell: &Shell, table: TableId) -> bool {
        let Some(wished) = shell.wished.get(&table) else {
            return true;
        };
        let known = self.derivation(table).map(Arc::as_ref);
        let is_known = known.is_some_and(|known| known.derivation.revision >= wished.revision);
        if is_known || self.is_dropped(table) {
            return true;
        }
        let adopted = Adopted::after(known, wished.clone());
        self.log_adoption(shell, adopted)
    }

    fn log_adoption(&mut self, shell: &Shell, adopted: Adopted) -> bool {
        let (table, adopted) = (adopted.derivation.table, Arc::new(adopted));
        let command = Command::Adopt(adopted.clone());
        let Some(index) = self.raft.propose(shell.now_ms(), command, &mut self.deeds) else {
            return false;
        };
        self.proposed = index;
        self.deriving.proposed.insert(table, adopted);
        true
    }

    /// Computes the history, index and outbox rows for the next write. `before` is the item's
    /// current row.
    pub(super) fn rows(
        &self,
        shell: &Shell,
        ask: &Ask,
        write: &Write,
        before: Option<&Item>,
    ) -> Result<Vec<Arc<Write>>, Refusal> {
        let adopted = self.derivation(write.key.table());
        if adopted.is_none() && !matches!(ask, Ask::Chore(_)) {
            return Ok(Vec::new());
        }
        let version = self.next_version();
        let mut rows = Rows::new(Version(version.0 + 1), shell.time_us);
        let chore = match ask {
            Ask::Chore(chore) => Some(&**chore),
            _ => None,
        };
        match (chore, adopted) {
            (Some(Chore::Deliver { letters, .. }), _) => {
                rows.take(before, letters, |entry| !self.is_dropped(entry.table()));
            }
            (Some(Chore::Mend { index, stale }), Some(adopted)) => {
                if let Some(index) = adopted.derivation.index(*index) {
                    rows.mend(index, &write.key, before, stale.as_ref());
                }
            }
            (_, Some(adopted)) => {
                let written = Written { write, version, before, transaction: None };
                rows.derive(&adopted.derivation, written)?;
            }
            (_, None) => {}
        }
        Ok(rows.writes)
    }

    /// Computes the derived rows for a single-group transaction. Returns `None` if a write is
    /// rejected or the rows are too large for one entry; the transaction then falls back to write
    /// intents.
    pub(super) fn rows_of_all(
        &self,
        shell: &Shell,
        transaction: Name,
        writes: &[Arc<Write>],
        met: &[Option<Item>],
    ) -> Option<Vec<Arc<Write>>> {
        let first = self.next_version().0;
        let mut rows = Rows::new(Version(first + writes.len() as u64), shell.time_us);
        for ((write, before), version) in writes.iter().zip(met).zip(first..) {
            let Some(adopted) = self.derivation(write.key.table()) else {
                continue;
            };
            let written = Written {
                write,
                version: Version(version),
                before: before.as_ref(),
                transaction: Some(transaction),
            };
            rows.derive(&adopted.derivation, written).ok()?;
        }
        let bytes = rows.writes.iter().map(|row| row.change.value_bytes());
        (bytes.sum::<usize>() <= MAX_ROW_BYTES).then_some(rows.writes)
    }

    /// Proposes a write and its derived rows as one log entry. Returns `None` under backpressure.
    pub(super) fn propose(
        &mut self,
        shell: &Shell,
        write: Write,
        mut rows: Vec<Arc<Write>>,
    ) -> Option<Index> {
        let write = Arc::new(write);
        if rows.is_empty() {
            let command = Command::Write(write.clone());
            return self.propose_all(shell, command, std::slice::from_ref(&write));
        }
        rows.insert(0, write);
        self.propose_all(shell, Command::Together(rows.clone()), &rows)
    }

    /// Executes a table-level index task. Returns any other request to the caller.
    pub(super) fn do_chore(&mut self, shell: &mut Shell, served: Served) -> Option<Served> {
        let request = &served.request;
        let (Ask::Chore(chore), table) = (&request.ask, request.key.table()) else {
            return Some(served);
        };
        let is_logged = match &**chore {
            Chore::Mend { .. } | Chore::Deliver { .. } => return Some(served),
            Chore::Adopt { built } => self.adopt(shell, table) && self.finish(shell, table, *built),
            Chore::Remove { keys, revision } => {
                let adopted = self.derivation(table);
                let is_old = adopted.is_some_and(|it| it.derivation.revision > *revision);
                is_old || self.remove(shell, keys)
            }
        };
        if !is_logged {
            self.park(shell, served);
            return None;
        }
        let adopted = self.derivation(table);
        let built = adopted.iter().flat_map(|adopted| &adopted.built);
        // Committed facts stay true, so the response needs no ReadIndex round.
        let ready = Ready {
            asker: served.asker,
            response: Response::Built(built.copied().collect()),
            is_logged: false,
        };
        let mut given = Vec::new();
        self.waits.add(self.proposed, 0, ready, &mut given);
        give(shell, given);
        None
    }

    /// Logs that an index's backfill is complete in this group. Returns false under backpressure.
    fn finish(&mut self, shell: &Shell, table: TableId, index: Option<Shelf>) -> bool {
        let (Some(adopted), Some(index)) = (self.derivation(table), index) else {
            return true;
        };
        let mut adopted = Adopted::clone(adopted);
        let is_news = adopted.derivation.index(index).is_some() && adopted.built.insert(index);
        !is_news || self.log_adoption(shell, adopted)
    }

    /// Proposes the deletion of these rows. Returns false under backpressure.
    pub(super) fn remove(&mut self, shell: &Shell, keys: &[ItemKey]) -> bool {
        let delete = |key: &ItemKey| Arc::new(unasked(key.clone(), Change::Delete, shell.time_us));
        let writes: Vec<Arc<Write>> = keys.iter().map(delete).collect();
        let command = Command::Together(writes.clone());
        writes.is_empty() || self.propose_all(shell, command, &writes).is_some()
    }

    /// Schedules an outbox delivery on the leader if the committed writes include outbox records.
    pub(super) fn note_letters(&mut self, shell: &Shell, writes: &[Arc<Write>]) {
        let is_letter =
            |write: &Arc<Write>| Letter::is_key(&write.key) && write.change != Change::Delete;
        if self.leads && writes.iter().any(is_letter) {
            self.post.on_letters(shell.now_ms());
        }
    }

    /// Reads the history records of a table that follow the reader's cursor.
    pub(super) fn tell_history(&mut self, shell: &mut Shell, served: Served) {
        let table = served.request.key.table();
        let (Ask::History(_, following), Some(listing)) =
            (&served.request.ask, listing(&served.request))
        else {
            return;
        };
        let begin = following.begin;
        if !self.adopt(shell, table) {
            return self.park(shell, served);
        }
        let now = self.overlay.version(self.committed);
        match begin {
            Begin::Now => {
                // Wait for the derivation to commit, so that every change after the returned cursor
                // is recorded.
                let nothing = Response::Followed(Followed::nothing_since(now));
                return self.tell(shell, served.asker, self.proposed, nothing);
            }
            Begin::After(place) if place >= now => {
                let nothing = Response::Followed(Followed::nothing_since(place));
                return shell.respond(served.asker, nothing);
            }
            Begin::After(_) | Begin::Start => {}
        }
        let (group, reign) = (self.id, self.reign);
        let read = StrictRequest::List { group, listing };
        let number = shell.store(read, Job::Follow { reign, served });
        self.overlay.begin_read(number);
    }

    /// Responds to a history read with the records that the store has returned.
    pub(super) fn on_history(&mut self, shell: &mut Shell, served: &Served, reply: StrictReply) {
        let (StrictReply::Listed(found), Some(listing)) = (reply, listing(&served.request)) else {
            return refuse(shell, served, Refusal::ChangesGone);
        };
        let Listed { items, reached } = self.as_committed(&listing, found);
        let changed = |(key, row): (ItemKey, Item)| Changed {
            at: place(&key),
            at_us: row.written_us,
            key,
            left: Left::Item(Box::new(row)),
        };
        let followed = Followed {
            changes: items.into_iter().map(changed).collect(),
            done: reached.is_none(),
            reached: reached.map_or_else(|| self.overlay.version(self.committed), |it| place(&it)),
        };
        shell.respond(served.asker, Response::Followed(followed));
    }
}

/// Builds the range scan for a history read. Returns `None` for any other request.
fn listing(request: &Request) -> Option<Listing> {
    let (Ask::History(shelf, following), table) = (&request.ask, request.key.table()) else {
        return None;
    };
    let all = shelf.range(table);
    Some(Listing {
        range: match following.begin {
            Begin::After(place) => all.beyond(&shelf.record(table, place), false),
            Begin::Now | Begin::Start => all,
        },
        reverse: false,
        limit: following.limit,
        max_bytes: following.max_bytes,
        part: Part::Values,
        background: false,
    })
}
