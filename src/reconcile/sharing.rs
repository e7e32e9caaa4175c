//! Does equal folds only once.
//!
//! Many clients may read one item at the same time, and the siblings are folded for each read. A
//! request that equals one that is under way gets the answer of that one, and results that took
//! long are remembered for a while.
//!
//! Promises: an answer is shared only by requests with the same module, item, siblings (byte for
//! byte) and limits; operations are never shared; what is remembered is bounded by
//! [`MAX_KEPT_BYTES`], and is only successful folds. Not promised: that quick folds are remembered,
//! since doing them again costs less.

use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::quarantine::Trouble;
use super::{Done, Guests};
use crate::clock::Clock;
use crate::protocol::catalog::Digest;
use crate::protocol::effect::{GuestReply, GuestRequest};

/// How much fuel a fold must have burnt to be remembered: some ten milliseconds' worth, a thousand
/// times what usual values take.
pub const HEAVY_FUEL: u64 = 20_000_000;
/// How long a fold is remembered, in milliseconds: while clients read the item again and again.
pub const KEEP_MS: u64 = 60_000;
/// About how many bytes of siblings and results are remembered at most: some heavy items.
pub const MAX_KEPT_BYTES: usize = 32 << 20;

/// A hash of the item that a request is about.
pub fn item_of(request: &GuestRequest) -> u64 {
    let mut item = DefaultHasher::new();
    (&request.table, &request.key).hash(&mut item);
    item.finish()
}

/// A hash of the request. This is cheap, since it does not read any value.
fn question_of(request: &GuestRequest) -> u64 {
    let mut question = DefaultHasher::new();
    (request.digest, item_of(request)).hash(&mut question);
    for sibling in &request.siblings {
        let size = sibling.version.value.as_ref().map(|value| value.len());
        (sibling.dot, size).hash(&mut question);
    }
    question.finish()
}

/// A fold that is under way, and the further requests that wait for its answer.
struct Flight {
    request: GuestRequest,
    waiting: Vec<Done>,
}

/// A heavy fold that is done.
struct Kept {
    question: u64,
    request: GuestRequest,
    reply: GuestReply,
    fuel: u64,
    bytes: usize,
    until_ms: u64,
}

#[derive(Default)]
struct Desk {
    /// By the request's hash; several folds where hashes collide.
    flights: HashMap<u64, Vec<Flight>>,
    /// The heavy folds, oldest first.
    kept: VecDeque<Kept>,
    kept_bytes: usize,
}

impl Desk {
    fn forget_old(&mut self, now_ms: u64) {
        while let Some(oldest) = self.kept.front()
            && (self.kept_bytes > MAX_KEPT_BYTES || now_ms >= oldest.until_ms)
        {
            self.kept_bytes -= oldest.bytes;
            self.kept.pop_front();
        }
    }

    /// The remembered answer to a request.
    fn known(&self, question: u64, request: &GuestRequest) -> Option<(GuestReply, u64)> {
        let mut kept = self.kept.iter();
        let kept = kept.find(|kept| kept.question == question && kept.request == *request)?;
        Some((kept.reply.clone(), kept.fuel))
    }

    /// Lets a request wait for an equal fold, if one is under way. Otherwise returns `done`.
    fn join(&mut self, question: u64, request: &GuestRequest, done: Done) -> Option<Done> {
        let flights = self.flights.get_mut(&question).into_iter().flatten();
        match { flights }.find(|flight| flight.request == *request) {
            Some(flight) => {
                flight.waiting.push(done);
                None
            }
            None => Some(done),
        }
    }

    /// Called when a fold has ended: returns the requests that waited for it.
    fn land(&mut self, question: u64, request: &GuestRequest) -> Vec<Done> {
        let Some(flights) = self.flights.get_mut(&question) else {
            return Vec::new();
        };
        let place = flights.iter().position(|flight| flight.request == *request);
        let flight = place.map(|place| flights.swap_remove(place));
        if flights.is_empty() {
            self.flights.remove(&question);
        }
        flight.map_or_else(Vec::new, |flight| flight.waiting)
    }

    fn keep(
        &mut self,
        question: u64,
        request: GuestRequest,
        reply: &GuestReply,
        fuel: u64,
        now_ms: u64,
    ) {
        let GuestReply::Done { value, view } = reply else {
            return;
        };
        let values = request.siblings.iter();
        let given: usize = values
            .filter_map(|sibling| sibling.version.value.as_ref())
            .map(|value| value.len())
            .sum();
        let made = value.as_ref().map_or(0, |value| value.len());
        let bytes = given + made + view.as_ref().map_or(0, |view| view.body.len());
        if fuel < HEAVY_FUEL || bytes > MAX_KEPT_BYTES {
            return;
        }
        self.kept_bytes += bytes;
        self.kept.push_back(Kept {
            question,
            request,
            reply: reply.clone(),
            fuel,
            bytes,
            until_ms: now_ms + KEEP_MS,
        });
        self.forget_old(now_ms);
    }
}

/// Guests that do equal folds only once.
pub struct Sharing {
    guests: Arc<dyn Guests>,
    clock: Arc<dyn Clock>,
    desk: Arc<Mutex<Desk>>,
}

fn lock(desk: &Mutex<Desk>) -> MutexGuard<'_, Desk> {
    desk.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sharing {
    /// Shares the answers of these guests.
    pub fn new(guests: Arc<dyn Guests>, clock: Arc<dyn Clock>) -> Self {
        Sharing { guests, clock, desk: Arc::default() }
    }
}

impl Guests for Sharing {
    fn submit(&self, request: GuestRequest, done: Done) {
        // Every operation has a dot of its own, and a value is checked only once, before it is
        // stored.
        if request.operation.is_some() || request.check {
            return self.guests.submit(request, done);
        }
        let question = question_of(&request);
        let done = {
            let mut desk = lock(&self.desk);
            if !desk.kept.is_empty() {
                desk.forget_old(self.clock.now().monotonic_ms);
                if let Some((reply, fuel)) = desk.known(question, &request) {
                    drop(desk);
                    return done(reply, fuel);
                }
            }
            let Some(done) = desk.join(question, &request, done) else {
                return;
            };
            desk.flights
                .entry(question)
                .or_default()
                .push(Flight { request: request.clone(), waiting: Vec::new() });
            done
        };
        let (desk, clock, asked) = (self.desk.clone(), self.clock.clone(), request.clone());
        let share = move |reply: GuestReply, fuel| {
            let waiting = {
                let mut desk = lock(&desk);
                let waiting = desk.land(question, &asked);
                if fuel >= HEAVY_FUEL {
                    desk.keep(question, asked, &reply, fuel, clock.now().monotonic_ms);
                }
                waiting
            };
            for other in waiting {
                other(reply.clone(), fuel);
            }
            done(reply, fuel);
        };
        self.guests.submit(request, Box::new(share));
    }

    fn troubles(&self) -> std::collections::BTreeMap<Digest, Trouble> {
        self.guests.troubles()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use bytes::Bytes;

    use super::*;
    use crate::clock::SystemClock;
    use crate::protocol::dot::{Actor, Dot};
    use crate::protocol::effect::GuestSibling;
    use crate::protocol::id::{ItemKey, TableId};
    use crate::protocol::siblings::Version;

    /// Guests that keep their requests until the test lets them answer.
    #[derive(Default)]
    struct Slow(Mutex<Vec<(GuestRequest, Done)>>);

    impl Guests for Slow {
        fn submit(&self, request: GuestRequest, done: Done) {
            self.0.lock().unwrap().push((request, done));
        }
    }

    impl Slow {
        fn asked(&self) -> usize {
            self.0.lock().unwrap().len()
        }

        fn answer(&self, fuel: u64) {
            let (request, done) = self.0.lock().unwrap().remove(0);
            let value = request.siblings[0].version.value.clone();
            done(GuestReply::Done { value, view: None }, fuel);
        }
    }

    fn request(value: &'static str) -> GuestRequest {
        let sibling = GuestSibling {
            dot: Dot { actor: Actor::from_bytes([1; 16]), counter: 1 },
            version: Version::new(Some(Bytes::from_static(value.as_bytes())), "".into(), 1),
        };
        GuestRequest {
            digest: Digest::of(b"m"),
            table: "t".into(),
            key: ItemKey::new(TableId::of("t", 1), b"k", None),
            siblings: vec![sibling],
            operation: None,
            check: false,
            render: false,
            max_output_bytes: 100,
            others: Arc::default(),
            is_stand_in: false,
        }
    }

    fn sharing() -> (Arc<Slow>, Sharing) {
        let slow = Arc::new(Slow::default());
        let sharing = Sharing::new(slow.clone(), Arc::new(SystemClock::new()));
        (slow, sharing)
    }

    fn ask(sharing: &Sharing, value: &'static str) -> mpsc::Receiver<Option<Bytes>> {
        let (answered, answer) = mpsc::channel();
        let done = move |reply, _| match reply {
            GuestReply::Done { value, .. } => answered.send(value).expect("the test waits"),
            other => panic!("{other:?}"),
        };
        sharing.submit(request(value), Box::new(done));
        answer
    }

    #[test]
    fn readers_of_equal_siblings_wait_for_one_fold() {
        let (slow, sharing) = sharing();
        let readers: Vec<_> = (0..16).map(|_| ask(&sharing, "a")).collect();
        // The dot and the length are the same, but the value is another one: this happens with
        // folds of overlapping groups.
        let other = ask(&sharing, "b");
        assert_eq!(slow.asked(), 2);
        slow.answer(1);
        for reader in readers {
            assert_eq!(reader.try_recv(), Ok(Some(Bytes::from_static(b"a"))));
        }
        assert!(other.try_recv().is_err());
        slow.answer(1);
        assert_eq!(other.try_recv(), Ok(Some(Bytes::from_static(b"b"))));
        assert!(lock(&sharing.desk).flights.is_empty());
    }

    #[test]
    fn heavy_folds_are_remembered_and_others_are_not() {
        let (slow, sharing) = sharing();
        let first = ask(&sharing, "a");
        slow.answer(HEAVY_FUEL);
        assert!(first.try_recv().is_ok() && ask(&sharing, "a").try_recv().is_ok());
        assert_eq!(slow.asked(), 0);
        let light = ask(&sharing, "b");
        slow.answer(HEAVY_FUEL - 1);
        assert!(light.try_recv().is_ok() && ask(&sharing, "b").try_recv().is_err());
        assert_eq!(slow.asked(), 1);
        lock(&sharing.desk).forget_old(u64::MAX);
        assert_eq!(lock(&sharing.desk).kept_bytes, 0);
        assert!(ask(&sharing, "a").try_recv().is_err(), "it is folded again");
    }
}
