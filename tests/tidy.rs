//! Checks the dependency rules between crates, the determinism of simulated code, that every
//! source file has a module comment, and which test stages a changed file selects.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Each crate in `src/`, and the workspace crates that it depends on. The other layers may use every
/// crate in `src/core`, so their entries omit those.
const CRATE_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("api/dynamodb", &["api", "jobs", "node"]),
    ("api/http", &["base", "jobs", "net", "node", "reconcile", "replication"]),
    ("api/yjs", &["api", "base", "node"]),
    ("core/attributes", &[]),
    ("core/causality", &[]),
    ("core/cluster", &["attributes", "causality"]),
    ("core/protocol", &["causality", "cluster", "strict"]),
    ("core/strict", &["attributes", "causality"]),
    ("runtime/base", &[]),
    ("runtime/jobs", &["base", "node"]),
    ("runtime/laws", &[]),
    ("runtime/net", &[]),
    ("runtime/node", &["base", "reconcile", "store", "transport"]),
    ("runtime/reconcile", &["base", "laws"]),
    ("runtime/replication", &["base", "jobs", "node"]),
    ("runtime/store", &["base"]),
    ("runtime/transport", &["base", "net"]),
    ("tools/backup", &["api", "base", "client", "reconcile"]),
    ("tools/bench", &["base", "client", "net"]),
    ("tools/memory_cluster", &["base", "node", "reconcile", "store", "transport"]),
    ("tools/simulated_host", &["base", "store", "test-support"]),
    ("tools/simulation", &["base", "reconcile", "store"]),
    ("tools/site_simulation", &["base", "jobs", "memory-cluster", "node", "replication"]),
    ("tools/test_support", &[]),
];

/// Parts of the standard library that do I/O or are nondeterministic.
const IMPURE_STD: &[&str] = &[
    "std::time",
    "std::thread",
    "std::fs",
    "std::net",
    "std::sync::Mutex",
    "std::sync::RwLock",
    "std::sync::mpsc",
    "HashMap",
    "HashSet",
    "async fn",
];

/// Directories, and the names that their product code must not use.
const FORBIDDEN_NAMES: &[(&str, &[&str])] = &[
    ("core", IMPURE_STD),
    ("runtime/node", &["store::sqlite", "transport::http", "reconcile::wasm"]),
    ("api/http", &["store::sqlite", "transport::http"]),
    ("tools/simulation", &["std::time", "std::thread"]),
    ("clients", &["kinfold::"]),
];

/// Dependencies that the state machines and the simulator must not have.
const IMPURE_CRATES: &[&str] = &["hyper", "rand", "rusqlite", "tokio", "tracing", "wasmtime"];

/// The asynchronous code that runs in simulations.
const SIMULATED_DIRS: &[&str] = &[
    "src/api/",
    "src/runtime/jobs/",
    "src/runtime/net/",
    "src/runtime/node/",
    "src/runtime/replication/",
    "src/runtime/transport/",
    "src/server/",
    "src/tools/memory_cluster/",
    "src/tools/site_simulation/",
];

/// Identifiers that let the host decide a simulated run, and what to use instead.
const NONDETERMINISTIC_NAMES: &[(&str, &str)] = &[
    ("HashMap", "BTreeMap"),
    ("HashSet", "BTreeSet"),
    ("RandomState", "a hasher that is fixed in simulations"),
    ("SystemClock", "the node's clock"),
    ("available_parallelism", "host::available_cores"),
    ("block_in_place", "host::spawn_blocking"),
    ("core_count", "host::available_cores"),
    ("spawn_blocking", "host::spawn_blocking"),
    ("thread", "host::spawn_blocking"),
];

/// The files in [`SIMULATED_DIRS`] that may use some of those identifiers.
const MAY_BE_NONDETERMINISTIC: &[(&str, &[&str])] = &[
    // A model checker's set of visited states, which is never iterated.
    ("src/api/dynamodb/streams/model.rs", &["HashSet"]),
    // The merge thread needs a sandbox, which simulated nodes lack.
    ("src/runtime/node/dry_run.rs", &["spawn_blocking", "thread"]),
    ("src/runtime/node/host.rs", &["available_parallelism", "spawn_blocking", "thread"]),
    // A simulation uses neither `ServerRuntime` nor `SystemHost`.
    ("src/server/connections.rs", &["thread"]),
    ("src/server/host.rs", &["SystemClock", "spawn_blocking"]),
];

/// Crates and types that may be used only under the given paths.
const RESTRICTED_NAMES: &[(&str, &[&str])] = &[
    ("kinfold_simulated_host", &["tools/simulation/tests/"]),
    (
        "rusqlite::",
        &["runtime/store/sqlite", "tools/backup/", "tools/simulation/tests/sqlite_cluster/"],
    ),
    ("wasmtime::", &["runtime/reconcile/wasm"]),
    ("rustls::", &["runtime/net/"]),
    ("TcpListener", MAY_OPEN_SOCKETS),
    ("TcpStream", MAY_OPEN_SOCKETS),
    ("TcpSocket", MAY_OPEN_SOCKETS),
];

/// Source patterns that indicate that a file is opened.
const FILE_OPEN_PATTERNS: &[&str] = &[
    "OpenOptions",
    "fs::File;",
    "fs::File::",
    "fs::copy",
    "fs::read(",
    "fs::write",
    "fs::{File,",
    "fs::{self, File",
];

/// The source files of the store and the backup tool that may open files directly, and what they open.
/// Closing any descriptor of a database releases the whole process's SQLite locks, so databases must
/// be opened through `SharedFile`.
const MAY_OPEN_FILES: &[(&str, &str)] = &[
    (
        "src/tools/backup/erasure.rs",
        "a backup, for writing; it is closed after the only connection",
    ),
    ("src/runtime/store/sqlite/files/peek.rs", "the directory's lock"),
    ("src/runtime/store/sqlite/files/disk_full_marker.rs", "an empty marker file"),
    ("src/runtime/store/sqlite/files/wal.rs", "WAL files, on which SQLite has no locks"),
    ("src/runtime/store/sqlite/files/open.rs", "the directory's lock"),
    ("src/runtime/store/sqlite/files/repair.rs", "marker files, and copies of corrupt WAL files"),
    ("src/runtime/store/sqlite/mod.rs", "the directory's lock"),
];

/// The paths that may open sockets: the network crate, and tests that act as faulty clients, servers
/// or peers.
const MAY_OPEN_SOCKETS: &[&str] = &[
    "runtime/net/",
    "api/http/tests/",
    "cli/tests.rs",
    "runtime/transport/http/tests",
    "tools/backup/run/tests",
];

fn collect_sources(dir: &Path, paths: &mut Vec<PathBuf>) {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{dir:?}: {error}"));
    for entry in entries {
        let path = entry.expect("a readable entry").path();
        if path.is_symlink() {
            // The link's target is checked under its own path.
            continue;
        }
        if path.is_dir() {
            if !path.ends_with("target") {
                collect_sources(&path, paths);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            paths.push(path);
        }
    }
    paths.sort();
}

/// Returns the source text without its comment lines.
fn strip_comments(text: &str) -> String {
    text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

fn rust_sources() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::new();
    for dir in ["src", "clients", "tests", "benches", "examples", "reconcilers"] {
        if root.join(dir).exists() {
            collect_sources(&root.join(dir), &mut paths);
        }
    }
    paths
        .into_iter()
        .map(|path| {
            let text = fs::read_to_string(&path).expect("a readable file");
            let name = path.strip_prefix(root).expect("below the root");
            (name.to_string_lossy().into_owned(), text)
        })
        .collect()
}

#[test]
fn every_file_has_a_module_comment() {
    let undocumented: Vec<String> = rust_sources()
        .into_iter()
        .filter(|(_, text)| !text.starts_with("//!") && !text.starts_with("#!"))
        .map(|(name, _)| name)
        .collect();
    assert!(undocumented.is_empty(), "no `//!` at the top of {undocumented:?}");
}

#[test]
fn paths_in_the_contributor_docs_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for page in ["docs/architecture.md", "CONTRIBUTING.md"] {
        let map = fs::read_to_string(root.join(page)).expect(page);
        let paths =
            map.split('`').filter(|text| text.starts_with("src/") || text.starts_with("tests/"));
        let missing: Vec<&str> = paths.filter(|path| !root.join(path).exists()).collect();
        assert!(missing.is_empty(), "{page} names {missing:?}");
    }
}

#[test]
fn imports_respect_the_layers() {
    let mut violations = Vec::new();
    for (name, text) in rust_sources() {
        let relative_path = name.strip_prefix("src/").unwrap_or(&name);
        if relative_path == name && !name.starts_with("clients/") {
            continue;
        }
        let code = strip_comments(&text);
        for (dir, names) in FORBIDDEN_NAMES {
            let applies = relative_path.starts_with(&format!("{dir}/"))
                || relative_path == format!("{dir}.rs");
            for forbidden in names.iter().filter(|_| applies && !is_test_code(&name)) {
                if code.contains(forbidden) {
                    violations.push(format!("{name} uses {forbidden}"));
                }
            }
        }
        for (krate, allowed_paths) in RESTRICTED_NAMES {
            if code.contains(krate)
                && !allowed_paths.iter().any(|path| relative_path.starts_with(path))
            {
                violations.push(format!(
                    "{name} uses {krate}, which is allowed only in {allowed_paths:?}"
                ));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn simulated_code_is_deterministic() {
    let mut violations = Vec::new();
    for (name, text) in rust_sources() {
        if !SIMULATED_DIRS.iter().any(|dir| name.starts_with(dir)) || is_test_code(&name) {
            continue;
        }
        let code = strip_comments(&text);
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let code = code.replace("host::spawn_blocking", "").replace("thread::panicking", "");
        let exemption = MAY_BE_NONDETERMINISTIC.iter().find(|(other, _)| *other == name);
        for (forbidden, replacement) in NONDETERMINISTIC_NAMES {
            let is_exempt = exemption.is_some_and(|(_, names)| names.contains(forbidden));
            if !is_exempt && code.contains(forbidden) && words(&code).any(|word| word == *forbidden)
            {
                violations.push(format!("{name} uses {forbidden}; use {replacement}"));
            }
        }
        let mut selects = code.split("select! {").skip(1);
        if selects.any(|branches| !branches.trim_start().starts_with("biased;")) {
            violations.push(format!(
                "{name} has a random `select!`; add `biased;`, and put the busiest branch last"
            ));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn databases_are_opened_in_one_place() {
    let mut violations = Vec::new();
    for (name, text) in rust_sources() {
        let has_databases =
            name.starts_with("src/runtime/store/") || name.starts_with("src/tools/backup/");
        let is_exempt = MAY_OPEN_FILES.iter().any(|(other, _)| *other == name);
        if !has_databases || is_exempt || is_test_code(&name) {
            continue;
        }
        let code = strip_comments(&text);
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let used = FILE_OPEN_PATTERNS.iter().filter(|opens| code.contains(**opens));
        violations.extend(used.map(|opens| format!("{name} uses {opens}")));
    }
    assert!(
        violations.is_empty(),
        "use `SharedFile`, or list the file in MAY_OPEN_FILES:\n{}",
        violations.join("\n")
    );
}

/// Returns the dependency names in one section of a manifest.
fn dependencies(manifest: &str, section: &str) -> Vec<String> {
    let section = format!("[{section}]");
    let lines = manifest.lines().skip_while(|line| **line != section);
    lines
        .skip(1)
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split(['.', ' ', '=']).next())
        .filter(|name| !name.is_empty() && !name.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

#[test]
fn crates_have_only_the_listed_dependencies() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for (dir, expected) in CRATE_DEPENDENCIES {
        let manifest = fs::read_to_string(root.join(dir).join("Cargo.toml")).expect(dir);
        let names = dependencies(&manifest, "dependencies");
        let is_core = dir.starts_with("core/");
        let workspace_crates: Vec<&str> = names
            .iter()
            .filter_map(|name| name.strip_prefix("kinfold-"))
            .filter(|name| is_core || !root.join("core").join(name).exists())
            .collect();
        assert_eq!(workspace_crates, *expected, "dependencies of src/{dir}");
        let uses_client = workspace_crates.contains(&"client");
        assert!(!uses_client || dir.starts_with("tools/"), "src/{dir} must not use the client");
        if is_core || *dir == "tools/simulation" {
            let impure = names.iter().find(|name| IMPURE_CRATES.contains(&name.as_str()));
            assert_eq!(impure, None, "src/{dir} must be deterministic");
        }
    }
}

/// Returns whether a file contains only tests or test support.
fn is_test_code(name: &str) -> bool {
    const TEST_MODULES: &[&str] =
        &["planted_bugs", "samples", "simulated_host", "test_support", "tests"];
    name.trim_end_matches(".rs").split('/').any(|part| TEST_MODULES.contains(&part))
}

/// Splits source text into identifiers and keywords.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// Returns the name of the public item that a line declares, if any.
fn public_item_name(line: &str) -> Option<&str> {
    const KINDS: &[&str] = &["fn", "struct", "enum", "trait", "type", "const", "static"];
    let mut words = words(line).filter(|word| !word.is_empty());
    let visible = line.trim_start().starts_with("pub");
    let kind = words.find(|word| KINDS.contains(word) || *word == "use" || *word == "mod")?;
    // `const fn` names a function.
    let name = words.find(|word| !KINDS.contains(word))?;
    (visible && KINDS.contains(&kind)).then_some(name)
}

/// Items that only the tests of other crates use, which `#[cfg(test)]` would hide from them.
/// `only_since` has other users only in a release that adds an enum variant to a message.
const FOR_TESTS_OF_OTHER_CRATES: &[&str] =
    &["only_since", "set_network", "set_partitioned", "set_scheduler", "wait_for_job"];

/// An item that only tests use must be marked `#[cfg(test)]` or removed.
#[test]
fn every_public_item_is_used() {
    let product = |name: &str| {
        let dirs = ["src/", "clients/", "benches/", "examples/"];
        dirs.iter().any(|dir| name.starts_with(dir)) && !is_test_code(name)
    };
    let files: Vec<(String, String)> = rust_sources()
        .into_iter()
        .filter(|(name, _)| product(name))
        .map(|(name, text)| {
            let code = strip_comments(&text);
            let tests = code.find("#[cfg(test)]\nmod tests {");
            let end = tests.unwrap_or(code.len());
            (name, code[..end].to_owned())
        })
        .collect();
    let mut uses: BTreeMap<&str, usize> = BTreeMap::new();
    for word in files.iter().flat_map(|(_, code)| words(code)) {
        *uses.entry(word).or_default() += 1;
    }
    let mut unused = Vec::new();
    for (name, code) in files.iter().filter(|(name, _)| name.starts_with("src/")) {
        let mut is_exempt = false;
        for line in code.lines() {
            let is_unused =
                |item: &&str| uses[item] == 1 && !FOR_TESTS_OF_OTHER_CRATES.contains(item);
            if let Some(item) = public_item_name(line).filter(|item| is_unused(item) && !is_exempt)
            {
                unused.push(format!("{name}: {item}"));
            }
            let attribute = line.trim_start().starts_with("#[");
            is_exempt =
                attribute && (is_exempt || line.contains("test") || line.contains("export_name"));
        }
    }
    assert!(unused.is_empty(), "unused public items:\n{}", unused.join("\n"));
}

/// The files whose types are stored, and so keep the version attributes of every release.
const STORED_FORMAT_FILES: [&str; 6] = [
    "src/core/causality/expiry.rs",
    "src/core/causality/siblings.rs",
    "src/core/causality/version.rs",
    "src/core/cluster/catalog/modules.rs",
    "src/core/cluster/membership/member.rs",
    // The history records in a backup have no `source_version`.
    "src/core/strict/request.rs",
];

#[test]
fn only_the_previous_release_is_supported() {
    use kinfold_protocol::format::{NEWEST, OLDEST_PEER};
    assert_eq!(OLDEST_PEER + 1, NEWEST, "raise both constants at each release");
    let mut obsolete = Vec::new();
    for (name, text) in rust_sources() {
        if !name.starts_with("src/") || STORED_FORMAT_FILES.contains(&name.as_str()) {
            continue;
        }
        let code = strip_comments(&text);
        for function in ["before", "needs", "since", "only_since"] {
            let attribute = format!("format::{function}::<");
            if code.split(&attribute).skip(1).any(|rest| !rest.starts_with(&format!("{NEWEST},"))) {
                obsolete.push(name.clone());
            }
        }
    }
    assert!(obsolete.is_empty(), "delete the attributes that every peer satisfies: {obsolete:?}");
}

#[test]
fn scheduled_workflow_runs_every_stage_of_the_long_tier() {
    let read = |path| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();
    let (script, workflow) = (read("scripts/test-all"), read(".github/workflows/long-tier.yml"));
    let (_, rest) = script.split_once("long_tier=(").expect("a list of stages");
    let (stages, _) = rest.split_once(')').expect("the end of the list");
    for stage in stages.split_whitespace() {
        assert!(workflow.split_whitespace().any(|word| word == stage), "nothing runs {stage}");
    }
}

#[test]
fn no_unfinished_code_markers() {
    let marks = ["todo!(", "unimplemented!(", concat!("FIX", "ME"), concat!("TO", "DO")];
    let unfinished: Vec<String> = rust_sources()
        .into_iter()
        .filter(|(name, text)| {
            name != "tests/tidy.rs" && marks.iter().any(|mark| text.contains(mark))
        })
        .map(|(name, _)| name)
        .collect();
    assert!(unfinished.is_empty(), "{unfinished:?}");
}

/// Returns the stages that `scripts/test-all --changed` runs after a change of these paths.
fn affected_stages(paths: &str) -> Vec<String> {
    let output = Command::new("bash")
        .args(["-c", "printf '%s\\n' $0 | scripts/affected-stages", paths])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("bash runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

#[test]
fn changed_paths_select_their_stages() {
    assert_eq!(affected_stages("tests/docs/check tests/console/check"), ["console", "docs"]);
    let unit_tests = ["default-tier", "ignore-reasons", "models"];
    assert_eq!(affected_stages("src/core/protocol/put/tests.rs"), unit_tests);
    for path in [
        "src/core/protocol/hint.rs",
        "Cargo.lock",
        "src/cli/reconciler/template/readme.md",
        "new/file",
    ] {
        assert_eq!(affected_stages(path), ["all"], "{path}");
    }
}
