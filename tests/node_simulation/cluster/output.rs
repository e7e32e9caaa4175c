//! Collects the logs and the panics of the simulation on this thread.

use std::cell::{Cell, RefCell};
use std::fmt::{self, Write};
use std::panic;
use std::sync::{LazyLock, Once};

use kinfold_test_support::env_number;
use tracing::field::Field;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber, span};

/// 1 prints the scenario's events and the nodes' logs, 2 adds debug logs, and 3 adds packets.
pub static TRACE_LEVEL: LazyLock<u64> = LazyLock::new(|| env_number("KINFOLD_TRACE").unwrap_or(0));

/// The module that logs what the audit of merges finds. Every module of the scenarios is lawful.
const AUDIT_TARGET: &str = "kinfold_reconcile::audit";

thread_local! {
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
    static LOGS: RefCell<Vec<(Level, String)>> = const { RefCell::new(Vec::new()) };
    /// The most verbose level that `LOGS` keeps.
    static KEPT_LEVEL: Cell<Level> = const { Cell::new(Level::ERROR) };
    static FIRST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Starts collecting, and discards the output of the previous run.
pub fn reset() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        tracing::subscriber::set_global_default(Collector).expect("no other subscriber is set");
        let print_panic = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let message = info.payload_as_str().unwrap_or_default().to_owned();
            FIRST_PANIC.set(first_panic().or(Some(message)));
            print_panic(info);
        }));
    });
    LOGS.take();
    KEPT_LEVEL.set(Level::ERROR);
    FIRST_PANIC.take();
}

/// Sets the timestamp of the following lines.
pub fn set_time(now_ms: u64) {
    NOW_MS.set(now_ms);
}

/// Prints a line if the run is traced.
pub fn trace(line: fmt::Arguments) {
    if *TRACE_LEVEL > 0 {
        println!("{:>7.3} {line}", NOW_MS.get() as f64 / 1000.0);
    }
}

/// Keeps the following log lines up to `level`, instead of only the errors.
pub fn keep_logs(level: Level) {
    KEPT_LEVEL.set(level);
}

/// Returns the kept log lines up to `max_level`, in order.
pub fn logs(max_level: Level) -> Vec<String> {
    LOGS.with_borrow(|logs| {
        logs.iter().filter(|(level, _)| *level <= max_level).map(|(_, line)| line.clone()).collect()
    })
}

/// Returns the message of the run's first panic, even if Tokio has caught it.
pub fn first_panic() -> Option<String> {
    FIRST_PANIC.with_borrow(Clone::clone)
}

struct Collector;

impl Subscriber for Collector {
    /// Prevents caching, because each thread has its own level.
    fn register_callsite(&self, _: &Metadata<'_>) -> Interest {
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let max_level = match *TRACE_LEVEL {
            0 => Level::ERROR,
            1 => Level::INFO,
            _ => Level::DEBUG,
        };
        let is_audit = metadata.target() == AUDIT_TARGET;
        metadata.is_event() && (is_audit || *metadata.level() <= max_level.max(KEPT_LEVEL.get()))
    }

    fn event(&self, event: &Event<'_>) {
        let Some(host) = super::server::current_host().filter(|host| !host.disk.is_halted()) else {
            return;
        };
        let level = *event.metadata().level();
        let mut line = format!("host {} {level}", host.index);
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let result = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
            result.expect("a string accepts any text");
        });
        // The directory's name differs between runs.
        let line = line.replace(&*host.disk.path().to_string_lossy(), "");
        trace(format_args!("{line}"));
        assert!(event.metadata().target() != AUDIT_TARGET, "a lawful module was reported: {line}");
        if level <= KEPT_LEVEL.get() {
            LOGS.with_borrow_mut(|logs| logs.push((level, line)));
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        unreachable!("spans are disabled")
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
