//! Tests a power failure after the disk has temporarily failed writes.
//!
//! The disk is an image file behind a loop device. Copying the image simulates the power failure,
//! because the copy excludes data that is only in the page cache.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use super::isolation::{enable_loopback, enter_namespaces, run_command};
use super::shim::{DISK_FULL_ERRORS, FAILED_FSYNC_ERRORS};
use crate::common::{
    Cluster, ClusterConfig, Request, ResponseExt, eventually, item_url, wait_until,
};

/// Exit code of a node after an fsync failure.
const EXIT_FAILED_SYNC: i32 = 74;
/// Size of the tmpfs behind the disk image. The file system in the sparse image is larger.
const BACKING_SIZE_OPTION: &str = "size=96m";
/// Number of image blocks to preallocate for the journal and metadata, so that only data writes
/// fail.
const PREALLOCATED_BLOCKS_ARG: &str = "count=4300";
/// Size of each test value. Spans many pages, so that the kernel writes the value back to the disk
/// promptly.
const VALUE_BYTES: usize = 100_000;

/// Mounts a disk image through a loop device, which is released on unmount.
fn mount_image(image: &str, mount_point: &str) {
    let device = run_command("losetup", &["--show", "--find", image]);
    // Limit each I/O request to one block, so that none can fail partially.
    let name = device.trim_start_matches("/dev/");
    let limit = format!("/sys/block/{name}/queue/max_sectors_kb");
    fs::write(limit, "4").expect("a setting of the device");
    run_command("mount", &[&device, mount_point]);
    run_command("losetup", &["--detach", &device]);
}

/// Returns incompressible pseudo-random bytes.
fn random_bytes(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(2) + 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..VALUE_BYTES).map(|_| next()).collect()
}

#[test]
fn writes_acknowledged_after_failed_fsync_survive_power_loss() {
    let name = "power::writes_acknowledged_after_failed_fsync_survive_power_loss";
    let probe_commands: [&[&str]; 4] = [
        &["mount", "-t", "tmpfs", "none", "/mnt"],
        &["ip", "link"],
        &["losetup", "--find"],
        &["mkfs.ext4", "-V"],
    ];
    if !enter_namespaces(name, &probe_commands) {
        return;
    }
    enable_loopback();
    let cluster =
        Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\nr = 1\nw = 1\n"));
    cluster.expect_errors(&[FAILED_FSYNC_ERRORS, DISK_FULL_ERRORS].concat());
    let node = &cluster.nodes[0];
    let text = |path: &Path| path.to_str().expect("a UTF-8 path").to_owned();
    let disk = cluster.dir().join("disk");
    fs::create_dir_all(&disk).expect("a directory");
    fs::create_dir_all(node.data_dir()).expect("a directory");
    run_command("mount", &["-t", "tmpfs", "-o", BACKING_SIZE_OPTION, "none", &text(&disk)]);
    let image = text(&disk.join("image"));
    run_command("truncate", &["-s", "200M", &image]);
    let mkfs_options = "nodiscard,lazy_itable_init=0,lazy_journal_init=0";
    run_command(
        "mkfs.ext4",
        &["-q", "-F", "-b", "4096", "-J", "size=4", "-E", mkfs_options, &image],
    );
    let (from, to) = (format!("if={image}"), format!("of={image}"));
    run_command("dd", &[&from, &to, "bs=4096", PREALLOCATED_BLOCKS_ARG, "conv=notrunc"]);
    let mount_point = text(&node.data_dir());
    mount_image(&image, &mount_point);

    cluster.start_all();
    for number in 0..10 {
        let path = item_url("raw", format!("before{number}"));
        node.http().put(&path, random_bytes(number)).assert_status(204);
    }
    run_command("sync", &["-f", &mount_point]);
    // Fill the backing tmpfs, so that writes to unallocated blocks fail.
    let filler = disk.join("filler");
    let mut filler_file = File::create(&filler).expect("a file");
    while filler_file.write_all(&[0; 4096]).is_ok() {}
    drop(filler_file);
    eventually("an fsync fails", || {
        let put = Request::put(item_url("raw", "during"), random_bytes(99));
        match node.http().try_send(put) {
            Ok(reply) if reply.status == 204 => Err("it was stored".to_owned()),
            _ => Ok(()),
        }
    });
    assert_eq!(node.wait_for_exit().code(), Some(EXIT_FAILED_SYNC));
    fs::remove_file(&filler).expect("remove filler");

    node.start();
    wait_until("the node serves or has ended", || {
        node.has_exited() || node.readiness_error().is_none()
    });
    if !node.is_started() {
        // Remount the file system and restart the node: until a remount, Linux 7.3 fails reads of
        // blocks whose write failed.
        let log = node.log_text();
        assert!(log.contains("Input/output error"), "{log}");
        run_command("umount", &[&mount_point]);
        mount_image(&image, &mount_point);
        cluster.restart(0);
    }
    let mut acknowledged_writes = BTreeMap::new();
    for number in 0..8 {
        let (path, value) = (item_url("raw", format!("after{number}")), format!("v{number}"));
        node.http().put(&path, value.clone()).assert_status(204);
        acknowledged_writes.insert(path, value);
    }
    // Simulate the power failure: restart from a copy of the image as it is now.
    let crash_image = text(&cluster.dir().join("left"));
    run_command("cp", &["--sparse=always", &image, &crash_image]);
    node.kill9();
    run_command("umount", &[&mount_point]);
    mount_image(&crash_image, &mount_point);
    cluster.restart(0);
    for (path, value) in &acknowledged_writes {
        assert_eq!(&node.http().get_text(path), value, "{path}");
    }
    let first = node.http().get(&item_url("raw", "before0")).assert_status(200);
    assert!(first.body == random_bytes(0), "previously synced data must be intact");
    node.kill9();
    run_command("umount", &[&mount_point]);
    run_command("umount", &[&text(&disk)]);
}
