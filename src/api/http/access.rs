//! Authentication and authorization of client requests.
//!
//! Guarantees: 401 is checked before 403, and both before any data lookup, so a client cannot
//! distinguish a missing item from a forbidden one. An unknown key id and a wrong secret give the
//! same response in the same time. Every endpoint must declare a [`RequiredPermission`] to compile.
//! Secrets never appear in messages. With authentication off, the cost is one comparison.

pub mod audit;
pub mod cors;
pub mod keys;
mod permissions;
pub mod rate_limits;
mod rejection_log;
pub mod signing_secrets;
mod states;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use hyper::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, StatusCode};
use kinfold_base::clock::Clock;
use kinfold_base::secret::SharedSecrets;
use kinfold_base::signing;
use kinfold_cluster::access::{AccessKey, Action, AuthMode, KeyId, RateLimits, Scope, Token};
use kinfold_cluster::catalog::Catalog;
use kinfold_node::Node;
use kinfold_node::metrics::Metrics;

use self::audit::AuditLog;
use self::cors::BrowserPolicy;
use self::rejection_log::{ClientId, RejectionLog};
use crate::headers::{self, HeaderFlags};
use crate::path;
use crate::problem::{ErrorCode, Problem, ProblemCode, bounded_message};

pub use self::permissions::RequiredPermission;
pub use self::states::StateAccess;

/// How often the node rechecks that it is in contact with its peers and that its access keys are
/// current.
const FRESHNESS_CHECK_INTERVAL_MS: u64 = 1_000;
/// Maximum number of times a request checks whether this node has synced access keys after a
/// restart or pause. The total wait is at most one second.
const KEY_SYNC_MAX_POLLS: usize = 100;
const KEY_SYNC_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The `Authorization` scheme for access keys (RFC 6750).
const BEARER_PREFIX: &str = "bearer ";

/// A node's authentication, CORS and audit settings.
#[derive(Debug, Default)]
pub struct AccessControl {
    pub mode: AuthMode,
    /// The cluster secrets; `None` if authentication is off.
    pub secrets: Option<SharedSecrets>,
    /// How long after losing contact with all peers the node still accepts access keys.
    pub stale_after: Option<Duration>,
    pub browser_policy: BrowserPolicy,
    pub audit: AuditLog,
    pub state: AccessState,
}

/// Access control state shared between requests: log throttling and cached freshness checks.
#[derive(Debug, Default)]
pub struct AccessState {
    rejection_log: RejectionLog,
    staleness_checked_ms: AtomicU64,
    is_stale: AtomicBool,
    /// When the node last confirmed that its access keys are up to date.
    keys_synced_ms: AtomicU64,
}

/// The reason that a client failed authentication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuthFailure {
    /// The request has no access key.
    MissingKey,
    /// The access key does not exist, or its secret is wrong.
    UnknownKey,
    /// A signed request names an existing access key, but its signature is invalid.
    InvalidSignature,
    Expired,
    Revoked,
    /// This node has not yet synced the access keys from its peers.
    KeysNotSynced,
}

impl AuthFailure {
    /// Returns the metrics label for this failure.
    fn as_str(self) -> &'static str {
        match self {
            AuthFailure::MissingKey => "no_key",
            AuthFailure::UnknownKey | AuthFailure::InvalidSignature => "unknown_key",
            AuthFailure::Expired => "expired",
            AuthFailure::Revoked => "revoked",
            AuthFailure::KeysNotSynced => "not_ready",
        }
    }

    fn problem(self) -> Problem {
        let (code, detail) = match self {
            AuthFailure::MissingKey => (
                ErrorCode::Unauthenticated,
                "authentication required: send Authorization: Bearer kf_…; an administrator can \
                 create an access key with `kinfold access create`",
            ),
            AuthFailure::UnknownKey | AuthFailure::InvalidSignature => (
                ErrorCode::Unauthenticated,
                "unknown access key; a new key may take a moment to reach all nodes",
            ),
            AuthFailure::Expired => {
                (ErrorCode::AccessKeyExpired, "the key has expired; request a new one")
            }
            AuthFailure::Revoked => {
                (ErrorCode::AccessKeyRevoked, "the key was revoked; request a new one")
            }
            AuthFailure::KeysNotSynced => {
                let reason = "this node has not received the access keys yet; try again";
                return Problem::new(ErrorCode::NotReady, reason);
            }
        };
        Problem::new(code, detail).with_header(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
    }
}

/// The identity established by authenticating a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Principal {
    /// Authentication is off, so the client needs no access key.
    AuthDisabled,
    Key(KeyId),
    /// The request claims to be signed with the cluster secret. The handler verifies the signature.
    ClusterSecret,
    Unauthenticated(AuthFailure),
}

/// Returns true for authentication, authorization and rate limit errors (401, 403 and 429).
pub(super) fn is_access_error(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS
    )
}

/// A request's client identity, with the state needed to authorize it.
pub struct Caller<'a> {
    principal: Principal,
    /// The id of the access key in the request, even if the key is invalid.
    presented_key_id: Option<KeyId>,
    /// The remote socket address, if known.
    remote_addr: Option<SocketAddr>,
    access_control: &'a AccessControl,
    metrics: &'a Metrics,
    clock: &'a dyn Clock,
    /// The catalog snapshot taken when the request arrived; `None` if authentication is off.
    catalog: Option<Arc<Catalog>>,
    /// Whether this node has been out of contact with its peers for longer than `stale_after`.
    is_stale: bool,
    /// Whether this node is still syncing the access keys from its peers.
    keys_not_synced: bool,
}

impl fmt::Display for Caller<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.principal, self.presented_key_id) {
            (Principal::ClusterSecret, _) => f.write_str("a holder of the cluster's secret"),
            (Principal::Unauthenticated(AuthFailure::UnknownKey), Some(id)) => {
                write!(f, "a client with unknown key {id}")
            }
            (Principal::Unauthenticated(AuthFailure::UnknownKey), None) => {
                f.write_str("a client with a malformed key")
            }
            (Principal::AuthDisabled | Principal::Unauthenticated(AuthFailure::MissingKey), _)
            | (_, None) => f.write_str("a client without a key"),
            (Principal::Key(_) | Principal::Unauthenticated(_), Some(id)) => {
                let key = self.catalog.as_ref().and_then(|catalog| catalog.key(id));
                let name = key.map(|key| &*key.name).unwrap_or_default();
                if self.principal == Principal::Unauthenticated(AuthFailure::InvalidSignature) {
                    f.write_str("a client with an invalid signature for ")?;
                }
                write!(f, "the key {id} ({name:?})")
            }
        }
    }
}

impl AccessControl {
    /// Authenticates a request from its headers.
    pub(super) fn authenticate<'a>(
        &'a self,
        header_flags: HeaderFlags,
        headers: &HeaderMap,
        node: &Node,
        metrics: &'a Metrics,
        clock: &'a dyn Clock,
    ) -> Caller<'a> {
        let caller = |(principal, presented_key_id), catalog| Caller {
            principal,
            presented_key_id,
            remote_addr: None,
            access_control: self,
            metrics,
            clock,
            catalog,
            is_stale: false,
            keys_not_synced: false,
        };
        if self.mode == AuthMode::Off {
            return caller((Principal::AuthDisabled, None), None);
        }
        let catalog = node.catalog();
        let principal = if header_flags.has(HeaderFlags::AUTHORIZATION) {
            match authenticate_header(headers, &catalog, || node.cluster.cluster_time_us()) {
                (Principal::Unauthenticated(AuthFailure::UnknownKey), presented_key_id)
                    if node.readiness.check().is_err() =>
                {
                    (Principal::Unauthenticated(AuthFailure::KeysNotSynced), presented_key_id)
                }
                auth_result => auth_result,
            }
        } else {
            (Principal::Unauthenticated(AuthFailure::MissingKey), None)
        };
        Caller {
            is_stale: self.is_stale(node, clock.now().monotonic_ms),
            ..caller(principal, Some(catalog))
        }
    }

    /// Returns false while the node is catching up after a restart or pause, during which access
    /// keys may have been revoked. A true result is cached for one second.
    pub(super) fn keys_are_synced(&self, node: &Node, clock: &dyn Clock) -> bool {
        let now_ms = clock.now().monotonic_ms;
        let last_ms = self.state.keys_synced_ms.load(Ordering::Relaxed);
        if last_ms > 0 && now_ms < last_ms + FRESHNESS_CHECK_INTERVAL_MS {
            return true;
        }
        let keys_are_synced = !node.cluster.is_catching_up();
        if keys_are_synced {
            let keys_synced_ms = &self.state.keys_synced_ms;
            keys_synced_ms.store(now_ms.max(1), Ordering::Relaxed);
        }
        keys_are_synced
    }

    /// Waits for the node to sync its access keys, which usually takes milliseconds. Returns false
    /// after one second.
    pub(super) async fn wait_for_key_sync(&self, node: &Node, clock: &dyn Clock) -> bool {
        for _ in 0..KEY_SYNC_MAX_POLLS {
            if self.keys_are_synced(node, clock) {
                return true;
            }
            tokio::time::sleep(KEY_SYNC_POLL_INTERVAL).await;
        }
        false
    }

    /// Returns true if this node has had no peer contact for `stale_after`. A false result is
    /// cached for one second.
    fn is_stale(&self, node: &Node, now_ms: u64) -> bool {
        let Some(stale_after) = self.stale_after else {
            return false;
        };
        let state = &self.state;
        let staleness_checked_ms = state.staleness_checked_ms.load(Ordering::Relaxed);
        let was_stale = state.is_stale.load(Ordering::Relaxed);
        if !was_stale
            && staleness_checked_ms > 0
            && now_ms < staleness_checked_ms + FRESHNESS_CHECK_INTERVAL_MS
        {
            return false;
        }
        state.staleness_checked_ms.store(now_ms.max(1), Ordering::Relaxed);
        let isolated_for = node.cluster.time_since_peer_contact();
        let is_stale = isolated_for.is_some_and(|isolated_for| isolated_for >= stale_after);
        if state.is_stale.swap(is_stale, Ordering::Relaxed) != is_stale {
            if is_stale {
                tracing::warn!(
                    "rejecting authenticated requests: no peer contact since startup or for longer than access.stale_after"
                )
            } else {
                tracing::info!("peer contact restored; serving authenticated requests again")
            }
        }
        is_stale
    }
}

/// Verifies the access key in the `Authorization` header against the catalog. Returns the principal
/// and the presented key id. `now_us` is the cluster-wide time, so that one skewed clock cannot
/// expire a key.
fn authenticate_header(
    headers: &HeaderMap,
    catalog: &Catalog,
    now_us: impl Fn() -> u64,
) -> (Principal, Option<KeyId>) {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let text = match (values.next(), values.next()) {
        (Some(value), None) => value.to_str().unwrap_or_default().trim(),
        // Reject requests with multiple `Authorization` headers, which are ambiguous.
        _ => return (Principal::Unauthenticated(AuthFailure::UnknownKey), None),
    };
    if text.starts_with(signing::AUTH_SCHEME) {
        return (Principal::ClusterSecret, None);
    }
    let is_bearer = text
        .get(..BEARER_PREFIX.len())
        .is_some_and(|scheme| scheme.eq_ignore_ascii_case(BEARER_PREFIX));
    if !is_bearer {
        return (Principal::Unauthenticated(AuthFailure::MissingKey), None);
    }
    let Ok(token) = text[BEARER_PREFIX.len()..].trim().parse::<Token>() else {
        return (Principal::Unauthenticated(AuthFailure::UnknownKey), None);
    };
    let stored_key = catalog.key(token.id);
    let secret_matches = match stored_key {
        Some(key) => key.matches_secret(&token.secret),
        None => {
            // Hash the secret anyway, so that timing does not reveal whether the key id exists.
            std::hint::black_box(token.secret.hash());
            false
        }
    };
    let principal = if secret_matches {
        principal_for_key(catalog, token.id, now_us)
    } else {
        Principal::Unauthenticated(AuthFailure::UnknownKey)
    };
    (principal, Some(token.id))
}

/// Returns the principal for an access key whose secret has been verified, checking for revocation
/// and expiry.
fn principal_for_key(catalog: &Catalog, id: KeyId, now_us: impl Fn() -> u64) -> Principal {
    match catalog.key(id) {
        None => Principal::Unauthenticated(AuthFailure::UnknownKey),
        Some(key) if catalog.is_effectively_revoked(key) => {
            Principal::Unauthenticated(AuthFailure::Revoked)
        }
        Some(key) if key.expires_at_us.is_some() && key.has_expired(now_us()) => {
            Principal::Unauthenticated(AuthFailure::Expired)
        }
        Some(_) => Principal::Key(id),
    }
}

/// The access key and scope that authorized a read. Long-running responses use this to recheck the
/// permission.
#[derive(Clone, Debug)]
pub struct ReadAuthorization {
    /// The access key, or `None` if authentication is not enforced.
    key: Option<KeyId>,
    table: Arc<str>,
    partition_key: Option<Vec<u8>>,
    stale_after: Option<Duration>,
    /// Whether the response has stored states, which also need `define`.
    has_states: bool,
}

impl ReadAuthorization {
    /// Fails if the access key has since expired, been revoked or lost the read permission, or if
    /// the node has been isolated for `stale_after`.
    pub fn check(&self, node: &Node) -> Result<(), Problem> {
        if self.has_states {
            let whole_table = ReadAuthorization { partition_key: None, ..self.clone() };
            whole_table.check_action(node, Action::Define)?;
        }
        self.check_action(node, Action::Read)
    }

    /// Makes [`ReadAuthorization::check`] also require the permission to see stored states.
    pub fn with_states(self) -> Self {
        ReadAuthorization { has_states: true, ..self }
    }

    /// Like [`ReadAuthorization::check`], for another action on the same scope.
    pub fn check_action(&self, node: &Node, action: Action) -> Result<(), Problem> {
        let Some(id) = self.key else {
            return Ok(());
        };
        if self.stale_after.is_some() && node.cluster.time_since_peer_contact() >= self.stale_after
        {
            return Err(stale_keys_error());
        }
        let scope = match &self.partition_key {
            Some(key) => Scope::Items(&self.table, key),
            None => Scope::Table(&self.table),
        };
        let catalog = node.catalog();
        match catalog.key(id) {
            None => Err(AuthFailure::UnknownKey.problem()),
            Some(key) if catalog.is_effectively_revoked(key) => Err(AuthFailure::Revoked.problem()),
            Some(key) if key.has_expired(node.cluster.cluster_time_us()) => {
                Err(AuthFailure::Expired.problem())
            }
            Some(key) if key.allows(action, scope) => Ok(()),
            Some(_) => Err(forbidden(&required_grant(action, scope))),
        }
    }
}

impl Caller<'_> {
    /// Captures the caller's authorization to read a table or partition key, so that it can be
    /// rechecked later.
    pub fn read_authorization(
        &self,
        table: &Arc<str>,
        partition_key: Option<&[u8]>,
    ) -> ReadAuthorization {
        let is_enforced = self.access_control.mode == AuthMode::Enforce;
        ReadAuthorization {
            key: match self.principal {
                Principal::Key(id) if is_enforced => Some(id),
                _ => None,
            },
            table: table.clone(),
            partition_key: partition_key.map(<[u8]>::to_vec),
            stale_after: self.access_control.stale_after,
            has_states: false,
        }
    }

    /// Returns the caller that issued a token, whose signature has been verified. `key` is `None` if
    /// the issuer had no access key.
    pub fn token_issuer(&self, node: &Node, key: Option<KeyId>) -> Self {
        let principal = match (&self.catalog, key) {
            (None, _) => Principal::AuthDisabled,
            _ if self.keys_not_synced => Principal::Unauthenticated(AuthFailure::KeysNotSynced),
            (Some(catalog), Some(id)) => {
                principal_for_key(catalog, id, || node.cluster.cluster_time_us())
            }
            (Some(_), None) => Principal::Unauthenticated(AuthFailure::MissingKey),
        };
        Caller { principal, presented_key_id: key, catalog: self.catalog.clone(), ..*self }
    }

    /// Returns true if this node rejects all access keys because it has lost peer contact and may
    /// have missed revocations.
    pub fn rejects_all_keys(&self) -> bool {
        self.is_stale && self.access_control.mode == AuthMode::Enforce
    }

    /// Sets the request's remote address.
    pub(super) fn with_remote_addr(mut self, remote_addr: Option<SocketAddr>) -> Self {
        self.remote_addr = remote_addr;
        self
    }

    /// Treats the caller as unauthenticated if the node has not yet synced its access keys.
    pub(super) fn with_keys_not_synced(mut self, keys_not_synced: bool) -> Self {
        self.keys_not_synced = keys_not_synced;
        if let (true, Principal::Key(_)) = (keys_not_synced, self.principal) {
            self.principal = Principal::Unauthenticated(AuthFailure::KeysNotSynced);
        }
        self
    }

    /// Returns true if authentication is off.
    pub fn is_auth_disabled(&self) -> bool {
        self.principal == Principal::AuthDisabled
    }

    /// Returns the caller's access key, or `None` if the caller did not authenticate with an access
    /// key.
    fn key(&self) -> Option<&AccessKey> {
        match self.principal {
            Principal::Key(id) => self.catalog.as_ref()?.key(id),
            _ => None,
        }
    }

    /// Returns the id and rate limits of the caller's access key, or `None` if there is no key or
    /// the key is unlimited.
    fn limits(&self) -> Option<(KeyId, RateLimits)> {
        let Principal::Key(id) = self.principal else {
            return None;
        };
        let limits = self.key()?.limits;
        (!limits.is_unlimited()).then_some((id, limits))
    }

    /// Returns true if the caller may perform `action` on `scope`. Does not log or update metrics.
    pub fn is_allowed(&self, action: Action, scope: Scope<'_>) -> bool {
        if self.access_control.mode != AuthMode::Enforce {
            return true;
        }
        let key = self.key();
        !self.is_stale && key.is_some_and(|key| key.allows(action, scope))
    }

    /// Returns true if the table is visible to the caller, which requires at least one permission
    /// on the table.
    pub fn can_see_table(&self, table: &str) -> bool {
        self.access_control.mode != AuthMode::Enforce
            || self
                .key()
                .is_some_and(|key| key.grants.iter().any(|grant| grant.matches_table(table)))
    }

    /// Checks that the caller may perform `action` on `scope`. Fails with 401 if the caller is
    /// unauthenticated, or with 403 if the caller lacks the permission.
    pub fn authorize(&self, action: Action, scope: Scope<'_>) -> Result<(), Problem> {
        if self.is_auth_disabled() {
            return Ok(());
        }
        let key = self.key();
        if !self.is_stale && key.is_some_and(|key| key.allows(action, scope)) {
            return Ok(());
        }
        self.deny_or_warn(action, &required_grant(action, scope))
    }

    /// Fails unless the caller has a valid access key or authentication is not enforced.
    pub fn require_authenticated(&self) -> Result<(), Problem> {
        match self.principal {
            Principal::Key(_) if !self.is_stale => Ok(()),
            Principal::AuthDisabled => Ok(()),
            // Deny the request (or warn), labelling the failure in metrics and logs with `observe`,
            // the weakest permission.
            _ => self.deny_or_warn(Action::Observe, ""),
        }
    }

    /// Counts a failed permission check. Rejects the request in `enforce` mode, and only logs it in
    /// `warn` mode.
    fn deny_or_warn(&self, action: Action, missing: &str) -> Result<(), Problem> {
        let reason = match self.principal {
            _ if self.is_stale => "stale",
            Principal::Unauthenticated(failure) => failure.as_str(),
            Principal::ClusterSecret => "signed",
            _ => "no_grant",
        };
        self.metrics.record_unauthorized(action.as_str(), reason);
        if self.access_control.mode == AuthMode::Enforce {
            return Err(self.access_error(missing));
        }
        if let Some(unlogged) = self.should_log(action.as_str()) {
            tracing::warn!(
                by = %self, %action, reason, missing, unlogged,
                "a request was served that will be rejected once access is enforced"
            );
        }
        Ok(())
    }

    /// Throttles logging per client and reason. Returns `None` to suppress the message, or else the
    /// number of messages suppressed since the last one, if any.
    fn should_log(&self, reason: &'static str) -> Option<Option<u64>> {
        let names_existing_key = matches!(
            self.principal,
            Principal::Unauthenticated(
                AuthFailure::Expired | AuthFailure::Revoked | AuthFailure::InvalidSignature
            )
        );
        let client = match (self.principal, self.presented_key_id) {
            (Principal::Key(id), _) => ClientId::Key(id),
            (_, Some(id)) if names_existing_key => ClientId::Key(id),
            _ => ClientId::Anonymous(self.remote_addr.map(|remote_addr| remote_addr.ip())),
        };
        let rejection_log = &self.access_control.state.rejection_log;
        let suppressed_count =
            rejection_log.should_log(client, reason, self.clock.now().monotonic_ms)?;
        Some((suppressed_count > 0).then_some(suppressed_count))
    }

    /// Logs a rejected request and the reason, subject to throttling by [`RejectionLog`].
    pub(super) fn log_rejection(&self, request: &Parts, id: &HeaderValue, reason: &ProblemCode) {
        if let Some(unlogged) = self.should_log(reason.0) {
            tracing::warn!(
                by = %self, from = self.remote_address(&request.headers), code = reason.0,
                missing = reason.1.as_deref(), method = %request.method,
                path = path::truncate(request.uri.path()), id = id.to_str().unwrap_or("?"), unlogged,
                "client request rejected"
            );
        }
    }

    /// Formats the remote address, plus the `X-Forwarded-For` header if present.
    pub fn remote_address(&self, headers: &HeaderMap) -> String {
        let remote_addr = match self.remote_addr {
            Some(address) => address.to_string(),
            None => "an unknown address".to_owned(),
        };
        match headers.get("x-forwarded-for") {
            Some(client) => {
                let client = headers::sanitized_value(&String::from_utf8_lossy(client.as_bytes()));
                let client = client.to_str().unwrap_or("?");
                format!("{remote_addr}, for {}", path::truncate(client))
            }
            None => remote_addr,
        }
    }

    /// Builds the error for a caller that is unauthenticated or lacks `missing_grant`.
    fn access_error(&self, missing_grant: &str) -> Problem {
        match self.principal {
            _ if self.is_stale => stale_keys_error(),
            Principal::Unauthenticated(failure) => failure.problem(),
            Principal::ClusterSecret => AuthFailure::MissingKey.problem().with_prefix(
                "a request that is signed with the cluster's secret is valid for /v1/access/keys \
                 only; ",
            ),
            Principal::AuthDisabled | Principal::Key(_) => forbidden(missing_grant),
        }
    }
}

/// Builds the error of a node that has been isolated for so long that it may have missed
/// revocations.
fn stale_keys_error() -> Problem {
    Problem::new(
        ErrorCode::NotReady,
        "this node cannot validate access keys: no peer contact since startup or for longer than \
         access.stale_after; try another node",
    )
}

/// Builds a 403 `forbidden` error that names the missing grant.
fn forbidden(missing_grant: &str) -> Problem {
    Problem::new(
        ErrorCode::Forbidden,
        format_args!("permission denied: the access key lacks {missing_grant}"),
    )
    .with_field("missing", missing_grant.into())
}

/// Formats the narrowest grant that allows `action` on `scope`, such as `read:carts`.
fn required_grant(action: Action, scope: Scope<'_>) -> String {
    match scope {
        Scope::Cluster => format!("{action}:*"),
        Scope::Table(table) => bounded_message(format_args!("{action}:{table}")),
        Scope::Items(table, key) => {
            bounded_message(format_args!("{action}:{table}/{}", path::segment(key)))
        }
    }
}
