//! `kinfold reconciler new`: creates a module project from a template.
//!
//! Guarantees: the project compiles with just its language's toolchain and registry, and
//! satisfies the merge laws. It is created atomically, and no existing file is overwritten.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Args, ValueEnum};
use kinfold_cluster::catalog::ModuleKind;
use serde_json::json;

use super::{go, javascript, vendored};
use crate::cli::GlobalArgs;
use crate::cli::error::CliError;

pub const EXAMPLES: &str = "\
The project includes a copy of this release's SDK. `kinfold reconciler build` compiles it,
with cargo for Rust, Node.js for TypeScript and JavaScript, and go for Go.

Examples:
  kinfold reconciler new wish-list
  kinfold reconciler new wish-list --lang ts
  kinfold reconciler new wish-list --lang go
  kinfold reconciler new tally --data-type --path merges/tally
  kinfold reconciler new articles --document
  kinfold reconciler new purse --strict
  kinfold reconciler new balance-rules --validator";

/// Maximum length of a module crate's name.
const MAX_NAME_CHARS: usize = 64;
/// Crate names that conflict with cargo, with table settings, or with the template's dependencies.
const RESERVED_NAMES: &[&str] = &[
    "alloc",
    "core",
    "deps",
    "build",
    "examples",
    "incremental",
    "kinfold-document",
    "kinfold-laws",
    "kinfold-reconciler",
    "kinfold-sequence",
    "none",
    "proc-macro",
    "serde",
    "serde-json",
    "std",
    "test",
    "wit-bindgen",
];
/// Lowercase Rust keywords, which cannot be crate names.
const RUST_KEYWORDS: &[&str] = &[
    "abstract", "as", "async", "await", "become", "box", "break", "const", "continue", "crate",
    "do", "dyn", "else", "enum", "extern", "false", "final", "fn", "for", "gen", "if", "impl",
    "in", "let", "loop", "macro", "match", "mod", "move", "mut", "override", "priv", "pub", "ref",
    "return", "self", "static", "struct", "super", "trait", "true", "try", "type", "typeof",
    "unsafe", "unsized", "use", "virtual", "where", "while", "yield",
];

/// Create a module project in Rust, TypeScript, JavaScript or Go
#[derive(Args, Debug)]
pub struct NewArgs {
    /// Name of the project and module, such as shopping-list
    name: String,
    /// Source language; ts and js support merge functions and validators, and go merge functions
    #[arg(long, value_enum, default_value = "rust")]
    lang: Language,
    /// Use the CRDT template, whose clients send operations, instead of the merge template
    #[arg(long)]
    data_type: bool,
    /// Use the template for strict tables, which can reject operations to enforce an invariant
    #[arg(long, conflicts_with = "data_type")]
    strict: bool,
    /// Use the validator template, which accepts or rejects each write to a table
    #[arg(long, conflicts_with_all = ["data_type", "strict"])]
    validator: bool,
    /// Use the template for JSON documents, whose one function resolves the conflicts of a field
    #[arg(long, conflicts_with_all = ["data_type", "strict", "validator"])]
    document: bool,
    /// Directory to create [default: ./NAME]
    #[arg(long, value_name = "DIR")]
    path: Option<PathBuf>,
}

/// The source language of a module.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Language {
    Rust,
    #[value(name = "ts", alias = "typescript")]
    TypeScript,
    #[value(name = "js", alias = "javascript")]
    JavaScript,
    Go,
}

impl Language {
    /// Returns the path of the file that the author edits.
    fn source_path(self) -> &'static str {
        match self {
            Language::Rust => "src/lib.rs",
            Language::TypeScript => "src/index.ts",
            Language::JavaScript => "src/index.js",
            Language::Go => go::SOURCE_PATH,
        }
    }
}

/// An error from creating a module crate.
#[derive(Debug, thiserror::Error)]
pub enum NewCrateError {
    #[error("{name:?} is not a valid crate name: {reason}; try {suggestion:?}")]
    Name { name: String, reason: &'static str, suggestion: String },
    #[error("{} already exists; nothing was written: choose another directory with --path", path.display())]
    Exists { path: PathBuf },
    #[error("{}: {source}; nothing was written", path.display())]
    Io { path: PathBuf, source: io::Error },
}

pub fn run(global_args: &GlobalArgs, args: NewArgs) -> Result<(), CliError> {
    check_name(&args.name)?;
    if args.lang != Language::Rust && (args.data_type || args.strict || args.document) {
        return Err(CliError::Usage(
            "--document, --data-type and --strict require --lang rust; other languages support \
             merge functions"
                .to_owned(),
        ));
    }
    if args.lang == Language::Go && args.validator {
        return Err(CliError::Usage("--validator requires --lang rust, ts or js".to_owned()));
    }
    let dir = args.path.unwrap_or_else(|| PathBuf::from(&args.name));
    let kind = match (args.strict, args.data_type) {
        (true, _) => ModuleKind::StrictType,
        (_, true) => ModuleKind::DataType,
        _ if args.document => ModuleKind::EditableType,
        _ if args.validator => ModuleKind::Validator,
        _ => ModuleKind::Reconciler,
    };
    let files = render_files(&args.name, kind, args.lang);
    write_crate(&dir, &files)?;
    let output = global_args.output();
    if output.json {
        let files: Vec<&str> = files.iter().map(|(path, _)| path.as_str()).collect();
        return output.json(&json!({
            "name": args.name,
            "path": dir.display().to_string(),
            "kind": kind.display_name(),
            "files": files,
        }));
    }
    let (name, dir_name) = (&args.name, dir.display().to_string());
    let template_kind = match kind {
        ModuleKind::Reconciler => "a merge function".to_owned(),
        kind => format!("a {}", kind.display_name()),
    };
    let flags = table_flags(kind);
    let source_path = args.lang.source_path();
    let (test_command, tests) = match args.lang {
        Language::Rust => ("cargo test", "your tests, and the law check"),
        Language::TypeScript | Language::JavaScript => ("npm test", "your tests"),
        Language::Go => ("go test", "your tests"),
    };
    output.line(&format!(
        "created {dir_name}: {template_kind}, its tests, and the SDK of kinfold {version}\n\n  \
         {dir_name}/{source_path:<14}your code\n  \
         {dir_name}/README.md     instructions\n  \
         {dir_name}/kinfold       the SDK: do not edit\n\n\
         next:\n  \
         cd {dir_name}\n  \
         {test_command:<37}# {tests}\n  \
         kinfold reconciler build             # compiles {name}.wasm\n  \
         kinfold reconciler check {name}.wasm\n  \
         kinfold reconciler push {name}.wasm\n  \
         kinfold table set things {flags} {name}",
        version = env!("CARGO_PKG_VERSION"),
    ))
}

/// Checks that `name` is valid both as a crate name and as a reconciler name.
fn check_name(name: &str) -> Result<(), NewCrateError> {
    match name_problem(name) {
        None => Ok(()),
        Some(reason) => Err(NewCrateError::Name {
            name: name.to_owned(),
            reason,
            suggestion: suggest_name(name),
        }),
    }
}

/// Returns the reason why `name` is invalid, or `None` if it is valid.
fn name_problem(name: &str) -> Option<&'static str> {
    Some(if name.is_empty() {
        "the name is empty"
    } else if name.len() > MAX_NAME_CHARS {
        "the name has more than 64 characters"
    } else if !name.starts_with(|first: char| first.is_ascii_lowercase()) {
        "the name must start with a lower-case letter"
    } else if !name
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
    {
        "only lower-case letters, digits and hyphens are allowed"
    } else if name.ends_with('-') || name.contains("--") {
        "trailing or consecutive hyphens are not allowed"
    } else if RUST_KEYWORDS.contains(&name) {
        "the name is a Rust keyword"
    } else if RESERVED_NAMES.contains(&name) {
        "the name is reserved"
    } else {
        return None;
    })
}

/// Suggests a valid crate name similar to `name`.
fn suggest_name(name: &str) -> String {
    let words: Vec<String> = name
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(str::to_ascii_lowercase)
        .collect();
    let mut candidate = words.join("-");
    candidate.truncate(MAX_NAME_CHARS / 2);
    let candidate = candidate.trim_matches('-').to_owned();
    if candidate.is_empty() {
        return "my-merge".to_owned();
    }
    if name_problem(&candidate).is_none() {
        return candidate;
    }
    format!("my-{candidate}")
}

/// Returns the `kinfold table set` flags that precede the name of this kind of module.
fn table_flags(kind: ModuleKind) -> &'static str {
    match kind {
        ModuleKind::StrictType => "--consistency strict --reconciler",
        ModuleKind::Validator => "--consistency strict --validator",
        ModuleKind::DataType | ModuleKind::EditableType | ModuleKind::Reconciler => "--reconciler",
    }
}

/// Returns the relative path and contents of every file in the new crate.
fn render_files(name: &str, kind: ModuleKind, language: Language) -> Vec<(String, String)> {
    let (rust_source, description, example_commands) = match kind {
        ModuleKind::StrictType => (
            include_str!("template/strict_type.rs"),
            "a data type for strict tables, which can reject an operation",
            "kinfold op things one '{\"deposit\":10}'\n\
             kinfold op things one '{\"withdraw\":11}'",
        ),
        ModuleKind::EditableType => (
            include_str!("template/document.rs"),
            "JSON documents that merge by field, with a rule of your own",
            "kinfold put things one '{\"title\":\"Notes\"}'\n\
             kinfold patch things one '{\"year\":1843}'",
        ),
        ModuleKind::DataType => (
            include_str!("template/data_type.rs"),
            "a data type, whose clients send operations",
            "kinfold op things one '{\"vote\":\"fig\"}'",
        ),
        ModuleKind::Validator => (
            include_str!("template/validator.rs"),
            "a validator, which accepts or rejects each write",
            "kinfold put things one '{\"balance\":10}'\n\
             kinfold put things one '{\"balance\":-1}'",
        ),
        ModuleKind::Reconciler => (
            include_str!("template/merge.rs"),
            "a merge function for JSON values",
            "kinfold put things one '{\"fig\":[\"ann\"]}'\n\
             kinfold put things one '{\"fig\":[\"bob\"],\"nut\":[\"bob\"]}'\n\
             kinfold get things one",
        ),
    };
    let source_path = language.source_path();
    let (templates, sdk) = if language == Language::Rust {
        let templates = vec![
            ("Cargo.toml", include_str!("template/manifest.toml")),
            ("README.md", include_str!("template/readme.md")),
            (".gitignore", "/target\n/*.wasm\n"),
            (source_path, rust_source),
        ];
        (templates, vendored::CRATES)
    } else if language == Language::Go {
        (go::TEMPLATES.to_vec(), go::SDK)
    } else {
        (javascript::templates(kind, source_path), javascript::SDK)
    };
    let (dependency, document_crates) = match kind {
        ModuleKind::EditableType => {
            ("kinfold-document = { path = \"kinfold/document\" }\n", vendored::DOCUMENT_CRATES)
        }
        _ => ("", &[][..]),
    };
    let generated_files = templates.into_iter().map(|(path, template)| {
        let text = template
            .replace("DEPENDENCY\n", dependency)
            .replace("KIND", description)
            .replace("FLAGS", table_flags(kind))
            .replace("TRY", example_commands)
            .replace("VERSION", env!("CARGO_PKG_VERSION"))
            .replace("SOURCE", source_path)
            .replace("NAME", name);
        (path.to_owned(), text)
    });
    let vendored = sdk.iter().chain(document_crates).chain([&vendored::WIT_INTERFACE]);
    let vendored = vendored.map(|(path, text)| (format!("kinfold/{path}"), (*text).to_owned()));
    generated_files.chain(vendored).collect()
}

/// Writes the files to a temporary directory next to `dir`, then renames it into place.
fn write_crate(dir: &Path, files: &[(String, String)]) -> Result<(), NewCrateError> {
    let io_error = |path: &Path| {
        let path = path.to_owned();
        move |source| NewCrateError::Io { path, source }
    };
    let exists_error = || NewCrateError::Exists { path: dir.to_owned() };
    if dir.symlink_metadata().is_ok() && !is_empty_dir(dir) {
        return Err(exists_error());
    }
    let parent = match dir.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    fs::create_dir_all(parent).map_err(io_error(parent))?;
    let staging_dir = tempfile::Builder::new()
        .prefix(".kinfold-new-")
        .tempdir_in(parent)
        .map_err(io_error(parent))?;
    let staged_crate = staging_dir.path().join("crate");
    for (path, text) in files {
        let path = staged_crate.join(path);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(io_error(parent))?;
        }
        fs::write(&path, text).map_err(io_error(&path))?;
    }
    // `rename` only replaces an empty directory, so a crate that another process created meanwhile
    // is preserved.
    fs::rename(&staged_crate, dir).map_err(|source| match source.kind() {
        io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::AlreadyExists => exists_error(),
        _ => io_error(dir)(source),
    })
}

fn is_empty_dir(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_get_valid_suggestions() {
        for name in ["a", "wish-list", "m2", "or-set-2"] {
            assert!(check_name(name).is_ok(), "{name}");
        }
        for (name, suggestion) in [
            ("", "my-merge"),
            ("Wish_List", "wish-list"),
            ("2nd", "my-2nd"),
            ("../evil", "evil"),
            ("self", "my-self"),
            ("none", "my-none"),
            ("serde", "my-serde"),
            ("kinfold-reconciler", "my-kinfold-reconciler"),
            ("a--b", "a-b"),
            ("größe", "gr-e"),
        ] {
            match check_name(name) {
                Err(NewCrateError::Name { suggestion: actual, .. }) => {
                    assert_eq!(actual, suggestion)
                }
                other => panic!("{name}: {other:?}"),
            }
            assert!(check_name(suggestion).is_ok(), "{suggestion}");
        }
        let overlong_name = "a".repeat(65);
        assert!(check_name(&overlong_name).is_err());
        assert!(check_name(&suggest_name(&overlong_name)).is_ok());
    }

    #[test]
    fn crate_creation_is_atomic_and_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/wish-list");
        let files = render_files("wish-list", ModuleKind::Reconciler, Language::Rust);
        write_crate(&path, &files).unwrap();
        fs::write(path.join("src/lib.rs"), "mine").unwrap();
        let second_attempt = write_crate(&path, &files);
        assert!(matches!(second_attempt, Err(NewCrateError::Exists { .. })), "{second_attempt:?}");
        assert_eq!(fs::read_to_string(path.join("src/lib.rs")).unwrap(), "mine");
        let entries: Vec<_> = fs::read_dir(dir.path().join("deep")).unwrap().collect();
        assert_eq!(entries.len(), 1, "the staging directory is removed: {entries:?}");
        let empty_dir = dir.path().join("empty");
        fs::create_dir(&empty_dir).unwrap();
        write_crate(&empty_dir, &files).unwrap();
        assert!(empty_dir.join("Cargo.toml").exists());
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(matches!(write_crate(&file, &files), Err(NewCrateError::Exists { .. })));
    }

    #[test]
    fn all_template_placeholders_are_replaced() {
        let kinds = [
            ModuleKind::Reconciler,
            ModuleKind::DataType,
            ModuleKind::EditableType,
            ModuleKind::StrictType,
            ModuleKind::Validator,
        ];
        let projects = Language::value_variants()
            .iter()
            .flat_map(|language| kinds.map(|kind| render_files("wish-list", kind, *language)));
        for (path, text) in projects.flatten() {
            if !path.starts_with("kinfold/") {
                for placeholder in
                    ["NAME", "KIND", "TRY", "FLAGS", "VERSION", "SOURCE", "DEPENDENCY"]
                {
                    assert!(!text.contains(placeholder), "{path} has {placeholder}");
                }
            }
        }
    }
}
