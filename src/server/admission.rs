//! The admission check: before a node writes to its data directory, it queries its peers to verify
//! that it may join with that directory's identity and state. The check repeats periodically while
//! the node runs.
//!
//! The cluster crate makes the decision; this module performs the I/O.
//!
//! Guarantees: a rejected start leaves the data directory unchanged and gives the same result every
//! time. If the decision changes, the running node is stopped and goes through admission again.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kinfold_net::Listener;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::secrets::NodeSecrets;
use super::waiting_room::{Peers, Presence, WaitingRoom};
use crate::clock::{Clock, Dice};
use crate::config::Config;
use crate::format;
use crate::node::Node;
use crate::protocol::effect::Address;
use crate::protocol::id::{ClusterId, NodeId};
use crate::protocol::machine::{MEMBERSHIP_RECORD, Machine};
use crate::protocol::membership::admission::{Applicant, Life, Past, Replies, Reply, Verdict};
use crate::protocol::membership::lease::{LEASE_RECORD, Lease};
use crate::protocol::membership::{Fault, Identity, Persisted, Status};
use crate::store::sqlite;
use crate::transport::http::{self, ask};

/// Store metadata key for the path and inode at which the data directory was created.
pub const PLACE_RECORD: &str = "place";
/// Store metadata key for the format version of the release that created the data directory.
/// Release 0.1 did not write it.
pub const BORN_RECORD: &str = "born";
/// Store metadata key for whether the node abandons its single-node cluster to join the cluster of
/// its seeds. The seed list at bootstrap determines the value. Releases up to 0.2 did not write it.
pub const YIELDS_RECORD: &str = "yields";
const YIELDS: &str = "yes";
/// Store metadata key for the cluster that `--as-new-cluster` forked from a copied data directory.
pub const APART_RECORD: &str = "apart";
/// Name prefix of directories that hold the data of an abandoned cluster until its items are
/// imported into the current cluster.
pub const LEFT: &str = "left-cluster-";
/// Delay before querying peers again after a temporary rejection.
const AGAIN: Duration = Duration::from_secs(1);
/// Interval between the admission checks of a running node, unless the gossip interval is shorter.
/// A changed decision must be noticed within seconds, but each check opens a connection.
const LOOK: Duration = Duration::from_secs(1);

/// Number of periodic checks that skip a peer running release 0.1 after it was queried.
const SPARED_LOOKS: u32 = 60;

/// A cluster that was created from a copied data directory with `--as-new-cluster`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Apart {
    pub cluster: ClusterId,
    pub name: String,
}

impl Entry {
    /// Returns the value to store under [`JOINS_SEED_CLUSTER_RECORD`].
    pub fn yields(&self) -> &'static str {
        if self.is_own { "no" } else { YIELDS }
    }
}

/// The result of a successful admission check, from which the node starts.
pub struct Entry {
    /// Membership state that overrides the record in the store, if set.
    pub memory: Option<Persisted>,
    /// The configured seeds, with aliases of this node replaced by its advertised address.
    pub seeds: Vec<Address>,
    /// Whether the data directory is older than the state that peers last saw from this node.
    pub behind: bool,
    pub apart: Option<Apart>,
    /// Whether the node stays in its own cluster instead of joining the cluster of its seeds; see
    /// [`AdmissionCheck::is_standalone`].
    pub is_own: bool,
    /// The membership state and lease that the data directory held during the admission check.
    pub past: Option<Past>,
    pub place: String,
    /// Controls the peer connections accepted during admission. They wait until this channel
    /// provides a transport or closes them.
    pub peers: watch::Sender<Peers>,
    /// Whether kinfold 0.1 created the data directory.
    pub is_of_first: bool,
}

/// Metadata read from the data directory before the store is opened.
struct Found {
    memory: Option<Persisted>,
    lease: Option<Lease>,
    apart: Option<Apart>,
    /// Whether the node abandons its single-node cluster to join the cluster of its seeds. `None`
    /// if not recorded.
    yields: Option<bool>,
    /// The path and inode at which the data directory was created, if recorded.
    place: Option<String>,
    here: String,
    is_of_first: bool,
    /// Whether a full disk prevented the node from saving its metadata before it stopped.
    was_full: bool,
}

/// Checks with peers whether this node may join the cluster, at startup and periodically
/// afterwards.
pub struct Admission {
    config: Config,
    secrets: Arc<NodeSecrets>,
    identity: Identity,
    wire: http::Identity,
    clock: Arc<dyn Clock>,
    life: Life,
    /// The decision of a periodic check, to be applied once the running node has stopped.
    decided: Option<Verdict>,
    /// Whether to keep the strict tables of a stale data directory, because it holds their only
    /// replica or a full disk explains the staleness.
    keeps_strict: bool,
}

/// Returns `path#inode` for a directory. A copy differs in at least one of the two.
fn place_of(dir: &Path) -> String {
    let path = dir.canonicalize().or_else(|_| std::path::absolute(dir));
    let path = path.unwrap_or_else(|_| dir.to_owned());
    let inode = std::fs::metadata(dir).map_or(0, |found| found.ino());
    format!("{}#{inode}", path.display())
}

fn look(dir: &Path) -> anyhow::Result<Found> {
    let records = sqlite::records(dir)?;
    let memory = records.get(MEMBERSHIP_RECORD).map(|bytes| {
        Machine::read_record(bytes)
            .with_context(|| format!("the membership record in {} cannot be used", dir.display()))
    });
    let text = |name| records.get(name).and_then(|bytes| std::str::from_utf8(bytes).ok());
    Ok(Found {
        memory: memory.transpose()?,
        lease: records.get(LEASE_RECORD).and_then(|bytes| Lease::from_bytes(bytes)),
        apart: text(APART_RECORD).and_then(|text| serde_json::from_str(text).ok()),
        yields: text(YIELDS_RECORD).map(|text| text == YIELDS),
        place: text(PLACE_RECORD).map(str::to_owned),
        here: place_of(dir),
        was_full: sqlite::lacks_records(dir),
        is_of_first: !records.is_empty() && !records.contains_key(BORN_RECORD),
    })
}

impl Found {
    /// Turns a copied data directory into a new cluster. Returns false if it was already forked
    /// under `name`.
    fn set_apart(&mut self, name: &str) -> anyhow::Result<bool> {
        let cluster = self.memory.as_ref().and_then(|memory| memory.cluster);
        let is_done = |apart: &Apart| apart.name == name && Some(apart.cluster) == cluster;
        if self.apart.as_ref().is_some_and(is_done) {
            return Ok(false);
        }
        let made = self.memory.as_mut().is_some_and(|memory| memory.set_apart(name));
        anyhow::ensure!(
            made,
            "--as-new-cluster {name} is for a copy of a node's directory, and this one has no \
             cluster in it; leave the option out, or check data_dir"
        );
        let cluster = self.memory.as_ref().and_then(|memory| memory.cluster);
        self.apart = cluster.map(|cluster| Apart { cluster, name: name.to_owned() });
        Ok(true)
    }

    /// Returns whether the node stays in its stored cluster instead of joining the cluster of its
    /// seeds. True if the cluster was bootstrapped without other seeds, or has had other members or
    /// strict tables. Also true if nothing was recorded, because merging clusters cannot be undone.
    fn is_own(&self) -> bool {
        let memory = self.memory.as_ref();
        let had_others = memory.is_some_and(|memory| memory.members.len() > 1);
        let has_strict = memory.is_some_and(|memory| memory.catalog.has_strict());
        had_others || has_strict || self.yields != Some(true)
    }

    /// Returns whether the cluster's replication factor is 1.
    fn has_only_copy(&self) -> bool {
        let layout = self.memory.as_ref().and_then(|it| it.layouts.last());
        layout.is_some_and(|layout| layout.replicas() == 1)
    }

    fn is_apart(&self) -> bool {
        let cluster = self.memory.as_ref().and_then(|memory| memory.cluster);
        self.apart.as_ref().is_some_and(|apart| Some(apart.cluster) == cluster)
    }
}

impl Admission {
    /// Creates the admission check for a node that listens on `bound`.
    pub fn new(
        config: &Config,
        secrets: Arc<NodeSecrets>,
        bound: SocketAddr,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let address = config.node.advertised(bound);
        let identity = Identity {
            name: config.node.name.clone(),
            node: NodeId::of(&config.node.name),
            address: address.clone(),
            weight_milli: (config.node.weight * 1000.0).round() as u32,
            zone: config.node.zone.clone(),
            wire_version: format::NEWEST,
            seeds: config.node.seeds_or_self(bound),
            partitions: config.cluster.partitions,
            replicas: config.cluster.replicas,
        };
        let life = Life {
            id: Dice::from_system().next_u64(),
            moved: false,
            began_us: clock.now().wall_us,
        };
        Admission {
            config: config.clone(),
            wire: secrets.identity(&config.node.name, &address),
            secrets,
            identity,
            clock,
            life,
            decided: None,
            keeps_strict: false,
        }
    }

    /// Returns the node's cluster secrets and TLS certificate.
    pub fn secrets(&self) -> &Arc<NodeSecrets> {
        &self.secrets
    }

    /// Returns the identity that the node presents to peers before it has joined a cluster.
    pub fn wire(&self) -> &http::Identity {
        &self.wire
    }

    /// Returns the node's identity with its seed list replaced by `seeds`.
    pub fn identity(&self, seeds: &[Address]) -> Identity {
        Identity { seeds: seeds.to_vec(), ..self.identity.clone() }
    }

    /// Returns the status that this node reports to the admission checks of its peers.
    pub fn presence(&self, entry: &Entry) -> Presence {
        Presence { life: self.life, waits_for: None, stays: entry.apart.is_some() || entry.is_own }
    }

    fn applicant<'a>(
        &'a self,
        past: Option<&'a Past>,
        (is_apart, is_own): (bool, bool),
        serves: bool,
    ) -> Applicant<'a> {
        Applicant {
            identity: &self.identity,
            life: self.life,
            past,
            is_apart,
            is_own,
            reap_after_us: self.config.cluster.reap_after.as_micros() as u64,
            now_us: self.clock.now().wall_us,
            serves,
        }
    }

    /// Waits until the node may join the cluster. Never returns if the rejection is permanent.
    pub async fn admit(&mut self, listener: &Listener) -> anyhow::Result<Entry> {
        let dir = self.config.node.data_dir.clone();
        let mut found = tokio::task::spawn_blocking(move || look(&dir)).await??;
        let moved = found.place.as_ref().is_some_and(|place| *place != found.here);
        self.life.moved = moved;
        self.keeps_strict |= found.was_full || found.has_only_copy();
        let mut is_new = false;
        if let Some(name) = self.config.node.as_new_cluster.clone() {
            is_new = found.set_apart(&name)?;
        }
        let past = found.memory.as_ref().map(|memory| Past::of(memory, found.lease));
        let gone = found.memory.clone().filter(|memory| {
            let is_removed = |past: &Past| past.status == Status::Removed;
            memory.node == self.identity.node && past.as_ref().is_some_and(is_removed)
        });
        let is_gone = gone.is_some();
        let waits_for = past.as_ref().and_then(|past| past.cluster);
        let waiting_room = self.open_waiting_room(&found, waits_for, gone, listener)?;
        // A node that has left or was removed already reports that as its status.
        let tell = |fault: Fault| {
            if !is_gone {
                waiting_room.say(fault);
            }
        };
        let is_alone = (found.is_apart(), found.is_own());
        let (verdict, replies) = self.until_admitted(past.as_ref(), is_alone, tell).await;
        let is_apart = found.is_apart();
        let peers = waiting_room.close().await?;
        let applicant = self.applicant(None, (false, false), false);
        let aliases: Vec<Address> = applicant.aliases(&replies).cloned().collect();
        let seeds = self.without(&aliases);
        let has_cluster = past.as_ref().is_some_and(|past| past.cluster.is_some());
        let has_seeds = seeds.iter().any(|seed| *seed != self.identity.address);
        let mut entry = Entry {
            is_own: if has_cluster { found.is_own() } else { !has_seeds },
            memory: found.memory.take().filter(|_| is_new),
            seeds,
            behind: verdict == Verdict::Enter { behind: true },
            apart: found.apart.take().filter(|_| is_apart),
            past,
            place: found.place.take().unwrap_or(found.here),
            peers,
            is_of_first: found.is_of_first,
        };
        self.carry_out(verdict, &mut entry).await?;
        if let Some(past) = entry.past.as_mut().filter(|_| entry.behind) {
            // The stale lease has been handled. Clear it so that later checks do not report it
            // again.
            past.lease = None;
        }
        Ok(entry)
    }

    fn open_waiting_room(
        &self,
        found: &Found,
        waits_for: Option<ClusterId>,
        gone: Option<Persisted>,
        listener: &Listener,
    ) -> anyhow::Result<WaitingRoom> {
        let presence =
            Presence { life: self.life, waits_for, stays: found.is_apart() || found.is_own() };
        WaitingRoom::open(
            &self.identity,
            gone,
            presence,
            listener,
            self.clock.clone(),
            &self.secrets,
            found.is_of_first,
        )
    }

    /// Queries peers until the node is admitted, and returns the decision and their responses. Logs
    /// and reports each new rejection reason.
    async fn until_admitted(
        &mut self,
        past: Option<&Past>,
        is_alone: (bool, bool),
        tell: impl Fn(Fault),
    ) -> (Verdict, Replies) {
        let mut replies = Replies::new();
        let mut told = None;
        loop {
            let decided = self.decided.take();
            let applicant = self.applicant(past, is_alone, false);
            let verdict = match decided {
                Some(verdict) => verdict,
                None => consult(&self.wire, &applicant, applicant.first(), &mut replies).await,
            };
            let (fault, may_pass) = match verdict {
                Verdict::Wait(fault) => (fault, true),
                Verdict::Refuse(fault) => (fault, false),
                verdict => return (verdict, replies),
            };
            if told.as_ref() != Some(&fault) {
                tracing::error!(node = %self.identity.name, "{fault}");
                tell(fault.clone());
                told = Some(fault);
            }
            if !may_pass {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(AGAIN).await;
            replies.clear();
        }
    }

    /// Returns the seeds, with each alias of this node replaced by its advertised address.
    fn without(&self, aliases: &[Address]) -> Vec<Address> {
        let mine = |seed: &Address| match aliases.contains(seed) {
            true => self.identity.address.clone(),
            false => seed.clone(),
        };
        self.identity.seeds.iter().map(mine).collect()
    }

    /// Applies an admission decision, moving any data that the node must not start with into a
    /// subdirectory.
    async fn carry_out(&self, verdict: Verdict, entry: &mut Entry) -> anyhow::Result<()> {
        let node = &self.identity.name;
        match verdict {
            Verdict::Enter { behind: true } => {
                tracing::warn!(
                    %node,
                    "the others remember deeds of this node that its data directory does not: it is \
                     an older copy, or its disk was full. Nothing is to be done: they fill it before \
                     it counts"
                );
                if !self.keeps_strict {
                    self.set_strict_aside().await?;
                }
            }
            Verdict::Renew { behind_us } => {
                let dir = self.config.node.data_dir.clone();
                let memory = tokio::task::spawn_blocking(move || look(&dir)).await??.memory;
                let aside = self.set_aside(&format!("outdated-{:016x}", self.life.id)).await?;
                if self.keeps_strict {
                    let (dir, aside) = (self.config.node.data_dir.clone(), aside.clone());
                    tokio::task::spawn_blocking(move || sqlite::take_strict_back(&dir, &aside))
                        .await??;
                }
                tracing::error!(
                    %node,
                    hours = behind_us / 3_600_000_000,
                    aside = %aside.display(),
                    "the data directory is a copy from before deletions that may have been \
                     forgotten. Its items are set aside, and the others fill the node; delete them \
                     when it is whole again"
                );
                entry.memory = memory;
                entry.behind = true;
            }
            Verdict::Join { address, theirs } => {
                // The node joins the cluster of its seeds as a new member.
                entry.is_own = false;
                let ours = entry.past.take().and_then(|past| past.cluster);
                let ours = ours.map_or_else(String::new, |ours| ours.to_string());
                let aside = self.set_aside(&format!("{LEFT}{ours}")).await?;
                tracing::warn!(
                    %node, %address, %theirs, %ours,
                    aside = %aside.display(),
                    "this node was alone in a cluster of its own, and its seed belongs to another: \
                     it joins that one, and brings along what it took"
                );
            }
            _ => {}
        }
        Ok(())
    }

    async fn set_aside(&self, name: &str) -> anyhow::Result<PathBuf> {
        let (dir, name) = (self.config.node.data_dir.clone(), name.to_owned());
        Ok(tokio::task::spawn_blocking(move || sqlite::set_aside(&dir, &name)).await??)
    }

    /// Moves the strict-table data away, so that the node rejoins its Raft groups as a new member.
    /// With stale data it would vote as if it had never seen writes that it has acknowledged.
    async fn set_strict_aside(&self) -> anyhow::Result<()> {
        let dir = self.config.node.data_dir.clone();
        let name = format!("outdated-strict-{:016x}", self.life.id);
        let aside = tokio::task::spawn_blocking(move || sqlite::set_strict_aside(&dir, &name));
        if let Some(aside) = aside.await?? {
            tracing::warn!(
                node = %self.identity.name, aside = %aside.display(),
                "its older copy of strict tables is set aside; delete it when `kinfold cluster \
                 status` says that they lack nothing"
            );
        }
        Ok(())
    }

    /// Repeats the admission check periodically. Returns when the running node must stop and be
    /// admitted again.
    pub async fn watch(&mut self, node: &Node, entry: &Entry) {
        let mut dice = Dice::from_system();
        let pace = self.config.cluster.gossip_interval.min(LOOK);
        // Release 0.1 logs each query as a new peer connection, so such peers are queried rarely.
        let mut spared: BTreeMap<Address, u32> = BTreeMap::new();
        loop {
            tokio::time::sleep(pace).await;
            if node.is_strict_outdated() {
                self.keeps_strict = false;
                self.decided = Some(Verdict::Enter { behind: true });
                return;
            }
            let past = node.past(entry.past.as_ref());
            let identity = self.identity(&entry.seeds);
            let is_own = entry.is_own || node.has_strict_groups();
            let applicant = Applicant {
                identity: &identity,
                ..self.applicant(Some(&past), (entry.apart.is_some(), is_own), true)
            };
            spared.values_mut().for_each(|looks| *looks -= 1);
            spared.retain(|_, looks| *looks > 0);
            let mut ask = applicant.first();
            ask.retain(|address| !spared.contains_key(address));
            if past.cluster.is_some() && !past.others.is_empty() {
                // Query one random peer per round, which covers all peers over time.
                let chosen = dice.next_u64() as usize % ask.len().max(1);
                ask = ask.into_iter().skip(chosen).take(1).collect();
            }
            let mut replies = Replies::new();
            let mut verdict = consult(&self.wire, &applicant, ask, &mut replies).await;
            if verdict != (Verdict::Enter { behind: false }) {
                // A single peer may be wrong, so query all the others before stopping this node.
                let mut rest = applicant.first();
                rest.retain(|address| !replies.contains_key(address));
                verdict = consult(&self.wire, &applicant, rest, &mut replies).await;
            }
            let is_of_first =
                |reply: &Reply| matches!(reply, Reply::Says(said) if said.life.is_none());
            let of_first = replies.iter().filter(|(_, reply)| is_of_first(reply));
            spared.extend(of_first.map(|(address, _)| (address.clone(), SPARED_LOOKS)));
            let is_itself = applicant.aliases(&replies).next().is_some();
            if past.cluster.is_none() && is_itself {
                tracing::info!("a seed leads back to this node");
                return;
            }
            if verdict != (Verdict::Enter { behind: false }) {
                self.decided = Some(verdict);
                return;
            }
        }
    }
}

/// Queries peers until there is an admission decision. Terminates because no peer is queried twice
/// and the number of queried peers is bounded.
async fn consult(
    wire: &http::Identity,
    applicant: &Applicant<'_>,
    mut ask: Vec<Address>,
    replies: &mut Replies,
) -> Verdict {
    loop {
        let mut asking = JoinSet::new();
        for address in ask {
            let wire = wire.clone();
            asking.spawn(async move { (address.clone(), ask::ask(&wire, &address).await) });
        }
        let heard: BTreeMap<_, _> = asking.join_all().await.into_iter().collect();
        replies.extend(heard);
        match applicant.judge(replies) {
            Verdict::Ask(more) => ask = more,
            verdict => return verdict,
        }
    }
}
