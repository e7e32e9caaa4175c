//! Readiness check for the node in the same container, which is located through their shared
//! environment variables.
//!
//! Guarantees: the check needs no settings beyond the node's own. It connects to the node's listen
//! address, with TLS if the node has a certificate, which must be valid for the advertised host. It
//! sends no access key.

use std::env;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::header::HOST;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use kinfold_client::ClientError;
use kinfold_net::{DialTarget, TrustStore};
use serde_json::Value;

use super::error::CliError;
use super::serve::NodeConfigArgs;
use crate::config::Config;

/// Timeout for connecting, and again for the response. The total stays below Docker's health check
/// timeout.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bytes read from an error response.
const MAX_ERROR_BODY_BYTES: usize = 64 << 10;

/// The options that `kinfold serve` reads from environment variables.
#[derive(Parser)]
struct EnvArgs {
    #[command(flatten)]
    config_args: NodeConfigArgs,
}

/// Loads the local node's config from the environment. Returns `None` if the environment does not
/// describe a valid node.
pub fn config_from_env() -> Option<Config> {
    let env_vars = ["KINFOLD_CONFIG", "KINFOLD_LISTEN"];
    if env_vars.iter().all(|name| env::var_os(name).is_none()) {
        return None;
    }
    // Return `None` if the environment variables are invalid, because the local node could not have
    // started with them.
    let env_args = EnvArgs::try_parse_from(["kinfold"]).ok()?;
    env_args.config_args.load().ok()
}

/// Returns the node's listen address, with a wildcard IP replaced by loopback.
fn address(config: &Config) -> SocketAddr {
    let mut address = config.node.listen;
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    address
}

fn target(config: &Config) -> anyhow::Result<DialTarget> {
    let address = address(config).to_string();
    if config.tls.certificate.is_none() {
        return Ok(DialTarget::plain(address));
    }
    let advertised = config.node.advertised_address(config.node.listen);
    let host = advertised.rsplit_once(':').map_or("", |(host, _)| host);
    let authorities = config.tls.authorities.as_deref().map(TrustStore::from_file);
    let host = host.trim_matches(['[', ']']);
    Ok(DialTarget::tls(address, host, authorities.transpose()?)?)
}

/// Requests `/readyz` from the local node. Fails with the node's reason if it is not ready.
pub async fn check_ready(config: &Config) -> Result<(), CliError> {
    let target = target(config)
        .map_err(|source| CliError::BadConfig { file: config.file.clone(), source })?;
    let endpoints = || target.address().to_owned();
    let stream = target.dial(HEALTH_CHECK_TIMEOUT).await;
    let stream =
        stream.map_err(|source| ClientError::Unreachable { endpoints: endpoints(), source })?;
    let connection_error = |source| ClientError::Broken { endpoint: endpoints(), source };
    let request = Request::get("/readyz").header(HOST, target.address());
    let request = request.body(Empty::<Bytes>::new()).expect("a request");
    let round_trip = async {
        let io = TokioIo::new(stream);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
        tokio::spawn(connection);
        sender.send_request(request).await
    };
    let timed_out =
        |_| ClientError::TimedOut { endpoint: endpoints(), after: HEALTH_CHECK_TIMEOUT };
    let response = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, round_trip).await;
    let response: Response<_> = response.map_err(timed_out)?.map_err(connection_error)?;
    if response.status().is_success() {
        return Ok(());
    }
    let body = Limited::new(response.into_body(), MAX_ERROR_BODY_BYTES).collect();
    let body = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, body).await.map_err(timed_out)?;
    let problem = body.ok().map(http_body_util::Collected::to_bytes);
    let problem = problem.and_then(|body| serde_json::from_slice::<Value>(&body).ok());
    Err(CliError::from_problem(&problem.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NodeSettings;

    #[test]
    fn health_check_targets_listen_address() {
        for (listen, expected) in [
            ("0.0.0.0:8101", "127.0.0.1:8101"),
            ("[::]:8101", "[::1]:8101"),
            ("10.0.0.2:9000", "10.0.0.2:9000"),
        ] {
            let text = format!("[node]\nname = \"a\"\nlisten = \"{listen}\"\n");
            let text = text + "advertise = \"a.example:1\"\n";
            let config = Config::parse(&text, "", NodeSettings::default()).expect("a valid config");
            assert_eq!(target(&config).expect("a node").address(), expected);
        }
    }
}
