//! Event handling of the simulated cluster: ticks, message delivery and disk writes.

use serde::{Deserialize, Serialize};

use super::*;

/// A message on the simulated network.
#[derive(Serialize, Deserialize)]
enum Message {
    Gossip(GossipMessage),
    /// A liveness probe from the failure detector.
    Probe,
    ProbeResponse,
}

impl TestCluster {
    pub(super) fn tick(&mut self, name: &str) {
        let now_ms = self.now_ms;
        let now_us = self.wall_us(name);
        let host = self.hosts.get_mut(name).expect("listed");
        let Some(node) = host.membership.as_mut().filter(|_| host.paused_until_ms <= now_ms) else {
            return;
        };
        let effects = node.tick(now_ms, now_us, &mut self.rng);
        // Send the failure detector's probes, as the protocol state machine would.
        let peers_to_probe = node.detector_mut().due_probes(now_ms).into_iter();
        let probes: Vec<(NodeId, Address)> = peers_to_probe
            .map(|to| (to, node.address(to).expect("only members are probed").clone()))
            .collect();
        self.execute_effects(name, effects);
        for (to, address) in probes {
            self.send(name, to, address, &Message::Probe);
        }
        self.simulate_transfers(name);
    }

    /// Simulates the data transfers and decommissioning that the protocol state machine performs
    /// after a layout change.
    pub(super) fn simulate_transfers(&mut self, name: &str) {
        let transfer_ms = self.transfer_duration_ms;
        let host = self.hosts.get_mut(name).expect("listed");
        let node = host.membership.as_mut().expect("the node is running");
        let mut effects = node.try_finish_leaving(!host.has_data_to_hand_off);
        let sync_target = node.version_to_sync().map(|version| {
            let layout = node.layout().expect("a layout to sync");
            assert_eq!(layout.version(), version);
            (version, layout.digest())
        });
        let incarnation = host.incarnation;
        if sync_target != host.transferring_layout {
            host.transferring_layout = sync_target;
            if let Some((version, digest)) = sync_target {
                if transfer_ms == 0 {
                    effects.extend(node.on_synced(version, digest));
                } else {
                    let name = name.to_owned();
                    let completion_event =
                        SimulationEvent::TransferCompleted { name, incarnation, version, digest };
                    self.schedule(transfer_ms, completion_event);
                }
            }
        }
        self.execute_effects(name, effects);
    }

    pub(super) fn wall_us(&self, name: &str) -> u64 {
        1_700_000_000_000_000 + self.now_ms * 1_000 + self.hosts[name].clock_skew_us
    }

    pub(super) fn schedule(&mut self, after_ms: u64, event: SimulationEvent) {
        self.event_queue.push(Reverse((self.now_ms + after_ms, self.next_event_id)));
        self.events.insert(self.next_event_id, event);
        self.next_event_id += 1;
    }

    pub(super) fn execute_effects(&mut self, name: &str, effects: Vec<MembershipEffect>) {
        for effect in effects {
            match effect {
                MembershipEffect::Send { to, address, message } => {
                    self.send(name, to, address, &Message::Gossip(message))
                }
                MembershipEffect::SendToAddress { address, message } => {
                    self.send(name, NodeId(0), address, &Message::Gossip(message));
                }
                MembershipEffect::Persist { revision } => {
                    let host = &self.hosts[name];
                    let node = host.membership.as_ref().expect("the node is running");
                    let (incarnation, bytes) = (host.incarnation, encode(&node.to_record()));
                    assert_eq!(node.revision(), revision);
                    self.schedule(
                        self.disk_latency_ms,
                        SimulationEvent::RecordPersisted {
                            name: name.into(),
                            incarnation,
                            revision,
                            bytes,
                        },
                    );
                }
                MembershipEffect::RenewIncarnation => self.host(name).incarnation_renewals += 1,
                MembershipEffect::Fault(fault) => self.reported_faults.push((name.into(), fault)),
                MembershipEffect::LayoutChanged
                | MembershipEffect::CatalogChanged
                | MembershipEffect::MembersChanged => {}
            }
        }
    }

    fn send(&mut self, name: &str, to: NodeId, address: Address, message: &Message) {
        let bytes = encode(message);
        self.sent_messages_and_bytes = (
            self.sent_messages_and_bytes.0 + 1,
            self.sent_messages_and_bytes.1 + bytes.len() as u64,
        );
        let recipient_name = self.node_listening_at(&address);
        let crosses_partition = |isolated_nodes: &[String]| {
            let is_isolated = |name: &str| isolated_nodes.iter().any(|member| member == name);
            recipient_name.as_deref().is_some_and(|other| is_isolated(name) != is_isolated(other))
        };
        if !self.isolated_nodes.is_empty() && crosses_partition(&self.isolated_nodes) {
            return;
        }
        let delay_ms = 1 + (self.rng)() % self.faults.max_delay_ms;
        if recipient_name.is_none() {
            let incarnation = self.hosts[name].incarnation;
            let failure =
                SimulationEvent::ConnectionRefused { name: name.into(), incarnation, to, bytes };
            self.schedule(delay_ms, failure);
            return;
        }
        let from = self.hosts[name].identity.node;
        let copy_count = 1 + usize::from((self.rng)() % 100 < self.faults.duplicate_percent);
        for _ in 0..copy_count {
            if (self.rng)() % 100 >= self.faults.loss_percent {
                let delay_ms = 1 + (self.rng)() % self.faults.max_delay_ms;
                let arrival = SimulationEvent::MessageArrived {
                    from,
                    from_name: name.into(),
                    address: address.clone(),
                    bytes: bytes.clone(),
                };
                self.schedule(delay_ms, arrival);
            }
        }
    }

    pub(super) fn node_listening_at(&self, address: &Address) -> Option<String> {
        let is_listening =
            |host: &SimulatedHost| host.membership.is_some() && host.identity.address == *address;
        self.hosts.iter().find(|(_, host)| is_listening(host)).map(|(name, _)| name.clone())
    }

    pub(super) fn handle_event(&mut self, event: SimulationEvent) {
        let now_ms = self.now_ms;
        match event {
            SimulationEvent::MessageArrived { from, from_name, address, bytes } => {
                let Some(name) = self.node_listening_at(&address) else {
                    return;
                };
                let paused_until_ms = self.hosts[&name].paused_until_ms;
                if paused_until_ms > now_ms {
                    let deferred_event =
                        SimulationEvent::MessageArrived { from, from_name, address, bytes };
                    self.schedule(paused_until_ms - now_ms + 1, deferred_event);
                    return;
                }
                let message = postcard::from_bytes(&bytes).expect("the message decodes");
                let now_us = self.wall_us(&name);
                let node = self.host(&name).membership.as_mut().expect("the node is running");
                match message {
                    Message::Gossip(message) => {
                        let effects = node.on_message(from, message, now_ms, now_us);
                        self.execute_effects(&name, effects);
                    }
                    Message::Probe => {
                        node.on_message_from(from, now_ms);
                        if let Some(reply_address) = node.address(from).cloned() {
                            self.send(&name, from, reply_address, &Message::ProbeResponse);
                        }
                    }
                    Message::ProbeResponse => node.on_message_from(from, now_ms),
                }
            }
            SimulationEvent::ConnectionRefused { name, incarnation, to, bytes } => {
                let host = self.host(&name);
                if let Some(node) =
                    host.membership.as_mut().filter(|_| host.incarnation == incarnation)
                {
                    let round = match postcard::from_bytes(&bytes) {
                        Ok(Message::Gossip(GossipMessage::Digest(digest))) => Some(digest.round),
                        decoded => decoded.map(|_| None).expect("the message decodes"),
                    };
                    node.on_undelivered(to, round, now_ms);
                }
            }
            SimulationEvent::RecordPersisted { name, incarnation, revision, bytes } => {
                let host = self.host(&name);
                if host.incarnation != incarnation || host.membership.is_none() {
                    return;
                }
                host.persisted_record = Some(bytes);
                let node = host.membership.as_mut().expect("the node is running");
                let effects = node.on_persisted(revision, now_ms);
                self.execute_effects(&name, effects);
            }
            SimulationEvent::TransferCompleted { name, incarnation, version, digest } => {
                let host = self.host(&name);
                if let Some(node) =
                    host.membership.as_mut().filter(|_| host.incarnation == incarnation)
                {
                    let effects = node.on_synced(version, digest);
                    self.execute_effects(&name, effects);
                }
            }
        }
    }
}
