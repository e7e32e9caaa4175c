//! Durations as users write them, such as `30d` or `1h 30m`.

// Unlike its counterpart in `std`, this module has no clocks.
use core::time::Duration;

use jiff::fmt::friendly::SpanParser;
use jiff::{SignedDuration, Span, SpanRound, Unit};

/// What an error message says about the syntax that [`parse`] accepts.
pub const SYNTAX_HINT: &str =
    "put the largest unit first, and write minutes as m, and 36h for 1.5d";

const DAY_SECONDS: i64 = 86_400;
/// 30.44 days.
const MONTH_SECONDS: i64 = 2_630_016;
/// 365.25 days.
const YEAR_SECONDS: i64 = 31_557_600;

/// Parses numbers with units, largest first. Units are case-insensitive and may be spelled out. Zero
/// needs no unit.
///
/// Returns `None` for other text. That includes what has two readings: `5M` (minutes or months),
/// `12:30:00` (a duration or a time of day) and `1,500s`.
pub fn parse(text: &str) -> Option<Duration> {
    if text.trim() == "0" {
        return Some(Duration::ZERO);
    }
    let mut units = text.split(|char: char| !char.is_ascii_alphabetic());
    if units.any(|unit| unit == "M") || text.contains([':', ',']) {
        return None;
    }
    let span = SpanParser::new().parse_span(text.trim().to_ascii_lowercase()).ok()?;
    let calendar_seconds = i64::from(span.get_years()) * YEAR_SECONDS
        + i64::from(span.get_months()) * MONTH_SECONDS
        + (i64::from(span.get_weeks()) * 7 + i64::from(span.get_days())) * DAY_SECONDS;
    let rest = SignedDuration::try_from(span.years(0).months(0).weeks(0).days(0)).ok()?;
    Duration::try_from(rest + SignedDuration::from_secs(calendar_seconds)).ok()
}

/// Like [`parse`], in milliseconds.
pub fn parse_ms(text: &str) -> Option<u64> {
    u64::try_from(parse(text)?.as_millis()).ok()
}

/// Formats a duration with units up to days, such as `1d 2h 30m`.
pub fn format(duration: Duration) -> String {
    let in_days = SpanRound::new().largest(Unit::Day).days_are_24_hours();
    match Span::try_from(duration).and_then(|span| span.round(in_days)) {
        Ok(span) => format!("{span:#}"),
        // It is longer than 20,000 years.
        Err(_) => format!("{duration:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn units_have_fixed_lengths() {
        for text in ["1d", "1 day", "24h", "1D", " 1 Days ", "23h 60m", "86400s", "86400000ms"] {
            assert_eq!(parse_ms(text), Some(DAY_MS), "{text}");
        }
        for (text, ms) in [
            ("0", 0),
            ("0s", 0),
            ("1.5h", 5_400_000),
            ("15min", 900_000),
            ("2w1d", 15 * DAY_MS),
            ("1month", 2_630_016_000),
            ("100y", 36_525 * DAY_MS),
        ] {
            assert_eq!(parse_ms(text), Some(ms), "{text}");
        }
    }

    #[test]
    fn invalid_or_ambiguous_text_is_rejected() {
        let invalid = ["", "30", "d", "1x", "-1d", "1h ago", "30m 1h", "1.5d", "P1D"];
        let ambiguous = ["5M", "1h 5 M", "12:30:00", "1,500s"];
        for text in invalid.into_iter().chain(ambiguous).chain(["99999999999999999999d"]) {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn formatted_duration_parses_again() {
        for (ms, text) in [(0, "0s"), (1_500, "1s 500ms"), (400 * DAY_MS + 60_000, "400d 1m")] {
            assert_eq!(format(Duration::from_millis(ms)), text);
            assert_eq!(parse_ms(text), Some(ms));
        }
        assert_eq!(format(Duration::from_secs(u64::MAX)), "18446744073709551615s");
    }
}
