//! The state that the operator, the clients and the monitor of a run share.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::time::Duration;

use anyhow::{Context, Result};
use kinfold_cluster::catalog::TableDefinition;
use kinfold_memory_cluster::{MemoryCluster, MessageTrace, Setup};
use kinfold_replication::memory_source::{Link, Servers, Traffic};
use serde_json::{Map, json};
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep};

use crate::Report;
use crate::history::History;
use crate::items::{self, Contents};
use crate::plan::{Plan, Random};
use crate::site::Site;

/// The name of the eventual table.
pub const EVENTUAL: &str = "notes";
/// The eventual table, followed by the strict tables that a run can have.
const TABLES: &[&str] = &[EVENTUAL, "accounts", "orders", "stock"];
const SITE_NAMES: [&str; 3] = ["east", "west", "north"];
/// The retention of change feeds and histories. It exceeds every outage and clock step.
pub const RETENTION_MS: u64 = 86_400_000;
/// What fails on a link that is cut.
pub const ALL_TRAFFIC: &[Traffic] = &[Traffic::Metadata, Traffic::Items];
/// How long the operator waits for anything. It exceeds the timeouts of a promotion.
const RETRY_TIMEOUT: Duration = Duration::from_secs(150);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Repeats `attempt` with growing delays until it succeeds. Returns its last error on timeout.
pub async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let started_at = Instant::now();
    loop {
        let result = Box::pin(attempt()).await;
        if result.is_ok() || started_at.elapsed() > RETRY_TIMEOUT {
            return result;
        }
        sleep(MIN_RETRY_DELAY.max(started_at.elapsed() / 4)).await;
    }
}

/// The sites of a run, and what is known about their contents.
pub struct World {
    pub sites: Vec<Site>,
    /// The index of the site to which clients send their strict writes.
    primary: Cell<usize>,
    pub tables: &'static [&'static str],
    pub strict_tables: &'static [&'static str],
    pub history: RefCell<History>,
    /// Clients share this lock during a write. The operator takes it to stop them.
    pub client_gate: RwLock<()>,
    /// When all sites last had the same contents.
    pub converged_at: Cell<Instant>,
    pub random: Random,
    pub report: RefCell<Report>,
    pub message_trace: Option<MessageTrace>,
    started_at: Instant,
}

impl World {
    /// Starts the nodes of all sites.
    pub fn new(plan: &Plan, message_trace: Option<MessageTrace>) -> Self {
        let random = Random::new(plan.seed);
        let tables = &TABLES[..random.pick(&[2, 3, 4])];
        let latency = Duration::from_millis(random.pick(&[1, 20, 100]));
        let servers: Vec<_> = plan.site_sizes.iter().map(|_| Servers::default()).collect();
        let link_to = |source: &Servers| {
            let link = Link::new(source.clone(), latency);
            let Some(trace) = message_trace.clone() else { return link };
            link.with_observer(move |outcome| trace.record(format!("{outcome:?}")))
        };
        let sites = plan.site_sizes.iter().enumerate().map(|(index, size)| {
            let links = servers.iter().map(link_to);
            let links = SITE_NAMES.into_iter().zip(links).collect();
            let seed = random.next_u64();
            Site::new(SITE_NAMES[index], *size, servers[index].clone(), links, seed, |setup| {
                MemoryCluster::new(Setup { message_trace: message_trace.clone(), ..setup })
            })
        });
        let world = World {
            sites: sites.collect(),
            primary: Cell::new(0),
            tables,
            strict_tables: &tables[1..],
            history: RefCell::default(),
            client_gate: RwLock::default(),
            converged_at: Cell::new(Instant::now()),
            random,
            report: RefCell::default(),
            message_trace,
            started_at: Instant::now(),
        };
        world.trace(format_args!(
            "nodes {:?}, tables {tables:?}, latency {latency:?}",
            plan.site_sizes
        ));
        world
    }

    /// Creates the tables, and links every pair of sites.
    pub async fn link_sites(&self) -> Result<()> {
        for site in &self.sites {
            site.wait_until_healthy().await?;
            let n = site.size.min(3) as u32;
            let definition =
                TableDefinition { n, changes: Some(RETENTION_MS), ..Default::default() };
            site.create_table(EVENTUAL, definition).await?;
        }
        let strict =
            TableDefinition::from_json(Map::from_iter([("consistency".into(), json!("strict"))]))?;
        for table in self.strict_tables {
            let definition = TableDefinition { history: Some(RETENTION_MS), ..strict.clone() };
            self.primary().create_table(table, definition).await?;
        }
        for site in &self.sites {
            self.add_replications(site).await?;
        }
        Ok(())
    }

    /// Replicates the eventual table from `source`, and the strict tables if it is the primary.
    pub async fn add_replication(&self, site: &Site, source: &Site) -> Result<()> {
        let tables = if source == self.primary() { self.tables } else { &[EVENTUAL] };
        self.trace(format_args!("{site} adds {tables:?} from {source}"));
        site.add_replication(source.name, tables).await
    }

    /// Adds the replications from all other sites.
    pub async fn add_replications(&self, site: &Site) -> Result<()> {
        for source in self.others(site) {
            self.add_replication(site, source).await?;
        }
        Ok(())
    }

    /// Replaces a site's strict tables with a new standby of the primary.
    pub async fn replace_with_standby(&self, site: &Site) -> Result<()> {
        self.trace(format_args!("{site} deletes its strict tables"));
        for table in self.strict_tables {
            site.delete_table(table).await?;
        }
        self.add_replications(site).await
    }

    /// Returns the site that is `offset` places after the primary.
    pub fn site(&self, offset: usize) -> &Site {
        &self.sites[(self.primary.get() + offset) % self.sites.len()]
    }

    /// Returns the site to which clients send their strict writes.
    pub fn primary(&self) -> &Site {
        self.site(0)
    }

    /// Sends the clients to another site.
    pub fn set_primary(&self, site: &Site) {
        self.trace(format_args!("{site} is the primary"));
        self.primary.set(self.sites.iter().position(|other| other == site).expect("not a clone"));
    }

    /// Iterates over all sites except one.
    pub fn others<'a>(&'a self, site: &'a Site) -> impl Iterator<Item = &'a Site> {
        self.sites.iter().filter(move |other| *other != site)
    }

    /// Cuts a site's links in both directions.
    pub fn isolate(&self, site: &Site) {
        self.trace(format_args!("{site} is isolated"));
        for other in self.others(site) {
            site.links[other.name].fail(ALL_TRAFFIC);
            other.links[site.name].fail(ALL_TRAFFIC);
        }
    }

    /// Restores all links.
    pub fn heal_links(&self) {
        self.trace("all links are up");
        self.sites.iter().flat_map(|site| site.links.values()).for_each(|link| link.fail(&[]));
    }

    /// Reads all items of the given tables that were ever written.
    pub async fn contents(&self, site: &Site, tables: &[&str]) -> Result<Contents> {
        let mut contents = Contents::new();
        for table in tables {
            let items = self.history.borrow().items(table);
            let read =
                retry(async || items::read(&site.server()?.node, table, items.clone()).await);
            contents.extend(read.await.with_context(|| format!("{site} cannot read {table}"))?);
        }
        Ok(contents)
    }

    /// Sleeps for a random time.
    pub async fn sleep_up_to(&self, max_ms: usize) {
        sleep(Duration::from_millis(1 + self.random.below(max_ms) as u64)).await;
    }

    /// Sleeps for long enough that the clients write a few items, and replication transfers some.
    pub async fn let_clients_write(&self) {
        sleep(Duration::from_secs(1)).await;
        self.sleep_up_to(3_000).await;
    }

    /// Appends an event to the trace.
    pub fn trace(&self, event: impl Display) {
        let seconds = self.started_at.elapsed().as_secs_f64();
        self.report.borrow_mut().trace.push(format!("{seconds:8.3} {event}"));
    }
}
