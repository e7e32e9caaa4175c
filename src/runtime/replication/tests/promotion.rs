//! Crashes and pauses the promoting node after each action.

use kinfold_strict::standby::checkpoint::Promotion;
use kinfold_strict::standby::promotion::{Action, Goal, Outcome, ReadOnly};

use super::*;
use crate::memory_source::Traffic;
use crate::standby::promote;
use crate::standby::promotion::Driver;
use crate::worker::{Worker, WorkerSpec};

impl Sites {
    /// Starts a standby that has caught up, and prepares its promotion on node 0.
    async fn before_promotion(goal: Goal, seed: u64) -> (Self, Driver) {
        let sites = Sites::start(STRICT, seed).await;
        sites.wait_caught_up(0).await;
        let (node, replicator) = sites.node(0);
        let replication = sites.replication(0).unwrap();
        let entries = replication.standby_tables(&node);
        let spec = WorkerSpec::new(&replicator, &node, NAME, &replication, &entries).unwrap();
        (sites, Driver::new(Worker::new(&replicator, &node, spec), goal))
    }

    /// Returns whether any node of the source and any node of the destination accepts writes.
    fn writable(&self) -> [bool; 2] {
        [&self.source, &self.destination]
            .map(|site| site.nodes.iter().any(|node| !node.tables()[STRICT].definition.read_only))
    }

    /// Executes one action, after a write if the source accepts it. With `fails`, a drain fails.
    async fn step(&mut self, driver: &mut Driver, fails: bool) -> Option<Outcome> {
        if self.writable()[0] {
            self.write().await;
        }
        if fails && *driver.promoter.action() == Action::Drain {
            self.link.fail(&[Traffic::Items]);
        }
        let outcome = driver.step().await;
        self.link.fail(&[]);
        assert_ne!(self.writable(), [true, true]);
        outcome
    }

    /// Waits until the workers have aborted the promotion, and replicate again.
    async fn wait_aborted(&self) {
        self.wait_caught_up(1).await;
        assert_eq!(self.writable(), [true, false]);
    }

    async fn promote(&self) {
        let (node, replicator) = self.node(1);
        let replication = self.replication(1).unwrap();
        promote(&replicator, &node, NAME, &replication, false).await.expect("a promotion");
    }

    async fn wait_promoted(&self) {
        let is_removed =
            async || self.replication(1).is_some_and(|stored| stored.tables.is_empty());
        wait_until("the promotion is complete", is_removed).await;
        self.assert_has_all_items(1).await;
    }
}

async fn crash_after_each_action(fails: bool, expected: Outcome) {
    for actions in 1.. {
        let (mut sites, mut driver) = Sites::before_promotion(Goal::Planned, actions).await;
        let mut is_committed = false;
        for _ in 0..actions {
            is_committed |=
                matches!(driver.promoter.action(), Action::Save(Some(Promotion::Committed { .. })));
            if let Some(outcome) = sites.step(&mut driver, fails).await {
                return assert_eq!(outcome, expected);
            }
        }
        println!("crash before {:?}", driver.promoter.action());
        sites.destination.kill(0);
        if !is_committed {
            sites.wait_aborted().await;
            sites.write().await;
            sites.promote().await;
        }
        sites.wait_promoted().await;
        assert_eq!(sites.writable(), [false, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn planned_promotion_survives_a_crash_after_each_action() {
    let _simulation = enter_simulation(0);
    crash_after_each_action(false, Outcome::Promoted { is_forced: false }).await;
}

#[tokio::test(start_paused = true)]
async fn abort_survives_a_crash_after_each_action() {
    let _simulation = enter_simulation(0);
    crash_after_each_action(true, Outcome::Aborted).await;
}

#[tokio::test(start_paused = true)]
async fn forced_promotion_is_completed_without_the_source() {
    let _simulation = enter_simulation(0);
    for actions in 0.. {
        let (mut sites, mut driver) = Sites::before_promotion(Goal::Forced, actions).await;
        sites.link.fail(&[Traffic::Metadata, Traffic::Items]);
        while *driver.promoter.action() != Action::Seal {
            driver.step().await;
        }
        for _ in 0..actions {
            if let Some(outcome) = driver.step().await {
                return assert_eq!(outcome, Outcome::Promoted { is_forced: true });
            }
        }
        sites.destination.kill(0);
        sites.wait_promoted().await;
        assert!(sites.writable()[1]);
    }
}

/// Pauses a promoter just before it sets `read_only` to `value`, until a worker has aborted.
async fn pause_before_setting(value: bool) -> (Sites, Driver) {
    let (mut sites, mut driver) = Sites::before_promotion(Goal::Planned, 0).await;
    while !matches!(driver.promoter.action(), Action::SetReadOnly(_, ReadOnly { is_set, .. }) if *is_set == value)
    {
        sites.step(&mut driver, true).await;
    }
    sites.wait_aborted().await;
    (sites, driver)
}

#[tokio::test(start_paused = true)]
async fn late_request_of_an_abort_does_not_make_both_sites_writable() {
    let _simulation = enter_simulation(0);
    let (sites, mut driver) = pause_before_setting(false).await;
    sites.promote().await;
    while driver.step().await.is_none() {}
    assert_eq!(sites.writable(), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn late_request_of_an_aborted_promotion_does_not_make_both_sites_read_only() {
    let _simulation = enter_simulation(0);
    let (sites, mut driver) = pause_before_setting(true).await;
    while driver.step().await.is_none() {}
    assert_eq!(sites.writable(), [true, false]);
}
