//! Administrative operations on tables, modules and cluster membership.
//!
//! Guarantees: an acknowledged catalog change, including its module bytes, is durable on a majority
//! of the layout's nodes. A rejected definition or module changes nothing. An acknowledged leave or
//! removal is durable on this node and spreads by gossip.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::dry_run::Report;
use super::names::NameRefused;
use super::{ModuleError, Node, lock};
use crate::protocol::catalog::{
    Applied, Catalog, CatalogChange, ChangeRefused, Digest, MAX_RECONCILERS, ModuleInfo,
};
use crate::protocol::effect::{Effect, Input, RequestId, StoreError, StoreRequest};
use crate::protocol::machine::{MEMBERSHIP_RECORD, Machine, PublishRefused, Upkeep};
use crate::protocol::membership::{LeaveRefused, RemoveRefused};
use crate::protocol::message::Refusal;
use crate::protocol::time::Now;
use crate::reconcile::patience::{self, MAX_CHECK_TIME};

/// The result of a module upload.
#[derive(Clone, Debug)]
pub struct Upload {
    pub module: ModuleInfo,
    /// False if the upload changed nothing, because the same module was already current.
    pub created: bool,
}

/// Options for a module upload.
#[derive(Clone, Copy, Debug, Default)]
pub struct UploadTerms {
    /// Accept the module even if it violates a merge law, such as commutativity.
    pub accept_unlawful: bool,
    /// Apply the upload even if stored items may become unreadable.
    pub confirmed: bool,
    /// Add the module only for tables that pin its digest, without making it the current version.
    pub aside: bool,
}

/// Free space below which the disk counts as full. The WAL grows in increments of this size.
const FULL_DISK_BYTES: u64 = 1 << 20;

/// The reason that an administrative operation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AdminError {
    #[error("{0}")]
    InvalidTable(String),
    #[error("{0}")]
    InvalidModule(String),
    #[error("{text}")]
    LawViolated { text: String, counterexample: serde_json::Value },
    #[error("no table has this name")]
    NoSuchTable,
    #[error("no reconciler has this name or digest")]
    NoSuchReconciler,
    /// Another operation of the same kind is in progress on this node.
    #[error("{0}")]
    Busy(&'static str),
    /// The change would make stored items unreadable, and the operator has not confirmed it.
    #[error("{0}")]
    NeedsConfirm(String),
    /// A dry run on sampled items found reads that would fail or change. The operator can confirm
    /// the change by passing `name`.
    #[error("{found}; nothing was changed. Add ?confirm={name} if this is what you want")]
    WouldHarm { found: String, name: String, trials: Arc<[Report]> },
    /// The catalog rejected the change for a reason without a more specific variant.
    #[error(transparent)]
    Change(ChangeRefused),
    #[error("{}", PublishRefused::Unmet { needed: *needed, got: *got, may_be_taken: *may_be_taken })]
    Unmet { needed: u32, got: u32, may_be_taken: bool },
    #[error(transparent)]
    Name(NameRefused),
    #[error("{0}")]
    Leave(LeaveRefused),
    #[error("{0}")]
    Remove(RemoveRefused),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl From<StoreError> for AdminError {
    fn from(error: StoreError) -> Self {
        AdminError::Refused(match error {
            StoreError::Overloaded => Refusal::Overloaded,
            error => Refusal::Storage(error),
        })
    }
}

impl From<ChangeRefused> for AdminError {
    fn from(refused: ChangeRefused) -> Self {
        match refused {
            ChangeRefused::InvalidTable(text) => AdminError::InvalidTable(text),
            ChangeRefused::InvalidModule(text) => AdminError::InvalidModule(text),
            ChangeRefused::NoSuchTable => AdminError::NoSuchTable,
            ChangeRefused::NoSuchReconciler => AdminError::NoSuchReconciler,
            other => AdminError::Change(other),
        }
    }
}

impl From<PublishRefused> for AdminError {
    fn from(refused: PublishRefused) -> Self {
        match refused {
            PublishRefused::Change(refused) => refused.into(),
            PublishRefused::Unmet { needed, got, may_be_taken } => {
                AdminError::Unmet { needed, got, may_be_taken }
            }
            PublishRefused::Overloaded => AdminError::Refused(Refusal::Overloaded),
            PublishRefused::NotReady(why) => AdminError::Refused(Refusal::NotReady(why)),
        }
    }
}

impl From<ModuleError> for AdminError {
    fn from(error: ModuleError) -> Self {
        match error {
            ModuleError::Invalid(text) => AdminError::InvalidModule(text),
            ModuleError::Unlawful { text, counterexample } => {
                AdminError::LawViolated { text, counterexample }
            }
            ModuleError::Storage(text) => {
                AdminError::Refused(Refusal::Storage(StoreError::Io(text)))
            }
        }
    }
}

/// Converts the panic or cancellation of a spawned task to an [`AdminError`].
pub(super) fn joined<T>(result: Result<T, tokio::task::JoinError>) -> Result<T, AdminError> {
    result.map_err(|error| AdminError::Refused(Refusal::Storage(StoreError::Io(error.to_string()))))
}

impl Node {
    /// Sleeps after restoring `items` items from a backup, to give client requests priority.
    pub async fn rest_after_restoring(&self, items: usize) {
        let rest_ms = self.machine.lock().rest_after_restoring_ms(items);
        if rest_ms > 0 {
            tokio::time::sleep(Duration::from_millis(rest_ms)).await;
        }
    }

    /// Updates the settings for background replica repair. Work in progress continues.
    pub fn set_upkeep(&self, upkeep: Upkeep) {
        self.machine.lock().set_upkeep(upkeep);
    }

    /// Modifies the local catalog and waits until the change is durable on this node. Peers learn
    /// of it by gossip.
    pub(super) async fn change<T>(
        &self,
        change: impl FnOnce(&mut Catalog) -> T,
    ) -> Result<T, AdminError> {
        self.decide(|machine, now| machine.change_catalog(now, change)).await
    }

    /// Applies `update` to the state machine's gossiped state, executes the effects, and waits
    /// until the state is durable on this node.
    pub(super) async fn decide<T>(
        &self,
        decision: impl FnOnce(&mut Machine, Now) -> (T, Vec<Effect>),
    ) -> Result<T, AdminError> {
        let (result, effects, record) = {
            let mut machine = self.machine.lock();
            let now = self.ports.clock.now();
            let (result, effects) = decision(&mut machine, now);
            (result, effects, machine.record())
        };
        self.perform(effects);
        let request = StoreRequest::PutMeta { name: MEMBERSHIP_RECORD, bytes: record.into() };
        self.ask_store(request).await?;
        Ok(result)
    }

    /// Returns the lock to hold during a read-modify-write of a table definition.
    pub fn editing(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.editing.clone()
    }

    /// Replicates a catalog change to a majority of nodes. To create or drop a table, use
    /// [`Node::publish_catalog_change`], which also reserves or releases its name.
    pub(super) async fn spread(
        &self,
        change: CatalogChange,
        timeout_ms: u64,
    ) -> Result<Applied, AdminError> {
        let noting = match &change {
            CatalogChange::SetTable { name, definition, .. } => Some(name.clone())
                .filter(|_| definition.is_strict() && definition.changes.is_some()),
            _ => None,
        };
        let request = RequestId(self.next_request.fetch_add(1, Ordering::Relaxed));
        let (operator, outcome) = oneshot::channel();
        lock(&self.publishing).insert(request, operator);
        self.step(Input::Publish { request, change, timeout_ms });
        let outcome = outcome.await;
        if let Some(table) = noting {
            self.begin_notes_of(&table, timeout_ms).await;
        }
        match outcome {
            // If the local disk is full, report that as the cause instead of the missed quorum.
            Ok(Err(PublishRefused::Unmet { .. })) if self.has_full_disk() => {
                Err(StoreError::Full.into())
            }
            Ok(outcome) => Ok(outcome?),
            Err(_) => {
                let why = "it is shutting down".to_owned();
                Err(AdminError::Refused(Refusal::NotReady(why)))
            }
        }
    }

    /// Returns whether the disk is too full even for deletions.
    fn has_full_disk(&self) -> bool {
        let figures = self.ports.store.figures();
        figures.disk_size_bytes > 0 && figures.disk_free_bytes < FULL_DISK_BYTES
    }

    /// Fails unless the node is ready. Before it has joined a cluster, catalog changes would be
    /// meaningless.
    pub(super) fn ready_to_change(&self) -> Result<(), AdminError> {
        self.readiness().map_err(|why| AdminError::Refused(Refusal::NotReady(why)))
    }

    /// Validates a module and adds it to the reconciler `name`, by default as the current version.
    /// `timeout_ms` limits replication, not validation.
    pub async fn add_reconciler(
        &self,
        name: &str,
        bytes: Bytes,
        terms: UploadTerms,
        timeout_ms: u64,
    ) -> Result<Upload, AdminError> {
        self.ready_to_change()?;
        let digest = Digest::of(&bytes);
        let catalog = self.catalog();
        let known = catalog
            .reconciler(name)
            .filter(|known| known.current == digest || terms.aside)
            .and_then(|known| known.module(digest));
        let module = match known {
            // The module was already validated. Replicate it again anyway, because this may be a
            // retry after a failed or lost response.
            Some(module) => module.clone(),
            None => {
                let full = catalog.reconcilers().count() >= MAX_RECONCILERS;
                if full && catalog.reconciler(name).is_none() {
                    let text = format!(
                        "there are {MAX_RECONCILERS} reconcilers already; delete one first"
                    );
                    return Err(AdminError::InvalidModule(text));
                }
                self.take_in(digest, bytes, terms.accept_unlawful).await?
            }
        };
        let added = module.clone();
        let change = match terms.aside {
            false => CatalogChange::SetReconciler { name: name.into(), module: added },
            true => CatalogChange::AddModule { name: name.into(), module: added },
        };
        if !terms.confirmed {
            self.try_change(&change, name).await?;
        }
        let applied = self.spread(change, timeout_ms).await?;
        Ok(Upload { module, created: applied.changed })
    }

    /// Validates a module on a blocking thread and installs it on this node.
    async fn take_in(
        &self,
        digest: Digest,
        bytes: Bytes,
        accept_unlawful: bool,
    ) -> Result<ModuleInfo, AdminError> {
        let modules = self.ports.modules.clone();
        // If the client disconnects, this future and the receiver are dropped, which cancels the
        // validation.
        let (client, _waits) = oneshot::channel::<()>();
        let inspected = tokio::task::spawn_blocking(move || {
            let client = Rc::new(client);
            let asked = client.clone();
            let is_wanted = move || !asked.is_closed();
            let module = patience::while_wanted(MAX_CHECK_TIME, is_wanted, || {
                modules.inspect(&bytes, accept_unlawful)
            })?;
            if client.is_closed() {
                return Err(ModuleError::Invalid("its sender has gone".to_owned()));
            }
            modules.keep(digest, &bytes)?;
            Ok(module)
        });
        let module = joined(inspected.await)??;
        self.hold_modules(vec![digest]);
        Ok(module)
    }

    /// Reports to the state machine which modules are loaded, and which of them deduplicate
    /// retries.
    pub(crate) fn hold_modules(&self, digests: Vec<Digest>) {
        let modules = &self.ports.modules;
        let counting = digests.iter().copied();
        let counting: Vec<Digest> = counting.filter(|one| modules.counts_once(*one)).collect();
        if !counting.is_empty() {
            self.step(Input::ModulesCountOnce { digests: counting });
        }
        self.step(Input::ModulesHeld { digests });
    }

    /// Starts decommissioning this node. Idempotent.
    pub async fn leave(&self) -> Result<(), AdminError> {
        let _turn = self.changing.lock().await;
        self.ready_to_change()?;
        self.decide(Machine::leave).await?.map_err(AdminError::Leave)?;
        tracing::info!(node = %self.name(), "leaving the cluster");
        Ok(())
    }

    /// Removes a failed member, given its name or id, and returns its name.
    pub async fn remove_member(&self, member: &str) -> Result<String, AdminError> {
        let _turn = self.changing.lock().await;
        self.ready_to_change()?;
        let found = {
            let machine = self.machine.lock();
            let mut members = machine.membership().members();
            members
                .find(|known| *known.name == *member || known.node.to_string() == member)
                .map(|known| (known.node, known.name.to_string()))
        };
        let (node, name) = found.ok_or(AdminError::Remove(RemoveRefused::Unknown))?;
        self.decide(|machine, now| machine.remove(now, node)).await?.map_err(AdminError::Remove)?;
        tracing::info!(node = %self.name(), member = %name, "removed a member");
        Ok(name)
    }

    /// Adds the built-in reconcilers to the catalog, unless the cluster already knows their names.
    pub async fn propose_built_ins(
        &self,
        modules: Vec<(&'static str, ModuleInfo)>,
    ) -> Result<(), AdminError> {
        let _turn = self.changing.lock().await;
        self.change(|catalog| {
            for (name, module) in modules {
                catalog.propose_reconciler(name, module);
            }
        })
        .await?;
        // Refresh explicitly: built-ins unknown to earlier releases are excluded from the catalog
        // digest, so the state machine reports no change.
        self.refresh_catalog();
        Ok(())
    }
}
