//! Enforces per-table and per-access-key rate limits.
//!
//! Guarantees: a request without limits only updates its table's usage statistics. A request over a
//! limit is rejected before it has any effect, with `Retry-After`. Response bytes are charged
//! afterwards, once their size is known.

use std::sync::Arc;

use hyper::header::{HeaderValue, RETRY_AFTER};
use serde_json::json;

use super::super::problem::{Code, Problem};
use super::Caller;
use crate::node::Node;
use crate::protocol::access::limits::{ShareId, Spent, Usage, Wanted};
use crate::protocol::access::{Action, KeyId, Limits, Scope};
use crate::protocol::catalog::Table;
use crate::protocol::id::TableId;

/// The rate limits that apply to one client's requests to one table.
#[derive(Clone, Debug, Default)]
pub struct Share {
    /// The table to charge, or `None` if only the access key's limits apply.
    table: Option<(TableId, Arc<str>)>,
    /// The bucket id, limits and display name of the table and of the access key, for each that is
    /// limited.
    limits: Vec<(ShareId, Limits, String)>,
}

impl Share {
    /// Combines the rate limits of the caller's access key and of the table.
    pub fn of(caller: &Caller<'_>, table: &Table) -> Self {
        let mut share = Share::of_table(table);
        share.limits.extend(Share::of_key(caller).limits);
        share
    }

    /// Returns the table's rate limits, which all clients share.
    pub fn of_table(table: &Table) -> Self {
        let limits = table.definition.limits;
        let limited = || {
            let name = format!("the table {}", table.name);
            (table.id.into(), limits, name)
        };
        Share {
            table: Some((table.id, table.name.clone())),
            limits: (!limits.is_none()).then(limited).into_iter().collect(),
        }
    }

    /// Returns the rate limits of the caller's access key, which span all tables.
    pub fn of_key(caller: &Caller<'_>) -> Self {
        let limited = |(id, limits): (KeyId, Limits)| {
            let name = format!("the key {id}");
            (id.into(), limits, name)
        };
        Share { table: None, limits: caller.limits().map(limited).into_iter().collect() }
    }

    /// Returns the rate limits for background work such as a backup. The table's limits are waived
    /// if the caller has backup permissions (`read` and `observe`) or may change those limits
    /// (`define`). The access key's limits always apply.
    pub fn of_upkeep(caller: &Caller<'_>, table: &Table) -> Self {
        let may = |action| caller.is_allowed(action, Scope::Table(&table.name));
        let mut share = Share::of(caller, table);
        if may(Action::Define) || (may(Action::Read) && may(Action::Observe)) {
            share.limits = Share::of_key(caller).limits;
        }
        share
    }

    fn wanted(&self, usage: Usage) -> impl Iterator<Item = Wanted> {
        self.limits.iter().map(move |(id, limits, _)| (*id, *limits, usage))
    }

    /// Charges `usage`, or fails with 429 if a rate limit is exceeded.
    pub fn admit(&self, service: &Node, usage: Usage) -> Result<(), Problem> {
        admit(service, &[(self, usage)])
    }

    /// Returns true if no rate limit applies.
    pub fn is_free(&self) -> bool {
        self.limits.is_empty()
    }

    fn count(&self, service: &Node, usage: Usage) {
        if let Some((table, name)) = &self.table {
            service.table_used(*table, name, usage);
        }
    }

    /// Charges additional usage that was not known when the request was admitted.
    pub fn charge(&self, service: &Node, usage: Usage) {
        if usage.reads + usage.writes > 0 {
            self.count(service, usage);
        }
        if !self.limits.is_empty() {
            service.charge_usage(&self.wanted(usage).collect::<Vec<_>>());
        }
    }
}

/// The rate limit cost of each kind of request.
pub mod usage {
    use http_body_util::Full;
    use hyper::Response;
    use hyper::body::{Body as _, Bytes};

    use super::Usage;

    /// The cost of reading one item, excluding its size, which is charged later.
    pub const READ: Usage = Usage { reads: 1, writes: 0, bytes: 0 };

    /// Returns the cost of writing one item of `bytes` bytes.
    pub fn of_write(bytes: usize) -> Usage {
        Usage { reads: 0, writes: 1, bytes: bytes as u64 }
    }

    /// Returns the cost of a result page, minus the one read charged on admission.
    pub fn of_page(items: usize, bytes: usize) -> Usage {
        Usage { reads: (items as u64).saturating_sub(1), writes: 0, bytes: bytes as u64 }
    }

    /// Returns the byte cost of a read's response body.
    pub fn of_answer(answer: &Response<Full<Bytes>>) -> Usage {
        Usage { bytes: answer.body().size_hint().exact().unwrap_or(0), ..Usage::default() }
    }
}

/// Charges several rate limit scopes atomically. Fails without charging any if a limit is exceeded.
pub fn admit(service: &Node, all: &[(&Share, Usage)]) -> Result<(), Problem> {
    let wanted: Vec<Wanted> = all.iter().flat_map(|(share, usage)| share.wanted(*usage)).collect();
    if !wanted.is_empty() {
        service.admit_usage(&wanted).map_err(|(place, spent)| {
            let mut names = all.iter().flat_map(|(share, _)| &share.limits);
            let of = names.nth(place).map_or("", |(_, _, name)| name);
            throttled(of, spent)
        })?;
    }
    all.iter().for_each(|(share, usage)| share.count(service, *usage));
    Ok(())
}

fn throttled(of: &str, spent: Spent) -> Problem {
    let Spent { limit, rate, for_ms } = spent;
    let seconds = for_ms.div_ceil(1000).max(1);
    Problem::new(
        Code::Throttled,
        format_args!(
            "{limit} of {of} is {rate}, and spent; nothing was done; come again in {seconds} s, or \
             ask for less at a time"
        ),
    )
    .with(RETRY_AFTER, HeaderValue::from(seconds))
    .with_member("limit", json!(limit))
}
