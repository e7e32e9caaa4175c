//! What a node shows of itself and of the cluster. It is the view of this node, and may be a gossip
//! round old.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::{ModuleFigures, Node, Trouble};
use crate::format::release;
use crate::logging;
use crate::metrics::{self, Family, NodeState, Samples};
use crate::protocol::access::Posture;
use crate::protocol::catalog::Digest;
use crate::protocol::id::{ItemKey, NodeId, Partition, Position, TableId};
use crate::protocol::membership::Status;

/// What `GET /v1/cluster` shows.
#[derive(Clone, Debug)]
pub struct ClusterView {
    pub node: Arc<str>,
    pub cluster: Option<String>,
    pub layout_version: u64,
    /// The version of the layout that reads go by. It is that of the latest layout, except while
    /// that layout's data is on its way.
    pub layout_read: u64,
    pub members: Vec<MemberView>,
    /// Partitions with fewer live holders than they should have, by the layout that reads go by.
    /// They should have as many as there are replicas, or members where those are fewer.
    pub under_replicated: u64,
    /// Items that this node holds of partitions that it does not own, including those that it keeps
    /// as a stand-in.
    pub strays: u64,
    /// The transfers that fill this node.
    pub transfers: Vec<TransferView>,
}

/// How far a transfer from another node to this one has come.
#[derive(Clone, Debug)]
pub struct TransferView {
    pub from: Arc<str>,
    pub to: Arc<str>,
    pub partitions_done: u64,
    pub partitions: u64,
}

/// One member as this node sees it.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub node: Arc<str>,
    pub address: Arc<str>,
    /// The member's release, like `0.2`.
    pub release: &'static str,
    /// joining, up, leaving or removed.
    pub status: &'static str,
    pub up: bool,
    pub zone: Arc<str>,
    pub weight: f64,
    pub partitions: u64,
    /// Hints that this node holds for the member.
    pub hints: u64,
    /// How far its clock is ahead of this node's, as gossip shows; none before the first round.
    pub clock_offset_us: Option<i64>,
    /// How closed the member says it is.
    pub posture: Posture,
}

/// What `GET /v1/cluster/ring/{table}/{partition_key}` shows.
#[derive(Clone, Debug)]
pub struct RingView {
    pub position: Position,
    pub partition: Partition,
    /// Names in order; the first `n` are primaries.
    pub preference: Vec<PreferenceView>,
}

/// What `GET /v1/cluster/ring` shows.
#[derive(Clone, Debug)]
pub struct OwnersView {
    /// The node whose view this is.
    pub node: Arc<str>,
    pub cluster: Option<String>,
    /// The version of the layout that reads go by.
    pub layout: u64,
    /// Names and addresses.
    pub nodes: Vec<(Arc<str>, Arc<str>)>,
    /// For each partition its owners, by their place in `nodes`, the preferred first.
    pub owners: Vec<Vec<u32>>,
}

/// One place of a preference list.
#[derive(Clone, Debug)]
pub struct PreferenceView {
    pub node: Arc<str>,
    pub address: Arc<str>,
    pub up: bool,
    pub primary: bool,
}

impl Node {
    /// About how many bytes an item's versions have together, if this node stores them and they are
    /// many; else 0.
    pub fn weight(&self, key: &ItemKey) -> u64 {
        self.ports.store.weight(key)
    }

    /// The weight of the heaviest item of a table.
    pub fn heaviest(&self, table: TableId) -> u64 {
        self.ports.store.heaviest(table)
    }

    /// This node's view of the cluster.
    pub fn cluster_view(&self) -> ClusterView {
        let machine = self.machine.lock();
        let membership = machine.membership();
        let me = membership.me().node;
        let layout = membership.layout();
        let mut members: Vec<MemberView> = membership
            .members()
            .filter(|member| member.status != Status::Removed)
            .map(|member| MemberView {
                node: member.name.clone(),
                address: member.address.clone(),
                release: release(member.wire_version),
                status: member.status.as_str(),
                up: machine.is_up(member.node),
                zone: member.zone.clone(),
                weight: f64::from(member.weight_milli) / 1000.0,
                partitions: layout
                    .map_or(0, |layout| layout.partitions_of(member.node).count() as u64),
                hints: machine.hints_held(member.node),
                clock_offset_us: if member.node == me {
                    Some(0)
                } else {
                    membership.clock_offset_us(member.node, machine.now())
                },
                posture: member.posture,
            })
            .collect();
        members.sort_by(|left, right| left.node.cmp(&right.node));
        let under_replicated = membership.reading().map_or(0, |layout| {
            let wanted = members.len().min(layout.replicas() as usize);
            (0..layout.partitions())
                .filter(|&partition| {
                    // A replica that is still being filled does not count.
                    let live = layout.holders(Partition(partition)).filter(|&node| {
                        machine.is_up(node) && (node != me || membership.is_filled())
                    });
                    live.count() < wanted
                })
                .count() as u64
        });
        let name_of = |node| {
            let member = membership.member(node);
            member.map_or_else(|| Arc::from(node.to_string()), |member| member.name.clone())
        };
        let transfers = machine
            .transfers()
            .into_iter()
            .map(|transfer| TransferView {
                from: name_of(transfer.from),
                to: self.name.clone(),
                partitions_done: transfer.done,
                partitions: transfer.total,
            })
            .collect();
        ClusterView {
            node: self.name.clone(),
            cluster: membership.cluster().map(|cluster| cluster.to_string()),
            layout_version: layout.map_or(0, |layout| layout.version()),
            layout_read: membership.reading().map_or(0, |layout| layout.version()),
            members,
            under_replicated,
            strays: machine.strays(),
            transfers,
        }
    }

    /// The number of partitions, and of nodes that hold each. Both are fixed when the cluster is
    /// founded. None before they are known.
    pub fn shape(&self) -> Option<(u32, u32)> {
        let machine = self.machine.lock();
        let layout = machine.membership().layout()?;
        Some((layout.partitions(), layout.replicas()))
    }

    /// Which nodes hold an item; none before a layout is known, or if there is no such table.
    pub fn ring_view(&self, table: &str, partition_key: &[u8]) -> Option<RingView> {
        let machine = self.machine.lock();
        let definition = machine.tables().get(table)?.definition.clone();
        let ring = machine.reading_ring()?;
        let position = Position::of(table, partition_key);
        let partition = ring.partition(position);
        let membership = machine.membership();
        let preference = ring
            .preference(partition)
            .iter()
            .enumerate()
            .map(|(place, &node)| {
                let member = membership.member(node);
                PreferenceView {
                    node: member.map_or_else(|| node.to_string().into(), |m| m.name.clone()),
                    address: member.map_or_else(|| "".into(), |m| m.address.clone()),
                    up: machine.is_up(node),
                    primary: place < definition.n as usize,
                }
            })
            .collect();
        Some(RingView { position, partition, preference })
    }

    /// Which nodes own which partitions; none before a layout is known.
    pub fn owners_view(&self) -> Option<OwnersView> {
        let (cluster, layout, nodes) = {
            let machine = self.machine.lock();
            let layout = machine.reading_ring()?.layout().clone();
            let membership = machine.membership();
            let named = |node: &NodeId| match membership.member(*node) {
                Some(member) => (member.name.clone(), member.address.clone()),
                None => (Arc::from(node.to_string()), Arc::from("")),
            };
            let nodes = layout.nodes().iter().map(named).collect();
            let cluster = membership.cluster().map(|cluster| cluster.to_string());
            (cluster, layout, nodes)
        };
        let owners = |partition| layout.holder_indices(Partition(partition));
        Some(OwnersView {
            node: self.name.clone(),
            cluster,
            layout: layout.version(),
            nodes,
            owners: (0..layout.partitions())
                .map(|partition| owners(partition).iter().map(|&at| at.into()).collect())
                .collect(),
        })
    }

    /// The bytes of a module that this node holds.
    pub fn module_bytes(&self, digest: Digest) -> Option<Bytes> {
        self.ports.modules.bytes(digest).unwrap_or_else(|error| {
            tracing::warn!(%digest, %error, "a module cannot be read");
            None
        })
    }

    /// How a module has fared on this node.
    pub fn module_health(&self, digest: Digest) -> ModuleFigures {
        self.ports.modules.health(digest)
    }

    /// The modules that have failed on this node, and how.
    pub fn troubles(&self) -> BTreeMap<Digest, Trouble> {
        self.ports.guests.troubles()
    }

    /// Everything that `/metrics` shows, as Prometheus text.
    pub fn metrics_text(&self) -> String {
        let counters = self.machine.lock().counters();
        let cluster = self.cluster_view();
        let of_members =
            |name, help, samples| Family { name, help, samples: Samples::Gauge(samples) };
        let members = cluster.members.iter();
        let access = members.clone().map(|member| {
            let mode = member.posture.mode.to_string();
            let labels = vec![("node", member.node.to_string()), ("mode", mode)];
            (labels, 1.0)
        });
        let up = members.map(|member| {
            let labels = vec![("node", member.node.to_string())];
            (labels, f64::from(u8::from(member.up)))
        });
        let seen = [
            of_members(
                "kinfold_member_access",
                "What becomes of those without a key at each member",
                access.collect(),
            ),
            of_members(
                "kinfold_member_up",
                "Whether each member seems to be up from here",
                up.collect(),
            ),
        ];
        let mut families = metrics::of_node(&NodeState {
            cluster,
            is_ready: self.invitation().is_ok(),
            started_s: self.started_us as f64 / 1e6,
        });
        families.extend(metrics::of_process());
        families.extend(self.ports.metrics.of_tables(self.tables().values()));
        families.extend(metrics::of_machine(&counters));
        families.extend(metrics::of_store(&self.ports.store.figures()));
        let health = self.ports.modules.all_health();
        families.extend(metrics::of_modules(&health));
        families.extend(metrics::of_reconcilers(&self.catalog(), &health, &self.troubles()));
        families.push(Family {
            name: "kinfold_log_lines_dropped",
            help: "Lines of this process's log that nobody read in time",
            samples: Samples::Counter(vec![(Vec::new(), logging::dropped_lines())]),
        });
        families.extend(seen);
        self.ports.metrics.text(&families)
    }
}
