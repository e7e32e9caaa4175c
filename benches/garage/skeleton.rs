//! The parts of the floor put together: three processes that pass a value along and
//! store it, and nothing else.
//!
//! The floor adds up parts that were measured alone, each with as much to do at once
//! as it likes. Three nodes on one machine never have that: a commit holds what came
//! while the last one was synced, a write to a peer what one turn of the runtime made,
//! and the processes take the processor from each other. What that costs is no store's
//! doing, and this measures it.
//!
//! Promises: the same client, requests, numbers of copies and of answers waited for as
//! kinfold has: a put is committed here, then sent to both others, and answered when
//! one of them has committed it, too; a get reads the value here, asks both others, and
//! waits for one. One thread serves and one writes, as in kinfold; what waits when a
//! commit ends makes the next. Nothing is checked, compared, hashed, retried or timed:
//! no contexts, no siblings, no quorums but these, no damage noticed, no node that may
//! be down. Nobody should keep data in it.
//!
//! Not promised: that it could not be cheaper. It is written plainly, and SQLite writes
//! its log as it always does, in two system calls for each page, where kinfold's makes
//! one for each commit.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fmt;
use std::io::{BufRead as _, BufReader, Write as _, stdin};
use std::net::{Ipv4Addr, TcpListener as StdTcpListener, TcpStream as StdTcpStream};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::thread;

use anyhow::{Context as _, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold::config::Scheduling;
use kinfold::server::scheduling;
use rusqlite::Connection as Sqlite;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc as queue, oneshot};
use tokio::task::{LocalSet, spawn_local};

use crate::Args;
use crate::floor::this_program;
use crate::load::{self, Load, Phase};
use crate::wire::{Dialect, Target};

const NODES: usize = 3;
/// How many rows a commit holds at most, as in kinfold.
const MAX_BATCH: usize = 1024;
/// A frame: length of the rest, kind, number of the request; of a write, then, the length
/// of the key, the key and the value.
const HEADER_BYTES: usize = 4 + 1 + 8;

/// What put and get cost in it, with one number of connections.
#[derive(Serialize, Clone, Copy)]
pub struct Skeleton {
    /// Processor time of all three, in microseconds each.
    pub put_us: f64,
    pub get_us: f64,
    pub puts_per_second: f64,
    pub gets_per_second: f64,
}

impl Skeleton {
    /// Starts one, puts the load on it, and ends it.
    pub fn measure(args: &Args, load: &Load) -> anyhow::Result<Skeleton> {
        let data = match &args.data_dir {
            Some(folder) => tempfile::tempdir_in(folder)?,
            None => tempfile::tempdir()?,
        };
        let nodes = Nodes::start(args, data.path())?;
        let target = Arc::new(Target::new(
            "skeleton",
            nodes.addresses.clone(),
            nodes.children.iter().map(Child::id).collect(),
            Dialect::Bare,
        ));
        let put = load::closed(&target, Phase::Put, load)?;
        let get = load::closed(&target, Phase::Get, load)?;
        Ok(Skeleton {
            put_us: put.cpu_us,
            get_us: get.cpu_us,
            puts_per_second: put.per_second,
            gets_per_second: get.per_second,
        })
    }
}

impl fmt::Display for Skeleton {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            to,
            "the parts together: put {:.1} µs, {:.0}/s, get {:.1} µs, {:.0}/s",
            self.put_us, self.puts_per_second, self.get_us, self.gets_per_second,
        )
    }
}

/// The processes, stopped when this goes.
#[derive(Default)]
struct Nodes {
    children: Vec<Child>,
    addresses: Vec<String>,
}

fn line_of(output: &mut BufReader<ChildStdout>) -> anyhow::Result<String> {
    let mut line = String::new();
    output.read_line(&mut line)?;
    ensure!(!line.is_empty(), "a process of the skeleton has ended");
    Ok(line.trim().to_owned())
}

impl Nodes {
    fn start(args: &Args, data: &Path) -> anyhow::Result<Nodes> {
        let mut nodes = Nodes::default();
        let (mut outputs, mut peers) = (Vec::new(), Vec::new());
        for number in 0..NODES {
            let folder = data.join(number.to_string());
            std::fs::create_dir(&folder)?;
            let args = Args { data_dir: Some(folder), ..args.clone() };
            let mut command = this_program(&args)?;
            let child = command.arg("--skeleton-node").stdin(Stdio::piped()).stdout(Stdio::piped());
            nodes.children.push(child.spawn()?);
            let output = nodes.children[number].stdout.take();
            let mut output = BufReader::new(output.context("a pipe was asked for")?);
            nodes.addresses.push(line_of(&mut output)?);
            peers.push(line_of(&mut output)?);
            outputs.push(output);
        }
        for (number, child) in nodes.children.iter_mut().enumerate() {
            let mut input = child.stdin.take().context("a pipe was asked for")?;
            writeln!(input, "{number} {}", peers.join(" "))?;
        }
        for output in &mut outputs {
            line_of(output)?;
        }
        Ok(nodes)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for child in &mut self.children {
            if let Err(error) = child.kill().and_then(|()| child.wait()) {
                eprintln!("process {} is not stopped: {error}", child.id());
            }
        }
    }
}

/// A row on its way to the disk, and who waits for it.
struct Change {
    /// The link that it came by; none for a client's.
    by: Option<usize>,
    id: u64,
    key: Bytes,
    value: Bytes,
}

/// What a frame says.
#[derive(Clone, Copy)]
enum Kind {
    Write = 1,
    Read = 2,
    Done = 3,
}

/// What goes to one other node.
#[derive(Default)]
struct Link {
    waiting: RefCell<BytesMut>,
    some: Notify,
}

impl Link {
    fn say(&self, kind: Kind, id: u64, item: Option<(&[u8], &[u8])>) {
        let mut waiting = self.waiting.borrow_mut();
        let (key, value) = item.unwrap_or_default();
        let item_bytes = item.map_or(0, |_| 2 + key.len() + value.len());
        waiting.put_u32((HEADER_BYTES - 4 + item_bytes) as u32);
        waiting.put_u8(kind as u8);
        waiting.put_u64(id);
        if item.is_some() {
            waiting.put_u16(key.len() as u16);
            waiting.put_slice(key);
            waiting.put_slice(value);
        }
    }
}

/// Reads the file beside its writer, from one snapshot for as long as nothing is written.
struct Reader {
    database: Sqlite,
    holds: Cell<bool>,
}

impl Reader {
    fn read(&self, key: &[u8]) -> rusqlite::Result<Bytes> {
        if !self.holds.replace(true) {
            self.database.prepare_cached("BEGIN")?.execute([])?;
        }
        let mut select = self.database.prepare_cached("SELECT row FROM items WHERE key = ?1")?;
        let row = |found: &rusqlite::Row<'_>| {
            let row = found.get_ref(0)?.as_blob()?;
            Ok(Bytes::copy_from_slice(row))
        };
        select.query_row([key], row)
    }

    fn let_go(&self) -> rusqlite::Result<()> {
        if self.holds.replace(false) {
            self.database.prepare_cached("COMMIT")?.execute([])?;
        }
        Ok(())
    }
}

struct Node {
    links: [Link; NODES - 1],
    waiting: RefCell<HashMap<u64, oneshot::Sender<()>>>,
    next_id: Cell<u64>,
    changes: mpsc::Sender<Change>,
    reader: Reader,
}

fn open(folder: &Path) -> rusqlite::Result<Sqlite> {
    let database = Sqlite::open(folder.join("items.db"))?;
    database.execute_batch(
        "PRAGMA page_size = 4096; PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
         PRAGMA cache_size = -8192;
         CREATE TABLE IF NOT EXISTS items(
             id INTEGER PRIMARY KEY, key BLOB NOT NULL, row BLOB NOT NULL);
         CREATE UNIQUE INDEX IF NOT EXISTS items_by_key ON items(key);",
    )?;
    Ok(database)
}

/// One of the three, until it is killed.
pub fn node(args: &Args) -> anyhow::Result<()> {
    scheduling::apply(Scheduling::Batch);
    let folder = args.data_dir.as_deref().context("a node has a folder")?;
    let writer = open(folder)?;
    let reader = Reader { database: open(folder)?, holds: Cell::new(false) };
    let (changes, to_write) = mpsc::channel();
    let (written, done) = queue::unbounded_channel();
    thread::spawn(move || write(&writer, &to_write, &written).expect("the disk takes it"));
    let clients = StdTcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let peers = StdTcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    println!("{}\n{}", clients.local_addr()?, peers.local_addr()?);
    let streams = link(&peers)?;
    clients.set_nonblocking(true)?;
    println!("ready");
    let node = Rc::new(Node {
        links: Default::default(),
        waiting: RefCell::default(),
        next_id: Cell::new(0),
        changes,
        reader,
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        for (place, stream) in streams.into_iter().enumerate() {
            stream.set_nonblocking(true)?;
            let (from, to) = TcpStream::from_std(stream)?.into_split();
            spawn_local(say(node.clone(), place, to));
            spawn_local(hear(node.clone(), place, from));
        }
        spawn_local(tell(node.clone(), done));
        let clients = TcpListener::from_std(clients)?;
        loop {
            let (stream, _) = clients.accept().await?;
            stream.set_nodelay(true)?;
            let node = node.clone();
            let service = service_fn(move |request| answer(node.clone(), request));
            spawn_local(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    })
}

/// Connects to those who come after this one, and lets those before it connect.
fn link(peers: &StdTcpListener) -> anyhow::Result<Vec<StdTcpStream>> {
    let mut told = String::new();
    stdin().read_line(&mut told)?;
    let mut told = told.split_whitespace();
    let me: usize = told.next().context("a number")?.parse()?;
    let mut streams = Vec::new();
    for address in told.skip(me + 1) {
        streams.push(StdTcpStream::connect(address)?);
    }
    while streams.len() < NODES - 1 {
        streams.push(peers.accept()?.0);
    }
    for stream in &streams {
        stream.set_nodelay(true)?;
    }
    Ok(streams)
}

/// Commits what waits, again and again.
fn write(
    database: &Sqlite,
    changes: &mpsc::Receiver<Change>,
    written: &queue::UnboundedSender<Vec<Change>>,
) -> anyhow::Result<()> {
    while let Ok(first) = changes.recv() {
        let mut batch = vec![first];
        batch.extend(changes.try_iter().take(MAX_BATCH - 1));
        database.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
        let mut insert =
            database.prepare_cached("INSERT OR REPLACE INTO items(key, row) VALUES (?1, ?2)")?;
        for change in &batch {
            insert.execute((&change.key[..], &change.value[..]))?;
        }
        database.prepare_cached("COMMIT")?.execute([])?;
        if written.send(batch).is_err() {
            break;
        }
    }
    Ok(())
}

/// Tells others of what was committed here.
async fn tell(node: Rc<Node>, mut done: queue::UnboundedReceiver<Vec<Change>>) {
    while let Some(batch) = done.recv().await {
        node.reader.let_go().expect("a snapshot ends");
        for Change { by, id, key, value } in batch {
            match by {
                Some(place) => node.links[place].say(Kind::Done, id, None),
                None => {
                    let item = Some((&key[..], &value[..]));
                    let links = node.links.iter();
                    links.for_each(|link| link.say(Kind::Write, id, item));
                }
            }
        }
        node.links.iter().for_each(|link| link.some.notify_one());
    }
}

async fn say(node: Rc<Node>, place: usize, mut to: OwnedWriteHalf) {
    let link = &node.links[place];
    loop {
        link.some.notified().await;
        let bytes = link.waiting.borrow_mut().split();
        if to.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

async fn hear(node: Rc<Node>, place: usize, mut from: OwnedReadHalf) {
    let mut heard = BytesMut::new();
    loop {
        heard.reserve(64 << 10);
        if !matches!(from.read_buf(&mut heard).await, Ok(1..)) {
            return;
        }
        while let Some(length) = heard.first_chunk().map(|four| u32::from_be_bytes(*four))
            && heard.len() >= 4 + length as usize
        {
            heard.advance(4);
            let mut frame = heard.split_to(length as usize).freeze();
            let (kind, id) = (frame.get_u8(), frame.get_u64());
            if kind == Kind::Write as u8 {
                let key_bytes = frame.get_u16().into();
                let change =
                    Change { by: Some(place), id, key: frame.split_to(key_bytes), value: frame };
                node.changes.send(change).expect("the writer lives");
            } else if kind == Kind::Read as u8 {
                node.links[place].say(Kind::Done, id, None);
                node.links[place].some.notify_one();
            } else if let Some(client) = node.waiting.borrow_mut().remove(&id) {
                // Its client may have gone.
                let _gone = client.send(());
            }
        }
    }
}

/// Answers a client when one of the others has said that it is done.
async fn answer(
    node: Rc<Node>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let id = node.next_id.get();
    node.next_id.set(id + 1);
    let (client, done) = oneshot::channel();
    node.waiting.borrow_mut().insert(id, client);
    let (parts, body) = request.into_parts();
    let key = Bytes::copy_from_slice(parts.uri.path().as_bytes());
    let mut response = Response::default();
    if parts.method == Method::GET {
        let value = node.reader.read(&key).expect("it was put");
        for link in &node.links {
            link.say(Kind::Read, id, Some((&key, &[])));
            link.some.notify_one();
        }
        *response.body_mut() = Full::new(value);
    } else {
        let change = Change { by: None, id, key, value: body.collect().await?.to_bytes() };
        node.changes.send(change).expect("the writer lives");
        *response.status_mut() = StatusCode::NO_CONTENT;
    }
    if done.await.is_err() {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    Ok(response)
}
