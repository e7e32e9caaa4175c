//! A cluster of three `kinfold serve` processes for benchmarks, and HTTP connections to it.
//!
//! The nodes listen on free local ports and have the tables `raw` (no reconciler) and
//! `counters` (`pn-counter`). The cluster is healthy when [`Servers::start`] returns, and is killed
//! when [`Servers`] is dropped. A node can be killed and restarted on its data.

// Each benchmark includes this module but uses only part of it.
#![allow(dead_code)]

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold_client::Client;
use serde_json::Value;
use tokio::net::TcpStream;

/// Node names, by node index.
pub const NODE_NAMES: [&str; 3] = ["a", "b", "c"];
/// Maximum time for the nodes to start and form a cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// `USER_HZ`, the unit of CPU times in `/proc`. It is 100 on every supported platform.
const TICKS_PER_SECOND: f64 = 100.0;

/// The table definitions in the config file that all nodes share.
pub const TABLE_CONFIG: &str = "\
[tables.raw]
[tables.counters]
reconciler = \"pn-counter\"
";

/// The server processes of a benchmark cluster, which are killed on drop.
pub struct Servers {
    pub children: Vec<Child>,
    pub addresses: Vec<String>,
    /// Directory that holds the config, the logs and one data directory per node.
    base_dir: PathBuf,
    /// The command line shared by all nodes, without per-node arguments.
    command: Vec<String>,
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in &mut self.children {
            // Ignore errors: the process may already have exited.
            let _ = child.kill().and_then(|()| child.wait().map(drop));
        }
    }
}

impl Servers {
    /// Starts three nodes on free ports, using `kinfold.toml` in `base_dir` (created from
    /// [`TABLE_CONFIG`] if missing). `wrapper` is an optional command prefix, such as `taskset -c
    /// 0`.
    pub async fn start(
        base_dir: &Path,
        server: &Path,
        durability: &str,
        wrapper: &[&str],
    ) -> anyhow::Result<Servers> {
        let listeners: Vec<TcpListener> = NODE_NAMES
            .iter()
            .map(|_| TcpListener::bind("127.0.0.1:0"))
            .collect::<Result<_, _>>()?;
        let addresses: Vec<String> = listeners
            .iter()
            .map(|listener| Ok(listener.local_addr()?.to_string()))
            .collect::<anyhow::Result<_>>()?;
        drop(listeners);
        let config = base_dir.join("kinfold.toml");
        if !config.exists() {
            std::fs::write(&config, TABLE_CONFIG)?;
        }
        let text = |path: &Path| path.to_str().map(str::to_owned).context("the path is not UTF-8");
        let mut command: Vec<String> = wrapper.iter().map(|&part| part.to_owned()).collect();
        command.push(text(server)?);
        let flags = ["serve", "--log", "warn", "--durability", durability];
        command.extend(flags.map(str::to_owned));
        command.extend(["--seeds".to_owned(), addresses.join(",")]);
        command.extend(["--config".to_owned(), text(&config)?]);
        let mut servers =
            Servers { children: Vec::new(), addresses, base_dir: base_dir.to_owned(), command };
        for (name, address) in NODE_NAMES.iter().zip(servers.addresses.clone()) {
            let child = servers.spawn(name, &address)?;
            servers.children.push(child);
        }
        let startup = tokio::time::timeout(STARTUP_TIMEOUT, servers.wait_ready());
        startup.await.context("the cluster did not form")?;
        Ok(servers)
    }

    /// Starts a node with the given name and address. Also used to add a fourth node.
    pub fn spawn(&self, name: &str, address: &str) -> anyhow::Result<Child> {
        let (program, flags) = self.command.split_first().context("a command")?;
        Command::new(program)
            .args(flags)
            .args(["--name", name, "--listen", address])
            .arg("--data-dir")
            .arg(self.base_dir.join(name))
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(self.base_dir.join(format!("{name}.log")))?)
            .spawn()
            .context("failed to start the server")
    }

    /// Returns a node's data directory.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.base_dir.join(name)
    }

    /// Kills a node and waits for it to exit.
    pub fn kill(&mut self, index: usize) -> anyhow::Result<()> {
        let child = &mut self.children[index];
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Restarts a killed node on its existing data.
    pub fn restart(&mut self, index: usize) -> anyhow::Result<()> {
        self.children[index] = self.spawn(NODE_NAMES[index], &self.addresses[index])?;
        Ok(())
    }

    /// Waits until all nodes are ready and see each other as up.
    pub async fn wait_ready(&self) {
        for address in &self.addresses {
            while !is_ready(address).await.unwrap_or(false) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Returns the current and the peak resident memory of each process, in bytes.
    pub fn memory_bytes(&self) -> anyhow::Result<(Vec<u64>, Vec<u64>)> {
        let mut current_rss = Vec::new();
        let mut peak_rss = Vec::new();
        for child in &self.children {
            let status = std::fs::read_to_string(format!("/proc/{}/status", child.id()))?;
            let read_field = |name: &str| {
                let line = status.lines().find_map(|line| line.strip_prefix(name));
                let kib = line.and_then(|line| line.split_whitespace().next());
                kib.context("unexpected format in /proc")?
                    .parse::<u64>()
                    .map(|kib| kib << 10)
                    .context("a number")
            };
            current_rss.push(read_field("VmRSS:")?);
            peak_rss.push(read_field("VmHWM:")?);
        }
        Ok((current_rss, peak_rss))
    }

    /// Returns the total user and system CPU time of all server processes, in seconds.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        let mut ticks = 0.0;
        for child in &self.children {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id()))?;
            // Skip past the parenthesized process name, which may contain any character.
            let (_, fields) = stat.rsplit_once(") ").context("unexpected format in /proc")?;
            let fields: Vec<&str> = fields.split(' ').collect();
            ticks += fields[11].parse::<f64>()? + fields[12].parse::<f64>()?;
        }
        Ok(ticks / TICKS_PER_SECOND)
    }
}

async fn is_ready(address: &str) -> anyhow::Result<bool> {
    let client = Client::new(address)?;
    if client.get("/readyz").await?.status != StatusCode::OK {
        return Ok(false);
    }
    for table in ["raw", "counters"] {
        if client.get(&format!("/v1/tables/{table}")).await?.status != StatusCode::OK {
            return Ok(false);
        }
    }
    let view: Value = client.get("/v1/cluster").await?.json()?;
    let is_up = |member: &&Value| member["up"] == true && member["status"] == "up";
    let members = view["members"].as_array().context("members")?;
    Ok(members.iter().filter(is_up).count() >= NODE_NAMES.len() && view["under_replicated"] == 0)
}

/// A keep-alive HTTP/1.1 connection to a node.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    host: String,
}

impl Connection {
    pub async fn open(address: &str) -> anyhow::Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Connection { sender, host: address.to_owned() })
    }

    /// Sends a request and reads the full response. Fails unless the status is 2xx.
    pub async fn request(&mut self, method: Method, path: &str, body: Bytes) -> anyhow::Result<()> {
        let mut request = Request::builder().method(method).uri(path).header(HOST, &self.host);
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        self.sender.ready().await?;
        let response = self.sender.send_request(request.body(Full::new(body))?).await?;
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        ensure!(status.is_success(), "{path}: {status} {}", String::from_utf8_lossy(&body),);
        Ok(())
    }
}
