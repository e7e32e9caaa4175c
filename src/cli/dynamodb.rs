//! `kinfold dynamodb`: one node for programs that speak the DynamoDB API, in unit tests and CI.
//!
//! Promises: it compiles no modules, so it starts at once; without `--data-dir` its files are in memory where the
//! system has a file system for that, and go when it ends, or when the next one starts if it was killed.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use rustix::process::{Pid, test_kill_process};
use serde_json::json;
use tokio::sync::watch;

use super::Common;
use super::error::CliError;
use super::serve::{self, LogArgs};
use crate::config::{Config, Durability, NodeSettings};

/// Where Linux has a file system in memory, and how many bytes have to be free there: in a container it has 64
/// MiB unless it is given more.
const MEMORY: &str = "/dev/shm";
const ROOM_BYTES: u64 = 1 << 30;
/// How the names of its folders begin. The id of the process follows.
const PREFIX: &str = "kinfold-dynamodb-";
/// Few partitions: a scan asks each of them, and a stream has a shard for each.
const SETTINGS: &str = "[cluster]\npartitions = 4\n";

const EXAMPLES: &str = "\
Any credentials and any region will do. With --json one line of JSON says where it listens.

Examples:
  kinfold dynamodb
  AWS_ENDPOINT_URL_DYNAMODB=http://127.0.0.1:8000 aws dynamodb list-tables
  kinfold dynamodb --data-dir ./tables
  kinfold dynamodb --port 0 --json       a free port, for tests";

/// Runs one node for programs that are written for Amazon DynamoDB
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct DynamoDbArgs {
    /// The port to listen at; 0 takes a free one
    #[arg(long, value_name = "PORT", default_value_t = 8000)]
    port: u16,
    /// The address to listen at; in a container 0.0.0.0
    #[arg(long, value_name = "ADDRESS", default_value_t = Ipv4Addr::LOCALHOST.into())]
    host: IpAddr,
    /// Keep the tables here [default: in memory, until it ends]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
}

/// A folder that goes with this process.
fn passing_folder() -> Result<tempfile::TempDir, CliError> {
    let free = rustix::fs::statvfs(MEMORY).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize));
    let parent = if free >= ROOM_BYTES { MEMORY.into() } else { std::env::temp_dir() };
    remove_orphans(&parent);
    let name = format!("{PREFIX}{}-{}-", processes(), std::process::id());
    let folder = tempfile::Builder::new().prefix(&name).tempdir_in(&parent);
    folder.map_err(|source| CliError::File { path: parent, source })
}

/// What tells this process's namespace of ids from those of other containers, which may share the folder.
fn processes() -> u64 {
    rustix::fs::stat("/proc/self/ns/pid").map_or(0, |found| found.st_ino)
}

/// Removes the folders of processes that were killed.
fn remove_orphans(parent: &Path) {
    let ours = format!("{PREFIX}{}-", processes());
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let id = name
            .to_str()
            .and_then(|name| name.strip_prefix(&ours)?.split('-').next()?.parse().ok());
        let is_gone = |id: Pid| test_kill_process(id) == Err(rustix::io::Errno::SRCH);
        if id.and_then(Pid::from_raw).is_some_and(is_gone) {
            // It may be another user's.
            let _left = std::fs::remove_dir_all(entry.path());
        }
    }
}

pub async fn run(common: &Common, args: DynamoDbArgs) -> Result<(), CliError> {
    args.log.start("warn")?;
    let listener = serve::bind(SocketAddr::new(args.host, args.port))?;
    let passing = args.data_dir.is_none().then(passing_folder).transpose()?;
    let mut near = listener.address();
    if near.ip().is_unspecified() {
        near.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let settings = NodeSettings {
        name: Some("dynamodb".to_owned()),
        listen: Some(listener.address().to_string()),
        advertise: Some(near.to_string()),
        data_dir: args.data_dir.clone().or(passing.as_ref().map(|it| it.path().to_owned())),
        // What goes with the process need not be on a disk before an answer.
        durability: passing.as_ref().map(|_| Durability::Os),
        ..NodeSettings::default()
    };
    let mut config = Config::parse(SETTINGS, "dynamodb", settings)?;
    config.node.has_built_ins = false;
    let (output, endpoint) = (common.output(), format!("http://{near}"));
    // Requests that come before the node is ready wait for it.
    match (output.json, &args.data_dir) {
        (true, _) => output.json(&json!({ "endpoint": endpoint }))?,
        (false, kept) => output.line(&format!(
            "kinfold: the DynamoDB API is at {endpoint}, with any credentials\n\
             tables are {}; Ctrl-C stops it\n\
             look at them in a browser: {endpoint}/console\n\n\
             export AWS_ENDPOINT_URL_DYNAMODB={endpoint} AWS_ENDPOINT_URL_DYNAMODB_STREAMS={endpoint}",
            kept.as_ref().map_or("gone at the end".into(), |it| format!("kept in {}", it.display()))
        ))?,
    }
    let stopped = async {
        if serve::shutdown_signal().await.is_ok() {
            serve::exit_on_second_signal();
        }
    };
    // The settings of this node never change.
    let (_, reloads) = watch::channel(config.clone());
    let ended = serve::host(config, listener, stopped, reloads).await;
    ended.map_err(|source| CliError::Node { node: "dynamodb".to_owned(), source })
}
