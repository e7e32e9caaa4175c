//! `kinfold dynamodb`: runs a single node as a local DynamoDB endpoint for unit tests and CI.
//!
//! Guarantees: startup is fast because no modules are compiled. Without `--data-dir`, data is
//! stored on tmpfs where available. It is deleted on exit, or by the next run if the process was
//! killed. An index query reflects every acknowledged write.

pub(super) mod local_flags;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kinfold_api::access::cors::ANY_ORIGIN;
use kinfold_client::{Client, DEFAULT_TIMEOUT};
use rustix::process::{Pid, test_kill_process};
use serde_json::json;
use tokio::sync::{oneshot, watch};

use super::GlobalArgs;
use super::error::CliError;
use super::import_export::seed;
use super::output::Output;
use super::serve::{self, LogArgs};
use crate::config::{Config, Durability, NodeSettings};

/// Linux's tmpfs mount. It is only used if it has `MIN_TMPFS_FREE_BYTES` free, because containers
/// default to 64 MiB.
const TMPFS_DIR: &str = "/dev/shm";
const MIN_TMPFS_FREE_BYTES: u64 = 1 << 30;
/// Name prefix of temporary data directories. The PID namespace and PID follow it.
const TEMP_DIR_PREFIX: &str = "kinfold-dynamodb-";
/// Partition count of a new data directory. A stream has one shard per partition, and DynamoDB
/// Local has a single shard.
const PARTITIONS: u32 = 1;
/// Interval between readiness checks during startup, which takes some tens of milliseconds.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The names under which Docker and Podman containers reach their host.
const CONTAINER_HOST_NAMES: [&str; 3] =
    ["host.docker.internal", "gateway.docker.internal", "host.containers.internal"];

const EXAMPLES: &str = "\
Accepts any credentials and any region. --json prints the endpoint as one line.
Also accepts DynamoDB Local's options, such as -port, -dbPath, -inMemory, -sharedDb and -cors.

Examples:
  kinfold dynamodb
  AWS_ENDPOINT_URL_DYNAMODB=http://127.0.0.1:8000 aws dynamodb list-tables
  kinfold dynamodb --data-dir ./tables
  kinfold dynamodb --import ./seed
  kinfold dynamodb --port 0 --json       a free port, for tests";

/// Run a single node for applications that use the Amazon DynamoDB API
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct DynamoDbArgs {
    /// Port to listen on; 0 picks a free port
    #[arg(long, value_name = "PORT", default_value_t = 8000)]
    port: u16,
    /// Address to listen on; use 0.0.0.0 in a container [default: 127.0.0.1]
    #[arg(long, value_name = "ADDRESS")]
    host: Option<IpAddr>,
    /// Data directory [default: in memory, deleted on exit]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Create missing tables at startup, from exports or from CreateTable JSON and seed files
    #[arg(long, value_name = "DIR")]
    import: Option<PathBuf>,
    /// Import the seed files even if that drops or changes data, such as duplicate or expired items
    #[arg(long, requires = "import")]
    allow_loss: bool,
    /// Allow cross-origin requests from these origins, separated by commas; * allows all
    #[arg(long, value_name = "URL", value_delimiter = ',', value_parser = parse_origin)]
    origin: Vec<String>,
    /// DynamoDB Local's -inMemory, which is the default
    #[arg(long, hide = true)]
    in_memory: bool,
    /// The -jar option of a DynamoDB Local command line; the file is not read
    #[arg(long, hide = true, value_name = "FILE")]
    jar: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
}

impl DynamoDbArgs {
    /// Returns the address to listen on. A DynamoDB Local command line cannot name a host, so it
    /// gets the host of `KINFOLD_LISTEN`, which the container image sets to all interfaces.
    fn listen_address(&self) -> SocketAddr {
        let image_address = self
            .jar
            .as_ref()
            .and_then(|_| std::env::var("KINFOLD_LISTEN").ok()?.parse::<SocketAddr>().ok());
        let host = self.host.or(image_address.map(|address| address.ip()));
        SocketAddr::new(host.unwrap_or(Ipv4Addr::LOCALHOST.into()), self.port)
    }
}

/// Validates an origin. DynamoDB Local's `-cors` takes domains, so the scheme defaults to HTTP.
fn parse_origin(text: &str) -> Result<String, String> {
    match text.trim() {
        ANY_ORIGIN => Ok(ANY_ORIGIN.to_owned()),
        url if url.contains("://") => super::dev::parse_origin(url),
        domain => super::dev::parse_origin(&format!("http://{domain}")),
    }
}

/// Creates a temporary data directory, preferably on tmpfs.
fn create_temp_dir() -> Result<tempfile::TempDir, CliError> {
    let free_bytes = rustix::fs::statvfs(TMPFS_DIR)
        .map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    let parent =
        if free_bytes >= MIN_TMPFS_FREE_BYTES { TMPFS_DIR.into() } else { std::env::temp_dir() };
    remove_orphans(&parent);
    let name = format!("{TEMP_DIR_PREFIX}{}-{}-", pid_namespace_id(), std::process::id());
    let dir = tempfile::Builder::new().prefix(&name).tempdir_in(&parent);
    dir.map_err(|source| CliError::File { path: parent, source })
}

/// Returns the inode of this process's PID namespace. It distinguishes containers that share the
/// temporary directory.
fn pid_namespace_id() -> u64 {
    rustix::fs::stat("/proc/self/ns/pid").map_or(0, |stat| stat.st_ino)
}

/// Removes the temporary directories that killed processes left behind.
fn remove_orphans(parent: &Path) {
    let own_prefix = format!("{TEMP_DIR_PREFIX}{}-", pid_namespace_id());
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pid = name
            .to_str()
            .and_then(|name| name.strip_prefix(&own_prefix)?.split('-').next()?.parse().ok());
        let has_exited = |pid: Pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH);
        if pid.and_then(Pid::from_raw).is_some_and(has_exited) {
            // Ignore errors, because the directory may belong to another user.
            let _removed = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// Returns the config and the endpoint of a node that listens on `address`.
fn node_config(
    args: &DynamoDbArgs,
    temp_dir: Option<&Path>,
    address: SocketAddr,
) -> Result<(Config, String), CliError> {
    let mut local_addr = address;
    if local_addr.ip().is_unspecified() {
        local_addr.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let settings = NodeSettings {
        name: Some("dynamodb".to_owned()),
        listen: Some(address.to_string()),
        advertise: Some(local_addr.to_string()),
        data_dir: args.data_dir.clone().or(temp_dir.map(Path::to_owned)),
        // Temporary data does not need an fsync before each acknowledgement.
        durability: temp_dir.map(|_| Durability::Os),
        ..NodeSettings::default()
    };
    // Like DynamoDB Local, this node accepts any credentials on any address.
    let mut config = Config::parse("access.mode = 'off'", "dynamodb", settings)?;
    config.cluster.partitions = PARTITIONS;
    config.node.has_built_ins = false;
    config.node.is_emulator = true;
    config.access.origins.clone_from(&args.origin);
    config.access.hosts = CONTAINER_HOST_NAMES.map(str::to_owned).to_vec();
    Ok((config, format!("http://{local_addr}")))
}

fn node_error(source: anyhow::Error) -> CliError {
    CliError::Node { node: "dynamodb".to_owned(), source }
}

/// Imports `seed_dir` through a temporary loopback port, so that clients which wait for the real
/// port never see partial data. Returns false if a signal interrupted the import.
async fn import_seed(
    args: &DynamoDbArgs,
    temp_dir: Option<&Path>,
    seed_dir: &Path,
    shutdown: impl Future<Output = Result<(), CliError>>,
) -> Result<bool, CliError> {
    let tables = seed::discover(seed_dir)?;
    let listener = serve::bind((Ipv4Addr::LOCALHOST, 0).into())?;
    let (config, endpoint) = node_config(args, temp_dir, listener.address())?;
    let (stop_sender, stop_receiver) = oneshot::channel::<()>();
    let stop_signal = async { stop_receiver.await.unwrap_or_default() };
    let (_, reloads) = watch::channel(config.clone());
    let node = serve::run_node(config.clone(), listener, stop_signal, reloads);
    let load = async {
        let client = wait_until_ready(&endpoint).await?;
        seed::load(&client, tables, &config.node.data_dir, args.allow_loss).await
    };
    let import = async {
        let result = load.await;
        drop(stop_sender);
        Ok(result)
    };
    tokio::select! {
        result = async { tokio::try_join!(node, import) } => result.map_err(node_error)?.1.map(|()| true),
        signal = shutdown => signal.map(|()| false),
    }
}

pub async fn run(global_args: &GlobalArgs, args: DynamoDbArgs) -> Result<(), CliError> {
    args.log.init_logging("warn")?;
    if args.in_memory && args.data_dir.is_some() {
        let text = "-inMemory cannot be used with -dbPath or --data-dir; remove one of them";
        return Err(CliError::Usage(text.to_owned()));
    }
    let temp_dir = args.data_dir.is_none().then(create_temp_dir).transpose()?;
    let temp_dir = temp_dir.as_ref().map(tempfile::TempDir::path);
    let mut shutdown = Box::pin(serve::shutdown_signal());
    if let Some(seed_dir) = &args.import
        && !import_seed(&args, temp_dir, seed_dir, &mut shutdown).await?
    {
        return Ok(());
    }
    let listener = serve::bind(args.listen_address())?;
    let (config, endpoint) = node_config(&args, temp_dir, listener.address())?;
    let output = global_args.output();
    let stop_signal = async {
        if shutdown.await.is_ok() {
            serve::exit_on_second_signal();
        }
    };
    // This node never reloads its config.
    let (_, reloads) = watch::channel(config.clone());
    let result = tokio::select! {
        result = serve::run_node(config, listener, stop_signal, reloads) => result,
        Err(error) = announce_when_ready(&output, &endpoint, args.data_dir.as_deref()) => return Err(error),
    };
    result.map_err(node_error)
}

/// Prints the endpoint once the node is ready, so that a script can use it without retries.
async fn announce_when_ready(
    output: &Output,
    endpoint: &str,
    data_dir: Option<&Path>,
) -> Result<(), CliError> {
    wait_until_ready(endpoint).await?;
    match (output.json, data_dir) {
        (true, _) => output.json(&json!({ "endpoint": endpoint }))?,
        (false, data_dir) => output.line(&format!(
            "kinfold: the DynamoDB API is at {endpoint}, with any credentials\n\
             tables are {}; Ctrl-C stops it\n\
             web console: {endpoint}/console\n\n\
             export AWS_ENDPOINT_URL_DYNAMODB={endpoint} \
             AWS_ENDPOINT_URL_DYNAMODB_STREAMS={endpoint}",
            data_dir.map_or("removed on exit".into(), |dir| format!("kept in {}", dir.display()))
        ))?,
    }
    Ok(())
}

/// Waits until the node is ready, and returns a client for it.
async fn wait_until_ready(endpoint: &str) -> Result<Client, CliError> {
    let client = Client::with_timeout(endpoint, DEFAULT_TIMEOUT)?;
    while !client.get("/readyz").await.is_ok_and(|reply| reply.status.is_success()) {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
    Ok(client)
}
