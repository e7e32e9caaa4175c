//! A simulated network and disks in virtual time, for membership tests. Every message is encoded
//! and decoded. Connections to a stopped node are refused, as by a real kernel.

mod events;

use std::collections::BTreeMap;

use kinfold_causality::event_queue::EventQueue;
use kinfold_causality::random::Rng;
use kinfold_causality::time::Now;

use crate::membership::*;

/// Tick interval of a simulated node, the same as in the server.
const TICK_MS: u64 = 10;
/// Disk write latency, unless a test overrides it.
const DEFAULT_DISK_LATENCY_MS: u64 = 7;

/// Message loss, duplication and delay in the simulated network.
#[derive(Clone, Copy)]
pub struct NetworkFaults {
    pub loss_percent: u64,
    pub duplicate_percent: u64,
    /// Each message is delayed by a random time from 1 ms to this value.
    pub max_delay_ms: u64,
}

impl Default for NetworkFaults {
    fn default() -> Self {
        NetworkFaults { loss_percent: 0, duplicate_percent: 0, max_delay_ms: 3 }
    }
}

fn identity(name: &str, seeds: &[&str]) -> NodeIdentity {
    NodeIdentity {
        name: name.into(),
        node: NodeId::from_name(name),
        address: format!("{name}:1").into(),
        weight_milli: 1_000,
        zone: "z".into(),
        wire_version: crate::format::NEWEST,
        seeds: seeds
            .iter()
            .map(
                |seed| {
                    if seed.contains(':') { (*seed).into() } else { format!("{seed}:1").into() }
                },
            )
            .collect(),
        partitions: 32,
        replicas: 3,
    }
}

/// Creates a node without seeds or a network, for tests of its local state.
pub fn standalone_membership(name: &str) -> Membership {
    Membership::new(identity(name, &[]), GossipTiming::default(), None, 1)
}

/// Creates a node that has one seed and no cluster. `round_seed` determines its gossip round
/// numbers.
pub fn joining_membership(name: &str, round_seed: u64) -> Membership {
    let identity = identity(name, &["elsewhere"]);
    Membership::new(identity, GossipTiming::default(), None, round_seed << 32)
}

enum SimulationEvent {
    MessageArrived { from: NodeId, address: Address, bytes: Vec<u8> },
    Local { name: String, incarnation: u64, event: LocalEvent },
}

/// The result of a node's own I/O. It is dropped if the node has stopped in the meantime.
enum LocalEvent {
    ConnectionRefused { to: NodeId, round: Option<u64> },
    RecordPersisted { revision: u64, bytes: Vec<u8> },
    TransferCompleted { version: u64, digest: u128 },
}

struct SimulatedHost {
    identity: NodeIdentity,
    membership: Option<Membership>,
    incarnation: u64,
    persisted_record: Option<Vec<u8>>,
    clock_skew_us: u64,
    paused_until_ms: u64,
    incarnation_renewals: u32,
    /// Version and digest of the layout whose data is being transferred.
    transferring_layout: Option<(u64, u128)>,
    /// Whether the node has data that it must hand off before leaving.
    has_data_to_hand_off: bool,
}

pub struct TestCluster {
    now_ms: u64,
    faults: NetworkFaults,
    disk_latency_ms: u64,
    transfer_duration_ms: u64,
    rng: Rng,
    hosts: BTreeMap<String, SimulatedHost>,
    events: EventQueue<SimulationEvent>,
    isolated_nodes: Vec<String>,
    reported_faults: Vec<(String, MembershipFault)>,
    sent_messages_and_bytes: (u64, u64),
}

impl TestCluster {
    pub fn new(seed: u64, faults: NetworkFaults) -> Self {
        TestCluster {
            now_ms: 0,
            faults,
            disk_latency_ms: DEFAULT_DISK_LATENCY_MS,
            transfer_duration_ms: 0,
            rng: Rng(seed),
            hosts: BTreeMap::new(),
            events: EventQueue::default(),
            isolated_nodes: Vec::new(),
            reported_faults: Vec::new(),
            sent_messages_and_bytes: (0, 0),
        }
    }

    pub fn add_node(&mut self, name: &str, seeds: &[&str]) {
        let host = SimulatedHost {
            identity: identity(name, seeds),
            membership: None,
            incarnation: 0,
            persisted_record: None,
            clock_skew_us: 0,
            paused_until_ms: 0,
            incarnation_renewals: 0,
            transferring_layout: None,
            has_data_to_hand_off: false,
        };
        self.hosts.insert(name.to_string(), host);
    }

    pub fn add_nodes(&mut self, names: &[&str], seeds: &[&str]) {
        names.iter().for_each(|name| self.add_node(name, seeds));
    }

    fn host(&mut self, name: &str) -> &mut SimulatedHost {
        self.hosts.get_mut(name).expect("the test added it")
    }

    pub fn reconfigure(&mut self, name: &str, address: &str, seeds: &[&str]) {
        let mut new_identity = identity(name, seeds);
        new_identity.address = address.into();
        self.host(name).identity = new_identity;
    }

    pub fn set_node_id(&mut self, name: &str, node: NodeId) {
        self.host(name).identity.node = node;
    }

    pub fn rename(&mut self, name: &str, new_name: &str) {
        let identity = &mut self.host(name).identity;
        (identity.name, identity.node) = (new_name.into(), NodeId::from_name(new_name));
    }

    /// Sets how long the data transfer for a new layout takes.
    pub fn set_transfer_duration(&mut self, transfer_ms: u64) {
        self.transfer_duration_ms = transfer_ms;
    }

    /// Sets whether a leaving node still has data to hand off.
    pub fn set_has_data_to_hand_off(&mut self, name: &str, has_data_to_hand_off: bool) {
        self.host(name).has_data_to_hand_off = has_data_to_hand_off;
    }

    pub fn leave(&mut self, name: &str) -> Result<(), LeaveError> {
        let node = self.host(name).membership.as_mut().expect("the node is running");
        let (result, effects) = node.leave();
        self.execute_effects(name, effects);
        result
    }

    pub fn remove(&mut self, via_node: &str, name: &str) -> Result<(), RemoveError> {
        let node = self.host(via_node).membership.as_mut().expect("the node is running");
        let (result, effects) = node.remove(NodeId::from_name(name));
        self.execute_effects(via_node, effects);
        result
    }

    /// Returns the names of the running nodes.
    pub fn running_nodes(&self) -> Vec<String> {
        let running_hosts = self.hosts.iter().filter(|(_, host)| host.membership.is_some());
        running_hosts.map(|(name, _)| name.clone()).collect()
    }

    pub fn set_weight(&mut self, name: &str, weight_milli: u32) {
        self.host(name).identity.weight_milli = weight_milli;
    }

    /// Sets the release, by its format version, that a node runs from its next start.
    pub fn set_release(&mut self, name: &str, wire_version: u32) {
        self.host(name).identity.wire_version = wire_version;
    }

    pub fn set_clock_skew_us(&mut self, name: &str, skew_us: u64) {
        self.host(name).clock_skew_us = skew_us;
    }

    pub fn start(&mut self, name: &str) {
        self.start_with(name, BootstrapOptions::default());
    }

    pub fn start_with(&mut self, name: &str, options: BootstrapOptions) {
        let round_seed = self.rng.next_u64();
        let host = self.host(name);
        assert!(host.membership.is_none());
        let record = host.persisted_record.as_ref().map(|bytes| {
            postcard::from_bytes::<MembershipRecord>(bytes).expect("a disk holds what was stored")
        });
        let mut membership =
            Membership::new(host.identity.clone(), GossipTiming::default(), record, round_seed);
        membership.set_bootstrap_options(options);
        // Persist the membership record before the first tick, as `Membership::new` requires. Skip
        // the write after a fatal fault, since the disk may belong to another node.
        if membership.fatal_fault.is_none() {
            host.persisted_record = Some(encode(&membership.to_record()));
        }
        host.membership = Some(membership);
        host.incarnation += 1;
        host.paused_until_ms = 0;
        host.transferring_layout = None;
    }

    pub fn stop(&mut self, name: &str) {
        assert!(self.host(name).membership.take().is_some());
    }

    pub fn is_running(&self, name: &str) -> bool {
        self.hosts[name].membership.is_some()
    }

    pub fn wipe_disk(&mut self, name: &str) {
        let host = self.host(name);
        (host.persisted_record, host.incarnation) = (None, host.incarnation + 1);
    }

    pub fn disk(&self, name: &str) -> Vec<u8> {
        self.hosts[name].persisted_record.clone().expect("it was started")
    }

    pub fn restore_disk(&mut self, name: &str, disk: Vec<u8>) {
        self.host(name).persisted_record = Some(disk);
    }

    /// Pauses a node: it neither ticks nor receives, and its messages are buffered.
    pub fn pause(&mut self, name: &str, duration_ms: u64) {
        let until_ms = self.now_ms + duration_ms;
        self.host(name).paused_until_ms = until_ms;
    }

    /// Partitions the given nodes from the rest. Messages across the partition are dropped.
    pub fn partition_network(&mut self, isolated_nodes: &[&str]) {
        self.isolated_nodes = isolated_nodes.iter().map(ToString::to_string).collect();
    }

    pub fn heal(&mut self) {
        self.isolated_nodes.clear();
    }

    pub fn set_disk_latency(&mut self, disk_latency_ms: u64) {
        self.disk_latency_ms = disk_latency_ms;
    }

    /// Sets the network's loss, duplication and delay.
    pub fn set_faults(&mut self, faults: NetworkFaults) {
        self.faults = faults;
    }

    /// Restores a reliable network with the default delay.
    pub fn clear_faults(&mut self) {
        self.faults = NetworkFaults::default();
    }

    pub fn node(&self, name: &str) -> &Membership {
        self.hosts[name].membership.as_ref().expect("the node is running")
    }

    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns a node's clocks, including its skew.
    pub fn now(&self, name: &str) -> Now {
        Now { wall_us: self.wall_us(name), monotonic_ms: self.now_ms }
    }

    /// Returns how far the clock of `other` is ahead, as estimated by node `name`.
    pub fn clock_offset_us(&self, name: &str, other: &str) -> Option<i64> {
        let now = self.now(name);
        self.node(name).clock_offset_us(NodeId::from_name(other), now)
    }

    pub fn incarnation_renewals(&self, name: &str) -> u32 {
        self.hosts[name].incarnation_renewals
    }

    pub fn reported_faults(&self) -> &[(String, MembershipFault)] {
        &self.reported_faults
    }

    /// Returns the total number of messages and bytes sent.
    pub fn traffic(&self) -> (u64, u64) {
        self.sent_messages_and_bytes
    }

    pub fn change_catalog(&mut self, name: &str, change: impl FnOnce(&mut Catalog)) {
        let node = self.host(name).membership.as_mut().expect("the node is running");
        let ((), effects) = node.change_catalog(change);
        self.execute_effects(name, effects);
    }

    /// Returns whether the nodes agree on the cluster id, layout, catalog and member states, and
    /// whether the layout includes every node with nonzero weight.
    pub fn has_converged(&self, names: &[&str]) -> bool {
        let first_node = self.node(names[0]);
        let cluster_state_of = |node: &Membership| {
            let layout = node.layout()?;
            Some((node.cluster()?, layout.version(), layout.digest(), node.catalog().root_digest()))
        };
        names.iter().all(|name| {
            let node = self.node(name);
            let is_in_layout = node.layout().is_some_and(|layout| {
                node.local_member().weight_milli == 0
                    || layout.nodes().contains(&node.local_member().node)
            });
            is_in_layout
                && cluster_state_of(node).is_some()
                && cluster_state_of(node) == cluster_state_of(first_node)
                && names.iter().all(|other| {
                    let other = self.node(other).local_member();
                    node.member(other.node).is_some_and(|member| {
                        member.status == MemberStatus::Up && member.incarnation == other.incarnation
                    })
                })
        })
    }

    /// Runs until the nodes converge and returns that time, or `None` if `until_ms` passes first.
    pub fn run_until_converged(&mut self, names: &[&str], until_ms: u64) -> Option<u64> {
        while self.now_ms < until_ms {
            self.run_until(self.now_ms + TICK_MS);
            if self.has_converged(names) {
                return Some(self.now_ms);
            }
        }
        None
    }

    pub fn describe(&self) -> String {
        let mut text = format!("at {} ms\n", self.now_ms);
        for (name, host) in &self.hosts {
            let Some(node) = &host.membership else {
                text += &format!("{name}: not running\n");
                continue;
            };
            let members: Vec<String> = node
                .members()
                .map(|member| {
                    format!(
                        "{} {:?} {}.{}",
                        member.name, member.status, member.incarnation, member.heartbeat
                    )
                })
                .collect();
            text += &format!(
                "{name}: {:?}, {:?}, {members:?}, {:?}\n",
                node.cluster(),
                node.layout(),
                node.is_ready(self.now_ms)
            );
        }
        text
    }

    pub fn run_for(&mut self, duration_ms: u64) {
        self.run_until(self.now_ms + duration_ms);
    }

    pub fn run_until(&mut self, until_ms: u64) {
        while self.now_ms < until_ms {
            self.now_ms += 1;
            while let Some((_, event)) = self.events.pop_due(self.now_ms) {
                self.handle_event(event);
            }
            if self.now_ms.is_multiple_of(TICK_MS) {
                let names: Vec<String> = self.hosts.keys().cloned().collect();
                names.iter().for_each(|name| self.tick(name));
            }
        }
    }
}

fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("values encode into memory")
}
