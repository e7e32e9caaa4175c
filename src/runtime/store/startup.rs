//! Recovers a node's state machine from its store. The server and the simulators share this sequence.

use kinfold_base::clock::{Now, SeededRng};
use kinfold_cluster::membership::{BootstrapOptions, GossipTiming, MembershipRecord, NodeIdentity};
use kinfold_protocol::data_loss::{DATA_LOSS_RECORD, LOSS_REPORTS_RECORD};
use kinfold_protocol::effect::{Effect, StoreError, StoreResult};
use kinfold_protocol::machine::{CURSORS_RECORD, Machine, RepairSettings};
use kinfold_strict::storage::StoredNode;

use crate::Store;

/// The part of a [`Store`] that a starting node reads. A simulator's disk provides only this part.
pub trait StoredState {
    /// Returns the [incarnation](Store::incarnation).
    fn store_incarnation(&self) -> u64;

    /// Returns a metadata record, or `None` if it does not exist.
    fn record(&self, name: &str) -> StoreResult<Option<Vec<u8>>>;

    /// Returns the state of the Raft groups.
    fn raft_state(&self) -> StoreResult<StoredNode>;
}

impl<S: Store> StoredState for S {
    fn store_incarnation(&self) -> u64 {
        self.incarnation()
    }

    fn record(&self, name: &str) -> StoreResult<Option<Vec<u8>>> {
        self.read_metadata(name)
    }

    fn raft_state(&self) -> StoreResult<StoredNode> {
        self.load_strict_state()
    }
}

/// A failed read that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
#[error("failed to load {subject}; nothing was changed. {}", remedy(source))]
pub struct RecoveryError {
    subject: &'static str,
    pub source: StoreError,
}

fn remedy(error: &StoreError) -> &'static str {
    match error {
        StoreError::Corrupt(_) => {
            "Restore the data directory from a disk snapshot. Otherwise move it aside, start with an \
             empty one, and restore a backup unless other nodes have the data. The cause"
        }
        _ => "Check the disk, then start again. The cause",
    }
}

/// What the config and the admission check have decided about a starting node.
pub struct Startup {
    pub identity: NodeIdentity,
    pub timing: GossipTiming,
    /// `None` for a new node.
    pub membership: Option<MembershipRecord>,
    pub bootstrap_options: BootstrapOptions,
    pub repair_settings: RepairSettings,
    pub rng: SeededRng,
}

impl Startup {
    /// Returns the state machine and its first effects. Blocks while it reads the Raft logs.
    ///
    /// The caller must store the machine's membership record before it executes the effects.
    /// Otherwise peers could learn of a restart that the store lacks, and consider the store stale.
    pub fn recover(
        self,
        store: &impl StoredState,
        now: Now,
    ) -> Result<(Machine, Vec<Effect>), RecoveryError> {
        let failed = |subject| move |source| RecoveryError { subject, source };
        let mut rng = self.rng;
        let (mut machine, mut effects) = Machine::new(
            self.identity,
            self.timing,
            self.membership,
            store.store_incarnation(),
            now,
            Box::new(move || rng.next_u64()),
        );
        machine.set_bootstrap_options(self.bootstrap_options);
        machine.set_repair_settings(self.repair_settings);

        let raft_state = store.raft_state().map_err(failed("the state of strict tables"))?;
        // Without the cursors, background work only starts over.
        machine.load_cursors(&store.record(CURSORS_RECORD).ok().flatten().unwrap_or_default());
        let data_loss =
            store.record(DATA_LOSS_RECORD).map_err(failed("the record of lost data"))?;
        if let Some(record) = data_loss {
            machine.load_data_loss(&record);
        }
        machine.load_loss_reports(
            &store.record(LOSS_REPORTS_RECORD).ok().flatten().unwrap_or_default(),
        );
        effects.extend(machine.load_raft_state(raft_state));
        Ok((machine, effects))
    }
}
