//! Fault kinds and the `--faults` syntax for sets of them.
//!
//! A set round-trips through `Display` and `FromStr`. The error for an unknown name lists the valid
//! names.

use std::fmt;
use std::str::FromStr;

/// Declares [`FaultKind`] from its variants and their names.
macro_rules! fault_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// A kind of fault that the simulator can inject.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum FaultKind {
            $($(#[$doc])* $kind,)*
        }

        impl FaultKind {
            /// All kinds, in declaration order.
            pub const ALL: [FaultKind; [$($name),*].len()] = [$(FaultKind::$kind),*];

            /// Returns the kind's name in `--faults`.
            pub fn name(self) -> &'static str {
                [$($name),*][self as usize]
            }
        }
    };
}

fault_kinds! {
    /// All messages get higher latency and are reordered more often.
    Delay = "delay",
    Loss = "loss",
    Duplication = "duplication",
    /// One link drops all messages in one direction.
    OneWayCut = "one-way",
    /// A network partition, which may be asymmetric or have a bridge node that reaches both sides.
    Partition = "partition",
    /// Network links stall and buffer their messages, then resume one by one in random order
    /// (FoundationDB's "swizzle-clogging").
    Clog = "clog",
    /// All of a node's operations take twenty times as long.
    SlowNode = "slow-node",
    SlowDisk = "slow-disk",
    /// A process is paused while its clocks keep running.
    Pause = "pause",
    /// A process is killed in the middle of handling an event.
    Kill = "kill",
    /// A host loses power: it stops responding and loses unsynced writes.
    PowerLoss = "power-loss",
    DiskFull = "disk-full",
    ReadErrors = "read-errors",
    /// A node's wall clock jumps forwards or backwards.
    ClockStep = "clock-step",
    /// Clocks have an offset and run fast for the entire run.
    ClockDrift = "clock-drift",
    /// A node's merge modules trap, decline to merge or are missing.
    ModuleFailure = "modules",
    /// A node's disk is erased.
    Wipe = "wipe",
    /// A node's disk is rolled back to an earlier image, including its identity.
    DiskRollback = "old-copy",
    /// A stored row becomes unreadable.
    Corruption = "corruption",
    /// A new node joins the cluster.
    Join = "join",
    /// An operator decommissions a node.
    Leave = "leave",
    /// A node fails permanently and is removed from the cluster.
    Remove = "remove",
    /// A host loses power during I/O, so that only some files get their pending writes.
    TornWrites = "torn-writes",
    /// A disk acknowledges fsync without persisting the data, and then loses power.
    LyingDisk = "lying-disk",
    /// A second node starts from a copy of a node's disk, while the original is running or
    /// considered dead.
    ClonedNode = "twin",
    /// A node is started once under a wrong name.
    WrongName = "wrong-name",
    /// A disk is restored from a snapshot that was taken while its node ran.
    SnapshotRollback = "snapshot",
    /// The first seed node starts with an empty disk while isolated, and must not bootstrap a
    /// second cluster.
    IsolatedBootstrap = "founding",
    /// A node has the wrong cluster secret, so peer authentication fails.
    WrongSecret = "wrong-secret",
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
