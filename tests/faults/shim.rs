//! Injects clock and disk faults into a node through an `LD_PRELOAD` library built from `shim.c`.
//!
//! Each [`FaultShim`] controls one node. Changes take effect immediately, even while the node is
//! running. A new shim injects no faults.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::common::{Launch, Node, skipped};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/faults/shim.c");

/// Byte offset of the clock skew (in microseconds) in the shim's control file. The two fault flags
/// follow it.
const CLOCK_OFFSET_US: u64 = 0;
const FAIL_SYNC: u64 = 8;
const NO_SPACE: u64 = 16;

/// Compiles the shim once and returns the library's path, or the compiler error.
fn library() -> Result<&'static Path, &'static str> {
    static LIBRARY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let compiled = LIBRARY.get_or_init(|| {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR"));
        // Compile to a temporary name and rename, so that concurrent test binaries never load a
        // partial file.
        let fresh = folder.join(format!("shim-{}.so", std::process::id()));
        let output = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-Wall", "-o"])
            .arg(&fresh)
            .args([SOURCE, "-ldl"])
            .output()
            .map_err(|error| format!("cc: {error}"))?;
        if !output.status.success() {
            return Err(format!("cc: {}", String::from_utf8_lossy(&output.stderr)));
        }
        let library = folder.join("shim.so");
        fs::rename(&fresh, &library).map_err(|error| error.to_string())?;
        Ok(library)
    });
    compiled.as_deref().map_err(String::as_str)
}

/// Returns true if the shim can be built on this machine, and reports a skip otherwise.
pub fn available() -> bool {
    match library() {
        Ok(_) => true,
        Err(why) => {
            skipped(why);
            false
        }
    }
}

/// Controls the clock and disk faults injected into one node.
pub struct Shim {
    file: File,
    path: PathBuf,
}

impl Shim {
    /// Attaches a shim to a node. It is loaded at the node's next start.
    pub fn under(node: &Node, folder: &Path) -> Self {
        Shim::with(node, folder, Vec::new())
    }

    /// Attaches a shim to a node that is started through a wrapper command.
    pub fn with(node: &Node, folder: &Path, under: Vec<String>) -> Self {
        let path = folder.join(format!("{}.lies", node.name));
        let file = File::options()
            .create(true)
            .truncate(true)
            .read(true)
            .write(true)
            .open(&path)
            .expect("a file");
        file.set_len(24).expect("room for three numbers");
        let shim = Shim { file, path };
        node.set_launch(shim.launch(under));
        shim
    }

    fn launch(&self, under: Vec<String>) -> Launch {
        let text = |path: &Path| path.to_str().expect("a path of text").to_owned();
        let library = library().expect("asked for before");
        Launch {
            under,
            env: vec![
                ("LD_PRELOAD".to_owned(), text(library)),
                ("KINFOLD_SHIM".to_owned(), text(&self.path)),
            ],
            ..Launch::default()
        }
    }

    fn tell(&self, place: u64, lie: i64) {
        let bytes = lie.to_ne_bytes();
        self.file.write_all_at(&bytes, place).expect("a lie");
    }

    /// Offsets the node's wall clock by the given number of seconds.
    pub fn clock_off_by(&self, seconds: i64) {
        self.tell(CLOCK_OFFSET_US, seconds * 1_000_000);
    }

    /// Sets whether the node's fsync calls fail.
    pub fn fail_sync(&self, fails: bool) {
        self.tell(FAIL_SYNC, i64::from(fails));
    }

    /// Sets whether the node's disk writes fail with `ENOSPC`.
    pub fn no_space(&self, full: bool) {
        self.tell(NO_SPACE, i64::from(full));
    }
}
