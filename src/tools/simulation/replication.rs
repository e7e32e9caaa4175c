//! Simulates active-active replication between two or three clusters.
//!
//! Each site is a [`WorkloadRun`](crate::workload::WorkloadRun) with its own clients and faults.
//! The sites advance in lockstep, and every table is linked in both directions between every pair.
//! After the faults end, replication must become idle with equal items at all sites. Each site must
//! then pass the checks of a single cluster against the history of *all* clients.

mod link;
mod site;
#[cfg(test)]
mod tests;

use kinfold_base::clock::SeededRng;

use self::link::Link;
use self::site::{SharedHistory, SimSite};
use crate::check::check_invariants;
use crate::coverage::Exemption;
use crate::explore::RunResult;
use crate::faults::FaultKind;
use crate::history::ItemHistory;
use crate::plan::{SimulationPlan, Tempo};
use crate::tables::TABLES;
use crate::{NO_REPAIR, Violation};

/// Time allowed for healed sites to settle and catch up. Exceeds the longest hint backoff.
const SETTLE_TIMEOUT_MS: u64 = 300_000;
/// How long the sites must write and list nothing to count as idle.
const IDLE_MS: u64 = 5_000;
/// Interval between exchanges of status and updates of tombstone holds.
const STATUS_INTERVAL_MS: u64 = 1_000;
/// The change retention of the site that purges its tombstones: the shortest that is allowed.
const PURGE_RETENTION_MS: u64 = 60_000;
/// Time allowed for purging: the retention, ten more minutes, and several rounds of votes.
const PURGE_TIMEOUT_MS: u64 = 2_400_000;
/// Step size while waiting for a purge. Coarse, because idle polling dominates the run time.
const PURGE_STEP_MS: u64 = 2_000;

/// The state of one run with several sites.
struct ReplicationRun {
    plan: SimulationPlan,
    sites: Vec<SimSite>,
    links: Vec<Link>,
    history: SharedHistory,
    rng: SeededRng,
    now_ms: u64,
    next_status_ms: u64,
}

/// Runs a plan with several sites, and checks all invariants.
pub(crate) fn run_seed(seed: u64, plan: SimulationPlan) -> Result<RunResult, String> {
    let mut run = ReplicationRun::new(seed, plan)?;
    let violation = run.run_workload().and_then(|()| run.check()).err();
    let mut result = RunResult::default();
    for (index, site) in run.sites.into_iter().enumerate() {
        let mut site_result = RunResult::of(site.run, violation.clone());
        // Count each check once per seed.
        if index > 0 {
            site_result.coverage = Default::default();
        }
        result.merge(&site_result);
        result.trace.extend(site_result.trace.iter().map(|line| format!("site {index}: {line}")));
        result.trace_hash ^= site_result.trace_hash;
    }
    let operation_count = run.history.operation_count;
    Ok(RunResult { violation, operation_count, simulated_ms: run.now_ms, ..result })
}

impl ReplicationRun {
    fn new(seed: u64, plan: SimulationPlan) -> Result<Self, String> {
        let mut rng = SeededRng::from_seed(seed);
        let site_count = plan.settings.site_count;
        let sites = (0..site_count).map(|index| SimSite::new(rng.next_u64(), plan, index));
        let sites: Vec<SimSite> = sites.collect::<Result<_, _>>()?;
        let now_ms = sites.iter().map(|site| site.run.sim.now_ms).max().unwrap_or(0);
        let mut links = Vec::new();
        for source in 0..site_count {
            for destination in (0..site_count).filter(|destination| *destination != source) {
                for table in TABLES {
                    // Start late, so that the initial copy finds items on both sides.
                    let start_ms = now_ms + rng.next_u64() % (1 + plan.duration_ms / 4);
                    links.push(Link::new(
                        rng.next_u64(),
                        table.name,
                        source,
                        destination,
                        start_ms,
                    ));
                }
            }
        }
        let history = SharedHistory::new(&sites[0]);
        Ok(ReplicationRun { plan, sites, links, history, rng, now_ms, next_status_ms: 0 })
    }

    fn violation(&self, invariant: u8, item: Option<&ItemHistory>, message: String) -> Violation {
        let item = item.map(|item| item.item_key.clone());
        Violation { invariant, item, at_ms: self.now_ms, message }
    }

    /// Advances all sites and links by `duration_ms`.
    fn advance(&mut self, duration_ms: u64) -> Result<(), Violation> {
        self.now_ms += duration_ms;
        for (index, site) in self.sites.iter_mut().enumerate() {
            self.history.lend(site, |site| site.run_until(self.now_ms));
            if let Some(violation) = site.run.sim.violation.clone() {
                return Err(at_site(index, violation));
            }
        }
        if self.now_ms >= self.next_status_ms {
            self.next_status_ms = self.now_ms + STATUS_INTERVAL_MS;
            link::exchange_status(&mut self.links, &mut self.sites, self.now_ms);
        }
        let result =
            self.links.iter_mut().try_for_each(|link| link.step(&mut self.sites, self.now_ms));
        result.map_err(|message| self.violation(0, None, message))
    }

    /// Runs the clients under faults, and then heals the sites and the links.
    fn run_workload(&mut self) -> Result<(), Violation> {
        let end_ms = self.now_ms + self.plan.duration_ms;
        let max_outage_ms = 1 + self.plan.duration_ms / 4;
        let mut next_outage_ms = self.now_ms + max_outage_ms;
        while self.now_ms < end_ms {
            self.advance(self.plan.settings.tick_ms)?;
            let has_clients = self.now_ms < end_ms - self.plan.duration_ms / 4;
            for site in &mut self.sites {
                self.history.lend(site, |site| site.step_workload(has_clients, &mut self.rng));
            }
            if self.now_ms >= next_outage_ms {
                let until_ms = self.now_ms + self.rng.next_u64() % max_outage_ms;
                next_outage_ms = until_ms + self.rng.next_u64() % max_outage_ms;
                self.cut_random_links(until_ms);
            }
        }
        self.links.iter_mut().for_each(Link::heal);
        for site in &mut self.sites {
            self.history.lend(site, SimSite::heal);
        }
        Ok(())
    }

    /// Cuts each direction between each pair of sites with a probability of one half.
    fn cut_random_links(&mut self, until_ms: u64) {
        for direction in self.links.chunks_mut(TABLES.len()) {
            if self.rng.next_u64().is_multiple_of(2) {
                direction.iter_mut().for_each(|link| link.cut_until(until_ms));
            }
        }
    }

    fn check(&mut self) -> Result<(), Violation> {
        self.wait_until_idle()?;
        if self.can_purge() {
            self.purge_first_site()?;
            self.wait_until_idle()?;
        }
        self.check_sites_agree()?;
        // Any site's unanswered increments widen the bounds of the counters at all sites.
        let shared = &mut self.history;
        for site in &mut self.sites {
            shared.lend(site, |site| site.run.abandon_pending_increments());
        }
        self.sites.iter_mut().enumerate().try_for_each(|(index, site)| {
            let result = shared.lend(site, |site| check_invariants(&mut site.run));
            result.map_err(|violation| at_site(index, violation))
        })
    }

    /// Runs until no site has written a row and no link has listed a change for [`IDLE_MS`]. Fails
    /// if replication loops or is stuck.
    fn wait_until_idle(&mut self) -> Result<(), Violation> {
        let deadline_ms = self.now_ms + SETTLE_TIMEOUT_MS;
        let row_writes =
            |sites: &[SimSite]| sites.iter().map(|site| site.run.sim.row_writes).sum::<u64>();
        loop {
            let (since_ms, earlier_writes) = (self.now_ms, row_writes(&self.sites));
            let unsettled_reason = self.sites.iter().find_map(SimSite::unsettled_reason);
            while self.now_ms < since_ms + IDLE_MS {
                self.advance(self.plan.settings.tick_ms)?;
            }
            let has_written = row_writes(&self.sites) > earlier_writes;
            let reason = unsettled_reason
                .or_else(|| self.links.iter().find_map(|link| link.activity_since(since_ms)))
                .or_else(|| has_written.then(|| "they keep writing rows".to_owned()));
            match reason {
                None => return Ok(()),
                Some(_) if self.now_ms < deadline_ms => {}
                Some(reason) => {
                    let message = format!("the healed sites did not become idle: {reason}");
                    return Err(self.violation(6, None, message));
                }
            }
        }
    }

    /// Returns whether to wait for tombstone GC, which takes many minutes and needs correct clocks.
    fn can_purge(&self) -> bool {
        self.plan.tempo == Tempo::Calm
            && self.plan.settings.repair.tombstone_grace_ms < NO_REPAIR.tombstone_grace_ms
            && !self.plan.faults.contains_any(&[FaultKind::ClockStep, FaultKind::ClockDrift])
    }

    /// Runs until the first site has purged its tombstones. The others keep theirs.
    fn purge_first_site(&mut self) -> Result<(), Violation> {
        self.sites[0].set_change_retention(PURGE_RETENTION_MS);
        let deadline_ms = self.now_ms + PURGE_TIMEOUT_MS;
        let mut deleted_items = self.history.items.clone();
        deleted_items.retain(|item| self.sites[0].state_of(item).is_absent());
        for item in deleted_items {
            while !self.sites[0].state_of(&item).is_empty() {
                if self.now_ms >= deadline_ms {
                    let message = format!("the tombstone of {} was not purged", item.name());
                    return Err(self.violation(0, Some(&item), message));
                }
                self.advance(PURGE_STEP_MS)?;
            }
        }
        Ok(())
    }

    /// Checks that all sites have the same live siblings for every item.
    fn check_sites_agree(&mut self) -> Result<(), Violation> {
        for item in &self.history.items {
            let expected = self.sites[0].live_values(item);
            if self.sites.iter().all(|site| site.live_values(item) == expected) {
                continue;
            }
            let states: Vec<_> = self.sites.iter().map(|site| site.state_of(item)).collect();
            // A write can reach another site and then be lost with its only local replica. Each
            // site is still checked for the writes that must survive.
            let has_lost_write =
                |site: &SimSite| states.iter().any(|state| site.has_lost_write_in(item, state));
            if !self.sites.iter().any(has_lost_write) {
                let message = format!("the sites disagree on {}: {states:?}", item.name());
                return Err(self.violation(2, Some(item), message));
            }
            self.sites[0].run.sim.coverage.record_exemption(Exemption::FeedSawLostWrite);
        }
        Ok(())
    }
}

fn at_site(index: usize, violation: Violation) -> Violation {
    Violation { message: format!("site {index}: {}", violation.message), ..violation }
}
