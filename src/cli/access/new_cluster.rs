//! `kinfold init`: writes the config files, the secret and the certificates of a new cluster.
//!
//! Guarantees: each node's folder has only relative paths, so it works wherever it is copied. The CA's
//! private key is in none of them. No file is overwritten, and invalid arguments write nothing.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::slice;

use clap::Args;
use kinfold_base::secret::Secrets;
use kinfold_cluster::access::Grant;
use serde_json::json;

use super::certificates::{CA_CERTIFICATE_FILE, CA_KEY_FILE, CertificateAuthority, file_stem};
use super::{files, new_secret};
use crate::cli::error::CliError;
use crate::cli::output::Output;
use crate::config::{self, MAX_SEEDS};

const CONFIG_FILE: &str = "kinfold.toml";
const SECRET_FILE: &str = "kinfold.secret";
const CLIENT_FILE: &str = "client.env";
/// Lists the cluster's seeds for nodes that are added later, one `NAME=HOST:PORT` per line.
const SEEDS_FILE: &str = "seeds.txt";
/// The files beside the nodes' folders.
const CLUSTER_FILES: [&str; 5] =
    [SECRET_FILE, CA_CERTIFICATE_FILE, CA_KEY_FILE, SEEDS_FILE, CLIENT_FILE];

const EXAMPLES: &str = "\
Writes one folder per node, with its config file, the cluster secret and its certificate.
The nodes require access keys and TLS. Keep DIR private, and keep it: it has the key that
signs further certificates.

Examples:
  kinfold init shop a=10.0.0.1:8101 b=10.0.0.2:8101 c=10.0.0.3:8101
  kinfold init shop --add d=10.0.0.4:8101";

/// Write the config files, secret and certificates of a new cluster
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct NewClusterArgs {
    /// Output directory
    #[arg(value_parser = parse_dir)]
    dir: PathBuf,
    /// Each node's name, and the address at which clients and the other nodes reach it
    #[arg(required = true, value_name = "NAME=HOST:PORT", value_parser = NewNode::parse)]
    nodes: Vec<NewNode>,
    /// Add the nodes to the cluster that DIR already describes
    #[arg(long)]
    add: bool,
}

/// A node whose folder is to be written.
#[derive(Clone, PartialEq, Eq, Debug)]
struct NewNode {
    name: String,
    /// A host name or an IP address, without brackets.
    host: String,
    port: u16,
}

impl NewNode {
    /// Parses and validates `NAME=HOST:PORT`.
    fn parse(text: &str) -> Result<Self, String> {
        let (name, address) =
            text.split_once('=').ok_or("write a node as NAME=HOST:PORT, like a=10.0.0.1:8101")?;
        config::check_node_name(name)?;
        if CLUSTER_FILES.contains(&name) {
            return Err(format!("{name} is the name of a file in DIR; choose another name"));
        }
        config::check_reachable(address)?;
        let (host, port) = address.rsplit_once(':').expect("a reachable address has a port");
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        kinfold_net::DialTarget::tls(address, &host, None)
            .map_err(|_| format!("{host:?} is neither an IP address nor a DNS name"))?;
        let port = port.parse().expect("a reachable address has a valid port");
        Ok(NewNode { name: name.to_owned(), host, port })
    }

    fn address(&self) -> String {
        match self.host.parse() {
            Ok(ip) => SocketAddr::new(ip, self.port).to_string(),
            Err(_) => format!("{}:{}", self.host, self.port),
        }
    }

    /// Returns the node's own IP address or, if only its DNS name is known, all IPv4 interfaces.
    fn listen_address(&self) -> SocketAddr {
        let ip: IpAddr = match self.host.parse() {
            Ok(ip) => ip,
            Err(_) if self.host == "localhost" => Ipv4Addr::LOCALHOST.into(),
            Err(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, self.port)
    }

    fn config_text(&self, seeds: &[String]) -> String {
        let (name, stem) = (&self.name, file_stem(&self.host));
        let (listen, address) = (self.listen_address(), self.address());
        format!(
            r#"# The config of node {name}. Paths are relative to this file.
[node]
name = "{name}"
listen = "{listen}"
advertise = "{address}"
seeds = {seeds:?}
# With the Debian package, use "/var/lib/kinfold".
data_dir = "data"

[access]
secret_file = "{SECRET_FILE}"
mode = "enforce"

[tls]
certificate = "{stem}.pem"
key = "{stem}.key"
authorities = "{CA_CERTIFICATE_FILE}"
required = true
"#
        )
    }

    /// Creates the node's folder in `dir`, which has the cluster's files.
    fn write_folder(&self, dir: &Path, seeds: &[String]) -> Result<(), CliError> {
        let folder = dir.join(&self.name);
        create_private_dir(&folder)?;
        files::create(&folder.join(CONFIG_FILE), &self.config_text(seeds))?;
        for file in [SECRET_FILE, CA_CERTIFICATE_FILE] {
            let source = dir.join(file);
            fs::copy(&source, folder.join(file)).map_err(file_error(&source))?;
        }
        let authority = CertificateAuthority::open(dir)?;
        authority
            .issue(&folder, &file_stem(&self.host), slice::from_ref(&self.host), false)
            .map(drop)
    }
}

/// Rejects a node in the place of DIR, which means that DIR was left out.
fn parse_dir(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() || NewNode::parse(text).is_ok() {
        return Err("name the output directory before the nodes".to_owned());
    }
    Ok(text.into())
}

/// Fails unless the nodes are distinct, and can reach each other.
fn check_nodes(nodes: &[&NewNode]) -> Result<(), String> {
    let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
    for node in nodes {
        // Some file systems ignore case.
        if !names.insert(node.name.to_ascii_lowercase()) {
            return Err(format!("two nodes are named {}; give each its own name", node.name));
        }
        if !addresses.insert(node.address()) {
            return Err(format!(
                "two nodes have the address {}; give each its own",
                node.address()
            ));
        }
    }
    let is_local = |node: &&&NewNode| node.listen_address().ip().is_loopback();
    match nodes.iter().find(is_local) {
        Some(local) if nodes.iter().any(|node| !is_local(&node)) => Err(format!(
            "other machines cannot reach node {} at {}; give it a network address",
            local.name,
            local.address()
        )),
        _ => Ok(()),
    }
}

fn file_error(path: &Path) -> impl FnOnce(std::io::Error) -> CliError {
    let path = path.to_owned();
    |source| CliError::File { path, source }
}

fn create_private_dir(path: &Path) -> Result<(), CliError> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(file_error(path))
}

/// Quotes a path for a POSIX shell.
fn quote(path: &Path) -> String {
    let text = path.to_string_lossy();
    shlex::try_quote(&text).expect("an argument has no zero byte").into_owned()
}

impl NewClusterArgs {
    /// Fails unless every file to be written is new.
    fn check_files(&self) -> Result<(), CliError> {
        let usage = |text: String| Err(CliError::Usage(text));
        if self.nodes.len() > MAX_SEEDS {
            return usage(format!("name at most {MAX_SEEDS} nodes, and add the others with --add"));
        }
        let exists = |name: &&str| self.dir.join(name).symlink_metadata().is_ok();
        let dir = self.dir.display();
        if self.add {
            let mut needed_files = CLUSTER_FILES.into_iter().filter(|file| *file != CLIENT_FILE);
            if let Some(file) = needed_files.find(|file| !exists(file)) {
                return usage(format!(
                    "{dir} has no {file}; --add needs the directory that `kinfold init` wrote"
                ));
            }
        } else if let Some(file) = CLUSTER_FILES.into_iter().find(exists) {
            return usage(format!(
                "{dir} already has {file}; choose another directory for a new cluster, or use \
                 --add to add nodes to this one"
            ));
        }
        match self.nodes.iter().map(|node| &*node.name).find(exists) {
            Some(name) => usage(format!(
                "{dir} already has {name}; choose another node name, or remove that folder to write it again"
            )),
            None => Ok(()),
        }
    }

    /// Writes the files that all nodes share.
    fn write_cluster_files(&self, seeds: &[String]) -> Result<(), CliError> {
        create_private_dir(&self.dir)?;
        files::create(&self.dir.join(SECRET_FILE), &format!("{}\n", new_secret().to_base64()))?;
        let lines = self.nodes.iter().map(|node| format!("{}={}\n", node.name, node.address()));
        files::create(&self.dir.join(SEEDS_FILE), &String::from_iter(lines))?;
        let ca_path = CertificateAuthority::open(&self.dir)?.certificate_path();
        let ca_path = std::path::absolute(&ca_path).map_err(file_error(&ca_path))?;
        let client_settings = format!(
            "KINFOLD_ENDPOINT=https://{}\nKINFOLD_CA={}\nexport KINFOLD_ENDPOINT KINFOLD_CA\n",
            seeds.join(",https://"),
            quote(&ca_path)
        );
        files::create(&self.dir.join(CLIENT_FILE), &client_settings)
    }

    /// Checks the files of an existing cluster, and returns its seeds.
    fn read_cluster_files(&self) -> Result<Vec<NewNode>, CliError> {
        Secrets::read(&self.dir.join(SECRET_FILE))?;
        CertificateAuthority::open(&self.dir)?;
        let path = self.dir.join(SEEDS_FILE);
        let text = config::read_config_text(&path).map_err(file_error(&path))?;
        let seeds = match text.split_whitespace().count() {
            1..=MAX_SEEDS => text.split_whitespace().map(NewNode::parse).collect(),
            _ => Err(format!("list 1 to {MAX_SEEDS} running nodes, one NAME=HOST:PORT per line")),
        };
        seeds.map_err(|problem| CliError::Usage(format!("{}: {problem}", path.display())))
    }

    /// Returns the steps that remain for the operator.
    fn remaining_steps(&self) -> String {
        let mut text = "1. Copy each folder to its machine, keeping the file modes:\n".to_owned();
        for NewNode { name, host, .. } in &self.nodes {
            let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
            text += &format!("     scp -rp {} {host}:\n", quote(&self.dir.join(name)));
        }
        text += "\n2. Start each node on its machine:\n";
        for NewNode { name, .. } in &self.nodes {
            text += &format!("     kinfold serve --config ./{name}/{CONFIG_FILE}\n");
        }
        let client_file = quote(&self.dir.join(CLIENT_FILE));
        if self.add {
            return format!(
                "{text}\n3. Wait until `kinfold cluster status` shows every node as up. Then add \
                 the new addresses to {client_file}, your clients and your load balancers."
            );
        }
        format!(
            "{text}\n3. Here, wait for the nodes, and create the first access key:\n     \
             . {client_file}\n     \
             until kinfold cluster ready; do sleep 1; done\n     \
             export KINFOLD_KEY=$(kinfold access create admin --allow '{}' --secret-file {})\n     \
             kinfold cluster status\n\n\
             The key is shown only once, so save $KINFOLD_KEY. Keep {} private: it has the cluster \
             secret, and the key that signs certificates.",
            Grant::full_access(),
            quote(&self.dir.join(SECRET_FILE)),
            self.dir.display(),
        )
    }
}

/// Writes the files, and prints the remaining steps.
pub fn run(output: &Output, args: &NewClusterArgs) -> Result<(), CliError> {
    args.check_files()?;
    let known_nodes = if args.add { args.read_cluster_files()? } else { Vec::new() };
    // Writing a seed's folder again replaces its lost machine.
    let other_nodes = known_nodes.iter().filter(|known| !args.nodes.contains(known));
    check_nodes(&Vec::from_iter(other_nodes.chain(&args.nodes))).map_err(CliError::Usage)?;
    let seed_nodes = if args.add { &known_nodes } else { &args.nodes };
    let seeds = Vec::from_iter(seed_nodes.iter().map(NewNode::address));
    if !args.add {
        args.write_cluster_files(&seeds)?;
    }
    args.nodes.iter().try_for_each(|node| node.write_folder(&args.dir, &seeds))?;
    if !output.json {
        return output.line(&args.remaining_steps());
    }
    let path = |name: &str| args.dir.join(name).to_string_lossy().into_owned();
    let nodes = args.nodes.iter().map(|node| {
        let endpoint = format!("https://{}", node.address());
        json!({"name": node.name, "endpoint": endpoint, "folder": path(&node.name)})
    });
    output.json(&json!({
        "nodes": Vec::from_iter(nodes),
        "secret_file": path(SECRET_FILE),
        "ca": path(CA_CERTIFICATE_FILE),
        "client_env": path(CLIENT_FILE),
    }))
}
