//! Adds network latency between nodes. On loopback, messages arrive too quickly to expose some races.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::common::http::runtime;

/// Maximum number of bytes that a connection forwards per delay.
const CHUNK_BYTES: usize = 1 << 20;

/// Starts a proxy for `target` that delays each message by `delay` to twice that, and returns the
/// proxy's address.
pub fn start_proxy(target: String, delay: Duration) -> String {
    let listener = runtime().block_on(TcpListener::bind("127.0.0.1:0")).expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    runtime().spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, target.clone(), delay));
        }
    });
    address
}

async fn forward(mut client: TcpStream, target: String, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::try_join!(copy(from_client, to_server, delay), copy(from_server, to_client, delay))?;
    Ok(())
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, delay: Duration) -> io::Result<()> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    while from.read_buf(&mut chunk).await? > 0 {
        tokio::time::sleep(delay).await;
        to.write_all(&chunk).await?;
        chunk.clear();
    }
    to.shutdown().await
}
