//! Tests the disk through `std::fs` and the C library.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use kinfold_base::shared_file::sync_dir;

use super::{Corruption, Crash, Disk, Fault};

/// Enough seeds to reach the rarest outcome that a test expects.
const SEED_COUNT: u64 = 200;

/// Creates a disk with the durable file `a`, and opens that file.
fn disk_with_file(seed: u64, contents: &[u8]) -> (Disk, File) {
    let disk = Disk::new(seed);
    disk.replace(Path::new("a"), Some(contents));
    let file = File::options().read(true).write(true).open(disk.path().join("a")).unwrap();
    (disk, file)
}

fn contents(disk: &Disk) -> Vec<u8> {
    disk.read(Path::new("a"))
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

/// Returns each state that a power loss can leave after `change`. The file `a` starts as `initial`.
/// A state lists the files, with one character for each sector and `0` for zeros.
fn outcomes(initial: &[u8], change: impl Fn(&Disk, File) -> io::Result<()>) -> Vec<String> {
    let states = (0..SEED_COUNT).map(|seed| {
        let (disk, file) = disk_with_file(seed, initial);
        change(&disk, file).unwrap();
        disk.restart(Crash::PowerLoss);
        let files = disk.files().into_iter().map(|(path, _)| {
            let mut text = format!("{}=", path.strip_prefix(disk.path()).unwrap().display());
            for sector in fs::read(&path).unwrap().chunks(512) {
                assert_eq!(sector, vec![sector[0]; sector.len()]);
                text.push(sector[0].max(b'0').into());
            }
            text
        });
        files.collect::<Vec<_>>().join(" ")
    });
    states.collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn synced_changes_survive_power_loss() {
    let states = outcomes(&[b'o'; 2048], |disk, mut file| {
        file.write_all(&[b'x'; 512])?;
        file.write_all(&[b'y'; 512])?;
        file.set_len(1536)?;
        File::options().append(true).open(disk.path().join("a"))?.write_all(b"z")?;
        file.sync_data()
    });
    assert_eq!(states, ["a=xyoz"]);
}

#[test]
fn power_loss_tears_writes_at_sectors() {
    let states = outcomes(&[b'o'; 2048], |_, file| file.write_all_at(&[b'x'; 1024], 512));
    assert_eq!(states, ["a=oooo", "a=ooxo", "a=oxoo", "a=oxxo"]);
}

#[test]
fn power_loss_reorders_appends() {
    let states = outcomes(b"", |_, mut file| {
        file.write_all(&[b'x'; 512])?;
        file.write_all(&[b'y'; 512])
    });
    for state in ["a=", "a=0", "a=x", "a=x0", "a=0y", "a=xy"] {
        assert!(states.contains(&state.to_owned()), "{state} is not in {states:?}");
    }
}

#[test]
fn process_crash_keeps_changes_dirty() {
    let states = outcomes(b"o", |disk, file| {
        drop(file);
        fs::write(disk.path().join("a"), "x")?;
        disk.restart(Crash::Process);
        assert_eq!(contents(disk), b"x");
        Ok(())
    });
    assert_eq!(states, ["a=", "a=0", "a=o", "a=x"]);
}

#[test]
fn directory_changes_survive_in_order_until_synced() {
    let change = |root: &Path| {
        fs::create_dir(root.join("d"))?;
        fs::copy(root.join("a"), root.join("d/b"))?;
        File::open(root.join("d/b"))?.sync_all()?;
        fs::remove_file(root.join("a"))?;
        fs::rename(root.join("d"), root.join("e"))
    };
    let states = outcomes(b"o", |disk, _| change(disk.path()));
    assert_eq!(states, ["a=o", "a=o d/b=o", "d/b=o", "e/b=o"]);

    let states = outcomes(b"o", |disk, _| {
        change(disk.path())?;
        sync_dir(disk.path())?;
        fs::remove_dir_all(disk.path().join("e"))
    });
    assert_eq!(states, ["", "e/b=o"]);
}

#[test]
fn retried_fsync_does_not_recover_lost_writes() {
    let states = outcomes(b"o", |disk, file| {
        file.write_all_at(b"x", 0)?;
        disk.inject(Fault::FsyncError, 0, 1);
        assert_eq!(errno(file.sync_all()), Some(libc::EIO));
        assert_eq!(contents(disk), b"x");
        file.sync_all()
    });
    assert_eq!(states, ["a=o", "a=x"]);
}

#[test]
fn failed_write_may_be_partial() {
    let states = outcomes(b"", |disk, file| {
        disk.inject(Fault::Full, 0, 1);
        assert_eq!(errno(file.write_all_at(&[b'x'; 1536], 0)), Some(libc::ENOSPC));
        file.sync_all()
    });
    assert_eq!(states, ["a=", "a=x", "a=xx"]);
}

#[test]
fn fault_fails_only_its_calls() {
    for (fault, failed_calls) in [
        (Fault::ReadError, [3, 6]),
        (Fault::WriteError, [4, 7]),
        (Fault::FsyncError, [5, 8]),
        (Fault::AnyError, [1, 2]),
    ] {
        let (disk, file) = disk_with_file(0, b"o");
        disk.inject(fault, 1, 2);
        for call in 0..12 {
            let result = match call % 3 {
                0 => file.read_exact_at(&mut [0], 0),
                1 => file.write_all_at(b"x", 0),
                _ => file.sync_all(),
            };
            assert_eq!(errno(result), failed_calls.contains(&call).then_some(libc::EIO));
        }
        assert_eq!((disk.call_count(), disk.failed_call_count()), (13, 2));
    }
}

#[test]
fn faults_spare_observers_other_disks_and_other_threads() {
    let (disk, file) = disk_with_file(0, b"o");
    let (_other_disk, other_file) = disk_with_file(0, b"o");
    disk.inject(Fault::AnyError, 0, u64::MAX);
    let trace = (disk.call_count(), disk.trace_hash());
    disk.without_faults(|| file.sync_all()).unwrap();
    other_file.sync_all().unwrap();
    std::thread::scope(|scope| scope.spawn(|| file.read_at(&mut [0], 0).unwrap()).join().unwrap());
    assert_eq!((disk.call_count(), disk.trace_hash()), trace);

    assert!(file.sync_all().is_err());
    disk.heal();
    file.sync_all().unwrap();
}

#[test]
fn halted_disk_changes_nothing() {
    let states = outcomes(b"o", |disk, file| {
        disk.inject(Fault::Halt, 1, u64::MAX);
        file.write_all_at(b"x", 0)?;
        assert!(file.sync_all().is_err() && disk.is_halted());
        assert!(file.write_all_at(&[b'y'; 4096], 0).is_err() && file.set_len(0).is_err());
        assert!(fs::remove_file(disk.path().join("a")).is_err());
        drop(file);
        disk.restart(Crash::Process);
        File::open(disk.path().join("a"))?.sync_all()
    });
    assert_eq!(states, ["a=x"]);
}

#[test]
fn corruption_reaches_durable_and_dirty_data() {
    let (disk, file) = disk_with_file(0, &[1; 9000]);
    file.write_all_at(&[1; 200], 4000).unwrap();
    disk.corrupt(Path::new("a"), 4001, Corruption::FlipBit(1));
    disk.corrupt(Path::new("a"), 5000, Corruption::ZeroPage);
    disk.corrupt(Path::new("a"), 9000, Corruption::ZeroPage);
    let mut expected = [1; 9000];
    expected[4001] = 3;
    expected[4096..8192].fill(0);
    assert!(contents(&disk) == expected);

    file.sync_all().unwrap();
    drop(file);
    disk.restart(Crash::PowerLoss);
    assert!(contents(&disk) == expected);
}

#[test]
fn names_and_contents_do_not_affect_a_run() {
    let run = |seed, names: [&str; 2], bytes: &[u8]| {
        let disk = Disk::new(seed);
        let paths = names.map(|name| disk.path().join(name));
        paths.iter().for_each(|path| fs::write(path, bytes).unwrap());
        disk.restart(Crash::PowerLoss);
        (paths.map(|path| fs::read(path).ok().map(|bytes| bytes.len())), disk.trace_hash())
    };
    for seed in 0..20 {
        let first_run = run(seed, ["a", "b"], &[1; 9000]);
        assert_eq!(first_run, run(seed, ["z", "y"], &[2; 9000]));
        assert_ne!(first_run.1, run(seed, ["a", "b"], &[1; 9001]).1);
    }
}

#[test]
fn panic_leaks_no_directory_or_descriptor() {
    let (disk, file) = disk_with_file(0, b"o");
    let root = disk.path().to_owned();
    let restart_with_open_file = std::panic::AssertUnwindSafe(move || {
        let _file = file;
        disk.halt();
        disk.restart(Crash::Process);
    });
    assert!(std::panic::catch_unwind(restart_with_open_file).is_err());
    assert!(!root.exists());
    for entry in fs::read_dir("/proc/self/fd").unwrap() {
        assert!(!fs::read_link(entry.unwrap().path()).is_ok_and(|path| path.starts_with(&root)));
    }
}

/// SAFETY: each call gets an open descriptor, and pointers to live values of the right size.
#[allow(unsafe_code)]
mod c_library {
    use super::*;

    #[test]
    fn eviction_reveals_lost_writes_and_keeps_dirty_ones() {
        let states = (0..20).map(|seed| {
            let (disk, file) = disk_with_file(seed, b"oo");
            let fd = file.as_raw_fd();
            file.write_all_at(b"x", 0).unwrap();
            disk.inject(Fault::FsyncError, 0, 1);
            assert_eq!(unsafe { libc::sync_file_range(fd, 0, 1, libc::SYNC_FILE_RANGE_WRITE) }, -1);
            file.write_all_at(b"y", 1).unwrap();
            assert_eq!(unsafe { libc::posix_fadvise(fd, 0, 0, libc::POSIX_FADV_DONTNEED) }, 0);
            contents(&disk)
        });
        assert_eq!(states.collect::<BTreeSet<_>>(), [b"oy".to_vec(), b"xy".to_vec()].into());
    }

    #[test]
    fn free_space_follows_file_sizes() {
        let (disk, file) = disk_with_file(0, &[1; 4096]);
        let path = std::ffi::CString::new(disk.path().to_str().unwrap()).unwrap();
        let free_bytes = || unsafe {
            let mut stats = std::mem::zeroed();
            assert_eq!(libc::statvfs(path.as_ptr(), &raw mut stats), 0);
            stats.f_bavail * stats.f_frsize
        };
        disk.set_free_bytes(Some(4096));
        assert_eq!(free_bytes(), 4096);
        assert_eq!(errno(file.write_all_at(&[2; 8193], 0)), Some(libc::ENOSPC));
        assert_eq!(free_bytes(), 0);
        file.write_all_at(&[3; 8192], 0).unwrap();
        disk.replace(Path::new("a"), None);
        assert_eq!(free_bytes(), 8192);
    }

    #[test]
    fn nonblocking_reads_can_miss_the_cache() {
        let (disk, file) = disk_with_file(0, b"o");
        let mut stats = unsafe { std::mem::zeroed() };
        assert_eq!(unsafe { libc::fstatfs(file.as_raw_fd(), &raw mut stats) }, 0);
        assert_eq!(stats.f_type, libc::EXT4_SUPER_MAGIC);

        let mut byte = 0_u8;
        let slice = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
        let read = |flags| unsafe { libc::preadv2(file.as_raw_fd(), &slice, 1, 0, flags) };
        assert_eq!((read(libc::RWF_NOWAIT), byte), (1, b'o'));
        disk.set_cache_miss_percent(100);
        assert_eq!((read(0), read(libc::RWF_NOWAIT)), (1, -1));
        assert_eq!(io::Error::last_os_error().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn operator_access_keeps_posix_locks() {
        let (disk, file) = disk_with_file(0, b"o");
        let mut lock =
            libc::flock { l_type: libc::F_WRLCK as i16, ..unsafe { std::mem::zeroed() } };
        assert_eq!(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLK, &raw mut lock) }, 0);
        disk.replace(Path::new("a"), Some(&contents(&disk)));
        disk.corrupt(Path::new("a"), 0, Corruption::ZeroPage);
        // Unlike `F_GETLK`, this reports the process's own POSIX locks.
        assert_eq!(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_GETLK, &raw mut lock) }, 0);
        assert_eq!(lock.l_type, libc::F_WRLCK as i16);
    }
}
