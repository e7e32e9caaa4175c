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
        let effects = node.tick(now_ms, now_us, &mut || self.rng.next_u64());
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
        if sync_target != host.transferring_layout {
            host.transferring_layout = sync_target;
            if let Some((version, digest)) = sync_target {
                if transfer_ms == 0 {
                    effects.extend(node.on_synced(version, digest));
                } else {
                    let event = LocalEvent::TransferCompleted { version, digest };
                    self.schedule(transfer_ms, name, event);
                }
            }
        }
        self.execute_effects(name, effects);
    }

    pub(super) fn wall_us(&self, name: &str) -> u64 {
        1_700_000_000_000_000 + self.now_ms * 1_000 + self.hosts[name].clock_skew_us
    }

    fn schedule(&mut self, delay_ms: u64, name: &str, event: LocalEvent) {
        let incarnation = self.hosts[name].incarnation;
        let event = SimulationEvent::Local { name: name.into(), incarnation, event };
        self.events.push(self.now_ms + delay_ms, event);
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
                    assert_eq!(self.node(name).revision(), revision);
                    let bytes = encode(&self.node(name).to_record());
                    let event = LocalEvent::RecordPersisted { revision, bytes };
                    self.schedule(self.disk_latency_ms, name, event);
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
        self.sent_messages_and_bytes.0 += 1;
        self.sent_messages_and_bytes.1 += bytes.len() as u64;
        let recipient_name = self.node_listening_at(&address);
        let is_isolated = |name: &str| self.isolated_nodes.iter().any(|member| member == name);
        if recipient_name.as_deref().is_some_and(|other| is_isolated(name) != is_isolated(other)) {
            return;
        }
        let delay_ms = self.rng.between(1, self.faults.max_delay_ms);
        if recipient_name.is_none() {
            let round = match message {
                Message::Gossip(GossipMessage::Digest(digest)) => Some(digest.round),
                _ => None,
            };
            return self.schedule(delay_ms, name, LocalEvent::ConnectionRefused { to, round });
        }
        let from = self.hosts[name].identity.node;
        let copy_count = 1 + usize::from(self.rng.below(100) < self.faults.duplicate_percent);
        for _ in 0..copy_count {
            if self.rng.below(100) >= self.faults.loss_percent {
                let delay_ms = self.rng.between(1, self.faults.max_delay_ms);
                let arrival = SimulationEvent::MessageArrived {
                    from,
                    address: address.clone(),
                    bytes: bytes.clone(),
                };
                self.events.push(self.now_ms + delay_ms, arrival);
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
            SimulationEvent::MessageArrived { from, address, bytes } => {
                let Some(name) = self.node_listening_at(&address) else {
                    return;
                };
                let paused_until_ms = self.hosts[&name].paused_until_ms;
                if paused_until_ms > now_ms {
                    let deferred_event = SimulationEvent::MessageArrived { from, address, bytes };
                    self.events.push(paused_until_ms + 1, deferred_event);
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
            SimulationEvent::Local { name, incarnation, event } => {
                let host = self.host(&name);
                let is_current = host.incarnation == incarnation;
                let Some(node) = host.membership.as_mut().filter(|_| is_current) else { return };
                let effects = match event {
                    LocalEvent::ConnectionRefused { to, round } => {
                        return node.on_undelivered(to, round, now_ms);
                    }
                    LocalEvent::RecordPersisted { revision, bytes } => {
                        host.persisted_record = Some(bytes);
                        node.on_persisted(revision, now_ms)
                    }
                    LocalEvent::TransferCompleted { version, digest } => {
                        node.on_synced(version, digest)
                    }
                };
                self.execute_effects(&name, effects);
            }
        }
    }
}
