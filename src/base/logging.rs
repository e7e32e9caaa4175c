//! The log that a node writes to standard error.
//!
//! Promises: lines for people, or one JSON object a line; colours only on a terminal; standard
//! output is left to answers. The filter decides which lines are kept, in the language of
//! `tracing-subscriber` (`info`, `warn,kinfold::node=debug`). No thread waits for the program that
//! reads the log: lines that it does not read are dropped and counted ([`dropped_lines`]), see
//! `lines.rs`.

mod lines;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing_subscriber::EnvFilter;

use self::lines::Lines;

/// How long a process that ends waits for its last lines to be read.
const LAST_WORDS_PATIENCE: Duration = Duration::from_secs(1);

/// The lines of this process, once it has a log.
static LINES: OnceLock<Arc<Lines>> = OnceLock::new();

/// Gives the process's log another filter.
type Refilter = Box<dyn Fn(EnvFilter) -> Result<(), LoggingError> + Send + Sync>;

static REFILTER: OnceLock<Refilter> = OnceLock::new();

/// How log lines are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum LogFormat {
    /// Lines for people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

/// Why the log cannot be set up.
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

/// One event on its way into the queue: the subscriber writes each in one piece.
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

/// The crates whose log lines a filter can tell apart.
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

/// Puts the names of crates into a filter, which names every part of the program as
/// `kinfold::node`.
fn with_crates(filter: &str) -> String {
    ROOMS.iter().fold(filter.to_owned(), |filter, room| {
        filter.replace(&format!("kinfold::{room}"), &format!("kinfold_{room}"))
    })
}

/// Checks one directive of a filter. A single word has to be a level; for any other word the error
/// is the directive that was perhaps meant. The library would take such a word for a part of the
/// program, and log nothing of the rest, errors included.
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

/// A warning about a filter that is accepted but looks like a mistake.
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

/// Whether this is a filter.
pub fn check(filter: &str) -> Result<(), LoggingError> {
    parse(filter).map(drop)
}

/// Gives the process's log another filter.
pub fn refilter(filter: &str) -> Result<(), LoggingError> {
    let parsed = parse(filter)?;
    match REFILTER.get() {
        Some(refilter) => refilter(parsed),
        None => Err(LoggingError::NoLog),
    }
}

/// Sets up the process's log. Call it once.
pub fn init(filter: &str, format: LogFormat) -> Result<(), LoggingError> {
    let env_filter = parse(filter)?;
    // The log writes to a descriptor of its own. The standard library's handle is locked during a
    // write, and a reader that hangs would block every other thread that uses it.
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
    // The usual hook writes to standard error itself, and would wait for a reader that hangs. Tests
    // keep the usual hook.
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

/// How many lines of this process's log were dropped because its reader did not take them.
pub fn dropped_lines() -> u64 {
    LINES.get().map_or(0, |lines| lines.dropped())
}

/// Writes a line to standard error that is no event of the log: an error of the command line, or
/// why the process ends. A process with a log waits only a moment for its reader; a process without
/// one waits as long as the write takes.
pub fn say(line: &str) {
    let line = format!("{line}\n");
    match LINES.get() {
        Some(lines) => {
            lines.put(line.as_bytes());
            lines.flush(LAST_WORDS_PATIENCE);
        }
        // When this fails, there is no other place to report it.
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Waits a moment for the log to be written. Called by processes that are about to end.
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
