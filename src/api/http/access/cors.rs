//! CORS, and protection against cross-site request forgery (CSRF) and DNS rebinding.
//!
//! Any web page can make its visitor's browser send requests to nodes on localhost or the local
//! network.
//!
//! Guarantees: requests that the browser marks as cross-origin are rejected unless the origin is
//! configured, in which case it may also read responses. A node that does not enforce access keys
//! also validates the `Host` header, because DNS rebinding would otherwise make a hostile page
//! same-origin.

use std::net::IpAddr;
use std::str::FromStr;

use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_METHOD, HOST,
    HeaderName, HeaderValue, ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response};

use crate::endpoint::Endpoint;
use crate::headers::HeaderFlags;
use crate::problem::{ErrorCode, Problem};
use crate::response_body::no_content;
use crate::{Body, path};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
/// The request headers allowed in cross-origin requests, in addition to the CORS-safelisted ones.
const ALLOWED_HEADERS: HeaderValue = HeaderValue::from_static(
    "authorization, content-type, kinfold-context, idempotency-key, prefer, if-none-match, \
     if-match, kinfold-attempt, kinfold-sent, x-request-id, x-amz-target, x-amz-date, \
     x-amz-content-sha256, x-amz-user-agent, amz-sdk-invocation-id, amz-sdk-request, \
     x-amz-security-token, content-encoding, cache-control, traceparent, tracestate",
);
const EXPOSED_HEADERS: HeaderValue = HeaderValue::from_static(
    "kinfold-context, kinfold-expires, etag, kinfold-version, kinfold-siblings, kinfold-reconciler, \
     kinfold-conflicts, kinfold-reconcile-error, kinfold-warning, retry-after, x-request-id, x-amzn-requestid, \
     x-amz-crc32, preference-applied, accept-patch",
);
const ALLOWED_METHODS: HeaderValue =
    HeaderValue::from_static("GET, HEAD, PUT, PATCH, POST, DELETE");
/// How long browsers may cache a preflight response, in seconds. Many browsers cap this at two
/// hours.
const PREFLIGHT_MAX_AGE: HeaderValue = HeaderValue::from_static("7200");

/// The wildcard that allows every origin. Only `kinfold dynamodb` accepts it.
pub const ANY_ORIGIN: &str = "*";

/// A web origin (scheme, host and port), such as `https://shop.example`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WebOrigin {
    is_https: bool,
    /// The host in lower case.
    host: String,
    port: u16,
}

/// The string is not a valid web origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an origin is written like https://shop.example or http://localhost:3000, without a path")]
pub struct InvalidOrigin;

impl FromStr for WebOrigin {
    type Err = InvalidOrigin;

    fn from_str(text: &str) -> Result<Self, InvalidOrigin> {
        let (scheme, rest) = text.trim().split_once("://").ok_or(InvalidOrigin)?;
        let is_https = match scheme.to_ascii_lowercase().as_str() {
            "https" => true,
            "http" => false,
            _ => return Err(InvalidOrigin),
        };
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = split_host_port(authority).ok_or(InvalidOrigin)?;
        Ok(WebOrigin { is_https, host, port: port.unwrap_or(if is_https { 443 } else { 80 }) })
    }
}

/// Splits a URI authority into its lowercase host and optional port. Returns `None` if it is
/// invalid.
fn split_host_port(authority: &str) -> Option<(String, Option<u16>)> {
    let uri: hyper::http::uri::Authority = authority.parse().ok()?;
    let has_port = uri.port().is_some();
    let is_valid = !authority.contains('@') && has_port == uri.port_u16().is_some();
    is_valid.then(|| (uri.host().to_ascii_lowercase(), uri.port_u16()))
}

/// The `Host` header values that a node accepts unless it enforces access keys.
#[derive(Debug, Default)]
pub struct AllowedHosts {
    /// Allowed host names, in lowercase. IP addresses and single-label names such as `localhost`
    /// are always allowed.
    pub names: Vec<String>,
}

impl AllowedHosts {
    fn allows(&self, host: &HeaderValue) -> bool {
        let Some(text) = host.to_str().ok() else {
            return false;
        };
        // Fast path: the host is usually an IP address and port.
        if text.parse::<std::net::SocketAddr>().is_ok() {
            return true;
        }
        let Some((host, _)) = split_host_port(text) else {
            return false;
        };
        let normalized_host = host.trim_start_matches('[').trim_end_matches(']');
        let normalized_host = normalized_host.strip_suffix('.').unwrap_or(normalized_host);
        // Allow host names without a dot: they cannot be registered publicly, so they cannot be
        // used for DNS rebinding. For example, nginx sends its `upstream` name as the host.
        let is_single_label = !normalized_host.is_empty() && !normalized_host.contains('.');
        normalized_host.parse::<IpAddr>().is_ok()
            || is_single_label
            || normalized_host.ends_with(".localhost")
            || self.names.iter().any(|name| name == normalized_host)
    }
}

/// A node's CORS and `Host` validation settings.
#[derive(Debug, Default)]
pub struct BrowserPolicy {
    /// The origins that may send cross-origin requests.
    pub allowed_origins: Vec<WebOrigin>,
    /// The accepted `Host` values, or `None` to accept any.
    pub hosts: Option<AllowedHosts>,
    /// Whether the node is `kinfold dynamodb`, which has no config file.
    is_emulator: bool,
    allows_any_origin: bool,
}

impl BrowserPolicy {
    /// Creates a policy that allows the given origins and hosts.
    pub fn new(allowed_origins: Vec<WebOrigin>, hosts: Option<AllowedHosts>) -> Self {
        BrowserPolicy { allowed_origins, hosts, ..BrowserPolicy::default() }
    }

    /// Adapts the policy to `kinfold dynamodb`: SDKs may use any host name, and `origins` may
    /// include [`ANY_ORIGIN`].
    pub fn for_emulator(self, origins: &[String]) -> Self {
        let allows_any_origin = origins.iter().any(|origin| origin == ANY_ORIGIN);
        BrowserPolicy { is_emulator: true, allows_any_origin, ..self }
    }

    /// Returns the origin of a request whose page may read the response, even if it is an error.
    pub fn allowed_origin(
        &self,
        header_flags: HeaderFlags,
        headers: &HeaderMap,
    ) -> Option<HeaderValue> {
        if !header_flags.has(HeaderFlags::BROWSER) {
            return None;
        }
        let origin = headers.get(ORIGIN)?;
        let is_listed =
            parse_origin(origin).is_some_and(|site| self.allowed_origins.contains(&site));
        (self.allows_any_origin || is_listed).then(|| origin.clone())
    }

    /// Adds the CORS headers to a response, given its request's [allowed origin](Self::allowed_origin).
    pub fn add_headers(&self, origin: Option<HeaderValue>, headers: &mut HeaderMap) {
        if self.allows_any_origin || !self.allowed_origins.is_empty() {
            // Caches must store a separate response per origin.
            headers.append(VARY, HeaderValue::from_static("Origin"));
        }
        if let Some(origin) = origin {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS);
        }
    }

    /// Rejects requests with a disallowed origin or host.
    pub fn check(&self, header_flags: HeaderFlags, parts: &Parts) -> Result<(), Problem> {
        self.check_host(header_flags, parts)?;
        let headers = &parts.headers;
        if !header_flags.has(HeaderFlags::BROWSER)
            || self.allows_any_origin
            || self.allowed_origin(header_flags, headers).is_some()
        {
            return Ok(());
        }
        let origin = headers.get(ORIGIN);
        let site = origin.and_then(parse_origin);
        let is_same_origin = match headers.get(SEC_FETCH_SITE) {
            Some(from) => {
                let is_navigation = matches!(parts.method, Method::GET | Method::HEAD)
                    && headers.get(SEC_FETCH_MODE).is_some_and(|mode| mode == "navigate");
                from == "same-origin" || from == "none" || is_navigation
            }
            None => {
                origin.is_none() || site.is_some_and(|site| matches_host_header(&site, headers))
            }
        };
        if is_same_origin {
            return Ok(());
        }
        let from = origin.map_or("another site", |origin| origin.to_str().unwrap_or("?"));
        let remedy = if self.is_emulator {
            "pass the origin to `kinfold dynamodb --origin`"
        } else {
            "add the origin to origins in the [access] section of the node's config"
        };
        Err(Problem::new(
            ErrorCode::CrossSite,
            format_args!(
                "cross-origin request from {} rejected; to allow it, {remedy}",
                path::truncate(from)
            ),
        ))
    }

    fn check_host(&self, header_flags: HeaderFlags, parts: &Parts) -> Result<(), Problem> {
        let Some(hosts) = &self.hosts else { return Ok(()) };
        let Some(host) = parts.headers.get(HOST).filter(|host| !hosts.allows(host)) else {
            return Ok(());
        };
        // Browsers send `Origin` with every POST, so a rebound page cannot pass as an SDK.
        let is_from_sdk = self.is_emulator
            && parts.method == Method::POST
            && (!parts.headers.contains_key(ORIGIN)
                || self.allowed_origin(header_flags, &parts.headers).is_some());
        // A seed can have any name. A page cannot send the `Upgrade` header of a peer's handshake.
        let is_for_peers =
            Endpoint::find(parts.uri.path()).is_some_and(|(endpoint, _)| endpoint.is_peer());
        if is_from_sdk || is_for_peers {
            return Ok(());
        }
        let remedy = if self.is_emulator {
            "use localhost or an IP address"
        } else {
            "use its IP address, or add the host to hosts in the [access] section of its config"
        };
        let host = String::from_utf8_lossy(host.as_bytes());
        Err(Problem::new(
            ErrorCode::WrongHost,
            format_args!(
                "this node does not enforce access keys, so it rejects the unknown host {:?}: {remedy}",
                path::truncate(&host)
            ),
        ))
    }
}

fn parse_origin(origin: &HeaderValue) -> Option<WebOrigin> {
    origin.to_str().ok()?.parse().ok()
}

/// Returns true if the origin's host and port match the request's `Host` header.
fn matches_host_header(site: &WebOrigin, headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let Some((host, port)) = host.and_then(split_host_port) else {
        return false;
    };
    let default_port = if site.is_https { 443 } else { 80 };
    host == site.host && port.unwrap_or(default_port) == site.port
}

/// Returns true for a CORS preflight request.
pub fn is_preflight(parts: &Parts) -> bool {
    parts.method == Method::OPTIONS && parts.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Builds the response to a CORS preflight request.
pub fn preflight_response() -> Response<Body> {
    let mut response = no_content();
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, ALLOWED_METHODS);
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS);
    headers.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_request(headers: &[(&'static str, &str)]) -> Parts {
        let mut request = hyper::Request::builder().method("PUT").uri("/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("good headers").into_parts().0
    }

    fn policy() -> BrowserPolicy {
        let allowed_origins = ["https://shop.example", "http://localhost:3000"];
        BrowserPolicy::new(allowed_origins.map(|site| site.parse().expect("a site")).to_vec(), None)
    }

    #[test]
    fn cross_origin_requests_are_rejected_unless_allowlisted() {
        let host = ("host", "node:8101");
        for (headers, is_allowed) in [
            (vec![], true),
            (vec![("sec-fetch-site", "same-origin")], true),
            (vec![("sec-fetch-site", "none")], true),
            (vec![("sec-fetch-site", "cross-site")], false),
            (vec![("sec-fetch-site", "same-site"), ("origin", "http://node")], false),
            (vec![("origin", "http://node:8101")], true),
            (vec![("origin", "HTTP://NODE:8101")], true),
            (vec![("origin", "http://node")], false),
            (vec![("origin", "null")], false),
            (vec![("origin", "https://evil.example")], false),
            (vec![("origin", "https://shop.example")], true),
            (vec![("origin", "https://shop.example:443"), ("sec-fetch-site", "cross-site")], true),
            (vec![("origin", "http://shop.example")], false),
            (vec![("origin", "http://localhost:3000")], true),
            // A cross-site PUT is rejected even if marked as a top-level navigation: only GET and
            // HEAD navigations are allowed.
            (vec![("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")], false),
        ] {
            let mut parts = put_request(&[&[host][..], &headers].concat());
            let header_flags = HeaderFlags::from_headers(&parts.headers);
            let result = policy().check(header_flags, &parts);
            assert_eq!(result.is_ok(), is_allowed, "{headers:?}");
            parts.method = Method::GET;
            if headers.len() == 2 && headers[1].1 == "navigate" {
                assert!(policy().check(header_flags, &parts).is_ok());
            }
        }
    }

    #[test]
    fn host_must_be_ip_local_name_or_allowlisted() {
        let hosts = AllowedHosts { names: vec!["a".into(), "kinfold.internal".into()] };
        for (host, allows) in [
            ("127.0.0.1:8101", true),
            ("10.0.0.7", true),
            ("[::1]:8101", true),
            ("[::1]", true),
            ("localhost:8101", true),
            ("LOCALHOST", true),
            ("app.localhost:1", true),
            ("a:8101", true),
            ("upstream", true),
            ("kinfold.internal.:8101", true),
            ("evil.example:8101", false),
            ("127.0.0.1.evil.example", false),
            ("localhost.evil.example", false),
            ("user@localhost", false),
            ("", false),
        ] {
            let value = HeaderValue::from_str(host).expect("ASCII");
            assert_eq!(hosts.allows(&value), allows, "{host}");
        }
    }

    #[test]
    fn origin_parsing_normalizes_case_and_default_port() {
        let site = |text: &str| text.parse::<WebOrigin>();
        assert_eq!(site("https://Shop.example/"), site("https://shop.example:443"));
        assert_ne!(site("https://shop.example"), site("http://shop.example"));
        for invalid in ["shop.example", "https://", "https://a/b", "ftp://a", "*", "https://a@b"] {
            assert_eq!(site(invalid), Err(InvalidOrigin), "{invalid}");
        }
    }
}
