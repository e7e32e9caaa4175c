//! Runs each procedure on small sites, and replays random plans.

mod determinism;

use crate::plan::{Phase, Plan, Procedure, Step};
use crate::{Report, run};

const PRIMARY: usize = 0;
const STANDBY: usize = 1;

fn run_successfully(plan: &Plan) -> Report {
    let report = run(plan);
    if let Some(violation) = &report.violation {
        panic!("{}\nviolation: {violation}", report.trace.join("\n"));
    }
    report
}

/// Performs one procedure, checks all invariants, and returns the remedies that were needed.
fn perform(procedure: Procedure, site: usize, site_sizes: &[usize]) -> Vec<&'static str> {
    let steps = vec![Step { procedure, site, phase: Phase::Following }];
    let report = run_successfully(&Plan { seed: 1, site_sizes: site_sizes.to_vec(), steps });
    assert_eq!(report.procedures[procedure.name()], 1);
    report.remedies.into_keys().collect()
}

/// The clock steps back during an outage, when no later progress can correct the lag.
#[test]
fn lag_is_correct_after_a_clock_step_during_an_outage() {
    let step = Step { procedure: Procedure::ClockBehind, site: STANDBY, phase: Phase::Outage };
    run_successfully(&Plan { seed: 3, site_sizes: vec![1, 1], steps: vec![step] });
}

#[test]
fn planned_promotion_loses_no_write() {
    assert!(perform(Procedure::PlannedPromotion, STANDBY, &[1, 3]).is_empty());
}

#[test]
fn second_standby_fails_after_a_promotion() {
    assert!(perform(Procedure::PlannedPromotion, STANDBY, &[1, 1, 1]).contains(&"replace-standby"));
}

#[test]
fn interrupted_promotion_leaves_one_primary() {
    assert!(perform(Procedure::InterruptedPromotion, STANDBY, &[1, 1]).is_empty());
}

#[test]
fn concurrent_promotions_leave_one_primary() {
    assert!(
        perform(Procedure::ConcurrentPromotions, STANDBY, &[1, 1, 1]).contains(&"replace-standby")
    );
}

#[test]
fn forced_promotion_splits_no_transaction() {
    assert!(perform(Procedure::ForcedPromotion, STANDBY, &[3, 1]).is_empty());
}

#[test]
fn versions_grow_through_a_fail_back() {
    assert!(perform(Procedure::FailBack, STANDBY, &[1, 1]).is_empty());
}

#[test]
fn standby_fails_after_the_primary_is_recovered() {
    assert!(perform(Procedure::Recover, PRIMARY, &[3, 1]).contains(&"resync"));
}

#[test]
fn standby_fails_after_it_is_recovered() {
    assert!(perform(Procedure::Recover, STANDBY, &[1, 3]).contains(&"resync"));
}

#[test]
fn standby_fails_after_the_primary_is_rolled_back() {
    assert!(perform(Procedure::Rollback, PRIMARY, &[1, 1]).contains(&"resync"));
}

#[test]
fn standby_catches_up_after_it_is_rolled_back() {
    assert!(perform(Procedure::Rollback, STANDBY, &[1, 1]).is_empty());
}

#[test]
fn standby_fails_after_a_staggered_rollback_of_the_primary() {
    assert!(perform(Procedure::StaggeredRollback, PRIMARY, &[3, 1]).contains(&"resync"));
}

#[test]
fn clone_does_not_affect_production() {
    assert!(perform(Procedure::CloneSite, STANDBY, &[1, 1]).is_empty());
}

#[test]
fn dropped_table_is_copied_again() {
    assert!(perform(Procedure::DropTable, PRIMARY, &[1, 1, 1]).contains(&"add-again"));
}

#[test]
fn standby_fails_after_its_source_is_restored() {
    assert!(perform(Procedure::RestoreStrictTable, PRIMARY, &[1, 1]).contains(&"resync"));
}

#[test]
fn restored_eventual_table_replaces_the_others() {
    assert!(perform(Procedure::RestoreEventualTable, PRIMARY, &[1, 1]).contains(&"resync-table"));
}

#[test]
fn rollback_of_a_promotion_is_reported() {
    assert!(perform(Procedure::RollbackOfPromotion, STANDBY, &[1, 1]).contains(&"make-writable"));
}

#[test]
fn changed_ttl_is_reported_and_copied() {
    assert!(perform(Procedure::ChangeSettings, PRIMARY, &[1, 1]).is_empty());
}

#[test]
fn retention_can_be_raised_during_an_outage() {
    assert!(perform(Procedure::RaiseRetention, PRIMARY, &[1, 1]).is_empty());
}

#[test]
fn replication_fails_after_its_retention() {
    assert!(perform(Procedure::ExceedRetention, PRIMARY, &[1, 1]).contains(&"add-again"));
}

#[test]
fn replication_resumes_after_a_pause() {
    assert!(perform(Procedure::Pause, STANDBY, &[1, 1]).is_empty());
}

#[test]
fn replication_resumes_after_a_link_cut() {
    assert!(perform(Procedure::CutLink, STANDBY, &[1, 1]).is_empty());
}

#[test]
fn replication_resumes_after_a_crash() {
    assert!(perform(Procedure::Crash, STANDBY, &[1, 3]).is_empty());
}

#[test]
fn lag_is_correct_after_the_clock_was_ahead() {
    assert!(perform(Procedure::ClockAhead, STANDBY, &[1, 1]).is_empty());
}

#[test]
fn lag_is_correct_after_the_clock_was_behind() {
    assert!(perform(Procedure::ClockBehind, STANDBY, &[1, 1]).is_empty());
}

/// The standby's clock steps back while a transaction is buffered.
#[test]
fn lag_includes_a_change_that_was_pulled_before_a_clock_step() {
    run_successfully(&Plan::from_seed(7_300_899, 2));
}

/// The standby's nodes return to different snapshots while the link is cut.
#[test]
fn staggered_rollback_of_a_standby_is_reported_without_its_source() {
    run_successfully(&Plan::from_seed(7_300_292, 2));
}
