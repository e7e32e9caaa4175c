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
pub const MAX_QUEUED_BYTES: usize = 4 << 20;

/// Formats the notice that reports the number of dropped log lines.
pub type DroppedLinesFormatter = fn(u64) -> String;

/// A bounded queue of log lines, drained by a thread that runs until the process exits.
pub struct LogQueue {
    state: Mutex<QueueState>,
    state_changed: Condvar,
    dropped_lines: AtomicU64,
}

#[derive(Default)]
struct QueueState {
    queued_text: Vec<u8>,
    /// The number of queued lines.
    line_count: u64,
    /// The number of lines dropped on a full queue since the writer thread last took a batch.
    overflowed_lines: u64,
    /// Whether the writer thread is still writing a dequeued batch.
    is_writing: bool,
}

impl LogQueue {
    /// Starts a thread that writes to `sink`.
    pub fn start(
        sink: impl Write + Send + 'static,
        format_drop_notice: DroppedLinesFormatter,
    ) -> std::io::Result<Arc<Self>> {
        let queue = Arc::new(LogQueue {
            state: Mutex::default(),
            state_changed: Condvar::new(),
            dropped_lines: AtomicU64::new(0),
        });
        let writer_queue = queue.clone();
        thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || writer_queue.run_writer(sink, format_drop_notice))?;
        Ok(queue)
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enqueues a line, which must include its newline. Drops it if the queue is full.
    pub fn push(&self, line: &[u8]) {
        let mut state = self.state();
        if state.queued_text.len() + line.len() > MAX_QUEUED_BYTES {
            state.overflowed_lines += 1;
            drop(state);
            self.dropped_lines.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let was_empty = state.line_count == 0;
        state.queued_text.extend_from_slice(line);
        state.line_count += 1;
        drop(state);
        if was_empty {
            self.state_changed.notify_all();
        }
    }

    /// Returns the total number of dropped lines.
    pub fn dropped_lines(&self) -> u64 {
        self.dropped_lines.load(Ordering::Relaxed)
    }

    /// Waits until all queued lines are written or `timeout` elapses.
    pub fn flush(&self, timeout: Duration) {
        let stopwatch = Stopwatch::start();
        let mut state = self.state();
        while state.line_count > 0 || state.is_writing {
            let waited = Duration::from_nanos(stopwatch.elapsed_ns());
            let remaining = timeout.saturating_sub(waited);
            if remaining.is_zero() {
                return;
            }
            let waited = self.state_changed.wait_timeout(state, remaining);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Runs the writer thread's loop, which drains the queue into `sink`.
    fn run_writer(&self, mut sink: impl Write, format_drop_notice: DroppedLinesFormatter) {
        // Count the two kinds of lost lines separately, so that each notice appears where the gap
        // is. Failed writes are reported before the next batch, and queue overflow after the
        // current batch.
        let (mut unwritten_lines, mut unreported_overflow) = (0, 0);
        let report_dropped = |sink: &mut dyn Write, missing_lines: u64| {
            missing_lines > 0
                && sink.write_all(format_drop_notice(missing_lines).as_bytes()).is_ok()
        };
        loop {
            let mut state = self.state();
            state.is_writing = false;
            self.state_changed.notify_all();
            while state.line_count == 0 {
                let wait_result = self.state_changed.wait(state);
                state = wait_result.unwrap_or_else(PoisonError::into_inner);
            }
            state.is_writing = true;
            let bytes = std::mem::take(&mut state.queued_text);
            let line_count = std::mem::take(&mut state.line_count);
            let overflowed_lines = std::mem::take(&mut state.overflowed_lines);
            drop(state);
            if report_dropped(&mut sink, unwritten_lines) {
                unwritten_lines = 0;
            }
            let write_result = sink.write_all(&bytes).and_then(|()| sink.flush());
            if write_result.is_err() {
                self.dropped_lines.fetch_add(line_count, Ordering::Relaxed);
                unwritten_lines += line_count;
            }
            unreported_overflow += overflowed_lines;
            if report_dropped(&mut sink, unreported_overflow) {
                unreported_overflow = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    fn format_drop_notice(lines: u64) -> String {
        format!("{lines} missing\n")
    }

    /// A sink that blocks each write until the test supplies its result.
    struct GatedSink {
        output_tx: Sender<Vec<u8>>,
        permit_rx: Receiver<io::Result<()>>,
    }

    impl Write for GatedSink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            match self.permit_rx.recv() {
                Ok(Ok(())) => {
                    self.output_tx.send(bytes.to_vec()).expect("the test listens");
                    Ok(bytes.len())
                }
                Ok(Err(error)) => Err(error),
                // Discard the write: the test has ended and closed the channel.
                Err(_) => Ok(bytes.len()),
            }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn start_gated_queue() -> (Arc<LogQueue>, Sender<io::Result<()>>, Receiver<Vec<u8>>) {
        let (output_tx, output_rx) = channel();
        let (permit_tx, permit_rx) = channel();
        let queue = LogQueue::start(GatedSink { output_tx, permit_rx }, format_drop_notice)
            .expect("a thread");
        (queue, permit_tx, output_rx)
    }

    #[test]
    fn stalled_consumer_does_not_block_and_drops_are_reported() {
        let (queue, permit_tx, output_rx) = start_gated_queue();
        queue.push(b"first\n");
        let line = [b'x'; 1 << 10];
        // `push` returns even though the sink is blocked.
        let line_count = 2 * MAX_QUEUED_BYTES / line.len();
        for _ in 0..line_count {
            queue.push(&line);
        }
        let dropped_lines = queue.dropped_lines();
        assert!(dropped_lines > 0 && (dropped_lines as usize) < line_count, "{dropped_lines}");
        queue.flush(Duration::from_millis(1));
        // Permit enough writes for the queued lines (one or two batches) and the dropped-lines
        // notice.
        for _ in 0..4 {
            permit_tx.send(Ok(())).expect("it listens");
        }
        let mut text = Vec::new();
        while !text.ends_with(b"missing\n") {
            text.extend(output_rx.recv_timeout(TEST_TIMEOUT).expect("taken"));
        }
        assert!(text.starts_with(b"first\nxxx"));
        let expected_suffix = format!("xxx{dropped_lines} missing\n");
        assert!(
            text.ends_with(expected_suffix.as_bytes()),
            "the gap is where the lines are missing"
        );
        queue.flush(TEST_TIMEOUT);
        assert_eq!(queue.dropped_lines(), dropped_lines, "queued lines were not dropped");
    }

    #[test]
    fn failed_writes_count_as_dropped_lines() {
        let (queue, permit_tx, output_rx) = start_gated_queue();
        permit_tx.send(Err(io::ErrorKind::BrokenPipe.into())).expect("it listens");
        queue.push(b"lost line\n");
        queue.flush(TEST_TIMEOUT);
        assert_eq!(queue.dropped_lines(), 1);
        // The sink accepts writes again.
        for _ in 0..2 {
            permit_tx.send(Ok(())).expect("it listens");
        }
        queue.push(b"back\n");
        assert_eq!(output_rx.recv_timeout(TEST_TIMEOUT).as_deref(), Ok(&b"1 missing\n"[..]));
        assert_eq!(output_rx.recv_timeout(TEST_TIMEOUT).as_deref(), Ok(&b"back\n"[..]));
    }
}
