//! A TCP proxy for backup tests. It can hold back a request, so that the client can be killed at
//! exactly that point, reject large bodies, or rewrite responses.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;

use super::BackupFixture;
use crate::common::{Cluster, wait_for_child, wait_until};

impl BackupFixture {
    /// Runs a command and kills it once it sends a request starting with `request_prefix`. That
    /// request never reaches a node.
    pub fn kill_at_request(
        &mut self,
        request_prefix: &'static str,
        cluster: &Cluster,
        arguments: &[&str],
    ) {
        let (intercepted_tx, intercepted_rx) = channel();
        let proxy = TestProxy {
            intercept: Box::new(move |request| {
                let intercept = request.starts_with(request_prefix.as_bytes());
                // Ignore send errors: the receiver may already be dropped.
                if intercept {
                    let _ = intercepted_tx.send(());
                }
                intercept.then_some("")
            }),
            ..TestProxy::default()
        };
        let direct_endpoints = std::mem::replace(&mut self.endpoints, proxy.start(cluster));
        let mut child = self.spawn(arguments);
        self.endpoints = direct_endpoints;
        wait_until(request_prefix, || intercepted_rx.try_recv().is_ok());
        child.kill().expect("kill process");
        wait_for_child(&mut child);
    }
}

/// Inspects the first bytes of a request. Returns a response to send instead of forwarding it, or
/// `None` to forward it.
type RequestInterceptor = dyn Fn(&[u8]) -> Option<&'static str> + Send + Sync;

/// A TCP proxy that can intercept requests and rewrite responses.
pub struct TestProxy {
    pub intercept: Box<RequestInterceptor>,
    /// Transforms each chunk of response bytes before it is sent to the client.
    pub rewrite_response: fn(&[u8]) -> Vec<u8>,
}

impl Default for TestProxy {
    fn default() -> Self {
        TestProxy { intercept: Box::new(|_| None), rewrite_response: <[u8]>::to_vec }
    }
}

impl TestProxy {
    /// Starts proxying to the cluster's first node and returns the proxy's address.
    pub fn start(self, cluster: &Cluster) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let node = cluster.nodes[0].address();
        let proxy = Arc::new(self);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = TcpStream::connect(&node).expect("the node listens");
                let proxy = proxy.clone();
                thread::spawn(move || proxy.forward(client, server));
            }
        });
        address
    }

    /// Forwards traffic in both directions until a request is intercepted.
    fn forward(&self, mut client: TcpStream, mut server: TcpStream) {
        let mut node = server.try_clone().expect("a socket");
        let mut client_writer = client.try_clone().expect("a socket");
        let rewrite_response = self.rewrite_response;
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(length @ 1..) = node.read(&mut buffer) {
                if client_writer.write_all(&rewrite_response(&buffer[..length])).is_err() {
                    return;
                }
            }
            // Propagate the node's EOF, so that the client does not hang.
            let _ = client_writer.shutdown(Shutdown::Write);
        });
        let mut buffer = vec![0; 1 << 16];
        // Treat each read as the possible start of a request, which is valid because clients do not
        // pipeline.
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            if let Some(response) = (self.intercept)(&buffer[..length]) {
                // Ignore errors: the client may have disconnected.
                let _ = client.write_all(response.as_bytes());
                let _ = io::copy(&mut client, &mut io::sink());
                return;
            }
            if server.write_all(&buffer[..length]).is_err() {
                return;
            }
        }
    }
}

/// The HTTP response with which a proxy rejects an oversized body.
pub const PAYLOAD_TOO_LARGE_RESPONSE: &str =
    "HTTP/1.1 413 Payload Too Large\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// Returns the Content-Length of a raw HTTP request, or 0 if the header is missing.
pub fn content_length(request: &[u8]) -> usize {
    let text = String::from_utf8_lossy(request).to_lowercase();
    let mut lines = text.lines();
    let length = lines.find_map(|line| line.strip_prefix("content-length: "));
    length.and_then(|length| length.parse().ok()).unwrap_or(0)
}
