//! The steps that copy or delete all items.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::{Advice, fadvise};
use tokio::time::Instant;

use super::{Benchmark, report};
use crate::common::{Node, ResponseExt};
use crate::harness::Usage;

/// Returns the files under `dir`.
fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("a file").path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns the size of a node's data directory.
pub(super) fn stored_bytes(node: &Node) -> u64 {
    files(&node.data_dir()).iter().flat_map(fs::metadata).map(|metadata| metadata.len()).sum()
}

/// Removes a node's files from the page cache.
fn evict(node: &Node) {
    for file in files(&node.data_dir()).iter().flat_map(File::open) {
        file.sync_data().expect("sync the file");
        fadvise(&file, 0, None, Advice::DontNeed).expect("evict the file");
    }
}

/// Polls without a timeout, because the duration grows with the items.
fn poll_until(mut is_done: impl FnMut() -> bool) {
    while !is_done() {
        sleep(Duration::from_millis(250));
    }
}

impl Benchmark<'_> {
    fn is_healthy(&self) -> bool {
        self.nodes().iter().all(|node| {
            node.readiness_error().is_none()
                && node.live_member_count() == Ok(self.nodes().len())
                && node.try_cluster_status().is_ok_and(|status| status["under_replicated"] == 0)
        })
    }

    /// Waits until the nodes write less than a megabyte in five seconds.
    fn wait_until_quiet(&self) {
        let pause = || sleep(Duration::from_secs(5));
        poll_until(|| Usage::during(self.nodes(), pause).0.disk_written_bytes < 1e6);
    }

    /// Compares an unthrottled rebuild with a copy of the files. Both start with an empty page cache.
    pub(super) fn rebuild(&self) {
        self.reload("transfer_rate = 0");
        let (sources, node) = (&self.nodes()[..2], &self.nodes()[2]);
        node.stop();
        self.nodes().iter().for_each(evict);
        let (start, copy_dir) = (Instant::now(), self.cluster.dir().join("copy"));
        let script = r#"cp -r --reflink=never "$0" "$1" && sync -f "$1""#;
        let copy =
            Command::new("sh").args(["-c", script]).arg(node.data_dir()).arg(&copy_dir).status();
        assert!(copy.expect("run cp").success());
        println!("file copy: {:.1} s", start.elapsed().as_secs_f64());
        fs::remove_dir_all(copy_dir).expect("remove the copy");

        node.wipe_data();
        let (start, before) = (Instant::now(), Usage::of(sources));
        node.start();
        poll_until(|| self.is_healthy());
        report("rebuild, the sources", start.elapsed(), Usage::of(sources).minus(before));
        report("rebuild, the wiped node", start.elapsed(), Usage::of(&self.nodes()[2..3]));
        println!("peak memory: {} MB", self.peak_memory_mb());
        self.reload("");
    }

    pub(super) fn restore(&self) {
        let path = self.cluster.dir().join("restored.backup");
        let path = path.to_str().expect("a UTF-8 path");
        let run = |arguments: &[&str]| drop(self.nodes()[0].cli(arguments).assert_code_only(0));
        self.measure("backup to a new file", || run(&["backup", path]));
        self.measure("restore", || run(&["restore", path, "--table", "raw", "--as", "copy"]));
        self.cluster.client(0).delete("/v1/tables/copy?confirm=copy").assert_status(204);
        self.wait_until_quiet();
    }

    pub(super) fn join(&mut self, node: Node) {
        self.wait_until_quiet();
        let (start, before) = (Instant::now(), Usage::of(self.nodes()));
        node.start();
        self.cluster.nodes.push(node);
        poll_until(|| self.is_healthy());
        let usage = || Usage::of(self.nodes()).minus(before);
        report("join, until healthy", start.elapsed(), usage());
        self.wait_until_quiet();
        report("join, until the old replicas are deleted", start.elapsed(), usage());
        let sizes: Vec<u64> =
            self.nodes().iter().map(|node| stored_bytes(node) / 1_000_000).collect();
        println!("stored per node: {sizes:?} MB");
    }

    pub(super) fn drop_all(&self) {
        self.wait_until_quiet();
        let total_bytes = || self.nodes().iter().map(stored_bytes).sum::<u64>();
        let initial_bytes = total_bytes();
        self.measure("drop of all items", || {
            self.cluster.client(0).delete("/v1/tables/raw?confirm=raw").assert_status(204);
            poll_until(|| total_bytes() < initial_bytes / 2);
            self.wait_until_quiet();
        });
        println!(
            "all nodes: {} MB, then {} MB",
            initial_bytes / 1_000_000,
            total_bytes() / 1_000_000
        );
    }
}
