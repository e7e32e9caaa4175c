//! A relay in front of a node that records its peers' traffic, and can keep them from using TLS.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use super::{Cluster, ClusterConfig, LaunchOptions};

/// The first byte of a TLS connection.
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// What a wiretap does with a connection that begins with a TLS handshake.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum TlsHandling {
    #[default]
    Relay,
    /// Closes it, as a node that is stopping does.
    Close,
    /// Responds in plaintext, as a node without TLS does.
    Reject,
}

/// Sees all traffic between the nodes of a cluster.
#[derive(Default)]
pub struct Wiretap {
    /// What each connection has carried to its acceptor.
    recordings: Mutex<Vec<Arc<Mutex<Vec<u8>>>>>,
    tls_handling: Mutex<TlsHandling>,
    /// The number of TLS connections that were not relayed.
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

    /// Sets what happens to new TLS connections.
    pub fn handle_tls(&self, handling: TlsHandling) {
        *self.tls_handling.lock().expect("not poisoned") = handling;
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

    fn relay(&self, mut dialer: TcpStream, target: &str) -> std::io::Result<()> {
        let mut first_byte = [0];
        dialer.peek(&mut first_byte)?;
        let handling = *self.tls_handling.lock().expect("not poisoned");
        if first_byte == [TLS_HANDSHAKE_RECORD] && handling != TlsHandling::Relay {
            self.blocked_count.fetch_add(1, Ordering::Relaxed);
            if handling == TlsHandling::Reject {
                dialer.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")?;
                // Closing with unread input would reset the connection.
                std::io::copy(&mut dialer, &mut std::io::sink())?;
            }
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
