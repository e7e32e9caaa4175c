//! The cluster's time, which nodes give as the `Date` of their answers, and what a node is told of
//! the attempts of a write.
//!
//! Strict tables forget the outcome of a write by the time at which it was first sent, so every
//! client has to go by the same clock. A time that is not certain is left out: a node then takes
//! the time at which the write arrives.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use hyper::HeaderMap;
use hyper::header::{DATE, HeaderValue};
use tokio::time::Instant;

use crate::headers::{ATTEMPT, SENT, WARNING};

/// How far the clocks of this machine may drift apart before one of them must have been set, or
/// stood still.
const JUMP: Duration = Duration::from_secs(1);
/// How long an endpoint gets no headers about attempts after it has said that it does not know
/// them: nodes of 0.2 write such headers into their log.
const OLD_FOR: Duration = Duration::from_secs(60);

/// A moment on both clocks of this machine.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub steady: Instant,
    pub wall: SystemTime,
}

impl Moment {
    /// The time since an earlier moment; none if the clocks disagree about it.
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

/// What the answers of an endpoint have said.
#[derive(Clone, Default)]
struct Heard {
    /// The last date as text. It stays the same for a second.
    text: Option<HeaderValue>,
    date: Option<(SystemTime, Moment)>,
    old_until: Option<Instant>,
}

/// The clocks of a client's endpoints, which are identified by their index.
pub struct ClusterTime(Mutex<Vec<Heard>>);

impl ClusterTime {
    pub fn new(endpoints: usize) -> Self {
        ClusterTime(Mutex::new(vec![Heard::default(); endpoints]))
    }

    fn endpoints(&self) -> MutexGuard<'_, Vec<Heard>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes what the headers of an answer say that has just arrived.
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

    /// Whether an endpoint has recently said that it does not know attempts.
    fn is_old(&self, place: usize) -> bool {
        let until = self.endpoints()[place].old_until;
        until.is_some_and(|until| Instant::now() < until)
    }

    /// The cluster's time at this moment, if it is known.
    fn at(&self, moment: Moment, now: Moment) -> Option<SystemTime> {
        let endpoints = self.endpoints();
        let heard = endpoints.iter().filter_map(|heard| heard.date);
        let mut known: Vec<SystemTime> =
            heard.filter_map(|(said, when)| said.checked_add(now.since(when)?)).collect();
        known.sort_unstable();
        // The clock of one node may be wrong. Of two, a time too late would be the worse mistake.
        let time = *known.get(known.len().checked_sub(1)? / 2)?;
        time.checked_sub(now.steady.saturating_duration_since(moment.steady))
    }
}

/// How often a write was sent.
pub struct Attempts {
    count: AtomicU32,
    began: Moment,
    /// When it was first sent, by the cluster's time. It stays the same once it is known.
    sent: OnceLock<HeaderValue>,
}

impl Attempts {
    pub fn new(began: Moment) -> Self {
        Attempts { count: AtomicU32::new(0), began, sent: OnceLock::new() }
    }

    /// Adds the headers of the next attempt, which goes to this endpoint.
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

    /// The last attempt found no connection.
    pub fn was_not_sent(&self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A time as a header; none outside of the years that one can hold.
fn written(time: SystemTime) -> Option<HeaderValue> {
    /// The seconds from 1970 to the year 9999.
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
        // One clock of this machine was set, or the other one stood still.
        for wall in [begin.wall + HOUR, begin.wall - HOUR] {
            let now = Moment { wall, ..later(begin, SECOND) };
            assert_eq!(said(&Attempts::new(now), &time, now).1, None);
        }
    }
}
