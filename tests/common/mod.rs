//! Test harness that runs a cluster of real server processes.
//!
//! Guarantees: each node is a separate `kinfold serve` process with its own config file, data
//! directory and port, and clusters share no state. Tests wait for conditions instead of sleeping.
//! A test fails if a node logs an error that it does not [expect](Cluster::expect_errors), and node
//! logs are printed when a test fails. No process outlives its test binary, even if the binary is
//! killed (see [`reaper`]).

// Each test binary includes this module but uses only part of it.
#![allow(dead_code, unused_imports)]

mod archives;
mod cli;
mod cores;
pub mod http;
mod logs;
pub mod module_cache;
mod priority;
mod reaper;
mod shared;
pub mod signals;
pub mod trees;
mod wait;
pub mod wiretap;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};
use std::thread;

use kinfold_causality::id::RingPosition;
use serde_json::{Value, json};
use tempfile::TempDir;

pub use archives::unpack_archive;
pub use cli::{CommandOutput, DevCluster, cli_command, kinfold_command, output_of, run_offline};
pub use http::{
    HttpClient, ResponseExt, item_url, item_version, retry_server_errors, wait_for_response,
};
pub use kinfold_client::{Reply, Request};
pub use logs::{ExpectedErrors, assert_no_logged_errors};
pub use priority::use_batch_scheduling;
pub use reaper::{StopOnDrop, cancel_kill_on_exit, kill_on_exit, remove_on_exit};
pub use shared::{ClusterHandle, SharedCluster};
pub use wait::{eventually, wait_until};

/// Path of the `kinfold` binary under test.
pub const KINFOLD_BIN: &str = env!("CARGO_BIN_EXE_kinfold");
/// Number of attempts to start a cluster. An attempt fails if another process takes a port before
/// the node binds it.
const MAX_PORT_ATTEMPTS: u32 = 5;
/// Listen ports for test nodes. The range is below the ephemeral ports, so that an outgoing
/// connection cannot take the port of a stopped node.
const PORT_RANGE: std::ops::Range<u32> = 12_000..30_000;
/// Replication factor of a partition, unless a test configures another.
const DEFAULT_REPLICAS: usize = 3;
/// Partition count of test clusters. Scans, and the Raft groups of strict tables, cost CPU time per
/// partition even if the tables are empty.
pub const TEST_PARTITIONS: u32 = 16;
/// The server's default partition count.
pub const DEFAULT_PARTITIONS: u32 = 256;
/// Number of trailing log lines printed per node when a test fails.
const LOG_TAIL_LINES: usize = 60;
/// Number of trailing log lines in a panic message. CI shows only a message's first eight lines.
const PANIC_LOG_LINES: usize = 5;

/// Reports that the current test, or a part of it, cannot run on this machine.
///
/// `scripts/test-all` fails on these lines unless it expects them.
pub fn report_skipped(reason: &str) {
    let thread = thread::current();
    let line = format!("SKIPPED: {}: {reason}\n", thread.name().unwrap_or("a test"));
    // Write directly to stderr: the test runner would capture `eprintln!` output and discard it,
    // because the test passes.
    std::io::stderr().write_all(line.as_bytes()).expect("stderr is writable");
}

/// Returns the path of a file in `reconcilers/prebuilt`.
pub fn prebuilt_module_path(name: &str) -> String {
    format!("{}/reconcilers/prebuilt/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Reads a file in `reconcilers/prebuilt`.
pub fn read_module(name: &str) -> Vec<u8> {
    fs::read(prebuilt_module_path(name)).expect("a prebuilt module")
}

/// Runs `task` on each input in its own thread, and returns the results in input order.
pub fn concurrently<I: Send, T: Send>(
    inputs: impl IntoIterator<Item = I>,
    task: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    let task = &task;
    thread::scope(|scope| {
        let spawn = |input| scope.spawn(move || task(input));
        let threads: Vec<_> = inputs.into_iter().map(spawn).collect();
        threads.into_iter().map(|thread| thread.join().expect("the task succeeds")).collect()
    })
}

/// Returns a TCP port that is currently unused.
pub fn free_port() -> u16 {
    static NEXT_PORT_OFFSET: AtomicU32 = AtomicU32::new(0);
    loop {
        // Offset by the process id, so that concurrent test binaries try different ports.
        let offset = NEXT_PORT_OFFSET.fetch_add(1, Ordering::Relaxed);
        let range_len = PORT_RANGE.end - PORT_RANGE.start;
        let port =
            (PORT_RANGE.start + (std::process::id().wrapping_mul(97) + offset) % range_len) as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// Config shared by all nodes of a test cluster.
#[derive(Clone)]
pub struct ClusterConfig {
    /// TOML appended to each node's config file, such as `[tables.raw]`.
    pub toml: String,
    partitions: u32,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        ClusterConfig::from_toml("")
    }
}

impl ClusterConfig {
    /// Creates a cluster config with the given TOML sections.
    pub fn from_toml(toml: &str) -> Self {
        ClusterConfig { toml: toml.to_owned(), partitions: TEST_PARTITIONS }
    }

    /// Sets the cluster's partition count.
    pub fn with_partitions(self, partitions: u32) -> Self {
        ClusterConfig { partitions, ..self }
    }
}

/// Options for starting a node's process.
#[derive(Clone, Default)]
pub struct LaunchOptions {
    /// A command prefix that execs the binary, such as `nsenter …`.
    pub wrapper: Vec<String>,
    /// The environment of the process. Only `LD_PRELOAD` is inherited.
    pub env: Vec<(String, String)>,
    /// Extra arguments for `kinfold serve`.
    pub args: Vec<String>,
}

impl LaunchOptions {
    /// Returns options without a controlling terminal, in which SIGHUP would stop the node.
    pub fn detached() -> Self {
        LaunchOptions { wrapper: vec!["setsid".to_owned()], ..LaunchOptions::default() }
    }
}

/// A test node: its directory, and its process while it is running.
pub struct Node {
    pub name: String,
    host: String,
    pub port: u16,
    pub expected_errors: ExpectedErrors,
    partitions: u32,
    dir: PathBuf,
    binary: Mutex<PathBuf>,
    launch_options: Mutex<LaunchOptions>,
    process: Mutex<Option<Child>>,
    /// The node's HTTP client. Leaked, because it may be replaced while other threads use it.
    http: RwLock<&'static HttpClient>,
}

impl Node {
    fn new(dir: &Path, name: &str, host: &str, port: u16, partitions: u32) -> Self {
        let dir = dir.join(name);
        fs::create_dir_all(&dir).expect("create node directory");
        Node {
            name: name.to_owned(),
            host: host.to_owned(),
            port,
            expected_errors: ExpectedErrors::default(),
            partitions,
            dir,
            binary: Mutex::new(KINFOLD_BIN.into()),
            launch_options: Mutex::default(),
            process: Mutex::default(),
            http: RwLock::new(Box::leak(Box::new(HttpClient::new(&[format!("{host}:{port}")])))),
        }
    }

    /// Sets the launch options for subsequent starts.
    pub fn set_launch(&self, launch: LaunchOptions) {
        *self.launch_options.lock().unwrap_or_else(PoisonError::into_inner) = launch;
    }

    /// Sets extra command-line arguments for subsequent starts.
    pub fn set_args(&self, args: &[&str]) {
        let mut launch = self.launch_options.lock().unwrap_or_else(PoisonError::into_inner);
        launch.args = args.iter().map(|arg| (*arg).to_owned()).collect();
    }

    /// Sets the binary for subsequent starts, for example an older release.
    pub fn set_binary(&self, binary: &Path) {
        *self.binary.lock().unwrap_or_else(PoisonError::into_inner) = binary.to_owned();
    }

    /// Returns the node's address as `host:port`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Returns the node's URL, as passed to `--endpoint`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address())
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the paths of the node's database files for eventual tables.
    pub fn database_files(&self) -> Vec<PathBuf> {
        let paths = (0..).map(|file| self.data_dir().join(format!("items-{file:02}.db")));
        paths.take_while(|path| path.exists()).collect()
    }

    /// Returns the URLs of any number of items that the node stores in one of its database files.
    pub fn items_in_file(&self, table: &str, file: usize) -> impl Iterator<Item = String> {
        let file_count = self.database_files().len();
        let keys = (0..).map(|number| format!("k{number}")).filter(move |key| {
            let partition =
                RingPosition::from_key(table, key.as_bytes()).partition(self.partitions);
            partition.0 as usize % file_count == file
        });
        keys.map(|key| item_url(table, key))
    }

    /// Deletes the node's data, except the compiled-module cache, which is slow to rebuild.
    pub fn wipe_data(&self) {
        for entry in fs::read_dir(self.data_dir()).expect("a data directory") {
            let path = entry.expect("an entry").path();
            if path.is_file() {
                fs::remove_file(path).expect("remove data");
            } else if !path.ends_with("compiled") {
                fs::remove_dir_all(path).expect("remove data");
            }
        }
    }

    /// Returns the names of the cluster members known to this node.
    pub fn members(&self) -> Vec<String> {
        let cluster_status = self.try_cluster_status().expect("the node runs");
        let members = cluster_status["members"].as_array().expect("members");
        members.iter().map(|member| member["node"].as_str().expect("a name").to_owned()).collect()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("stderr.log")
    }

    /// Empties the node's log, so that later checks see only what follows.
    pub fn clear_log(&self) {
        fs::write(self.log_path(), "").expect("a log file");
    }

    /// Writes the node's config file.
    pub fn configure(&self, seeds: &[String], toml: &str) {
        self.write_config(&format!(
            "{}[cluster]\npartitions = {}\ngossip_interval = \"100ms\"\n\n{toml}\n",
            self.node_section(seeds),
            self.partitions
        ));
    }

    /// Returns the `[node]` section of the node's config file.
    pub fn node_section(&self, seeds: &[String]) -> String {
        format!(
            "[node]\nname = {:?}\nlisten = {:?}\ndata_dir = {:?}\nseeds = {seeds:?}\n\n",
            self.name,
            self.address(),
            self.data_dir()
        )
    }

    /// Replaces the node's config file with exactly `text`.
    pub fn write_config(&self, text: &str) {
        fs::write(self.dir.join("node.toml"), text).expect("a config file");
    }

    fn lock(&self) -> MutexGuard<'_, Option<Child>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the node's process without waiting for it to become ready.
    pub fn start(&self) {
        let mut process = self.lock();
        assert!(process.is_none(), "node {} runs already", self.name);
        module_cache::copy_to_node(&self.data_dir());
        let log = File::options().append(true).create(true).open(self.log_path());
        let binary = self.binary.lock().unwrap_or_else(PoisonError::into_inner);
        let launch = self.launch_options.lock().unwrap_or_else(PoisonError::into_inner);
        let mut command = match launch.wrapper.split_first() {
            None => Command::new(&*binary),
            Some((wrapper, wrapper_args)) => {
                let mut command = Command::new(wrapper);
                command.args(wrapper_args).arg(&*binary);
                command
            }
        };
        let child = command
            .args(["serve", "--log", "info", "--config"])
            .arg(self.dir.join("node.toml"))
            .args(&launch.args)
            // Do not let the test runner's environment variables configure the node.
            .env_clear()
            .envs(cores::environment(&launch.env))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.expect("a log file"))
            .spawn()
            .expect("the binary starts");
        reaper::kill_on_exit(&child);
        *process = Some(child);
    }

    /// Starts the node's process and waits until it is ready.
    #[track_caller]
    pub fn start_and_wait(&self) {
        self.start();
        self.wait_ready();
    }

    /// Returns the node's process id. Panics if the node is not running.
    pub fn pid(&self) -> u32 {
        self.lock().as_ref().expect("the node runs").id()
    }

    /// Kills the node with SIGKILL and waits for it to exit.
    pub fn kill9(&self) {
        let mut child = self.lock().take().expect("the node runs");
        child.kill().expect("kill process");
        reaper::cancel_kill_on_exit(&child);
        child.wait().expect("wait for process");
    }

    /// Stops the node with SIGTERM and returns its exit status.
    pub fn stop(&self) -> ExitStatus {
        let mut child = self.lock().take().expect("the node runs");
        signals::terminate(&child);
        let status = wait_for_child(&mut child);
        reaper::cancel_kill_on_exit(&child);
        status
    }

    /// Makes the node reload its config file. It must be [detached](LaunchOptions::detached).
    pub fn reload(&self) {
        signals::signal(self.lock().as_ref().expect("the node runs"), "HUP");
    }

    /// Suspends the node with SIGSTOP. Its connections stay open, but it does not respond.
    pub fn pause(&self) {
        signals::stop(self.lock().as_ref().expect("the node runs"));
    }

    /// Resumes a paused node with SIGCONT.
    pub fn resume(&self) {
        signals::signal(self.lock().as_ref().expect("the node runs"), "CONT");
    }

    /// Returns true if the process has exited or was never started.
    pub fn has_exited(&self) -> bool {
        let mut process = self.lock();
        let exited = match process.as_mut() {
            None => true,
            Some(child) => child.try_wait().expect("a child").is_some(),
        };
        if exited && let Some(child) = process.take() {
            reaper::cancel_kill_on_exit(&child);
        }
        exited
    }

    /// Returns true if the process was started and its exit has not been observed yet.
    pub fn is_started(&self) -> bool {
        self.lock().is_some()
    }

    /// Waits for the process to exit on its own and returns its exit status.
    #[track_caller]
    pub fn wait_for_exit(&self) -> ExitStatus {
        let mut child = self.lock().take().expect("the node runs");
        let status = wait_for_child(&mut child);
        reaper::cancel_kill_on_exit(&child);
        status
    }

    /// Returns the node's log output so far.
    pub fn log_text(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn log_tail(&self, line_count: usize) -> String {
        let log_text = self.log_text();
        let lines: Vec<&str> = log_text.lines().collect();
        lines[lines.len().saturating_sub(line_count)..].join("\n")
    }

    /// Waits until the node's log contains `expected`.
    #[track_caller]
    pub fn wait_for_log(&self, expected: &str) {
        let description = format!("node {} logs {expected:?}", self.name);
        wait_until(&description, || self.log_text().contains(expected));
    }

    /// Runs a CLI command against this node.
    pub fn cli(&self, arguments: &[&str]) -> CommandOutput {
        output_of(&mut cli_command(&self.endpoint(), arguments))
    }

    /// Reads a metric by its name and labels. Fails if the node is unreachable or lacks the series.
    pub fn try_metric(&self, series: &str) -> Result<f64, String> {
        let response = self.http().try_send(Request::get("/metrics"));
        let text = response.map_err(|error| error.to_string())?.text();
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
        value.ok_or_else(|| format!("node {} does not export {series}", self.name))
    }

    /// Reads a metric that the node must export.
    #[track_caller]
    pub fn metric(&self, series: &str) -> f64 {
        self.try_metric(series).expect("a metric")
    }

    /// Returns the peak resident memory of the node's process. Requires Linux.
    pub fn peak_memory_bytes(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("a status");
        let mut words = status.split_whitespace().skip_while(|word| *word != "VmHWM:");
        words.nth(1).expect("a peak").parse::<usize>().expect("kilobytes") << 10
    }

    pub fn http(&self) -> &'static HttpClient {
        *self.http.read().expect("lock is not poisoned")
    }

    /// Replaces the HTTP client used for this node, for example to add credentials.
    pub fn set_client(&self, http: HttpClient) {
        *self.http.write().expect("lock is not poisoned") = Box::leak(Box::new(http));
    }

    /// Returns the reason that `/readyz` fails, or `None` if the node is ready.
    pub fn readiness_error(&self) -> Option<String> {
        match self.http().try_send(Request::get("/readyz")) {
            Ok(response) if response.status == 200 => None,
            Ok(response) => Some(response.problem().detail),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Fetches `GET /v1/cluster`. Fails if the node is unreachable or still starting.
    pub fn try_cluster_status(&self) -> Result<Value, String> {
        let response =
            self.http().try_send(Request::get("/v1/cluster")).map_err(|error| error.to_string())?;
        if response.status == 503 {
            return Err(response.problem().detail);
        }
        response.json().map_err(|error| error.to_string())
    }

    /// Returns the number of members that this node considers up.
    pub fn live_member_count(&self) -> Result<usize, String> {
        let cluster_status = self.try_cluster_status()?;
        let members = cluster_status["members"].as_array().ok_or("no members")?;
        let is_up = |member: &&Value| member["status"] == "up" && member["up"] == true;
        Ok(members.iter().filter(is_up).count())
    }

    /// Waits until the node's readiness check passes. Panics at once if the process has exited.
    #[track_caller]
    pub fn wait_ready(&self) {
        eventually(&format!("node {} is ready", self.name), || {
            let exit = self.lock().as_mut().and_then(|child| child.try_wait().expect("a child"));
            if let Some(status) = exit {
                panic!("node {} exited ({status}):\n{}", self.name, self.log_tail(PANIC_LOG_LINES));
            }
            self.readiness_error().map_or(Ok(()), Err)
        });
        module_cache::save_from_node(&self.data_dir());
    }

    /// Waits until the node's `/readyz` fails with a reason containing `expected`.
    #[track_caller]
    pub fn wait_for_readiness_error(&self, expected: &str) {
        eventually(&format!("node {} reports {expected:?}", self.name), || {
            let reason = self.readiness_error().ok_or("the node is ready")?;
            if reason.contains(expected) { Ok(()) } else { Err(reason) }
        });
    }

    /// Returns the number of hints that this node holds for each peer, omitting zeros.
    pub fn hints(&self) -> BTreeMap<String, u64> {
        let cluster_status = self.try_cluster_status().expect("the node runs");
        let members = cluster_status["members"].as_array().expect("members");
        let hint_count = |member: &Value| {
            let name = member["node"].as_str().expect("a name").to_owned();
            (name, member["hints"].as_u64().expect("a count"))
        };
        members.iter().map(hint_count).filter(|(_, count)| *count > 0).collect()
    }
}

/// Waits until the node reports that all strict tables are fully replicated.
#[track_caller]
pub fn wait_fully_replicated(node: &Node) {
    wait_until("strict tables are fully replicated", || {
        node.try_cluster_status().unwrap_or_default()["strict"]["says"] == json!([])
    });
}

/// Waits until background clients have increased `counter` by `count`.
#[track_caller]
pub fn wait_for_more(counter: &AtomicUsize, count: usize) {
    let target = counter.load(Ordering::Relaxed) + count;
    wait_until("clients make progress", || counter.load(Ordering::Relaxed) >= target);
}

/// Waits for a child process to exit. Panics on timeout.
#[track_caller]
pub fn wait_for_child(child: &mut Child) -> ExitStatus {
    eventually("the process exits", || {
        child.try_wait().expect("a child").ok_or_else(|| "still running".to_owned())
    })
}

/// A test cluster: its nodes and their temporary directory.
pub struct Cluster {
    pub nodes: Vec<Node>,
    config: ClusterConfig,
    dir: TempDir,
}

/// Node names, by node index.
pub const NODE_NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

impl Cluster {
    /// Writes the config files for a cluster, with every node as a seed, but does not start it.
    pub fn prepare(count: usize, config: ClusterConfig) -> Self {
        let local_address = |_| ("127.0.0.1".to_owned(), free_port());
        Cluster::prepare_at((0..count).map(local_address).collect(), config)
    }

    /// Prepares a cluster on the given hosts and ports without starting it.
    pub fn prepare_at(addresses: Vec<(String, u16)>, config: ClusterConfig) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("kinfold-test-")
            .tempdir()
            .expect("a temporary directory");
        reaper::remove_on_exit(dir.path());
        assert!(addresses.len() <= NODE_NAMES.len(), "too many nodes");
        let nodes: Vec<Node> = NODE_NAMES
            .iter()
            .zip(addresses)
            .map(|(name, (host, port))| Node::new(dir.path(), name, &host, port, config.partitions))
            .collect();
        let cluster = Cluster { nodes, config, dir };
        cluster.configure();
        cluster
    }

    fn configure(&self) {
        for node in &self.nodes {
            node.configure(&self.seeds(), &self.config.toml);
        }
    }

    /// Returns the addresses of all nodes, in index order.
    pub fn seeds(&self) -> Vec<String> {
        self.nodes.iter().map(Node::address).collect()
    }

    /// Starts a cluster of `count` nodes and waits until it is healthy.
    pub fn start(count: usize, config: ClusterConfig) -> Self {
        for _ in 0..MAX_PORT_ATTEMPTS {
            let cluster = Cluster::prepare(count, config.clone());
            for node in &cluster.nodes {
                node.start();
            }
            if cluster.wait_healthy() {
                return cluster;
            }
            // Another process took a port before the node bound it; retry with new ports.
        }
        panic!("no cluster after {MAX_PORT_ATTEMPTS} choices of ports");
    }

    /// Starts all prepared nodes and waits until the cluster is healthy.
    #[track_caller]
    pub fn start_all(&self) {
        self.nodes.iter().for_each(Node::start);
        assert!(self.wait_healthy(), "another process took a node's port");
    }

    /// Waits until all nodes are ready, see each other as up and have no under-replicated
    /// partitions. Returns false if a node could not bind its port, and panics if one exited for
    /// another reason.
    #[track_caller]
    pub fn wait_healthy(&self) -> bool {
        let count = self.nodes.len();
        eventually("the cluster settles", || {
            for node in &self.nodes {
                if node.has_exited() {
                    // A node that has exited will not recover, so stop waiting.
                    let last_line = node.log_tail(1);
                    assert!(last_line.contains("cannot listen"), "node {}: {last_line}", node.name);
                    return Ok(false);
                }
                if let Some(reason) = node.readiness_error() {
                    return Err(format!("{}: {reason}", node.name));
                }
                module_cache::save_from_node(&node.data_dir());
                let live_count = node.live_member_count()?;
                if live_count != count {
                    return Err(format!("{} sees {live_count} of {count} nodes up", node.name));
                }
                let cluster_status = node.try_cluster_status()?;
                if count >= DEFAULT_REPLICAS && cluster_status["under_replicated"] != 0 {
                    return Err(format!("{}: partitions lack replicas", node.name));
                }
            }
            Ok(true)
        })
    }

    /// Starts a stopped node and waits until it is ready.
    #[track_caller]
    pub fn restart(&self, index: usize) {
        self.nodes[index].start_and_wait();
    }

    /// Returns an HTTP client connected only to the given node.
    pub fn client(&self, index: usize) -> &HttpClient {
        self.nodes[index].http()
    }

    /// Waits until node `observer` reports node `target` as up or down.
    #[track_caller]
    pub fn wait_for_peer_status(&self, observer: usize, target: usize, up: bool) {
        let name = &self.nodes[target].name;
        wait_until(&format!("{} sees {name} up: {up}", self.nodes[observer].name), || {
            let Ok(cluster_status) = self.nodes[observer].try_cluster_status() else {
                return false;
            };
            let members = cluster_status["members"].as_array().expect("members");
            members.iter().any(|member| member["node"] == **name && member["up"] == up)
        });
    }

    /// Waits until the table has the given settings on every node.
    #[track_caller]
    pub fn wait_for_table(&self, name: &str, settings: &Value) {
        for node in &self.nodes {
            eventually(&format!("{name} has {settings}"), || {
                let table = node.http().get(&format!("/v1/tables/{name}")).json_body();
                let mut settings = settings.as_object().expect("an object").iter();
                let matches = settings.all(|(key, value)| table[key] == *value);
                if matches { Ok(()) } else { Err(table.to_string()) }
            });
        }
    }

    /// Waits until no running node holds a hint.
    #[track_caller]
    pub fn wait_no_hints(&self) {
        wait_until("no hint is left", || {
            let running_nodes = self.nodes.iter().filter(|node| node.lock().is_some());
            running_nodes.map(Node::hints).all(|hints| hints.is_empty())
        });
    }

    /// Returns an item's preference list as node indexes, primaries first.
    pub fn preference_list(&self, table: &str, key: &str) -> Vec<usize> {
        let path = format!("/v1/cluster/ring/{table}/{key}");
        let running_node = self.nodes.iter().find(|node| node.lock().is_some());
        let ring =
            running_node.expect("a node runs").http().get(&path).assert_status(200).json_body();
        let entries = ring["preference_list"].as_array().expect("a list");
        entries
            .iter()
            .map(|entry| self.node_index(entry["node"].as_str().expect("a name")))
            .collect()
    }

    /// Returns the index of the node with the given name.
    pub fn node_index(&self, name: &str) -> usize {
        self.nodes.iter().position(|node| node.name == name).expect("a node of this cluster")
    }

    /// Returns the cluster's temporary directory, where tests may also put files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Prints the tail of each node's log, to help diagnose a test failure.
    fn print_logs(&self) {
        for node in &self.nodes {
            eprintln!("---- node {} ({})", node.name, node.address());
            eprintln!("{}", node.log_tail(LOG_TAIL_LINES));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let errors = self.unexpected_errors();
        if thread::panicking() || errors.is_some() {
            self.print_logs();
        }
        for node in &self.nodes {
            if let Some(mut child) = node.lock().take() {
                // Ignore errors: the process may already have exited.
                let _result = child.kill();
                reaper::cancel_kill_on_exit(&child);
                let _result = child.wait();
            }
        }
        logs::fail_on(errors);
    }
}
