//! Estimates the cluster's time from `Date` response headers, and sets the retry headers of writes.
//!
//! Strict tables expire deduplication records based on when a write was first sent, so all clients
//! must use the cluster's clock. If the estimate is unreliable, the header is omitted and the node
//! uses the arrival time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use hyper::HeaderMap;
use hyper::header::{DATE, HeaderValue};
use jiff::Timestamp;
use jiff::fmt::rfc2822::{DateTimeParser, DateTimePrinter};
use tokio::time::Instant;

use crate::headers::{ATTEMPT, SENT};

/// If the wall clock and the monotonic clock diverge by this much, the wall clock was changed or
/// the machine was suspended.
const CLOCK_JUMP_THRESHOLD: Duration = Duration::from_secs(1);

/// A simultaneous reading of the local monotonic clock and wall clock.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    pub monotonic: Instant,
    pub wall: SystemTime,
}

impl ClockReading {
    /// Returns the time elapsed since `earlier`, or `None` if the monotonic clock and the wall
    /// clock disagree about it.
    fn since(self, earlier: ClockReading) -> Option<Duration> {
        let monotonic = self.monotonic.checked_duration_since(earlier.monotonic)?;
        let wall = earlier.wall + monotonic;
        let drift = match self.wall.duration_since(wall) {
            Ok(ahead) => ahead,
            Err(behind) => behind.duration(),
        };
        (drift < CLOCK_JUMP_THRESHOLD).then_some(monotonic)
    }
}

/// The latest clock observation of one endpoint.
#[derive(Clone, Default)]
struct EndpointClock {
    /// The latest raw `Date` header, cached so that it is parsed only once per second.
    date_header: Option<HeaderValue>,
    date: Option<(SystemTime, ClockReading)>,
}

/// Clock observations for all endpoints, by endpoint index.
pub struct ClusterTime(Mutex<Vec<EndpointClock>>);

impl ClusterTime {
    pub fn new(endpoints: usize) -> Self {
        ClusterTime(Mutex::new(vec![EndpointClock::default(); endpoints]))
    }

    fn endpoints(&self) -> MutexGuard<'_, Vec<EndpointClock>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the `Date` header of a response that has just arrived.
    pub fn observe(
        &self,
        endpoint_index: usize,
        headers: &HeaderMap,
        now: impl FnOnce() -> ClockReading,
    ) {
        let mut endpoints = self.endpoints();
        let clock = &mut endpoints[endpoint_index];
        let date = headers.get(DATE);
        if date.is_none() || date == clock.date_header.as_ref() {
            return;
        }
        clock.date_header = date.cloned();
        let node_time = date.and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        if let Some(Ok(node_time)) = node_time.map(SystemTime::try_from) {
            clock.date = Some((node_time, now()));
        }
    }

    /// Estimates the cluster's time at a local clock reading. Returns `None` if there is no
    /// reliable observation.
    fn estimate_at(&self, reading: ClockReading, now: ClockReading) -> Option<SystemTime> {
        let endpoints = self.endpoints();
        let clock = endpoints.iter().filter_map(|clock| clock.date);
        let mut estimates: Vec<SystemTime> = clock
            .filter_map(|(node_time, observed_at)| node_time.checked_add(now.since(observed_at)?))
            .collect();
        estimates.sort_unstable();
        // Use the median of the nodes' clock estimates, since one clock may be wrong. For an even
        // count take the lower median, because a late estimate is more harmful than an early one.
        let time = *estimates.get(estimates.len().checked_sub(1)? / 2)?;
        time.checked_sub(now.monotonic.saturating_duration_since(reading.monotonic))
    }
}

/// Tracks the attempt number and first-sent time of one write.
pub struct AttemptCounter {
    count: AtomicU32,
    started_at: ClockReading,
    /// Time of the write's first attempt by the cluster's clock, as an HTTP date. Once set, all
    /// retries send the same value.
    first_sent: OnceLock<HeaderValue>,
}

impl AttemptCounter {
    pub fn new(started_at: ClockReading) -> Self {
        AttemptCounter { count: AtomicU32::new(0), started_at, first_sent: OnceLock::new() }
    }

    /// Counts an attempt and adds its retry headers.
    pub fn add_headers(&self, time: &ClusterTime, now: ClockReading, headers: &mut HeaderMap) {
        let number = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        headers.insert(ATTEMPT, HeaderValue::from(number));
        if self.first_sent.get().is_none()
            && let Some(first_sent) = time.estimate_at(self.started_at, now).and_then(to_http_date)
        {
            self.first_sent.get_or_init(|| first_sent);
        }
        if let Some(first_sent) = self.first_sent.get() {
            headers.insert(SENT, first_sent.clone());
        }
    }

    /// Reverts the count for an attempt that failed to connect.
    pub fn undo_attempt(&self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Formats a time as an HTTP date. Returns `None` if it is out of range.
fn to_http_date(time: SystemTime) -> Option<HeaderValue> {
    let time = Timestamp::try_from(time).ok()?;
    let text = DateTimePrinter::new().timestamp_to_rfc9110_string(&time).ok()?;
    HeaderValue::from_str(&text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const SECOND: Duration = Duration::from_secs(1);

    fn fixed_reading() -> ClockReading {
        ClockReading {
            monotonic: Instant::now() + HOUR,
            wall: SystemTime::UNIX_EPOCH + HOUR * 500_000,
        }
    }

    fn advance(reading: ClockReading, by: Duration) -> ClockReading {
        ClockReading { monotonic: reading.monotonic + by, wall: reading.wall + by }
    }

    fn http_date(time: SystemTime) -> String {
        Timestamp::try_from(time).expect("a time").strftime("%a, %d %b %Y %T GMT").to_string()
    }

    fn observe(time: &ClusterTime, endpoint_index: usize, date: &str, now: ClockReading) {
        let date = HeaderValue::from_str(date).expect("a header");
        time.observe(endpoint_index, &HeaderMap::from_iter([(DATE, date)]), || now);
    }

    fn next_attempt_headers(
        attempts: &AttemptCounter,
        time: &ClusterTime,
        now: ClockReading,
    ) -> (String, Option<String>) {
        let mut headers = HeaderMap::new();
        attempts.add_headers(time, now, &mut headers);
        let text = |name| headers.get(name).map(|value| value.to_str().expect("text").to_owned());
        (text(ATTEMPT).unwrap_or_default(), text(SENT))
    }

    #[test]
    fn retries_carry_time_of_first_attempt() {
        let (time, start) = (ClusterTime::new(3), fixed_reading());
        // The clock of the second node is wrong.
        for (endpoint_index, ahead) in [HOUR, HOUR * 9, HOUR].into_iter().enumerate() {
            observe(&time, endpoint_index, &http_date(start.wall + ahead), start);
        }
        let started_at = advance(start, SECOND * 100);
        let attempts = AttemptCounter::new(started_at);
        let expected = http_date(started_at.wall + HOUR);
        for number in 1..4 {
            let now = advance(started_at, SECOND * number);
            let headers = next_attempt_headers(&attempts, &time, now);
            assert_eq!(headers, (number.to_string(), Some(expected.clone())));
        }
    }

    #[test]
    fn unreliable_time_is_omitted() {
        let (time, start) = (ClusterTime::new(1), fixed_reading());
        let attempts = AttemptCounter::new(start);
        assert_eq!(next_attempt_headers(&attempts, &time, start).1, None);
        for date in ["", "now", "Thu, 99 Dec 99999 99:99:99 GMT"] {
            observe(&time, 0, date, start);
            assert_eq!(next_attempt_headers(&attempts, &time, start).1, None);
        }
        observe(&time, 0, &http_date(start.wall), advance(start, SECOND));
        let expected = http_date(start.wall - SECOND);
        assert_eq!(
            next_attempt_headers(&attempts, &time, advance(start, SECOND)).1,
            Some(expected)
        );
        // Simulate a wall clock change or a suspend.
        for wall in [start.wall + HOUR, start.wall - HOUR] {
            let now = ClockReading { wall, ..advance(start, SECOND) };
            assert_eq!(next_attempt_headers(&AttemptCounter::new(now), &time, now).1, None);
        }
    }
}
