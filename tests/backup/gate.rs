//! Ways to a node that are not open to everything: one on which a kind of request stops, so that
//! whoever sends it can be killed at exactly that point, one that takes no long bodies, and one that
//! tells another date.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;

use super::Place;
use crate::common::{Cluster, until, wait};

impl Place {
    /// Runs a command, and kills it when it has sent a request that begins like this. No node
    /// gets that request.
    pub fn killed_at(&mut self, request: &'static str, cluster: &Cluster, arguments: &[&str]) {
        let (send, stopped) = channel();
        let way = Way {
            stops: Box::new(move |said| {
                let stops = said.starts_with(request.as_bytes());
                // Nobody may wait for it any more.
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

/// What a request is answered that begins like this, if it does not get through.
type Stops = dyn Fn(&[u8]) -> Option<&'static str> + Send + Sync;

/// What a way does to what is said on it.
pub struct Way {
    pub stops: Box<Stops>,
    /// What nodes are made to say, in place of what they do.
    pub answers: fn(&[u8]) -> Vec<u8>,
}

impl Default for Way {
    fn default() -> Self {
        Way { stops: Box::new(|_| None), answers: <[u8]>::to_vec }
    }
}

impl Way {
    /// Opens it to the first node of a cluster, and tells where it begins.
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

    /// Passes on what a client and a node say, up to a request that does not get through.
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
            // Nobody waits for more of a node that has ended.
            let _ = back.shutdown(Shutdown::Write);
        });
        let mut some = vec![0; 1 << 16];
        // A client waits for each answer, so that what it says next begins a request.
        while let Ok(length @ 1..) = client.read(&mut some) {
            if let Some(answer) = (self.stops)(&some[..length]) {
                // Whoever has gone by then wants none.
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

/// What a proxy says of a body that is longer than it takes.
pub const TOO_LONG: &str =
    "HTTP/1.1 413 Payload Too Large\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// How long the body of a request is that begins like this.
pub fn body_bytes(said: &[u8]) -> usize {
    let text = String::from_utf8_lossy(said).to_lowercase();
    let mut lines = text.lines();
    let length = lines.find_map(|line| line.strip_prefix("content-length: "));
    length.and_then(|length| length.parse().ok()).unwrap_or(0)
}
