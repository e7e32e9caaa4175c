//! Non-blocking logging to stderr, as text or JSON lines.
//!
//! Filters use the `tracing-subscriber` syntax (`info`, `warn,kinfold_node=debug`). Colours are
//! used only on a terminal, and stdout is reserved for command output.
//!
//! Guarantees: logging never blocks on the process that reads stderr. Lines that it does not
//! consume are dropped and counted ([`dropped_lines`]). Warnings and errors with the same cause are
//! logged about once a second.

mod queue;
mod repeats;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing_subscriber::EnvFilter;

use self::queue::LogQueue;
use self::repeats::{RepeatFilter, Repeats};

/// How long an exiting process waits for queued log lines to be written.
const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The global log queue, set by [`init`].
static LOG_QUEUE: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// The warnings and errors that were logged recently.
static REPEATS: Repeats = Repeats::new();

/// A callback that replaces the active log filter.
type FilterReloader = Box<dyn Fn(EnvFilter) -> Result<(), LoggingError> + Send + Sync>;

static FILTER_RELOADER: OnceLock<FilterReloader> = OnceLock::new();

/// The log output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// An error initializing or reconfiguring logging.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    #[error(
        "{filter:?} is not a valid log filter ({source}); write one like \"info\" or \
         \"warn,kinfold=debug\""
    )]
    BadFilter { filter: String, source: tracing_subscriber::filter::ParseError },
    #[error("logging is already initialized")]
    AlreadyInitialized,
    #[error("logging is not initialized")]
    NotInitialized,
    #[error("the log cannot be written to standard error: {0}")]
    WriterStartFailed(io::Error),
}

/// Adapts the log queue to `io::Write`. The subscriber writes each event in a single call.
struct QueueWriter(Arc<LogQueue>);

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn dropped_lines_text_notice(line_count: u64) -> String {
    format!(
        "kinfold: {line_count} lines are missing here, because the log consumer stopped reading\n"
    )
}

fn dropped_lines_json_notice(line_count: u64) -> String {
    let message = "lines are missing here, because the log consumer stopped reading";
    let line = serde_json::json!({"level": "WARN", "message": message, "lines": line_count});
    format!("{line}\n")
}

/// The workspace crates that a log filter can select as `kinfold::<name>`.
const CRATE_NAMES: &[&str] = &[
    "api",
    "base",
    "client",
    "net",
    "node",
    "protocol",
    "reconcile",
    "simulation",
    "store",
    "transport",
];

/// Rewrites filter targets such as `kinfold::node` to the real crate name, `kinfold_node`.
fn expand_crate_targets(filter: &str) -> String {
    CRATE_NAMES.iter().fold(filter.to_owned(), |filter, crate_name| {
        filter.replace(&format!("kinfold::{crate_name}"), &format!("kinfold_{crate_name}"))
    })
}

/// Normalizes one log filter directive. Returns `Err("info")` as the fallback for a bare word that
/// is not a log level: `tracing-subscriber` would treat that word as a target and suppress all
/// other output, including errors.
fn normalize_directive(directive: &str) -> Result<&str, &'static str> {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    let word = directive.trim();
    let has_target = word.contains(['=', ':', '[', ']', '{', '}']) || word.starts_with("kinfold");
    match word.to_ascii_lowercase().as_str() {
        "warning" => Ok("warn"),
        level if LEVELS.contains(&level) || word.is_empty() || has_target => Ok(word),
        _ => Err("info"),
    }
}

fn normalize_levels(filter: &str) -> String {
    let directive = filter.split(',').map(normalize_directive);
    let normalized = directive.map(|directive| directive.unwrap_or_else(|normalized| normalized));
    normalized.collect::<Vec<_>>().join(",")
}

/// Returns a warning if the filter contains an unknown log level, and `None` otherwise.
pub fn filter_warning(filter: &str) -> Option<String> {
    let word = filter.split(',').find(|directive| normalize_directive(directive).is_err())?;
    Some(format!(
        "log: {:?} is not a log level, using info; the levels are error, warn, info, debug, \
         trace and off",
        word.trim()
    ))
}

fn parse_filter(filter: &str) -> Result<EnvFilter, LoggingError> {
    let env_filter = EnvFilter::builder().parse(expand_crate_targets(&normalize_levels(filter)));
    env_filter.map_err(|source| LoggingError::BadFilter { filter: filter.to_owned(), source })
}

/// Checks that `filter` is a valid log filter.
pub fn validate_filter(filter: &str) -> Result<(), LoggingError> {
    parse_filter(filter).map(drop)
}

/// Replaces the active log filter.
pub fn reload_filter(filter: &str) -> Result<(), LoggingError> {
    let env_filter = parse_filter(filter)?;
    match FILTER_RELOADER.get() {
        Some(reload_filter) => reload_filter(env_filter),
        None => Err(LoggingError::NotInitialized),
    }
}

/// Initializes logging for the process. Fails if called twice.
pub fn init(filter: &str, format: LogFormat) -> Result<(), LoggingError> {
    let env_filter = parse_filter(filter)?;
    // Write to a duplicate of the stderr descriptor. The standard library locks stderr during a
    // write, so a stalled log consumer would otherwise block every thread that uses stderr.
    let stderr = io::stderr().as_fd().try_clone_to_owned();
    let format_drop_notice = match format {
        LogFormat::Text => dropped_lines_text_notice,
        LogFormat::Json => dropped_lines_json_notice,
    };
    let log_queue = stderr
        .and_then(|stderr| LogQueue::start(File::from(stderr), format_drop_notice))
        .map_err(LoggingError::WriterStartFailed)?;
    let (writer, is_terminal) = (log_queue.clone(), io::stderr().is_terminal());
    let builder = tracing_subscriber::fmt()
        .with_env_filter(env_filter)
        .with_writer(move || QueueWriter(writer.clone()))
        .with_ansi(is_terminal);
    let (init_result, reload_filter): (_, FilterReloader) = match format {
        LogFormat::Text => {
            let builder = builder
                .map_event_format(|inner| RepeatFilter::new(inner.with_ansi(is_terminal), &REPEATS))
                .with_filter_reloading();
            let handle = builder.reload_handle();
            (
                builder.try_init(),
                Box::new(move |filter| {
                    handle.reload(filter).map_err(|_| LoggingError::NotInitialized)
                }),
            )
        }
        LogFormat::Json => {
            let builder = builder
                .json()
                .flatten_event(true)
                .map_event_format(|inner| RepeatFilter::new(inner, &REPEATS))
                .with_filter_reloading();
            let handle = builder.reload_handle();
            (
                builder.try_init(),
                Box::new(move |filter| {
                    handle.reload(filter).map_err(|_| LoggingError::NotInitialized)
                }),
            )
        }
    };
    init_result.map_err(|_| LoggingError::AlreadyInitialized)?;
    if FILTER_RELOADER.set(reload_filter).is_err() {
        return Err(LoggingError::AlreadyInitialized);
    }
    if LOG_QUEUE.set(log_queue).is_err() {
        return Err(LoggingError::AlreadyInitialized);
    }
    let report_periodically = || loop {
        std::thread::sleep(repeats::REPORT_INTERVAL);
        report_repeats();
    };
    let thread = std::thread::Builder::new().name("log-repeats".to_owned());
    thread.spawn(report_periodically).map_err(LoggingError::WriterStartFailed)?;
    // Log panics through the queue, because the default panic hook would block on a stalled log
    // consumer. Tests keep the default hook.
    if cfg!(not(test)) {
        std::panic::set_hook(Box::new(log_panic));
    }
    Ok(())
}

/// Logs one line for each cause that has repeated since the previous call.
fn report_repeats() {
    if let Some(log_queue) = LOG_QUEUE.get() {
        REPEATS.end_interval(|line| log_queue.push(line.as_bytes()));
    }
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = std::backtrace::Backtrace::capture();
    tracing::error!(thread = thread.name().unwrap_or("?"), %backtrace, "{panic}");
}

/// Returns the number of log lines dropped because stderr was blocked or closed.
pub fn dropped_lines() -> u64 {
    LOG_QUEUE.get().map_or(0, |log_queue| log_queue.dropped_lines())
}

/// Writes a plain line to stderr, such as a CLI error or an exit reason. Blocks for at most one
/// second once logging is initialized, and without a limit before that.
pub fn print_to_stderr(line: &str) {
    let line = format!("{line}\n");
    match LOG_QUEUE.get() {
        Some(log_queue) => {
            report_repeats();
            log_queue.push(line.as_bytes());
            log_queue.flush(EXIT_FLUSH_TIMEOUT);
        }
        // Ignore write errors: there is nowhere left to report them.
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Waits briefly for queued log lines to be written. Call this before the process exits.
pub fn flush() {
    report_repeats();
    if let Some(log_queue) = LOG_QUEUE.get() {
        log_queue.flush(EXIT_FLUSH_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_word_is_parsed_as_log_level() {
        for (filter, expected) in [
            ("info", "info"),
            ("WARN, kinfold::node=debug", "WARN,kinfold::node=debug"),
            ("warning", "warn"),
            ("info,kinfold", "info,kinfold"),
            ("warn,[span{a=1,b}]=debug", "warn,[span{a=1,b}]=debug"),
            ("", ""),
        ] {
            assert_eq!(normalize_levels(filter), expected);
            assert_eq!(filter_warning(filter), None);
        }
        for (filter, word) in [("verbose", "verbose"), ("kinfold=debug, debg", "debg")] {
            assert!(normalize_levels(filter).ends_with("info"));
            let warning = filter_warning(filter).expect("an unknown level causes a warning");
            assert!(warning.contains(word), "{warning}");
        }
    }

    #[test]
    fn filter_rewrites_only_crate_targets() {
        let filter = expand_crate_targets("warn,kinfold::node=debug,kinfold::cli=info");
        assert_eq!(filter, "warn,kinfold_node=debug,kinfold::cli=info");
    }

    #[test]
    fn invalid_filter_error_includes_example() {
        let text = init("kinfold=loud", LogFormat::Text).unwrap_err().to_string();
        assert!(text.contains("\"info\""), "{text}");
        assert_eq!(text.lines().count(), 1, "{text}");
    }

    #[test]
    fn dropped_lines_notice_matches_log_format() {
        assert!(dropped_lines_text_notice(7).starts_with("kinfold: 7 lines"));
        let line: serde_json::Value =
            serde_json::from_str(&dropped_lines_json_notice(7)).expect("JSON");
        assert_eq!(line["lines"], 7);
    }
}
