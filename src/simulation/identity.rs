//! Admission checks of simulated nodes, at startup and periodically while running.
//!
//! The decisions come from the same code as in the server. A rejected start leaves the disk
//! unchanged. Peer queries take no simulated time and use no random numbers, so they do not affect
//! runs without identity faults.
//!
//! Unlike the server, the simulator does not migrate the data of an accidental single-node cluster
//! when its node joins the real one.

use super::disk::{Disk, ask_now};
use super::members::Standing;
use super::{Event, World, address};
use crate::protocol::effect::{Address, StoreRequest};
use crate::protocol::id::NodeId;
use crate::protocol::machine::{MEMBERSHIP_RECORD, Machine};
use crate::protocol::membership::admission::{Applicant, Life, Past, Replies, Reply, Verdict};
use crate::protocol::membership::lease::{LEASE_RECORD, Lease};
use crate::protocol::membership::{Fault, Identity, Persisted, Status};
use crate::store::Store;

/// Interval between admission checks, for both running and waiting nodes.
const LOOK_MS: u64 = 1_000;

impl World {
    fn life_of(&self, node: usize) -> Life {
        let sim = &self.nodes[node];
        Life {
            id: (node as u64) << 32 | sim.life,
            moved: sim.standing == Standing::Twin,
            began_us: sim.started_ms * 1_000,
        }
    }

    /// Returns the reply that the peer at `address` would give to an admission query.
    fn reply(&self, from: usize, at: &Address) -> Reply {
        let Some(&target) = self.by_address.get(at) else {
            return Reply::Nobody;
        };
        let sim = &self.nodes[target];
        let is_cut = self.network.is_broken(from, target) || self.network.is_broken(target, from);
        let Some(machine) = &sim.machine else {
            let is_silent = is_cut || sim.end.is_some_and(|end| end.silent);
            return if is_silent { Reply::Silent } else { Reply::Nobody };
        };
        if is_cut || sim.paused.is_some() {
            return Reply::Silent;
        }
        let mut said = machine.testify(&self.nodes[from].identity.name);
        said.life = Some(self.life_of(target));
        Reply::Says(Box::new(said))
    }

    fn consult(&self, node: usize, applicant: &Applicant<'_>) -> Verdict {
        let mut replies = Replies::new();
        let mut ask = applicant.first();
        loop {
            for address in ask {
                let reply = self.reply(node, &address);
                replies.insert(address, reply);
            }
            match applicant.judge(&replies) {
                Verdict::Ask(more) => ask = more,
                verdict => return verdict,
            }
        }
    }

    fn applicant<'a>(
        &self,
        node: usize,
        identity: &'a Identity,
        past: Option<&'a Past>,
        serves: bool,
    ) -> Applicant<'a> {
        Applicant {
            identity,
            life: self.life_of(node),
            past,
            is_apart: false,
            is_own: self.machine(node).is_some_and(Machine::has_strict_groups),
            reap_after_us: self.settings.upkeep.reap_after_ms.saturating_mul(1_000),
            now_us: self.now(node).wall_us,
            serves,
        }
    }

    fn memory(&self, node: usize) -> (Option<Persisted>, Option<Lease>) {
        let record = |name| {
            let store = &self.nodes[node].disk.store;
            store.meta(name).expect("memory does not fail")
        };
        let memory = record(MEMBERSHIP_RECORD)
            .map(|bytes| Machine::read_record(&bytes).expect("a store holds what was written"));
        let lease = record(LEASE_RECORD).and_then(|bytes| Lease::from_bytes(&bytes));
        (memory, lease)
    }

    /// Runs the admission check of a starting node. Returns the membership state to start with, or
    /// `None` if the node is rejected or must wait. A waiting node retries later.
    pub(super) fn admit(&mut self, node: usize) -> Option<Option<Persisted>> {
        if self.nodes[node].disk.full {
            // The server exits if it cannot persist its new incarnation, and is restarted.
            let life = self.nodes[node].life;
            self.plan(LOOK_MS, Event::Knock { node, life });
            return None;
        }
        let (mut memory, lease) = self.memory(node);
        let past = memory.as_ref().map(|memory| Past::of(memory, lease));
        let identity = self.nodes[node].identity.clone();
        let verdict = self.consult(node, &self.applicant(node, &identity, past.as_ref(), false));
        let name = self.name(node);
        match verdict {
            Verdict::Enter { behind } => {
                if let Some(memory) = memory.as_mut().filter(|_| behind) {
                    memory.lost_items();
                }
                // If a full disk explains the stale state, keep the strict data: Raft acknowledged
                // nothing while the disk was full.
                if behind && !self.nodes[node].disk.was_full {
                    self.set_strict_aside(node);
                }
                Some(memory)
            }
            Verdict::Renew { .. } => {
                self.tell(None, || format!("{name} sets its old items aside"));
                let incarnation = self.dice.next_u64();
                let old = std::mem::replace(&mut self.nodes[node].disk, Disk::new(incarnation));
                match old.was_full {
                    true => self.nodes[node].disk.take_strict(&old.store),
                    false => self.strict_set_aside += u64::from(!self.strict_places.is_empty()),
                }
                memory.iter_mut().for_each(Persisted::lost_items);
                Some(memory)
            }
            Verdict::Join { .. } => {
                self.tell(None, || format!("{name} gives up a cluster of its own"));
                self.wipe(node);
                Some(None)
            }
            Verdict::Wait(fault) => {
                self.tell(None, || format!("{name} waits: {fault}"));
                let life = self.nodes[node].life;
                self.plan(LOOK_MS, Event::Knock { node, life });
                None
            }
            Verdict::Refuse(fault) => {
                self.tell(None, || format!("{name} is refused: {fault}"));
                if matches!(fault, Fault::Removed) && self.nodes[node].standing == Standing::Leaving
                {
                    // The node had left the cluster but lost power before persisting that.
                    self.nodes[node].standing = Standing::Gone;
                }
                None
            }
            Verdict::Ask(_) => unreachable!("everyone was asked"),
        }
    }

    /// Persists a starting node's incarnation before any peer learns it, as the server does.
    /// Otherwise the next start would mistake the directory for an old copy.
    pub(super) fn note_start(&mut self, node: usize) {
        let Some(machine) = self.machine(node) else {
            return;
        };
        let (name, bytes) = (MEMBERSHIP_RECORD, machine.record().into());
        let store = &*self.nodes[node].disk.store;
        ask_now(store, StoreRequest::PutMeta { name, bytes }).expect("memory does not fail");
        self.on_recorded(node, name);
    }

    /// Tries again to start a node that was not admitted, unless it has started or been removed
    /// since.
    pub(super) fn knock(&mut self, node: usize, life: u64) {
        let sim = &self.nodes[node];
        let returns = !matches!(sim.standing, Standing::Condemned | Standing::Gone);
        if sim.life == life && sim.machine.is_none() && returns {
            self.start(node);
        }
    }

    /// Repeats the admission check of a running node, and stops or wipes the node if it fails.
    pub(super) fn look_again(&mut self, node: usize) {
        let since_ms = self.now_ms - self.nodes[node].started_ms;
        if !self.may_be_mistaken || !since_ms.is_multiple_of(LOOK_MS) {
            return;
        }
        let Some(machine) = &self.nodes[node].machine else {
            return;
        };
        let membership = machine.membership();
        let me = membership.me();
        let others = membership
            .members()
            .filter(|member| member.node != me.node && member.status != Status::Removed);
        let past = Past {
            node: me.node,
            cluster: membership.cluster(),
            status: me.status,
            address: None,
            born: me.born,
            incarnation: 0,
            others: others.map(|member| member.address.clone()).collect(),
            lease: None,
        };
        let identity = self.nodes[node].identity.clone();
        let applicant = self.applicant(node, &identity, Some(&past), true);
        match self.consult(node, &applicant) {
            Verdict::Refuse(_) => self.end(node, false),
            Verdict::Join { .. } => {
                self.end(node, false);
                self.wipe(node);
                self.start(node);
            }
            _ => {}
        }
    }

    /// Starts a clone of a node at a new address, with the same name and a copy of its disk.
    pub(super) fn start_twin(&mut self, of: usize) {
        let twin = self.add();
        let copy = self.nodes[of].disk.store.snapshot();
        self.nodes[twin].disk.store.restore(copy);
        self.nodes[twin].standing = Standing::Twin;
        let identity = self.nodes[of].identity.clone();
        self.nodes[twin].identity = Identity { address: address(twin), ..identity };
        self.trouble_all();
        self.start(twin);
    }

    /// Starts a stopped node under a wrong name and checks that its disk is unchanged.
    pub(super) fn start_misnamed(&mut self, node: usize) {
        let own = self.nodes[node].identity.clone();
        let before = self.nodes[node].disk.store.snapshot();
        self.nodes[node].identity =
            Identity { name: "typo".into(), node: NodeId::of("typo"), ..own.clone() };
        self.start(node);
        if self.is_up(node) {
            // The node was wrongly admitted. Run long enough for it to write to its store.
            self.run(LOOK_MS);
            self.end(node, false);
        }
        self.nodes[node].identity = own;
        if self.nodes[node].disk.store.snapshot() != before {
            self.violated(0, None, || {
                format!("a start of n{node} under another name changed its disk")
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{HECTIC_UPKEEP, RAW_TABLE, Settings};
    use super::*;
    use crate::protocol::context::Context;
    use crate::protocol::message::{Ask, ItemRequest, Response};

    const KEY: &[u8] = b"key";
    /// Longer than both `reap_after` and a heartbeat lease.
    const LONG_MS: u64 = 2 * HECTIC_UPKEEP.reap_after_ms;

    /// Returns a cluster in which only n0 has an acknowledged write. Its reads fail, so that it
    /// cannot replicate the write.
    fn cluster_with_unreplicated_write() -> World {
        let settings =
            Settings { upkeep: HECTIC_UPKEEP, mixes_releases: false, ..Settings::quiet(3) };
        let mut world = World::new(1, settings);
        assert!(world.run_until(60_000, World::is_settled));
        world.cut(0, 1);
        world.cut(0, 2);
        world.nodes[0].disk.failing_reads = 100;
        let id = world.ask(0, RAW_TABLE, KEY, |request| ItemRequest {
            ask: Ask::Put {
                client: Context::new(),
                value: "value".into(),
                content_type: "text/plain".into(),
                representation: false,
            },
            w: 1,
            ..request
        });
        world.run(LONG_MS);
        assert!(matches!(world.responses[&id], Response::Written { .. }));
        world.mend();
        world.run(LONG_MS);
        world
    }

    /// Restarts n0 on a healthy disk, and returns the number of replicas that end up with the write.
    fn replicas_after_restart(mut world: World) -> usize {
        world.crash(0);
        world.nodes[0].disk.full = false;
        world.nodes[0].disk.failing_reads = 0;
        world.heal();
        let converged = |world: &World| world.is_settled() && world.disagreement().is_none();
        assert!(world.run_until(60_000, converged));
        let has_write = |node: &usize| world.has_row(*node, RAW_TABLE, KEY);
        (0..3).filter(has_write).count()
    }

    #[test]
    fn start_on_a_full_disk_does_not_make_the_directory_look_like_an_old_copy() {
        let mut world = cluster_with_unreplicated_write();
        world.crash(0);
        world.nodes[0].disk.full = true;
        world.start(0);
        world.run(LONG_MS);
        assert_eq!(replicas_after_restart(world), 3);
    }

    /// Pins a limit that `docs/guarantees.md` documents.
    #[test]
    fn disk_that_was_full_for_longer_than_reap_after_is_set_aside_at_restart() {
        let mut world = cluster_with_unreplicated_write();
        world.nodes[0].disk.full = true;
        world.run(LONG_MS);
        assert_eq!(replicas_after_restart(world), 0);
    }
}
