//! Runs a strict table in the full-node simulation, so that its Raft groups are tested together
//! with gossip, admission and all faults.
//!
//! This module performs the server's duties for the Raft groups and inspects their status as an
//! operator would. The `clients` module runs the workload and checks the responses.

mod clients;

use std::collections::BTreeMap;

pub use self::clients::StrictClients;
use super::disk::ask_now;
use super::{Event, World};
use crate::protocol::catalog::{Consistency, TableDefinition};
use crate::protocol::effect::{Input, RequestId, StoreReply, StoreRequest};
use crate::protocol::groups::{StrictItem, StrictLook};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::strict::request::Response;
use crate::protocol::strict::storage::{Saved, StrictReply, StrictRequest};
use crate::protocol::time::STANDSTILL_MS;
use crate::store::Store;
use crate::store::memory::MemoryStore;

/// Name of the simulated strict table.
const TABLE: &str = "strict";
/// Number of items that clients read and write individually.
const REGISTERS: usize = 6;
/// Number of items that are modified only in transactions.
const ACCOUNTS: usize = 4;

/// Timeout of a Raft group status query, and the interval between queries.
const LOOK_MS: u64 = 2_000;
/// Time allowed for a healed cluster to fully replicate every Raft group.
const WHOLE_WITHIN_MS: u64 = 240_000;

/// Partition and key of an item in the strict table.
type Place = (Partition, ItemKey);

impl World {
    /// Creates the strict table and runs until it is fully replicated.
    fn make_strict_table(&mut self) -> Result<(), String> {
        let definition =
            TableDefinition { consistency: Consistency::Strict, ..TableDefinition::default() };
        let now = self.now(0);
        let machine = self.nodes[0].machine.as_mut().ok_or("n0 is down")?;
        let (_, effects) = machine.change_catalog(now, |it| it.set_table(TABLE, definition));
        self.carry_out(0, effects);
        let places = (0..REGISTERS + ACCOUNTS).map(|it| self.place(TABLE, &[it as u8]));
        self.strict_places = places.collect::<Option<_>>().ok_or("n0 has no ring")?;
        self.make_strict_whole(false)
    }

    /// Sends a strict request to a node, or returns `None` if it is down. The node need not have
    /// the table in its catalog, as with the internal table of table names.
    fn ask_strict(&mut self, node: usize, item: StrictItem) -> Option<RequestId> {
        self.machine(node)?;
        self.next_request += 1;
        let (request, item) = (RequestId(self.next_request), Box::new(item));
        if let Some(tracer) = &mut self.tracer {
            tracer.on_request(request, &item.key);
        }
        let text = || format!("n{node} is asked ({}) for {:?}", request.0, item.ask);
        self.tell(Some(&item.key), text);
        let (life, asked_ms) = (self.nodes[node].life, self.now_ms);
        self.happen(Event::AskedStrict {
            node,
            life,
            asked_ms,
            input: Box::new(Input::Strict { request, item }),
        });
        Some(request)
    }

    /// Delivers a strict request to a node, marking it as expired if a long pause delayed it.
    pub(super) fn on_asked_strict(&mut self, node: usize, mut input: Input, asked_ms: u64) {
        if self.now_ms >= asked_ms + STANDSTILL_MS {
            input.expire();
        }
        self.step(node, input);
    }

    /// Records a node's response to a strict request.
    pub(super) fn tell_strict(&mut self, node: usize, request: RequestId, response: Response) {
        self.note(&request.0.to_be_bytes());
        if let Some(item) = self.tracer.as_ref().and_then(|it| it.item_of_request(request)) {
            let text = || format!("n{node} answers ({}): {response:?}", request.0);
            self.tell(Some(&item), text);
        }
        let twice = self.strict_responses.insert(request, response).is_some();
        assert!(!twice, "a request was answered twice");
    }

    /// Restarts a node with an empty strict store if it has detected that the store was rolled
    /// back.
    pub(super) fn renew_outdated(&mut self, node: usize) {
        if self.machine(node).is_some_and(|it| it.is_strict_outdated()) {
            self.end(node, false);
            self.set_strict_aside(node);
            self.start(node);
        }
    }

    /// Gives a stopped node an empty strict store with a new store id, so that it rejoins its Raft
    /// groups as a new member.
    pub(super) fn set_strict_aside(&mut self, node: usize) {
        if self.strict_places.is_empty() {
            return;
        }
        let (life, name) = (self.dice.next_u64(), self.name(node));
        self.tell(None, || format!("{name} sets its strict items aside"));
        self.nodes[node].disk.take_strict(&MemoryStore::new(life));
        self.strict_set_aside += 1;
    }

    /// Corrupts the strict item that `choice` selects on one node, unless one of its replicas is
    /// already corrupt.
    pub(super) fn damage_strict(&mut self, node: usize, choice: u64) {
        let place = choice as usize % self.strict_places.len().max(1);
        let Some(place) = self.strict_places.get(place) else {
            return;
        };
        let is_damaged = |node| self.read_strict(node, place).is_none();
        let holds = |node: &usize| self.applied(*node, place.0).is_some();
        if !self.members().into_iter().filter(holds).any(is_damaged) {
            self.nodes[node].disk.store.damage_strict(place.0, &place.1);
        }
    }

    /// Reads a strict item directly from a node's store. Returns `None` if it is unreadable.
    fn read_strict(&self, node: usize, (group, key): &Place) -> Option<StrictReply> {
        let read = StrictRequest::Read { group: *group, key: key.clone(), name: None };
        match ask_now(&*self.nodes[node].disk.store, StoreRequest::Strict(read)) {
            Ok(StoreReply::Strict(reply)) => Some(reply),
            _ => None,
        }
    }

    /// Returns a node's persisted Raft state for a group, or `None` if it has none.
    fn saved(&self, node: usize, group: Partition) -> Option<Saved> {
        let kept = self.nodes[node].disk.store.strict();
        let groups = kept.expect("memory is readable").groups;
        groups.into_iter().find(|saved| saved.group == group)
    }

    /// Returns a node's applied index for a Raft group, or `None` if it is not a full replica.
    fn applied(&self, node: usize, group: Partition) -> Option<u64> {
        let saved = self.saved(node, group)?;
        saved.lack.is_none().then_some(saved.applied.0)
    }

    /// Describes each member's Raft state for a group, for failure messages.
    fn describe_group(&self, group: Partition) -> String {
        let describe = |node| {
            let it = self.saved(node, group)?;
            let (id, more) = (self.node_id(node), it.tail.len());
            Some(format!(
                "; n{node} ({id}) in term {} has applied {:?}, has {more} more, lacks {:?}, knows {:?}",
                it.vote.term, it.applied, it.lack, it.members
            ))
        };
        self.members().into_iter().filter_map(describe).collect()
    }

    /// Returns the strict table warning that `kinfold cluster status` would show on this node, if
    /// any.
    fn strict_complaint(&mut self, node: usize) -> Option<String> {
        let now = self.now(node);
        let Some(machine) = &mut self.nodes[node].machine else {
            return Some(format!("n{node} is down"));
        };
        let (look, effects) = machine.look_at_strict(now);
        self.carry_out(node, effects);
        let StrictLook::Asked(look) = look else {
            return Some(format!("n{node} says {look:?}"));
        };
        let seen = |world: &World| Some(world.machine(node)?.strict_seen(look)?.to_vec());
        self.run_until(LOOK_MS, |world| seen(world).is_some());
        let Some(seen) = seen(self) else {
            return Some(format!("the look of n{node} does not end"));
        };
        let poor = seen.first()?;
        let copies = self.describe_group(poor.partition);
        Some(format!("n{node} sees {poor:?}{copies}"))
    }

    /// Runs until no member reports an under-replicated Raft group. A timeout is tolerated if
    /// `raft_state_lost` is set and replicas disagree about a group's membership.
    pub(super) fn make_strict_whole(&mut self, may_forget: bool) -> Result<(), String> {
        let until_ms = self.now_ms + WHOLE_WITHIN_MS;
        while !self.strict_places.is_empty() {
            let mut members = self.members().into_iter();
            match members.find_map(|node| self.strict_complaint(node)) {
                None => break,
                Some(_) if self.now_ms < until_ms => self.run(LOOK_MS),
                Some(_) if may_forget && self.have_other_members() => break,
                Some(why) => return Err(format!("the strict table lacks copies: {why}")),
            }
        }
        Ok(())
    }

    /// Returns true if two replicas of a Raft group have different memberships at the same applied
    /// index.
    fn have_other_members(&self) -> bool {
        let mut known = BTreeMap::new();
        self.members().into_iter().any(|node| {
            let kept = self.nodes[node].disk.store.strict();
            let groups = kept.expect("memory is readable").groups.into_iter();
            groups.filter(|it| it.lack.is_none()).any(|it| {
                let first = known.entry((it.group, it.applied.0));
                *first.or_insert_with(|| it.members.clone()) != it.members
            })
        })
    }

    /// Checks that replicas at the same applied index have identical items, and that no background
    /// audit found a mismatch.
    fn compare_strict_copies(&self) -> Result<(), String> {
        for node in self.members() {
            let differing = self.machine(node).map(|it| it.counters());
            if differing.is_some_and(|it| it.strict_rows_differing > 0) {
                return Err(format!("the audit of n{node} found copies that differ"));
            }
        }
        for place in &self.strict_places {
            let mut first = BTreeMap::new();
            for node in self.members() {
                let copy = self.applied(node, place.0);
                let Some((index, item)) = copy.zip(self.read_strict(node, place)) else {
                    continue;
                };
                let (other, theirs) = first.entry(index).or_insert((node, item.clone()));
                if *theirs != item {
                    return Err(format!(
                        "at entry {index}, n{other} has {theirs:?} and n{node} has {item:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::explore::play;
    use super::super::plan::{SimulationPlan, Tempo};
    use super::super::settings::Settings;
    use super::*;
    use crate::protocol::strict::request::Ask;

    /// In this run, one node is wiped while another is replaced by a witness, which then becomes
    /// leader.
    #[test]
    #[ignore = "full tier"]
    fn a_log_replica_hands_over_if_its_first_commit_needs_a_member_that_is_far_behind() {
        let plan = SimulationPlan::of_seed(10_066, Tempo::Calm).with_strict();
        let faults = "loss,one-way,kill,power-loss,disk-full,read-errors,clock-step,wipe,join,\
                      torn-writes,wrong-name,wrong-secret";
        let plan = plan.with_faults(faults.parse().expect("names of faults"));
        assert_eq!(play(10_066, plan).violation.map(|it| it.to_string()), None);
    }

    #[test]
    fn groups_that_rest_replace_a_leader_that_was_removed_before_they_missed_it() {
        for step in 1..5 {
            // Use one partition. Otherwise the followers would detect the failure through another
            // Raft group.
            let settings =
                Settings { nodes: 5, partitions: 1, mixes_releases: false, ..Settings::default() };
            let mut world = World::new(1, settings);
            assert!(world.run_until(60_000, World::is_settled));
            world.make_strict_table().expect("a table");
            let (partition, key) = world.strict_places[0].clone();
            let read =
                StrictItem { partition, key, ask: Ask::Get, attempt: None, timeout_ms: 5_000 };
            // A Raft group elects a leader only on its first request.
            world.ask_strict(0, read);
            world.run(5_000);
            let first = world.preference(TABLE, &[0])[0];
            let leader = (0..5).find(|node| world.node_id(*node) == first);
            let leader = leader.expect("the first owner leads");
            let remover = (leader + step) % 5;
            // Only one node sees "connection refused". It removes the leader and gossips the
            // removal to the others.
            let others = (0..5).filter(|node| *node != remover);
            others.for_each(|node| world.cut(node, leader));
            world.end(leader, true);
            world.nodes[leader].end.as_mut().expect("it ended").silent = false;
            world.condemn(leader);
            assert!(world.run_until(60_000, World::is_settled));
            assert_eq!(world.make_strict_whole(false), Ok(()), "n{remover}");
        }
    }
}
