//! Merges saved [Automerge](https://automerge.org) documents.

use automerge::transaction::Transactable;
use automerge::{ActorId, AutoCommit, ROOT};
use kinfold_reconciler::{Item, Outcome, Reconciler, SampleRng, SemanticEq, Sibling, fold_values};

/// A merge that keeps the changes of all siblings.
pub struct Documents;

fn load(saved: &[u8]) -> Result<AutoCommit, String> {
    AutoCommit::load(saved).map_err(|error| format!("expected an Automerge document: {error}"))
}

impl Reconciler for Documents {
    const SUMMARY: &str = "Merges Automerge documents";
    // A document's changes only accumulate, so merging on write undoes nothing.
    const EAGER: bool = true;
    // A changed byte only fails the document's checksum.
    const MUTATE_SAMPLES: bool = false;

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let merge = |ours: Result<AutoCommit, String>, theirs: Result<AutoCommit, String>| {
            let mut ours = ours?;
            ours.merge(&mut theirs?).map_err(|_| "two writers have used one actor id")?;
            Ok(ours)
        };
        let merged = fold_values(siblings, |saved| load(saved).map(Ok), merge)?.transpose()?;
        Ok(merged.map_or(Outcome::Deleted, |mut document| Outcome::Merged(document.save())))
    }

    fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut rng = SampleRng::new(seed);
        let sample = |_| {
            // The library's own random ids would be the same in every call.
            let mut document = AutoCommit::new().with_actor(ActorId::from(rng.roll().to_be_bytes()));
            let (key, value) = (rng.pick(&["fig", "nut"]), rng.below(5));
            document.put(ROOT, key, value).expect("the root is a map");
            document.save()
        };
        (0..count).map(sample).collect()
    }
}

/// The saved bytes depend on the order in which the changes arrived.
impl SemanticEq for Documents {
    fn equal(one: &[u8], other: &[u8]) -> bool {
        let heads = |saved| load(saved).map(|mut document| document.get_heads());
        matches!((heads(one), heads(other)), (Ok(one), Ok(other)) if one == other)
    }
}

kinfold_reconciler::export!(Documents);
kinfold_reconciler::export_meaning!(Documents);
kinfold_reconciler::use_seeded_getrandom!();
// A saved document is compressed, and a long history takes far more memory than its size suggests.
kinfold_reconciler::declare_memory!(128 << 20);
