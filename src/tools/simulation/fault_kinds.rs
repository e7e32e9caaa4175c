//! Fault kinds and the `--faults` syntax for sets of them.
//!
//! A set round-trips through `Display` and `FromStr`. The error for an unknown name lists the valid
//! names.

use std::fmt;
use std::str::FromStr;

/// A kind of fault that the simulator can inject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultKind {
    /// All messages get higher latency and are reordered more often.
    Delay,
    Loss,
    Duplication,
    /// One link drops all messages in one direction.
    OneWayCut,
    /// A network partition, which may be asymmetric or have a bridge node that reaches both sides.
    Partition,
    /// Network links stall and buffer their messages, then resume one by one in random order
    /// (FoundationDB's "swizzle-clogging").
    Clog,
    /// All of a node's operations take twenty times as long.
    SlowNode,
    SlowDisk,
    /// A process is paused while its clocks keep running.
    Pause,
    /// A process is killed in the middle of handling an event.
    Kill,
    /// A host loses power: it stops responding and loses unsynced writes.
    PowerLoss,
    DiskFull,
    ReadErrors,
    /// A node's wall clock jumps forwards or backwards.
    ClockStep,
    /// Clocks have an offset and run fast for the entire run.
    ClockDrift,
    /// A node's merge modules trap, decline to merge or are missing.
    ModuleFailure,
    /// A node's disk is erased.
    Wipe,
    /// A node's disk is rolled back to an earlier image, including its identity.
    DiskRollback,
    /// A stored row becomes unreadable.
    Corruption,
    /// A new node joins the cluster.
    Join,
    /// An operator decommissions a node.
    Leave,
    /// A node fails permanently and is removed from the cluster.
    Remove,
    /// A host loses power during I/O, so that only some files get their pending writes.
    TornWrites,
    /// A disk acknowledges fsync without persisting the data, and then loses power.
    LyingDisk,
    /// A second node starts from a copy of a node's disk, while the original is running or
    /// considered dead.
    ClonedNode,
    /// A node is started once under a wrong name.
    WrongName,
    /// A disk is restored from a snapshot that was taken while its node ran.
    SnapshotRollback,
    /// The first seed node starts with an empty disk while isolated, and may bootstrap a second
    /// cluster.
    IsolatedBootstrap,
    /// A node has the wrong cluster secret, so peer authentication fails.
    WrongSecret,
}

impl FaultKind {
    pub const ALL: [FaultKind; 29] = [
        FaultKind::Delay,
        FaultKind::Loss,
        FaultKind::Duplication,
        FaultKind::OneWayCut,
        FaultKind::Partition,
        FaultKind::Clog,
        FaultKind::SlowNode,
        FaultKind::SlowDisk,
        FaultKind::Pause,
        FaultKind::Kill,
        FaultKind::PowerLoss,
        FaultKind::DiskFull,
        FaultKind::ReadErrors,
        FaultKind::ClockStep,
        FaultKind::ClockDrift,
        FaultKind::ModuleFailure,
        FaultKind::Wipe,
        FaultKind::DiskRollback,
        FaultKind::Corruption,
        FaultKind::Join,
        FaultKind::Leave,
        FaultKind::Remove,
        FaultKind::TornWrites,
        FaultKind::LyingDisk,
        FaultKind::ClonedNode,
        FaultKind::WrongName,
        FaultKind::SnapshotRollback,
        FaultKind::IsolatedBootstrap,
        FaultKind::WrongSecret,
    ];

    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Delay => "delay",
            FaultKind::Loss => "loss",
            FaultKind::Duplication => "duplication",
            FaultKind::OneWayCut => "one-way",
            FaultKind::Partition => "partition",
            FaultKind::Clog => "clog",
            FaultKind::SlowNode => "slow-node",
            FaultKind::SlowDisk => "slow-disk",
            FaultKind::Pause => "pause",
            FaultKind::Kill => "kill",
            FaultKind::PowerLoss => "power-loss",
            FaultKind::DiskFull => "disk-full",
            FaultKind::ReadErrors => "read-errors",
            FaultKind::ClockStep => "clock-step",
            FaultKind::ClockDrift => "clock-drift",
            FaultKind::ModuleFailure => "modules",
            FaultKind::Wipe => "wipe",
            FaultKind::DiskRollback => "old-copy",
            FaultKind::Corruption => "corruption",
            FaultKind::Join => "join",
            FaultKind::Leave => "leave",
            FaultKind::Remove => "remove",
            FaultKind::TornWrites => "torn-writes",
            FaultKind::LyingDisk => "lying-disk",
            FaultKind::ClonedNode => "twin",
            FaultKind::WrongName => "wrong-name",
            FaultKind::SnapshotRollback => "snapshot",
            FaultKind::IsolatedBootstrap => "founding",
            FaultKind::WrongSecret => "wrong-secret",
        }
    }
}

/// A bit set of fault kinds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FaultSet(u32);

impl FaultSet {
    pub const NONE: FaultSet = FaultSet(0);

    pub fn from_kinds(kinds: &[FaultKind]) -> Self {
        kinds.iter().fold(FaultSet::NONE, |set, kind| set.with(*kind))
    }

    pub fn with(self, kind: FaultKind) -> Self {
        FaultSet(self.0 | 1 << kind as u32)
    }

    pub fn without(self, kind: FaultKind) -> Self {
        FaultSet(self.0 & !(1 << kind as u32))
    }

    pub fn contains(self, kind: FaultKind) -> bool {
        self.0 & (1 << kind as u32) != 0
    }

    pub fn contains_any(self, kinds: &[FaultKind]) -> bool {
        self.0 & FaultSet::from_kinds(kinds).0 != 0
    }

    pub fn kinds(self) -> impl Iterator<Item = FaultKind> {
        FaultKind::ALL.into_iter().filter(move |kind| self.contains(*kind))
    }
}

impl fmt::Display for FaultSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.kinds().map(FaultKind::name).collect();
        f.write_str(if names.is_empty() { "none" } else { "" })?;
        f.write_str(&names.join(","))
    }
}

/// Error for an unrecognized fault name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unknown fault {name:?}; supported faults: {}", FaultSet::from_kinds(&FaultKind::ALL))]
pub struct UnknownFault {
    name: String,
}

impl FromStr for FaultSet {
    type Err = UnknownFault;

    fn from_str(text: &str) -> Result<Self, UnknownFault> {
        if text == "none" {
            return Ok(FaultSet::NONE);
        }
        let mut set = FaultSet::NONE;
        for name in text.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let kind = FaultKind::ALL.into_iter().find(|kind| kind.name() == name);
            set = set.with(kind.ok_or_else(|| UnknownFault { name: name.to_owned() })?);
        }
        Ok(set)
    }
}
