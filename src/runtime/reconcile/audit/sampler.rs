//! Decides which merges to audit. It performs no I/O, and reads no clock.
//!
//! The first conflicts of each deployment are all audited. After that, the audit earns a share of the
//! CPU time that the node uses, and takes the next conflict whenever it has some left.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::ModuleRequest;

use crate::laws::StoredItem;

/// The number of conflicts of a new deployment that are audited regardless of the share, and the CPU time
/// that they may take. A mistake that affects one conflict in 50 is found with a probability of 99 %.
pub(super) const INITIAL_AUDITS: u32 = 256;
pub(super) const INITIAL_CPU_TIME: Duration = Duration::from_secs(10);
/// Afterwards, the audit gets one part in this many of the node's CPU time. That leaves a margin below
/// 1 % for waking its thread.
pub(super) const CPU_SHARE_DIVISOR: u32 = 125;
/// The most CPU time that the audit can save up, which limits its bursts.
const MAX_CREDIT: Duration = Duration::from_millis(50);
/// The maximum size of the queued siblings. A larger conflict is never audited.
pub const MAX_QUEUED_BYTES: usize = 16 << 20;
/// The size that a queued conflict counts as at least, which bounds their number.
const MIN_SAMPLE_BYTES: usize = 16 << 10;
/// The number of audited conflicts that are remembered, so that the reads of one count only once.
const RECENT_CONFLICTS: usize = 256;
/// The number of deployments that are remembered: four for each table that a cluster can have. Beyond
/// that, an arbitrary one is forgotten, and counts as new.
const MAX_DEPLOYMENTS: usize = 4096;

/// A hash of a module version, a table and its options.
type Deployment = u64;

/// What pays for an audit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Payer {
    NewDeployment(Deployment),
    Share,
}

/// A conflict that waits for its audit.
pub(super) struct Sample {
    pub digest: Digest,
    pub item: StoredItem,
    pub payer: Payer,
}

/// What a deployment has used of its initial allowance.
#[derive(Default)]
struct Usage {
    audits: u32,
    cpu_time: Duration,
}

#[derive(Default)]
pub(super) struct Sampler {
    deployments: BTreeMap<Deployment, Usage>,
    recent_conflicts: VecDeque<u64>,
    queue: VecDeque<Sample>,
    queued_bytes: usize,
    /// The node's CPU time at the last [`Self::add_credit`].
    node_time: Duration,
    /// The CPU time that the share has earned and paid. An audit may overdraw it.
    earned: Duration,
    paid: Duration,
    /// Whether the share has a sample whose cost is not known yet.
    has_unpaid_sample: bool,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Sampler {
    /// Queues the request's siblings if they are to be audited, and returns whether they are.
    pub fn offer(&mut self, request: &ModuleRequest) -> bool {
        let deployment = hash((request.digest, request.key.table(), &request.options));
        let is_new = self
            .deployments
            .get(&deployment)
            .is_none_or(|usage| usage.audits < INITIAL_AUDITS && usage.cpu_time < INITIAL_CPU_TIME);
        let has_credit = self.earned > self.paid && !self.has_unpaid_sample;
        let bytes = request.stored_bytes().max(MIN_SAMPLE_BYTES);
        if !(is_new || has_credit) || self.queued_bytes + bytes > MAX_QUEUED_BYTES {
            return false;
        }
        let dots = Vec::from_iter(request.siblings.iter().map(|sibling| sibling.dot));
        let conflict = hash((deployment, &request.key, dots));
        if self.recent_conflicts.contains(&conflict) {
            return false;
        }
        self.recent_conflicts.truncate(RECENT_CONFLICTS - 1);
        self.recent_conflicts.push_front(conflict);

        let payer = if is_new {
            if self.deployments.len() == MAX_DEPLOYMENTS {
                self.deployments.pop_first();
            }
            self.deployments.entry(deployment).or_default().audits += 1;
            Payer::NewDeployment(deployment)
        } else {
            self.has_unpaid_sample = true;
            Payer::Share
        };
        self.queued_bytes += bytes;
        self.queue.push_back(Sample { digest: request.digest, item: request.into(), payer });
        true
    }

    /// Returns the next conflict to audit. The caller must then [charge](Self::charge) its cost.
    pub fn pop(&mut self) -> Option<Sample> {
        loop {
            let sample = self.queue.pop_front()?;
            self.queued_bytes -= sample.item.value_bytes().max(MIN_SAMPLE_BYTES);
            let Payer::NewDeployment(deployment) = sample.payer else { return Some(sample) };
            if self
                .deployments
                .get(&deployment)
                .is_none_or(|usage| usage.cpu_time < INITIAL_CPU_TIME)
            {
                return Some(sample);
            }
        }
    }

    /// Records the CPU time of an audit.
    pub fn charge(&mut self, payer: Payer, cpu_time: Duration) {
        match payer {
            Payer::NewDeployment(deployment) => {
                self.deployments.entry(deployment).and_modify(|usage| usage.cpu_time += cpu_time);
            }
            Payer::Share => (self.paid, self.has_unpaid_sample) = (self.paid + cpu_time, false),
        }
    }

    /// Takes the share of what the node has used since the last call. `node_time` is its total CPU time.
    pub fn add_credit(&mut self, node_time: Duration) {
        let share = node_time.saturating_sub(self.node_time) / CPU_SHARE_DIVISOR;
        self.earned = (self.earned + share).min(self.paid + MAX_CREDIT);
        self.node_time = node_time;
    }
}
