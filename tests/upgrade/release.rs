//! The binaries that a test node can run: the current build and the previous release.
//!
//! `KINFOLD_RELEASES` names a directory that holds `COMMIT/kinfold-x86_64-linux.xz` for the previous
//! release. If it is unset, tests that need that release are skipped.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::common::{Cluster, ClusterConfig, KINFOLD_BIN, Node, remove_on_exit, report_skipped};

/// The version of the previous release.
pub const PREVIOUS_VERSION: &str = "0.8";
/// Its commit. `scripts/build-release.sh` reads this line.
const PREVIOUS_COMMIT: &str = "1f5c3d5";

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

    /// Returns the previous release. If its binary is unavailable, reports the current test as skipped
    /// and returns `None`.
    pub fn previous() -> Option<Self> {
        static BINARY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
        let unpack_result = BINARY.get_or_init(|| unpack(PREVIOUS_VERSION, PREVIOUS_COMMIT));
        let binary = unpack_result.as_ref().inspect_err(|reason| report_skipped(reason)).ok()?;
        Some(Release { name: PREVIOUS_VERSION.to_owned(), binary: binary.clone() })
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
        node.set_binary(&self.binary);
    }
}

/// Unpacks a release's binary into a directory that is removed when this process exits.
fn unpack(name: &str, commit: &str) -> Result<PathBuf, String> {
    let releases = std::env::var_os("KINFOLD_RELEASES")
        .ok_or("KINFOLD_RELEASES does not name the directory of the previous release")?;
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
