//! Rate-limits repeated warnings and errors.
//!
//! Two events have the same cause if they come from the same log statement and differ only in
//! numbers, such as a Raft group or log index, or in the request that they describe.
//!
//! Guarantees: the first event of a cause is logged immediately. Of its repeats, the latest is
//! logged at the end of each interval, with the number of the others in the field `unlogged`.
//! Every event is thus either logged or counted. A statement that has its own `unlogged` field
//! limits its own rate, and is not filtered.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// The interval between lines with the same cause.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of causes tracked per log statement. Further causes are counted as one, which
/// bounds memory and log volume if every error text is different.
const MAX_CAUSES: usize = 32;
/// The same limit for statements that name an item in a `key` field. It is higher, because an
/// operator needs the keys of corrupt or lost items to restore them.
const MAX_ITEM_CAUSES: usize = 4_096;
const COUNT_FIELD: &str = "unlogged";

/// The repeats of one cause in the current interval.
#[derive(Default)]
struct PendingRepeats {
    count: u64,
    latest_line: String,
}

/// The recent causes of one log statement, by hash. `None` stands for all causes over the limit.
type Causes = BTreeMap<Option<u64>, PendingRepeats>;

/// The recently logged causes, by the name (file and line) of their log statement.
pub struct Repeats(Mutex<BTreeMap<&'static str, Causes>>);

impl Repeats {
    pub const fn new() -> Self {
        Repeats(Mutex::new(BTreeMap::new()))
    }

    /// Records an event. Returns its `line` if the cause is new, and `None` for a repeat.
    fn record(&self, event: &Event<'_>, line: String) -> Option<String> {
        let mut visitor =
            CauseHasher { hasher: DefaultHasher::new(), is_request: has_field(event, "method") };
        event.record(&mut visitor);
        let max_causes = if has_field(event, "key") { MAX_ITEM_CAUSES } else { MAX_CAUSES };
        let mut statements = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let causes = statements.entry(event.metadata().name()).or_default();
        let cause = Some(visitor.hasher.finish())
            .filter(|hash| causes.len() < max_causes || causes.contains_key(&Some(*hash)));
        let Some(pending) = causes.get_mut(&cause) else {
            causes.insert(cause, PendingRepeats::default());
            return Some(line);
        };
        pending.count += 1;
        pending.latest_line = line;
        None
    }

    /// Calls `log` with one line per cause that has repeated, and forgets the other causes.
    pub fn end_interval(&self, mut log: impl FnMut(&str)) {
        for causes in self.0.lock().unwrap_or_else(PoisonError::into_inner).values_mut() {
            causes.retain(|_, pending| pending.count > 0);
            for pending in causes.values_mut().map(std::mem::take) {
                log(&with_count(pending.latest_line, pending.count - 1));
            }
        }
    }
}

/// Appends the number of suppressed lines, if any, to a text or JSON line.
fn with_count(line: String, count: u64) -> String {
    match line.strip_suffix("}\n") {
        _ if count == 0 => line,
        Some(json) if json.starts_with('{') => format!("{json},\"{COUNT_FIELD}\":{count}}}\n"),
        _ => format!("{} {COUNT_FIELD}={count}\n", line.trim_end()),
    }
}

fn has_field(event: &Event<'_>, name: &str) -> bool {
    event.fields().any(|field| field.name() == name)
}

/// Hashes the fields that identify an event's cause.
struct CauseHasher {
    hasher: DefaultHasher,
    is_request: bool,
}

impl Visit for CauseHasher {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "id" | "method" | "path" if self.is_request => {}
            // Names count even if they are numeric.
            "key" | "node" | "table" => format!("{value:?}").hash(&mut self.hasher),
            _ => {
                let is_number = |word: &str| {
                    word.trim_matches(|c: char| c.is_ascii_punctuation()).parse::<u64>().is_ok()
                };
                for word in format!("{value:?}").split(' ').filter(|word| !is_number(word)) {
                    word.hash(&mut self.hasher);
                }
            }
        }
    }
}

/// Wraps an event formatter, and produces no output for repeated warnings and errors.
pub struct RepeatFilter<F> {
    inner: F,
    repeats: &'static Repeats,
}

impl<F> RepeatFilter<F> {
    pub fn new(inner: F, repeats: &'static Repeats) -> Self {
        RepeatFilter { inner, repeats }
    }
}

impl<S, N, F> FormatEvent<S, N> for RepeatFilter<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if *event.metadata().level() > Level::WARN || has_field(event, COUNT_FIELD) {
            return self.inner.format_event(context, writer, event);
        }
        let mut line = String::new();
        self.inner.format_event(context, Writer::new(&mut line), event)?;
        self.repeats.record(event, line).map_or(Ok(()), |line| writer.write_str(&line))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use super::*;

    /// Returns the lines that `scenario` logs. Its argument ends the current interval.
    fn logged_lines(scenario: impl FnOnce(&dyn Fn())) -> Vec<String> {
        let repeats: &'static Repeats = Box::leak(Box::new(Repeats::new()));
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        let file = Arc::new(file);
        let format = tracing_subscriber::fmt::format().without_time().with_target(false);
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(file.clone())
            .event_format(RepeatFilter::new(format, repeats));
        let end_interval =
            || repeats.end_interval(|line| file.as_ref().write_all(line.as_bytes()).unwrap());
        tracing::subscriber::with_default(subscriber.finish(), || scenario(&end_interval));
        std::fs::read_to_string(&path).unwrap().lines().map(|line| line.trim().to_owned()).collect()
    }

    #[test]
    fn repeats_are_logged_once_per_interval_with_a_count() {
        let fail = |group: u32| tracing::error!("group {group}: failed");
        let lines = logged_lines(|end_interval| {
            (0..1_000).for_each(fail);
            end_interval();
            fail(7);
            end_interval();
            end_interval();
            fail(8);
        });
        let expected = ["0: failed", "999: failed unlogged=998", "7: failed", "8: failed"];
        assert_eq!(lines, expected.map(|text| format!("ERROR group {text}")));
    }

    #[test]
    fn flood_does_not_hide_other_causes() {
        let lines = logged_lines(|_| {
            for (index, code) in ["busy", "busy", "storage_full", "busy"].into_iter().enumerate() {
                tracing::warn!(method = "PUT", path = format!("/k{index}"), code);
            }
            for address in ["10.0.0.1:1", "10.0.0.2:1"] {
                tracing::warn!(address);
                tracing::info!("not a failure");
                tracing::warn!(unlogged = 9, "limits its own rate");
            }
        });
        assert!(lines[1].contains("storage_full"), "{lines:?}");
        assert_eq!(lines.len(), 2 + 6, "{lines:?}");
    }

    #[test]
    fn distinct_causes_are_bounded_but_item_keys_are_kept() {
        let lines = logged_lines(|_| (0..500).for_each(|index| tracing::error!("cause{index}")));
        assert_eq!(lines.len(), MAX_CAUSES + 1);
        let lines = logged_lines(|_| (0..500).for_each(|key| tracing::error!(key, "data loss")));
        assert_eq!(lines.len(), 500);
    }

    #[test]
    fn count_matches_the_log_format() {
        assert_eq!(with_count("{\"a\":1}\n".to_owned(), 2), "{\"a\":1,\"unlogged\":2}\n");
        assert_eq!(with_count("WARN a={}\n".to_owned(), 2), "WARN a={} unlogged=2\n");
    }
}
