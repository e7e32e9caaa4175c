//! Tests cross-origin requests (CORS) from a real browser to a local node.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url, report_skipped};

/// A page that sends a simple request, a preflighted request and a read, and appends each result to
/// the document.
const CORS_TEST_PAGE: &str = r#"<!doctype html><title>page</title><body><script>
const node = "http://127.0.0.1:PORT/v1/tables/";
const tries = [
  ["form", node + "counts/items/a/operations", {method: "POST", mode: "no-cors", body: '{"add":1}'}],
  ["put", node + "raw/items/a", {method: "PUT", body: "theirs"}],
  ["read", node + "raw/items/mine", {}],
];
(async () => {
  for (const [name, url, how] of tries) {
    let came;
    try { const answer = await fetch(url, how); came = answer.type + " " + answer.status; }
    catch (error) { came = "refused"; }
    document.body.append(name + ": " + came + "; ");
  }
  document.title = "over";
})();
</script>"#;

fn find_browser() -> Option<PathBuf> {
    let search_path = std::env::var_os("PATH")?;
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let mut candidates =
        std::env::split_paths(&search_path).flat_map(|dir| names.map(|name| dir.join(name)));
    candidates.find(|binary| binary.is_file())
}

/// Serves the page on `localhost`, which is a different origin from `127.0.0.1`. Returns the port.
fn serve_page(page: String) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.expect("a connection");
            let mut request = [0; 4096];
            let request_len = stream.read(&mut request).unwrap_or(0);
            let (status, body) = if request[..request_len].starts_with(b"GET / ") {
                ("200 OK", page.as_str())
            } else {
                ("404 Not Found", "")
            };
            let response = format!(
                "HTTP/1.1 {status}\r\nContent-Type: text/html\r\nConnection: close\r\n\
                 Content-Length: {}\r\n\r\n{body}",
                body.len()
            );
            // Ignore write errors: the browser may have disconnected.
            let _sent = stream.write_all(response.as_bytes());
        }
    });
    port
}

/// Loads the page in a headless browser and returns the DOM after its scripts have run.
fn render_page(browser: &PathBuf, port: u16) -> String {
    let profile = tempfile::tempdir().expect("a directory");
    let output = Command::new(browser)
        .args(["--headless", "--no-sandbox", "--disable-gpu", "--dump-dom"])
        .args(["--no-first-run", "--disable-background-networking"])
        .args(["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1"])
        .arg(format!("--user-data-dir={}", profile.path().display()))
        .arg("--virtual-time-budget=10000")
        .arg(format!("http://localhost:{port}/"))
        .output()
        .expect("the browser runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn cross_origin_requests_are_rejected_unless_origin_is_allowed() {
    let Some(browser) = find_browser() else {
        report_skipped("Chromium not found; install it with `apt-get install chromium`");
        return;
    };
    let tables = "[tables.raw]\nn = 1\nr = 1\nw = 1\n\
                  [tables.counts]\nn = 1\nr = 1\nw = 1\nreconciler = \"pn-counter\"\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(tables));
    let (node, http) = (&cluster.nodes[0], cluster.client(0));
    http.put(&item_url("raw", "mine"), "secret").assert_status(204);
    let port = serve_page(CORS_TEST_PAGE.replace("PORT", &node.port.to_string()));
    let dom = render_page(&browser, port);
    assert!(dom.contains("form: opaque 0; put: refused; read: refused;"), "{dom}");
    http.get(&item_url("raw", "a")).assert_error(404, "not_found");
    http.get(&item_url("counts", "a")).assert_error(404, "not_found");

    assert!(node.stop().success());
    let cors_config = format!("{tables}[access]\norigins = [\"http://localhost:{port}\"]\n");
    node.configure(&cluster.seeds(), &cors_config);
    cluster.restart(0);
    let dom = render_page(&browser, port);
    assert!(dom.contains("put: cors 204; read: cors 200;"), "{dom}");
    assert_eq!(http.get_text(&item_url("raw", "a")), "theirs");
    assert_eq!(http.get_text(&item_url("counts", "a")), "1");
}
