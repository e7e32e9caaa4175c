//! `/console`: serves the static files of the web console.
//!
//! Guarantees: all files are embedded in the binary. The Content Security Policy allows only these
//! files and requests to this node, and forbids framing. The files contain no data, so they need no
//! access key. The console fetches data through the API, with a key that the user enters.

use std::future::ready;
use std::sync::LazyLock;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, HeaderValue, IF_NONE_MATCH, LOCATION,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{HeaderMap, Response, StatusCode};
use sha2::{Digest as _, Sha256};

use super::access::Right;
use super::endpoint::{About, Endpoint, Handler, READ, whole};
use super::headers::{NO_SNIFFING, tag};
use super::problem::{Code, Problem};
use super::query::Query;
use super::{Answer, Body, Call};

/// The Content Security Policy: allows only the console's own files and requests to this node.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
     img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);
const NO_REFERRER: HeaderValue = HeaderValue::from_static("no-referrer");
const OPENER_POLICY: HeaderName = HeaderName::from_static("cross-origin-opener-policy");
const SAME_ORIGIN: HeaderValue = HeaderValue::from_static("same-origin");

/// The file served at `/console`.
const PAGE: &str = "index.html";

/// An embedded console file and its ETag.
struct File {
    name: &'static str,
    bytes: &'static [u8],
    /// A content hash, so that browsers reload the file after an upgrade.
    tag: HeaderValue,
}

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        static FILES: LazyLock<Vec<File>> = LazyLock::new(|| {
            vec![$(File::new($name, include_bytes!(concat!("console/", $name)))),*]
        });
    };
}

files![
    "api.js",
    "changes.js",
    "cluster.js",
    "counterexample.js",
    "dom.js",
    "dry-run.js",
    "index.html",
    "indexes.js",
    "item.js",
    "items.js",
    "json.js",
    "main.js",
    "metrics.js",
    "modules.js",
    "playground.js",
    "ring.js",
    "strict.js",
    "style.css",
    "tables.js",
    "text.js",
    "types.js",
    "ui.js",
    "value.js",
    "write.js",
];

impl File {
    fn new(name: &'static str, bytes: &'static [u8]) -> Self {
        let hash = Sha256::digest(bytes);
        let digits: String = hash[..16].iter().map(|byte| format!("{byte:02x}")).collect();
        File {
            name,
            bytes,
            tag: HeaderValue::try_from(format!("\"{digits}\"")).expect("hex digits in quotes"),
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
    fn is_known(&self, request: &HeaderMap) -> bool {
        let known = request.get_all(IF_NONE_MATCH).iter();
        known
            .flat_map(|tags| tags.as_bytes().split(|byte| *byte == b','))
            .map(<[u8]>::trim_ascii)
            .any(|tag| tag.strip_prefix(b"W/").unwrap_or(tag) == self.tag.as_bytes())
    }
}

impl Endpoint {
    /// Serves the web console and its static files.
    pub const CONSOLE: Self = Endpoint {
        methods: READ,
        about: About::Cluster,
        right: Right::None,
        metric: "health",
        handler: Handler::Call(|_, names, call| whole(ready(handle(names.first().copied(), call)))),
        paths: &[
            (
                "/console",
                r#"{
  "get": {
    "tags": ["node"], "operationId": "getConsole", "summary": "The console: a page for people",
    "responses": {
      "200": {"description": "HTML.", "content": {"text/html": {"type": "string"}}},
      "304": {"description": "The browser has it: `If-None-Match` names its `ETag`."},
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
        "description": "Its bytes.",
        "content": {
          "text/javascript": {"type": "string"}, "text/css": {"type": "string"},
          "image/svg+xml": {"type": "string"}
        }
      },
      "304": {"description": "The browser has it: `If-None-Match` names its `ETag`."},
      "400": "BadRequest", "404": "NotFound"
    }
  }
}"#,
            ),
        ],
    };
}

/// Serves the named console file, or the index page if `file` is `None`.
fn handle(file: Option<&str>, call: &Call<'_>) -> Answer {
    Query::parse(call.parts.uri.query(), &[])?;
    if file == Some("") {
        // Redirect `/console/` to `/console`. The page uses relative links, so that it works behind
        // a proxy's path prefix.
        let mut response = Response::new(Body::default());
        *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
        let fields = response.headers_mut();
        fields.insert(LOCATION, HeaderValue::from_static("../console"));
        return Ok(response);
    }
    serve(file.unwrap_or(PAGE), &call.parts.headers)
}

fn serve(name: &str, request: &HeaderMap) -> Answer {
    let found = FILES.iter().find(|file| file.name == name);
    let file = found.ok_or_else(|| {
        Problem::new(Code::NoSuchPath, "the console has no such file; it begins at /console")
    })?;
    let mut response = Response::new(Body::default());
    if file.is_known(request) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        *response.body_mut() = Full::new(Bytes::from_static(file.bytes));
    }
    let fields = response.headers_mut();
    fields.insert(CONTENT_TYPE, file.content_type());
    tag(fields, file.tag.clone());
    fields.insert(CONTENT_SECURITY_POLICY, POLICY);
    fields.insert(X_CONTENT_TYPE_OPTIONS, NO_SNIFFING);
    fields.insert(REFERRER_POLICY, NO_REFERRER);
    fields.insert(OPENER_POLICY, SAME_ORIGIN);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use http_body_util::BodyExt;
    use hyper::header::ETAG;

    use super::*;

    const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/console");

    fn on_disk() -> BTreeSet<String> {
        let entries = std::fs::read_dir(FOLDER).expect("the folder of the console");
        entries
            .map(|entry| entry.expect("an entry").file_name().into_string())
            .map(|name| name.expect("a name in UTF-8"))
            .collect()
    }

    #[tokio::test]
    async fn every_file_is_served_and_browsers_are_told_to_be_strict() {
        let served: BTreeSet<String> = FILES.iter().map(|file| file.name.to_owned()).collect();
        assert_eq!(served, on_disk());
        for name in served {
            let response = serve(&name, &HeaderMap::new()).expect("a file");
            assert_eq!(response.status(), 200);
            let fields = response.headers().clone();
            let policy = fields[CONTENT_SECURITY_POLICY].to_str().expect("text");
            assert!(policy.starts_with("default-src 'none'; script-src 'self'; "));
            assert!(policy.contains("frame-ancestors 'none'") && !policy.contains("unsafe"));
            assert_eq!(fields[X_CONTENT_TYPE_OPTIONS], "nosniff");
            assert_eq!(fields[REFERRER_POLICY], "no-referrer");
            let expected = match name.rsplit_once('.') {
                Some((_, "html")) => "text/html; charset=utf-8",
                Some((_, "js")) => "text/javascript; charset=utf-8",
                Some((_, "css")) => "text/css; charset=utf-8",
                other => panic!("{name} is none of the usual: {other:?}"),
            };
            assert_eq!(fields[CONTENT_TYPE], expected, "{name}");
            let bytes = response.into_body().collect().await.expect("bytes");
            let kept = std::fs::read(format!("{FOLDER}/{name}")).expect("a file");
            assert_eq!(bytes.to_bytes(), kept, "{name}");

            let known = HeaderMap::from_iter([(IF_NONE_MATCH, fields[ETAG].clone())]);
            let response = serve(&name, &known).expect("a file");
            assert_eq!(response.status(), 304);
        }
    }

    #[test]
    fn nothing_else_is_served() {
        for name in ["", "console.rs", "../console.rs", "%69ndex.html"] {
            let refused = serve(name, &HeaderMap::new()).expect_err("no file");
            assert_eq!(refused.code(), Code::NoSuchPath, "{name}");
        }
    }

    /// Checks the sources, because a Content Security Policy violation would otherwise show only in
    /// a browser.
    #[test]
    fn the_page_has_nothing_inline_and_names_no_other_site() {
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
