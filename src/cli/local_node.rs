//! Readiness check for the node in the same container, which is located through their shared
//! environment variables.
//!
//! Guarantees: the check needs only the node's listen address, because it cannot see a config file
//! that was passed as an argument. It uses TLS if the node offers it. Like a Kubernetes probe, it
//! does not verify the certificate, so it never sends an access key.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use std::{env, io};

use bytes::Bytes;
use clap::Parser;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::header::HOST;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use kinfold_client::ClientError;
use kinfold_net::{DialTarget, Stream};
use serde_json::Value;

use super::error::CliError;
use super::serve::NodeConfigArgs;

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

/// Returns the local node's listen address, or `None` if the environment does not specify one.
pub fn listen_address_from_env() -> Option<SocketAddr> {
    let from_config = || {
        env::var_os("KINFOLD_CONFIG").or(env::var_os("KINFOLD_LISTEN"))?;
        let env_args = EnvArgs::try_parse_from(["kinfold"]).ok()?;
        Some(env_args.config_args.load().ok()?.node.listen)
    };
    // The config is incomplete if the node got some of its settings as arguments.
    from_config().or_else(|| env::var("KINFOLD_LISTEN").ok()?.parse().ok())
}

/// Returns a listen address with a wildcard IP replaced by loopback.
fn dial_address(mut address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    address
}

/// Connects with TLS, or else in plaintext. TLS comes first, because operators wait for a node's
/// count of plaintext connections to stop growing before they require TLS.
async fn connect(address: SocketAddr) -> io::Result<Stream> {
    match DialTarget::unverified_tls(address.to_string()).dial(HEALTH_CHECK_TIMEOUT).await {
        Err(error) if error.kind() != io::ErrorKind::TimedOut => {
            DialTarget::plain(address.to_string()).dial(HEALTH_CHECK_TIMEOUT).await
        }
        result => result,
    }
}

/// Requests `/readyz` from the local node. Fails with the node's reason if it is not ready.
pub async fn check_ready(listen_address: SocketAddr) -> Result<(), CliError> {
    let address = dial_address(listen_address);
    let endpoints = || address.to_string();
    let stream = connect(address).await;
    let stream =
        stream.map_err(|source| ClientError::Unreachable { endpoints: endpoints(), source })?;
    let connection_error = |source| ClientError::Broken { endpoint: endpoints(), source };
    let request = Request::get("/readyz").header(HOST, endpoints());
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

    #[test]
    fn health_check_targets_listen_address() {
        for (listen, expected) in [
            ("0.0.0.0:8101", "127.0.0.1:8101"),
            ("[::]:8101", "[::1]:8101"),
            ("10.0.0.2:9000", "10.0.0.2:9000"),
        ] {
            assert_eq!(dial_address(listen.parse().unwrap()).to_string(), expected);
        }
    }
}
