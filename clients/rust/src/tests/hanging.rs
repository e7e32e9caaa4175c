//! Tests request hedging with a simulated clock and simulated nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use hyper::HeaderMap;
use tokio::time::Instant;

use crate::Reply;
use crate::delivery::{About, Delivery, LOOK_EVERY, LOOK_PATIENCE, WRITE_LOOK_PATIENCE, What};
use crate::patience::{Kind, RESERVE, SHARE, Standing};

/// Response time of a healthy node.
const TAKES: Duration = Duration::from_millis(1);

const READ: About = About {
    kind: Kind::Read,
    is_write: false,
    is_of_item: false,
    body: 0,
    wait: Duration::ZERO,
    timeout: Duration::from_secs(10),
    repeats: true,
};

/// Three simulated nodes, any of which can be made to hang.
struct World {
    now: Instant,
    standing: Standing,
    hung: BTreeSet<usize>,
    tried: Vec<usize>,
    looks: usize,
}

impl World {
    fn new() -> Self {
        World {
            now: Instant::now(),
            standing: Standing::new(3),
            hung: BTreeSet::new(),
            tried: Vec::new(),
            looks: 0,
        }
    }

    /// Simulates one call in which healthy nodes respond after `latency`, and returns its duration.
    fn send(&mut self, about: About, takes: Duration, status: u16) -> Duration {
        let began = self.now;
        let mut delivery = Delivery::new(&self.standing, about, began, || 1.0);
        let (mut coming, mut count) = (Vec::new(), 0);
        let order = || {
            let mut order = vec![0, 1, 2];
            order.sort_by_key(|place| self.standing.is_avoided(*place));
            order
        };
        while let Some(step) = delivery.next(self.now, order) {
            if let Some((place, what)) = step.send {
                let takes = match what {
                    What::Request => {
                        self.tried.push(place);
                        takes
                    }
                    What::Look => {
                        self.looks += 1;
                        TAKES
                    }
                };
                if !self.hung.contains(&place) {
                    coming.push((self.now + takes, count));
                }
                count += 1;
            }
            coming.sort();
            match coming.first().copied() {
                Some((at, attempt)) if at <= step.until => {
                    coming.remove(0);
                    self.now = self.now.max(at);
                    let reply = Reply {
                        status: status.try_into().expect("a status"),
                        headers: HeaderMap::new(),
                        body: "".into(),
                    };
                    if delivery.take(attempt, Ok(reply), self.now) {
                        break;
                    }
                }
                _ => self.now = step.until,
            }
        }
        self.now - began
    }
}

#[test]
fn a_node_that_hangs_costs_a_few_times_what_is_usual() {
    for (kind, look) in [(Kind::Read, Duration::ZERO), (Kind::Write, WRITE_LOOK_PATIENCE)] {
        let is_write = kind == Kind::Write;
        let about = About { kind, is_write, ..READ };
        let mut world = World::new();
        for _ in 0..30 {
            world.send(about, TAKES, 200);
        }
        world.hung.insert(0);
        world.tried.clear();
        let took = (0..30).map(|_| world.send(about, TAKES, 200));
        assert!(took.max() <= Some(Duration::from_millis(5) + look + 2 * TAKES));
        let asked = world.tried.iter().filter(|place| **place == 0);
        assert_eq!(asked.count(), 1, "it is asked last then");
    }
}

#[test]
fn a_cluster_that_is_slow_as_a_whole_is_hardly_asked_more() {
    let (mut world, count) = (World::new(), 200);
    for _ in 0..count {
        world.send(READ, TAKES, 200);
    }
    world.tried.clear();
    for turn in 0..count {
        // Double the latency each time the client's estimate has adapted.
        world.send(READ, Duration::from_millis(50 << (turn / 40)), 200);
    }
    assert!(world.tried.len() > count, "some are asked twice");
    let most = count as f64 * (1.0 + SHARE) + RESERVE;
    assert!(world.tried.len() as f64 <= most, "{}", world.tried.len());
}

#[test]
fn who_waits_for_a_change_notices_that_the_node_hangs() {
    let waits = About { kind: Kind::Many, wait: Duration::from_secs(30), ..READ };
    let mut world = World::new();
    world.send(waits, Duration::from_millis(29_500), 200);
    // A healthy node passes the probes during the long poll, so there is no failover.
    assert_eq!((world.tried.len(), world.looks), (1, 29));
    world.hung.insert(0);
    let took = world.send(waits, TAKES, 200);
    assert_eq!(world.tried, [0, 0, 1]);
    assert!(took <= LOOK_EVERY + LOOK_PATIENCE + 2 * TAKES, "{took:?}");
}

#[test]
fn a_write_that_is_only_slow_is_sent_once() {
    for kind in [Kind::Write, Kind::Operate, Kind::Many] {
        let write = About { kind, is_write: true, ..READ };
        let mut world = World::new();
        for _ in 0..30 {
            world.send(write, TAKES, 200);
        }
        world.tried.clear();
        world.send(write, Duration::from_secs(5), 200);
        assert_eq!(world.tried.len(), 1);
        world.hung.insert(0);
        assert!(world.send(write, TAKES, 200) < Duration::from_secs(2));
    }
}
