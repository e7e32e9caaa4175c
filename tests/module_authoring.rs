//! End-to-end tests of the module author's workflow in docs/writing-modules.md: create, test, build,
//! check and push a crate, then use it in a table. Also checks the error message at each step.
//!
//! Requires cargo with a registry or mirror, and a WebAssembly target; otherwise the tests print
//! SKIPPED with the reason. Build output is cached under `target/tmp`, so only the first run takes
//! minutes.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::common::http::retry_server_errors;
use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, CommandOutput, KINFOLD_BIN, ResponseExt, SharedCluster,
    eventually, item_url, output_of, report_skipped,
};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Size limit for the template module, to catch accidental bloat. Built-in modules are 20 to 110
/// kB.
const MAX_MODULE_BYTES: u64 = 150_000;
/// The seed of the local law checks.
const SEED: &str = "1";
/// The number of cases for `reconciler check`. A few suffice, because `push` runs the full check.
const CHECK_CASES: &str = "100";

/// Returns the cluster shared by all tests in this file.
fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::default()))
}

impl CommandOutput {
    /// Asserts that stdout or stderr contains `expected`.
    #[track_caller]
    fn assert_output_contains(self, expected: &str) -> Self {
        let output = format!("{}\n{}", self.text(), self.stderr);
        assert!(output.contains(expected), "{expected:?} is not in\n{output}");
        self
    }

    /// Asserts that the last line of stderr, after cargo's output, is a kinfold error containing
    /// `expected`.
    #[track_caller]
    fn assert_error_contains(self, expected: &str) -> Self {
        let last = self.stderr.lines().last().unwrap_or_default();
        assert!(last.starts_with("kinfold: "), "{}", self.stderr);
        assert!(last.contains(expected), "{expected:?} is not in {last:?}");
        self
    }
}

/// A temporary directory in which a test runs a module author's commands.
struct ModuleWorkspace {
    home: TempDir,
    crate_dir: PathBuf,
    cluster: ClusterHandle,
}

impl ModuleWorkspace {
    /// Runs `kinfold reconciler new`. Reports a skip and returns `None` if cargo cannot resolve the
    /// dependencies.
    fn new(arguments: &[&str]) -> Option<Self> {
        let home = tempfile::Builder::new()
            .prefix("kinfold author ")
            .tempdir()
            .expect("a temporary directory");
        let mut workspace =
            ModuleWorkspace { crate_dir: home.path().to_owned(), home, cluster: shared_cluster() };
        let new = [&["reconciler", "new"][..], arguments].concat();
        workspace.run_cli(&new).assert_exit_code(0).assert_output_contains("cargo test");
        workspace.crate_dir = workspace.home.path().join(arguments[0]);
        for offline in ["false", "true"] {
            let mut cargo = workspace.command("cargo", &["generate-lockfile"]);
            let lockfile_result = cargo.env("CARGO_NET_OFFLINE", offline).output();
            if lockfile_result.expect("cargo runs").status.success() {
                return Some(workspace);
            }
        }
        report_skipped("cargo has no access to a registry or mirror");
        None
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        // Do not pass the test runner's cargo, rustc and kinfold variables on to the child process.
        for (key, _) in env::vars_os() {
            let key = key.to_string_lossy().into_owned();
            let is_kinfold_var = key.starts_with("KINFOLD_") && key != "KINFOLD_WASM_TOOLCHAIN";
            let is_cargo_var = key.starts_with("CARGO_") && key != "CARGO_HOME";
            let is_rustc_var = key.starts_with("RUSTC_") || key == "RUSTFLAGS";
            if is_kinfold_var || is_cargo_var || is_rustc_var || key == "LD_LIBRARY_PATH" {
                command.env_remove(key);
            }
        }
        command
            .args(arguments)
            .current_dir(&self.crate_dir)
            .env("KINFOLD_ENDPOINT", self.cluster.nodes[0].endpoint())
            .env("KINFOLD_SEED", SEED)
            .env("CARGO_BUILD_JOBS", "1")
            .env("CARGO_TARGET_DIR", module_target_dir())
            .stdin(Stdio::null());
        command
    }

    #[track_caller]
    fn run(&self, program: &str, arguments: &[&str]) -> CommandOutput {
        output_of(&mut self.command(program, arguments))
    }

    #[track_caller]
    fn run_cli(&self, arguments: &[&str]) -> CommandOutput {
        self.run(KINFOLD_BIN, arguments)
    }

    /// Runs an idempotent command, retrying on timeouts. On a loaded machine, compiling a module
    /// can exceed the client's timeout.
    #[track_caller]
    fn run_cli_with_retries(&self, arguments: &[&str]) -> CommandOutput {
        const MAX_ATTEMPTS: usize = 20;
        for _ in 1..MAX_ATTEMPTS {
            let result = self.run_cli(arguments);
            if result.code != Some(5) {
                return result;
            }
        }
        self.run_cli(arguments)
    }

    /// Runs `kinfold reconciler check`.
    #[track_caller]
    fn check(&self, file: &str) -> CommandOutput {
        self.run_cli(&["reconciler", "check", file, "--seed", SEED, "--cases", CHECK_CASES])
    }

    /// Runs `kinfold reconciler push`, with retries.
    #[track_caller]
    fn push(&self, file: &str) -> CommandOutput {
        self.run_cli_with_retries(&["reconciler", "push", file])
    }

    /// Runs `kinfold reconciler build`. Reports a skip and returns false if the WebAssembly target
    /// is missing.
    #[track_caller]
    fn build(&self) -> bool {
        let result = self.run_cli(&["reconciler", "build"]);
        if result.stderr.contains("the Rust target wasm32") {
            result
                .assert_code_only(1)
                .assert_error_contains("rustup target add wasm32-unknown-unknown");
            report_skipped("there is no WebAssembly target");
            return false;
        }
        result.assert_exit_code(0).assert_output_contains("imports nothing");
        true
    }

    fn edit_source(&self, from: &str, to: &str) {
        let path = self.crate_dir.join("src/lib.rs");
        let text = fs::read_to_string(&path).expect("read module source");
        assert!(text.contains(from), "{from:?} is not in the template");
        fs::write(&path, text.replace(from, to)).expect("write file");
    }
}

/// Returns cargo's target directory for modules, which is cached between runs.
fn module_target_dir() -> &'static Path {
    Path::new(concat!(env!("CARGO_TARGET_TMPDIR"), "/author"))
}

/// Waits until a node returns the expected value and sibling count. This can take a moment, because
/// nodes fetch modules on demand.
#[track_caller]
fn wait_for_value(
    workspace: &ModuleWorkspace,
    table: &str,
    node: usize,
    expected: &str,
    siblings: u64,
) {
    let endpoint = shared_cluster().nodes[node].endpoint();
    eventually(&format!("node {node} returns {expected}"), || {
        let arguments = ["get", table, "one", "--json", "--endpoint", &endpoint];
        let result = workspace.run_cli(&arguments);
        let response: Value =
            serde_json::from_str(&result.text()).map_err(|_| result.stderr.clone())?;
        let actual = response["json"].to_string();
        if actual == expected && response["siblings"] == siblings {
            Ok(())
        } else {
            Err(response.to_string())
        }
    });
}

#[test]
fn reconciler_workflow_deploys_lawful_merge_and_rejects_unlawful_one() {
    let Some(workspace) = ModuleWorkspace::new(&["wish-list"]) else {
        return;
    };
    // The SDK shares this parser, which must not change the floats of a merged value.
    let float_test =
        r#"#[test] fn floats() { assert_eq!(serde_json::from_str("1e-30").ok(), Some(1e-30)); }"#;
    workspace.edit_source("mod tests {", &format!("mod tests {{ {float_test}"));
    workspace
        .run("cargo", &["test"])
        .assert_exit_code(0)
        .assert_output_contains("test tests::merge_passes_law_check ... ok");
    if !workspace.build() {
        return;
    }
    let module = workspace.crate_dir.join("wish-list.wasm");
    let bytes = fs::read(&module).expect("the module");
    assert!((bytes.len() as u64) < MAX_MODULE_BYTES, "{} bytes", bytes.len());
    let home_path = workspace.home.path().to_str().expect("text");
    for path in [home_path, env!("CARGO_TARGET_TMPDIR")] {
        let is_embedded = bytes.windows(path.len()).any(|part| part == path.as_bytes());
        assert!(!is_embedded, "{path} is in the module");
    }
    workspace
        .check("wish-list.wasm")
        .assert_exit_code(0)
        .assert_output_contains("no counterexample in");
    workspace.push("wish-list.wasm").assert_exit_code(0).assert_output_contains("wish-list");
    workspace
        .run_cli_with_retries(&["table", "set", "things", "--reconciler", "wish-list"])
        .assert_exit_code(0);

    // Write two concurrent values through different nodes.
    workspace
        .run_cli_with_retries(&["put", "things", "one", r#"{"fig":["ann"]}"#])
        .assert_exit_code(0);
    let other_endpoint = shared_cluster().nodes[1].endpoint();
    let put =
        ["put", "things", "one", r#"{"nut":["bob"],"fig":["bob"]}"#, "--endpoint", &other_endpoint];
    eventually("the other node knows the table", || {
        let result = workspace.run_cli(&put);
        (result.code == Some(0)).then_some(()).ok_or(result.stderr)
    });
    let merged_value = r#"{"fig":["ann","bob"],"nut":["bob"]}"#;
    for node in 0..3 {
        wait_for_value(&workspace, "things", node, merged_value, 2);
    }

    // Make the merge non-commutative: the last sibling in input order wins.
    workspace.edit_source(
        "self.0.entry(gift).or_default().extend(names);",
        "self.0.insert(gift, names);",
    );
    workspace
        .run("cargo", &["test", "passes_law_check"])
        .assert_code_only(101)
        .assert_output_contains("not order-free")
        .assert_output_contains("KINFOLD_SEED=");
    assert!(workspace.build(), "an unlawful module still builds");
    workspace
        .check("wish-list.wasm")
        .assert_code_only(1)
        .assert_output_contains("not order-free")
        .assert_error_contains("failed the law check");
    workspace
        .push("wish-list.wasm")
        .assert_code_only(1)
        .assert_output_contains("fold(a, b)")
        .assert_error_contains("failed the law check");
    // After the rejected push, the table still uses the previous module.
    wait_for_value(&workspace, "things", 0, merged_value, 2);

    // A syntax error prints cargo's output and one kinfold error line, and leaves the old module
    // file intact.
    workspace.edit_source("use std::collections", "uze std::collections");
    let before = fs::read(&module).expect("the module");
    workspace
        .run_cli(&["reconciler", "build"])
        .assert_code_only(1)
        .assert_output_contains("error")
        .assert_error_contains("wish-list failed to build; see cargo's output above");
    assert_eq!(fs::read(&module).expect("the module"), before);
}

/// Creates a data type from a template, and tests, builds, checks and pushes it.
fn push_template(name: &str, flag: &str) -> Option<ModuleWorkspace> {
    let (workspace, module) = (ModuleWorkspace::new(&[name, flag])?, format!("{name}.wasm"));
    workspace
        .run("cargo", &["test"])
        .assert_exit_code(0)
        .assert_output_contains("test tests::data_type_passes_law_check ... ok");
    if !workspace.build() {
        return None;
    }
    workspace.check(&module).assert_exit_code(0).assert_output_contains("data type");
    workspace.push(&module).assert_exit_code(0);
    Some(workspace)
}

#[test]
fn data_type_template_applies_operations() {
    let Some(workspace) = push_template("tally", "--data-type") else { return };
    workspace
        .run_cli_with_retries(&["table", "set", "polls", "--reconciler", "tally"])
        .assert_exit_code(0);
    for node in 0..2 {
        let endpoint = shared_cluster().nodes[node].endpoint();
        let vote = ["op", "polls", "one", r#"{"vote":"fig"}"#, "--endpoint", &endpoint];
        eventually("the node has the module", || {
            let result = workspace.run_cli(&vote);
            (result.code == Some(0)).then_some(()).ok_or(result.stderr)
        });
    }
    let view = workspace.run_cli(&["get", "polls", "one"]).assert_exit_code(0);
    assert_eq!(view.text().trim(), r#"{"fig":2}"#);
    workspace
        .run_cli(&["op", "polls", "one", r#"{"vote":""}"#])
        .assert_code_only(1)
        .assert_error_contains("a vote needs a choice");

    // Summing counts instead of taking the maximum double-counts shared votes, which the law check
    // must detect.
    workspace.edit_source("*larger = count.max(*larger);", "*larger += count;");
    workspace
        .run("cargo", &["test", "passes_law_check"])
        .assert_code_only(101)
        .assert_output_contains("not ")
        .assert_output_contains("KINFOLD_SEED=");
}

#[test]
fn document_template_passes_its_tests() {
    let Some(workspace) = ModuleWorkspace::new(&["articles", "--document"]) else { return };
    workspace
        .run("cargo", &["test"])
        .assert_exit_code(0)
        .assert_output_contains("test tests::longest_concurrent_title_wins ... ok");
}

#[test]
fn rule_that_overflows_is_rejected_on_stored_documents_or_leaves_the_conflict() {
    let Some(workspace) = ModuleWorkspace::new(&["totals", "--document"]) else { return };
    workspace.edit_source(
        "titles.max_by_key(|title| title.len()).map(Value::from)",
        "Some(titles.filter_map(|title| title.parse::<u32>().ok()).fold(0, |a, b| a + b).into())",
    );
    if !workspace.build() {
        return;
    }
    workspace.push("totals.wasm").assert_exit_code(0);
    let (client, titles) = (workspace.cluster.client(0), ["3000000000", "4000000000"]);
    let put_titles = |table: &str, keys: [&str; 2]| {
        for (key, title) in keys.into_iter().zip(titles) {
            let document = json!({"title": title}).to_string();
            retry_server_errors(|| client.put(&item_url(table, key), document.clone()));
        }
    };
    client.create_table("stored", json!({"reconciler": "json", "w": "all"}));
    put_titles("stored", ["one", "two"]);
    workspace
        .run_cli_with_retries(&["table", "set", "stored", "--reconciler", "totals", "--yes"])
        .assert_code_only(1)
        .assert_output_contains("attempt to add with overflow");

    client.create_table("totals", json!({"reconciler": "totals"}));
    let url = item_url("totals", "one");
    let context = client.write(&url, r#"{"title":"1"}"#);
    for title in titles {
        let document = json!({"title": title}).to_string();
        client.put_with_context(&url, document, &context).assert_status(204);
    }
    let read = client.get(&url).assert_status(200);
    assert_eq!(read.json_body(), json!({"title": titles[1]}));
    assert_eq!(read.header("kinfold-conflicts"), Some("1"));
    workspace.run_cli(&["reconciler", "logs", "totals"]).assert_output_contains("with overflow");
    workspace
        .run_cli(&["reconciler", "failures", "totals"])
        .assert_code_only(7)
        .assert_output_contains("with overflow");
    client.write(&url, r#"{"title":"7"}"#);
    assert_eq!(client.get(&url).assert_status(200).json_body(), json!({"title": "7"}));
}

#[test]
fn strict_type_template_rejects_invalid_operations() {
    let Some(workspace) = push_template("till", "--strict") else { return };
    workspace
        .run_cli(&["table", "set", "tills", "--reconciler", "till"])
        .assert_code_only(1)
        .assert_error_contains("strict");
    let set = ["table", "set", "tills", "--consistency", "strict"];
    workspace
        .run_cli_with_retries(&[&set[..], &["--reconciler", "till"]].concat())
        .assert_exit_code(0);
    let apply_operation =
        |operation: &str| workspace.run_cli_with_retries(&["op", "tills", "one", operation]);
    assert_eq!(apply_operation(r#"{"deposit":10}"#).assert_exit_code(0).text().trim(), "10");
    assert_eq!(apply_operation(r#"{"withdraw":7}"#).assert_exit_code(0).text().trim(), "3");
    let overdraft_output = workspace.run_cli(&["op", "tills", "one", r#"{"withdraw":7}"#]);
    overdraft_output.assert_code_only(4).assert_error_contains("the purse holds 3 coins");
    let view = workspace.run_cli(&["get", "tills", "one"]).assert_exit_code(0);
    assert_eq!(view.text().trim(), "3");
}

#[test]
fn validator_template_builds_and_uploads() {
    let Some(workspace) = ModuleWorkspace::new(&["rules", "--validator"]) else {
        return;
    };
    if !workspace.build() {
        return;
    }
    workspace
        .check("rules.wasm")
        .assert_exit_code(0)
        .assert_output_contains("validator, no counterexample");
    workspace.push("rules.wasm").assert_exit_code(0);
    workspace
        .run_cli(&["table", "set", "ruled", "--reconciler", "rules"])
        .assert_code_only(1)
        .assert_error_contains("only validates writes");
}

#[test]
fn authoring_errors_suggest_a_remedy() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let workspace =
        ModuleWorkspace { crate_dir: home.path().to_owned(), home, cluster: shared_cluster() };
    workspace
        .run_cli(&["reconciler", "new", "Wish_List"])
        .assert_code_only(2)
        .assert_error_contains("try \"wish-list\"");
    workspace
        .run_cli(&["reconciler", "build"])
        .assert_code_only(1)
        .assert_error_contains("has no Cargo.toml");
    workspace
        .run_cli(&["reconciler", "new", "wish-list", "--json"])
        .assert_exit_code(0)
        .assert_output_contains("\"path\":\"wish-list\"");
    workspace
        .run_cli(&["reconciler", "new", "wish-list"])
        .assert_code_only(1)
        .assert_error_contains("already exists; nothing was written");

    let mut command = workspace.command(KINFOLD_BIN, &["reconciler", "build", "wish-list"]);
    let empty = workspace.home.path().join("nothing here");
    let result = output_of(command.env("KINFOLD_WASM_TOOLCHAIN", &empty));
    if result.code == Some(0) {
        report_skipped("the error for a missing WebAssembly target: this Rust has the target");
        return;
    }
    result.assert_code_only(1).assert_error_contains("contains no toolchain");
    let mut command = workspace.command(KINFOLD_BIN, &["reconciler", "build", "wish-list"]);
    output_of(command.env_remove("KINFOLD_WASM_TOOLCHAIN").env("XDG_CACHE_HOME", &empty))
        .assert_code_only(1)
        .assert_error_contains("rustup target add wasm32-unknown-unknown")
        .assert_error_contains("scripts/install-wasm-toolchain.sh");
}

/// A crate may need its own rustflags for WebAssembly, as `getrandom` does to select a backend.
#[test]
fn build_honors_crate_rustflags() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let workspace =
        ModuleWorkspace { crate_dir: home.path().to_owned(), home, cluster: shared_cluster() };
    let write = |path: &str, text: &str| {
        let path = workspace.crate_dir.join(path);
        fs::create_dir_all(path.parent().expect("a directory")).expect("create directory");
        fs::write(path, text).expect("write file");
    };
    // Without rustup's target, cargo compiles the standard library for each profile and set of
    // flags, which takes minutes. So use the template's profile, and a flag that rustc rejects.
    let template = include_str!("../src/cli/reconciler/template/manifest.toml");
    let profiles = &template[template.find("[profile.release]").expect("a release profile")..];
    let manifest = "[package]\nname = \"flags\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n\
        [lib]\ncrate-type = [\"cdylib\"]\n\n[workspace]\n";
    write("Cargo.toml", &format!("{manifest}{profiles}"));
    write("src/lib.rs", "");
    let result = workspace.run_cli(&["reconciler", "build"]);
    if result.stderr.contains("the Rust target wasm32") {
        report_skipped("there is no WebAssembly target");
        return;
    }
    // Without the flag, the crate compiles. The build only fails because nothing is exported.
    result.assert_code_only(1).assert_error_contains("was built, but is not a valid module");

    let config = "[target.wasm32-unknown-unknown]\nrustflags = [\"--mine\"]\n";
    for (config, rustflags) in [(config, None), ("", Some("--mine"))] {
        write(".cargo/config.toml", config);
        let mut command = workspace.command(KINFOLD_BIN, &["reconciler", "build"]);
        output_of(command.envs(rustflags.map(|flags| ("RUSTFLAGS", flags))))
            .assert_code_only(1)
            .assert_output_contains("Unrecognized option: 'mine'");
    }
}
