//! Procedures in which a site loses acknowledged writes.

use std::time::Duration;

use anyhow::{Context, Result};
use kinfold_memory_cluster::DiskSnapshot;
use kinfold_node::strict_client::table_request;
use kinfold_strict::request::RequestKind;
use tokio::time::{Instant, sleep};

use crate::items;
use crate::site::Site;
use crate::world::{World, retry};

/// How long an acknowledged write may take to reach the replicas outside its quorum.
const MAX_REPLICA_DELAY: Duration = Duration::from_millis(100);
/// How long a site may take to notice that it has lost replicated data, once it is healthy again.
const DETECTION_TIME: Duration = Duration::from_secs(5);
/// Maximum time between the snapshots of two nodes in a staggered rollback.
const MAX_SNAPSHOT_GAP_MS: usize = 400;

impl World {
    /// Loses two nodes while a third is behind, runs `cluster recover`, and replaces the two.
    pub(super) async fn recover(&self, site: &Site) -> Result<()> {
        let stale = self.random.below(site.size);
        let lost = [1, 2].map(|offset| (stale + offset) % site.size);
        let names = lost.map(|index| site.cluster.borrow().nodes[index].name().to_owned());
        let lost_since = Instant::now() - MAX_REPLICA_DELAY;
        site.kill([stale]);
        self.let_clients_write().await;
        self.sleep_up_to(10_000).await;

        self.trace(format_args!("{site} loses the nodes {names:?}"));
        site.kill(lost);
        let recovery = async {
            site.restart([stale]);
            let names = names.each_ref().map(String::as_str);
            let recover = retry(async || Ok(site.server()?.node.members.recover(&names).await?));
            let partitions = recover.await.context("`cluster recover` failed")?.partitions;
            self.trace(format_args!("{site} has recovered the partitions {partitions:?}"));
            lost.iter().for_each(|index| site.cluster.borrow_mut().wipe(*index));
            site.restart(lost);
            Ok(())
        };
        self.resume_after_loss(site, lost_since, recovery).await
    }

    /// Takes simultaneous snapshots of a site's disks, and returns to them after `interlude`.
    pub(super) async fn roll_back(&self, site: &Site, interlude: impl Future) -> Result<()> {
        let lost_since = Instant::now();
        let snapshots = (0..site.size).map(|index| self.take_snapshot(site, index)).collect();
        interlude.await;
        site.kill(0..site.size);
        let rollback = async {
            self.restore_snapshots(site, snapshots);
            site.restart(0..site.size);
            Ok(())
        };
        self.resume_after_loss(site, lost_since, rollback).await
    }

    /// Rolls a standby back to before its planned promotion, which leaves both sites read-only.
    pub(super) async fn roll_back_promotion(&self, standby: &Site) -> Result<()> {
        self.roll_back(standby, self.promote_planned(standby, self.primary())).await
    }

    /// Rolls a site back to snapshots that were taken one after another.
    ///
    /// The nodes start from the newest snapshot to the oldest. Otherwise, a majority that has forgotten
    /// committed entries could elect a leader, which Raft does not tolerate.
    pub(super) async fn roll_back_staggered(&self, site: &Site) -> Result<()> {
        let lost_since = Instant::now();
        let mut snapshots = Vec::new();
        for index in 0..site.size {
            snapshots.push(self.take_snapshot(site, index));
            self.sleep_up_to(MAX_SNAPSHOT_GAP_MS).await;
        }
        self.let_clients_write().await;
        site.kill(0..site.size);
        let rollback = async {
            self.restore_snapshots(site, snapshots);
            for index in (0..site.size).rev() {
                site.restart([index]);
                self.elect_leaders(site).await?;
            }
            Ok(())
        };
        self.resume_after_loss(site, lost_since, rollback).await
    }

    /// Reads from every Raft group, so that those with a quorum elect a leader.
    async fn elect_leaders(&self, site: &Site) -> Result<()> {
        let node = retry(async || site.server()).await?.node;
        let table = items::table(&node, self.strict_tables[0])?.id;
        let groups = node.strict().groups().into_iter();
        let reads = groups.map(|group| table_request(table, group, RequestKind::Get));
        node.strict().execute(reads.collect()).await;
        Ok(())
    }

    fn take_snapshot(&self, site: &Site, index: usize) -> DiskSnapshot {
        self.trace(format_args!("{site} takes a snapshot of node {index}"));
        site.cluster.borrow().snapshot(index)
    }

    fn restore_snapshots(&self, site: &Site, snapshots: Vec<DiskSnapshot>) {
        self.trace(format_args!("{site} is rolled back"));
        self.history.borrow_mut().forget_lost_versions();
        for (index, snapshot) in snapshots.into_iter().enumerate() {
            site.cluster.borrow_mut().roll_back(index, snapshot);
        }
    }

    /// Brings a site back with `restart`, and applies the remedies. Until then, the standbys must keep
    /// the writes that the primary has lost.
    async fn resume_after_loss(
        &self,
        site: &Site,
        lost_since: Instant,
        restart: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        site.is_recovering.set(true);
        let stopped = self.client_gate.write().await;
        self.history.borrow_mut().allow_loss(site.name, self.tables, lost_since);
        let last_sequence = self.history.borrow().last_sequence;
        let mut standbys = Vec::new();
        if site == self.primary() {
            self.history.borrow_mut().transactions.clear();
            for standby in self.others(site) {
                standbys.push((standby, self.contents(standby, self.strict_tables).await?));
            }
        }

        // While the site is isolated, new writes can pass the positions that others have reached.
        if self.random.one_in(2) {
            self.isolate(site);
        }
        restart.await?;
        site.wait_until_healthy().await?;
        let remaining = self.contents(site, self.strict_tables).await?;
        let only_copies: Vec<_> = standbys
            .into_iter()
            .map(|(standby, contents)| (standby, self.only_copies(&contents, &remaining)))
            .collect();
        drop(stopped);
        sleep(DETECTION_TIME).await;
        site.is_recovering.set(false);
        self.sleep_up_to(3_000).await;

        self.heal_links();
        let stopped = self.client_gate.write().await;
        self.wait_until_converged_or_failed().await?;
        for (standby, puts) in only_copies {
            self.check_preserved(standby, &puts, last_sequence).await?;
        }
        drop(stopped);
        self.apply_remedies().await
    }
}
