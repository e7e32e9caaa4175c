//! `kinfold access`: manages the cluster secret, access keys and TLS certificates.
//!
//! Guarantees: a new secret or key is either printed once or written to a file that only its owner
//! can read. Secrets are never passed as arguments, which other local users could see. Existing
//! files are not overwritten.

mod certificates;
mod dev_security;
mod files;
pub mod new_cluster;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use kinfold_client::http::header::AUTHORIZATION;
use kinfold_client::http::{Method, StatusCode};
use kinfold_client::path::segment;
use kinfold_client::{Client, Reply, Request};
use serde_json::{Map, Value, json};

use self::certificates::CertificatesArgs;
pub use self::dev_security::{DevCredentials, DevSecurityFiles};
use kinfold_base::clock::{Clock, SeededRng, SystemClock};
use kinfold_base::logging;
use kinfold_base::secret::{MAX_SECRETS, Secrets};
use kinfold_base::signing::{Nonce, SignableRequest};
use kinfold_cluster::access::Grant;

use super::GlobalArgs;
use super::error::{CliError, expect_success};
use super::output::{Output, array_field, cell};

/// The HTTP path of the access key API.
const ACCESS_KEYS_PATH: &str = "/v1/access/keys";

const GRANT_SYNTAX_HELP: &str = "\
A permission is ACTIONS:TABLES or ACTIONS:TABLES/PREFIX, such as read,write:carts or
read:carts/t1%2F. Actions: read, write, define (tables and modules), operate (the cluster),
observe (status, metrics, definitions), grant (access keys). TABLES is a name, a name prefix
(carts*), or *. PREFIX is a byte prefix of the partition key.";

#[derive(Subcommand, Debug)]
pub enum AccessCommand {
    /// Generate the secret that all nodes of a cluster share
    Init(InitArgs),
    /// Create an access key and print it once
    #[command(after_help = GRANT_SYNTAX_HELP)]
    Create(CreateArgs),
    /// List access keys
    List(SigningArgs),
    /// Change the permissions, rate limits or expiry time of an access key
    #[command(after_help = GRANT_SYNTAX_HELP)]
    Grant(GrantArgs),
    /// Permanently revoke an access key and all keys created with it
    Revoke(RevokeArgs),
    /// Create a certificate authority and node certificates
    Certificates(CertificatesArgs),
}

#[derive(Args, Debug)]
pub struct InitArgs {
    /// File to write the secret to; copy it to every node
    #[arg(default_value = "kinfold.secret")]
    file: PathBuf,
    /// Append a new secret to the file, as the first step of a rotation
    #[arg(long)]
    append: bool,
}

/// Options for authenticating with the cluster secret.
#[derive(Args, Debug)]
pub struct SigningArgs {
    /// Sign the request with the cluster secret instead of sending an access key; needed to create
    /// the first key
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Name of the user or application that the access key is for
    name: String,
    /// Permission to grant; can be repeated
    #[arg(long, value_name = "GRANT", required = true)]
    allow: Vec<String>,
    /// Lifetime such as 90d, or an expiry time [default: the expiry of the access key used to run
    /// this command]
    #[arg(long, value_name = "TIME")]
    expires: Option<String>,
    /// Rate limits, such as reads_per_second=100,bytes_per_second=5MiB, or none
    #[arg(long, value_name = "NAME=RATE,…")]
    limits: Option<String>,
    /// Also create AWS credentials for signing DynamoDB API requests
    #[arg(long)]
    aws: bool,
    #[command(flatten)]
    signed: SigningArgs,
}

#[derive(Args, Debug)]
pub struct GrantArgs {
    /// Name or id of the access key, as shown by `kinfold access list`
    key: String,
    /// Permission that replaces the access key's current permissions; can be repeated
    #[arg(long, value_name = "GRANT")]
    allow: Vec<String>,
    /// Rate limits, such as reads_per_second=100,bytes_per_second=5MiB, or none
    #[arg(long, value_name = "NAME=RATE,…")]
    limits: Option<String>,
    /// New lifetime such as 90d, an expiry time, or never
    #[arg(long, value_name = "TIME")]
    expires: Option<String>,
    #[command(flatten)]
    signed: SigningArgs,
}

#[derive(Args, Debug)]
pub struct RevokeArgs {
    /// Name or id of the access key, as shown by `kinfold access list`
    key: String,
    /// Do not revoke the access keys that were created with this access key
    #[arg(long)]
    keep_made: bool,
    #[command(flatten)]
    signed: SigningArgs,
}

/// A client for the access key API. Authenticates with an access key or with the cluster secret.
struct AccessKeyClient {
    client: Client,
    secrets: Option<Secrets>,
}

impl AccessKeyClient {
    fn new(global_args: &GlobalArgs, signing_args: &SigningArgs) -> Result<Self, CliError> {
        let secrets = signing_args.secret_file.as_deref().map(Secrets::read);
        Ok(AccessKeyClient {
            // Requests signed with the cluster secret carry no access key.
            client: match secrets {
                Some(_) => global_args.client_without_key()?,
                None => global_args.client()?,
            },
            secrets: secrets.transpose()?,
        })
    }

    /// Creates an access key and returns the response body.
    async fn create_key(&self, key: &Value) -> Result<Value, CliError> {
        Ok(self.send(Method::POST, ACCESS_KEYS_PATH, key).await?.json()?)
    }

    async fn send(&self, method: Method, path: &str, body: &Value) -> Result<Reply, CliError> {
        let body = match body {
            Value::Null => String::new(),
            body => body.to_string(),
        };
        let mut request = Request::new(method.clone(), path).body(body.clone());
        if !body.is_empty() {
            request = request.content_type("application/json")?;
        }
        if let Some(secrets) = &self.secrets {
            let nonce: Nonce = SeededRng::from_system().bytes();
            let signable_request =
                SignableRequest { method: method.as_str(), path, body: body.as_bytes() };
            let now_us = SystemClock::new().now().wall_us;
            let signature = signable_request.sign(secrets, now_us, &nonce);
            request = request.header(AUTHORIZATION, &signature)?;
        }
        expect_success(self.client.send(request).await?)
    }

    /// Returns the API path of the access key with this name or id. Fails if no key or several keys
    /// match.
    async fn resolve_key_path(&self, key: &str) -> Result<String, CliError> {
        let listing: Value =
            self.send(Method::GET, ACCESS_KEYS_PATH, &Value::Null).await?.json()?;
        let keys = array_field(&listing, "keys");
        let matches = |candidate: &&Value| candidate["id"] == key || candidate["name"] == key;
        let matching_keys: Vec<&Value> = keys.iter().filter(matches).collect();
        match matching_keys[..] {
            [entry] => Ok(format!("{ACCESS_KEYS_PATH}/{}", segment(cell(&entry["id"]).as_bytes()))),
            [] => Err(CliError::Rejected {
                status: StatusCode::NOT_FOUND,
                code: "no_such_key".to_owned(),
                detail: format!("access key {key:?} does not exist, or you may not manage it"),
                hint: "; `kinfold access list` shows the keys that you can manage".to_owned(),
            }),
            _ => {
                let ids: Vec<String> =
                    matching_keys.iter().map(|entry| cell(&entry["id"])).collect();
                Err(CliError::Usage(format!(
                    "several keys are named {key:?}; specify one by its id: {}",
                    ids.join(", ")
                )))
            }
        }
    }
}

pub async fn run(global_args: &GlobalArgs, command: AccessCommand) -> Result<(), CliError> {
    let output = global_args.output();
    match command {
        AccessCommand::Init(args) => init(&output, &args),
        AccessCommand::Certificates(args) => certificates::run(&output, &args),
        AccessCommand::Create(args) => {
            let key_client = AccessKeyClient::new(global_args, &args.signed)?;
            create(&output, &key_client, &args).await
        }
        AccessCommand::List(args) => {
            let key_client = AccessKeyClient::new(global_args, &args)?;
            let listing =
                key_client.send(Method::GET, ACCESS_KEYS_PATH, &Value::Null).await?.json()?;
            print_keys(&output, &listing)
        }
        AccessCommand::Grant(args) => {
            let key_client = AccessKeyClient::new(global_args, &args.signed)?;
            let mut body = Map::new();
            if !args.allow.is_empty() {
                warn_about_broad_prefixes(&args.allow);
                body.insert("allow".into(), json!(args.allow));
            }
            if let Some(expires) = &args.expires {
                body.insert("expires".into(), json!(expires));
            }
            if let Some(limits) = &args.limits {
                body.insert("limits".into(), json!(limits));
            }
            if body.is_empty() {
                let text = "nothing to change; specify --allow, --limits or --expires".to_owned();
                return Err(CliError::Usage(text));
            }
            let path = key_client.resolve_key_path(&args.key).await?;
            let updated_key = key_client.send(Method::PATCH, &path, &body.into()).await?;
            let updated_key: Value = updated_key.json()?;
            warn_about_unconfirmed_nodes(&updated_key, "the change has not reached every node yet");
            print_keys(&output, &json!({ "keys": [updated_key] }))
        }
        AccessCommand::Revoke(args) => {
            let key_client = AccessKeyClient::new(global_args, &args.signed)?;
            let mut path = key_client.resolve_key_path(&args.key).await?;
            if args.keep_made {
                path.push_str("?keep_made=true");
            }
            let revoke_response = key_client.send(Method::DELETE, &path, &Value::Null).await?;
            let revoke_response: Value = revoke_response.json()?;
            if output.json {
                return output.json(&revoke_response);
            }
            warn_about_unconfirmed_nodes(&revoke_response, "some nodes may still accept the key");
            output.line(&format!("revoked: {}", cell(&revoke_response["revoked"])))
        }
    }
}

/// Prints a warning that lists the nodes that did not confirm an access key change in time.
fn warn_about_unconfirmed_nodes(response: &Value, consequence: &str) {
    let names: Vec<String> = array_field(response, "unconfirmed").iter().map(cell).collect();
    if !names.is_empty() {
        logging::print_to_stderr(&format!(
            "kinfold: warning: {consequence}: {} did not respond in time",
            names.join(", ")
        ));
    }
}

/// Warns about permissions whose partition key prefix does not end in a separator. For example,
/// `t1` also matches `t10`, which is rarely intended.
fn warn_about_broad_prefixes(allow: &[String]) {
    for grant in allow {
        if grant.parse::<Grant>().is_ok_and(|grant| grant.prefix_ends_with_alphanumeric()) {
            logging::print_to_stderr(&format!(
                "kinfold: warning: {grant} also matches longer names (t1 matches t10); end the \
                 prefix with your key separator, such as t1%2F"
            ));
        }
    }
}

/// Generates a random cluster secret.
fn new_secret() -> Secrets {
    Secrets::from_bytes(SeededRng::from_system().bytes())
}

fn init(output: &Output, args: &InitArgs) -> Result<(), CliError> {
    let secret = new_secret();
    let line = format!("{}\n", secret.to_base64());
    if args.append {
        // The existing file must be valid and below the maximum number of secrets.
        if Secrets::read(&args.file)?.fingerprints().len() >= MAX_SECRETS {
            let text = format!(
                "{} has {MAX_SECRETS} lines already; delete the oldest first",
                args.file.display()
            );
            return Err(CliError::Usage(text));
        }
        files::append(&args.file, &line)?;
    } else {
        files::create(&args.file, &line)?;
    }
    let secrets = Secrets::read(&args.file)?;
    if output.json {
        let file = args.file.to_string_lossy();
        return output.json(&json!({"file": file, "fingerprints": secrets.fingerprints()}));
    }
    if args.append {
        return output.line(&format!(
            "{} holds {}: copy it to every node; no config change is needed. When `secrets` in \
             `kinfold cluster status --json` shows both secrets on every node, move the new line \
             to the top and copy the file again. Then delete the old line and copy the file once \
             more",
            args.file.display(),
            secrets.fingerprints().join(", "),
        ));
    }
    output.line(&format!(
        "{} holds {}: copy it to every node, and add it to their configs:\n\n\
         [access]\n\
         secret_file = {:?}\n\n\
         The nodes then require access keys; `kinfold access create` with --secret-file creates \
         the first one. In a cluster that already has clients, also set mode = \"warn\" until \
         they all have keys",
        args.file.display(),
        secrets.fingerprints().join(", "),
        std::path::absolute(&args.file).unwrap_or_else(|_| args.file.clone()),
    ))
}

async fn create(
    output: &Output,
    key_client: &AccessKeyClient,
    args: &CreateArgs,
) -> Result<(), CliError> {
    warn_about_broad_prefixes(&args.allow);
    let mut body = json!({"name": args.name, "allow": args.allow});
    if let Some(expires) = &args.expires {
        body["expires"] = json!(expires);
    }
    if let Some(limits) = &args.limits {
        body["limits"] = json!(limits);
    }
    if args.aws {
        body["aws"] = json!(true);
    }
    let created_key = key_client.create_key(&body).await?;
    if output.json {
        return output.json(&created_key);
    }
    warn_about_unconfirmed_nodes(&created_key, "the key has not reached every node yet");
    // Print the access key on its own line, so that scripts can capture it.
    output.line(&cell(&created_key["key"]))?;
    for name in ["aws_access_key_id", "aws_secret_access_key"] {
        if let Some(value) = created_key[name].as_str() {
            output.line(&format!("{}={value}", name.to_ascii_uppercase()))?;
        }
    }
    logging::print_to_stderr(&format!(
        "kinfold: this key is shown once; its id is {}. Save it in a file for --key-file, or in \
         KINFOLD_KEY",
        cell(&created_key["id"])
    ));
    Ok(())
}

fn print_keys(output: &Output, listing: &Value) -> Result<(), CliError> {
    if output.json {
        return output.json(listing);
    }
    let row = |key: &Value| {
        let allow: Vec<String> = array_field(key, "allow").iter().map(cell).collect();
        let expires = match (key["expired"] == true, key["expires"].as_str()) {
            (true, _) => "expired".to_owned(),
            (_, Some(at)) => at.to_owned(),
            (_, None) => "never".to_owned(),
        };
        let created = [&key["made_by"], &key["made_at"]].map(cell);
        let [made_by, made_at] = created;
        let limits = key["limits"].as_object().into_iter().flatten();
        let limits = Vec::from_iter(limits.map(|(name, rate)| format!("{name}={rate}"))).join(" ");
        vec![
            cell(&key["id"]),
            cell(&key["name"]),
            allow.join(" "),
            expires,
            made_by,
            made_at,
            limits,
        ]
    };
    let rows = array_field(listing, "keys").iter().map(row).collect();
    let header = ["id", "name", "permissions", "expires", "created by", "created at", "limits"];
    output.table(&header, rows)
}

/// Reads an access key from a file, or from stdin if the path is `-`.
pub fn read_key(source: &Path) -> Result<String, CliError> {
    let text = if source.as_os_str() == "-" {
        std::io::read_to_string(std::io::stdin()).map_err(|source| CliError::Input { source })?
    } else {
        let file_error =
            |source_error| CliError::File { path: source.to_owned(), source: source_error };
        let bytes = std::fs::read(source).map_err(file_error)?;
        let text = kinfold_base::text::as_utf8(&bytes).map_err(std::io::Error::other);
        String::from_utf8_lossy(&text.map_err(file_error)?).into_owned()
    };
    Ok(text.trim().to_owned())
}
