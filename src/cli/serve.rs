//! `kinfold serve`: runs one node until it is told to stop.
//!
//! Other commands use the server only through [`bind`] and [`host`] here.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use kinfold_net::Listener;
use serde_json::json;
use tokio::sync::watch;

use super::Common;
use super::error::CliError;
use super::output::Output;
use super::variables;
use crate::config::{self, Config, ConfigError, Durability, NodeSettings};
use crate::logging::{self, LogFormat};
use crate::server::supervisor;

/// The default filter of a node's log.
const DEFAULT_FILTER: &str = "info";

const EXAMPLES: &str = "\
Flags win over KINFOLD_… variables, and both over the file. SIGTERM and Ctrl-C finish what is in
flight and stop; a second one stops at once. SIGHUP reads the file again, unless the node was
started in a terminal: then that has closed, and the node stops.

Examples:
  kinfold serve --config node.toml
  kinfold serve --name a --listen 127.0.0.1:8101 --seeds 127.0.0.1:8101,127.0.0.1:8102
  KINFOLD_NAME=b KINFOLD_LISTEN=0.0.0.0:8101 KINFOLD_ADVERTISE=10.0.0.8:8101 kinfold serve";

/// Runs one node
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ServeArgs {
    /// Make a cluster of its own of a copied data directory: it keeps items, tables and
    /// modules, and forgets the other members. Copies that are started with one name and
    /// one seed list find each other
    #[arg(long, value_name = "NAME")]
    as_new_cluster: Option<String>,
    #[command(flatten)]
    told: NodeConfigArgs,
    /// How to write the log, on standard error
    #[arg(long, env = "KINFOLD_LOG_FORMAT", value_enum, default_value = "text")]
    log_format: LogFormat,
}

/// What a node is told: the config file, and what wins over it.
#[derive(Args, Clone, Debug)]
pub struct NodeConfigArgs {
    /// The config file
    #[arg(long, env = "KINFOLD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

impl NodeConfigArgs {
    /// The settings of this file, and those that override them.
    pub fn new(file: PathBuf, node: NodeArgs) -> Self {
        NodeConfigArgs { config: Some(file), node }
    }

    /// Reads the file.
    pub fn load(&self) -> Result<Config, ConfigError> {
        Config::load(self.config.as_deref(), self.node.clone().into())
    }
}

/// What every log takes.
#[derive(Args, Debug)]
pub struct LogArgs {
    /// What to log: a level, or more, like warn,kinfold=debug [default: info; dev: warn]
    #[arg(long, env = "KINFOLD_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// How to write it, on standard error
    #[arg(long, env = "KINFOLD_LOG_FORMAT", value_enum, default_value = "text")]
    log_format: LogFormat,
}

impl LogArgs {
    pub fn start(&self, default: &str) -> Result<(), CliError> {
        start_log(Some(self.log.as_deref().unwrap_or(default)), self.log_format)
    }
}

fn start_log(filter: Option<&str>, format: LogFormat) -> Result<(), CliError> {
    logging::init(filter.unwrap_or(DEFAULT_FILTER), format)?;
    for warning in variables::warnings() {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// The `[node]` section in flags and variables.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// The node's name, unique in the cluster
    #[arg(long, env = "KINFOLD_NAME")]
    name: Option<String>,
    /// Where to listen [default: 127.0.0.1:8101]; port 0 takes a free one
    #[arg(long, env = "KINFOLD_LISTEN", value_name = "IP:PORT")]
    listen: Option<String>,
    /// Where other nodes connect to [default: where it listens]
    #[arg(long, env = "KINFOLD_ADVERTISE", value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Where to keep the data [default: data/NAME]
    #[arg(long, env = "KINFOLD_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Whom to ask for the cluster; the first one founds it [default: itself]
    #[arg(long, env = "KINFOLD_SEEDS", value_name = "HOST:PORT,…", value_delimiter = ',')]
    seeds: Option<Vec<String>>,
    /// The share of the data relative to other nodes [default: 1]
    #[arg(long, env = "KINFOLD_WEIGHT")]
    weight: Option<f64>,
    /// The zone; replicas go to distinct ones [default: default]
    #[arg(long, env = "KINFOLD_ZONE")]
    zone: Option<String>,
    /// What an acknowledged write survives: commit, power loss; os, a crash of
    /// the process [default: commit]
    #[arg(long, env = "KINFOLD_DURABILITY", value_enum)]
    durability: Option<DurabilityArg>,
    /// What to log: a level, or more, like warn,kinfold=debug [default: info]
    #[arg(long, env = "KINFOLD_LOG", value_name = "FILTER")]
    log: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DurabilityArg {
    Commit,
    Os,
}

impl From<NodeArgs> for NodeSettings {
    fn from(args: NodeArgs) -> Self {
        NodeSettings {
            name: args.name,
            listen: args.listen,
            advertise: args.advertise,
            data_dir: args.data_dir,
            // An empty variable counts as not set.
            seeds: args
                .seeds
                .map(|seeds| seeds.into_iter().filter(|seed| !seed.is_empty()).collect()),
            weight: args.weight,
            zone: args.zone,
            durability: args.durability.map(|durability| match durability {
                DurabilityArg::Commit => Durability::Commit,
                DurabilityArg::Os => Durability::Os,
            }),
            log: args.log,
        }
    }
}

pub async fn run(common: &Common, args: ServeArgs) -> Result<(), CliError> {
    let mut config = args.told.load()?;
    config.node.as_new_cluster = args.as_new_cluster.map(Into::into);
    config.node.tells_founding = true;
    start_log(config.node.log.as_deref(), args.log_format)?;
    // These are mistakes in a file, which a restart cannot mend.
    crate::server::check(&config)
        .map_err(|source| CliError::BadConfig { file: config.file.clone(), source })?;
    raise_file_limit();
    let listener = bind(config.node.listen)?;
    let name = config.node.name.clone();
    announce(&common.output(), &config, listener.address())?;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let stopped = async move {
        // A dropped sender means the same as a message: stop.
        let _ = stopped.await;
    };
    let (changed, reloads) = watch::channel(config.clone());
    let reloading = tokio::spawn(reload_on_hangup(args.told, changed));
    let mut node = std::pin::pin!(host(config, listener, stopped, reloads));
    let mut signal = std::pin::pin!(told_to_stop(ends_with_its_terminal()));
    let failed = |source| CliError::Node { node: name.to_string(), source };
    tokio::select! {
        result = &mut node => return result.map_err(failed),
        signal = &mut signal => signal?,
    }
    reloading.abort();
    exit_on_second_signal();
    drop(stop);
    node.await.map_err(failed)
}

fn announce(output: &Output, config: &Config, bound: SocketAddr) -> Result<(), CliError> {
    if output.json {
        // This is for scripts that asked for a free port.
        let told = output.json(&json!({
            "name": &*config.node.name,
            "endpoint": format!("http://{bound}"),
        }));
        match told {
            Err(error) if error.is_closed_output() => {
                tracing::warn!(
                    "nobody reads the standard output of this node; it serves all the same"
                );
            }
            told => told?,
        }
    }
    for warning in &config.warnings {
        tracing::warn!(file = config.file, "{warning}");
    }
    let data_dir = std::path::absolute(&config.node.data_dir);
    let data_dir = data_dir.unwrap_or_else(|_| config.node.data_dir.clone());
    tracing::info!(
        node = %config.node.name,
        address = %bound,
        data_dir = %data_dir.display(),
        "listening"
    );
    Ok(())
}

/// Raises the limit of open files to the most that the process may have: each connection needs one,
/// and the usual limit is 1,024, which is meant for programs that use `select`.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::debug!(%error, "the limit on open files stays");
    }
}

/// Listens at a node's address.
pub fn bind(address: SocketAddr) -> Result<Listener, CliError> {
    Listener::bind(address).map_err(|source| CliError::Bind {
        address: address.to_string(),
        advice: match source.kind() {
            io::ErrorKind::AddrInUse => {
                "stop what runs there, or choose another port (serve: --listen, dev: --port-base)"
            }
            io::ErrorKind::PermissionDenied => {
                "ports under 1024 are for the system; choose another"
            }
            _ => {
                "choose an address of this machine with --listen, and tell others with --advertise"
            }
        },
        source,
    })
}

/// Runs a node on a listener until `shutdown` ends, then drains it. Changed settings come through
/// `reloads`.
pub async fn host(
    config: Config,
    listener: Listener,
    shutdown: impl Future<Output = ()> + Send + 'static,
    reloads: watch::Receiver<Config>,
) -> anyhow::Result<()> {
    crate::server::run(config, listener, shutdown, reloads).await
}

/// Whether a hangup means that this process's terminal has closed.
fn ends_with_its_terminal() -> bool {
    // A process that was started with `nohup` should go on then.
    std::fs::File::open("/dev/tty").is_ok() && !is_ignored(libc::SIGHUP)
}

/// Reads the node's settings again whenever a hangup comes that does not mean its end. Settings
/// that cannot be used change nothing, and the log says so.
async fn reload_on_hangup(told: NodeConfigArgs, changed: watch::Sender<Config>) {
    use tokio::signal::unix::{SignalKind, signal};
    if ends_with_its_terminal() {
        return;
    }
    let Ok(mut hangups) = signal(SignalKind::hangup()) else {
        return;
    };
    while hangups.recv().await.is_some() {
        supervisor::tell_reloading();
        match told.load() {
            Ok(newer) => {
                let filter = newer.node.log.clone();
                let filter = filter.as_deref().unwrap_or(DEFAULT_FILTER);
                if let Err(error) = logging::refilter(filter) {
                    tracing::error!(%error, "the log stays as it is");
                }
                let mut later = Vec::new();
                changed.send_modify(|config| later = config.take_over(newer));
                tell_of_reload(&later);
            }
            Err(error) => tracing::error!("what was read before still counts: {error}"),
        }
        supervisor::tell_reloaded();
    }
}

/// Logs which of the changed settings only count after a restart, or never.
fn tell_of_reload(changed: &[String]) {
    let (fixed, later): (Vec<&str>, Vec<&str>) =
        changed.iter().map(String::as_str).partition(|key| config::FIXED_AT_BIRTH.contains(key));
    match later.is_empty() {
        true => tracing::info!("the config was read again"),
        false => tracing::warn!(
            "the config was read again; these count after a restart: {}",
            later.join(", ")
        ),
    }
    if !fixed.is_empty() {
        tracing::warn!(
            "the cluster keeps what it was born with, and these changes count for nothing: {}",
            fixed.join(", ")
        );
    }
}

/// Ends when the process is told to stop: by Ctrl-C, SIGTERM, or SIGHUP.
pub async fn shutdown_signal() -> Result<(), CliError> {
    told_to_stop(!is_ignored(libc::SIGHUP)).await
}

/// Listens for signals from this call on, and not only from when the result is awaited.
fn told_to_stop(hears_hangups: bool) -> impl Future<Output = Result<(), CliError>> {
    use tokio::signal::unix::{SignalKind, signal};
    let listen = |kind| signal(kind).map_err(|source| CliError::Signals { source });
    let interrupt = listen(SignalKind::interrupt());
    let terminate = listen(SignalKind::terminate());
    let hangup = hears_hangups.then(|| listen(SignalKind::hangup()));
    async move {
        let (mut interrupt, mut terminate) = (interrupt?, terminate?);
        let mut hangup = hangup.transpose()?;
        let hung_up = async {
            match &mut hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hung_up => {}
        }
        tracing::info!("stopping: what is in flight is finished first");
        Ok(())
    }
}

/// Whether the process was started to ignore a signal.
#[allow(unsafe_code)]
fn is_ignored(signal: libc::c_int) -> bool {
    let mut present = std::mem::MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: nothing is set; the present action is written into memory that is large enough for
    // it, and if nothing is written, a structure of zeros is a valid one.
    unsafe {
        let found = libc::sigaction(signal, std::ptr::null(), present.as_mut_ptr()) == 0;
        found && present.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// Ends the process at a second signal, without waiting for requests in hand.
pub fn exit_on_second_signal() {
    // A terminal that closes may send several hangups, so they do not count here.
    let told = told_to_stop(false);
    tokio::spawn(async {
        if told.await.is_ok() {
            logging::say("kinfold: stopped at once, as asked twice");
            std::process::exit(130);
        }
    });
}
