//! Decides which endpoint gets a request, and when it is repeated: the rules, without a clock or a
//! socket.
//!
//! Repeating is safe for every request here: it only reads, or each write in it has an
//! `Idempotency-Key`. `docs/clients.md` has the rules, which are the same in every client.

use std::collections::VecDeque;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use tokio::time::Instant;

use crate::patience::{Kind, Standing};
use crate::{ClientError, Reply};

/// How often a request is sent at most, the first time included: more often than nodes are likely
/// to fail at once, and not so often that it burdens a busy cluster. An attempt that no node
/// accepted does not count, but a round in which all attempts ended so counts as one.
pub const MAX_TRIES: usize = 5;
/// A call ends after this many times the client's timeout.
pub(crate) const MAX_TIMEOUTS: u32 = 3;
/// After how many busy answers the client assumes that the whole cluster is busy. Each
/// further try then comes after a pause.
const BUSY_TWICE: usize = 2;
/// The first pause, unless the answer asks for a longer one; each further pause is twice as long. A
/// node that restarts takes a few of them.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// The longest pause, whatever the answer asks for: a proxy may ask for an hour.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// While a node holds an answer back because the request asked for that, the client checks this
/// often whether the node is alive.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long the node may take to answer such a check.
pub(crate) const LOOK_PATIENCE: Duration = Duration::from_millis(500);
/// The same for a node that writes a single value: processes pause for less than this, and the
/// caller waits.
pub(crate) const WRITE_LOOK_PATIENCE: Duration = Duration::from_millis(20);

/// Whether the answer depends on the state that a write finds. Such an answer to an earlier attempt
/// says nothing about a later one, which may find another state.
fn is_refusal(status: StatusCode) -> bool {
    matches!(status, StatusCode::NOT_FOUND | StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED)
}

/// Why an attempt got no answer.
pub(crate) struct Loss {
    pub error: ClientError,
    /// Whether the node may have received the request.
    pub was_sent: bool,
}

/// What to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum What {
    Request,
    /// A check whether the node is alive.
    Look,
}

/// The next step.
pub(crate) struct Step {
    /// Send this to the endpoint at this index.
    pub send: Option<(usize, What)>,
    /// Then wait until this time for any result.
    pub until: Instant,
}

/// The properties of a request that matter here.
#[derive(Clone, Copy)]
pub(crate) struct About {
    pub kind: Kind,
    pub is_write: bool,
    /// Whether it is a write of a single item.
    pub is_of_item: bool,
    /// The size of its body in bytes.
    pub body: usize,
    /// How long the request lets a node hold the answer back.
    pub wait: Duration,
    /// How long one endpoint may take.
    pub timeout: Duration,
    /// Whether the request is repeated when a node answers that it is busy.
    pub repeats: bool,
}

struct Attempt {
    place: usize,
    began: Instant,
    what: What,
    /// Whether it has no result yet.
    is_open: bool,
    /// Whether the node may have received it.
    was_sent: bool,
}

/// The delivery of one request, until its answer is final.
pub(crate) struct Delivery<'s> {
    standing: &'s Standing,
    about: About,
    ends: Instant,
    attempts: Vec<Attempt>,
    /// The latest attempt, while it has no result.
    watched: Option<usize>,
    /// Whether its node was asked if it is alive, and has not answered yet.
    has_looked: bool,
    /// When the next step is due, if no result comes before.
    next: Instant,
    /// The endpoints that this round has not tried yet.
    left: VecDeque<usize>,
    /// Whether an endpoint has accepted the request in this round. If none has, the round counts as
    /// a try.
    is_taken: bool,
    tries: usize,
    has_paid: bool,
    busy: usize,
    backoff: Duration,
    /// Whether an attempt that has ended may have been stored.
    may_be_stored: bool,
    answer: Option<Result<Reply, ClientError>>,
    /// A random factor between a half and one.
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

    /// The next step; none when the delivery has ended. `order` gives the endpoints for a new
    /// round.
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

    /// How long an answer may take before its absence is suspicious.
    fn patience(&self, place: usize) -> Duration {
        let About { kind, timeout, is_write, .. } = self.about;
        if self.standing.count() == 1 {
            return timeout;
        }
        // Operations and batches cost more when they are sent twice, so the client waits longer
        // than a moment.
        let may_add = is_write && matches!(kind, Kind::Operate | Kind::Many);
        if !self.about.wait.is_zero() || may_add {
            return LOOK_EVERY;
        }
        let usual = self.standing.patience(place, kind, self.about.body);
        usual.min(timeout)
    }

    /// Called when an answer is overdue: waits longer, or goes on to another endpoint. Returns what
    /// to send to find out whether the node is alive.
    fn wonder(&mut self, watched: usize, now: Instant) -> Option<(usize, What)> {
        let Attempt { place, began, .. } = self.attempts[watched];
        let (waited, timeout) = (now - began, self.about.timeout);
        let waits = !self.about.wait.is_zero();
        let look_patience = match self.about.kind {
            Kind::Write => WRITE_LOOK_PATIENCE,
            _ => LOOK_PATIENCE,
        };
        // A read may be sent twice. A slow write would be carried out twice, and nodes only
        // recognize that as one write once some other writes have followed; so the client waits for
        // a node that is alive.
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
        // A node that hangs has the request, and may still read it.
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

    /// Goes on to the next endpoint; after a pause if all were tried, or if the answer asks for
    /// one.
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

    /// Takes the result of an attempt; attempts are counted from 0. Returns whether the result is
    /// final.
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
                // A node's answer is more important than another node's silence, and that more than
                // one that was not reached.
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
                // A node that is starting says nothing about the others.
                self.busy += usize::from(reply.problem().code != "not_ready");
                if is_newest {
                    // Limits apply to all nodes together.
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

    /// Whether a write of one item was sent again after this attempt.
    fn is_followed(&self, attempt: usize) -> bool {
        let mut later = self.attempts[attempt + 1..].iter();
        self.about.is_of_item && later.any(|one| one.was_sent && one.what == What::Request)
    }

    fn is_any_open(&self) -> bool {
        let mut attempts = self.attempts.iter();
        attempts.any(|one| one.is_open && one.what == What::Request)
    }

    /// Whether a write may have been stored, whatever its answer says.
    pub fn may_be_stored(&self) -> bool {
        self.may_be_stored || (self.about.is_write && self.is_any_open())
    }

    /// The last answer, or the reason why there is none; none if the endpoints said nothing.
    pub fn result(self) -> Option<Result<Reply, ClientError>> {
        let is_silence = self.is_any_open() && !self.may_be_stored;
        let is_unreached = matches!(self.answer, Some(Err(ClientError::Unreachable { .. })));
        self.answer.filter(|_| !(is_silence && is_unreached))
    }
}

/// Whether another answer may come in a moment, or from another node.
fn is_passing(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}

/// The pause that an answer asks for.
fn said_pause(reply: &Reply) -> Duration {
    let said = reply.header(RETRY_AFTER.as_str());
    let said = said.and_then(|seconds| seconds.parse().ok());
    said.map_or(Duration::ZERO, Duration::from_secs).min(MAX_PAUSE)
}
