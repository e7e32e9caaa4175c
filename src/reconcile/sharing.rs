//! Coalesces identical concurrent merges and caches expensive results.
//!
//! Every read merges the item's siblings, and many clients may read one item concurrently. A
//! request identical to one in flight waits for that request's response.
//!
//! Guarantees: a response is shared only between requests with the same module, item, sibling bytes
//! and limits. Operations are never coalesced. The cache holds only successful merges and is
//! bounded by [`MAX_CACHE_BYTES`]. Cheap merges are not cached, because recomputing them costs
//! less.

use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::quarantine::Trouble;
use super::{Done, Guests};
use crate::clock::Clock;
use crate::protocol::catalog::Digest;
use crate::protocol::effect::{GuestReply, GuestRequest};

/// Minimum fuel consumption for a merge result to be cached: on the order of 10 ms, a thousand
/// times a typical merge.
pub const HEAVY_FUEL: u64 = 20_000_000;
/// How long a merge result is cached, to serve repeated reads of a hot item.
pub const KEEP_MS: u64 = 60_000;
/// Approximate limit on the total size of cached siblings and results, enough for several large
/// items.
pub const MAX_KEPT_BYTES: usize = 32 << 20;

/// Hashes the table name and item key of a request.
pub fn item_of(request: &GuestRequest) -> u64 {
    let mut item = DefaultHasher::new();
    (&request.table, &request.key).hash(&mut item);
    item.finish()
}

/// Hashes a request cheaply, using the siblings' dots and sizes instead of their values.
fn question_of(request: &GuestRequest) -> u64 {
    let mut question = DefaultHasher::new();
    (request.digest, item_of(request)).hash(&mut question);
    for sibling in &request.siblings {
        let size = sibling.version.value.as_ref().map(|value| value.len());
        (sibling.dot, size).hash(&mut question);
    }
    question.finish()
}

/// A running merge and the callbacks of the identical requests that wait for it.
struct Flight {
    request: GuestRequest,
    waiting: Vec<Done>,
}

/// The cached result of an expensive merge.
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
    /// Running merges by request hash. The `Vec` handles hash collisions.
    flights: HashMap<u64, Vec<Flight>>,
    /// Cached merge results, oldest first.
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

    /// Returns the cached response and its fuel cost, or `None` on a cache miss.
    fn known(&self, question: u64, request: &GuestRequest) -> Option<(GuestReply, u64)> {
        let mut kept = self.kept.iter();
        let kept = kept.find(|kept| kept.question == question && kept.request == *request)?;
        Some((kept.reply.clone(), kept.fuel))
    }

    /// Registers `callback` with an identical merge in flight and returns `None`. Returns the
    /// callback if there is no such merge.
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

    /// Removes a finished merge and returns the callbacks that were waiting for it.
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

/// Wraps a module runner to coalesce identical merges and cache expensive ones.
pub struct Sharing {
    guests: Arc<dyn Guests>,
    clock: Arc<dyn Clock>,
    desk: Arc<Mutex<Desk>>,
}

fn lock(desk: &Mutex<Desk>) -> MutexGuard<'_, Desk> {
    desk.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sharing {
    /// Creates a runner that forwards distinct requests to `inner`.
    pub fn new(guests: Arc<dyn Guests>, clock: Arc<dyn Clock>) -> Self {
        Sharing { guests, clock, desk: Arc::default() }
    }
}

impl Guests for Sharing {
    fn submit(&self, request: GuestRequest, done: Done) {
        // These requests never repeat: each operation has a unique dot, and a write is validated
        // only once.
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

    /// A fake runner that holds requests until the test completes them.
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
        // Same dot and length but a different value, as can result from merging overlapping sibling
        // sets.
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
