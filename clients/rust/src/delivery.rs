//! Retry, failover and hedging policy, as a state machine without I/O.
//!
//! Every request handled here is safe to retry: it is a read, or each write in it has an
//! `Idempotency-Key`. All kinfold clients follow the same rules, which `docs/clients.md` describes.

use std::collections::VecDeque;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use tokio::time::Instant;

use crate::patience::{Kind, Standing};
use crate::{ClientError, Reply};

/// Maximum number of attempts per request, including the first: more than the nodes that are likely
/// to fail at once, but few enough not to burden an overloaded cluster. Failed connections do not
/// count, except that a round in which every endpoint fails to connect counts as one attempt.
pub const MAX_TRIES: usize = 5;
/// The overall deadline of a call, as a multiple of the client's timeout.
pub(crate) const MAX_TIMEOUTS: u32 = 3;
/// Number of overload responses after which the client assumes that the entire cluster is
/// overloaded and backs off before each retry.
const BUSY_TWICE: usize = 2;
/// Initial retry backoff, added to any `Retry-After` delay. It doubles each time, so a few rounds
/// cover a node restart.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// Upper bound on a `Retry-After` delay, since a proxy may ask for an hour.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Interval between health probes while waiting for a long poll or a slow write.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Timeout of a health probe.
pub(crate) const LOOK_PATIENCE: Duration = Duration::from_millis(500);
/// Health probe timeout during a single-item write. It is short because the caller is blocked, but
/// longer than typical process pauses.
pub(crate) const WRITE_LOOK_PATIENCE: Duration = Duration::from_millis(20);

/// Returns true if the status depends on the item's current state. Such a response to an earlier
/// attempt does not predict the outcome of a later one.
fn is_refusal(status: StatusCode) -> bool {
    matches!(status, StatusCode::NOT_FOUND | StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED)
}

/// An attempt that got no response.
pub(crate) struct Loss {
    pub error: ClientError,
    /// Whether the node may have received the request.
    pub was_sent: bool,
}

/// The kind of message that an attempt sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum What {
    Request,
    /// A `/healthz` request that checks whether the node is alive.
    Look,
}

/// The I/O that the retry state machine asks its driver to perform next.
pub(crate) struct Step {
    /// The endpoint index and the kind of attempt to start, if any.
    pub send: Option<(usize, What)>,
    /// Deadline for waiting on the in-flight attempts before asking for the next step.
    pub until: Instant,
}

/// The properties of a request that affect retries and hedging.
#[derive(Clone, Copy)]
pub(crate) struct About {
    pub kind: Kind,
    pub is_write: bool,
    /// Whether the request writes a single item.
    pub is_of_item: bool,
    /// Size of the request body.
    pub body: usize,
    /// The long-poll duration, or zero if the request is not a long poll.
    pub wait: Duration,
    /// Timeout per attempt.
    pub timeout: Duration,
    /// Whether to retry after 429, 502, 503 and 504 responses.
    pub repeats: bool,
}

struct Attempt {
    place: usize,
    began: Instant,
    what: What,
    is_open: bool,
    /// Whether the node may have received the request.
    was_sent: bool,
}

/// Retry and hedging state of one call.
pub(crate) struct Delivery<'s> {
    standing: &'s Standing,
    about: About,
    ends: Instant,
    attempts: Vec<Attempt>,
    /// Index of the latest attempt, while it is in flight.
    watched: Option<usize>,
    /// Whether a health probe to the current attempt's node is outstanding.
    has_looked: bool,
    /// When the next step is due, unless a result arrives first.
    next: Instant,
    /// Endpoints not yet tried in this round.
    left: VecDeque<usize>,
    /// Whether any endpoint received the request in this round. If none did, the round counts as
    /// one attempt.
    is_taken: bool,
    tries: usize,
    has_paid: bool,
    busy: usize,
    backoff: Duration,
    /// Whether a completed attempt of a write may have been applied.
    may_be_stored: bool,
    answer: Option<Result<Reply, ClientError>>,
    /// Returns a random backoff factor between 0.5 and 1.
    jitter: fn() -> f64,
}

impl<'s> Delivery<'s> {
    pub fn new(standing: &'s Standing, about: About, now: Instant, jitter: fn() -> f64) -> Self {
        let timeouts = if about.repeats { MAX_TIMEOUTS } else { 1 };
        Delivery {
            standing,
            about: About { timeout: about.timeout + about.wait, ..about },
            ends: now + about.timeout * timeouts + about.wait,
            attempts: Vec::new(),
            watched: None,
            has_looked: false,
            next: now,
            left: VecDeque::new(),
            is_taken: false,
            tries: 0,
            has_paid: false,
            busy: 0,
            backoff: FIRST_PAUSE,
            may_be_stored: false,
            answer: None,
            jitter,
        }
    }

    /// Returns the next step, or `None` once the deadline or the attempt limit is reached. `order`
    /// supplies the endpoints for a new round.
    pub fn next(&mut self, now: Instant, order: impl FnOnce() -> Vec<usize>) -> Option<Step> {
        let mut send = None;
        if let Some(watched) = self.watched
            && now >= self.next
        {
            send = self.wonder(watched, now);
        }
        if now >= self.ends || (self.watched.is_none() && self.tries >= MAX_TRIES) {
            return None;
        }
        if self.watched.is_none() && now >= self.next {
            if self.left.is_empty() {
                self.is_taken = false;
                self.left = order().into();
            }
            let place = self.left.pop_front()?;
            self.watched = Some(self.attempts.len());
            self.tries += 1;
            self.begin(place, What::Request, now);
            self.next = now + self.patience(place);
            send = Some((place, What::Request));
        }
        let until = self.next.min(self.ends);
        Some(Step { send, until })
    }

    fn begin(&mut self, place: usize, what: What, began: Instant) {
        self.attempts.push(Attempt { place, began, what, is_open: true, was_sent: true });
    }

    /// Returns how long to wait for an endpoint before probing it or hedging the request.
    fn patience(&self, place: usize) -> Duration {
        let About { kind, timeout, is_write, .. } = self.about;
        if self.standing.count() == 1 {
            return timeout;
        }
        // Data type operations and batches are expensive to execute twice, so wait longer for them.
        let may_add = is_write && matches!(kind, Kind::Operate | Kind::Many);
        if !self.about.wait.is_zero() || may_add {
            return LOOK_EVERY;
        }
        let usual = self.standing.patience(place, kind, self.about.body);
        usual.min(timeout)
    }

    /// Handles an overdue response by waiting longer, probing the node or failing over. Returns the
    /// health probe to send, if any.
    fn wonder(&mut self, watched: usize, now: Instant) -> Option<(usize, What)> {
        let Attempt { place, began, .. } = self.attempts[watched];
        let (waited, timeout) = (now - began, self.about.timeout);
        let waits = !self.about.wait.is_zero();
        let look_patience = match self.about.kind {
            Kind::Write => WRITE_LOOK_PATIENCE,
            _ => LOOK_PATIENCE,
        };
        // Reads can be hedged freely. A hedged write would execute twice, and nodes collapse the
        // duplicates only after later writes, so keep waiting as long as the node is alive.
        let may_live = !self.has_looked && !self.standing.hangs(place, began);
        if (waits || self.about.is_write) && waited < timeout && may_live {
            let patience = self.patience(place);
            if let Some(heard) = self.standing.heard(place)
                && heard + patience > now
            {
                self.next = heard + patience;
                return None;
            }
            self.begin(place, What::Look, now);
            (self.has_looked, self.next) = (true, now + look_patience);
            return Some((place, What::Look));
        }
        let since = match self.has_looked {
            true => now - look_patience,
            false => began,
        };
        let hangs = self.standing.is_silent(place, since, now) || (self.has_looked && waits);
        // A hung node has received the request and may still process it.
        self.is_taken = true;
        let may_try = self.tries < MAX_TRIES;
        if waited >= timeout || (hangs && may_try) {
            self.go_on(now, None);
        } else if !self.left.is_empty() && may_try && self.standing.pay() {
            self.has_paid = true;
            self.go_on(now, None);
        } else {
            self.next = (now + self.patience(place)).min(began + timeout);
        }
        None
    }

    /// Moves to the next endpoint. Backs off first if all endpoints have been tried or
    /// `retry_after` is set.
    fn go_on(&mut self, now: Instant, said: Option<Duration>) {
        (self.watched, self.has_looked, self.next) = (None, false, now);
        if said.is_some() || self.left.is_empty() {
            self.next += said.unwrap_or_default() + self.backoff.mul_f64((self.jitter)());
            self.backoff *= 2;
            self.left.clear();
            self.tries += usize::from(!self.is_taken);
            if !self.about.repeats {
                self.tries = MAX_TRIES;
            }
        }
    }

    /// Handles the result of an attempt, given by its zero-based index. Returns true if the result
    /// is final.
    pub fn take(&mut self, attempt: usize, said: Result<Reply, Loss>, now: Instant) -> bool {
        self.attempts[attempt].is_open = false;
        let Attempt { place, began, what, .. } = self.attempts[attempt];
        let is_newest = self.watched == Some(attempt);
        match said {
            Ok(_) if what == What::Look => {
                self.standing.answered(place, now, None);
                (self.has_looked, self.next) = (false, now + LOOK_EVERY);
                false
            }
            Err(_) if what == What::Look => false,
            Err(Loss { error, was_sent }) => {
                self.standing.failed(place, now);
                let is_final = matches!(error, ClientError::NoNode { .. });
                self.attempts[attempt].was_sent = was_sent;
                // Keep the most informative result: a response, then a failure after sending, then
                // a failure to connect.
                let says_more = match &self.answer {
                    Some(Ok(_)) => false,
                    Some(Err(_)) => was_sent || !self.may_be_stored,
                    None => true,
                };
                if is_final || says_more {
                    self.answer = Some(Err(error));
                }
                self.may_be_stored |= was_sent && self.about.is_write;
                self.is_taken |= was_sent;
                self.tries -= usize::from(!was_sent);
                if is_newest {
                    self.go_on(now, None);
                }
                is_final
            }
            Ok(reply) if is_refusal(reply.status) && self.is_followed(attempt) => {
                self.standing.answered(place, now, None);
                false
            }
            Ok(reply) => {
                self.is_taken = true;
                let is_failure = self.about.is_write && reply.status.as_u16() >= 400;
                self.may_be_stored |= is_failure && reply.problem().says_maybe();
                let is_passing = self.about.repeats && is_passing(reply.status);
                let says_time = !is_passing && self.about.wait.is_zero();
                let took = says_time.then_some((self.about.kind, now - began));
                self.standing.answered(place, now, took);
                if !is_passing {
                    self.standing.earn(self.has_paid && is_newest);
                    self.answer = Some(Ok(reply));
                    return true;
                }
                // A node that is starting up is no sign of cluster-wide overload.
                self.busy += usize::from(reply.problem().code != "not_ready");
                if is_newest {
                    // Rate limits are cluster-wide, so another endpoint would not help.
                    let is_common = reply.status == StatusCode::TOO_MANY_REQUESTS
                        || self.busy >= BUSY_TWICE
                        || self.left.is_empty();
                    self.go_on(now, is_common.then(|| said_pause(&reply)));
                }
                self.answer = Some(Ok(reply));
                false
            }
        }
    }

    /// Returns true if the request is a single-item write that was retried after the given attempt.
    fn is_followed(&self, attempt: usize) -> bool {
        let mut later = self.attempts[attempt + 1..].iter();
        self.about.is_of_item && later.any(|one| one.was_sent && one.what == What::Request)
    }

    fn is_any_open(&self) -> bool {
        let mut attempts = self.attempts.iter();
        attempts.any(|one| one.is_open && one.what == What::Request)
    }

    /// Returns true if any attempt of a write may have been applied, regardless of the final
    /// result.
    pub fn may_be_stored(&self) -> bool {
        self.may_be_stored || (self.about.is_write && self.is_any_open())
    }

    /// Returns the most informative response or error, or `None` if the call timed out without one.
    pub fn result(self) -> Option<Result<Reply, ClientError>> {
        let is_silence = self.is_any_open() && !self.may_be_stored;
        let is_unreached = matches!(self.answer, Some(Err(ClientError::Unreachable { .. })));
        self.answer.filter(|_| !(is_silence && is_unreached))
    }
}

/// Returns true if a retry, later or on another node, may succeed.
fn is_passing(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}

/// Returns the response's `Retry-After` delay, capped at `MAX_RETRY_AFTER`, or zero if it has none.
fn said_pause(reply: &Reply) -> Duration {
    let said = reply.header(RETRY_AFTER.as_str());
    let said = said.and_then(|seconds| seconds.parse().ok());
    said.map_or(Duration::ZERO, Duration::from_secs).min(MAX_PAUSE)
}
