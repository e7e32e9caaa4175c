//! Checks the dependency rules between crates, the purity of the state machines, and that every
//! source file has a module comment.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The rooms of `src/` that are crates, and the other ones that each stands on. Cargo keeps
/// it so; this keeps the plan from being changed by the way.
const STANDS_ON: &[(&str, &[&str])] = &[
    ("api", &["base", "client", "node", "protocol", "reconcile"]),
    ("attributes", &[]),
    ("backup", &["api", "base", "client", "protocol", "reconcile"]),
    ("base", &["protocol"]),
    ("causality", &[]),
    ("cluster", &["attributes", "causality"]),
    ("dynamodb", &["api", "attributes", "node", "protocol"]),
    ("net", &[]),
    ("node", &["base", "protocol", "reconcile", "store", "transport"]),
    ("protocol", &["causality", "cluster", "strict"]),
    ("reconcile", &["base", "laws", "protocol"]),
    ("simulation", &["base", "protocol", "reconcile", "store"]),
    ("store", &["base", "protocol"]),
    ("strict", &["attributes", "causality"]),
    ("transport", &["base", "net", "protocol"]),
];

/// What would make a room of the protocol impure, or its runs differ.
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

/// A folder or file of `src/`, or the clients, and what it must not name.
const FORBIDDEN: &[(&str, &[&str])] = &[
    ("attributes", IMPURE_STD),
    ("causality", IMPURE_STD),
    ("cluster", IMPURE_STD),
    ("protocol", IMPURE_STD),
    ("strict", IMPURE_STD),
    ("node", &["store::sqlite", "transport::http", "reconcile::wasm"]),
    ("api", &["store::sqlite", "transport::http"]),
    ("simulation", &["std::time", "std::thread"]),
    ("clients", &["kinfold::"]),
];

/// Crates that the pure rooms must do without, whatever for.
const IMPURE: &[&str] = &["hyper", "rand", "rusqlite", "tokio", "tracing", "wasmtime"];

/// The only places that may name these crates and types.
const HOMES: &[(&str, &[&str])] = &[
    ("rusqlite::", &["store/sqlite", "backup/"]),
    ("wasmtime::", &["reconcile/wasm"]),
    ("rustls::", &["net/"]),
    ("TcpListener", SOCKETS),
    ("TcpStream", SOCKETS),
    ("TcpSocket", SOCKETS),
];

/// What opens files, or leads to it.
const OPENS: &[&str] = &[
    "OpenOptions",
    "fs::File;",
    "fs::File::",
    "fs::copy",
    "fs::read(",
    "fs::write",
    "fs::{File,",
    "fs::{self, File",
];

/// The files of the rooms with databases that may do so. To close a database takes SQLite's
/// locks from the whole process, so databases are opened as `base/held.rs` does it.
const OPENED_ELSEWHERE: &[(&str, &str)] = &[
    ("src/runtime/store/sqlite/files/peek.rs", "the directory's lock"),
    ("src/runtime/store/sqlite/files/disk_full_marker.rs", "an empty mark"),
    ("src/runtime/store/sqlite/files/wal.rs", "logs, on which SQLite has no locks"),
    ("src/runtime/store/sqlite/files/open.rs", "the directory's lock"),
    ("src/runtime/store/sqlite/files/repair.rs", "marks, and copies of damaged logs"),
    ("src/runtime/store/sqlite/mod.rs", "the directory's lock"),
];

/// Where sockets are opened, and the tests that play clients and peers which misbehave.
const SOCKETS: &[&str] = &["net/", "api/tests/", "cli/tests.rs", "transport/http/tests"];

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{folder:?}: {error}"));
    for entry in entries {
        let path = entry.expect("a readable entry").path();
        if path.is_symlink() {
            // What it leads to is looked at where it lies.
            continue;
        }
        if path.is_dir() {
            if !path.ends_with("target") {
                sources(&path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found.sort();
}

/// The code of a file, without its comments: what is written about may be named.
fn code(text: &str) -> String {
    text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

fn all() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    for folder in ["src", "clients", "tests", "benches", "examples", "reconcilers"] {
        if root.join(folder).exists() {
            sources(&root.join(folder), &mut found);
        }
    }
    found
        .into_iter()
        .map(|path| {
            let text = fs::read_to_string(&path).expect("a readable file");
            let name = path.strip_prefix(root).expect("below the root");
            (name.to_string_lossy().into_owned(), text)
        })
        .collect()
}

#[test]
fn every_file_says_what_it_promises() {
    let silent: Vec<String> = all()
        .into_iter()
        .filter(|(_, text)| !text.starts_with("//!") && !text.starts_with("#!"))
        .map(|(name, _)| name)
        .collect();
    assert!(silent.is_empty(), "no `//!` at the top of {silent:?}");
}

#[test]
fn the_map_names_what_there_is() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let map = fs::read_to_string(root.join("docs/architecture.md")).expect("docs/architecture.md");
    let paths =
        map.split('`').filter(|text| text.starts_with("src/") || text.starts_with("tests/"));
    let missing: Vec<&str> = paths.filter(|path| !root.join(path).exists()).collect();
    assert!(missing.is_empty(), "docs/architecture.md names {missing:?}");
}

#[test]
fn imports_point_one_way() {
    let mut wrong = Vec::new();
    for (name, text) in all() {
        let inside = name.strip_prefix("src/").unwrap_or(&name);
        if inside == name && !name.starts_with("clients/") {
            continue;
        }
        let code = code(&text);
        for (folder, names) in FORBIDDEN {
            let here =
                inside.starts_with(&format!("{folder}/")) || inside == format!("{folder}.rs");
            for forbidden in names.iter().filter(|_| here && !is_for_tests(&name)) {
                if code.contains(forbidden) {
                    wrong.push(format!("{name} names {forbidden}"));
                }
            }
        }
        for (krate, homes) in HOMES {
            if code.contains(krate) && !homes.iter().any(|home| inside.starts_with(home)) {
                wrong.push(format!("{name} names {krate}, which lives in {homes:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn databases_are_opened_in_one_place() {
    let mut wrong = Vec::new();
    for (name, text) in all() {
        let has_databases =
            name.starts_with("src/runtime/store/") || name.starts_with("src/tools/backup/");
        let excused = OPENED_ELSEWHERE.iter().any(|(other, _)| *other == name);
        if !has_databases || excused || is_for_tests(&name) {
            continue;
        }
        let code = code(&text);
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let used = OPENS.iter().filter(|opens| code.contains(**opens));
        wrong.extend(used.map(|opens| format!("{name} names {opens}")));
    }
    assert!(
        wrong.is_empty(),
        "use `Held`, or say in OPENED_ELSEWHERE what is opened:\n{}",
        wrong.join("\n")
    );
}

/// The names in a section of a crate's manifest.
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
fn rooms_stand_on_what_the_plan_says() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut wrong = Vec::new();
    for (room, plan) in STANDS_ON {
        let manifest = fs::read_to_string(root.join(room).join("Cargo.toml")).expect(room);
        let named = dependencies(&manifest, "dependencies");
        let rooms: Vec<&str> =
            named.iter().filter_map(|name| name.strip_prefix("kinfold-")).collect();
        if rooms != *plan {
            wrong.push(format!("{room} stands on {rooms:?}, by the plan on {plan:?}"));
        }
        let is_pure = ["causality", "cluster", "protocol", "simulation"].contains(room);
        let impure = named.iter().filter(|name| IMPURE.contains(&name.as_str()));
        wrong.extend(impure.filter(|_| is_pure).map(|name| format!("{room} uses {name}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Whether a file is there for tests.
fn is_for_tests(name: &str) -> bool {
    const FOR_TESTS: &[&str] = &[
        "alone",
        "model",
        "golden_tests",
        "mutation_tests",
        "planted_bugs",
        "test_node",
        "oracle",
        "pins",
        "rows",
        "sabotage",
        "samples",
        "suite",
        "tests",
        "transcripts",
    ];
    name.trim_end_matches(".rs").split('/').any(|part| FOR_TESTS.contains(&part))
}

/// The words of a text.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// What a line makes public, by its name.
fn made_public(line: &str) -> Option<&str> {
    const KINDS: &[&str] = &["fn", "struct", "enum", "trait", "type", "const", "static"];
    let mut words = words(line).filter(|word| !word.is_empty());
    let visible = line.trim_start().starts_with("pub");
    let kind = words.find(|word| KINDS.contains(word) || *word == "use" || *word == "mod")?;
    // `const fn` names a function.
    let name = words.find(|word| !KINDS.contains(word))?;
    (visible && KINDS.contains(&kind)).then_some(name)
}

/// Items that only the tests of other crates use, which `#[cfg(test)]` would hide from them.
const FOR_TESTS_OF_OTHER_CRATES: &[&str] = &["is_module_loaded", "revoke_in_legacy_format"];

/// What is public for the sake of tests alone is marked `#[cfg(test)]`, or goes.
#[test]
fn nothing_is_public_that_nobody_needs() {
    let product = |name: &str| {
        let folders = ["src/", "clients/", "benches/", "examples/"];
        folders.iter().any(|folder| name.starts_with(folder)) && !is_for_tests(name)
    };
    let files: Vec<(String, String)> = all()
        .into_iter()
        .filter(|(name, _)| product(name))
        .map(|(name, text)| {
            let code = code(&text);
            let tests = code.find("#[cfg(test)]\nmod tests {");
            let end = tests.unwrap_or(code.len());
            (name, code[..end].to_owned())
        })
        .collect();
    let mut uses: BTreeMap<&str, usize> = BTreeMap::new();
    for word in files.iter().flat_map(|(_, code)| words(code)) {
        *uses.entry(word).or_default() += 1;
    }
    let mut idle = Vec::new();
    for (name, code) in files.iter().filter(|(name, _)| name.starts_with("src/")) {
        let mut marked = false;
        for line in code.lines() {
            let is_unused =
                |item: &&str| uses[item] == 1 && !FOR_TESTS_OF_OTHER_CRATES.contains(item);
            if let Some(item) = made_public(line).filter(|item| is_unused(item) && !marked) {
                idle.push(format!("{name}: {item}"));
            }
            let attribute = line.trim_start().starts_with("#[");
            marked = attribute && (marked || line.contains("test") || line.contains("export_name"));
        }
    }
    assert!(idle.is_empty(), "nobody uses these:\n{}", idle.join("\n"));
}

#[test]
fn nothing_is_left_unfinished() {
    let marks = ["todo!(", "unimplemented!(", concat!("FIX", "ME"), concat!("TO", "DO")];
    let unfinished: Vec<String> = all()
        .into_iter()
        .filter(|(name, text)| {
            name != "tests/tidy.rs" && marks.iter().any(|mark| text.contains(mark))
        })
        .map(|(name, _)| name)
        .collect();
    assert!(unfinished.is_empty(), "{unfinished:?}");
}
