//! The node's core background tasks: one processes queued inputs, and one drives timers.
//!
//! Both run until the node is dropped, and inputs are processed in arrival order. A panic inside a
//! state machine step stops the process. After any other panic the task is restarted.

use std::future::Future;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kinfold_causality::id::ClusterId;
use kinfold_protocol::effect::Input;
use tokio::time::MissedTickBehavior;

use crate::driver::inbox::Inbox;
use crate::{Node, lock};

/// Interval between state machine ticks. The shortest timer is the 50 ms delay of hedged requests,
/// and an idle tick costs about a microsecond.
const TICK_INTERVAL: Duration = Duration::from_millis(10);

/// Interval at which rate limit usage is broadcast to peers. Between broadcasts, nodes admit
/// requests independently and can jointly exceed a limit.
const USAGE_BROADCAST_INTERVAL_MS: u64 = 1_000;

/// Spawns the inbox and tick tasks. `on_join` is called once the node belongs to a cluster.
pub(super) fn start(
    inbox: Arc<Inbox>,
    node: Weak<Node>,
    on_join: impl Fn(ClusterId) + Send + 'static,
) {
    let inbox_node = node.clone();
    tokio::spawn(restart_on_panic(move || process_inbox(inbox.clone(), inbox_node.clone())));
    // Wrap the callback in a mutex so that a restarted tick task can reuse the callback. The mutex
    // is never contended.
    let on_join = Arc::new(Mutex::new(on_join));
    tokio::spawn(restart_on_panic(move || run_ticker(node.clone(), on_join.clone())));
}

/// Runs a task and restarts it after each panic, until it completes or is cancelled.
async fn restart_on_panic<T>(task: impl Fn() -> T)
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
async fn process_inbox(inbox: Arc<Inbox>, node: Weak<Node>) {
    let mut inputs = Vec::new();
    loop {
        inbox.input_signal.notified().await;
        let Some(node) = node.upgrade() else { return };
        if let Some(delay) = node.driver.draw_preemption() {
            delay.await;
        }
        node.driver.step_with_inbox(&mut inputs);
    }
}

/// Drives the state machine's timers, usage broadcasts and status logging, until the node is
/// dropped.
async fn run_ticker(node: Weak<Node>, on_join: Arc<Mutex<impl Fn(ClusterId)>>) {
    let mut has_reported_join = false;
    let mut last_usage_broadcast_ms = 0;
    let mut not_ready_reason = None;
    let mut ticks = tokio::time::interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(node) = node.upgrade() else { return };
        node.driver.step(Input::Tick);
        let now_ms = node.cluster.machine().now().monotonic_ms;
        node.hot_keys.advance(now_ms);
        if now_ms >= last_usage_broadcast_ms + USAGE_BROADCAST_INTERVAL_MS {
            last_usage_broadcast_ms = now_ms;
            let usage = node.rate_limits.take_usage_report();
            if !usage.is_empty() {
                node.driver.step(Input::LocalUsage { usage });
            }
        }
        node.readiness.log_readiness_change(&mut not_ready_reason);
        if !has_reported_join {
            let cluster = node.cluster.machine().membership().cluster();
            if let Some(cluster) = cluster {
                tracing::info!(node = %node.cluster.name, %cluster, "node is a cluster member");
                lock(&on_join)(cluster);
                has_reported_join = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    mod effect_order;

    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::process::Command;
    use std::sync::atomic::{AtomicBool, Ordering};

    use bytes::Bytes;
    use kinfold_base::clock::{Clock, ManualClock, SeededRng};
    use kinfold_causality::context::Context;
    use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
    use kinfold_cluster::catalog::{QuorumSize, TableDefinition};
    use kinfold_cluster::membership::{GossipTiming, NodeIdentity};
    use kinfold_protocol::effect::{Address, RequestId};
    use kinfold_protocol::machine::Machine;
    use kinfold_protocol::message::{ItemOperation, ItemRequest, Message, Response};
    use kinfold_store::Store;
    use kinfold_store::memory::MemoryStore;
    use kinfold_strict::request::RequestKind;
    use kinfold_transport::Transport;
    use tokio::time::timeout;

    use super::*;
    use crate::strict_client::table_request;
    use crate::{NoModules, NodeServices};

    /// A transport that discards all messages.
    struct NullTransport;

    impl Transport for NullTransport {
        fn send(&self, _: NodeId, _: &Address, _: Message) {}

        fn send_to_address(&self, _: &Address, _: Message) {}
    }

    /// A clock that advances on every read, and panics once when `should_panic` is set.
    #[derive(Default)]
    struct PanickingClock {
        clock: ManualClock,
        should_panic: AtomicBool,
    }

    impl Clock for PanickingClock {
        fn now(&self) -> kinfold_base::clock::Now {
            assert!(!self.should_panic.swap(false, Ordering::SeqCst), "injected clock panic");
            self.clock.advance_ms(10);
            self.clock.now()
        }
    }

    /// Starts a node whose state machine panics on its next random number once `rng_should_panic`
    /// is set.
    fn start_node(clock: Arc<PanickingClock>, rng_should_panic: Arc<AtomicBool>) -> Arc<Node> {
        start_node_on(Arc::new(MemoryStore::new(7)), clock, rng_should_panic)
    }

    fn start_node_on(
        store: Arc<dyn Store>,
        clock: Arc<PanickingClock>,
        rng_should_panic: Arc<AtomicBool>,
    ) -> Arc<Node> {
        let identity = NodeIdentity {
            name: "n1".into(),
            node: NodeId::from_name("n1"),
            address: "127.0.0.1:1".into(),
            weight_milli: 1000,
            zone: "z".into(),
            wire_version: 3,
            seeds: vec!["127.0.0.1:1".into()],
            partitions: 16,
            replicas: 1,
        };
        let mut rng = SeededRng::from_seed(1);
        clock.clock.advance_ms(1_700_000_000_000);
        let (machine, initial_effects) = Machine::new(
            identity,
            GossipTiming::default(),
            None,
            7,
            clock.now(),
            Box::new(move || {
                assert!(!rng_should_panic.swap(false, Ordering::SeqCst), "planted panic");
                rng.next_u64()
            }),
        );
        let services = NodeServices {
            clock,
            store,
            module_runner: Arc::new(NoModules),
            modules: Arc::new(NoModules),
            metrics: Arc::default(),
        };
        let node = Node::new("n1".into(), machine, services);
        node.start(Arc::new(NullTransport), initial_effects, |_| {});
        node
    }

    const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

    /// Polls `condition` once per tick until it is true. Panics on timeout.
    async fn wait_until(condition: impl Fn() -> bool) {
        for _ in 0..10_000 {
            if condition() {
                return;
            }
            tokio::time::sleep(TICK_INTERVAL).await;
        }
        panic!("timed out waiting for the condition");
    }

    async fn put(node: &Node) -> Response {
        node.requests.execute_item(put_request(node, "ann")).await
    }

    fn put_request(node: &Node, key: &str) -> ItemRequest {
        let table = node.cluster.tables()["carts"].id;
        ItemRequest {
            table,
            partition: node.cluster.partition("carts", key.as_bytes()),
            key: ItemKey::new(table, key.as_bytes(), None),
            operation: ItemOperation::Put {
                client_context: Context::new(),
                value: Bytes::from_static(b"milk"),
                content_type: "text/plain".into(),
                return_item: false,
            },
            r: 1,
            w: 1,
            strict_quorum: false,
            timeout_ms: 60_000,
            idempotency: None,
            expires: Default::default(),
        }
    }

    /// Environment variable that selects the task in which the test's child process panics.
    const PANIC_TASK_ENV_VAR: &str = "KINFOLD_TEST_PANIC_IN";

    /// Makes the state machine panic in the given task. Returns only if the process survives the
    /// panic.
    async fn panic_in(task: &str) {
        kinfold_base::logging::init("error", kinfold_base::logging::LogFormat::Text)
            .expect("a log");
        let should_panic = Arc::new(AtomicBool::new(false));
        let node = start_node(Arc::default(), should_panic.clone());
        wait_until(|| node.readiness.check().is_ok()).await;
        should_panic.store(true, Ordering::SeqCst);
        let item = table_request(TableId(1), Partition(0), RequestKind::Get);
        // Make the chosen task draw a random number, which panics. A strict request draws its id,
        // and a tick draws the next gossip time. The runtime has one thread, so no tick runs before
        // the request is submitted.
        match task {
            "handler" => {
                let step = || {
                    node.driver.step(Input::Strict { request: RequestId(0), item: Box::new(item) })
                };
                assert!(catch_unwind(AssertUnwindSafe(step)).is_err());
            }
            "inbox" => drop(node.requests.execute_strict(item)),
            _ => {}
        }
        wait_until(|| !should_panic.load(Ordering::SeqCst)).await;
    }

    #[tokio::test]
    async fn panic_inside_a_step_stops_the_process() {
        if let Ok(task) = std::env::var(PANIC_TASK_ENV_VAR) {
            return panic_in(&task).await;
        }
        for task in ["handler", "inbox", "tick"] {
            let child = Command::new(std::env::current_exe().expect("the test binary"))
                .args(["--exact", "tasks::tests::panic_inside_a_step_stops_the_process"])
                .env(PANIC_TASK_ENV_VAR, task)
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
        let clock = Arc::new(PanickingClock::default());
        let node = start_node(clock.clone(), Arc::default());
        wait_until(|| node.readiness.check().is_ok()).await;
        let definition = TableDefinition {
            n: 1,
            r: QuorumSize::Count(1),
            w: QuorumSize::Count(1),
            ..TableDefinition::default()
        };
        node.admin.propose_table("carts", definition).await.expect("a table");
        wait_until(|| node.cluster.tables().contains_key("carts")).await;
        let has_panicked = || !clock.should_panic.load(Ordering::SeqCst);
        // Repeat the injected clock panic, because it usually hits the request but sometimes hits
        // the tick task.
        for _ in 0..20 {
            clock.should_panic.store(true, Ordering::SeqCst);
            let request_task = {
                let node = node.clone();
                tokio::spawn(async move { put(&node).await })
            };
            wait_until(has_panicked).await;
            request_task.abort();
            let response = timeout(RESPONSE_TIMEOUT, put(&node)).await;
            let response = response.expect("requests are still processed");
            assert!(matches!(response, Response::Written { .. }), "{response:?}");
        }
        clock.should_panic.store(true, Ordering::SeqCst);
        wait_until(has_panicked).await;
        let before_ms = clock.clock.now().monotonic_ms;
        wait_until(|| clock.clock.now().monotonic_ms > before_ms).await;
    }
}
