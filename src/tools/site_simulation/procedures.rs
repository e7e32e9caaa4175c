//! The operator, who performs one procedure at a time and then waits for the sites to converge.
//!
//! A procedure that may make a replication fail applies the remedies itself. After any other, a
//! failure violates an invariant.

mod outages;
mod promotion;
mod recovery;
mod tables;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::Instant;

use crate::plan::{Phase, Procedure, Step};
use crate::world::World;

/// Sizes of clock steps: within the timeouts of a promotion, beyond them, and beyond the retention
/// of deduplication records.
const CLOCK_STEPS_MS: &[i64] = &[10_000, 300_000, 3_600_000];

impl World {
    /// Performs the steps in order.
    pub async fn run_operator(&self, steps: &[Step]) -> Result<()> {
        self.let_clients_write().await;
        self.expect_convergence().await?;
        for step in steps {
            // `cluster recover` needs a surviving node.
            if step.procedure == Procedure::Recover && self.site(step.site).size == 1 {
                continue;
            }
            let name = step.procedure.name();
            self.trace(format_args!("{name} at {} ({:?})", self.site(step.site), step.phase));
            Box::pin(self.perform(*step)).await.context(name)?;
            self.expect_convergence().await.context(name)?;
            *self.report.borrow_mut().procedures.entry(name).or_default() += 1;
        }
        Ok(())
    }

    async fn perform(&self, Step { procedure, site, phase }: Step) -> Result<()> {
        let standby = self.site(site.max(1));
        let site = self.site(site);
        match phase {
            Phase::Following => self.sleep_up_to(2_000).await,
            Phase::InitialCopy => self.replace_with_standby(standby).await?,
            Phase::Outage => {
                self.sleep_up_to(2_000).await;
                self.isolate(site);
                self.let_clients_write().await;
            }
        }

        match procedure {
            Procedure::PlannedPromotion => self.switch_over(standby, phase).await,
            Procedure::InterruptedPromotion => self.interrupt_promotion(standby, site).await,
            Procedure::ConcurrentPromotions => self.promote_concurrently().await,
            Procedure::ForcedPromotion => self.fail_over(standby, phase).await,
            Procedure::FailBack => self.fail_over_and_back(standby, phase).await,
            Procedure::Recover => self.recover(site).await,
            Procedure::Rollback => self.roll_back(site, self.let_clients_write()).await,
            Procedure::StaggeredRollback => self.roll_back_staggered(site).await,
            Procedure::RollbackOfPromotion => self.roll_back_promotion(standby).await,
            Procedure::CloneSite => self.rehearse_on_clone(site, phase).await,
            Procedure::DropTable => self.drop_table(site).await,
            Procedure::RestoreStrictTable => self.restore_strict_table().await,
            Procedure::RestoreEventualTable => self.restore_eventual_table(site).await,
            Procedure::ChangeSettings => self.change_settings(site).await,
            Procedure::RaiseRetention => self.raise_retention(site).await,
            Procedure::ExceedRetention => self.exceed_retention(site).await,
            Procedure::Pause => self.pause(site).await,
            Procedure::CutLink => self.cut_link(site).await,
            Procedure::Crash => self.crash(site).await,
            Procedure::ClockAhead => self.step_clock(site, self.random.pick(CLOCK_STEPS_MS)).await,
            Procedure::ClockBehind => {
                self.step_clock(site, -self.random.pick(CLOCK_STEPS_MS)).await
            }
        }
    }

    /// Restores the links, and checks that all sites converge on the acknowledged writes.
    async fn expect_convergence(&self) -> Result<()> {
        self.heal_links();
        self.sleep_up_to(2_000).await;
        let _stopped = self.client_gate.write().await;
        if let Some((site, status)) = self.wait_until_converged_or_failed().await?.first() {
            bail!("a replication failed without a cause: {site} reports {status:?}");
        }
        for site in &self.sites {
            self.check_durability(site, self.tables).await?;
        }
        ensure!(
            self.is_writable(self.primary()),
            "the primary is read-only, but nothing has failed"
        );
        self.trace("the sites have converged");
        self.converged_at.set(Instant::now());
        Ok(())
    }
}
