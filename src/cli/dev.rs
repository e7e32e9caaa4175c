//! `kinfold dev`: runs one or two development clusters of up to three nodes in one process, and
//! prints example requests.

mod replication;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use hyper::StatusCode;
use kinfold_client::{Access, Client, DEFAULT_TIMEOUT};
use kinfold_cluster::catalog::QuorumSize;
use kinfold_net::Listener;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::GlobalArgs;
use super::access::{DevCredentials, DevSecurityFiles};
use super::config::deploy;
use super::error::CliError;
use super::output::{self, Output, array_field};
use super::serve::{self, LogArgs};
use crate::config::{Config, Durability, NodeSettings};

/// The names that one development cluster uses.
struct SiteLayout {
    name: &'static str,
    /// The names of the nodes, in port order.
    nodes: [&'static str; 3],
    /// The subdirectory for the files of `--secure`.
    access_dir: &'static str,
}

static SITES: [SiteLayout; 2] = [
    SiteLayout { name: "site-1", nodes: ["a", "b", "c"], access_dir: "access" },
    SiteLayout { name: "site-2", nodes: ["d", "e", "f"], access_dir: "access-2" },
];
/// The default port of the first node.
const DEFAULT_PORT_BASE: u16 = 8101;
/// Time allowed for the cluster to become ready: a few gossip rounds, plus compiling the built-in
/// modules on a slow machine.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between readiness checks during startup.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The example tables, in config file syntax. `baskets` is the shopping cart of the Dynamo paper.
/// Its module only merges on read, so users can observe the siblings and the merge.
const EXAMPLE_TABLES: &str = r#"
[tables.documents]
reconciler = "json"

[tables.carts]
reconciler = "or-cart"

[tables.profiles]
reconciler = "lww"

[tables.people]
reconciler = "lww-map"

[tables.counters]
reconciler = "pn-counter"

[tables.raw]

[tables.events]
reconciler = "lww"
sort_keys = true

[tables.baskets]
reconciler = "cart-union"
check_values = true
changes = "1d"

[tables.sessions]
reconciler = "lww"
expire_after = "30m"
"#;

/// The example strict (Raft) table. It is separate from `EXAMPLE_TABLES`, which all get an `n`
/// setting, because strict tables use the cluster's replica count.
const EXAMPLE_STRICT_TABLES: &str = r#"
[tables.accounts]
consistency = "strict"
"#;

const EXAMPLES: &str = "\
Tables: documents (json), carts (or-cart), profiles (lww), people (lww-map), counters
(pn-counter), raw (none), events (lww, sort keys), baskets (cart-union, change feed), sessions
(lww, 30-minute TTL), accounts (strict). --json prints the endpoints as one line when the nodes
are ready.

--config deploys a file's tables and modules instead, as `kinfold config apply` does, and ignores
its other sections. It lowers an n, r or w that exceeds the number of nodes.

Examples:
  kinfold dev
  kinfold dev --nodes 1                fastest startup, for tests
  kinfold dev --empty                  without the example tables
  kinfold dev --config tables.toml     with your own tables and modules
  kinfold dev --sites 2                two linked clusters, on ports 8101-8106
  kinfold dev --data-dir ./play
  kinfold dev --secure                 with authentication and TLS
  kinfold dev --port-base 0 --json     free ports, for scripts";

/// Run a development cluster in one process
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct DevArgs {
    /// Number of nodes per cluster, from 1 to 3
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = value_parser!(u16).range(1..=3))]
    nodes: u16,
    /// Number of clusters, 1 or 2; two clusters replicate their tables
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = value_parser!(u16).range(1..=2))]
    sites: u16,
    /// Port of the first node; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_PORT_BASE)]
    port_base: u16,
    /// Data directory [default: a temporary directory, deleted on exit]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Do not create the example tables
    #[arg(long)]
    empty: bool,
    /// Deploy this config file's tables and modules instead of the example tables
    #[arg(long, value_name = "FILE", conflicts_with = "empty")]
    config: Option<PathBuf>,
    /// Enable authentication and TLS, with a generated access key and certificates
    #[arg(long)]
    secure: bool,
    /// Allow cross-origin requests from this origin, such as http://127.0.0.1:8000
    #[arg(long, value_name = "URL", value_parser = parse_origin)]
    origin: Vec<String>,
    #[command(flatten)]
    log: LogArgs,
}

impl DevArgs {
    fn has_example_tables(&self) -> bool {
        !self.empty && self.config.is_none()
    }
}

/// Validates the value of `--origin`.
pub(super) fn parse_origin(text: &str) -> Result<String, String> {
    let parsed = text.parse::<kinfold_api::access::cors::WebOrigin>();
    parsed.map(|_| text.to_owned()).map_err(|error| error.to_string())
}

pub async fn run(global_args: &GlobalArgs, args: DevArgs) -> Result<(), CliError> {
    let output = global_args.output();
    args.log.init_logging("warn")?;
    let project = args.config.as_deref().map(|file| load_project(file, args.nodes)).transpose()?;
    // The temporary directory is deleted when this variable is dropped, after the nodes have
    // stopped.
    let temp_dir_guard;
    let data_dir = match &args.data_dir {
        Some(given_dir) => given_dir.as_path(),
        None => {
            temp_dir_guard = temporary_dir()?;
            temp_dir_guard.path()
        }
    };
    let mut unused_listeners = bind_all(args.port_base, args.nodes * args.sites)?.into_iter();
    let (mut sites, mut configured_nodes) = (Vec::new(), Vec::new());
    for layout in &SITES[..args.sites.into()] {
        check_node_count(data_dir, layout, args.nodes.into())?;
        let listeners: Vec<Listener> = unused_listeners.by_ref().take(args.nodes.into()).collect();
        let addresses: Vec<SocketAddr> = listeners.iter().map(Listener::address).collect();
        let access_dir = data_dir.join(layout.access_dir);
        let security_files =
            args.secure.then(|| DevSecurityFiles::create(&access_dir)).transpose()?;
        // The second site gets its tables through replication.
        let is_empty = !args.has_example_tables() || !sites.is_empty();
        for (name, listener) in layout.nodes.into_iter().zip(listeners) {
            let mut config = node_config(name, listener.address(), &addresses, data_dir, is_empty)?;
            if let Some(security_files) = &security_files {
                security_files.apply(&mut config);
            }
            config.access.origins.clone_from(&args.origin);
            if args.data_dir.is_none() {
                // Temporary data does not need an fsync before each acknowledgement.
                config.node.durability = Durability::Os;
                kinfold_reconcile::user_cache::link_into(&config.node.data_dir);
            }
            configured_nodes.push((name, config, listener));
        }
        let scheme = if args.secure { "https" } else { "http" };
        let endpoints = addresses.iter().map(|address| format!("{scheme}://{address}")).collect();
        sites.push(StartingSite { layout, endpoints, security_files });
    }

    let (stop_tx, stop_signal) = watch::channel(());
    let mut nodes = JoinSet::new();
    for (name, config, listener) in configured_nodes {
        let mut stop_signal = stop_signal.clone();
        nodes.spawn(async move {
            let stop_signal = async move {
                // Shutdown is signalled by closing the channel; no value is ever sent.
                while stop_signal.changed().await.is_ok() {}
            };
            // Development nodes never reload their config.
            let (_, reloads) = watch::channel(config.clone());
            let result = serve::run_node(config, listener, stop_signal, reloads).await;
            result.map_err(|source| CliError::Node { node: name.to_owned(), source })
        });
    }
    drop(stop_signal);

    let outcome = tokio::select! {
        Some(join_result) = nodes.join_next() => flatten_join_result(join_result),
        outcome = announce_and_wait(&output, sites, project, data_dir, &args) => outcome,
    };
    // Stop all nodes after a shutdown signal or the failure of any node.
    serve::exit_on_second_signal();
    drop(stop_tx);
    let mut results = Vec::new();
    while let Some(join_result) = nodes.join_next().await {
        results.push(flatten_join_result(join_result));
    }
    outcome?;
    results.into_iter().collect()
}

/// Loads the file of `--config`. Lowers the replica counts to the number of nodes, because requests
/// would otherwise wait for nodes that do not exist.
fn load_project(file: &Path, node_count: u16) -> Result<Config, CliError> {
    let (mut config, node_count) = (deploy::load(file)?, u32::from(node_count));
    for (name, table) in &mut config.tables {
        if table.is_strict() || table.n <= node_count {
            continue;
        }
        table.n = node_count;
        config.explicit_table_settings.entry(name.clone()).or_default().insert("n".to_owned());
        for quorum in [&mut table.r, &mut table.w] {
            if let QuorumSize::Count(count) = quorum {
                *count = node_count.min(*count);
            }
        }
    }
    Ok(config)
}

fn temporary_dir() -> Result<tempfile::TempDir, CliError> {
    let dir = tempfile::Builder::new().prefix("kinfold-dev-").tempdir();
    dir.map_err(|source| CliError::File { path: std::env::temp_dir(), source })
}

/// Fails if `data_dir` belongs to a cluster with more nodes, because the started nodes would wait
/// for the missing ones.
fn check_node_count(data_dir: &Path, layout: &SiteLayout, nodes: usize) -> Result<(), CliError> {
    let mut unused_names = layout.nodes[nodes..].iter();
    match unused_names.rposition(|name| data_dir.join(name).exists()) {
        None => Ok(()),
        Some(last_index) => Err(CliError::Usage(format!(
            "{} has the data of {count} nodes; start them with --nodes {count}, or choose \
             another directory",
            data_dir.display(),
            count = nodes + last_index + 1
        ))),
    }
}

/// Returns the result of a node's task, converting a panic into an error.
fn flatten_join_result(
    join_result: Result<Result<(), CliError>, tokio::task::JoinError>,
) -> Result<(), CliError> {
    join_result.unwrap_or_else(|panic| {
        Err(CliError::Node { node: "(unknown)".to_owned(), source: panic.into() })
    })
}

/// Binds `count` consecutive localhost ports from `port_base`, or free ports if it is 0.
fn bind_all(port_base: u16, count: u16) -> Result<Vec<Listener>, CliError> {
    if port_base.checked_add(count - 1).is_none() {
        let text = format!("--port-base {port_base} is too high for {count} ports");
        return Err(CliError::Usage(text));
    }
    (0..count)
        .map(|index| {
            let port = if port_base == 0 { 0 } else { port_base + index };
            serve::bind((Ipv4Addr::LOCALHOST, port).into())
        })
        .collect()
}

fn node_config(
    name: &str,
    address: SocketAddr,
    seeds: &[SocketAddr],
    data_dir: &Path,
    is_empty: bool,
) -> Result<Config, CliError> {
    let settings = NodeSettings {
        name: Some(name.to_owned()),
        listen: Some(address.to_string()),
        data_dir: Some(data_dir.join(name)),
        seeds: Some(seeds.iter().map(ToString::to_string).collect()),
        ..NodeSettings::default()
    };
    // Set N to the node count. With more replicas than nodes, writes would wait for nodes that do
    // not exist.
    let replicas_setting = format!("]\nn = {}\n", seeds.len());
    let tables = EXAMPLE_TABLES.replace("]\n", &replicas_setting) + EXAMPLE_STRICT_TABLES;
    let mut config = Config::parse(if is_empty { "" } else { &tables }, "dev", settings)?;
    config.node.has_example_tables = true;
    Ok(config)
}

/// A cluster whose nodes may not be ready yet.
struct StartingSite {
    layout: &'static SiteLayout,
    endpoints: Vec<String>,
    security_files: Option<DevSecurityFiles>,
}

impl StartingSite {
    async fn wait_until_ready(self) -> Result<ReadySite, CliError> {
        let StartingSite { layout, endpoints, security_files } = self;
        let credentials = match security_files {
            Some(files) => {
                let failure = "failed to create an access key on any node";
                Some(with_ready_timeout(failure, files.create_credentials(&endpoints)).await?)
            }
            None => None,
        };
        let site = ReadySite { layout, endpoints, credentials };
        wait_until_all_ready(&site.endpoints, &site.access()).await?;
        Ok(site)
    }
}

/// A cluster that serves requests.
struct ReadySite {
    layout: &'static SiteLayout,
    endpoints: Vec<String>,
    credentials: Option<DevCredentials>,
}

impl ReadySite {
    fn access(&self) -> Access {
        self.credentials.as_ref().map(|credentials| credentials.access.clone()).unwrap_or_default()
    }

    fn client(&self) -> Result<Client, CliError> {
        Ok(Client::with_access(&self.endpoints[0], READY_TIMEOUT, &self.access())?)
    }

    /// Returns the start of a curl command. The access key is in a config file, because other users
    /// can see command-line arguments.
    fn curl(&self) -> String {
        match &self.credentials {
            Some(credentials) => format!("curl -K {}", credentials.curl_config.display()),
            None => "curl".to_owned(),
        }
    }

    /// Returns the options that connect a `kinfold` command to this site.
    fn cli_options(&self) -> String {
        let mut options = format!("--endpoint {}", self.endpoints[0]);
        if let Some(DevCredentials { key_and_ca_paths: [key, ca], .. }) = &self.credentials {
            options += &format!(" --key-file {} --ca {}", key.display(), ca.display());
        }
        options
    }

    fn to_json(&self) -> Value {
        let nodes = self.layout.nodes.iter().zip(&self.endpoints);
        let nodes = nodes.map(|(name, endpoint)| json!({ "name": name, "endpoint": endpoint }));
        let mut summary = json!({ "nodes": nodes.collect::<Value>() });
        if let Some(DevCredentials { curl_config, key_and_ca_paths, .. }) = &self.credentials {
            summary["curl_config"] = json!(curl_config.to_string_lossy());
            summary["key_file"] = json!(key_and_ca_paths[0].to_string_lossy());
            summary["ca"] = json!(key_and_ca_paths[1].to_string_lossy());
        }
        summary
    }
}

/// Runs a startup step, and reports `failure` if it takes longer than [`READY_TIMEOUT`].
async fn with_ready_timeout<T>(
    failure: &str,
    step: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::time::timeout(READY_TIMEOUT, step).await.unwrap_or_else(|_| {
        Err(CliError::NotReady { seconds: READY_TIMEOUT.as_secs(), detail: failure.to_owned() })
    })
}

/// Waits until the sites are ready, deploys the `project`, and links the sites. Then prints the
/// endpoints and examples, and waits for a shutdown signal.
async fn announce_and_wait(
    output: &Output,
    starting_sites: Vec<StartingSite>,
    project: Option<Config>,
    data_dir: &Path,
    args: &DevArgs,
) -> Result<(), CliError> {
    let startup = async {
        let mut sites = Vec::new();
        for site in starting_sites {
            sites.push(site.wait_until_ready().await?);
        }
        if let Some(project) = project {
            let result = deploy::apply_unconfirmed(output, &sites[0].client()?, project).await;
            if result.is_err() && args.data_dir.is_some() {
                output::warn(
                    "if a change needs confirmation, start with --empty in place of --config, and \
                     run `kinfold config apply`",
                );
            }
            result?;
        }
        if let ([first, second], false) = (&sites[..], args.empty) {
            let linking = replication::link(first, second, data_dir);
            with_ready_timeout("the sites have not copied their tables", linking).await?;
        }
        Ok::<_, CliError>(sites)
    };
    let mut shutdown = std::pin::pin!(serve::shutdown_signal());
    let sites = tokio::select! {
        ready = startup => ready?,
        signal = &mut shutdown => return signal,
    };
    if output.json {
        let mut summary = sites[0].to_json();
        summary["data_dir"] = json!(data_dir.to_string_lossy());
        if sites.len() > 1 {
            summary["sites"] = sites.iter().map(ReadySite::to_json).collect();
        }
        output.json(&summary)?;
    } else {
        output.line(&announcement(&sites, data_dir, args))?;
    }
    shutdown.await
}

/// Returns the text that is printed at startup.
fn announcement(sites: &[ReadySite], data_dir: &Path, args: &DevArgs) -> String {
    let nodes = match args.nodes {
        1 => "one node is ready",
        2 => "two nodes are ready",
        _ => "three nodes are ready",
    };
    let mut text = String::new();
    for ReadySite { layout, endpoints, .. } in sites {
        let location = if sites.len() > 1 { format!(" at {}", layout.name) } else { String::new() };
        text += &format!("kinfold: {nodes}{location}: {}\n", endpoints.join(" "));
    }
    let (first, curl) = (&sites[0], sites[0].curl());
    let retention = if args.data_dir.is_some() { "kept" } else { "removed on exit" };
    text += &format!("data in {} ({retention}); Ctrl-C stops them\n", data_dir.display());
    text += &format!("web console: {}/console\n", first.endpoints[0]);
    text += &match sites {
        _ if !args.has_example_tables() => {
            format!("\n# List the tables.\n{curl} {}/v1/tables\n", first.endpoints[0])
        }
        [_, second] => replication::example_commands(first, second),
        _ => example_commands(&first.endpoints).replace("curl ", &format!("{curl} ")),
    };
    if args.secure && sites.len() == 1 {
        let command = if args.has_example_tables() { "get profiles alice" } else { "table list" };
        text += &format!("\n# The same with the CLI.\nkinfold {command} {}\n", first.cli_options());
    }
    text
}

/// Waits until every node is ready, has its tables, sees all other nodes, and reports no
/// under-replicated partitions.
async fn wait_until_all_ready(endpoints: &[String], access: &Access) -> Result<(), CliError> {
    let mut last_reason = String::new();
    let poll_all_nodes = async {
        for endpoint in endpoints {
            let client = Client::with_access(endpoint, DEFAULT_TIMEOUT, access)?;
            while let Err(reason) = check_ready(&client, endpoints.len()).await {
                last_reason = format!("{endpoint}: {reason}");
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
        }
        Ok(())
    };
    let result = tokio::time::timeout(READY_TIMEOUT, poll_all_nodes).await;
    result.unwrap_or_else(|_| {
        Err(CliError::NotReady { seconds: READY_TIMEOUT.as_secs(), detail: last_reason })
    })
}

/// Checks that a node is ready and sees a fully replicated cluster of `count` nodes. Returns an
/// error that describes the first unmet condition.
async fn check_ready(client: &Client, count: usize) -> Result<(), String> {
    let readiness = client.get("/readyz").await.map_err(|error| error.to_string())?;
    if readiness.status != StatusCode::OK {
        return Err(readiness.problem().detail);
    }
    // A node can be ready before it has created all tables of its config. Until then, it responds to
    // an unknown table with 503 instead of 404.
    let lookup = client.get("/v1/tables/unknown").await.map_err(|error| error.to_string())?;
    if lookup.status == StatusCode::SERVICE_UNAVAILABLE {
        return Err(lookup.problem().detail);
    }
    let cluster = client.get("/v1/cluster").await.map_err(|error| error.to_string())?;
    let view: Value = cluster.json().map_err(|error| error.to_string())?;
    let up_count = array_field(&view, "members")
        .iter()
        .filter(|member| member["status"] == "up" && member["up"] == true)
        .count();
    if up_count < count {
        return Err(format!("only {up_count} of {count} nodes are up"));
    }
    match view["under_replicated"].as_u64() {
        Some(0) => Ok(()),
        _ => Err("some partitions are still under-replicated".to_owned()),
    }
}

/// Returns the example commands printed at startup. Each is self-contained and can be repeated.
fn example_commands(endpoints: &[String]) -> String {
    // With fewer than three nodes, the examples reuse endpoints.
    let [a, b, c] = [0, 1, 2].map(|index| &endpoints[index % endpoints.len()]);
    format!(
        r#"
# Write through one node. The Kinfold-Context response header is the causal context.
curl -i -X PUT {a}/v1/tables/profiles/items/alice -H content-type:application/json -d '{{"name":"Alice"}}'

# Read it through another node.
curl -i {b}/v1/tables/profiles/items/alice

# Add two apples to a cart. A CRDT operation needs no prior read; each call adds two more.
curl -i {c}/v1/tables/carts/items/alice/operations -H content-type:application/json -d '{{"add":"apple","quantity":2}}'

# Write two events in one batch, then query all events of that customer.
curl {b}/v1/batch -H content-type:application/json -d '{{"requests":[{{"put":{{"table":"events","partition_key":"alice","sort_key":"0001","value":{{"bought":"apple"}}}}}},{{"put":{{"table":"events","partition_key":"alice","sort_key":"0002","value":{{"paid":2}}}}}}]}}'; curl {c}/v1/tables/events/items/alice

# Two concurrent writes to a table without a reconciler: the read returns 300 with both siblings.
curl -X PUT {a}/v1/tables/raw/items/note -d left; curl -X PUT {b}/v1/tables/raw/items/note -d right; curl -i {c}/v1/tables/raw/items/note

# The same conflict with a reconciler: the baskets are merged (Kinfold-Siblings counts the inputs).
curl -X PUT {a}/v1/tables/baskets/items/bob -H content-type:application/json -d '{{"apple":1}}'; curl -X PUT {b}/v1/tables/baskets/items/bob -H content-type:application/json -d '{{"pear":2}}'; curl -i {c}/v1/tables/baskets/items/bob

# Two conditional writes to a strict table: the first succeeds, and the second gets 412.
curl -i -X PUT {a}/v1/tables/accounts/items/ada -H 'If-None-Match: *' -d 'user 1'; curl -i -X PUT {b}/v1/tables/accounts/items/ada -H 'If-None-Match: *' -d 'user 2'

# A session with a three-second TTL: the first read finds it, and the second gets 404.
curl -X PUT '{a}/v1/tables/sessions/items/8f3a?expires=3s' -d alice; curl -i {b}/v1/tables/sessions/items/8f3a; sleep 4; curl -i {c}/v1/tables/sessions/items/8f3a
"#
    )
}
