//! Membership faults and not-ready reasons, with messages that include the remedy.

use std::sync::Arc;

use kinfold_causality::id::ClusterId;

use super::Address;

/// A membership problem that needs an operator's attention.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
pub enum MembershipFault {
    #[error(
        "{address} belongs to cluster {peer_cluster}, this node to {local_cluster}: one of them has a wrong seed \
         list, or its data directory comes from elsewhere"
    )]
    ClusterIdMismatch { address: Address, peer_cluster: ClusterId, local_cluster: ClusterId },
    #[error(
        "the data directory belongs to cluster {local_cluster}, but the seed {address} belongs to \
         cluster {peer_cluster}; nothing was changed. Clusters never merge. To keep this \
         cluster, remove that seed from node.seeds. To join the seed's cluster, use an empty \
         data_dir; `kinfold backup` and `kinfold restore` can migrate the items"
    )]
    SeedInOtherCluster { address: Address, peer_cluster: ClusterId, local_cluster: ClusterId },
    #[error(
        "the names {existing} and {rejected} give the same node id; {rejected} is not a member until \
         its node has another name"
    )]
    NodeIdCollision { existing: Arc<str>, rejected: Arc<str> },
    #[error("another node, at {address}, uses this node's name; give each node its own")]
    DuplicateName { address: Address },
    #[error(
        "the cluster has {partitions} partitions and {replicas} replicas since bootstrap; the \
         values in this node's config are ignored"
    )]
    RingConfigMismatch { partitions: u32, replicas: u32 },
    #[error("{address} sent a layout for another ring; it was ignored")]
    IncompatibleLayout { address: Address },
    #[error("the member list is full; {name} was not added")]
    TooManyMembers { name: Arc<str> },
    #[error(
        "the data directory belongs to another node; nothing in it was changed. Give this node \
         its own directory, or start it under the name that the directory has"
    )]
    ForeignDataDir,
    #[error(
        "a node that runs at {address} has this node's name and keeps it; nothing was changed \
         here. If this is another node, give it a name of its own; if its directory was moved \
         here, stop the one at {address}, then start this one again; if it is a copy, start it \
         with --as-new-cluster NAME"
    )]
    NameInUse { address: Address },
    #[error(
        "the data directory is a copy from {hours} hours before this node's last activity, and \
         tombstones may have been purged since; nothing was changed. The node starts \
         automatically when the other replicas of all its data are up and rebuilt. Without them: \
         restore a newer copy; or raise this node's reap_after above the copy's age, which keeps its \
         items but can bring back deleted ones; or empty the directory and lose what only this \
         node had"
    )]
    DataDirTooOld { hours: u64 },
    #[error("{address} and its cluster run a newer release; upgrade this node")]
    ReleaseTooOld { address: Address },
    #[error(
        "the node {}at {address} runs a release before {previous}; upgrade every node to {previous} \
         first, or stop all nodes and start them with this release",
        name.as_ref().map(|name| format!("{name} ")).unwrap_or_default(),
        previous = crate::format::release_name(crate::format::OLDEST_PEER),
    )]
    PeerTooOld { name: Option<Arc<str>>, address: Address },
    #[error("{0}")]
    Starting(StartupPhase),
    #[error("{address} sent an impossible incarnation of this node; it was ignored")]
    InvalidIncarnation { address: Address },
    #[error(
        "this node was removed from the cluster; to let it rejoin, stop it, empty its data \
         directory, start it"
    )]
    Removed,
}

/// What a node is doing before it takes part in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
pub enum StartupPhase {
    #[error("reading the data directory")]
    ReadingData,
    #[error("verifying this node's identity with its peers")]
    QueryingPeers,
    #[error("loading the modules")]
    LoadingModules,
}

/// The reason why a node is not ready to serve clients.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReadyReason {
    #[error("contacting the seeds to find a cluster")]
    DiscoveringCluster,
    #[error("no seed responds: {seeds}; check that one of them runs, and the seed list")]
    SeedsUnreachable { seeds: String },
    #[error(
        "the seeds know no cluster yet; {first_seed} bootstraps one when it is the first seed of \
         its own list"
    )]
    NoClusterYet { first_seed: Address },
    #[error(
        "this node is the first seed and has no cluster, so it waits for every other seed to answer \
         whether one exists; start {seeds}, or correct node.seeds"
    )]
    AwaitingSeeds { seeds: String },
    #[error("storing the newly bootstrapped cluster")]
    Bootstrapping,
    #[error("the cluster is forming: members wait for the next layout")]
    AwaitingLayout,
    #[error("joining: waiting for a layout that includes this node, then for its data")]
    Joining,
    #[error("waiting for the first gossip round since this node was down")]
    CatchingUp,
    #[error(
        "no other member responds, so requests that need more than one node fail here; check the \
         network and that the other nodes are running"
    )]
    Isolated,
    #[error(
        "this node cannot reach a quorum of replicas for most partitions, so most requests fail \
         here; check the network between zones and that the other nodes are running"
    )]
    QuorumUnreachable,
    #[error(
        "this node is being rebuilt from its peers; its replicas do not count towards quorums yet"
    )]
    Rebuilding,
    #[error("this node has left the cluster, and is notifying its peers")]
    AnnouncingDeparture,
    #[error("this node has left the cluster and may be stopped")]
    Left,
    #[error("{0}")]
    Fault(MembershipFault),
}

/// The reason why this node cannot start or stop leaving.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LeaveError {
    #[error(
        "this is the last node that is up in the cluster: no other node can take over its data; \
         stop it instead, or let another node join first"
    )]
    LastMember,
    #[error("this node has already left; to add it again, start it with an empty data directory")]
    HasLeft,
    #[error("this node has yet to store the cancellation of its leave; free disk space, and retry")]
    CancellationPending,
    #[error("this node is in no cluster")]
    NoCluster,
}

/// The reason why a node cannot be removed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RemoveError {
    #[error("no member has this name or id; GET /v1/cluster lists them")]
    UnknownNode,
    #[error(
        "{name} is up, and only a node that is down can be removed: decommission it \
         (`kinfold cluster leave` at that node), or stop it and retry when it is marked down"
    )]
    NodeIsUp { name: Arc<str> },
    #[error("this node is in no cluster")]
    NoCluster,
}
