//! Reserves table names through Raft, so that table creation is linearizable.
//!
//! Once the Raft groups exist, each name has a record in a hidden strict table, holding the name's
//! incarnation and the table's definition. Creating a table first writes this record with
//! compare-and-set; the catalog then distributes the result.
//!
//! Guarantees:
//! - A strict table is created only after a majority has granted its name, so both sides of a
//!   network partition cannot create it.
//! - A reservation survives a crash of its node. The next node that requests the name publishes the
//!   table.
//! - Dropping a strict table is acknowledged once all Raft groups reject requests for it, and
//!   releases the name.
//! - An eventual table uses the reservation if a majority responds promptly, and is otherwise
//!   created without one.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};

use super::{AdminError, Node};
use crate::protocol::catalog::{Applied, CatalogChange, TableDefinition};
use crate::protocol::groups::StrictItem;
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::message::Refusal as NodeRefusal;
use crate::protocol::range::{KeyRange, SortKeys};
use crate::protocol::strict::derived::hidden;
use crate::protocol::strict::request::{
    Ask, Condition, Ends, Item, Listed, Listing, Part, Refusal, Response, Verdict, Version,
};

/// Partition key shared by all name records, so that one Raft group owns them and one scan lists
/// them.
const NAMES: &[u8] = b"names";
/// Maximum wait for the name reservation of an eventual table: long enough for one leader election.
const PATIENCE_MS: u64 = 2_000;
/// Maximum number of compare-and-set attempts on a contended table name.
const TRIES: usize = 8;
/// Timeout of background requests to the Raft group that stores the table names.
const TIMEOUT_MS: u64 = 5_000;
/// Delay before a table drop is retried in the Raft groups that did not acknowledge it.
const PAUSE: Duration = Duration::from_millis(50);
/// Interval at which the background task checks the catalog for changes.
const LOOK: Duration = Duration::from_secs(5);
/// Number of polls after which names are synced even without a catalog change, in case a node
/// crashed after reserving one.
const LOOKS: u32 = 120;
/// Time allowed for the node that reserved a name to publish its table, before the background task
/// does so.
const SPREADS_US: u64 = 60_000_000;
/// Maximum number of name records read per scan page.
const LISTED: u32 = 1_000;
const LISTED_BYTES: u32 = 1 << 20;

/// Returns the id of the hidden table of name records. Its empty name cannot collide with a user
/// table.
fn table() -> TableId {
    TableId::of("", 1)
}

/// An error in reserving or releasing a table name.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NameRefused {
    #[error(
        "no majority of the nodes that decide about the names of tables answered in time{}",
        if *.may_be_taken {
            "; the table may still be made, so look before you ask again"
        } else {
            ", and nothing was changed; try again when more nodes are reachable"
        }
    )]
    Unmet { may_be_taken: bool },
    #[error(
        "another table of this name was made at the same moment, with other settings, and this one was \
         not; look at that one, and ask again"
    )]
    Taken,
    #[error(
        "the table is deleted, but {0} partitions of strict tables have no majority that could note it; \
         they do so by themselves when their nodes are back, and the name is free then"
    )]
    Unheard(usize),
    #[error("what is stored about the name of the table cannot be read here: {0}")]
    Unreadable(String),
}

impl NameRefused {
    /// Returns whether the operation may have taken effect despite this error.
    pub fn may_be_taken(&self) -> bool {
        matches!(self, NameRefused::Unmet { may_be_taken: true } | NameRefused::Unheard(_))
    }
}

impl From<Refusal> for AdminError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::QuorumUnmet { may_be_done } => {
                AdminError::Name(NameRefused::Unmet { may_be_taken: may_be_done })
            }
            Refusal::Overloaded => AdminError::Refused(NodeRefusal::Overloaded),
            Refusal::NotReady(why) => AdminError::Refused(NodeRefusal::NotReady(why)),
            other => AdminError::Name(NameRefused::Unreadable(other.to_string())),
        }
    }
}

/// The Raft-replicated record of one table name.
#[derive(Clone, PartialEq, Debug)]
struct Decided {
    /// The name's latest incarnation number, which increases when a table is recreated.
    life: u64,
    /// The definition of the table that holds the name, or `None` if the name is free.
    definition: Option<TableDefinition>,
}

impl Decided {
    fn write(&self) -> Bytes {
        let definition = self.definition.as_ref().map(TableDefinition::to_json);
        let document = json!({ "life": self.life, "definition": definition });
        document.to_string().into()
    }

    fn read(item: &Item) -> Result<Self, NameRefused> {
        let unreadable = |why: String| NameRefused::Unreadable(why);
        let mut document: Value =
            serde_json::from_slice(&item.value).map_err(|error| unreadable(error.to_string()))?;
        let life = document["life"].as_u64();
        let definition = match document["definition"].take() {
            Value::Object(settings) => Some(
                TableDefinition::from_json(settings)
                    .map_err(|error| unreadable(error.to_string()))?,
            ),
            _ => None,
        };
        Ok(Decided {
            life: life.ok_or_else(|| unreadable("it has no number".to_owned()))?,
            definition,
        })
    }
}

/// The result of trying to reserve a table name.
pub(super) enum Named {
    /// The name was reserved for the table being created.
    Ours(Box<Claim>),
    /// A table with this name already exists, and is now in this node's catalog.
    Theirs,
    /// The Raft group does not exist or did not respond, so the eventual table is created without a
    /// reservation.
    Unasked,
}

/// A reserved table name, with the previous record for rollback.
pub(super) struct Claim {
    version: Version,
    before: Option<Decided>,
}

/// Returns whether the error guarantees that the change was not applied on any node.
fn is_undone(error: &AdminError) -> bool {
    match error {
        AdminError::Unmet { may_be_taken, .. } => !may_be_taken,
        AdminError::InvalidTable(_) | AdminError::Change(_) => true,
        AdminError::Refused(NodeRefusal::Overloaded | NodeRefusal::NotReady(_)) => true,
        _ => false,
    }
}

impl Node {
    /// Returns whether strict items can be used, which may be true even without any strict table.
    pub fn has_strict_groups(&self) -> bool {
        self.catalog().has_strict() || self.machine.lock().has_strict_groups()
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.ports.clock.now().monotonic_ms
    }

    /// Applies a catalog change and waits up to `timeout_ms` until it is durable on a majority of
    /// nodes.
    pub async fn publish(
        &self,
        change: CatalogChange,
        timeout_ms: u64,
    ) -> Result<Applied, AdminError> {
        self.ready_to_change()?;
        let until_ms = self.now_ms() + timeout_ms;
        let node = self.arc();
        // DynamoDB's `CreateTable` must never replace a table, even one that this node has only
        // just learned about.
        let is_new = matches!(&change, CatalogChange::SetTable { definition, seen: None, .. }
            if definition.schema.is_some());
        // Run table creation and deletion in their own task, so that they complete even if the
        // client disconnects.
        let changed = match &change {
            CatalogChange::SetTable { name, .. }
                if is_new || self.catalog().table(name).is_none() =>
            {
                self.runtime.spawn(async move { node.make_table(change, until_ms).await })
            }
            CatalogChange::DeleteTable { .. } => {
                self.runtime.spawn(async move { node.delete_table(change, until_ms).await })
            }
            _ => return self.spread(change, timeout_ms).await,
        };
        super::admin::joined(changed.await)?
    }

    /// Returns the time left until the deadline, at least 1 ms.
    fn left_ms(&self, until_ms: u64) -> u64 {
        until_ms.saturating_sub(self.now_ms()).max(1)
    }

    async fn make_table(
        &self,
        change: CatalogChange,
        until_ms: u64,
    ) -> Result<Applied, AdminError> {
        let CatalogChange::SetTable { name, definition, .. } = &change else {
            unreachable!("only tables are made");
        };
        // Validate the change first, to avoid reserving a name for an invalid table.
        self.machine.lock().membership().all_know(&change)?;
        self.catalog().needs(&change)?;
        let (name, definition) = (name.clone(), definition.clone());
        let claim = match self.take_name(&name, &definition, until_ms).await? {
            Named::Ours(claim) => Some(*claim),
            Named::Unasked => None,
            // Creating an identical table succeeds, because application instances often do so
            // concurrently at startup.
            Named::Theirs if self.catalog().table(&name) == Some(&definition) => None,
            Named::Theirs => return Err(AdminError::Name(NameRefused::Taken)),
        };
        let made = self.spread(change, self.left_ms(until_ms)).await;
        match (claim, made) {
            // This request holds the reservation, so it created the table even if another node
            // published it first.
            (Some(_), Ok(applied)) => Ok(Applied { created: true, changed: true, ..applied }),
            (Some(claim), Err(error)) if is_undone(&error) => {
                self.give_back(&name, claim).await;
                Err(error)
            }
            (_, made) => made,
        }
    }

    async fn delete_table(
        &self,
        change: CatalogChange,
        until_ms: u64,
    ) -> Result<Applied, AdminError> {
        let CatalogChange::DeleteTable { name } = &change else {
            unreachable!("only tables are deleted");
        };
        let (name, catalog) = (name.clone(), self.catalog());
        let life = catalog.life(&name);
        let definition = catalog.table(&name);
        let is_strict = definition.is_some_and(TableDefinition::is_strict);
        let derives = self.tables().get(&name).is_some_and(|table| table.births.is_some());
        let applied = self.spread(change, self.left_ms(until_ms)).await?;
        // If a step below fails, it is completed by the next creation of this name or by
        // `run_name_sync`.
        if is_strict {
            let table = TableId::of(&name, life);
            self.drop_items(table, until_ms).await?;
            if derives {
                self.drop_items(hidden(table), until_ms).await?;
            }
        }
        let node = self.arc();
        let freed = self.runtime.spawn(async move {
            if let Err(error) = node.free_name(&name, life).await {
                tracing::warn!(table = %name, %error, "the name of the deleted table is not free yet");
            }
        });
        if is_strict {
            super::admin::joined(freed.await)?;
        }
        Ok(applied)
    }

    /// Commits the table's drop in every Raft group, retrying until the deadline.
    async fn drop_items(&self, table: TableId, until_ms: u64) -> Result<(), AdminError> {
        let mut left: Vec<Partition> = (0..self.partition_count()).map(Partition).collect();
        loop {
            let ask = |partition: &Partition| StrictItem {
                partition: *partition,
                // Placeholder key: only its table id is used.
                key: ItemKey::new(table, &[0], None),
                ask: Ask::Drop,
                attempt: None,
                timeout_ms: self.left_ms(until_ms),
            };
            let told = self.stricts(left.iter().map(ask).collect()).await;
            let mut told = told.iter();
            left.retain(|_| !matches!(told.next(), Some(Response::Written { .. })));
            if left.is_empty() {
                return Ok(());
            }
            if self.now_ms() >= until_ms {
                return Err(AdminError::Name(NameRefused::Unheard(left.len())));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Reserves the name of a table that is not in this node's catalog. Best effort for eventual
    /// tables.
    pub(super) async fn take_name(
        &self,
        name: &str,
        definition: &TableDefinition,
        until_ms: u64,
    ) -> Result<Named, AdminError> {
        let is_strict = definition.is_strict();
        if !is_strict && !self.machine.lock().has_strict_groups() {
            return Ok(Named::Unasked);
        }
        let until_ms = match is_strict {
            true => until_ms,
            false => until_ms.min(self.now_ms() + PATIENCE_MS),
        };
        match self.ask_for_name(name, definition, until_ms).await {
            Err(error) if !is_strict => {
                tracing::warn!(table = name, %error, "an eventual table is made all the same");
                Ok(Named::Unasked)
            }
            named => named,
        }
    }

    async fn ask_for_name(
        &self,
        name: &str,
        definition: &TableDefinition,
        until_ms: u64,
    ) -> Result<Named, AdminError> {
        for _ in 0..TRIES {
            // Read before writing, so that a missing quorum causes a definite failure instead of an
            // ambiguous one.
            let present = self.decided(name, until_ms).await?;
            let condition = match &present {
                None => Condition::Absent,
                Some((version, decided)) => {
                    self.learn(name, decided).await?;
                    self.finish_life(name, decided, until_ms).await?;
                    Condition::Is(vec![*version])
                }
            };
            let catalog = self.catalog();
            if catalog.table(name).is_some() {
                return Ok(Named::Theirs);
            }
            let wanted = Decided {
                life: catalog.next_life(name, definition),
                definition: Some(definition.clone()),
            };
            if let Some(version) = self.decide_name(name, &wanted, condition, until_ms).await? {
                let before = present.map(|(_, decided)| decided);
                return Ok(Named::Ours(Box::new(Claim { version, before })));
            }
        }
        Err(AdminError::Refused(NodeRefusal::Overloaded))
    }

    /// Updates the local catalog from a name record, if the record has a newer incarnation.
    async fn learn(&self, name: &str, decided: &Decided) -> Result<(), AdminError> {
        if self.catalog().life(name) >= decided.life {
            return Ok(());
        }
        let Decided { life, definition } = decided.clone();
        self.change(|catalog| catalog.learn_table(name, life, definition)).await
    }

    /// Completes the drop of a strict table that is gone from the catalog but still holds its name.
    async fn finish_life(
        &self,
        name: &str,
        decided: &Decided,
        until_ms: u64,
    ) -> Result<(), AdminError> {
        let definition = decided.definition.as_ref();
        let is_strict = definition.is_some_and(TableDefinition::is_strict);
        match is_strict && self.catalog().table(name).is_none() {
            true => {
                let table = TableId::of(name, decided.life);
                self.drop_items(table, until_ms).await?;
                self.drop_items(hidden(table), until_ms).await
            }
            false => Ok(()),
        }
    }

    /// Restores the previous name record after table creation failed.
    async fn give_back(&self, name: &str, claim: Claim) {
        let condition = Condition::Is(vec![claim.version]);
        let until_ms = self.now_ms() + TIMEOUT_MS;
        let given = match claim.before {
            Some(before) => self.decide_name(name, &before, condition, until_ms).await.map(drop),
            None => self.ask_names(name, Ask::Delete { condition }, until_ms).await.map(drop),
        };
        if let Err(error) = given {
            tracing::warn!(table = name, %error, "the name of a table that was not made stays taken");
        }
    }

    /// Releases the name of a dropped table, unless a later incarnation already holds it.
    async fn free_name(&self, name: &str, life: u64) -> Result<(), AdminError> {
        if !self.machine.lock().has_strict_groups() {
            return Ok(());
        }
        let until_ms = self.now_ms() + TIMEOUT_MS;
        let free = Decided { life, definition: None };
        for _ in 0..TRIES {
            let condition = match self.decided(name, until_ms).await? {
                None => Condition::Absent,
                Some((_, decided)) if decided.life > life || decided == free => return Ok(()),
                Some((version, _)) => Condition::Is(vec![version]),
            };
            let done = self.decide_name(name, &free, condition, until_ms).await?;
            if done.is_some() {
                return Ok(());
            }
        }
        Err(AdminError::Refused(NodeRefusal::Overloaded))
    }

    /// Reads a table name's record and its version. Returns `None` if there is no record.
    async fn decided(
        &self,
        name: &str,
        until_ms: u64,
    ) -> Result<Option<(Version, Decided)>, AdminError> {
        match self.ask_names(name, Ask::Get, until_ms).await? {
            Response::Item(Some(item)) => {
                let decided = Decided::read(&item).map_err(AdminError::Name)?;
                Ok(Some((item.version, decided)))
            }
            _ => Ok(None),
        }
    }

    /// Writes a name record conditionally. Returns the new version, or `None` if the condition
    /// failed.
    async fn decide_name(
        &self,
        name: &str,
        decided: &Decided,
        condition: Condition,
        until_ms: u64,
    ) -> Result<Option<Version>, AdminError> {
        let put = Ask::Put {
            value: decided.write(),
            content_type: "application/json".into(),
            ends: Ends::Never,
            condition,
        };
        Ok(match self.ask_names(name, put, until_ms).await? {
            Response::Written { verdict: Verdict::Done { version }, .. } => Some(version),
            _ => None,
        })
    }

    /// Sends a request to the Raft group that stores the table names.
    async fn ask_names(&self, name: &str, ask: Ask, until_ms: u64) -> Result<Response, AdminError> {
        let sort_key = Some(name.as_bytes()).filter(|name| !name.is_empty());
        let item = StrictItem {
            partition: self.partition("", NAMES),
            key: ItemKey::new(table(), NAMES, sort_key),
            ask,
            attempt: None,
            timeout_ms: self.left_ms(until_ms),
        };
        match self.strict(item).await {
            Response::Refused(refusal) => Err(refusal.into()),
            told => Ok(told),
        }
    }
}

/// Periodically reconciles the name records with the catalog, until the node is dropped. They can
/// differ if a table predates the Raft groups or a node crashed mid-operation.
pub async fn tend(node: Weak<Node>) {
    let mut known = Vec::new();
    let mut looks = 0;
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(node) = node.upgrade() else { return };
        let lives = node.lives();
        looks += 1;
        if !node.is_first_up() || lives == known && looks < LOOKS {
            continue;
        }
        match node.compare_names(&lives).await {
            Ok(()) => (known, looks) = (lives, 0),
            Err(error) => tracing::debug!(%error, "the names of tables are compared later"),
        }
    }
}

/// A table name, its latest incarnation, and whether the table currently exists.
type Life = (Arc<str>, u64, bool);

impl Node {
    fn lives(&self) -> Vec<Life> {
        let catalog = self.catalog();
        let life = |name: &Arc<str>| {
            let is_alive = catalog.table(name).is_some();
            (name.clone(), catalog.life(name), is_alive)
        };
        catalog.names().map(life).collect()
    }

    async fn compare_names(&self, lives: &[Life]) -> Result<(), AdminError> {
        let decided = self.all_decided().await?;
        for (name, life, is_alive) in lives {
            let (version, known) = match decided.get(&**name) {
                Some((item, decided)) => (Some(item.version), Some(decided)),
                None => (None, None),
            };
            let last = known.map_or(0, |known| known.life);
            let has_table = known.is_some_and(|known| known.definition.is_some());
            if last > *life || last == *life && has_table == *is_alive {
                continue;
            }
            if !is_alive {
                if let Some(known) = known {
                    let until_ms = self.now_ms() + TIMEOUT_MS;
                    self.finish_life(name, known, until_ms).await?;
                }
                self.free_name(name, *life).await?;
                continue;
            }
            let present = Decided { life: *life, definition: self.catalog().table(name).cloned() };
            let condition = version.map_or(Condition::Absent, |it| Condition::Is(vec![it]));
            let until_ms = self.now_ms() + TIMEOUT_MS;
            self.decide_name(name, &present, condition, until_ms).await?;
        }
        let now_us = self.ports.clock.now().wall_us;
        for (name, (item, decided)) in &decided {
            if item.written_us + SPREADS_US < now_us {
                self.learn(name, decided).await?;
            }
        }
        Ok(())
    }

    /// Reads all name records, skipping unreadable ones.
    async fn all_decided(&self) -> Result<BTreeMap<String, (Item, Decided)>, AdminError> {
        let mut all = BTreeMap::new();
        let mut range = KeyRange::of_partition_key(table(), NAMES, &SortKeys::default());
        loop {
            let listing = Listing {
                range: range.clone(),
                reverse: false,
                limit: LISTED,
                max_bytes: LISTED_BYTES,
                part: Part::Values,
                background: true,
            };
            let until_ms = self.now_ms() + TIMEOUT_MS;
            let told = self.ask_names("", Ask::List(listing), until_ms).await?;
            let Response::Listed(Listed { items, reached }) = told else {
                return Ok(all);
            };
            for (key, item) in items {
                let (_, _, name) = key.parts();
                let name = String::from_utf8(name.unwrap_or_default()).unwrap_or_default();
                match Decided::read(&item) {
                    Ok(decided) => drop(all.insert(name, (item, decided))),
                    Err(error) => tracing::warn!(table = name, %error, "a name is left alone"),
                }
            }
            let Some(reached) = reached else {
                return Ok(all);
            };
            range = range.beyond(&reached, false);
        }
    }
}
