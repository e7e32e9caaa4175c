//! The manual's procedures, and the incidents from which a cluster must recover by itself.

use kinfold_cluster::catalog::CatalogChange;
use kinfold_cluster::membership::NotReadyReason;
use kinfold_protocol::effect::RequestId;

use super::{EVENTUAL_TABLES, Operator, Outcome};
use crate::members::NodeRole;
use crate::random::Choose;

/// The cluster is not scaled in below this size.
const MIN_MEMBERS: usize = 3;
/// Time after a clock correction within which writes must succeed again.
const CLOCK_RECOVERY_MS: u64 = 60_000;
/// Age of a restored disk snapshot, in gossip rounds. Peers cannot detect a much younger one.
const SNAPSHOT_AGE_ROUNDS: u64 = 15;

/// A task of the operator, in this simulator and in that of whole nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Procedure {
    RollingRestart,
    ReplaceEachDisk,
    ReplaceEachMachine,
    ScaleOut,
    ScaleIn,
    ChangeN,
    /// Restarts a node from an earlier snapshot of its disk.
    RestoreSnapshot,
    /// Starts all nodes after a power loss, along with a new one. One disk has been lost.
    ColdStart,
    /// Kills and restarts the nodes whose disks have stopped completing writes.
    RestartAfterDiskStall,
    /// Corrects the clocks after a faulty time server has set them all.
    CorrectClocks,
}

impl Procedure {
    /// All procedures.
    pub const ALL: [Procedure; 10] = [
        Procedure::RollingRestart,
        Procedure::ReplaceEachDisk,
        Procedure::ReplaceEachMachine,
        Procedure::ScaleOut,
        Procedure::ScaleIn,
        Procedure::ChangeN,
        Procedure::RestoreSnapshot,
        Procedure::ColdStart,
        Procedure::RestartAfterDiskStall,
        Procedure::CorrectClocks,
    ];

    fn loses_a_disk(self) -> bool {
        use Procedure::*;
        matches!(self, ReplaceEachDisk | ReplaceEachMachine | RestoreSnapshot | ColdStart)
    }
}

impl Operator {
    /// Executes a procedure.
    pub(super) fn follow(&mut self, procedure: Procedure) -> Outcome {
        for table in 0..EVENTUAL_TABLES.len() {
            if procedure.loses_a_disk() && self.tables[table].1.n == 1 {
                let n = self.rng.choose(&[2, 3]);
                self.change_n(table, n)?;
            }
        }
        let nodes = self.rng.shuffled(self.sim.members());
        let mut for_each_node = |action: fn(&mut Self, usize) -> Outcome| {
            nodes.iter().try_for_each(|&node| action(self, node))
        };
        match procedure {
            Procedure::RollingRestart => for_each_node(Self::restart),
            Procedure::ReplaceEachDisk => for_each_node(Self::replace_disk),
            Procedure::ReplaceEachMachine => for_each_node(Self::replace_machine),
            Procedure::ScaleOut => self.add_node(),
            Procedure::ScaleIn => self.decommission(nodes[0]),
            Procedure::ChangeN => (0..EVENTUAL_TABLES.len()).try_for_each(|table| {
                let n = self.rng.choose(&[1, 2, 3, 4, 5]).min(nodes.len() as u32);
                self.change_n(table, n)
            }),
            Procedure::RestoreSnapshot => self.restore_snapshot(nodes[0]),
            Procedure::ColdStart => self.cold_start(nodes),
            Procedure::RestartAfterDiskStall => {
                let count = self.rng.choose(&[1, 2, nodes.len()]);
                self.restart_after_disk_stall(&nodes[..count])
            }
            Procedure::CorrectClocks => self.correct_clocks(nodes[0]),
        }
    }

    fn random_member(&mut self) -> usize {
        self.rng.choose(&self.sim.members())
    }

    /// Starts a stopped node after a random downtime, and returns it.
    fn start_later(&mut self, node: usize) -> Result<usize, String> {
        let downtime_ms = self.rng.choose(&[0, 0, 500, 7_000]);
        self.pass_time(downtime_ms)?;
        self.sim.start(node);
        Ok(node)
    }

    fn restart(&mut self, node: usize) -> Outcome {
        self.step(|operator| {
            operator.sim.crash(node);
            operator.start_later(node)
        })
    }

    fn replace_disk(&mut self, node: usize) -> Outcome {
        self.step(|operator| {
            operator.sim.crash(node);
            operator.sim.wipe_disk(node);
            operator.start_later(node)
        })
    }

    fn replace_machine(&mut self, node: usize) -> Outcome {
        let adds_node_first = self.rng.choose(&[false, true]);
        self.step(|operator| {
            operator.sim.crash(node);
            operator.sim.nodes[node].role = NodeRole::Removed;
            let (observer, id) = (operator.random_member(), operator.sim.node_id(node));
            if adds_node_first {
                operator.sim.join_node();
            }
            operator.wait_for(|sim| {
                let now = sim.now(observer);
                let (result, effects) =
                    sim.nodes[observer].machine.as_mut()?.remove_member(now, id);
                sim.execute_effects(observer, effects);
                result.err().map(|error| error.to_string())
            })?;
            Ok(observer)
        })?;
        if adds_node_first { Ok(()) } else { self.add_node() }
    }

    fn add_node(&mut self) -> Outcome {
        self.step(|operator| Ok(operator.sim.join_node()))
    }

    fn decommission(&mut self, node: usize) -> Outcome {
        let factors = self.tables.iter().map(|(_, definition)| definition.n as usize);
        if self.sim.members().len() <= factors.fold(MIN_MEMBERS, usize::max) {
            self.add_node()?;
        }
        self.step(|operator| {
            operator.wait_for(|sim| (!sim.leave(node)).then(|| format!("n{node} cannot leave")))?;
            operator.wait_for(|sim| {
                let readiness = sim.machine(node)?.readiness();
                (readiness != Err(NotReadyReason::Left.into()))
                    .then(|| format!("n{node} is leaving"))
            })?;
            operator.sim.crash(node);
            operator.sim.nodes[node].role = NodeRole::Removed;
            Ok(operator.random_member())
        })
    }

    /// Changes a table's replication factor. No read may fail meanwhile.
    pub(super) fn change_n(&mut self, table: usize, n: u32) -> Outcome {
        let base = Some(Box::new(self.tables[table].1.clone()));
        self.tables[table].1.n = n;
        let (name, definition) = self.tables[table].clone();
        self.clients.requires_reads_after = Some(RequestId(self.sim.last_request_id));
        self.step(|operator| {
            let node = operator.random_member();
            operator.wait_for(|sim| super::status::find_problem(sim, node))?;
            let change =
                CatalogChange::SetTable { name: name.into(), definition, base, file_edit: None };
            operator.publish(node, change).map(|()| node)
        })?;
        self.clients.requires_reads_after = None;
        Ok(())
    }

    fn restore_snapshot(&mut self, node: usize) -> Outcome {
        let snapshot = self.sim.nodes[node].disk.memory().snapshot();
        self.pass_time(SNAPSHOT_AGE_ROUNDS * self.sim.settings.gossip_interval_ms)?;
        self.step(|operator| {
            operator.sim.crash(node);
            operator.sim.nodes[node].disk.memory().restore(snapshot);
            operator.start_later(node)
        })
    }

    fn cold_start(&mut self, mut nodes: Vec<usize>) -> Outcome {
        self.step(|operator| {
            nodes.iter().for_each(|&node| operator.sim.terminate(node, true));
            let wiped_node = operator.rng.choose(&[operator.sim.members()[0], nodes[0]]);
            operator.sim.wipe_disk(wiped_node);
            nodes.push(operator.sim.add_node());
            for node in operator.rng.shuffled(nodes) {
                operator.start_later(node)?;
            }
            Ok(wiped_node)
        })
    }

    fn restart_after_disk_stall(&mut self, nodes: &[usize]) -> Outcome {
        self.step(|operator| {
            nodes.iter().for_each(|&node| operator.sim.nodes[node].disk.is_stalled = true);
            let stall_ms = operator.rng.choose(&[1_000, 15_000]);
            operator.pass_time(stall_ms)?;
            nodes.iter().for_each(|&node| operator.sim.crash(node));
            for &node in nodes {
                operator.sim.nodes[node].disk.is_stalled = false;
                operator.start_later(node)?;
            }
            Ok(nodes[0])
        })
    }

    fn correct_clocks(&mut self, observer: usize) -> Outcome {
        const HOUR_US: i64 = 3_600_000_000;
        let error_us = self.rng.choose(&[-HOUR_US, HOUR_US, 365 * 24 * HOUR_US]);
        self.step(|operator| {
            for (offset_us, duration_ms) in [(error_us, 10_000), (0, CLOCK_RECOVERY_MS)] {
                operator.sim.nodes.iter_mut().for_each(|node| node.clock.offset_us = offset_us);
                operator.pass_time(duration_ms)?;
            }
            Ok(observer)
        })
    }
}
