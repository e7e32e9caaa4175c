//! Converts between text and microseconds since the Unix epoch.
//!
//! The parsers are those of `time`, because jiff's guess: they read `T03-15` as an hour with an offset, and an
//! unknown zone name as UTC.

use jiff::civil::{DateTime, date};
use time::OffsetDateTime;
use time::format_description::well_known::{Rfc2822, Rfc3339};

/// A civil time, because [`jiff::Timestamp`] ends before `9999-12-31`, which often stands for "never".
const UNIX_EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);

/// Returns the date and time in UTC, clamped to the end of the year 9999.
pub fn to_utc(time_us: u64) -> DateTime {
    UNIX_EPOCH.saturating_add(core::time::Duration::from_micros(time_us))
}

/// Formats a time as RFC 3339 in UTC, with `digits` decimal places.
pub fn format(time_us: u64, digits: usize) -> String {
    format!("{:.digits$}Z", to_utc(time_us))
}

/// Parses an RFC 3339 timestamp, which is in UTC if it lacks an offset. Returns `None` if it is invalid or
/// before 1970.
pub fn parse(text: &str) -> Option<u64> {
    let parse = |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok();
    to_micros(parse(text).or_else(|| parse(&format!("{text}Z")))?)
}

/// Parses a date such as `Sun, 31 Jan 2027 12:00:00 GMT`. Returns `None` if it is invalid or before 1970.
pub fn parse_http_date(text: &str) -> Option<u64> {
    to_micros(OffsetDateTime::parse(text, &Rfc2822).ok()?)
}

fn to_micros(time: OffsetDateTime) -> Option<u64> {
    u64::try_from(time.unix_timestamp_nanos() / 1_000).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2027-01-31T12:00:00Z.
    const NOON_US: u64 = 1_801_396_800_000_000;

    #[test]
    fn format_has_a_fixed_width() {
        assert_eq!(format(NOON_US, 6), "2027-01-31T12:00:00.000000Z");
        assert_eq!(format(NOON_US + 999_999, 3), "2027-01-31T12:00:00.999Z");
        assert_eq!(format(NOON_US + 999_999, 0), "2027-01-31T12:00:00Z");
        assert_eq!(format(u64::MAX, 6), "9999-12-31T23:59:59.999999Z");
    }

    #[test]
    fn formatted_time_parses_again() {
        for time_us in [0, NOON_US + 1, 253_402_300_799_999_999] {
            assert_eq!(parse(&format(time_us, 6)), Some(time_us));
        }
        // A form encodes the space between date and time as a plus sign.
        assert_eq!(parse("2027-01-31+13:00:00+01:00"), Some(NOON_US));
        assert_eq!(parse_http_date("Sun, 31 Jan 2027 12:00:00 GMT"), Some(NOON_US));
    }

    #[test]
    fn incomplete_or_ambiguous_time_is_rejected() {
        for text in [
            "2027-01-31",
            "2027-02-30T12:00:00Z",
            "1969-12-31T23:59:59Z",
            "2027-01-31T12:00:00[Europe/Berlin]",
            "2027-01-31T03-15",
            "2027-01-31T12",
            "2027-01-31T12:00:00+12",
            "2027-01-31T12:00:00+25:00",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(parse_http_date("Sun, 31 Jan 2027 12:00:00 CET"), None);
    }
}
