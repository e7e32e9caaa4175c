//! Checks that the outcomes reported to clients agree with what happened.
//!
//! An account's value is its balance, followed by the ids of all transfers applied to it. The final
//! accounts therefore show which transfers committed. Single-item writes are checked through their
//! histories instead, which omit every write that was reported as not done.

use std::collections::BTreeMap;

use kinfold_strict::request::{Item, Rejection, Response};

/// What a response reports about a write, including the write's earlier attempts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Done,
    NotDone,
    Unknown,
}

impl Outcome {
    /// Interprets a rejection. `was_unknown` is true if an earlier attempt's outcome was unknown.
    pub fn of_rejection(rejection: &Rejection, was_unknown: bool) -> Self {
        match rejection {
            Rejection::QuorumUnmet { may_have_applied: true }
            | Rejection::Indeterminate(_)
            | Rejection::ModuleFailedOnRetry(_)
            | Rejection::DedupRecordExpired => Outcome::Unknown,
            // A node that does not admit a request reports only on that attempt.
            Rejection::NotReady(_) | Rejection::Overloaded if was_unknown => Outcome::Unknown,
            _ => Outcome::NotDone,
        }
    }
}

/// Returns the balance and the transfer ids in an account's value.
fn account_fields(account: Option<&Item>) -> impl Iterator<Item = &str> {
    account.map_or("0", |item| str::from_utf8(&item.value).expect("accounts are text")).split(' ')
}

/// Returns an account's balance, which may be negative. An unwritten account has balance 0.
pub fn balance(account: Option<&Item>) -> i64 {
    let balance = account_fields(account).next().and_then(|text| text.parse().ok());
    balance.expect("balances are integers")
}

/// Returns an account's value after a transfer has changed its balance by `delta`.
pub fn value_after_transfer(account: Option<&Item>, transfer_id: u64, delta: i64) -> String {
    let head = format!("{} {transfer_id}", balance(account) + delta);
    account_fields(account).skip(1).fold(head, |value, id| value + " " + id)
}

/// The outcomes that clients were given for their transfers.
#[derive(Default)]
pub struct ReportedOutcomes {
    /// Transfer ids with their outcomes. A retried transfer can have several entries.
    outcomes: Vec<(u64, Outcome)>,
    /// Describes the first response that contradicted itself.
    violation: Option<String>,
}

impl ReportedOutcomes {
    /// Records an outcome that a client relies on.
    pub fn record(&mut self, transfer_id: u64, outcome: Outcome) {
        self.outcomes.push((transfer_id, outcome));
    }

    /// Checks that every write in a transfer's response has the outcome of the whole transfer.
    pub fn check_parts(&mut self, is_committed: bool, responses: &[Option<Response>]) {
        let is_applied = |response: &Option<Response>| matches!(response, Some(Response::Written { outcome, .. }) if !outcome.is_rejection());
        if responses.iter().any(|response| is_applied(response) != is_committed) {
            let decision = if is_committed { "committed" } else { "aborted" };
            self.violation.get_or_insert_with(|| {
                format!("a transfer {decision}, but reported {responses:?}")
            });
        }
    }

    /// Compares the reported outcomes with the final accounts.
    pub fn check(&self, accounts: &[Option<Item>]) -> Result<(), String> {
        let mut write_counts = BTreeMap::<u64, usize>::new();
        for id in accounts.iter().flat_map(|account| account_fields(account.as_ref()).skip(1)) {
            *write_counts.entry(id.parse().expect("ids are integers")).or_default() += 1;
        }
        for (id, outcome) in &self.outcomes {
            match (outcome, write_counts.get(id).copied().unwrap_or(0)) {
                (Outcome::Done, 2) | (Outcome::NotDone, 0) | (Outcome::Unknown, 0 | 2) => {}
                (_, count) => {
                    return Err(format!(
                        "transfer {id} was reported as {outcome:?}, but changed {count} accounts"
                    ));
                }
            }
        }
        self.violation.clone().map_or(Ok(()), Err)
    }
}
