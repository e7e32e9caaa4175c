//! Identifies the client of a request, and decides what it may do.
//!
//! Promises: the order is fixed, 401 before 403, and both before any lookup, so that a missing item
//! and a forbidden one look alike; an unknown id and a wrong secret get the same answer, after the
//! same time; an endpoint without a [`Right`] does not compile; no text shows a secret. In mode
//! `off` all this costs one comparison.

pub mod audit;
pub mod browsers;
pub mod keys;
mod needs;
mod refusal_log;
pub mod shares;
pub mod signers;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use hyper::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, StatusCode};

use self::audit::Audit;
use self::browsers::Browsers;
use self::refusal_log::{Party, RefusalLog};
use super::headers::{self, RequestHeaders};
use super::path;
use super::problem::{Code, Problem, ProblemCode};
use crate::clock::Clock;
use crate::metrics::Metrics;
use crate::node::Node;
use crate::protocol::access::{Action, Key, KeyId, Limits, Mode, Scope, Token};
use crate::protocol::catalog::Catalog;
use crate::secret::Shared;
use crate::signing;

pub use self::needs::Right;

/// How often the node checks whether it still hears the other members.
const LISTEN_EVERY_MS: u64 = 1_000;
/// How often, and at which intervals, a request checks whether a node that was away has caught up:
/// for a second at most.
const SETTLING_LOOKS: usize = 100;
const SETTLING_PAUSE: Duration = Duration::from_millis(10);
/// The scheme with which keys are sent (RFC 6750).
const BEARER: &str = "bearer ";

/// The node's settings for access.
#[derive(Debug, Default)]
pub struct Guard {
    pub mode: Mode,
    /// The cluster's secret: none in mode `off`.
    pub secrets: Option<Shared>,
    /// How long after the last sign of life from the other members keys are still accepted.
    pub stale_after: Option<Duration>,
    pub browsers: Browsers,
    pub audit: Audit,
    pub memory: Memory,
}

/// The state that a guard keeps between requests.
#[derive(Debug, Default)]
pub struct Memory {
    told: RefusalLog,
    listened_ms: AtomicU64,
    is_stale: AtomicBool,
    /// When the node was last seen to be up to date.
    settled_ms: AtomicU64,
}

/// Why the client of a request is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Denial {
    /// The request has no key.
    Missing,
    /// The cluster has no such key, or its secret is wrong.
    Unknown,
    Expired,
    Revoked,
    /// This node does not know yet which keys are valid.
    Early,
}

impl Denial {
    /// The reason's name in the metrics.
    fn as_str(self) -> &'static str {
        match self {
            Denial::Missing => "no_key",
            Denial::Unknown => "unknown_key",
            Denial::Expired => "expired",
            Denial::Revoked => "revoked",
            Denial::Early => "not_ready",
        }
    }

    fn problem(self) -> Problem {
        let (code, detail) = match self {
            Denial::Missing => (
                Code::Unauthenticated,
                "this cluster serves holders of keys: send Authorization: Bearer kf_…; whoever \
                 runs the cluster makes one with `kinfold access create`",
            ),
            Denial::Unknown => (
                Code::Unauthenticated,
                "this is no key of this cluster; one that was just made may take a moment to reach \
                 all nodes",
            ),
            Denial::Expired => (Code::Expired, "the key has expired; ask for another one"),
            Denial::Revoked => (Code::Revoked, "the key was revoked; ask for another one"),
            Denial::Early => {
                let why = "this node does not know yet which keys there are; try again";
                return Problem::new(Code::NotReady, why);
            }
        };
        Problem::new(code, detail).with(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
    }
}

/// The client of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Who {
    /// Any client: in this mode clients need no key.
    Anyone,
    Key(KeyId),
    /// A client that signed the request with the cluster's secret, if the signature is right.
    Signed,
    Nobody(Denial),
}

/// Whether an answer says that its client lacks a key or a grant, or has used up its limits.
pub(super) fn is_refusal(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS
    )
}

/// The client of a request, with what is needed to judge it.
pub struct Caller<'a> {
    who: Who,
    /// The id of the key in the request, whether that is valid or not.
    shown: Option<KeyId>,
    /// The address that the request came from, if it is known.
    from: Option<SocketAddr>,
    guard: &'a Guard,
    metrics: &'a Metrics,
    clock: &'a dyn Clock,
    /// The catalog from when the request came; none when clients need no key.
    catalog: Option<Arc<Catalog>>,
    /// Whether this node has not heard the other members for too long.
    is_stale: bool,
    /// Whether it does not know yet which keys are valid.
    is_early: bool,
}

impl fmt::Display for Caller<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.who, self.shown) {
            (Who::Signed, _) => f.write_str("a holder of the cluster's secret"),
            (Who::Nobody(Denial::Unknown), Some(id)) => {
                write!(f, "somebody with a key {id} that is none of this cluster's")
            }
            (Who::Nobody(Denial::Unknown), None) => f.write_str("somebody with what is no key"),
            (Who::Anyone | Who::Nobody(Denial::Missing), _) | (_, None) => {
                f.write_str("somebody without a key")
            }
            (Who::Key(_) | Who::Nobody(_), Some(id)) => {
                let key = self.catalog.as_ref().and_then(|catalog| catalog.key(id));
                let name = key.map(|key| &*key.name).unwrap_or_default();
                write!(f, "the key {id} ({name:?})")
            }
        }
    }
}

impl Guard {
    /// Identifies the client that sent a request with these headers.
    pub(super) fn identify<'a>(
        &'a self,
        said: RequestHeaders,
        headers: &HeaderMap,
        service: &Node,
        metrics: &'a Metrics,
        clock: &'a dyn Clock,
    ) -> Caller<'a> {
        let caller = |(who, shown), catalog| Caller {
            who,
            shown,
            from: None,
            guard: self,
            metrics,
            clock,
            catalog,
            is_stale: false,
            is_early: false,
        };
        if self.mode == Mode::Off {
            return caller((Who::Anyone, None), None);
        }
        let catalog = service.catalog();
        let who = match said.has(RequestHeaders::AUTHORIZATION) {
            true => match who_shows(headers, &catalog, || service.shared_us()) {
                (Who::Nobody(Denial::Unknown), shown) if service.readiness().is_err() => {
                    (Who::Nobody(Denial::Early), shown)
                }
                found => found,
            },
            false => (Who::Nobody(Denial::Missing), None),
        };
        Caller {
            is_stale: self.is_stale(service, clock.now().monotonic_ms),
            ..caller(who, Some(catalog))
        }
    }

    /// Whether the node knows which keys are valid. This is checked once a second: after a start or
    /// a standstill of the node, keys may have been revoked meanwhile.
    pub(super) fn is_settled(&self, service: &Node, clock: &dyn Clock) -> bool {
        let now_ms = clock.now().monotonic_ms;
        let last_ms = self.memory.settled_ms.load(Ordering::Relaxed);
        if last_ms > 0 && now_ms < last_ms + LISTEN_EVERY_MS {
            return true;
        }
        let is_settled = !service.is_catching_up();
        if is_settled {
            let settled_ms = &self.memory.settled_ms;
            settled_ms.store(now_ms.max(1), Ordering::Relaxed);
        }
        is_settled
    }

    /// Waits until the node knows which keys are valid, which takes milliseconds, and no longer
    /// than a second. Returns whether it does.
    pub(super) async fn settle(&self, service: &Node, clock: &dyn Clock) -> bool {
        for _ in 0..SETTLING_LOOKS {
            if self.is_settled(service, clock) {
                return true;
            }
            tokio::time::sleep(SETTLING_PAUSE).await;
        }
        false
    }

    /// Whether this node has not heard the other members for too long. This is checked now and
    /// then.
    fn is_stale(&self, service: &Node, now_ms: u64) -> bool {
        let Some(stale_after) = self.stale_after else {
            return false;
        };
        let memory = &self.memory;
        let listened_ms = memory.listened_ms.load(Ordering::Relaxed);
        let was_stale = memory.is_stale.load(Ordering::Relaxed);
        if !was_stale && listened_ms > 0 && now_ms < listened_ms + LISTEN_EVERY_MS {
            return false;
        }
        memory.listened_ms.store(now_ms.max(1), Ordering::Relaxed);
        let silent = service.silent_for();
        let is_stale = silent.is_some_and(|silent| silent >= stale_after);
        if memory.is_stale.swap(is_stale, Ordering::Relaxed) != is_stale {
            match is_stale {
                true => tracing::warn!(
                    "requests with keys are refused: this node has heard no other one since it \
                     started, or for longer than access.stale_after"
                ),
                false => tracing::info!("requests with keys are served: another node was heard"),
            }
        }
        is_stale
    }
}

/// Finds the key in the headers, and checks it against the catalog. Returns the result and the
/// key's id. `now_us` is the time by the clocks of all members, so that a single wrong clock
/// refuses no key.
fn who_shows(
    headers: &HeaderMap,
    catalog: &Catalog,
    now_us: impl Fn() -> u64,
) -> (Who, Option<KeyId>) {
    let mut shown = headers.get_all(AUTHORIZATION).iter();
    let text = match (shown.next(), shown.next()) {
        (Some(one), None) => one.to_str().unwrap_or_default().trim(),
        // With two keys it is unclear which one counts.
        _ => return (Who::Nobody(Denial::Unknown), None),
    };
    if text.starts_with(signing::SCHEME) {
        return (Who::Signed, None);
    }
    let is_bearer =
        text.get(..BEARER.len()).is_some_and(|scheme| scheme.eq_ignore_ascii_case(BEARER));
    if !is_bearer {
        return (Who::Nobody(Denial::Missing), None);
    }
    let Ok(token) = text[BEARER.len()..].trim().parse::<Token>() else {
        return (Who::Nobody(Denial::Unknown), None);
    };
    let known = catalog.key(token.id);
    let is_right = match known {
        Some(key) => key.has(&token.secret),
        None => {
            // This takes as long as for a known key.
            std::hint::black_box(token.secret.hash());
            false
        }
    };
    let who = match is_right {
        true => holder(catalog, token.id, now_us),
        false => Who::Nobody(Denial::Unknown),
    };
    (who, Some(token.id))
}

/// The client that has proven to hold this key.
fn holder(catalog: &Catalog, id: KeyId, now_us: impl Fn() -> u64) -> Who {
    match catalog.key(id) {
        None => Who::Nobody(Denial::Unknown),
        Some(key) if catalog.has_ended(key) => Who::Nobody(Denial::Revoked),
        Some(key) if key.expires_us.is_some() && key.has_expired(now_us()) => {
            Who::Nobody(Denial::Expired)
        }
        Some(_) => Who::Key(id),
    }
}

/// The key by which a client reads a table, or a partition key of it. A long answer uses this to
/// check again whether the key is still valid.
#[derive(Clone, Debug)]
pub struct Standing {
    /// None: every client is allowed to read.
    key: Option<KeyId>,
    table: Arc<str>,
    partition_key: Option<Vec<u8>>,
}

impl Standing {
    /// Refuses a key that has ended since, or that no longer allows this read.
    pub fn check(&self, service: &Node) -> Result<(), Problem> {
        let Some(id) = self.key else {
            return Ok(());
        };
        let scope = match &self.partition_key {
            Some(key) => Scope::Items(&self.table, key),
            None => Scope::Table(&self.table),
        };
        let catalog = service.catalog();
        match catalog.key(id) {
            None => Err(Denial::Unknown.problem()),
            Some(key) if catalog.has_ended(key) => Err(Denial::Revoked.problem()),
            Some(key) if key.has_expired(service.shared_us()) => Err(Denial::Expired.problem()),
            Some(key) if key.allows(Action::Read, scope) => Ok(()),
            Some(_) => Err(forbidden(&missing(Action::Read, scope))),
        }
    }
}

impl Caller<'_> {
    /// The client's standing for a table, or a partition key of it.
    pub fn standing(&self, table: &Arc<str>, partition_key: Option<&[u8]>) -> Standing {
        let enforces = self.guard.mode == Mode::Enforce;
        Standing {
            key: match self.who {
                Who::Key(id) if enforces => Some(id),
                _ => None,
            },
            table: table.clone(),
            partition_key: partition_key.map(<[u8]>::to_vec),
        }
    }

    /// Whether every key is refused here, because the node does not know which ones are valid.
    pub fn is_shut_out(&self) -> bool {
        self.is_stale && self.guard.mode == Mode::Enforce
    }

    /// Adds the address that the request came from.
    pub(super) fn at(mut self, from: Option<SocketAddr>) -> Self {
        self.from = from;
        self
    }

    /// Makes the client unknown if the node does not know yet whether its key is valid.
    pub(super) fn or_early(mut self, is_early: bool) -> Self {
        self.is_early = is_early;
        if let (true, Who::Key(_)) = (is_early, self.who) {
            self.who = Who::Nobody(Denial::Early);
        }
        self
    }

    /// Whether clients need no key here.
    pub fn is_anyone(&self) -> bool {
        self.who == Who::Anyone
    }

    /// The client's key.
    fn key(&self) -> Option<&Key> {
        match self.who {
            Who::Key(id) => self.catalog.as_ref()?.key(id),
            _ => None,
        }
    }

    /// The limits of the client's key, if it has any.
    fn limits(&self) -> Option<(KeyId, Limits)> {
        let Who::Key(id) = self.who else {
            return None;
        };
        let limits = self.key()?.limits;
        (!limits.is_none()).then_some((id, limits))
    }

    /// Whether the client may do this. Does not log or count anything.
    pub fn is_allowed(&self, action: Action, scope: Scope<'_>) -> bool {
        if self.guard.mode != Mode::Enforce {
            return true;
        }
        let key = self.key();
        !self.is_stale && key.is_some_and(|key| key.allows(action, scope))
    }

    /// Whether the client may know of a table: a key sees the tables with which it may do anything.
    pub fn sees(&self, table: &str) -> bool {
        self.guard.mode != Mode::Enforce
            || self.key().is_some_and(|key| key.allow.iter().any(|grant| grant.is_about(table)))
    }

    /// Refuses an action that the client may not do: with 401 when the client is unknown, else with
    /// 403.
    pub fn may(&self, action: Action, scope: Scope<'_>) -> Result<(), Problem> {
        if self.is_anyone() {
            return Ok(());
        }
        let key = self.key();
        if !self.is_stale && key.is_some_and(|key| key.allows(action, scope)) {
            return Ok(());
        }
        self.lacks(action, &missing(action, scope))
    }

    /// Refuses unknown clients.
    pub fn is_known(&self) -> Result<(), Problem> {
        match self.who {
            Who::Key(_) if !self.is_stale => Ok(()),
            Who::Anyone => Ok(()),
            // This is the least right that there is.
            _ => self.lacks(Action::Observe, ""),
        }
    }

    /// Called when the client lacks a right: refuses the request, or only counts it.
    fn lacks(&self, action: Action, missing: &str) -> Result<(), Problem> {
        let reason = match self.who {
            _ if self.is_stale => "stale",
            Who::Nobody(denial) => denial.as_str(),
            Who::Signed => "signed",
            _ => "no_grant",
        };
        self.metrics.insufficient(action.as_str(), reason);
        if self.guard.mode == Mode::Enforce {
            return Err(self.refusal(missing));
        }
        if let Some(unlogged) = self.is_news(action.as_str()) {
            tracing::warn!(
                by = %self, %action, reason, missing, unlogged,
                "a request was served that will be refused once access is enforced"
            );
        }
        Ok(())
    }

    /// Whether the log should mention this client and reason, and if so, how many earlier times
    /// were not logged.
    fn is_news(&self, what: &'static str) -> Option<Option<u64>> {
        let ended = matches!(self.who, Who::Nobody(Denial::Expired | Denial::Revoked));
        let party = match (self.who, self.shown) {
            (Who::Key(id), _) => Party::Key(id),
            (_, Some(id)) if ended => Party::Key(id),
            _ => Party::Stranger(self.from.map(|from| from.ip())),
        };
        let told = &self.guard.memory.told;
        let unlogged = told.due(party, what, self.clock.now().monotonic_ms)?;
        Some((unlogged > 0).then_some(unlogged))
    }

    /// Logs now and then that a request was refused, and why; see [`RefusalLog`].
    pub(super) fn tell_refused(&self, request: &Parts, id: &HeaderValue, why: &ProblemCode) {
        if let Some(unlogged) = self.is_news(why.0) {
            tracing::warn!(
                by = %self, from = self.origin(&request.headers), code = why.0,
                missing = why.1.as_deref(), method = %request.method,
                path = path::shorten(request.uri.path()), id = id.to_str().unwrap_or("?"), unlogged,
                "a client is refused"
            );
        }
    }

    /// The address that the connection came from, and the client's address if a proxy there gives
    /// one.
    pub fn origin(&self, headers: &HeaderMap) -> String {
        let from = match self.from {
            Some(address) => address.to_string(),
            None => "an unknown address".to_owned(),
        };
        match headers.get("x-forwarded-for") {
            Some(client) => {
                let client = headers::text(&String::from_utf8_lossy(client.as_bytes()));
                let client = client.to_str().unwrap_or("?");
                format!("{from}, for {}", path::shorten(client))
            }
            None => from,
        }
    }

    /// The refusal for a client that lacks a grant, or a key.
    fn refusal(&self, missing: &str) -> Problem {
        match self.who {
            _ if self.is_stale => Problem::new(
                Code::NotReady,
                "this node has heard no other one since it started, or for longer than \
                 access.stale_after, and does not know whether keys still hold; ask another node",
            ),
            Who::Nobody(denial) => denial.problem(),
            Who::Signed => Denial::Missing.problem().with_prefix(
                "a request that is signed with the cluster's secret is good for /v1/access/keys \
                 only; ",
            ),
            Who::Anyone | Who::Key(_) => forbidden(missing),
        }
    }
}

/// 403 `forbidden`, with the grant that would be enough.
fn forbidden(missing: &str) -> Problem {
    Problem::new(Code::Forbidden, format_args!("the key does not allow this: it lacks {missing}"))
        .with_member("missing", missing.into())
}

/// The smallest grant that would allow this, in the form that people write.
fn missing(action: Action, scope: Scope<'_>) -> String {
    match scope {
        Scope::Everything => format!("{action}:*"),
        Scope::Table(table) => format!("{action}:{table}"),
        Scope::Items(table, key) => format!("{action}:{table}/{}", super::path::segment(key)),
    }
}
