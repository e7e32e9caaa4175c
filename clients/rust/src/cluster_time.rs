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
use tokio::time::Instant;

use crate::headers::{ATTEMPT, SENT, WARNING};

/// If the wall clock and the monotonic clock diverge by this much, the wall clock was changed or
/// the machine was suspended.
const JUMP: Duration = Duration::from_secs(1);
/// How long to omit the retry headers after an endpoint warns that it does not know them. Version
/// 0.2 nodes log unknown headers.
const OLD_FOR: Duration = Duration::from_secs(60);

/// A simultaneous reading of the local monotonic clock and wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub steady: Instant,
    pub wall: SystemTime,
}

impl Moment {
    /// Returns the time elapsed since `earlier`, or `None` if the two clocks disagree.
    fn since(self, earlier: Moment) -> Option<Duration> {
        let steady = self.steady.checked_duration_since(earlier.steady)?;
        let wall = earlier.wall + steady;
        let off = match self.wall.duration_since(wall) {
            Ok(ahead) => ahead,
            Err(behind) => behind.duration(),
        };
        (off < JUMP).then_some(steady)
    }
}

/// The latest clock observation of one endpoint.
#[derive(Clone, Default)]
struct Heard {
    /// The latest raw `Date` header, cached so that it is parsed only once per second.
    text: Option<HeaderValue>,
    date: Option<(SystemTime, Moment)>,
    old_until: Option<Instant>,
}

/// Clock observations for all endpoints, by endpoint index.
pub struct ClusterTime(Mutex<Vec<Heard>>);

impl ClusterTime {
    pub fn new(endpoints: usize) -> Self {
        ClusterTime(Mutex::new(vec![Heard::default(); endpoints]))
    }

    fn endpoints(&self) -> MutexGuard<'_, Vec<Heard>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the `Date` and warning headers of a response that has just arrived.
    pub fn hear(&self, place: usize, headers: &HeaderMap, now: impl FnOnce() -> Moment) {
        let mut endpoints = self.endpoints();
        let heard = &mut endpoints[place];
        if headers.contains_key(WARNING) {
            heard.old_until = Some(Instant::now() + OLD_FOR);
        }
        let date = headers.get(DATE);
        if date.is_none() || date == heard.text.as_ref() {
            return;
        }
        heard.text = date.cloned();
        let said = date.and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        if let Some(said) = said {
            heard.date = Some((said, now()));
        }
    }

    /// Returns true if the endpoint recently warned that it does not support the retry headers.
    fn is_old(&self, place: usize) -> bool {
        let until = self.endpoints()[place].old_until;
        until.is_some_and(|until| Instant::now() < until)
    }

    /// Estimates the cluster's time at a local clock reading. Returns `None` if there is no
    /// reliable observation.
    fn at(&self, moment: Moment, now: Moment) -> Option<SystemTime> {
        let endpoints = self.endpoints();
        let heard = endpoints.iter().filter_map(|heard| heard.date);
        let mut known: Vec<SystemTime> =
            heard.filter_map(|(said, when)| said.checked_add(now.since(when)?)).collect();
        known.sort_unstable();
        // Use the median, since one node's clock may be wrong. Round down, because a late estimate
        // is more harmful than an early one.
        let time = *known.get(known.len().checked_sub(1)? / 2)?;
        time.checked_sub(now.steady.saturating_duration_since(moment.steady))
    }
}

/// Tracks the attempt number and first-sent time of one write.
pub struct Attempts {
    count: AtomicU32,
    began: Moment,
    /// Cluster time of the first attempt. Fixed once it is known.
    sent: OnceLock<HeaderValue>,
}

impl Attempts {
    pub fn new(began: Moment) -> Self {
        Attempts { count: AtomicU32::new(0), began, sent: OnceLock::new() }
    }

    /// Counts an attempt and adds its retry headers, unless the endpoint does not support them.
    pub fn count(&self, time: &ClusterTime, place: usize, now: Moment, headers: &mut HeaderMap) {
        let number = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        if time.is_old(place) {
            return;
        }
        headers.insert(ATTEMPT, HeaderValue::from(number));
        if self.sent.get().is_none()
            && let Some(sent) = time.at(self.began, now).and_then(written)
        {
            self.sent.get_or_init(|| sent);
        }
        if let Some(sent) = self.sent.get() {
            headers.insert(SENT, sent.clone());
        }
    }

    /// Reverts the count for an attempt that failed to connect.
    pub fn was_not_sent(&self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Formats a time as an HTTP date. Returns `None` if it is out of range.
fn written(time: SystemTime) -> Option<HeaderValue> {
    /// Unix time of the start of the year 9999.
    const LAST: u64 = 253_370_764_800;
    let since = time.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    let text = (since.as_secs() < LAST).then(|| httpdate::fmt_http_date(time))?;
    HeaderValue::from_str(&text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const SECOND: Duration = Duration::from_secs(1);

    fn moment() -> Moment {
        Moment { steady: Instant::now() + HOUR, wall: SystemTime::UNIX_EPOCH + HOUR * 500_000 }
    }

    fn later(moment: Moment, by: Duration) -> Moment {
        Moment { steady: moment.steady + by, wall: moment.wall + by }
    }

    fn hear(time: &ClusterTime, place: usize, date: &str, now: Moment) {
        let date = HeaderValue::from_str(date).expect("a header");
        time.hear(place, &HeaderMap::from_iter([(DATE, date)]), || now);
    }

    fn said(attempts: &Attempts, time: &ClusterTime, now: Moment) -> (String, Option<String>) {
        let mut headers = HeaderMap::new();
        attempts.count(time, 0, now, &mut headers);
        let text = |name| headers.get(name).map(|value| value.to_str().expect("text").to_owned());
        (text(ATTEMPT).unwrap_or_default(), text(SENT))
    }

    #[test]
    fn every_attempt_has_the_time_of_the_first() {
        let (time, begin) = (ClusterTime::new(3), moment());
        // The clock of the second node is wrong.
        for (place, ahead) in [HOUR, HOUR * 9, HOUR].into_iter().enumerate() {
            hear(&time, place, &httpdate::fmt_http_date(begin.wall + ahead), begin);
        }
        let began = later(begin, SECOND * 100);
        let attempts = Attempts::new(began);
        let expected = httpdate::fmt_http_date(began.wall + HOUR);
        for number in 1..4 {
            let now = later(began, SECOND * number);
            let told = said(&attempts, &time, now);
            assert_eq!(told, (number.to_string(), Some(expected.clone())));
        }
    }

    #[test]
    fn a_time_that_is_not_certain_is_left_out() {
        let (time, begin) = (ClusterTime::new(1), moment());
        let unknown = Attempts::new(begin);
        assert_eq!(said(&unknown, &time, begin).1, None);
        for date in ["", "now", "Thu, 99 Dec 99999 99:99:99 GMT"] {
            hear(&time, 0, date, begin);
            assert_eq!(said(&unknown, &time, begin).1, None);
        }
        hear(&time, 0, &httpdate::fmt_http_date(begin.wall), later(begin, SECOND));
        let learnt = httpdate::fmt_http_date(begin.wall - SECOND);
        assert_eq!(said(&unknown, &time, later(begin, SECOND)).1, Some(learnt));
        // Simulate a wall clock change or a suspend.
        for wall in [begin.wall + HOUR, begin.wall - HOUR] {
            let now = Moment { wall, ..later(begin, SECOND) };
            assert_eq!(said(&Attempts::new(now), &time, now).1, None);
        }
    }
}
