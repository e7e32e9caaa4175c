//! The binaries that a test node can run: the current build, earlier releases and a simulated next
//! release.
//!
//! `KINFOLD_RELEASES` names the directory of earlier releases, which holds
//! `COMMIT/kinfold-x86_64-linux.xz` for each. If it is unset, tests that need one are skipped.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::common::{KINFOLD, Node, remove_at_end, skipped};

/// The version and commit of each earlier release.
const EARLIER: [(&str, &str); 3] = [("0.1", "0eaefda"), ("0.2", "f472325"), ("0.3", "56fcb7c")];

/// The shell's exit code for an unknown command.
const COMMAND_NOT_FOUND: i32 = 127;

/// A kinfold binary with a display name.
#[derive(Clone, Debug)]
pub struct Release {
    pub name: String,
    pub program: PathBuf,
}

impl Release {
    /// Returns the current build.
    pub fn under_test() -> Self {
        Release { name: "the program under test".to_owned(), program: KINFOLD.into() }
    }

    /// Returns the binary of an earlier release. If it is unavailable, reports the current test as
    /// skipped and returns `None`.
    pub fn earlier(version: &str) -> Option<Self> {
        static UNPACKED: [OnceLock<Result<PathBuf, String>>; EARLIER.len()] =
            [const { OnceLock::new() }; EARLIER.len()];
        let index = EARLIER.iter().position(|(known, _)| *known == version);
        let index = index.expect("a released version");
        let unpacked = UNPACKED[index].get_or_init(|| unpack(version, EARLIER[index].1));
        let program = unpacked.as_ref().inspect_err(|why| skipped(why)).ok()?;
        Some(Release { name: version.to_owned(), program: program.clone() })
    }

    /// Builds the current code as a simulated next release, with a new table setting, sibling field
    /// and format version.
    pub fn next() -> Self {
        static NEXT: OnceLock<PathBuf> = OnceLock::new();
        Release {
            name: "the next release".to_owned(),
            program: NEXT.get_or_init(build_next).clone(),
        }
    }

    /// Makes a node run this release from its next start.
    pub fn takes(&self, node: &Node) {
        node.set_program(&self.program);
    }
}

/// Builds the simulated next release and returns its path. `scripts/test-all --long` prebuilds it,
/// so that nothing compiles while nodes run.
fn build_next() -> PathBuf {
    const NAME: &str = "kinfold-next-release";
    let built = Command::new(env!("CARGO"))
        .args(["build", "--locked", "--features", "next-release", "--bin", NAME])
        .args(if cfg!(debug_assertions) { &[][..] } else { &["--release"] })
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo is there, it runs this test");
    let said = String::from_utf8_lossy(&built.stderr);
    assert!(built.status.success(), "{said}");
    Path::new(KINFOLD).with_file_name(NAME)
}

/// Unpacks a release's binary into a directory that is removed when this process exits.
fn unpack(name: &str, commit: &str) -> Result<PathBuf, String> {
    let releases = std::env::var_os("KINFOLD_RELEASES")
        .ok_or("KINFOLD_RELEASES does not name a directory of earlier releases")?;
    let packed = Path::new(&releases).join(commit).join("kinfold-x86_64-linux.xz");
    let from = packed.display();
    assert!(packed.exists(), "release {name} is not at {from}; check KINFOLD_RELEASES");
    if !cfg!(all(target_os = "linux", target_arch = "x86_64")) {
        return Err(format!("the program of {name} is for Linux on x86-64"));
    }
    let folder = tempfile::Builder::new()
        .prefix("kinfold-earlier-")
        .tempdir()
        .map_err(|error| error.to_string())?
        .keep();
    remove_at_end(&folder);
    let program = folder.join("kinfold");
    // Let a shell write the file. If this process or one of its forks had it open for writing,
    // executing it would fail with `ETXTBSY`.
    let unpacked = Command::new("sh")
        .args(["-c", r#"xz -dc "$1" > "$2" && chmod +x "$2""#, "sh"])
        .args([&packed, &program])
        .output()
        .expect("a shell");
    if unpacked.status.code() == Some(COMMAND_NOT_FOUND) {
        return Err(format!("there is no xz to unpack the program of {name} with"));
    }
    let said = String::from_utf8_lossy(&unpacked.stderr);
    assert!(unpacked.status.success(), "{from}: {said}");
    Ok(program)
}
