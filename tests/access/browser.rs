//! Tests cross-origin requests (CORS) from a real browser to a local node.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use crate::common::{Cluster, Expect, Plan, item, skipped};

/// A page that sends a simple request, a preflighted request and a read, and appends each result to
/// the document.
const PAGE: &str = r#"<!doctype html><title>page</title><body><script>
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

fn browser() -> Option<PathBuf> {
    let folders = std::env::var_os("PATH")?;
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let mut programs =
        std::env::split_paths(&folders).flat_map(|folder| names.map(|name| folder.join(name)));
    programs.find(|program| program.is_file())
}

/// Serves the page on `localhost`, which is a different origin from `127.0.0.1`. Returns the port.
fn serve(page: String) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.expect("a connection");
            let mut asked = [0; 4096];
            let read = stream.read(&mut asked).unwrap_or(0);
            let (status, body) = match asked[..read].starts_with(b"GET / ") {
                true => ("200 OK", page.as_str()),
                false => ("404 Not Found", ""),
            };
            let answer = format!(
                "HTTP/1.1 {status}\r\nContent-Type: text/html\r\nConnection: close\r\n\
                 Content-Length: {}\r\n\r\n{body}",
                body.len()
            );
            // Ignore write errors: the browser may have disconnected.
            let _sent = stream.write_all(answer.as_bytes());
        }
    });
    port
}

/// Loads the page in a headless browser and returns the DOM after its scripts have run.
fn visit(browser: &PathBuf, port: u16) -> String {
    let profile = tempfile::tempdir().expect("a folder");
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
fn a_page_of_another_site_changes_nothing_unless_it_is_named() {
    let Some(browser) = browser() else {
        skipped("there is no Chromium here; `apt-get install chromium` brings it");
        return;
    };
    let tables = "[tables.raw]\nn = 1\nr = 1\nw = 1\n\
                  [tables.counts]\nn = 1\nr = 1\nw = 1\nreconciler = \"pn-counter\"\n";
    let cluster = Cluster::start(1, Plan::with(tables));
    let (node, http) = (&cluster.nodes[0], cluster.at(0));
    http.put(&item("raw", "mine"), "secret").is(204);
    let port = serve(PAGE.replace("PORT", &node.port.to_string()));
    let shown = visit(&browser, port);
    assert!(shown.contains("form: opaque 0; put: refused; read: refused;"), "{shown}");
    http.get(&item("raw", "a")).refused(404, "not_found");
    http.get(&item("counts", "a")).refused(404, "not_found");

    assert!(node.stop().success());
    let named = format!("{tables}[access]\norigins = [\"http://localhost:{port}\"]\n");
    node.configure(&cluster.seeds(), &named);
    cluster.restart(0);
    let shown = visit(&browser, port);
    assert!(shown.contains("put: cors 204; read: cors 200;"), "{shown}");
    assert_eq!(http.get(&item("raw", "a")).is(200).text(), "theirs");
    assert_eq!(http.get(&item("counts", "a")).is(200).text(), "1");
}
