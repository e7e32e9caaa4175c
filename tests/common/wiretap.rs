//! A relay in front of a node that records its peers' traffic, and can keep them from using TLS.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use super::{Cluster, ClusterConfig, LaunchOptions};

/// The first byte of a TLS connection.
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// Sees all traffic between the nodes of a cluster.
#[derive(Default)]
pub struct Wiretap {
    /// What each connection has carried to its acceptor.
    recordings: Mutex<Vec<Arc<Mutex<Vec<u8>>>>>,
    /// Whether to close connections that begin with a TLS handshake.
    pub blocks_tls: AtomicBool,
    /// The number of connections that were closed for that reason.
    pub blocked_count: AtomicUsize,
}

impl Wiretap {
    /// Prepares a cluster whose nodes reach each other only through the returned wiretap.
    pub fn prepare_cluster(count: usize, config: ClusterConfig) -> (Cluster, Arc<Self>) {
        let (cluster, wiretap) = (Cluster::prepare(count, config), Arc::<Self>::default());
        let relays =
            Vec::from_iter(cluster.nodes.iter().map(|node| wiretap.relay_to(node.address())));
        for (node, relay) in cluster.nodes.iter().zip(&relays) {
            let args =
                ["--advertise", relay, "--seeds", &relays.join(",")].map(str::to_owned).into();
            node.set_launch(LaunchOptions { args, ..LaunchOptions::default() });
        }
        (cluster, wiretap)
    }

    /// Returns whether a node has sent `text` to a peer in plaintext.
    pub fn has_seen(&self, text: &str) -> bool {
        self.recordings.lock().expect("not poisoned").iter().any(|recording| {
            let bytes = recording.lock().expect("not poisoned");
            bytes.windows(text.len()).any(|window| window == text.as_bytes())
        })
    }

    /// Starts a relay to `target`, and returns its address.
    fn relay_to(self: &Arc<Self>, target: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let (address, wiretap) = (listener.local_addr().expect("bound"), self.clone());
        thread::spawn(move || {
            for dialer in listener.incoming().flatten() {
                let (wiretap, target) = (wiretap.clone(), target.clone());
                thread::spawn(move || wiretap.relay(dialer, &target));
            }
        });
        address.to_string()
    }

    fn relay(&self, dialer: TcpStream, target: &str) -> std::io::Result<()> {
        let mut first_byte = [0];
        dialer.peek(&mut first_byte)?;
        if first_byte == [TLS_HANDSHAKE_RECORD] && self.blocks_tls.load(Ordering::Relaxed) {
            self.blocked_count.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        let (acceptor, recording) = (TcpStream::connect(target)?, Arc::default());
        self.recordings.lock().expect("not poisoned").push(Arc::clone(&recording));
        thread::scope(|scope| {
            scope.spawn(|| copy(&acceptor, &dialer, &Mutex::default()));
            copy(&dialer, &acceptor, &recording);
        });
        Ok(())
    }
}

/// Copies and records bytes until either connection ends.
fn copy(mut from: &TcpStream, mut to: &TcpStream, recording: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 16 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        recording.lock().expect("not poisoned").extend(&buffer[..length]);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    // The other side may have closed already.
    let _closed = to.shutdown(Shutdown::Write);
}
