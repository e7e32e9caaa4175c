//! Tests that reads which wait for the disk run in parallel, and never on the caller's thread.

use std::os::unix::fs::FileExt;
use std::sync::RwLock;
use std::time::Duration;

use kinfold_base::shared_file::SharedFile;

use super::*;
use crate::sqlite::files::page_cache;

/// How long a test waits for a reply before it fails.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn uncached_rows_are_left_to_the_reader_threads() {
    let (dir, store) = new_store(1);
    let (names, value) = ((0..30).map(|number| number.to_string()), "x".repeat(9_000));
    for name in names.clone() {
        put(&*store, 0, &name, &value);
    }
    // The rows are in the WAL first, and then in the database file.
    for path in [file::wal_path(dir.path(), 0), file::path(dir.path(), 0)] {
        let mut miss_count = 0;
        for request in names.clone().map(|name| read_request(0, &name)) {
            page_cache::evict(&path).expect("evicts");
            let inline_reply = store.try_read_inline(&request);
            let reply = execute(&*store, request.clone());
            assert!(matches!(reply, Ok(StoreReply::Row(Some(_)))), "{reply:?}");
            miss_count += usize::from(inline_reply.is_none());
            assert!(inline_reply.is_none_or(|inline_reply| inline_reply == reply));

            let file = SharedFile::descriptors(&path).expect("opens");
            let mut contents = vec![0; file.metadata().expect("a size").len() as usize];
            file.read_exact_at(&mut contents, 0).expect("fills the page cache");
            let cached_reply = store.inline_readers.is_enabled().then_some(reply);
            assert_eq!(store.try_read_inline(&request), cached_reply);
        }
        assert!(miss_count > 0, "every row was read inline from {}", path.display());
        store.inline_readers.suspend_snapshot_reuse(0);
        file::checkpoint(&external_connection(&dir, 0), true).expect("checkpoints");
        store.inline_readers.advance_epoch(0);
    }
    assert_eq!(store.stats().corrupt_rows, 0);
    assert_eq!(store.read_errors(), Default::default());
    assert!(!file::suspect_marker_path(dir.path(), 0).exists());
}

#[test]
#[cfg(target_os = "linux")]
fn rows_on_tmpfs_are_read_inline() {
    let dir = tempfile::tempdir_in("/dev/shm").expect("a directory on tmpfs");
    let store = open_store(&dir, 2);
    put(&*store, 1, "a", "value");
    let reply = execute(&*store, read_request(1, "a"));
    assert!(matches!(reply, Ok(StoreReply::Row(Some(_)))), "{reply:?}");
    assert_eq!(store.try_read_inline(&read_request(1, "a")), Some(reply));
}

/// Submits requests whose threads stay busy until `gate` is unlocked, as if they waited for the disk.
/// Returns a receiver of the replies, which arrive before that wait.
fn occupy_threads(
    store: &SqliteStore,
    requests: impl Iterator<Item = StoreRequest>,
    gate: &Arc<RwLock<()>>,
) -> mpsc::Receiver<Result<StoreReply, StoreError>> {
    let (sender, receiver) = mpsc::channel();
    for request in requests {
        let (sender, gate) = (sender.clone(), gate.clone());
        let on_reply = move |reply| {
            if sender.send(reply).is_ok() {
                drop(gate.read());
            }
        };
        store.submit(request, Box::new(on_reply));
    }
    receiver
}

#[test]
fn slow_reads_run_in_parallel_up_to_the_limits() {
    const EXCESS_READS: usize = 5;
    let (_dir, store) = new_store(3);
    let gate = Arc::new(RwLock::new(()));
    let closed_gate = gate.write().expect("locks");
    let background_read = |_| StoreRequest::ReadLeaves { partition: Partition(0), keys: vec![] };
    let client_read = |number| read_request(number as u32, "a");
    let mut receivers = Vec::new();
    for (thread_count, request) in [
        (MAX_BACKGROUND_THREADS, &background_read as &dyn Fn(usize) -> StoreRequest),
        (MAX_CLIENT_THREADS, &client_read),
    ] {
        let replies = occupy_threads(&store, (0..thread_count + EXCESS_READS).map(request), &gate);
        for _ in 0..thread_count {
            replies.recv_timeout(REPLY_TIMEOUT).expect("a free thread").expect("reads");
        }
        receivers.push(replies);
    }
    assert_eq!(store.stats().read_queue_depth, 2 * EXCESS_READS as u64);
    drop(closed_gate);
    for replies in receivers {
        assert_eq!(replies.iter().filter(Result::is_ok).count(), EXCESS_READS);
    }
}
