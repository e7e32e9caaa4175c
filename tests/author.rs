//! End-to-end tests of the module author's workflow in docs/reconcilers.md: create, test, build,
//! check and push a crate, then use it in a table. Also checks the error message at each step.
//!
//! Requires cargo with a registry or mirror, and a WebAssembly target; otherwise the tests print
//! SKIPPED with the reason. Build output is cached under `target/tmp`, so only the first run takes
//! minutes.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::common::{Cluster, KINFOLD, Plan, Shared, SharedCluster, eventually, skipped};
use serde_json::Value;
use tempfile::TempDir;

/// Size limit for the template module, to catch accidental bloat. Built-in modules are 20 to 110
/// kB.
const MAX_MODULE_BYTES: u64 = 150_000;

/// Returns the cluster shared by all tests in this file.
fn cluster() -> Shared {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, Plan::default()))
}

struct Ran {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl From<Output> for Ran {
    fn from(output: Output) -> Self {
        Ran {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).expect("text"),
            stderr: String::from_utf8(output.stderr).expect("text"),
        }
    }
}

impl Ran {
    #[track_caller]
    fn code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "stdout: {}\nstderr: {}", self.stdout, self.stderr);
        self
    }

    /// Asserts that stdout or stderr contains `expected`.
    #[track_caller]
    fn says(self, wanted: &str) -> Self {
        assert!(
            self.stdout.contains(wanted) || self.stderr.contains(wanted),
            "{wanted:?} is not in\nstdout: {}\nstderr: {}",
            self.stdout,
            self.stderr
        );
        self
    }

    /// Asserts that the last line of stderr, after cargo's output, is a kinfold error containing
    /// `expected`.
    #[track_caller]
    fn complains(self, wanted: &str) -> Self {
        let last = self.stderr.lines().last().unwrap_or_default();
        assert!(last.starts_with("kinfold: "), "{}", self.stderr);
        assert!(last.contains(wanted), "{wanted:?} is not in {last:?}");
        self
    }
}

/// A temporary directory in which a test runs a module author's commands.
struct Author {
    home: TempDir,
    crate_dir: PathBuf,
}

impl Author {
    /// Runs `kinfold reconciler new`. Reports a skip and returns `None` if cargo cannot resolve the
    /// dependencies.
    fn new(arguments: &[&str]) -> Option<Self> {
        let home = tempfile::Builder::new()
            .prefix("kinfold author ")
            .tempdir()
            .expect("a temporary folder");
        let mut author = Author { crate_dir: home.path().to_owned(), home };
        let new = [&["reconciler", "new"][..], arguments].concat();
        author.kinfold(&new).code(0).says("cargo test");
        author.crate_dir = author.home.path().join(arguments[0]);
        for offline in ["false", "true"] {
            let mut cargo = author.command("cargo", &["generate-lockfile"]);
            let locked = cargo.env("CARGO_NET_OFFLINE", offline).output();
            if locked.expect("cargo runs").status.success() {
                return Some(author);
            }
        }
        skipped("cargo reaches neither its registry nor a copy of it");
        None
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        // Do not pass the test runner's cargo, rustc and kinfold variables on to the child process.
        for (key, _) in env::vars_os() {
            let key = key.to_string_lossy().into_owned();
            let is_ours = key.starts_with("KINFOLD_") && key != "KINFOLD_WASM_TOOLCHAIN";
            let is_cargos = key.starts_with("CARGO_") && key != "CARGO_HOME";
            let is_rustcs = key.starts_with("RUSTC_") || key == "RUSTFLAGS";
            if is_ours || is_cargos || is_rustcs || key == "LD_LIBRARY_PATH" {
                command.env_remove(key);
            }
        }
        command
            .args(arguments)
            .current_dir(&self.crate_dir)
            .env("KINFOLD_ENDPOINT", cluster().nodes[0].endpoint())
            .env("CARGO_BUILD_JOBS", "1")
            .env("CARGO_TARGET_DIR", built())
            .stdin(Stdio::null());
        command
    }

    #[track_caller]
    fn run(&self, program: &str, arguments: &[&str]) -> Ran {
        let output = self.command(program, arguments).output();
        output.expect("it runs").into()
    }

    #[track_caller]
    fn kinfold(&self, arguments: &[&str]) -> Ran {
        self.run(KINFOLD, arguments)
    }

    /// Runs an idempotent command, retrying on timeouts. On a loaded machine, compiling a module
    /// can exceed the client's timeout.
    #[track_caller]
    fn insist(&self, arguments: &[&str]) -> Ran {
        const TIMES: usize = 20;
        for _ in 1..TIMES {
            let ran = self.kinfold(arguments);
            if ran.code != Some(5) {
                return ran;
            }
        }
        self.kinfold(arguments)
    }

    /// Runs `kinfold reconciler push`, with retries.
    #[track_caller]
    fn push(&self, file: &str) -> Ran {
        self.insist(&["reconciler", "push", file])
    }

    /// Runs `kinfold reconciler build`. Reports a skip and returns false if the WebAssembly target
    /// is missing.
    #[track_caller]
    fn build(&self) -> bool {
        let ran = self.kinfold(&["reconciler", "build"]);
        if ran.stderr.contains("has no target wasm32") {
            ran.code(1).complains("rustup target add wasm32-unknown-unknown");
            skipped("there is no WebAssembly target");
            return false;
        }
        ran.code(0).says("imports nothing");
        true
    }

    fn edit(&self, from: &str, to: &str) {
        let path = self.crate_dir.join("src/lib.rs");
        let text = fs::read_to_string(&path).expect("the merge");
        assert!(text.contains(from), "{from:?} is not in the template");
        fs::write(&path, text.replace(from, to)).expect("it is written");
    }
}

/// Returns cargo's target directory for modules, which is cached between runs.
fn built() -> &'static Path {
    Path::new(concat!(env!("CARGO_TARGET_TMPDIR"), "/author"))
}

/// Waits until a node returns the expected value and sibling count. This can take a moment, because
/// nodes fetch modules on demand.
#[track_caller]
fn reads(author: &Author, table: &str, node: usize, wanted: &str, siblings: u64) {
    let endpoint = cluster().nodes[node].endpoint();
    eventually(&format!("node {node} answers {wanted}"), || {
        let arguments = ["get", table, "one", "--json", "--endpoint", &endpoint];
        let ran = author.kinfold(&arguments);
        let answer: Value = serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr.clone())?;
        let shown = answer["json"].to_string();
        if shown == wanted && answer["siblings"] == siblings {
            Ok(())
        } else {
            Err(answer.to_string())
        }
    });
}

#[test]
fn from_new_to_a_table_that_folds_and_what_goes_wrong_on_the_way() {
    let Some(author) = Author::new(&["wish-list"]) else {
        return;
    };
    author.run("cargo", &["test"]).code(0).says("test tests::the_merge_is_lawful ... ok");
    if !author.build() {
        return;
    }
    let module = author.crate_dir.join("wish-list.wasm");
    let bytes = fs::read(&module).expect("the module");
    assert!((bytes.len() as u64) < MAX_MODULE_BYTES, "{} bytes", bytes.len());
    let private = author.home.path().to_str().expect("text");
    for path in [private, env!("CARGO_TARGET_TMPDIR")] {
        let is_there = bytes.windows(path.len()).any(|part| part == path.as_bytes());
        assert!(!is_there, "{path} is in the module");
    }
    author.kinfold(&["reconciler", "check", "wish-list.wasm"]).code(0).says("no counterexample in");
    author.push("wish-list.wasm").code(0).says("wish-list");
    author.insist(&["table", "set", "things", "--reconciler", "wish-list"]).code(0);

    // Write two concurrent values through different nodes.
    author.insist(&["put", "things", "one", r#"{"fig":["ann"]}"#]).code(0);
    let elsewhere = cluster().nodes[1].endpoint();
    let put =
        ["put", "things", "one", r#"{"nut":["bob"],"fig":["bob"]}"#, "--endpoint", &elsewhere];
    eventually("the other node knows the table", || {
        let ran = author.kinfold(&put);
        (ran.code == Some(0)).then_some(()).ok_or(ran.stderr)
    });
    let folded = r#"{"fig":["ann","bob"],"nut":["bob"]}"#;
    for node in 0..3 {
        reads(&author, "things", node, folded, 2);
    }

    // Make the merge non-commutative: the last sibling in input order wins.
    author.edit("self.0.entry(wish).or_default().extend(names);", "self.0.insert(wish, names);");
    author.run("cargo", &["test", "lawful"]).code(101).says("not order-free").says("KINFOLD_SEED=");
    assert!(author.build(), "it builds all the same");
    author
        .kinfold(&["reconciler", "check", "wish-list.wasm"])
        .code(1)
        .says("not order-free")
        .complains("not lawful");
    author.push("wish-list.wasm").code(1).says("fold(a, b)").complains("not lawful");
    // After the rejected push, the table still uses the previous module.
    reads(&author, "things", 0, folded, 2);

    // A syntax error prints cargo's output and one kinfold error line, and leaves the old module
    // file intact.
    author.edit("use std::collections", "uze std::collections");
    let before = fs::read(&module).expect("the module");
    author
        .kinfold(&["reconciler", "build"])
        .code(1)
        .says("error")
        .complains("wish-list does not build; cargo says why above");
    assert_eq!(fs::read(&module).expect("the module"), before);
}

#[test]
fn a_data_type_takes_operations() {
    let Some(author) = Author::new(&["tally", "--data-type"]) else {
        return;
    };
    author.run("cargo", &["test"]).code(0).says("test tests::the_data_type_is_lawful ... ok");
    if !author.build() {
        return;
    }
    author.kinfold(&["reconciler", "check", "tally.wasm"]).code(0).says("data type");
    author.push("tally.wasm").code(0);
    author.insist(&["table", "set", "polls", "--reconciler", "tally"]).code(0);
    for node in 0..2 {
        let endpoint = cluster().nodes[node].endpoint();
        let vote = ["op", "polls", "one", r#"{"vote":"fig"}"#, "--endpoint", &endpoint];
        eventually("the node has the module", || {
            let ran = author.kinfold(&vote);
            (ran.code == Some(0)).then_some(()).ok_or(ran.stderr)
        });
    }
    let view = author.kinfold(&["get", "polls", "one"]).code(0);
    assert_eq!(view.stdout.trim(), r#"{"fig":2}"#);
    author
        .kinfold(&["op", "polls", "one", r#"{"vote":""}"#])
        .code(1)
        .complains("a vote needs a choice");

    // Summing counts instead of taking the maximum double-counts shared votes, which the law check
    // must detect.
    author.edit("*larger = count.max(*larger);", "*larger += count;");
    author.run("cargo", &["test", "lawful"]).code(101).says("not ").says("KINFOLD_SEED=");
}

#[test]
fn a_data_type_for_strict_tables_refuses_what_its_rules_forbid() {
    let Some(author) = Author::new(&["till", "--strict"]) else {
        return;
    };
    author.run("cargo", &["test"]).code(0).says("test tests::the_data_type_is_lawful ... ok");
    if !author.build() {
        return;
    }
    author.kinfold(&["reconciler", "check", "till.wasm"]).code(0).says("data type");
    author.push("till.wasm").code(0);
    author.kinfold(&["table", "set", "tills", "--reconciler", "till"]).code(1).complains("strict");
    let set = ["table", "set", "tills", "--consistency", "strict"];
    author.insist(&[&set[..], &["--reconciler", "till"]].concat()).code(0);
    let operate = |operation: &str| author.insist(&["op", "tills", "one", operation]);
    assert_eq!(operate(r#"{"deposit":10}"#).code(0).stdout.trim(), "10");
    assert_eq!(operate(r#"{"withdraw":7}"#).code(0).stdout.trim(), "3");
    let forbidden = author.kinfold(&["op", "tills", "one", r#"{"withdraw":7}"#]);
    forbidden.code(4).complains("the purse holds 3 coins");
    let view = author.kinfold(&["get", "tills", "one"]).code(0);
    assert_eq!(view.stdout.trim(), "3");
}

#[test]
fn mistakes_are_told_in_a_line_that_says_what_to_do() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let author = Author { crate_dir: home.path().to_owned(), home };
    author.kinfold(&["reconciler", "new", "Wish_List"]).code(2).complains("try \"wish-list\"");
    author.kinfold(&["reconciler", "build"]).code(1).complains("has no Cargo.toml");
    author
        .kinfold(&["reconciler", "new", "wish-list", "--json"])
        .code(0)
        .says("\"path\":\"wish-list\"");
    author
        .kinfold(&["reconciler", "new", "wish-list"])
        .code(1)
        .complains("is there already; nothing was written");

    let mut command = author.command(KINFOLD, &["reconciler", "build", "wish-list"]);
    let empty = author.home.path().join("nothing here");
    let ran = command.env("KINFOLD_WASM_TOOLCHAIN", &empty).output().expect("it runs");
    let ran = Ran::from(ran);
    if ran.code == Some(0) {
        skipped("the error for a missing WebAssembly target: this Rust has the target");
        return;
    }
    ran.code(1).complains("holds no tool chain");
    let mut command = author.command(KINFOLD, &["reconciler", "build", "wish-list"]);
    let ran = command
        .env_remove("KINFOLD_WASM_TOOLCHAIN")
        .env("XDG_CACHE_HOME", &empty)
        .output()
        .expect("it runs");
    Ran::from(ran)
        .code(1)
        .complains("rustup target add wasm32-unknown-unknown")
        .complains("scripts/install-wasm-toolchain.sh");
}

/// A crate may need its own rustflags for WebAssembly, as `getrandom` does to select a backend.
#[test]
fn the_crates_own_flags_count() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let author = Author { crate_dir: home.path().to_owned(), home };
    let write = |path: &str, text: &str| {
        let path = author.crate_dir.join(path);
        fs::create_dir_all(path.parent().expect("a folder")).expect("it is made");
        fs::write(path, text).expect("it is written");
    };
    let manifest = "[package]\nname = \"flags\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n\
        [lib]\ncrate-type = [\"cdylib\"]\n\n[workspace]\n";
    write("Cargo.toml", manifest);
    write("src/lib.rs", "#[cfg(not(mine))]\ncompile_error!(\"the flag is gone\");\n");
    let config = "[target.wasm32-unknown-unknown]\nrustflags = [\"--cfg\", \"mine\"]\n";
    for (config, variable) in [(config, None), ("", Some("--cfg mine"))] {
        write(".cargo/config.toml", config);
        let mut command = author.command(KINFOLD, &["reconciler", "build"]);
        command.envs(variable.map(|flags| ("RUSTFLAGS", flags)));
        let ran = Ran::from(command.output().expect("it runs"));
        if ran.stderr.contains("has no target wasm32") {
            skipped("there is no WebAssembly target");
            return;
        }
        // The crate compiles, so the flag was passed. The build only fails because nothing is
        // exported.
        ran.code(1).complains("builds, and is no module");
    }
}
