//! Planned and forced promotions of standbys and of their clones.

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;

use crate::plan::Phase;
use crate::site::Site;
use crate::world::{EVENTUAL, World, retry};

/// Typical durations of a planned promotion, from the lowest to the highest latency.
const PROMOTION_DURATIONS_MS: &[usize] = &[100, 1_000, 3_000];

impl World {
    /// Runs a planned promotion, and traces its result.
    pub(super) async fn promote_planned(&self, site: &Site, source: &Site) -> Result<()> {
        self.traced(site, "promote", site.promote(source.name, false)).await
    }

    async fn promote_by_force(&self, site: &Site) -> Result<()> {
        self.traced(site, "promote --force", site.promote(self.primary().name, true)).await
    }

    async fn traced(
        &self,
        site: &Site,
        name: &str,
        command: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        self.trace(format_args!("{site} runs `{name}`"));
        let result = command.await.with_context(|| format!("`{name}` failed at {site}"));
        match &result {
            Ok(()) => self.trace(format_args!("`{name}` succeeded at {site}")),
            Err(error) => self.trace(format_args!("{error:#}")),
        }
        result
    }

    /// Runs a planned promotion, which must succeed if the standby is following.
    pub(super) async fn switch_over(&self, standby: &Site, phase: Phase) -> Result<()> {
        self.run_planned_promotion(async {
            let result = self.promote_planned(standby, self.primary()).await;
            if phase == Phase::Following { result } else { Ok(()) }
        })
        .await
    }

    /// Crashes or isolates `victim` during a planned promotion.
    pub(super) async fn interrupt_promotion(&self, standby: &Site, victim: &Site) -> Result<()> {
        let fault = async {
            self.sleep_up_to(self.random.pick(PROMOTION_DURATIONS_MS)).await;
            if self.random.one_in(2) {
                return self.crash(victim).await;
            }
            self.isolate(victim);
            self.let_clients_write().await;
            Ok(())
        };
        let promotion = self.promote_planned(standby, self.primary());
        self.run_planned_promotion(async { tokio::join!(promotion, fault).1 }).await
    }

    /// Runs two overlapping planned promotions, at different standbys if there are two.
    pub(super) async fn promote_concurrently(&self) -> Result<()> {
        let first = self.promote_planned(self.site(1), self.primary());
        let second = async {
            self.sleep_up_to(self.random.pick(PROMOTION_DURATIONS_MS) / 4).await;
            self.promote_planned(self.site(self.sites.len() - 1), self.primary()).await
        };
        self.run_planned_promotion(async {
            let _either_may_fail = tokio::join!(first, second);
            Ok(())
        })
        .await
    }

    /// Checks that `commands` leave one writable site with all acknowledged writes, and makes the
    /// other sites its standbys.
    async fn run_planned_promotion(
        &self,
        commands: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let old = self.primary();
        let new = self.with_one_primary(async {
            commands.await?;
            self.heal_links();
            self.wait_for_writable_site().await
        });
        let new = new.await?;
        if new == old {
            return Ok(());
        }
        self.check_durability(new, self.strict_tables).await?;
        self.check_atomicity(new).await?;
        self.set_primary(new);

        for other in self.others(new).filter(|site| *site != old) {
            let second =
                self.with_one_primary(async { Ok(self.promote_planned(other, old).await) });
            ensure!(second.await?.is_err(), "{other} was promoted after {new}");
            self.apply_remedies().await?;
        }
        self.replace_with_standby(old).await
    }

    /// Waits until all promotions have been completed or aborted, and returns the writable site.
    async fn wait_for_writable_site(&self) -> Result<&Site> {
        let since = Instant::now();
        retry(async || {
            let site = self.sites.iter().find(|site| self.is_writable(site));
            let site = site.context("no site accepts writes to all strict tables")?;
            if site != self.primary() {
                self.check_promoted(site).await?;
                return Ok(site);
            }
            for standby in self.others(site) {
                for status in standby.statuses().await? {
                    ensure!(
                        status.has_reached(since),
                        "after an abort, {standby} reports {status:?}"
                    );
                }
            }
            Ok(site)
        })
        .await
    }

    /// Returns whether all nodes of a site accept writes to all strict tables.
    pub(super) fn is_writable(&self, site: &Site) -> bool {
        self.strict_tables.iter().all(|table| site.writable_nodes(table) == site.size)
    }

    async fn check_promoted(&self, site: &Site) -> Result<()> {
        ensure!(self.is_writable(site), "{site} is read-only after its promotion");
        for status in site.statuses().await? {
            ensure!(status.table == EVENTUAL, "after its promotion, {site} reports {status:?}");
        }
        Ok(())
    }

    /// Promotes a standby by force, and makes the old primary its standby.
    pub(super) async fn fail_over(&self, standby: &Site, phase: Phase) -> Result<()> {
        let old = self.primary();
        // Only the writes within the reported lag may be lost.
        let statuses = standby.statuses().await?.into_iter();
        let lag = statuses.filter(|status| status.table != EVENTUAL).map(|status| status.lag).max();
        let lag = lag.context("the standby has no status")?.min(self.converged_at.get().elapsed());
        let applied_until = Instant::now() - lag;
        if self.random.one_in(2) {
            self.isolate(old);
        }
        match self.promote_by_force(standby).await {
            Err(_) if phase == Phase::InitialCopy => return Ok(()),
            result => result?,
        }

        let stopped = self.client_gate.write().await;
        self.history.borrow_mut().allow_loss(old.name, self.strict_tables, applied_until);
        self.history.borrow_mut().forget_lost_versions();
        retry(async || self.check_promoted(standby).await).await?;
        self.check_durability(standby, self.strict_tables).await?;
        self.check_atomicity(standby).await?;
        self.set_primary(standby);
        drop(stopped);

        self.let_clients_write().await;
        self.heal_links();
        self.replace_with_standby(old).await?;
        self.apply_remedies().await
    }

    /// Fails over, and then returns to the old primary with a planned promotion.
    pub(super) async fn fail_over_and_back(&self, standby: &Site, phase: Phase) -> Result<()> {
        let old = self.primary();
        self.fail_over(standby, phase).await?;
        if self.primary() == old {
            return Ok(());
        }
        self.switch_over(old, Phase::Following).await
    }

    /// Clones a site, and rehearses a failover on the clone. Production must not be affected.
    pub(super) async fn rehearse_on_clone(&self, site: &Site, phase: Phase) -> Result<()> {
        let clone = site.fork();
        clone.wait_until_healthy().await?;
        for status in retry(async || clone.statuses().await).await? {
            ensure!(status.state == "paused", "the clone of {site} reports {status:?}");
        }

        let primary = self.primary();
        if site != primary {
            let planned = self.promote_planned(&clone, primary).await;
            ensure!(planned.is_err(), "the clone of {site} accepted a planned promotion");
            match self.promote_by_force(&clone).await {
                Ok(()) => self.check_atomicity(&clone).await?,
                Err(_) if phase == Phase::InitialCopy => {}
                Err(error) => return Err(error),
            }
        }
        self.let_clients_write().await;
        ensure!(self.is_writable(primary), "the clone of {site} made {primary} read-only");
        clone.kill(0..clone.size);
        Ok(())
    }
}
