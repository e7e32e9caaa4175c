//! Non-blocking logging to stderr, as text or JSON lines.
//!
//! Filters use the `tracing-subscriber` syntax (`info`, `warn,kinfold::node=debug`). Colours are
//! used only on a terminal, and stdout is reserved for command output.
//!
//! Guarantees: logging never blocks on the process that reads stderr. Lines that it does not
//! consume are dropped and counted ([`dropped_lines`]).

mod lines;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing_subscriber::EnvFilter;

use self::lines::Lines;

/// How long an exiting process waits for queued log lines to be written.
const LAST_WORDS_PATIENCE: Duration = Duration::from_secs(1);

/// The global log queue, set by [`init`].
static LINES: OnceLock<Arc<Lines>> = OnceLock::new();

/// A callback that replaces the active log filter.
type Refilter = Box<dyn Fn(EnvFilter) -> Result<(), LoggingError> + Send + Sync>;

static REFILTER: OnceLock<Refilter> = OnceLock::new();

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
        "{filter:?} is no log filter ({source}); write one like \"info\" or \"warn,kinfold=debug\""
    )]
    BadFilter { filter: String, source: tracing_subscriber::filter::ParseError },
    #[error("the process has a log already")]
    AlreadySet,
    #[error("the process has no log")]
    NoLog,
    #[error("the log cannot be written to standard error: {0}")]
    NoThread(io::Error),
}

/// Adapts the log queue to `io::Write`. The subscriber writes each event in a single call.
struct Line(Arc<Lines>);

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.put(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn dropped_as_text(lines: u64) -> String {
    format!("kinfold: {lines} lines are missing here, because nobody read this log\n")
}

fn dropped_as_json(lines: u64) -> String {
    let message = "lines are missing here, because nobody read this log";
    let line = serde_json::json!({"level": "WARN", "message": message, "lines": lines});
    format!("{line}\n")
}

/// The workspace crates that a log filter can select as `kinfold::<name>`.
const ROOMS: &[&str] = &[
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
fn with_crates(filter: &str) -> String {
    ROOMS.iter().fold(filter.to_owned(), |filter, room| {
        filter.replace(&format!("kinfold::{room}"), &format!("kinfold_{room}"))
    })
}

/// Validates one filter directive. A bare word must be a log level; otherwise the error is the
/// directive to use instead. `tracing-subscriber` would treat an unknown word as a target and
/// suppress all other output, including errors.
fn directive(said: &str) -> Result<&str, &'static str> {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    let word = said.trim();
    let is_part = word.contains(['=', ':', '[', ']', '{', '}']) || word.starts_with("kinfold");
    match word.to_ascii_lowercase().as_str() {
        "warning" => Ok("warn"),
        level if LEVELS.contains(&level) || word.is_empty() || is_part => Ok(word),
        _ => Err("info"),
    }
}

fn with_levels(filter: &str) -> String {
    let said = filter.split(',').map(directive);
    let meant = said.map(|said| said.unwrap_or_else(|meant| meant));
    meant.collect::<Vec<_>>().join(",")
}

/// Returns a warning if the filter contains an unknown log level, and `None` otherwise.
pub fn mistake(filter: &str) -> Option<String> {
    let word = filter.split(',').find(|said| directive(said).is_err())?;
    Some(format!(
        "log: {:?} is no level, and counts as info: there are error, warn, info, debug, trace and \
         off",
        word.trim()
    ))
}

fn parse(filter: &str) -> Result<EnvFilter, LoggingError> {
    let parsed = EnvFilter::builder().parse(with_crates(&with_levels(filter)));
    parsed.map_err(|source| LoggingError::BadFilter { filter: filter.to_owned(), source })
}

/// Checks that `filter` is a valid log filter.
pub fn check(filter: &str) -> Result<(), LoggingError> {
    parse(filter).map(drop)
}

/// Replaces the active log filter.
pub fn refilter(filter: &str) -> Result<(), LoggingError> {
    let parsed = parse(filter)?;
    match REFILTER.get() {
        Some(refilter) => refilter(parsed),
        None => Err(LoggingError::NoLog),
    }
}

/// Initializes logging for the process. Fails if called twice.
pub fn init(filter: &str, format: LogFormat) -> Result<(), LoggingError> {
    let env_filter = parse(filter)?;
    // Duplicate the stderr descriptor. The standard library locks its handle during a write, so a
    // stalled log consumer would block every other thread that uses it.
    let errors = io::stderr().as_fd().try_clone_to_owned();
    let tell_dropped = match format {
        LogFormat::Text => dropped_as_text,
        LogFormat::Json => dropped_as_json,
    };
    let lines = errors
        .and_then(|errors| Lines::start(File::from(errors), tell_dropped))
        .map_err(LoggingError::NoThread)?;
    let writer = lines.clone();
    let builder = tracing_subscriber::fmt()
        .with_env_filter(env_filter)
        .with_writer(move || Line(writer.clone()))
        .with_ansi(io::stderr().is_terminal());
    let (set, refilter): (_, Refilter) = match format {
        LogFormat::Text => {
            let builder = builder.with_filter_reloading();
            let handle = builder.reload_handle();
            (
                builder.try_init(),
                Box::new(move |filter| handle.reload(filter).map_err(|_| LoggingError::NoLog)),
            )
        }
        LogFormat::Json => {
            let builder = builder.json().flatten_event(true).with_filter_reloading();
            let handle = builder.reload_handle();
            (
                builder.try_init(),
                Box::new(move |filter| handle.reload(filter).map_err(|_| LoggingError::NoLog)),
            )
        }
    };
    set.map_err(|_| LoggingError::AlreadySet)?;
    if REFILTER.set(refilter).is_err() {
        return Err(LoggingError::AlreadySet);
    }
    if LINES.set(lines).is_err() {
        return Err(LoggingError::AlreadySet);
    }
    // The default panic hook writes directly to stderr and would block on a stalled log consumer.
    // Tests keep the default hook.
    if cfg!(not(test)) {
        std::panic::set_hook(Box::new(log_panic));
    }
    Ok(())
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = std::backtrace::Backtrace::capture();
    tracing::error!(thread = thread.name().unwrap_or("?"), %backtrace, "{panic}");
}

/// Returns the number of log lines dropped because stderr was blocked or closed.
pub fn dropped_lines() -> u64 {
    LINES.get().map_or(0, |lines| lines.dropped())
}

/// Writes a plain line to stderr, such as a CLI error or an exit reason. If logging is initialized,
/// the wait is bounded by a short timeout; otherwise the write blocks.
pub fn say(line: &str) {
    let line = format!("{line}\n");
    match LINES.get() {
        Some(lines) => {
            lines.put(line.as_bytes());
            lines.flush(LAST_WORDS_PATIENCE);
        }
        // A failure to write to stderr cannot be reported anywhere.
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Waits briefly for queued log lines to be written. Call this before the process exits.
pub fn flush() {
    if let Some(lines) = LINES.get() {
        lines.flush(LAST_WORDS_PATIENCE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_alone_is_a_level() {
        for (filter, expected) in [
            ("info", "info"),
            ("WARN, kinfold::node=debug", "WARN,kinfold::node=debug"),
            ("warning", "warn"),
            ("info,kinfold", "info,kinfold"),
            ("warn,[span{a=1,b}]=debug", "warn,[span{a=1,b}]=debug"),
            ("", ""),
        ] {
            assert_eq!(with_levels(filter), expected);
            assert_eq!(mistake(filter), None);
        }
        for (filter, word) in [("verbose", "verbose"), ("kinfold=debug, debg", "debg")] {
            assert!(with_levels(filter).ends_with("info"));
            let told = mistake(filter).expect("it is odd");
            assert!(told.contains(word), "{told}");
        }
    }

    #[test]
    fn a_filter_names_rooms_whether_they_are_crates_or_not() {
        let filter = with_crates("warn,kinfold::node=debug,kinfold::cli=info");
        assert_eq!(filter, "warn,kinfold_node=debug,kinfold::cli=info");
    }

    #[test]
    fn a_bad_filter_says_how_to_write_one() {
        let text = init("kinfold=loud", LogFormat::Text).unwrap_err().to_string();
        assert!(text.contains("\"info\""), "{text}");
        assert_eq!(text.lines().count(), 1, "{text}");
    }

    #[test]
    fn a_gap_in_the_log_is_told_in_its_own_format() {
        assert!(dropped_as_text(7).starts_with("kinfold: 7 lines"));
        let line: serde_json::Value = serde_json::from_str(&dropped_as_json(7)).expect("JSON");
        assert_eq!(line["lines"], 7);
    }
}
