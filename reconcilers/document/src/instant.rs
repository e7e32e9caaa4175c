//! Reads RFC 3339 timestamps, so that the policies `max` and `min` can compare them as times.
//!
//! Their text does not sort: libraries omit a zero fraction, and clients have different UTC offsets.

/// Seconds since an arbitrary epoch, and the digits of the fraction without trailing zeros.
pub type Instant<'a> = (i64, &'a str);

/// Parses a JSON string. Returns `None` unless it is a timestamp with a UTC offset.
pub fn parse(json: &str) -> Option<Instant<'_>> {
    let (time, offset_minutes) = split_offset(json.strip_prefix('"')?.strip_suffix('"')?)?;
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let (date, clock) = time.split_once(['T', 't', ' '])?;
    let ([year, month, day], [hour, minute, second]) = (numbers(date, '-')?, numbers(clock, ':')?);
    let minutes = (day_number(year, month, day) * 24 + hour) * 60 + minute - offset_minutes;
    is_digits(fraction).then(|| (minutes * 60 + second, fraction.trim_end_matches('0')))
}

/// Splits a timestamp into its local time and its offset in minutes.
fn split_offset(text: &str) -> Option<(&str, i64)> {
    if let Some(time) = text.strip_suffix(['Z', 'z']) {
        return Some((time, 0));
    }
    let (time, offset) = text.split_at(text.rfind(['+', '-'])?);
    let [hours, minutes] = numbers(&offset[1..], ':')?;
    let sign = if offset.starts_with('-') { -1 } else { 1 };
    Some((time, sign * (hours * 60 + minutes)))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses exactly `N` numbers of up to four digits.
fn numbers<const N: usize>(text: &str, separator: char) -> Option<[i64; N]> {
    let number = |part: &str| part.parse().ok().filter(|_| is_digits(part) && part.len() <= 4);
    text.split(separator).map(number).collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// Counts days in years that start in March, so that a leap day ends its year.
fn day_number(year: i64, month: i64, day: i64) -> i64 {
    let (year, month) = if month < 3 { (year - 1, month + 9) } else { (year, month - 3) };
    let leap_days = year / 4 - year / 100 + year / 400;
    // From March on, each five months have 153 days.
    year * 365 + leap_days + (153 * month + 2) / 5 + day
}
