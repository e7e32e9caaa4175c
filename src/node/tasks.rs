//! The node's core background tasks: one processes queued inputs, and one drives timers.
//!
//! Both run until the node is dropped, and inputs are processed in arrival order. A panic inside a
//! state machine step stops the process. After any other panic the task is restarted.

use std::future::Future;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

use super::{Node, changes, indexes, lock};
use crate::clock::Stopwatch;
use crate::protocol::effect::Input;
use crate::protocol::id::{ClusterId, NodeId};
use crate::protocol::time::STANDSTILL_MS;

/// Interval between state machine ticks. The shortest timer is the 50 ms delay of hedged requests,
/// and an idle tick costs about a microsecond.
const TICK: Duration = Duration::from_millis(10);

/// Interval at which changes in peer liveness are logged.
const LOOK_MS: u64 = 1_000;

/// Interval at which rate limit usage is sent to peers. In between, each peer can admit the same
/// amount again.
const TELL_USED_MS: u64 = 1_000;

/// Queue of inputs for the state machine from clients and other threads. It is bounded indirectly,
/// by admission control and by the store's and sandbox's queues.
#[derive(Default)]
pub(super) struct Inbox {
    waiting: Mutex<Waiting>,
    arrived: Notify,
}

#[derive(Default)]
struct Waiting {
    inputs: Vec<Input>,
    /// Time since the oldest queued input arrived.
    since: Option<Stopwatch>,
}

impl Inbox {
    /// Appends an input, and wakes the inbox task if the queue was empty.
    pub fn put(&self, input: Input) {
        let mut waiting = lock(&self.waiting);
        let is_first = waiting.inputs.is_empty();
        if is_first {
            waiting.since = Some(Stopwatch::start());
        }
        waiting.inputs.push(input);
        drop(waiting);
        if is_first {
            self.arrived.notify_one();
        }
    }

    /// Moves all queued inputs to the front of `inputs`.
    pub fn take_before(&self, inputs: &mut Vec<Input>) {
        let mut waiting = lock(&self.waiting);
        let since = waiting.since.take();
        if since.is_some_and(|since| since.elapsed_ms() >= STANDSTILL_MS) {
            // The process was paused, so expire the queued requests: their clients may have timed
            // out.
            waiting.inputs.iter_mut().for_each(Input::expire);
        }
        waiting.inputs.append(inputs);
        std::mem::swap(&mut waiting.inputs, inputs);
    }
}

/// Spawns the inbox, tick and index maintenance tasks. `on_join` is called once the node belongs to
/// a cluster.
pub(super) fn start(
    inbox: Arc<Inbox>,
    node: Weak<Node>,
    joined: impl Fn(ClusterId) + Send + 'static,
) {
    tokio::spawn(indexes::build(node.clone()));
    tokio::spawn(indexes::compare(node.clone()));
    let taking = node.clone();
    tokio::spawn(keep_up(move || take_in(inbox.clone(), taking.clone())));
    // The mutex only lets a restarted tick task reuse the callback; it is never contended.
    let joined = Arc::new(Mutex::new(joined));
    tokio::spawn(keep_up(move || tick(node.clone(), joined.clone())));
}

/// Runs a task and restarts it after each panic, until it completes or is cancelled.
async fn keep_up<T>(task: impl Fn() -> T)
where
    T: Future<Output = ()> + Send + 'static,
{
    while let Err(error) = tokio::spawn(task()).await {
        if error.is_cancelled() {
            return;
        }
        tracing::error!(
            %error,
            "a task of the node panicked outside the state machine and was restarted; requests that \
             it was handling get no response. Please report this bug with the log"
        );
    }
}

/// Feeds queued inputs to the state machine in batches, until the node is dropped.
async fn take_in(inbox: Arc<Inbox>, node: Weak<Node>) {
    let mut inputs = Vec::new();
    loop {
        inbox.arrived.notified().await;
        let Some(node) = node.upgrade() else { return };
        node.step_with_waiting(&mut inputs);
    }
}

/// Drives the state machine's timers, usage broadcasts and status logging, until the node is
/// dropped.
async fn tick(node: Weak<Node>, joined: Arc<Mutex<impl Fn(ClusterId)>>) {
    let mut told = false;
    let mut told_used_ms = 0;
    let mut looked_ms = 0;
    let mut reached = changes::Reach::new();
    let mut reason = None;
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(node) = node.upgrade() else { return };
        node.step(Input::Tick);
        let now_ms = node.machine.lock().now().monotonic_ms;
        if now_ms >= told_used_ms + TELL_USED_MS {
            told_used_ms = now_ms;
            let used = lock(&node.shares).tell();
            if !used.is_empty() {
                node.step(Input::Used { used });
            }
        }
        if now_ms >= looked_ms + LOOK_MS {
            looked_ms = now_ms;
            let reach = changes::reach(&node.machine.lock());
            changes::log_reach(&reached, &reach);
            reached = reach;
        }
        node.tell_readiness(&mut reason);
        if !told {
            let cluster = node.machine.lock().membership().cluster();
            if let Some(cluster) = cluster {
                tracing::info!(node = %node.name, %cluster, "in a cluster");
                lock(&joined)(cluster);
                told = true;
            }
        }
    }
}

impl Node {
    /// Returns whether this node is ready and has the lowest id among the live nodes. That node
    /// runs cluster-wide maintenance of strict tables.
    pub fn is_first_up(&self) -> bool {
        let machine = self.machine.lock();
        let me = machine.membership().me().node;
        let is_first = |node: NodeId| node >= me || !machine.is_up(node);
        machine.has_strict_groups()
            && machine.readiness().is_ok()
            && machine.membership().members().all(|it| is_first(it.node))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::process::Command;
    use std::sync::atomic::{AtomicBool, Ordering};

    use bytes::Bytes;
    use tokio::time::timeout;

    use super::*;
    use crate::clock::{Clock, Dice, ManualClock};
    use crate::metrics::Metrics;
    use crate::protocol::catalog::{QuorumSize, TableDefinition};
    use crate::protocol::context::Context;
    use crate::protocol::effect::{Address, RequestId};
    use crate::protocol::groups::StrictItem;
    use crate::protocol::id::{ItemKey, NodeId, Partition, TableId};
    use crate::protocol::machine::Machine;
    use crate::protocol::membership::{Identity, Pace};
    use crate::protocol::message::{Ask, ItemRequest, Message, Response};
    use crate::store::memory::MemoryStore;
    use crate::transport::Transport;
    use crate::{NoModules, Ports};

    /// A transport that discards all messages.
    struct Alone;

    impl Transport for Alone {
        fn send(&self, _: NodeId, _: &Address, _: Message) {}

        fn contact(&self, _: &Address, _: Message) {}
    }

    /// A clock that advances on every read, and panics once when `should_panic` is set.
    #[derive(Default)]
    struct Breaking {
        clock: ManualClock,
        breaks: AtomicBool,
    }

    impl Clock for Breaking {
        fn now(&self) -> crate::clock::Now {
            assert!(!self.breaks.swap(false, Ordering::SeqCst), "it was to break");
            self.clock.advance_ms(10);
            self.clock.now()
        }
    }

    /// Starts a node. Once `rng_should_panic` is set, the next step that draws a random number
    /// panics.
    fn node(clock: Arc<Breaking>, dice_break: Arc<AtomicBool>) -> Arc<Node> {
        let identity = Identity {
            name: "n1".into(),
            node: NodeId::of("n1"),
            address: "127.0.0.1:1".into(),
            weight_milli: 1000,
            zone: "z".into(),
            wire_version: 3,
            seeds: vec!["127.0.0.1:1".into()],
            partitions: 16,
            replicas: 1,
        };
        let mut dice = Dice::from_seed(1);
        clock.clock.advance_ms(1_700_000_000_000);
        let (machine, first) = Machine::new(
            identity,
            Pace::default(),
            None,
            7,
            clock.now(),
            Box::new(move || {
                assert!(!dice_break.swap(false, Ordering::SeqCst), "planted panic");
                dice.next_u64()
            }),
        );
        let ports = Ports {
            clock,
            store: Arc::new(MemoryStore::new(7)),
            guests: Arc::new(NoModules),
            modules: Arc::new(NoModules),
            metrics: Arc::new(Metrics::new()),
        };
        let node = Node::new("n1".into(), machine, ports);
        node.start(Arc::new(Alone), first, |_| {});
        node
    }

    const PATIENCE: Duration = Duration::from_secs(60);

    /// Polls `condition` once per tick until it is true. Panics on timeout.
    async fn until(holds: impl Fn() -> bool) {
        for _ in 0..10_000 {
            if holds() {
                return;
            }
            tokio::time::sleep(TICK).await;
        }
        panic!("it never came about");
    }

    async fn put(node: &Node) -> Response {
        let table = node.tables()["carts"].id;
        let request = ItemRequest {
            table,
            partition: node.partition("carts", b"ann"),
            key: ItemKey::new(table, b"ann", None),
            ask: Ask::Put {
                client: Context::new(),
                value: Bytes::from_static(b"milk"),
                content_type: "text/plain".into(),
                representation: false,
            },
            r: 1,
            w: 1,
            strict: false,
            timeout_ms: 60_000,
            once: None,
            ends_us: None,
        };
        node.item(request).await
    }

    /// Environment variable that selects the task in which the test's child process panics.
    const PANIC_IN: &str = "KINFOLD_TEST_PANIC_IN";

    /// Makes a step panic in the given task. Returns only if the process survives that.
    async fn panic_in(task: &str) {
        crate::logging::init("error", crate::logging::LogFormat::Text).expect("a log");
        let breaks = Arc::new(AtomicBool::new(false));
        let node = node(Arc::default(), breaks.clone());
        until(|| node.readiness().is_ok()).await;
        breaks.store(true, Ordering::SeqCst);
        let item = StrictItem {
            partition: Partition(0),
            key: ItemKey::new(TableId(1), b"ann", None),
            ask: crate::protocol::strict::request::Ask::Get,
            attempt: None,
            timeout_ms: 1_000,
        };
        // A strict request draws its id, and a tick draws the time of the next gossip round. The runtime
        // has one thread, so no tick runs between these lines.
        match task {
            "handler" => {
                let step =
                    || node.step(Input::Strict { request: RequestId(0), item: Box::new(item) });
                assert!(catch_unwind(AssertUnwindSafe(step)).is_err());
            }
            "inbox" => drop(node.strict(item)),
            _ => {}
        }
        until(|| !breaks.load(Ordering::SeqCst)).await;
    }

    #[tokio::test]
    async fn panic_inside_a_step_stops_the_process() {
        if let Ok(task) = std::env::var(PANIC_IN) {
            return panic_in(&task).await;
        }
        for task in ["handler", "inbox", "tick"] {
            let child = Command::new(std::env::current_exe().expect("the test binary"))
                .args(["--exact", "tasks::tests::panic_inside_a_step_stops_the_process"])
                .env(PANIC_IN, task)
                .output()
                .expect("the child starts");
            let log = String::from_utf8_lossy(&child.stderr);
            assert_eq!(child.status.code(), Some(70), "{task}: {log}");
            assert!(log.contains("planted panic"), "{task}: {log}");
            assert!(log.contains("Restart the node"), "{task}: {log}");
        }
    }

    #[tokio::test]
    async fn panic_outside_a_step_ends_neither_task() {
        let clock = Arc::new(Breaking::default());
        let node = node(clock.clone(), Arc::default());
        until(|| node.readiness().is_ok()).await;
        let definition = TableDefinition {
            n: 1,
            r: QuorumSize::Count(1),
            w: QuorumSize::Count(1),
            ..TableDefinition::default()
        };
        let tables = BTreeMap::from([("carts".to_owned(), definition)]);
        node.apply_config_tables(tables).await.expect("a table");
        until(|| node.tables().contains_key("carts")).await;
        let has_broken = || !clock.breaks.load(Ordering::SeqCst);
        // The next clock read, which panics, is usually for the request and sometimes for a tick.
        for _ in 0..20 {
            clock.breaks.store(true, Ordering::SeqCst);
            let asking = {
                let node = node.clone();
                tokio::spawn(async move { put(&node).await })
            };
            until(has_broken).await;
            asking.abort();
            let wrote = timeout(PATIENCE, put(&node)).await;
            let wrote = wrote.expect("requests are still taken in");
            assert!(matches!(wrote, Response::Written { .. }), "{wrote:?}");
        }
        clock.breaks.store(true, Ordering::SeqCst);
        until(has_broken).await;
        let then = clock.clock.now().monotonic_ms;
        until(|| clock.clock.now().monotonic_ms > then).await;
    }
}
