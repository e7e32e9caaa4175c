//! Tests a power failure after the disk has temporarily failed writes.
//!
//! The disk is an image file behind a loop device. Copying the image simulates the power failure,
//! because the copy excludes data that is only in the page cache.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use super::isolation::{isolated, loopback, run};
use crate::common::{Cluster, Expect, Plan, Request, eventually, item, until};

/// Exit code of a node after an fsync failure.
const EXIT_FAILED_SYNC: i32 = 74;
/// Size of the tmpfs behind the disk image. The file system in the sparse image is larger.
const DISK_ROOM: &str = "size=96m";
/// Number of image blocks to preallocate for the journal and metadata, so that only data writes
/// fail.
const FIRM_BLOCKS: &str = "count=4300";
/// Values span many pages, so that they are written back to the disk promptly.
const VALUE_BYTES: usize = 100_000;

/// Runs a command that must succeed and returns its trimmed stdout.
#[track_caller]
fn said(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {errors}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Mounts a disk image through a loop device, which is released on unmount.
fn mount_image(image: &str, at: &str) {
    let device = said("losetup", &["--show", "--find", image]);
    // Limit each I/O request to one block, so that none can fail partially.
    let name = device.trim_start_matches("/dev/");
    let limit = format!("/sys/block/{name}/queue/max_sectors_kb");
    fs::write(limit, "4").expect("a setting of the device");
    run("mount", &[&device, at]);
    run("losetup", &["--detach", &device]);
}

/// Returns incompressible pseudo-random bytes.
fn noise(seed: u64) -> Vec<u8> {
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
fn what_is_acknowledged_after_a_failed_sync_survives_a_power_cut() {
    let name = "power::what_is_acknowledged_after_a_failed_sync_survives_a_power_cut";
    let needs: [&[&str]; 4] = [
        &["mount", "-t", "tmpfs", "none", "/mnt"],
        &["ip", "link"],
        &["losetup", "--find"],
        &["mkfs.ext4", "-V"],
    ];
    if !isolated(name, &needs) {
        return;
    }
    loopback();
    let cluster = Cluster::prepare(1, Plan::with("[tables.raw]\nn = 1\nr = 1\nw = 1\n"));
    let node = &cluster.nodes[0];
    let text = |path: &Path| path.to_str().expect("a path of text").to_owned();
    let disk = cluster.dir().join("disk");
    fs::create_dir_all(&disk).expect("a folder");
    fs::create_dir_all(node.data_dir()).expect("a folder");
    run("mount", &["-t", "tmpfs", "-o", DISK_ROOM, "none", &text(&disk)]);
    let image = text(&disk.join("image"));
    run("truncate", &["-s", "200M", &image]);
    let made = "nodiscard,lazy_itable_init=0,lazy_journal_init=0";
    run("mkfs.ext4", &["-q", "-F", "-b", "4096", "-J", "size=4", "-E", made, &image]);
    let (from, to) = (format!("if={image}"), format!("of={image}"));
    run("dd", &[&from, &to, "bs=4096", FIRM_BLOCKS, "conv=notrunc"]);
    let at = text(&node.data_dir());
    mount_image(&image, &at);

    cluster.start_all();
    for number in 0..10 {
        let path = item("raw", format!("before{number}"));
        node.http().put(&path, noise(number)).is(204);
    }
    run("sync", &["-f", &at]);
    // Fill the backing tmpfs, so that writes to unallocated blocks fail.
    let filler = disk.join("filler");
    let mut filling = File::create(&filler).expect("a file");
    while filling.write_all(&[0; 4096]).is_ok() {}
    drop(filling);
    eventually("the disk refuses a sync", || {
        let put = Request::put(item("raw", "during"), noise(99));
        match node.http().try_send(put) {
            Ok(reply) if reply.status == 204 => Err("it was stored".to_owned()),
            _ => Ok(()),
        }
    });
    assert_eq!(node.wait_end().code(), Some(EXIT_FAILED_SYNC));
    fs::remove_file(&filler).expect("the disk is well again");

    node.start();
    until("the node serves or has ended", || node.has_ended() || node.not_ready().is_none());
    if !node.is_started() {
        // Linux 7.3 fails reads of blocks whose write failed, until the file system is remounted.
        let said = node.said();
        assert!(said.contains("Input/output error"), "{said}");
        run("umount", &[&at]);
        mount_image(&image, &at);
        cluster.restart(0);
    }
    let mut acknowledged = BTreeMap::new();
    for number in 0..8 {
        let (path, value) = (item("raw", format!("after{number}")), format!("v{number}"));
        node.http().put(&path, value.clone()).is(204);
        acknowledged.insert(path, value);
    }
    // Simulate the power failure: restart from a copy of the image as it is now.
    let left = text(&cluster.dir().join("left"));
    run("cp", &["--sparse=always", &image, &left]);
    node.kill9();
    run("umount", &[&at]);
    mount_image(&left, &at);
    cluster.restart(0);
    for (path, value) in &acknowledged {
        assert_eq!(&node.http().get(path).is(200).text(), value, "{path}");
    }
    let first = node.http().get(&item("raw", "before0")).is(200);
    assert!(first.body == noise(0), "what was synced before is whole");
    node.kill9();
    run("umount", &[&at]);
    run("umount", &[&text(&disk)]);
}
