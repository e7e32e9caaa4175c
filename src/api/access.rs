//! Authentication and authorization of client requests.
//!
//! Guarantees: 401 is checked before 403, and both before any data lookup, so a client cannot
//! distinguish a missing item from a forbidden one. An unknown key id and a wrong secret give the
//! same response in the same time. Every endpoint must declare a [`RequiredPermission`] to compile.
//! Secrets never appear in messages. With authentication off, the cost is one comparison.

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

/// How often the node rechecks that it is in contact with its peers and that its access keys are
/// current.
const LISTEN_EVERY_MS: u64 = 1_000;
/// How many times a request polls for a restarted or resumed node to sync its access keys. The
/// total wait is at most one second.
const SETTLING_LOOKS: usize = 100;
const SETTLING_PAUSE: Duration = Duration::from_millis(10);
/// The `Authorization` scheme for access keys (RFC 6750).
const BEARER: &str = "bearer ";

/// A node's authentication, CORS and audit settings.
#[derive(Debug, Default)]
pub struct Guard {
    pub mode: Mode,
    /// The cluster secrets; `None` if authentication is off.
    pub secrets: Option<Shared>,
    /// How long after losing contact with all peers the node still accepts access keys.
    pub stale_after: Option<Duration>,
    pub browsers: Browsers,
    pub audit: Audit,
    pub memory: Memory,
}

/// Access control state shared between requests: log throttling and cached freshness checks.
#[derive(Debug, Default)]
pub struct Memory {
    told: RefusalLog,
    listened_ms: AtomicU64,
    is_stale: AtomicBool,
    /// When the node last confirmed that its access keys are up to date.
    settled_ms: AtomicU64,
}

/// The reason that a client failed authentication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Denial {
    /// The request has no access key.
    Missing,
    /// The access key does not exist, or its secret is wrong.
    Unknown,
    Expired,
    Revoked,
    /// This node has not yet synced the access keys from its peers.
    Early,
}

impl Denial {
    /// Returns the metrics label for this failure.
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

/// The identity established by authenticating a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Who {
    /// Authentication is off, so the client needs no access key.
    Anyone,
    Key(KeyId),
    /// The request claims to be signed with the cluster secret. The handler verifies the signature.
    Signed,
    Nobody(Denial),
}

/// Returns true for authentication, authorization and rate limit errors (401, 403 and 429).
pub(super) fn is_refusal(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS
    )
}

/// A request's client identity, with the state needed to authorize it.
pub struct Caller<'a> {
    who: Who,
    /// The id of the access key in the request, even if the key is invalid.
    shown: Option<KeyId>,
    /// The remote socket address, if known.
    from: Option<SocketAddr>,
    guard: &'a Guard,
    metrics: &'a Metrics,
    clock: &'a dyn Clock,
    /// The catalog snapshot taken when the request arrived; `None` if authentication is off.
    catalog: Option<Arc<Catalog>>,
    /// Whether this node has been out of contact with its peers for longer than `stale_after`.
    is_stale: bool,
    /// Whether this node is still syncing the access keys from its peers.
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
    /// Authenticates a request from its headers.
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

    /// Returns false while the node is catching up after a restart or pause, during which access
    /// keys may have been revoked. A true result is cached for one second.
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

    /// Waits for the node to sync its access keys, which usually takes milliseconds. Returns false
    /// after one second.
    pub(super) async fn settle(&self, service: &Node, clock: &dyn Clock) -> bool {
        for _ in 0..SETTLING_LOOKS {
            if self.is_settled(service, clock) {
                return true;
            }
            tokio::time::sleep(SETTLING_PAUSE).await;
        }
        false
    }

    /// Returns true if this node has had no peer contact for `stale_after`. A false result is
    /// cached for one second.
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

/// Verifies the access key in the `Authorization` header against the catalog. Returns the principal
/// and the presented key id. `now_us` is the cluster-wide time, so that one skewed clock cannot
/// expire a key.
fn who_shows(
    headers: &HeaderMap,
    catalog: &Catalog,
    now_us: impl Fn() -> u64,
) -> (Who, Option<KeyId>) {
    let mut shown = headers.get_all(AUTHORIZATION).iter();
    let text = match (shown.next(), shown.next()) {
        (Some(one), None) => one.to_str().unwrap_or_default().trim(),
        // Multiple `Authorization` headers are ambiguous.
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
            // Hash the secret anyway, so that timing does not reveal whether the key id exists.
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

/// Returns the principal for an access key whose secret has been verified, checking for revocation
/// and expiry.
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

/// The access key and scope that authorized a read. Long-running responses use this to recheck the
/// permission.
#[derive(Clone, Debug)]
pub struct Standing {
    /// The access key, or `None` if authentication is not enforced.
    key: Option<KeyId>,
    table: Arc<str>,
    partition_key: Option<Vec<u8>>,
}

impl Standing {
    /// Fails if the access key has since expired, been revoked or lost the read permission.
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
    /// Captures the caller's authorization to read a table or partition key, so that it can be
    /// rechecked later.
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

    /// Returns true if this node rejects all access keys because it has lost peer contact and may
    /// have missed revocations.
    pub fn is_shut_out(&self) -> bool {
        self.is_stale && self.guard.mode == Mode::Enforce
    }

    /// Sets the request's remote address.
    pub(super) fn at(mut self, from: Option<SocketAddr>) -> Self {
        self.from = from;
        self
    }

    /// Treats the caller as unauthenticated if the node has not yet synced its access keys.
    pub(super) fn or_early(mut self, is_early: bool) -> Self {
        self.is_early = is_early;
        if let (true, Who::Key(_)) = (is_early, self.who) {
            self.who = Who::Nobody(Denial::Early);
        }
        self
    }

    /// Returns true if authentication is off.
    pub fn is_anyone(&self) -> bool {
        self.who == Who::Anyone
    }

    /// Returns the caller's access key, or `None` if it did not authenticate with one.
    fn key(&self) -> Option<&Key> {
        match self.who {
            Who::Key(id) => self.catalog.as_ref()?.key(id),
            _ => None,
        }
    }

    /// Returns the rate limits of the caller's access key, or `None` if it has none.
    fn limits(&self) -> Option<(KeyId, Limits)> {
        let Who::Key(id) = self.who else {
            return None;
        };
        let limits = self.key()?.limits;
        (!limits.is_none()).then_some((id, limits))
    }

    /// Returns true if the caller may perform `action` on `scope`. Does not log or update metrics.
    pub fn is_allowed(&self, action: Action, scope: Scope<'_>) -> bool {
        if self.guard.mode != Mode::Enforce {
            return true;
        }
        let key = self.key();
        !self.is_stale && key.is_some_and(|key| key.allows(action, scope))
    }

    /// Returns true if the table is visible to the caller, which requires any permission on it.
    pub fn sees(&self, table: &str) -> bool {
        self.guard.mode != Mode::Enforce
            || self.key().is_some_and(|key| key.allow.iter().any(|grant| grant.is_about(table)))
    }

    /// Checks that the caller may perform `action` on `scope`. Fails with 401 if it is
    /// unauthenticated, and otherwise with 403.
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

    /// Fails unless the caller has a valid access key or authentication is not enforced.
    pub fn is_known(&self) -> Result<(), Problem> {
        match self.who {
            Who::Key(_) if !self.is_stale => Ok(()),
            Who::Anyone => Ok(()),
            // Report the failure under `observe`, the weakest permission.
            _ => self.lacks(Action::Observe, ""),
        }
    }

    /// Counts a failed permission check. Rejects the request in `enforce` mode, and only logs it in
    /// `warn` mode.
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

    /// Throttles logging per client and reason. Returns `None` to suppress the message, or else the
    /// number of messages suppressed since the last one, if any.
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

    /// Logs a rejected request and the reason, subject to throttling by [`RejectionLog`].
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

    /// Formats the remote address, plus the `X-Forwarded-For` header if present.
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

    /// Builds the error for a caller that is unauthenticated or lacks the grant `missing`.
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

/// Builds a 403 `forbidden` error that names the missing grant.
fn forbidden(missing: &str) -> Problem {
    Problem::new(Code::Forbidden, format_args!("the key does not allow this: it lacks {missing}"))
        .with_member("missing", missing.into())
}

/// Formats the narrowest grant that allows `action` on `scope`, such as `read:carts`.
fn missing(action: Action, scope: Scope<'_>) -> String {
    match scope {
        Scope::Everything => format!("{action}:*"),
        Scope::Table(table) => format!("{action}:{table}"),
        Scope::Items(table, key) => format!("{action}:{table}/{}", super::path::segment(key)),
    }
}
