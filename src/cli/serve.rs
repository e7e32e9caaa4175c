//! `kinfold serve`: runs one node until it receives a shutdown signal.
//!
//! Other commands start nodes only through [`bind`] and [`run_node`].

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use kinfold_base::logging::{self, LogFormat};
use kinfold_cluster::access::AuthMode;
use kinfold_net::Listener;
use serde_json::json;
use tokio::sync::watch;

use super::error::CliError;
use super::output::Output;
use super::{GlobalArgs, env_vars};
use crate::config::{
    self, AccessOverrides, Config, ConfigError, Durability, NodeSettings, Overrides, TlsOverrides,
};
use crate::server::supervisor;

/// The default log filter of a node.
const DEFAULT_LOG_FILTER: &str = "info";

const EXAMPLES: &str = "\
Flags override KINFOLD_… variables, which override the config file. SIGTERM or Ctrl-C stops
the node after in-flight requests finish; a second signal stops it immediately. SIGHUP reloads
the config file. If the node was started in a terminal, SIGHUP means that the terminal has
closed, and the node stops.

Examples:
  kinfold serve --config node.toml
  kinfold serve --name a --listen 127.0.0.1:8101 --seeds 127.0.0.1:8101,127.0.0.1:8102
  KINFOLD_CONFIG=b/kinfold.toml KINFOLD_LISTEN=0.0.0.0:8101 kinfold serve";

/// Run a node
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ServeArgs {
    /// Start a new cluster from a copied data directory, keeping items, tables and modules but not
    /// the old members. Copies started with the same name and seeds form one cluster
    #[arg(long, value_name = "NAME")]
    as_new_cluster: Option<String>,
    #[command(flatten)]
    config_args: NodeConfigArgs,
    /// Format of the log on standard error
    #[arg(long, env = "KINFOLD_LOG_FORMAT", value_enum, default_value = "text")]
    log_format: LogFormat,
}

/// A node's config file and the flags that override it.
#[derive(Args, Clone, Debug)]
pub struct NodeConfigArgs {
    /// Path of the config file
    #[arg(long, env = "KINFOLD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

impl NodeConfigArgs {
    /// Combines a config file path with overrides for its settings.
    pub fn new(file: PathBuf, node: NodeArgs) -> Self {
        NodeConfigArgs { config: Some(file), node }
    }

    /// Loads the config file and applies the overrides.
    pub fn load(&self) -> Result<Config, ConfigError> {
        Config::load(self.config.as_deref(), self.node.clone())
    }
}

/// Logging options.
#[derive(Args, Debug)]
pub struct LogArgs {
    /// Log level or filter, such as warn,kinfold=debug [default: info; dev: warn]
    #[arg(long, env = "KINFOLD_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// Format of the log on standard error
    #[arg(long, env = "KINFOLD_LOG_FORMAT", value_enum, default_value = "text")]
    log_format: LogFormat,
}

impl LogArgs {
    pub fn init_logging(&self, default: &str) -> Result<(), CliError> {
        init_logging(Some(self.log.as_deref().unwrap_or(default)), self.log_format)
    }
}

fn init_logging(filter: Option<&str>, format: LogFormat) -> Result<(), CliError> {
    logging::init(filter.unwrap_or(DEFAULT_LOG_FILTER), format)?;
    for warning in env_vars::warnings() {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Flags and environment variables that override the config file.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// Node name, unique in the cluster
    #[arg(long, env = "KINFOLD_NAME")]
    name: Option<String>,
    /// Address to listen on; port 0 picks a free port [default: 127.0.0.1:8101]
    #[arg(long, env = "KINFOLD_LISTEN", value_name = "IP:PORT")]
    listen: Option<String>,
    /// Address that other nodes connect to [default: the listen address]
    #[arg(long, env = "KINFOLD_ADVERTISE", value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Data directory [default: data/NAME, beside the config file if there is one]
    #[arg(long, env = "KINFOLD_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Seed nodes to contact; the first one bootstraps the cluster [default: this node]
    #[arg(long, env = "KINFOLD_SEEDS", value_name = "HOST:PORT,…", value_delimiter = ',')]
    seeds: Option<Vec<String>>,
    /// Bootstrap a cluster only after all seeds have responded [default: true]
    #[arg(long, env = "KINFOLD_REQUIRE_ALL_SEEDS", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    require_all_seeds: Option<bool>,
    /// Share of the data relative to other nodes [default: 1]
    #[arg(long, env = "KINFOLD_WEIGHT")]
    weight: Option<f64>,
    /// Failure zone; replicas are placed in distinct zones [default: default]
    #[arg(long, env = "KINFOLD_ZONE")]
    zone: Option<String>,
    /// Durability of acknowledged writes: commit survives power loss, os survives a process crash
    /// [default: commit]
    #[arg(long, env = "KINFOLD_DURABILITY", value_enum)]
    durability: Option<DurabilityArg>,
    /// Log level or filter, such as warn,kinfold=debug [default: info]
    #[arg(long, env = "KINFOLD_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// File with the secret that all nodes of the cluster share
    #[arg(long, env = "KINFOLD_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// What happens to a request without a valid access key [default: enforce with a secret, off on
    /// loopback without one]
    #[arg(long, env = "KINFOLD_ACCESS_MODE", value_name = "MODE", value_enum)]
    access_mode: Option<AccessModeArg>,
    /// PEM file with the node's certificate
    #[arg(long, env = "KINFOLD_TLS_CERTIFICATE", value_name = "FILE")]
    tls_certificate: Option<PathBuf>,
    /// PEM file with the certificate's private key
    #[arg(long, env = "KINFOLD_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// PEM file with the CA certificates that sign the nodes' certificates
    #[arg(long, env = "KINFOLD_TLS_AUTHORITIES", value_name = "FILE")]
    tls_authorities: Option<PathBuf>,
    /// Reject connections without TLS [default: true with enforce on a network address]
    #[arg(long, env = "KINFOLD_TLS_REQUIRED", value_name = "BOOL")]
    tls_required: Option<bool>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AccessModeArg {
    Off,
    Warn,
    Enforce,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DurabilityArg {
    Commit,
    Os,
}

impl From<NodeArgs> for Overrides {
    fn from(args: NodeArgs) -> Self {
        let node = NodeSettings {
            name: args.name,
            listen: args.listen,
            advertise: args.advertise,
            data_dir: args.data_dir,
            // An empty `KINFOLD_SEEDS` means no seeds.
            seeds: args
                .seeds
                .map(|seeds| seeds.into_iter().filter(|seed| !seed.is_empty()).collect()),
            require_all_seeds: args.require_all_seeds,
            weight: args.weight,
            zone: args.zone,
            durability: args.durability.map(|durability| match durability {
                DurabilityArg::Commit => Durability::Commit,
                DurabilityArg::Os => Durability::Os,
            }),
            log: args.log,
        };
        let access = AccessOverrides {
            secret_file: args.secret_file,
            mode: args.access_mode.map(|mode| match mode {
                AccessModeArg::Off => AuthMode::Off,
                AccessModeArg::Warn => AuthMode::Warn,
                AccessModeArg::Enforce => AuthMode::Enforce,
            }),
        };
        let tls = TlsOverrides {
            certificate: args.tls_certificate,
            key: args.tls_key,
            authorities: args.tls_authorities,
            required: args.tls_required,
        };
        Overrides { node, access, tls }
    }
}

pub async fn run(global_args: &GlobalArgs, args: ServeArgs) -> Result<(), CliError> {
    let mut config = args.config_args.load()?;
    config.node.as_new_cluster = args.as_new_cluster.map(Into::into);
    config.node.warn_on_bootstrap = true;
    init_logging(config.node.log.as_deref(), args.log_format)?;
    // Report unusable files as config errors, because restarting would not fix them.
    config.check_relative_paths()?;
    crate::server::check_config_files(&config)
        .map_err(|source| CliError::BadConfig { file: config.file.clone(), source })?;
    raise_file_limit();
    let listener = bind(config.node.listen)?;
    let name = config.node.name.clone();
    let mut signal = std::pin::pin!(listen_for_shutdown(exits_on_hangup()));
    announce(&global_args.output(), &config, listener.address())?;
    let (stop_tx, stop_rx) = tokio::sync::oneshot::channel::<()>();
    let stop_rx = async move {
        // Ignore the receive error: dropping the sender is the shutdown signal.
        let _ = stop_rx.await;
    };
    let (config_sender, reloads) = watch::channel(config.clone());
    let reload_task = tokio::spawn(reload_on_hangup(args.config_args, config_sender));
    let mut node = std::pin::pin!(run_node(config, listener, stop_rx, reloads));
    let node_error = |source| CliError::Node { node: name.to_string(), source };
    tokio::select! {
        result = &mut node => return result.map_err(node_error),
        signal = &mut signal => signal?,
    }
    reload_task.abort();
    exit_on_second_signal();
    drop(stop_tx);
    node.await.map_err(node_error)
}

fn announce(output: &Output, config: &Config, bound_address: SocketAddr) -> Result<(), CliError> {
    if output.json {
        let scheme = if config.tls.certificate.is_some() { "https" } else { "http" };
        // Scripts that listen on port 0 read the actual endpoint from this line.
        let print_result = output.json(&json!({
            "name": &*config.node.name,
            "endpoint": format!("{scheme}://{bound_address}"),
        }));
        match print_result {
            Err(error) if error.is_broken_pipe() => {
                tracing::warn!("standard output is closed; continuing to serve");
            }
            print_result => print_result?,
        }
    }
    for warning in &config.warnings {
        tracing::warn!(file = config.file, "{warning}");
    }
    let data_dir = std::path::absolute(&config.node.data_dir);
    let data_dir = data_dir.unwrap_or_else(|_| config.node.data_dir.clone());
    tracing::info!(
        node = %config.node.name,
        address = %bound_address,
        data_dir = %data_dir.display(),
        "listening"
    );
    Ok(())
}

/// Raises the soft open file limit to the hard limit. Each connection needs a descriptor, and the
/// default of 1,024 only exists for programs that use `select`.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::debug!(%error, "failed to raise the open file limit");
    }
}

/// Binds a node's listen address. Errors include a suggested remedy.
pub fn bind(address: SocketAddr) -> Result<Listener, CliError> {
    Listener::bind(address).map_err(|source| CliError::Bind {
        address: address.to_string(),
        advice: match source.kind() {
            io::ErrorKind::AddrInUse => {
                "stop the process that uses the port, or choose another port (serve: --listen, \
                 dev: --port-base)"
            }
            io::ErrorKind::PermissionDenied => "ports under 1024 are privileged; choose another",
            _ => {
                "choose an address of this machine with --listen, and set the public address \
                 with --advertise"
            }
        },
        source,
    })
}

/// Runs a node on `listener` until `shutdown` completes, then drains it. Reloaded configs arrive
/// through `reloads`.
pub async fn run_node(
    config: Config,
    listener: Listener,
    shutdown: impl Future<Output = ()> + Send + 'static,
    reloads: watch::Receiver<Config>,
) -> anyhow::Result<()> {
    crate::server::run(config, listener, shutdown, reloads).await
}

/// Returns whether SIGHUP means that the controlling terminal has closed, rather than a reload
/// request.
fn exits_on_hangup() -> bool {
    // Exit on SIGHUP only if there is a terminal and SIGHUP is not ignored: a process started with
    // `nohup` must survive the closing of its terminal.
    std::fs::File::open("/dev/tty").is_ok() && !is_signal_ignored(libc::SIGHUP)
}

/// Reloads the config on each SIGHUP, unless SIGHUP means exit. An invalid config is logged and
/// ignored.
async fn reload_on_hangup(config_args: NodeConfigArgs, config_sender: watch::Sender<Config>) {
    use tokio::signal::unix::{SignalKind, signal};
    if exits_on_hangup() {
        return;
    }
    let Ok(mut hangups) = signal(SignalKind::hangup()) else {
        return;
    };
    while hangups.recv().await.is_some() {
        supervisor::notify_reloading();
        match config_args.load() {
            Ok(reloaded_config) => {
                let filter = reloaded_config.node.log.clone();
                let filter = filter.as_deref().unwrap_or(DEFAULT_LOG_FILTER);
                if let Err(error) = logging::reload_filter(filter) {
                    tracing::error!(%error, "failed to update the log filter");
                }
                let mut needs_restart = Vec::new();
                config_sender
                    .send_modify(|config| needs_restart = config.apply_reload(reloaded_config));
                log_reload(&needs_restart);
            }
            Err(error) => {
                tracing::error!("config reload failed, keeping the previous config: {error}")
            }
        }
        supervisor::notify_reloaded();
    }
}

/// Logs a config reload, listing changed settings that need a restart or are fixed at bootstrap.
fn log_reload(changed_keys: &[String]) {
    let (bootstrap_only, needs_restart): (Vec<&str>, Vec<&str>) = changed_keys
        .iter()
        .map(String::as_str)
        .partition(|key| config::BOOTSTRAP_ONLY_KEYS.contains(key));
    if needs_restart.is_empty() {
        tracing::info!("config reloaded")
    } else {
        tracing::warn!(
            "config reloaded; these changes take effect after a restart: {}",
            needs_restart.join(", ")
        )
    }
    if !bootstrap_only.is_empty() {
        tracing::warn!(
            "these settings are fixed at bootstrap, so changing them has no effect: {}",
            bootstrap_only.join(", ")
        );
    }
}

/// Completes on SIGINT, SIGTERM or, unless it is ignored, SIGHUP. A command must call this once and
/// keep the future: a signal is lost if it arrives between two such futures.
pub fn shutdown_signal() -> impl Future<Output = Result<(), CliError>> {
    listen_for_shutdown(!is_signal_ignored(libc::SIGHUP))
}

/// Returns a future that completes on a shutdown signal. The handlers are installed immediately,
/// not on the first poll.
fn listen_for_shutdown(include_sighup: bool) -> impl Future<Output = Result<(), CliError>> {
    use tokio::signal::unix::{SignalKind, signal};
    let listen = |kind| signal(kind).map_err(|source| CliError::Signals { source });
    let interrupt = listen(SignalKind::interrupt());
    let terminate = listen(SignalKind::terminate());
    let hangup = include_sighup.then(|| listen(SignalKind::hangup()));
    async move {
        let (mut interrupt, mut terminate) = (interrupt?, terminate?);
        let mut hangup = hangup.transpose()?;
        let hangup_signal = async {
            match &mut hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup_signal => {}
        }
        tracing::info!("stopping: finishing in-flight requests first");
        Ok(())
    }
}

/// Returns whether the disposition of `signal` is `SIG_IGN`.
#[allow(unsafe_code)]
fn is_signal_ignored(signal: libc::c_int) -> bool {
    let mut action = std::mem::MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: with a null new action, `sigaction` only writes the current action into a correctly
    // sized buffer. If it writes nothing, the zeroed struct is still valid.
    unsafe {
        let succeeded = libc::sigaction(signal, std::ptr::null(), action.as_mut_ptr()) == 0;
        succeeded && action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// Makes a second shutdown signal exit the process immediately, without waiting for in-flight
/// requests.
pub fn exit_on_second_signal() {
    // Ignore SIGHUP here, because a closing terminal may send it several times.
    let second_signal = listen_for_shutdown(false);
    tokio::spawn(async {
        if second_signal.await.is_ok() {
            logging::print_to_stderr("kinfold: stopped immediately after a second signal");
            std::process::exit(130);
        }
    });
}
