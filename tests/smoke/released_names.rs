//! Checks that the Rust client and the Rust module SDK keep every released public name.
//!
//! A name is the path of a module, item, macro, method, field or variant, such as `Client::table`.
//! Signatures, trait implementations and `#[doc(hidden)]` items are not compared. The names come
//! from the source text, and the parser relies on the indentation that rustfmt produces.
//!
//! The current names are written to cargo's temporary directory, to be archived with each release.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");
/// The source directories of the crates from which the client and the SDK re-export types.
const DEPENDENCIES: [(&str, &str); 2] =
    [("kinfold_net", "src/runtime/net"), ("kinfold_laws", "reconcilers/laws/src")];
/// The keywords that can precede the name in a declaration.
const KEYWORDS: &[&str] =
    &["async", "const", "enum", "fn", "mod", "pub", "static", "struct", "trait", "type", "unsafe"];

/// An item, field or variant.
struct Declaration {
    attributes: String,
    /// The first line.
    header: String,
    /// The remaining lines, with one level of indentation removed.
    body: String,
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Splits source text into its outermost declarations, except hidden and test-only ones.
fn parse(source: &str) -> Vec<Declaration> {
    let (mut declarations, mut attributes) = (Vec::<Declaration>::new(), String::new());
    for line in source.lines().filter(|line| !line.trim_start().starts_with("//")) {
        if line.starts_with(char::is_alphabetic) && line != "where" {
            let attributes = std::mem::take(&mut attributes);
            declarations.push(Declaration { attributes, header: line.into(), body: String::new() });
        } else if line.starts_with('#') || !attributes.is_empty() {
            attributes += line;
        } else if let Some((last, line)) = declarations.last_mut().zip(line.strip_prefix("    ")) {
            last.body.extend([line, "\n"]);
        }
    }
    declarations.retain(|declaration| {
        !["#[doc(hidden)]", "#[cfg(test)]"].iter().any(|text| declaration.attributes.contains(text))
    });
    declarations
}

impl Declaration {
    fn name(&self) -> &str {
        identifiers(&self.header).find(|word| !KEYWORDS.contains(word)).unwrap_or_default()
    }

    fn is_public(&self) -> bool {
        self.header.starts_with("pub ")
    }

    /// Returns the name of the type if this is an inherent `impl` block.
    fn implemented_type(&self) -> Option<&str> {
        let rest = self.header.strip_prefix("impl").filter(|rest| !rest.contains(" for "))?;
        let mut depth = 0;
        let (_generics, rest) = rest.split_once(|c| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            depth == 0
        })?;
        identifiers(rest).next()
    }

    /// Returns the public members that this declaration gives to the type or trait `name`.
    fn members_of(&self, name: &str) -> Vec<String> {
        let declares = |kind: &str| self.header.starts_with(kind) && self.name() == name;
        let mut names = Vec::new();
        if declares("pub struct ") || self.implemented_type() == Some(name) {
            let members = parse(&self.body).into_iter().filter(Declaration::is_public);
            names.extend(members.map(|member| member.name().to_owned()));
        } else if declares("pub trait ") {
            names.extend(parse(&self.body).iter().map(|member| member.name().to_owned()));
        } else if declares("pub enum ") {
            for variant in parse(&self.body) {
                let text = format!("{}\n{}", variant.header, variant.body);
                let lines = text.lines().filter(|line| !line.starts_with('#'));
                let words = lines.flat_map(str::split_whitespace);
                let fields = words.filter_map(|word| word.strip_suffix(':'));
                names.extend(with_members(variant.name(), fields.map(str::to_owned)));
            }
        }
        names
    }
}

/// Returns `name`, and the path `name::member` of each member.
fn with_members(name: &str, members: impl IntoIterator<Item = String>) -> Vec<String> {
    members.into_iter().map(|member| format!("{name}::{member}")).chain([name.into()]).collect()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

fn list(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path())
}

/// Parses all source files below `path`, except tests and generated bindings.
fn parse_crate(path: &Path) -> Vec<Declaration> {
    if path.file_stem().is_some_and(|name| name == "tests" || name == "bindings") {
        Vec::new()
    } else if path.is_dir() {
        list(path).flat_map(|path| parse_crate(&path)).collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        parse(&read(path))
    } else {
        Vec::new()
    }
}

/// Returns the public names of a module, whose submodules are in `dir`.
fn module_names(source: &str, dir: &Path, whole_crate: &[Declaration]) -> BTreeSet<String> {
    let export = |name: &str, alias: &str, origin: &[Declaration]| {
        with_members(alias, origin.iter().flat_map(|declaration| declaration.members_of(name)))
    };
    let mut names = BTreeSet::new();
    for item in parse(source).iter().filter(|item| item.is_public()) {
        if let Some(paths) = item.header.strip_prefix("pub use ") {
            let dependency = DEPENDENCIES.iter().find(|(name, _)| paths.starts_with(name));
            let origin = dependency.map(|(_, dir)| parse_crate(&Path::new(REPOSITORY).join(dir)));
            for path in format!("{paths}{}", item.body).split(',') {
                assert!(!path.contains('*'), "list the re-exported names: {}", item.header);
                let (name, alias) = match identifiers(path).collect::<Vec<_>>()[..] {
                    [.., name, "as", alias] => (name, alias),
                    [.., name] => (name, name),
                    [] => continue,
                };
                names.extend(export(name, alias, origin.as_deref().unwrap_or(whole_crate)));
            }
        } else if item.header.starts_with("pub mod ") {
            let dir = dir.join(item.name());
            let mut files = [dir.with_extension("rs"), dir.join("mod.rs")].into_iter();
            let source = files.find(|file| file.exists()).map(|file| read(&file));
            let source = source.as_ref().unwrap_or(&item.body);
            names.extend(with_members(item.name(), module_names(source, &dir, whole_crate)));
        } else {
            names.extend(export(item.name(), item.name(), whole_crate));
        }
    }
    names
}

/// Compares a crate's public names with the list `names/{file_name}` of each release that has one.
fn assert_keeps_released_names(source_dir: &str, file_name: &str) {
    let dir = Path::new(REPOSITORY).join(source_dir);
    let whole_crate = parse_crate(&dir);
    let mut names = module_names(&read(&dir.join("lib.rs")), &dir, &whole_crate);
    let macros = whole_crate.iter().filter(|item| item.attributes.contains("#[macro_export]"));
    names.extend(macros.filter_map(|item| Some(format!("{}!", identifiers(&item.header).last()?))));
    let text: String = names.iter().flat_map(|name| [name, "\n"]).collect();
    fs::write(Path::new(env!("CARGO_TARGET_TMPDIR")).join(file_name), text).expect("a file");

    let releases = Path::new(REPOSITORY).join("tests/released");
    let lists = list(&releases).map(|release| release.join("names").join(file_name));
    let released: String = lists.filter(|path| path.exists()).map(|path| read(&path)).collect();
    assert!(!released.is_empty(), "no release has {file_name}");
    let missing: BTreeSet<&str> = released.lines().filter(|name| !names.contains(*name)).collect();
    assert!(
        missing.is_empty(),
        "{source_dir} lacks released names; keep a renamed item with `pub use New as Old`: \
         {missing:#?}"
    );
}

#[test]
fn rust_client_keeps_its_released_names() {
    assert_keeps_released_names("clients/rust/src", "rust-client.txt");
}

#[test]
fn rust_sdk_keeps_its_released_names() {
    assert_keeps_released_names("reconcilers/sdk/src", "rust-sdk.txt");
}
