//! CORS, and protection against cross-site request forgery (CSRF) and DNS rebinding.
//!
//! Any web page can make its visitor's browser send requests to nodes on localhost or the local
//! network.
//!
//! Guarantees: requests that the browser marks as cross-origin are rejected unless the origin is
//! configured, in which case it may also read responses. A node that listens only on loopback with
//! authentication off also validates the `Host` header, because DNS rebinding would otherwise make
//! a hostile page same-origin.

use std::net::IpAddr;
use std::str::FromStr;

use http_body_util::Full;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_METHOD, HOST,
    HeaderName, HeaderValue, ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, StatusCode};

use super::super::headers::RequestHeaders;
use super::super::problem::{Code, Problem};
use super::super::seldom::Seldom;
use super::super::{Body, path};

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
/// The request headers allowed in cross-origin requests, in addition to the CORS-safelisted ones.
const SENT: HeaderValue = HeaderValue::from_static(
    "authorization, content-type, kinfold-context, idempotency-key, prefer, if-none-match, \
     if-match, kinfold-attempt, kinfold-sent, x-request-id, x-amz-target, x-amz-date, \
     x-amz-content-sha256, x-amz-user-agent, amz-sdk-invocation-id, amz-sdk-request",
);
const READ: HeaderValue = HeaderValue::from_static(
    "kinfold-context, kinfold-expires, etag, kinfold-version, kinfold-siblings, kinfold-reconciler, \
     kinfold-reconcile-error, kinfold-warning, retry-after, x-request-id, x-amzn-requestid, x-amz-crc32",
);
const METHODS: HeaderValue = HeaderValue::from_static("GET, HEAD, PUT, PATCH, POST, DELETE");
/// How long browsers may cache a preflight response, in seconds. Many browsers cap this at two
/// hours.
const MAX_AGE: HeaderValue = HeaderValue::from_static("7200");

/// A web origin (scheme, host and port), such as `https://shop.example`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Site {
    is_https: bool,
    /// The host in lower case.
    host: String,
    port: u16,
}

/// The string is not a valid web origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a site is written like https://shop.example or http://localhost:3000, without a path")]
pub struct SiteError;

impl FromStr for Site {
    type Err = SiteError;

    fn from_str(text: &str) -> Result<Self, SiteError> {
        let (scheme, rest) = text.trim().split_once("://").ok_or(SiteError)?;
        let is_https = match scheme.to_ascii_lowercase().as_str() {
            "https" => true,
            "http" => false,
            _ => return Err(SiteError),
        };
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = split(authority).ok_or(SiteError)?;
        Ok(Site { is_https, host, port: port.unwrap_or(if is_https { 443 } else { 80 }) })
    }
}

/// Splits a URI authority into its lowercase host and optional port. Returns `None` if it is
/// invalid.
fn split(authority: &str) -> Option<(String, Option<u16>)> {
    let uri: hyper::http::uri::Authority = authority.parse().ok()?;
    let has_port = uri.port().is_some();
    let is_whole = !authority.contains('@') && has_port == uri.port_u16().is_some();
    is_whole.then(|| (uri.host().to_ascii_lowercase(), uri.port_u16()))
}

/// The `Host` header values that a node accepts when authentication is off.
#[derive(Debug, Default)]
pub struct Hosts {
    /// Allowed host names, in lowercase. IP addresses and single-label names such as `localhost`
    /// are always allowed.
    pub names: Vec<String>,
    /// Whether to log unknown hosts instead of rejecting them. Clusters created by release 0.1 may
    /// be behind a proxy that forwards the client's `Host`.
    pub only_warns: bool,
}

impl Hosts {
    fn has(&self, host: &HeaderValue) -> bool {
        let Some(text) = host.to_str().ok() else {
            return false;
        };
        // Fast path: the host is usually an IP address and port.
        if text.parse::<std::net::SocketAddr>().is_ok() {
            return true;
        }
        let Some((host, _)) = split(text) else {
            return false;
        };
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let bare = bare.strip_suffix('.').unwrap_or(bare);
        // Single-label names cannot be registered publicly, so they cannot be used for DNS
        // rebinding. Proxies send such names; nginx sends its `upstream` name.
        let is_of_nobody = !bare.is_empty() && !bare.contains('.');
        bare.parse::<IpAddr>().is_ok()
            || is_of_nobody
            || bare.ends_with(".localhost")
            || self.names.iter().any(|name| name == bare)
    }
}

/// A node's CORS and `Host` validation settings.
#[derive(Debug, Default)]
pub struct Browsers {
    /// The origins that may send cross-origin requests.
    pub sites: Vec<Site>,
    /// The accepted `Host` values, or `None` to accept any.
    pub hosts: Option<Hosts>,
    warned: Seldom,
}

impl Browsers {
    /// Creates a policy that allows the given origins and hosts.
    pub fn new(sites: Vec<Site>, hosts: Option<Hosts>) -> Self {
        Browsers { sites, hosts, warned: Seldom::default() }
    }

    /// Rejects requests with a disallowed origin or host. For an allowed cross-origin request,
    /// returns the origin to pass to [`add_cors_headers`].
    pub fn check(
        &self,
        said: RequestHeaders,
        parts: &Parts,
        now_ms: impl Fn() -> u64,
    ) -> Result<Option<HeaderValue>, Problem> {
        if let Some(hosts) = &self.hosts {
            self.check_host(hosts, &parts.headers, now_ms)?;
        }
        if !said.has(RequestHeaders::BROWSER) {
            return Ok(None);
        }
        let headers = &parts.headers;
        let origin = headers.get(ORIGIN);
        let site = origin.and_then(|origin| origin.to_str().ok()?.parse::<Site>().ok());
        if let Some(site) = &site
            && self.sites.contains(site)
        {
            return Ok(origin.cloned());
        }
        let is_same = match headers.get(FETCH_SITE) {
            Some(from) => {
                let navigates = matches!(parts.method, Method::GET | Method::HEAD)
                    && headers.get(FETCH_MODE).is_some_and(|mode| mode == "navigate");
                from == "same-origin" || from == "none" || navigates
            }
            None => origin.is_none() || site.is_some_and(|site| is_of_host(&site, headers)),
        };
        if is_same {
            return Ok(None);
        }
        let from = origin.map_or("another site", |origin| origin.to_str().unwrap_or("?"));
        Err(Problem::new(
            Code::CrossSite,
            format_args!(
                "a page of {} had a browser send this; if it may, name the site under origins in \
                 the [access] section of the node's config",
                path::shorten(from)
            ),
        ))
    }

    fn check_host(
        &self,
        hosts: &Hosts,
        headers: &HeaderMap,
        now_ms: impl Fn() -> u64,
    ) -> Result<(), Problem> {
        let Some(host) = headers.get(HOST).filter(|host| !hosts.has(host)) else {
            return Ok(());
        };
        let host = String::from_utf8_lossy(host.as_bytes());
        let host = path::shorten(&host);
        if hosts.only_warns {
            if self.warned.due(now_ms()).is_some() {
                tracing::warn!(
                    host,
                    "a request was for a host that this node does not have; a cluster that is made \
                     anew refuses those. Name the host under hosts in [access]"
                );
            }
            return Ok(());
        }
        Err(Problem::new(
            Code::WrongHost,
            format_args!(
                "this node listens on this machine only, and is not called {host:?}: ask for \
                 localhost, or name the host under hosts in the [access] section of its config"
            ),
        ))
    }

    /// Returns true if responses may depend on the `Origin` header.
    pub fn vary(&self) -> bool {
        !self.sites.is_empty()
    }
}

/// Returns true if the origin's host and port match the request's `Host` header.
fn is_of_host(site: &Site, headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let Some((host, port)) = host.and_then(split) else {
        return false;
    };
    let usual = if site.is_https { 443 } else { 80 };
    host == site.host && port.unwrap_or(usual) == site.port
}

/// Returns true for a CORS preflight request.
pub fn is_preflight(parts: &Parts) -> bool {
    parts.method == Method::OPTIONS && parts.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Builds the response to a CORS preflight request.
pub fn preflight() -> Response<Body> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, METHODS);
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, SENT);
    headers.insert(ACCESS_CONTROL_MAX_AGE, MAX_AGE);
    response
}

/// Adds the CORS headers that let the given origin read the response.
pub fn allow(site: HeaderValue, headers: &mut HeaderMap) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, site);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, READ);
}

/// Adds `Vary: Origin`, so that caches store a separate response per origin.
pub fn tell_varying(headers: &mut HeaderMap) {
    headers.append(VARY, HeaderValue::from_static("Origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(headers: &[(&'static str, &str)]) -> Parts {
        let mut request = hyper::Request::builder().method("PUT").uri("/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("good headers").into_parts().0
    }

    fn browsers() -> Browsers {
        let sites = ["https://shop.example", "http://localhost:3000"];
        Browsers::new(sites.map(|site| site.parse().expect("a site")).to_vec(), None)
    }

    #[test]
    fn pages_of_other_sites_are_refused_unless_they_are_named() {
        let host = ("host", "node:8101");
        for (headers, served) in [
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
            // The exemption for top-level navigation does not apply to PUT.
            (vec![("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")], false),
        ] {
            let mut parts = asked(&[&[host][..], &headers].concat());
            let said = RequestHeaders::by(&parts.headers);
            let found = browsers().check(said, &parts, || 0);
            assert_eq!(found.is_ok(), served, "{headers:?}");
            parts.method = Method::GET;
            if headers.len() == 2 && headers[1].1 == "navigate" {
                assert!(browsers().check(said, &parts, || 0).is_ok());
            }
        }
    }

    #[test]
    fn a_host_is_an_address_or_has_a_name_of_this_node() {
        let hosts = Hosts { names: vec!["a".into(), "kinfold.internal".into()], only_warns: false };
        for (host, has) in [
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
            assert_eq!(hosts.has(&value), has, "{host}");
        }
    }

    #[test]
    fn sites_are_read_as_people_write_them() {
        let site = |text: &str| text.parse::<Site>();
        assert_eq!(site("https://Shop.example/"), site("https://shop.example:443"));
        assert_ne!(site("https://shop.example"), site("http://shop.example"));
        for wrong in ["shop.example", "https://", "https://a/b", "ftp://a", "*", "https://a@b"] {
            assert_eq!(site(wrong), Err(SiteError), "{wrong}");
        }
    }
}
