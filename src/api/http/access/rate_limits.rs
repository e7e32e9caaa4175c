//! Enforces per-table and per-access-key rate limits.
//!
//! Guarantees: a request without limits only updates its table's usage statistics. A request over a
//! limit is rejected before it has any effect, with `Retry-After`. Response bytes are charged
//! afterwards, once their size is known.

use std::sync::Arc;

use hyper::header::{HeaderValue, RETRY_AFTER};
use kinfold_causality::id::TableId;
use kinfold_cluster::access::limits::{BucketCharge, BucketId, LimitExceeded, Usage};
use kinfold_cluster::access::{Action, KeyId, RateLimits, Scope};
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use serde_json::json;

use super::Caller;
use crate::problem::{ErrorCode, Problem};

/// The rate limits that apply to one client's requests to one table.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct RateLimitScope {
    /// The table to charge, or `None` if only the access key's limits apply.
    table: Option<(TableId, Arc<str>)>,
    /// One entry each for the table and the access key, if rate-limited: token bucket id, limits
    /// and display name.
    limits: Vec<(BucketId, RateLimits, String)>,
}

impl RateLimitScope {
    /// Combines the rate limits of the caller's access key and of the table.
    pub fn new(caller: &Caller<'_>, table: &Table) -> Self {
        let mut scope = RateLimitScope::for_table(table);
        scope.limits.extend(RateLimitScope::for_access_key(caller).limits);
        scope
    }

    /// Returns the table's rate limits, which all clients share.
    pub fn for_table(table: &Table) -> Self {
        let limits = table.definition.limits;
        let limit_entry = || {
            let name = format!("the table {}", table.name);
            (table.id.into(), limits, name)
        };
        RateLimitScope {
            table: Some((table.id, table.name.clone())),
            limits: (!limits.is_unlimited()).then(limit_entry).into_iter().collect(),
        }
    }

    /// Returns the rate limits of the caller's access key, which span all tables.
    pub fn for_access_key(caller: &Caller<'_>) -> Self {
        let limit_entry = |(id, limits): (KeyId, RateLimits)| {
            let name = format!("the key {id}");
            (id.into(), limits, name)
        };
        RateLimitScope {
            table: None,
            limits: caller.limits().map(limit_entry).into_iter().collect(),
        }
    }

    /// Returns the rate limits for background work such as a backup. The table's limits are waived
    /// if the caller has backup permissions (`read` and `observe`) or may change those limits
    /// (`define`). The access key's limits always apply.
    pub fn for_background_work(caller: &Caller<'_>, table: &Table) -> Self {
        let is_allowed = |action| caller.is_allowed(action, Scope::Table(&table.name));
        let mut scope = RateLimitScope::new(caller, table);
        if is_allowed(Action::Define) || (is_allowed(Action::Read) && is_allowed(Action::Observe)) {
            scope.limits = RateLimitScope::for_access_key(caller).limits;
        }
        scope
    }

    fn token_requests(&self, usage: Usage) -> impl Iterator<Item = BucketCharge> {
        self.limits.iter().map(move |(id, limits, _)| (*id, *limits, usage))
    }

    /// Charges `usage`, or fails with 429 if a rate limit is exceeded.
    pub fn admit(&self, node: &Node, usage: Usage) -> Result<(), Problem> {
        admit(node, &[(self, usage)])
    }

    /// Returns true if no rate limit applies.
    pub fn is_unlimited(&self) -> bool {
        self.limits.is_empty()
    }

    fn record_table_usage(&self, node: &Node, usage: Usage) {
        if let Some((table, name)) = &self.table {
            node.metrics.record_table_usage(*table, name, usage);
        }
    }

    /// Charges additional usage that was not known when the request was admitted.
    pub fn charge(&self, node: &Node, usage: Usage) {
        if usage.reads + usage.writes > 0 {
            self.record_table_usage(node, usage);
        }
        if !self.limits.is_empty() {
            node.rate_limits.charge(&self.token_requests(usage).collect::<Vec<_>>());
        }
    }
}

/// The rate limit cost of each kind of request.
pub mod usage {
    use http_body_util::Full;
    use hyper::Response;
    use hyper::body::{Body as _, Bytes};

    use super::Usage;

    /// The rate limit cost of reading one item. The response bytes are charged separately, after
    /// the read.
    pub const SINGLE_READ: Usage = Usage { reads: 1, writes: 0, bytes: 0 };

    /// Returns the cost of writing one item of `bytes` bytes.
    pub fn for_write(bytes: usize) -> Usage {
        Usage { reads: 0, writes: 1, bytes: bytes as u64 }
    }

    /// Returns the rate limit cost of a result page, minus the one read already charged when the
    /// request was admitted.
    pub fn for_page(items: usize, bytes: usize) -> Usage {
        Usage { reads: (items as u64).saturating_sub(1), writes: 0, bytes: bytes as u64 }
    }

    /// Returns the byte cost of a read's response body.
    pub fn for_response(response: &Response<Full<Bytes>>) -> Usage {
        Usage { bytes: response.body().size_hint().exact().unwrap_or(0), ..Usage::default() }
    }
}

/// Charges several rate limit scopes atomically. Fails without charging any if a limit is exceeded.
pub fn admit(node: &Node, charges: &[(&RateLimitScope, Usage)]) -> Result<(), Problem> {
    let token_requests: Vec<BucketCharge> =
        charges.iter().flat_map(|(scope, usage)| scope.token_requests(*usage)).collect();
    if !token_requests.is_empty() {
        node.rate_limits.admit(&token_requests).map_err(|(index, limit_error)| {
            let mut names = charges.iter().flat_map(|(scope, _)| &scope.limits);
            let subject = names.nth(index).map_or("", |(_, _, name)| name);
            throttled_error(subject, limit_error)
        })?;
    }
    charges.iter().for_each(|(scope, usage)| scope.record_table_usage(node, *usage));
    Ok(())
}

fn throttled_error(subject: &str, limit_error: LimitExceeded) -> Problem {
    let LimitExceeded { limit, rate, retry_after_ms } = limit_error;
    let seconds = retry_after_ms.div_ceil(1000).max(1);
    Problem::new(
        ErrorCode::Throttled,
        format_args!(
            "{limit} of {subject} is {rate} and was exceeded; nothing was done; retry in \
             {seconds} s, or send smaller requests"
        ),
    )
    .with_header(RETRY_AFTER, HeaderValue::from(seconds))
    .with_field("limit", json!(limit))
}
