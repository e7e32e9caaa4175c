//! The kinds of faults, and sets of them as people write them.
//!
//! Promises: a set can be read from the text that it prints; the error for an unknown name lists
//! the known ones.

use std::fmt;
use std::str::FromStr;

/// One kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultKind {
    /// All messages take long, and overtake one another more often than usual.
    Delay,
    Loss,
    Duplication,
    /// One link carries nothing, one way.
    OneWay,
    /// Two groups cannot reach each other, or only one way, or only through one node that reaches
    /// both.
    Partition,
    /// The links of some nodes hold back their messages, beginning one after the other, and release
    /// them in another order (FoundationDB's swizzle-clogging).
    Clog,
    /// Everything that a node does takes twenty times as long.
    SlowNode,
    SlowDisk,
    /// A process is paused, while its clocks go on.
    Pause,
    /// A process is killed at some event, before it has completed it.
    Kill,
    /// A machine falls silent, and loses what its durability does not promise.
    PowerLoss,
    DiskFull,
    ReadErrors,
    /// A wall clock is set forwards or back.
    ClockStep,
    /// Clocks are wrong and too fast from the beginning.
    ClockDrift,
    /// A node's modules trap, decline or are missing.
    Modules,
    /// A node loses its disk.
    Wipe,
    /// A node gets an old copy of its disk back, including its identity.
    OldCopy,
    /// A stored row cannot be read any more.
    Corruption,
    /// A further node joins.
    Join,
    /// An operator asks a node to leave.
    Leave,
    /// A node dies for good, and is removed.
    Remove,
    /// A machine falls silent while its store is being written: some files have their changes,
    /// others do not.
    TornWrites,
    /// A disk claims to have synced data that it has not; then its power fails.
    LyingDisk,
    /// A copy of a node's disk is started elsewhere, while the node runs or counts as dead.
    Twin,
    /// A node is started once under a wrong name.
    WrongName,
    /// A disk is restored from a snapshot that was taken while its node ran.
    Snapshot,
    /// The first seed starts with an empty disk, before it can reach another node.
    Founding,
    /// A node is started with another secret than the others, so they refuse each other.
    WrongSecret,
}

impl FaultKind {
    pub const ALL: [FaultKind; 29] = [
        FaultKind::Delay,
        FaultKind::Loss,
        FaultKind::Duplication,
        FaultKind::OneWay,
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
        FaultKind::Modules,
        FaultKind::Wipe,
        FaultKind::OldCopy,
        FaultKind::Corruption,
        FaultKind::Join,
        FaultKind::Leave,
        FaultKind::Remove,
        FaultKind::TornWrites,
        FaultKind::LyingDisk,
        FaultKind::Twin,
        FaultKind::WrongName,
        FaultKind::Snapshot,
        FaultKind::Founding,
        FaultKind::WrongSecret,
    ];

    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Delay => "delay",
            FaultKind::Loss => "loss",
            FaultKind::Duplication => "duplication",
            FaultKind::OneWay => "one-way",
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
            FaultKind::Modules => "modules",
            FaultKind::Wipe => "wipe",
            FaultKind::OldCopy => "old-copy",
            FaultKind::Corruption => "corruption",
            FaultKind::Join => "join",
            FaultKind::Leave => "leave",
            FaultKind::Remove => "remove",
            FaultKind::TornWrites => "torn-writes",
            FaultKind::LyingDisk => "lying-disk",
            FaultKind::Twin => "twin",
            FaultKind::WrongName => "wrong-name",
            FaultKind::Snapshot => "snapshot",
            FaultKind::Founding => "founding",
            FaultKind::WrongSecret => "wrong-secret",
        }
    }
}

/// Some kinds of faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FaultSet(u32);

impl FaultSet {
    pub const NONE: FaultSet = FaultSet(0);

    pub fn of(kinds: &[FaultKind]) -> Self {
        kinds.iter().fold(FaultSet::NONE, |set, kind| set.with(*kind))
    }

    pub fn with(self, kind: FaultKind) -> Self {
        FaultSet(self.0 | 1 << kind as u32)
    }

    pub fn without(self, kind: FaultKind) -> Self {
        FaultSet(self.0 & !(1 << kind as u32))
    }

    pub fn has(self, kind: FaultKind) -> bool {
        self.0 & (1 << kind as u32) != 0
    }

    pub fn has_any(self, kinds: &[FaultKind]) -> bool {
        self.0 & FaultSet::of(kinds).0 != 0
    }

    pub fn kinds(self) -> impl Iterator<Item = FaultKind> {
        FaultKind::ALL.into_iter().filter(move |kind| self.has(*kind))
    }
}

impl fmt::Display for FaultSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.kinds().map(FaultKind::name).collect();
        f.write_str(if names.is_empty() { "none" } else { "" })?;
        f.write_str(&names.join(","))
    }
}

/// The text is no name of a fault.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("no fault is called {name:?}; there are: {}", FaultSet::of(&FaultKind::ALL))]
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
