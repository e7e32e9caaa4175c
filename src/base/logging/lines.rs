//! A bounded log queue with a dedicated writer thread.
//!
//! Logs often go to a pipe whose consumer can stall or exit. Request threads only enqueue lines, so
//! they are unaffected.
//!
//! Guarantees: [`LogQueue::push`] never waits for the consumer and never fails. Lines are written
//! in order, and at most [`MAX_QUEUED_BYTES`] are queued. Lines that overflow the queue or fail to
//! be written are dropped and counted, and the count is logged as soon as the consumer resumes.

use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use crate::clock::Stopwatch;

/// Queue capacity: about 30,000 lines, far more than a node logs while a log collector restarts.
pub const MAX_WAITING_BYTES: usize = 4 << 20;

/// Formats the notice that reports the number of dropped log lines.
pub type TellDropped = fn(u64) -> String;

/// A bounded queue of log lines, drained by a thread that runs until the process exits.
pub struct Lines {
    waiting: Mutex<Waiting>,
    changed: Condvar,
    dropped: AtomicU64,
}

#[derive(Default)]
struct Waiting {
    bytes: Vec<u8>,
    /// The number of queued lines.
    lines: u64,
    /// The number of later lines dropped because the queue was full.
    overflowed: u64,
    /// Whether the writer thread is still writing a dequeued batch.
    is_writing: bool,
}

impl Lines {
    /// Starts a thread that writes to `sink`.
    pub fn start(
        sink: impl Write + Send + 'static,
        tell_dropped: TellDropped,
    ) -> std::io::Result<Arc<Self>> {
        let lines = Arc::new(Lines {
            waiting: Mutex::default(),
            changed: Condvar::new(),
            dropped: AtomicU64::new(0),
        });
        let theirs = lines.clone();
        thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || theirs.write_all(sink, tell_dropped))?;
        Ok(lines)
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enqueues a line, which must include its newline. Drops it if the queue is full.
    pub fn put(&self, line: &[u8]) {
        let mut waiting = self.waiting();
        if waiting.bytes.len() + line.len() > MAX_WAITING_BYTES {
            waiting.overflowed += 1;
            drop(waiting);
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let is_first = waiting.lines == 0;
        waiting.bytes.extend_from_slice(line);
        waiting.lines += 1;
        drop(waiting);
        if is_first {
            self.changed.notify_all();
        }
    }

    /// Returns the total number of dropped lines.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Waits until all queued lines are written or `timeout` elapses.
    pub fn flush(&self, patience: Duration) {
        let begun = Stopwatch::start();
        let mut waiting = self.waiting();
        while waiting.lines > 0 || waiting.is_writing {
            let waited = Duration::from_nanos(begun.elapsed_ns());
            let left = patience.saturating_sub(waited);
            if left.is_zero() {
                return;
            }
            let waited = self.changed.wait_timeout(waiting, left);
            waiting = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Runs the writer thread's loop, which drains the queue into `sink`.
    fn write_all(&self, mut sink: impl Write, tell_dropped: TellDropped) {
        // Report each gap where it occurred: lines whose write failed (`unwritten`) before the next
        // batch, and lines lost to overflow after the current batch.
        let (mut unwritten, mut told) = (0, 0);
        let tell = |sink: &mut dyn Write, missing: u64| {
            missing > 0 && sink.write_all(tell_dropped(missing).as_bytes()).is_ok()
        };
        loop {
            let mut waiting = self.waiting();
            waiting.is_writing = false;
            self.changed.notify_all();
            while waiting.lines == 0 {
                let waited = self.changed.wait(waiting);
                waiting = waited.unwrap_or_else(PoisonError::into_inner);
            }
            waiting.is_writing = true;
            let bytes = std::mem::take(&mut waiting.bytes);
            let lines = std::mem::take(&mut waiting.lines);
            let overflowed = std::mem::take(&mut waiting.overflowed);
            drop(waiting);
            if tell(&mut sink, unwritten) {
                unwritten = 0;
            }
            let written = sink.write_all(&bytes).and_then(|()| sink.flush());
            if written.is_err() {
                self.dropped.fetch_add(lines, Ordering::Relaxed);
                unwritten += lines;
            }
            told += overflowed;
            if tell(&mut sink, told) {
                told = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn tell(lines: u64) -> String {
        format!("{lines} missing\n")
    }

    /// A sink that blocks each write until the test supplies its result.
    struct Reader {
        taken: Sender<Vec<u8>>,
        may_take: Receiver<io::Result<()>>,
    }

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            match self.may_take.recv() {
                Ok(Ok(())) => {
                    self.taken.send(bytes.to_vec()).expect("the test listens");
                    Ok(bytes.len())
                }
                Ok(Err(error)) => Err(error),
                // The test is over.
                Err(_) => Ok(bytes.len()),
            }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn reader() -> (Arc<Lines>, Sender<io::Result<()>>, Receiver<Vec<u8>>) {
        let (taken, takes) = channel();
        let (lets, may_take) = channel();
        let lines = Lines::start(Reader { taken, may_take }, tell).expect("a thread");
        (lines, lets, takes)
    }

    #[test]
    fn a_reader_that_hangs_holds_nobody_up_and_learns_what_it_missed() {
        let (lines, lets, takes) = reader();
        lines.put(b"first\n");
        let line = [b'x'; 1 << 10];
        // `push` returns even though the sink is blocked.
        let count = 2 * MAX_WAITING_BYTES / line.len();
        for _ in 0..count {
            lines.put(&line);
        }
        let dropped = lines.dropped();
        assert!(dropped > 0 && (dropped as usize) < count, "{dropped}");
        lines.flush(Duration::from_millis(1));
        // The queued lines arrive in one or two writes.
        for _ in 0..4 {
            lets.send(Ok(())).expect("it listens");
        }
        let mut text = Vec::new();
        while !text.ends_with(b"missing\n") {
            text.extend(takes.recv_timeout(LONG).expect("taken"));
        }
        assert!(text.starts_with(b"first\nxxx"));
        let end = format!("xxx{dropped} missing\n");
        assert!(text.ends_with(end.as_bytes()), "the gap is where the lines are missing");
        lines.flush(LONG);
        assert_eq!(lines.dropped(), dropped, "what waited was not dropped");
    }

    #[test]
    fn lines_for_a_reader_that_has_gone_are_counted() {
        let (lines, lets, takes) = reader();
        lets.send(Err(io::ErrorKind::BrokenPipe.into())).expect("it listens");
        lines.put(b"nobody reads this\n");
        lines.flush(LONG);
        assert_eq!(lines.dropped(), 1);
        // The sink accepts writes again.
        for _ in 0..2 {
            lets.send(Ok(())).expect("it listens");
        }
        lines.put(b"back\n");
        assert_eq!(takes.recv_timeout(LONG).as_deref(), Ok(&b"1 missing\n"[..]));
        assert_eq!(takes.recv_timeout(LONG).as_deref(), Ok(&b"back\n"[..]));
    }
}
