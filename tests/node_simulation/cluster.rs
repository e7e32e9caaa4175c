//! Runs production servers and a scenario on one thread, in virtual time.
//!
//! Time advances in slices. In each slice the scenario runs, and then every server. Packets arrive
//! only between slices, so the order of those turns cannot make an effect precede its cause.
//!
//! Guarantees: the seed decides the whole run. A panic in any task fails it.

mod network;
mod output;
mod runtime;
mod server;
mod sockets;
mod tests;

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{Ipv4Addr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use kinfold::config::{AccessOverrides, Config, Overrides};
use kinfold_base::clock::SeededRng;
use kinfold_base::simulated::Environment;
use kinfold_cluster::access::AuthMode;
use kinfold_net::{DialTarget, Stream};
use kinfold_simulated_host::{Crash, Disk};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::Level;

use self::network::Network;
use self::server::{Host, Server};
use self::sockets::Interface;

/// The wall-clock time at which every run starts, since the Unix epoch.
pub const START_TIME: Duration = Duration::from_secs(1_800_000_000);
/// The length of a time slice while packets arrive or a store works.
const BUSY_SLICE_MS: u64 = 1;
/// The maximum length of any other slice. Long slices save CPU time, but delay their packets.
const IDLE_SLICE_MS: u64 = 20;
/// The virtual time after which a scenario counts as stuck. Scenarios take about a minute.
const MAX_RUN_MS: u64 = 20 * 60 * 1000;
/// The clients' timeout. It exceeds the server's, so that they see its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time in which a node must become ready or stop, many times the usual.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval between checks for those transitions.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The address of all clients. Like those of the hosts, it is reserved for documentation.
const CLIENT_IP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// The files of a data directory, with their contents.
pub type Snapshot = Vec<(PathBuf, Vec<u8>)>;

/// Runs a scenario, and returns a hash of its packets, their times and the disk calls.
pub fn simulate(seed: u64, scenario: impl AsyncFnOnce(Cluster)) -> u64 {
    output::reset();
    let mut rng = SeededRng::from_seed(seed);
    let network = Arc::new(Mutex::new(Network::new(rng.next_u64())));
    let clients = Interface { ip: CLIENT_IP.into(), network };
    let cluster = Cluster(Rc::new(State { rng: rng.into(), hosts: RefCell::default(), clients }));

    // `output` has the message of any panic. The servers must be killed even after one.
    drop(catch_unwind(AssertUnwindSafe(|| cluster.run(scenario))));
    let mut trace = DefaultHasher::new();
    cluster.0.clients.network().trace_hash().hash(&mut trace);
    for host in cluster.0.hosts.take() {
        host.disk.trace_hash().hash(&mut trace);
        drop(catch_unwind(AssertUnwindSafe(|| host.server.take().map(Server::kill))));
    }
    if let Some(message) = output::first_panic() {
        resume_unwind(Box::new(message));
    }
    trace.finish()
}

/// A handle to the simulated machines. They form clusters according to their config files.
#[derive(Clone)]
pub struct Cluster(Rc<State>);

struct State {
    rng: RefCell<SeededRng>,
    hosts: RefCell<Vec<Rc<Host>>>,
    clients: Interface,
}

impl Cluster {
    /// Runs time slices until the scenario ends or a task panics.
    fn run(&self, scenario: impl AsyncFnOnce(Cluster)) {
        crate::scheduler::install(self.random(u64::MAX));
        let runtime = runtime::new(1 << self.random(6));
        let _runtime = runtime.enter();
        let origin = Instant::now();
        let _environment =
            Environment::new(self.random(u64::MAX), move || origin.elapsed()).enter();
        let _network = self.0.clients.enter();
        let tasks = LocalSet::new();
        let mut scenario = pin!(tasks.run_until(async { scenario(self.clone()).await }));

        let (mut now_ms, mut is_busy) = (0, false);
        while output::first_panic().is_none() {
            assert!(now_ms < MAX_RUN_MS, "the scenario does not end");
            output::set_time(now_ms);
            is_busy |= self.0.clients.network().advance_to(now_ms);
            let arrival = self.0.clients.network().next_arrival();
            let idle_ms = arrival.map_or(IDLE_SLICE_MS, |(at_ms, _)| at_ms - now_ms);
            let start = Duration::from_millis(now_ms);
            now_ms +=
                if is_busy { BUSY_SLICE_MS } else { idle_ms.clamp(BUSY_SLICE_MS, IDLE_SLICE_MS) };
            let end = Duration::from_millis(now_ms);
            if runtime.block_on(timeout_at(origin + end, &mut scenario)).is_ok() {
                return;
            }
            is_busy = self.run_servers(start, end);
        }
    }

    /// Runs each server for a time slice. Returns whether a store has work left.
    fn run_servers(&self, start: Duration, end: Duration) -> bool {
        let mut is_busy = false;
        for host in &*self.0.hosts.borrow() {
            if let Some(server) =
                host.server.borrow_mut().as_mut().filter(|server| !server.is_paused)
            {
                is_busy |= server.run(start, end);
            }
            if host.disk.is_halted() {
                let crash = if host.has_exited.take() { Crash::Process } else { Crash::PowerLoss };
                self.crash(host.index, crash);
            }
        }
        is_busy
    }

    fn host(&self, index: usize) -> Rc<Host> {
        self.0.hosts.borrow()[index].clone()
    }

    fn if_running(&self, index: usize, action: impl FnOnce(&mut Server)) {
        if let Some(server) = &mut *self.host(index).server.borrow_mut() {
            action(server);
        }
    }

    /// Returns a random number below `bound`.
    pub fn random(&self, bound: u64) -> u64 {
        self.0.rng.borrow_mut().next_u64() % bound
    }

    /// Prints a line among the nodes' logs if `KINFOLD_TRACE` is set.
    pub fn trace(&self, line: fmt::Arguments) {
        output::trace(line);
    }

    /// Returns the errors that nodes have logged or exited with.
    pub fn error_logs(&self) -> Vec<String> {
        output::logs(Level::ERROR)
    }

    /// Keeps the nodes' log lines up to `level` from now on, for [`Cluster::logs`].
    pub fn keep_logs(&self, level: Level) {
        output::keep_logs(level);
    }

    /// Returns the kept log lines that contain `text`. Each starts like `host 0 WARN`.
    pub fn logs(&self, text: &str) -> Vec<String> {
        output::logs(Level::TRACE).into_iter().filter(|line| line.contains(text)).collect()
    }

    /// Adds a machine with an empty disk, and returns its index.
    pub fn add_host(&self) -> usize {
        let index = self.0.hosts.borrow().len();
        let interface = Interface { ip: self.address(index).ip(), ..self.0.clients.clone() };
        let host = Host::new(index, interface, &mut self.0.rng.borrow_mut());
        self.0.hosts.borrow_mut().push(Rc::new(host));
        index
    }

    /// Returns the address on which a host's server must listen.
    pub fn address(&self, index: usize) -> SocketAddr {
        ([192, 0, 2, u8::try_from(100 + index).expect("the subnet has room")], 8101).into()
    }

    /// Returns a host's disk. The host loses power when the disk halts.
    pub fn disk(&self, index: usize) -> Rc<Disk> {
        self.host(index).disk.clone()
    }

    /// Returns the directory of a host's config file.
    pub fn dir(&self, index: usize) -> PathBuf {
        self.disk(index).path().to_owned()
    }

    /// Returns the `data_dir` for a host's config file.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.dir(index).join("data")
    }

    /// Durably writes a file in [`Cluster::dir`].
    pub fn write_file(&self, index: usize, name: &str, contents: impl AsRef<[u8]>) {
        self.disk(index).replace(Path::new(name), Some(contents.as_ref()));
    }

    /// Copies a host's data directory atomically, like a volume snapshot.
    pub fn snapshot(&self, index: usize) -> Snapshot {
        let (disk, dir) = (self.disk(index), self.data_dir(index));
        let paths =
            disk.files().into_iter().map(|(path, _)| path).filter(|path| path.starts_with(&dir));
        paths.map(|path| (path.clone(), disk.read(&path))).collect()
    }

    /// Replaces the data directory of a stopped server.
    pub fn restore(&self, index: usize, snapshot: Snapshot) {
        let disk = self.disk(index);
        self.snapshot(index).iter().for_each(|(path, _)| disk.replace(path, None));
        snapshot.iter().for_each(|(path, bytes)| disk.replace(path, Some(bytes)));
    }

    fn load_config(&self, index: usize) -> Config {
        let path = self.dir(index).join("kinfold.toml");
        // The hosts have network addresses, and the clients have no access keys.
        let access = AccessOverrides { mode: Some(AuthMode::Off), secret_file: None };
        let load = || Config::load(Some(&path), Overrides { access, ..Overrides::default() });
        self.disk(index).without_faults(load).expect("the config file is valid")
    }

    /// Starts a server from the host's `kinfold.toml`.
    pub fn start(&self, index: usize) {
        assert!(!self.is_running(index), "host {index} already runs a server");
        self.trace(format_args!("host {index} starts"));
        let now = Duration::from_millis(self.0.clients.network().now_ms);
        let server =
            Server::start(self.host(index), self.load_config(index), now, self.random(u64::MAX));
        self.host(index).server.replace(Some(server));
    }

    /// Makes a running server reload its config file, like SIGHUP.
    pub fn reload(&self, index: usize) {
        self.trace(format_args!("host {index} reloads its config file"));
        self.if_running(index, |server| drop(server.reloads.send(self.load_config(index))));
    }

    /// Shuts a server down, like SIGTERM, and waits until it has exited.
    pub async fn stop(&self, index: usize) {
        self.if_running(index, |server| server.shutdown.notify_one());
        let deadline = Instant::now() + TRANSITION_TIMEOUT;
        while self.is_running(index) {
            assert!(Instant::now() < deadline, "host {index} does not stop");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes a host's processes exit only `delay` after their server has stopped.
    pub fn set_exit_delay(&self, index: usize, delay: Duration) {
        self.host(index).exit_delay.set(delay);
    }

    /// Ends a host's server at once, if it runs, and applies the crash to its disk.
    pub fn crash(&self, index: usize, crash: Crash) {
        self.trace(format_args!("host {index} is down: {crash:?}"));
        let host = self.host(index);
        if let Some(server) = host.server.take() {
            server.kill();
        }
        if crash == Crash::Process {
            self.reset_connections(index);
        }
        host.disk.restart(crash);
    }

    /// Returns whether a host has a server process, which may be starting or paused.
    pub fn is_running(&self, index: usize) -> bool {
        self.host(index).server.borrow().is_some()
    }

    /// Waits until `/readyz` succeeds. Panics if it does not.
    pub async fn wait_until_ready(&self, index: usize) {
        let deadline = Instant::now() + TRANSITION_TIMEOUT;
        loop {
            let request = Request::get("/readyz").body(Bytes::new()).expect("the request is valid");
            match self.request(index, request).await {
                Ok(response) if response.status().is_success() => return,
                result => {
                    assert!(Instant::now() < deadline, "host {index} is not ready: {result:?}")
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Cuts or restores the link between two hosts. Clients still reach both.
    pub fn set_partitioned(&self, a: usize, b: usize, is_partitioned: bool) {
        let (a, b) = (self.address(a).ip(), self.address(b).ip());
        self.0.clients.network().set_partitioned(a, b, is_partitioned);
    }

    /// Resets a host's connections to its peers and clients.
    pub fn reset_connections(&self, index: usize) {
        self.0.clients.network().reset_connections(self.address(index).ip());
    }

    /// Pauses or resumes a running server, like SIGSTOP and SIGCONT.
    pub fn set_paused(&self, index: usize, is_paused: bool) {
        self.if_running(index, |server| server.is_paused = is_paused);
    }

    /// Sets the error of a host's wall clock.
    pub fn set_clock_offset_ms(&self, index: usize, offset_ms: i64) {
        self.host(index).clock_offset_ms.set(offset_ms);
    }

    /// Returns the time on a correct wall clock.
    pub fn wall_time(&self) -> SystemTime {
        UNIX_EPOCH + START_TIME + Duration::from_millis(self.0.clients.network().now_ms)
    }

    /// Returns the clients' access to the network, for another thread.
    pub fn client_network(&self) -> Arc<dyn kinfold_net::simulated::Network> {
        Arc::new(self.0.clients.clone())
    }

    /// Opens a client connection.
    pub async fn connect(&self, index: usize) -> io::Result<Stream> {
        DialTarget::plain(self.address(index).to_string()).dial(REQUEST_TIMEOUT).await
    }

    /// Sends a request on a new connection. Fails if the connection does, or after a timeout.
    pub async fn request(
        &self,
        index: usize,
        mut request: Request<Bytes>,
    ) -> anyhow::Result<Response<Bytes>> {
        request.headers_mut().entry(HOST).or_insert(self.address(index).to_string().try_into()?);
        let round_trip = async {
            let stream = TokioIo::new(self.connect(index).await?);
            let (mut sender, connection) = http1::handshake(stream).await?;
            tokio::spawn(connection);
            let (head, body) = sender.send_request(request.map(Full::new)).await?.into_parts();
            Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
        };
        timeout(REQUEST_TIMEOUT, Box::pin(round_trip)).await?
    }
}
