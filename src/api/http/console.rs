//! `/console`: serves the static files of the web console.
//!
//! Guarantees: all files are embedded in the binary. The Content Security Policy allows only these
//! files and requests to this node, and forbids framing. The files contain no data, so they need no
//! access key. The console fetches data through the API, with a key that the user enters.

use std::future::ready;
use std::sync::LazyLock;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use http_body_util::Full;
use hyper::header::{
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, HeaderValue, IF_NONE_MATCH, LOCATION,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{HeaderMap, Response, StatusCode};
use sha2::{Digest as _, Sha256};

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::headers::{NO_SNIFFING, set_etag};
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::{ApiRequest, ApiResult, Body};

/// The Content Security Policy: allows only the console's own files and requests to this node.
const CONSOLE_CSP: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
     img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);
const NO_REFERRER: HeaderValue = HeaderValue::from_static("no-referrer");
const OPENER_POLICY: HeaderName = HeaderName::from_static("cross-origin-opener-policy");
const SAME_ORIGIN: HeaderValue = HeaderValue::from_static("same-origin");

/// The file served at `/console`.
const INDEX_FILE: &str = "index.html";

/// An embedded console file and its ETag.
struct StaticFile {
    name: &'static str,
    bytes: &'static [u8],
    /// A content hash, so that browsers reload the file after an upgrade.
    etag: HeaderValue,
}

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        static FILES: LazyLock<Vec<StaticFile>> = LazyLock::new(|| {
            vec![$(StaticFile::new($name, include_bytes!(concat!("console/", $name)))),*]
        });
    };
}

files![
    "api.js",
    "changes.js",
    "cluster.js",
    "conflicts.js",
    "counterexample.js",
    "create-table.js",
    "dom.js",
    "dry-run.js",
    "history.js",
    "hot-keys.js",
    "index.html",
    "indexes.js",
    "item-api.js",
    "item.js",
    "items.js",
    "jobs.js",
    "json.js",
    "main.js",
    "metrics.js",
    "module-fit.js",
    "module-logs.js",
    "modules.js",
    "playground.js",
    "quorums.js",
    "replication.js",
    "ring.js",
    "strict.js",
    "style.css",
    "tables.js",
    "text.js",
    "types.js",
    "ui.js",
    "value-form.js",
    "value.js",
    "write.js",
];

impl StaticFile {
    fn new(name: &'static str, bytes: &'static [u8]) -> Self {
        let digits = HEXLOWER.encode(&Sha256::digest(bytes)[..16]);
        StaticFile {
            name,
            bytes,
            etag: HeaderValue::try_from(format!("\"{digits}\"")).expect("hex digits in quotes"),
        }
    }

    fn content_type(&self) -> HeaderValue {
        HeaderValue::from_static(match self.name.rsplit_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "js")) => "text/javascript; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            Some((_, "svg")) => "image/svg+xml",
            _ => "application/octet-stream",
        })
    }

    /// Returns true if the request's `If-None-Match` header contains this file's ETag.
    fn matches_if_none_match(&self, request_headers: &HeaderMap) -> bool {
        let if_none_match = request_headers.get_all(IF_NONE_MATCH).iter();
        if_none_match
            .flat_map(|etags| etags.as_bytes().split(|byte| *byte == b','))
            .map(<[u8]>::trim_ascii)
            .any(|etag| etag.strip_prefix(b"W/").unwrap_or(etag) == self.etag.as_bytes())
    }
}

impl Endpoint {
    /// Serves the web console and its static files.
    pub const CONSOLE: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::None,
        metric_label: "health",
        handler: Handler::Function(|_, path_params, request| {
            buffered(ready(handle(path_params.first().copied(), request)))
        }),
        paths: &[
            (
                "/console",
                r#"{
  "get": {
    "tags": ["node"], "operationId": "getConsole", "summary": "The web console",
    "responses": {
      "200": {"description": "HTML.", "content": {"text/html": {"type": "string"}}},
      "304": {"description": "Not modified: `If-None-Match` matches the `ETag`."},
      "400": "BadRequest"
    }
  }
}"#,
            ),
            (
                "/console/{file}",
                r#"{
  "get": {
    "tags": ["node"], "operationId": "getConsoleFile", "summary": "A file of the console",
    "responses": {
      "200": {
        "description": "The file's contents.",
        "content": {
          "text/javascript": {"type": "string"}, "text/css": {"type": "string"},
          "image/svg+xml": {"type": "string"}
        }
      },
      "304": {"description": "Not modified: `If-None-Match` matches the `ETag`."},
      "400": "BadRequest", "404": "NotFound"
    }
  }
}"#,
            ),
        ],
    };
}

/// Serves the named console file, or the index page if `file` is `None`.
fn handle(file: Option<&str>, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    if file == Some("") {
        // Redirect `/console/` to `/console`. The page uses relative links, so that it works behind
        // a proxy's path prefix.
        let mut response = Response::new(Body::default());
        *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
        let response_headers = response.headers_mut();
        response_headers.insert(LOCATION, HeaderValue::from_static("../console"));
        return Ok(response);
    }
    serve(file.unwrap_or(INDEX_FILE), &request.parts.headers)
}

fn serve(name: &str, request_headers: &HeaderMap) -> ApiResult {
    let matching_file = FILES.iter().find(|file| file.name == name);
    let file = matching_file.ok_or_else(|| {
        Problem::new(
            ErrorCode::NoSuchPath,
            "the console has no such file; its start page is /console",
        )
    })?;
    let mut response = Response::new(Body::default());
    if file.matches_if_none_match(request_headers) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        *response.body_mut() = Full::new(Bytes::from_static(file.bytes));
    }
    let response_headers = response.headers_mut();
    response_headers.insert(CONTENT_TYPE, file.content_type());
    set_etag(response_headers, file.etag.clone());
    response_headers.insert(CONTENT_SECURITY_POLICY, CONSOLE_CSP);
    response_headers.insert(X_CONTENT_TYPE_OPTIONS, NO_SNIFFING);
    response_headers.insert(REFERRER_POLICY, NO_REFERRER);
    response_headers.insert(OPENER_POLICY, SAME_ORIGIN);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use http_body_util::BodyExt;
    use hyper::header::ETAG;

    use super::*;

    const CONSOLE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/console");

    fn files_on_disk() -> BTreeSet<String> {
        let entries = std::fs::read_dir(CONSOLE_DIR).expect("the folder of the console");
        entries
            .map(|entry| entry.expect("an entry").file_name().into_string())
            .map(|name| name.expect("a name in UTF-8"))
            .collect()
    }

    #[tokio::test]
    async fn every_file_is_served_with_security_headers() {
        let served_names: BTreeSet<String> =
            FILES.iter().map(|file| file.name.to_owned()).collect();
        assert_eq!(served_names, files_on_disk());
        for name in served_names {
            let response = serve(&name, &HeaderMap::new()).expect("a file");
            assert_eq!(response.status(), 200);
            let response_headers = response.headers().clone();
            let policy = response_headers[CONTENT_SECURITY_POLICY].to_str().expect("text");
            assert!(policy.starts_with("default-src 'none'; script-src 'self'; "));
            assert!(policy.contains("frame-ancestors 'none'") && !policy.contains("unsafe"));
            assert_eq!(response_headers[X_CONTENT_TYPE_OPTIONS], "nosniff");
            assert_eq!(response_headers[REFERRER_POLICY], "no-referrer");
            let expected = match name.rsplit_once('.') {
                Some((_, "html")) => "text/html; charset=utf-8",
                Some((_, "js")) => "text/javascript; charset=utf-8",
                Some((_, "css")) => "text/css; charset=utf-8",
                other => panic!("{name} is none of the usual: {other:?}"),
            };
            assert_eq!(response_headers[CONTENT_TYPE], expected, "{name}");
            let bytes = response.into_body().collect().await.expect("bytes");
            let disk_bytes = std::fs::read(format!("{CONSOLE_DIR}/{name}")).expect("a file");
            assert_eq!(bytes.to_bytes(), disk_bytes, "{name}");

            let if_none_match =
                HeaderMap::from_iter([(IF_NONE_MATCH, response_headers[ETAG].clone())]);
            let response = serve(&name, &if_none_match).expect("a file");
            assert_eq!(response.status(), 304);
        }
    }

    #[test]
    fn unknown_files_and_path_traversal_are_rejected() {
        for name in ["", "console.rs", "../console.rs", "%69ndex.html"] {
            let problem = serve(name, &HeaderMap::new()).expect_err("no file");
            assert_eq!(problem.code(), ErrorCode::NoSuchPath, "{name}");
        }
    }

    /// Scans the console's source files for Content Security Policy violations, which would
    /// otherwise show up only in a browser.
    #[test]
    fn console_has_no_inline_code_or_external_urls() {
        for file in FILES.iter() {
            let text = std::str::from_utf8(file.bytes).expect("text");
            for forbidden in ["innerHTML", "eval(", " style=\"", " onclick=", "https://"] {
                assert!(!text.contains(forbidden), "{}: {forbidden}", file.name);
            }
            let lines = text.lines().count();
            assert!(lines <= 600, "{} has {lines} lines: split it", file.name);
        }
    }
}
