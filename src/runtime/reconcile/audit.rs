//! Repeats a sample of a node's real merges reversed, repeated and regrouped, and records a module
//! whose results differ.
//!
//! The sample is taken from the requests to the module, because a merge on write replaces the siblings.
//!
//! Guarantees: the audit only reports. It changes no response, and a request waits only for its
//! siblings to be queued. `sampler` bounds the CPU time and the memory.

mod sampler;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, thread};

use kinfold_base::clock::Clock;
use kinfold_base::simulated;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::ModuleRequest;
use kinfold_protocol::module_violations::{MAX_VIOLATIONS, ModuleViolation};
use rustix::time::{ClockId, clock_gettime};

pub use self::sampler::MAX_QUEUED_BYTES;
use self::sampler::{Sample, Sampler};
use crate::laws::{self, Counterexample, StoredItem};
use crate::wasm::{Sandbox, take_debug_output};
use crate::{ModuleCallback, ModuleRunner, ModuleStats, cancellation};

/// The maximum size of the siblings that are kept with a violation, so that all violations of a node
/// take at most 16 MiB.
const MAX_COUNTEREXAMPLE_BYTES: usize = 1 << 20;
/// The maximum length of a violation's description.
const MAX_DESCRIPTION_BYTES: usize = 8 << 10;
/// How often an idle audit learns how much CPU time the node has used.
const CREDIT_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which the audit of one merge is abandoned.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The audit yields to requests, but not so much that it would hold shared memory for long.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// The violations that this node has found: the first of each module version in each table.
#[derive(Default)]
pub struct ViolationLog(Mutex<VecDeque<ModuleViolation>>);

impl ViolationLog {
    /// Returns the newest [`MAX_VIOLATIONS`], oldest first.
    pub fn entries(&self) -> Vec<ModuleViolation> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    fn record(&self, at_us: u64, digest: Digest, item: StoredItem, found: &Counterexample) {
        let mut violations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_same = |known: &&mut ModuleViolation| {
            (known.digest, known.key.table(), &known.options)
                == (digest, item.key.table(), &item.options)
        };
        if let Some(known) = violations.iter_mut().find(is_same) {
            known.count += 1;
            return;
        }
        let law = found.law.name();
        tracing::warn!(
            %digest, table = %item.table, law,
            "a module violates a merge law on real data; see `kinfold reconciler failures`"
        );
        let mut description = found.report_case();
        description.truncate(description.floor_char_boundary(MAX_DESCRIPTION_BYTES));
        let is_kept = item.value_bytes() <= MAX_COUNTEREXAMPLE_BYTES;
        let siblings = item.siblings.into_iter().filter(|_| is_kept).map(|mut sibling| {
            // A value may be a slice of a much larger buffer.
            sibling.version.value = sibling.version.value.map(|value| value.to_vec().into());
            (sibling.dot, sibling.version)
        });
        if violations.len() == MAX_VIOLATIONS {
            violations.pop_front();
        }
        violations.push_back(ModuleViolation {
            at_us,
            digest,
            table: item.table,
            options: item.options,
            key: item.key,
            law: law.into(),
            count: 1,
            description: description.into(),
            siblings: siblings.collect(),
        });
    }
}

/// Wraps a module runner, and audits a sample of its merges.
pub struct AuditRunner {
    inner: Arc<dyn ModuleRunner>,
    auditor: Arc<Auditor>,
    /// Whether a simulation runs each audit at once, instead of a thread.
    is_simulated: bool,
}

struct Auditor {
    sandbox: Arc<Sandbox>,
    clock: Arc<dyn Clock>,
    /// `None` once the runner has been dropped.
    sampler: Mutex<Option<Sampler>>,
    sample_available: Condvar,
}

impl AuditRunner {
    /// Starts the audit's thread. Violations are recorded in `sandbox`, which must be that of `inner`.
    pub fn start(
        inner: Arc<dyn ModuleRunner>,
        sandbox: Arc<Sandbox>,
        clock: Arc<dyn Clock>,
    ) -> io::Result<Self> {
        let (sampler, sample_available) = (Mutex::new(Some(Sampler::default())), Condvar::new());
        let auditor = Arc::new(Auditor { sandbox, clock, sampler, sample_available });
        let is_simulated = simulated::is_active();
        if !is_simulated {
            let auditor = auditor.clone();
            thread::Builder::new().name("audit".to_owned()).spawn(move || auditor.run())?;
        }
        Ok(AuditRunner { inner, auditor, is_simulated })
    }
}

impl ModuleRunner for AuditRunner {
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
        // A fallback version is expected to fail on the states of other versions.
        let is_merge = request.siblings.len() > 1 && !request.is_fallback_module;
        if is_merge && self.auditor.lock().as_mut().is_some_and(|sampler| sampler.offer(&request)) {
            self.auditor.sample_available.notify_one();
            if self.is_simulated {
                let sample = self.auditor.lock().as_mut().and_then(Sampler::pop);
                sample.into_iter().for_each(|sample| self.auditor.audit(sample));
            }
        }
        self.inner.submit(request, callback);
    }
}

impl Drop for AuditRunner {
    fn drop(&mut self) {
        *self.auditor.lock() = None;
        self.auditor.sample_available.notify_one();
    }
}

fn cpu_time(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

impl Auditor {
    fn lock(&self) -> MutexGuard<'_, Option<Sampler>> {
        self.sampler.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Audits the samples until the runner is dropped.
    fn run(self: Arc<Self>) {
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
            tracing::warn!(%error, "failed to lower the priority of the audit");
        }
        while let Some(sample) = self.next_sample() {
            let (start, payer, auditor) =
                (cpu_time(ClockId::ThreadCPUTime), sample.payer, self.clone());
            let is_running = move || auditor.lock().is_some();
            cancellation::run_cancellable(AUDIT_TIMEOUT, is_running, || self.audit(sample));
            if let Some(sampler) = self.lock().as_mut() {
                sampler.charge(payer, cpu_time(ClockId::ThreadCPUTime).saturating_sub(start));
            }
        }
    }

    /// Waits for a sample. Returns `None` once the runner has been dropped.
    fn next_sample(&self) -> Option<Sample> {
        loop {
            let node_time = cpu_time(ClockId::ProcessCPUTime);
            let mut guard = self.lock();
            let sampler = guard.as_mut()?;
            sampler.add_credit(node_time);
            if let Some(sample) = sampler.pop() {
                return Some(sample);
            }
            drop(self.sample_available.wait_timeout(guard, CREDIT_INTERVAL));
        }
    }

    fn audit(&self, Sample { digest, item, .. }: Sample) {
        let Some(module) = self.sandbox.get_module(digest) else { return };
        let result = laws::check_conflict(&self.sandbox, &module, &item);
        drop(take_debug_output());
        let table = item.table.clone();
        if let Err(counterexample) = result {
            self.sandbox.violations.record(self.clock.now().wall_us, digest, item, &counterexample);
        }
        module.count(&table, ModuleStats { audits: 1, ..ModuleStats::default() });
    }
}
