//! Whose a table's name is.
//!
//! Once there are groups for strict tables, each name has an item in a table of theirs that nobody
//! sees. It says which life of the name was decided, with the table's definition. Whoever makes a table
//! writes that first, on the condition that nobody else has; the catalog only spreads it.
//!
//! Promises: a strict table is made only after a majority of the nodes that keep this item has given
//! it the name, so two halves of a split cluster cannot both make it; what was decided by a node that
//! is gone since counts, and the next one that asks spreads it. A deletion of a strict table is answered
//! when all groups refuse requests for it, and its name is free again then. An eventual table follows
//! the item if a majority answers soon. Otherwise it is made all the same, as in a cluster without
//! strict tables.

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

/// The partition key of all names: one group decides about them, and a list of them is one question.
const NAMES: &[u8] = b"names";
/// How long whoever makes an eventual table waits for that group, in milliseconds: as long as it needs
/// for another leader.
const PATIENCE_MS: u64 = 2_000;
/// How often a name is tried that others change at the same moment.
const TRIES: usize = 8;
/// How long the names' group has to answer this node itself, in milliseconds.
const TIMEOUT_MS: u64 = 5_000;
/// The pause before groups are asked again that gave no answer.
const PAUSE: Duration = Duration::from_millis(50);
/// How often a node looks whether the catalog has changed.
const LOOK: Duration = Duration::from_secs(5);
/// After how many looks it compares the names in any case: a node may have decided one and died.
const LOOKS: u32 = 120;
/// Whoever decided a name spreads the table itself within this time, in microseconds.
const SPREADS_US: u64 = 60_000_000;
/// How many names are listed at a time, and about how many bytes of definitions.
const LISTED: u32 = 1_000;
const LISTED_BYTES: u32 = 1 << 20;

/// The table that has them. No table that people make has an empty name.
fn table() -> TableId {
    TableId::of("", 1)
}

/// Why a table's name could not be taken.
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
    /// Whether the change may be made all the same.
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

/// What was decided about a name.
#[derive(Clone, PartialEq, Debug)]
struct Decided {
    /// The number of the name's last life.
    life: u64,
    /// None: the name is free.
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

/// What came of asking for a name.
pub(super) enum Named {
    /// It belongs to the table that is about to be made.
    Ours(Box<Claim>),
    /// It has a table, which this node knows now.
    Theirs,
    /// Nobody was asked, or nobody answered: this is an eventual table.
    Unasked,
}

/// A name that was taken, and what was there before.
pub(super) struct Claim {
    version: Version,
    before: Option<Decided>,
}

/// Whether this refusal says that nothing was changed anywhere.
fn is_undone(error: &AdminError) -> bool {
    match error {
        AdminError::Unmet { may_be_taken, .. } => !may_be_taken,
        AdminError::InvalidTable(_) | AdminError::Change(_) => true,
        AdminError::Refused(NodeRefusal::Overloaded | NodeRefusal::NotReady(_)) => true,
        _ => false,
    }
}

impl Node {
    /// Whether strict items can be used, also while there is no strict table.
    pub fn has_strict_groups(&self) -> bool {
        self.catalog().has_strict() || self.machine.lock().has_strict_groups()
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.ports.clock.now().monotonic_ms
    }

    /// Changes tables or reconcilers, durably on a majority, within this time.
    pub async fn publish(
        &self,
        change: CatalogChange,
        timeout_ms: u64,
    ) -> Result<Applied, AdminError> {
        self.ready_to_change()?;
        let until_ms = self.now_ms() + timeout_ms;
        let node = self.arc();
        // `CreateTable` never replaces a table, even if this node has heard of one just now.
        let is_new = matches!(&change, CatalogChange::SetTable { definition, seen: None, .. }
            if definition.schema.is_some());
        // It is taken to its end, whatever becomes of the client.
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

    /// How long it is until then, but for a moment.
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
        // What is refused anyway needs no name.
        self.machine.lock().membership().all_know(&change)?;
        self.catalog().needs(&change)?;
        let (name, definition) = (name.clone(), definition.clone());
        let claim = match self.take_name(&name, &definition, until_ms).await? {
            Named::Ours(claim) => Some(*claim),
            Named::Unasked => None,
            // Many processes of an application make the same table when they start.
            Named::Theirs if self.catalog().table(&name) == Some(&definition) => None,
            Named::Theirs => return Err(AdminError::Name(NameRefused::Taken)),
        };
        let made = self.spread(change, self.left_ms(until_ms)).await;
        match (claim, made) {
            // Others may have spread it first.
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
        // What fails now, the next one who makes a table of this name does, or `tend`.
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

    /// Has all groups log that a table was deleted.
    async fn drop_items(&self, table: TableId, until_ms: u64) -> Result<(), AdminError> {
        let mut left: Vec<Partition> = (0..self.partition_count()).map(Partition).collect();
        loop {
            let ask = |partition: &Partition| StrictItem {
                partition: *partition,
                // Any key of the table does.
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

    /// Asks for the name of a table that this node does not know.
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
            // A read first: where no majority answers, it leaves no doubt that nothing was changed.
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

    /// Takes over what was decided about a name, if this node does not know it.
    async fn learn(&self, name: &str, decided: &Decided) -> Result<(), AdminError> {
        if self.catalog().life(name) >= decided.life {
            return Ok(());
        }
        let Decided { life, definition } = decided.clone();
        self.change(|catalog| catalog.learn_table(name, life, definition)).await
    }

    /// If whoever deleted a strict table did not see to its end, this node does.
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

    /// The table was not made after all.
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

    /// A table was deleted, in this life of its name: another one may have the name.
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

    /// What was decided about a name, and the version of that.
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

    /// Decides about a name, if nobody else has; returns the version of that.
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

    /// Asks the group that decides about names.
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

/// Compares the names with the catalog now and then, until the node is dropped: tables may be older
/// than groups, and a node may have ended between two steps.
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

/// A name with the number of its last life, and whether it has a table.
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

    /// All names about which something was decided.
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
