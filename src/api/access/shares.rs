//! Counts what requests use against the limits of their table and key.
//!
//! Promises: a request without limits is only counted for its table; a client that is over a limit
//! is refused before anything is done, and told when to come again; the size of an answer is
//! counted after it is known.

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

/// The limits that apply to a client's requests for one table.
#[derive(Clone, Debug, Default)]
pub struct Share {
    /// None where only the client's own limits apply, whatever the table.
    table: Option<(TableId, Arc<str>)>,
    /// There are at most two.
    limits: Vec<(ShareId, Limits, String)>,
}

impl Share {
    /// The limits of a client at a table.
    pub fn of(caller: &Caller<'_>, table: &Table) -> Self {
        let mut share = Share::of_table(table);
        share.limits.extend(Share::of_key(caller).limits);
        share
    }

    /// The limits of a table, whichever client asks.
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

    /// The limits of a client, whatever the table.
    pub fn of_key(caller: &Caller<'_>) -> Self {
        let limited = |(id, limits): (KeyId, Limits)| {
            let name = format!("the key {id}");
            (id.into(), limits, name)
        };
        Share { table: None, limits: caller.limits().map(limited).into_iter().collect() }
    }

    /// The limits of background work like a backup: only those of the client's key, and not those
    /// of the table. For this the client needs the rights that a backup needs, or the right to
    /// change the table's limits; otherwise it counts as an ordinary client, whatever it asks for.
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

    /// Admits a request that uses this.
    pub fn admit(&self, service: &Node, usage: Usage) -> Result<(), Problem> {
        admit(service, &[(self, usage)])
    }

    /// Whether there are no limits.
    pub fn is_free(&self) -> bool {
        self.limits.is_empty()
    }

    fn count(&self, service: &Node, usage: Usage) {
        if let Some((table, name)) = &self.table {
            service.table_used(*table, name, usage);
        }
    }

    /// Counts what the request used beyond what it was admitted for.
    pub fn charge(&self, service: &Node, usage: Usage) {
        if usage.reads + usage.writes > 0 {
            self.count(service, usage);
        }
        if !self.limits.is_empty() {
            service.charge_usage(&self.wanted(usage).collect::<Vec<_>>());
        }
    }
}

/// The usage of requests.
pub mod usage {
    use http_body_util::Full;
    use hyper::Response;
    use hyper::body::{Body as _, Bytes};

    use super::Usage;

    /// A read of an item of unknown size.
    pub const READ: Usage = Usage { reads: 1, writes: 0, bytes: 0 };

    /// A write of an item with this many bytes.
    pub fn of_write(bytes: usize) -> Usage {
        Usage { reads: 0, writes: 1, bytes: bytes as u64 }
    }

    /// What a page contains beyond the single item that it was admitted for.
    pub fn of_page(items: usize, bytes: usize) -> Usage {
        Usage { reads: (items as u64).saturating_sub(1), writes: 0, bytes: bytes as u64 }
    }

    /// The bytes in the answer to a read.
    pub fn of_answer(answer: &Response<Full<Bytes>>) -> Usage {
        Usage { bytes: answer.body().size_hint().exact().unwrap_or(0), ..Usage::default() }
    }
}

/// Admits a request under several shares, or refuses it without counting anything.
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
