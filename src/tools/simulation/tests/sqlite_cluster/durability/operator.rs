//! The operator's actions. Each begins when all nodes are up, possibly with undetected corruption,
//! and ends when the data has moved.

use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::{CatalogChange, Consistency, QuorumSize, TableDefinition};
use kinfold_strict::request::RequestKind;

use super::plan::Remedy;
use super::{Outcome, Run};
use crate::host::RESERVE_ONLY_BYTES;
use crate::{log, pages};

/// Time allowed for anything that the operator waits for: more than two rounds of the slower scrub.
const TIMEOUT_MS: u64 = 240_000;
const MIN_POLL_INTERVAL_MS: u64 = 100;
/// One more than the replicas of a partition, so that a join also takes data away from nodes.
const MAX_MEMBERS: usize = 4;
/// Long enough for the disk to fill up before the items expire.
const TTL_US: u64 = 5_000_000;
/// Number of items that a remedy deletes. They exceed the smaller buffers of the leaf index.
const DELETED_ITEMS: u64 = 20;
const EVENTUAL_TABLES: [&str; 2] = ["first", "second"];
pub const STRICT_TABLE: &str = "strict";

pub fn strict_table() -> TableDefinition {
    TableDefinition { consistency: Consistency::Strict, ..TableDefinition::default() }
}

impl Run {
    /// Runs until `find_problem` returns `None`. Restarts the nodes whose status asks for that.
    pub(super) fn wait_for(
        &mut self,
        mut find_problem: impl FnMut(&mut Run) -> Option<String>,
    ) -> Outcome {
        let start_ms = self.sim.now_ms;
        while let Some(problem) = find_problem(self) {
            log(format_args!("waiting, because {problem}"));
            let elapsed_ms = self.sim.now_ms - start_ms;
            if elapsed_ms > TIMEOUT_MS {
                return Err(format!("after {TIMEOUT_MS} ms, {problem}"));
            }
            let hosts = (0..self.sim.len()).map(|node| self.hosts.get(node));
            hosts.filter(|host| host.has_corrupt_files()).for_each(|host| host.shut_down());
            self.sim.run(MIN_POLL_INTERVAL_MS.max(elapsed_ms / 4));
        }
        Ok(())
    }

    /// Ends all I/O errors, and waits until all members are up.
    pub(super) fn end_faults(&mut self) -> Outcome {
        for node in self.sim.members() {
            self.heal_disk(node);
            // To a node, a cached page is damaged only when it is evicted. If the other copies had
            // been deleted by then, the loss would be unavoidable.
            if self.stale_caches.contains(&node) || self.hosts.get(node).disk.is_halted() {
                self.sim.crash(node);
            }
            self.start(node);
        }
        self.wait_for(|run| run.sim.instability_reason())
    }

    /// Performs an action that may move data, and waits until it has moved.
    pub(super) fn operate(&mut self, action: impl FnOnce(&mut Run) -> Outcome) -> Outcome {
        self.end_faults()?;
        action(self)?;
        self.wait_for(|run| {
            let mut members = run.sim.members().into_iter();
            members
                .find_map(|node| run.find_unfinished_move(node))
                .or_else(|| run.sim.instability_reason())
        })?;

        let sim = &self.sim;
        let ring = sim
            .machine(sim.members()[0])
            .and_then(|machine| machine.ring())
            .expect("the cluster is stable");
        let indexes: BTreeMap<_, _> =
            (0..sim.len()).map(|node| (sim.node_id(node), node)).collect();
        let preference_list = |partition| {
            ring.preference_list(Partition(partition)).iter().map(|id| indexes[id]).collect()
        };
        self.preference_lists = (0..ring.layout().partitions()).map(preference_list).collect();
        log(format_args!("the preference lists are {:?}", self.preference_lists));

        for node in 0..self.sim.len() {
            if self.sim.is_removed(node) && self.sim.is_up(node) {
                self.sim.crash(node);
            }
        }
        Ok(())
    }

    fn find_unfinished_move(&mut self, node: usize) -> Option<String> {
        if self.sim.machine(node)?.misplaced_item_count() > 0 {
            return Some(format!("n{node} holds misplaced rows"));
        }
        self.tables.contains_key(STRICT_TABLE).then(|| self.sim.replication_warning(node))?
    }

    pub(super) fn create_tables(&mut self, has_strict_table: bool) -> Outcome {
        self.operate(|run| {
            if has_strict_table {
                run.set_table(STRICT_TABLE, strict_table())?;
            }
            EVENTUAL_TABLES.into_iter().try_for_each(|name| run.set_random_n(name))
        })
    }

    pub(super) fn set_table(&mut self, name: &str, definition: TableDefinition) -> Outcome {
        let n = definition.n;
        log(format_args!("the table {name} gets n = {n}"));
        let base = self.tables.insert(name.to_owned(), definition.clone()).map(Box::new);
        let change =
            CatalogChange::SetTable { name: name.into(), definition, base, file_edit: None };
        self.wait_for(|run| {
            let members = run.sim.members();
            let n_at = |node| Some(run.sim.machine(node)?.tables().get(name)?.definition.n);
            let outdated = *members.iter().find(|node| n_at(**node) != Some(n))?;
            if outdated == members[0] {
                run.sim.publish(outdated, change.clone(), TIMEOUT_MS);
            }
            Some(format!("n{outdated} lacks the definition of {name}"))
        })
    }

    fn set_random_n(&mut self, name: &str) -> Outcome {
        self.set_n(name, self.random.choose(&[1, 2, 3]))
    }

    pub(super) fn set_n(&mut self, name: &str, n: u32) -> Outcome {
        let quorum = QuorumSize::Count(1);
        self.set_table(
            name,
            TableDefinition { n, r: quorum, w: quorum, ..TableDefinition::default() },
        )
    }

    pub(super) fn change_n(&mut self) -> Outcome {
        self.set_random_n(self.random.choose(&EVENTUAL_TABLES))
    }

    pub(super) fn join(&mut self) -> Outcome {
        if self.sim.members().len() < MAX_MEMBERS {
            log("a node joins");
            self.sim.join_node();
        }
        self.wait_for(|run| run.sim.instability_reason())
    }

    pub(super) fn decommission(&mut self, node: usize) -> Outcome {
        if self.sim.members().len() > 1 && self.sim.leave(node) {
            log(format_args!("n{node} leaves"));
        }
        self.wait_for(|run| run.sim.instability_reason())
    }

    /// Fills a disk, and frees it only after one of the manual's remedies has worked.
    pub(super) fn remedy_full_disk(&mut self, node: usize, remedy: Remedy) -> Outcome {
        // Repairs need space, so let them finish first.
        self.wait_for_repairs()?;
        match remedy {
            Remedy::Join => self.fill_disk(node).and_then(|()| self.join())?,
            Remedy::Decommission => self.fill_disk(node).and_then(|()| self.decommission(node))?,
            Remedy::DropTable => self.drop_table_on_full_disk(node)?,
            Remedy::Expiry => self.expire_on_full_disk(node, false)?,
            Remedy::ExpiryWithoutIndex => self.expire_on_full_disk(node, true)?,
        }
        self.heal_disk(node);
        Ok(())
    }

    /// Waits until the replicas agree, and then checks all items.
    pub(super) fn wait_for_repairs(&mut self) -> Outcome {
        self.wait_for(|run| run.sim.instability_reason().or_else(|| run.sim.divergence_reason()))?;
        self.check_items()
    }

    /// Leaves only the reserve of a node's disk, and sends writes that the node cannot store.
    pub(super) fn fill_disk(&mut self, node: usize) -> Outcome {
        log(format_args!("the disk of n{node} fills up"));
        // A running store would check the free space only after megabytes of writes.
        self.hosts.get(node).shut_down();
        self.sim.crash(node);
        self.hosts.get(node).disk.set_free_bytes(Some(RESERVE_ONLY_BYTES));
        self.start(node);
        self.wait_for(|run| run.sim.instability_reason())?;
        self.write_to_all_tables();
        Ok(())
    }

    fn drop_table_on_full_disk(&mut self, node: usize) -> Outcome {
        let first_item = self.items.len();
        let table = format!("dropped{first_item}");
        self.set_table(&table, strict_table())?;
        self.write_items(std::slice::from_ref(&table), DELETED_ITEMS, None);
        let items = first_item..self.items.len();
        self.fill_disk(node)?;

        self.tables.remove(&table);
        self.wait_for(|run| {
            // The server repeats this request until every Raft group has executed it.
            let item = run.items[run.find_stored_item(node, &items)?].clone();
            run.send_strict(&item, RequestKind::DropTable);
            Some(format!("the full disk of n{node} still holds {item}"))
        })
    }

    fn expire_on_full_disk(&mut self, node: usize, lacks_index: bool) -> Outcome {
        let first_item = self.items.len();
        let expires_at_us =
            self.sim.update_machine(node, |_, now| (now.wall_us + TTL_US, Vec::new()));
        self.write_items(&EVENTUAL_TABLES.map(String::from), DELETED_ITEMS, expires_at_us);
        let items = first_item..self.items.len();
        if lacks_index {
            self.delete_leaf_index(node);
        }
        self.fill_disk(node)?;

        self.wait_for(|run| {
            let item = &run.items[run.find_stored_item(node, &items)?];
            Some(format!("{item} has not expired on the full disk of n{node}"))
        })
    }

    fn find_stored_item(&self, node: usize, items: &Range<usize>) -> Option<usize> {
        self.intact_items(node).range(items.clone()).next().copied()
    }

    /// Stops a node, and leaves its files without a leaf index, like those of release 0.4.
    fn delete_leaf_index(&mut self, node: usize) {
        log(format_args!("n{node} loses its leaf index"));
        // After a crash, the connection below would remove the WAL, which the store reports as a loss.
        self.hosts.get(node).shut_down();
        self.sim.crash(node);
        let disk = &self.hosts.get(node).disk;
        for path in
            pages::database_files(disk).iter().filter(|path| path.parent() == Some(disk.path()))
        {
            let delete = || {
                rusqlite::Connection::open(path)?
                    .execute_batch("DELETE FROM derived; DELETE FROM leaf_journal")
            };
            disk.without_faults(delete).expect("the file is intact");
        }
    }
}
