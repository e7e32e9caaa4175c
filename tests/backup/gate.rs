//! A TCP proxy for backup tests. It can hold back a request, so that the client can be killed at
//! exactly that point, reject large bodies, or rewrite responses.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;

use super::Place;
use crate::common::{Cluster, until, wait};

impl Place {
    /// Runs a command and kills it once it sends a request starting with `request_prefix`. That
    /// request never reaches a node.
    pub fn killed_at(&mut self, request: &'static str, cluster: &Cluster, arguments: &[&str]) {
        let (send, stopped) = channel();
        let way = Way {
            stops: Box::new(move |said| {
                let stops = said.starts_with(request.as_bytes());
                // Ignore send errors: the receiver may already be dropped.
                if stops {
                    let _ = send.send(());
                }
                stops.then_some("")
            }),
            ..Way::default()
        };
        let direct = std::mem::replace(&mut self.endpoints, way.open(cluster));
        let mut run = self.spawn(arguments);
        self.endpoints = direct;
        until(request, || stopped.try_recv().is_ok());
        run.kill().expect("it is killed");
        wait(&mut run);
    }
}

/// Inspects the first bytes of a request. Returns a response to send instead of forwarding it, or
/// `None` to forward it.
type Stops = dyn Fn(&[u8]) -> Option<&'static str> + Send + Sync;

/// A TCP proxy that can intercept requests and rewrite responses.
pub struct Way {
    pub stops: Box<Stops>,
    /// Transforms each chunk of response bytes before it is sent to the client.
    pub answers: fn(&[u8]) -> Vec<u8>,
}

impl Default for Way {
    fn default() -> Self {
        Way { stops: Box::new(|_| None), answers: <[u8]>::to_vec }
    }
}

impl Way {
    /// Starts proxying to the cluster's first node and returns the proxy's address.
    pub fn open(self, cluster: &Cluster) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let node = cluster.nodes[0].address();
        let way = Arc::new(self);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = TcpStream::connect(&node).expect("the node listens");
                let way = way.clone();
                thread::spawn(move || way.pass(client, server));
            }
        });
        address
    }

    /// Forwards traffic in both directions until a request is intercepted.
    fn pass(&self, mut client: TcpStream, mut server: TcpStream) {
        let mut node = server.try_clone().expect("a socket");
        let mut back = client.try_clone().expect("a socket");
        let answers = self.answers;
        thread::spawn(move || {
            let mut some = vec![0; 1 << 16];
            while let Ok(length @ 1..) = node.read(&mut some) {
                if back.write_all(&answers(&some[..length])).is_err() {
                    return;
                }
            }
            // Propagate the node's EOF, so that the client does not hang.
            let _ = back.shutdown(Shutdown::Write);
        });
        let mut some = vec![0; 1 << 16];
        // Clients do not pipeline, so every request starts at the beginning of a read.
        while let Ok(length @ 1..) = client.read(&mut some) {
            if let Some(answer) = (self.stops)(&some[..length]) {
                // Ignore errors: the client may have disconnected.
                let _ = client.write_all(answer.as_bytes());
                let _ = io::copy(&mut client, &mut io::sink());
                return;
            }
            if server.write_all(&some[..length]).is_err() {
                return;
            }
        }
    }
}

/// The HTTP response with which a proxy rejects an oversized body.
pub const TOO_LONG: &str =
    "HTTP/1.1 413 Payload Too Large\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// Returns the Content-Length of a raw HTTP request, or 0 if the header is missing.
pub fn body_bytes(said: &[u8]) -> usize {
    let text = String::from_utf8_lossy(said).to_lowercase();
    let mut lines = text.lines();
    let length = lines.find_map(|line| line.strip_prefix("content-length: "));
    length.and_then(|length| length.parse().ok()).unwrap_or(0)
}
