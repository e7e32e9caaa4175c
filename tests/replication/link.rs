//! A TCP proxy in front of each node of a source cluster, which simulates the link between sites.

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::common::Cluster;
use crate::common::http::runtime;

/// The link to one source cluster. Dropping it closes its ports.
pub struct Link {
    urls: Vec<String>,
    is_cut: watch::Sender<bool>,
}

impl Link {
    /// Opens a link to every node of `source`.
    pub fn to(source: &Cluster) -> Self {
        let is_cut = watch::Sender::new(false);
        let urls = source.nodes.iter().map(|node| {
            let listener = runtime().block_on(TcpListener::bind("127.0.0.1:0")).expect("a port");
            let url = format!("http://{}", listener.local_addr().expect("an address"));
            runtime().spawn(accept(listener, node.address(), is_cut.subscribe()));
            url
        });
        Link { urls: urls.collect(), is_cut }
    }

    /// Returns the URLs for a replication's `from`.
    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Closes all connections, and closes new ones immediately.
    pub fn cut(&self) {
        self.is_cut.send_replace(true);
    }

    /// Forwards new connections again.
    pub fn heal(&self) {
        self.is_cut.send_replace(false);
    }
}

async fn accept(listener: TcpListener, target: String, mut is_cut: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            Ok((client, _)) = listener.accept() => {
                tokio::spawn(forward(client, target.clone(), is_cut.clone()));
            }
            result = is_cut.changed() => if result.is_err() { return },
        }
    }
}

async fn forward(mut client: TcpStream, target: String, mut is_cut: watch::Receiver<bool>) {
    let copy = async {
        let mut server = TcpStream::connect(target).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        copy_bidirectional(&mut client, &mut server).await
    };
    tokio::select! {
        biased;
        _ = is_cut.wait_for(|is_cut| *is_cut) => {}
        _ = copy => {}
    }
}
