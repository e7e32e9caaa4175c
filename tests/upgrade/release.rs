//! The binaries that a test node can run: the current build, earlier releases and a simulated next
//! release.
//!
//! `KINFOLD_RELEASES` names the directory of earlier releases, which holds
//! `COMMIT/kinfold-x86_64-linux.xz` for each. If it is unset, tests that need one are skipped.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::common::{Cluster, ClusterConfig, KINFOLD_BIN, Node, remove_on_exit, report_skipped};

/// The version and commit of each earlier release.
const EARLIER_RELEASES: [(&str, &str); 8] = [
    ("0.1", "0eaefda"),
    ("0.2", "f472325"),
    ("0.3", "56fcb7c"),
    ("0.4", "0248b3f"),
    ("0.5", "7af75d4"),
    ("0.6", "94b98be"),
    ("0.7", "791f53a"),
    ("0.8", "1f5c3d5"),
];

/// The errors that 0.4 and 0.5 log on a machine with four or more cores. The current build would log
/// them under another target.
const REORDERED_COMMIT_ERRORS: [&str; 2] = [
    "kinfold_node: store request failed error=the store failed: a commit of Raft group",
    "kinfold_node: store write for strict tables failed, retrying every second: the store failed: a commit",
];

/// The shell's exit code for an unknown command.
const COMMAND_NOT_FOUND: i32 = 127;

/// A kinfold binary with a display name.
#[derive(Clone, Debug)]
pub struct Release {
    pub name: String,
    pub binary: PathBuf,
}

impl Release {
    /// Returns the current build.
    pub fn under_test() -> Self {
        Release { name: "the current build".to_owned(), binary: KINFOLD_BIN.into() }
    }

    /// Returns the binary of an earlier release. If it is unavailable, reports the current test as
    /// skipped and returns `None`.
    pub fn earlier(version: &str) -> Option<Self> {
        static UNPACKED_BINARIES: [OnceLock<Result<PathBuf, String>>; EARLIER_RELEASES.len()] =
            [const { OnceLock::new() }; EARLIER_RELEASES.len()];
        let index =
            EARLIER_RELEASES.iter().position(|(release_version, _)| *release_version == version);
        let index = index.expect("a released version");
        let unpack_result =
            UNPACKED_BINARIES[index].get_or_init(|| unpack(version, EARLIER_RELEASES[index].1));
        let binary = unpack_result.as_ref().inspect_err(|reason| report_skipped(reason)).ok()?;
        Some(Release { name: version.to_owned(), binary: binary.clone() })
    }

    /// Builds the current code as a simulated next release, with a new table setting, sibling field
    /// and format version.
    pub fn next() -> Self {
        static NEXT_RELEASE_BINARY: OnceLock<PathBuf> = OnceLock::new();
        Release {
            name: "the next release".to_owned(),
            binary: NEXT_RELEASE_BINARY.get_or_init(build_next).clone(),
        }
    }

    /// Starts three nodes of this release, and waits until the cluster is healthy.
    pub fn start_cluster(&self, config: ClusterConfig) -> Cluster {
        let cluster = Cluster::prepare(3, config);
        cluster.nodes.iter().for_each(|node| self.install_on(node));
        cluster.start_all();
        cluster
    }

    /// Makes a node run this release from its next start.
    pub fn install_on(&self, node: &Node) {
        node.expected_errors.add(&REORDERED_COMMIT_ERRORS);
        node.set_binary(&self.binary);
    }
}

/// Builds the simulated next release and returns its path. `scripts/test-all --long` prebuilds it,
/// so that nothing compiles while nodes run.
fn build_next() -> PathBuf {
    const BINARY_NAME: &str = "kinfold-next-release";
    let build_output = Command::new(env!("CARGO"))
        .args(["build", "--locked", "--features", "next-release", "--bin", BINARY_NAME])
        .args(if cfg!(debug_assertions) { &[][..] } else { &["--release"] })
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("run cargo");
    let stderr = String::from_utf8_lossy(&build_output.stderr);
    assert!(build_output.status.success(), "{stderr}");
    Path::new(KINFOLD_BIN).with_file_name(BINARY_NAME)
}

/// Unpacks a release's binary into a directory that is removed when this process exits.
fn unpack(name: &str, commit: &str) -> Result<PathBuf, String> {
    let releases = std::env::var_os("KINFOLD_RELEASES")
        .ok_or("KINFOLD_RELEASES does not name a directory of earlier releases")?;
    let archive = Path::new(&releases).join(commit).join("kinfold-x86_64-linux.xz");
    let archive_name = archive.display();
    assert!(archive.exists(), "release {name} is not at {archive_name}; check KINFOLD_RELEASES");
    if !cfg!(all(target_os = "linux", target_arch = "x86_64")) {
        return Err(format!("the binary of {name} is for Linux on x86-64"));
    }
    let dir = tempfile::Builder::new()
        .prefix("kinfold-earlier-")
        .tempdir()
        .map_err(|error| error.to_string())?
        .keep();
    remove_on_exit(&dir);
    let binary = dir.join("kinfold");
    // Unpack the binary in a separate shell. If this process or one of its forks had the binary
    // open for writing, executing the binary would fail with `ETXTBSY`.
    let xz_output = Command::new("sh")
        .args(["-c", r#"xz -dc "$1" > "$2" && chmod +x "$2""#, "sh"])
        .args([&archive, &binary])
        .output()
        .expect("a shell");
    if xz_output.status.code() == Some(COMMAND_NOT_FOUND) {
        return Err(format!("xz not found; it is needed to unpack release {name}"));
    }
    let stderr = String::from_utf8_lossy(&xz_output.stderr);
    assert!(xz_output.status.success(), "{archive_name}: {stderr}");
    Ok(binary)
}
