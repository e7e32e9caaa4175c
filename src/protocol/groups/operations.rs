//! Runs operations on strict table items in the Raft leader's WASM sandbox.

use std::sync::Arc;

use super::super::dot::Dot;
use super::super::effect::{GuestReply, GuestRequest, GuestSibling, Operation};
use super::super::io::{Io, Job};
use super::super::item::show::STATE_TYPE;
use super::super::siblings::Version;
use super::super::strict::groups::Run;
use super::super::strict::judge::Made;
use super::super::strict::request::Refusal;
use super::forms::ACTOR;

/// Submits an operation to the table's module. Returns an immediate failure, or `None` if the
/// result will arrive later.
pub fn run(io: &mut Io<'_>, job: u64, run: Run) -> Option<Made> {
    let failed = |why: &str| Some(Made::Failed(Refusal::NotReady(why.to_owned())));
    let Some(table) = io.cluster.table(run.key.table()).cloned() else {
        return failed("it does not know the table yet, or not any more");
    };
    let Some(module) = &table.module else {
        return failed("the table's reconciler has not arrived there yet");
    };
    let (counter, written_at_us) = run.event;
    let dot = |counter| Dot { actor: ACTOR, counter };
    let state = run.state.map(|state| GuestSibling {
        dot: dot(counter - 1),
        version: Version::new(Some(state), Arc::from(STATE_TYPE), written_at_us),
    });
    let request = GuestRequest {
        digest: module.digest,
        table: table.name.clone(),
        key: run.key,
        siblings: state.into_iter().collect(),
        operation: Some(Operation {
            basis: None,
            body: run.operation,
            dot: dot(counter),
            written_at_us,
            // The Raft group deduplicates retries, so the module needs no operation id.
            name: None,
        }),
        check: false,
        render: true,
        max_output_bytes: table.definition.max_value_bytes,
        others: table.other_modules.clone(),
        is_stand_in: false,
    };
    io.run_guest(Job::StrictGuest(job), request);
    None
}

/// Converts a module's response into the operation result for the Raft group.
pub fn made(reply: GuestReply) -> Made {
    let failed = |why: &str| Made::Failed(Refusal::Failed(why.to_owned()));
    match reply {
        GuestReply::Done { value: Some(state), view: Some(view) } => Made::Item {
            state: (state != view.body).then_some(state),
            value: view.body,
            content_type: view.content_type,
        },
        GuestReply::BadOperation { why, is_wrong } => Made::Refused { why: why.into(), is_wrong },
        GuestReply::Failed(why) | GuestReply::Refused(why) => failed(&why),
        GuestReply::Missing => Made::Failed(Refusal::NotReady(
            "the table's reconciler has not arrived there yet".to_owned(),
        )),
        GuestReply::Overloaded => Made::Failed(Refusal::Overloaded),
        GuestReply::Quarantined(why) => Made::Failed(Refusal::Quarantined(why)),
        GuestReply::Unresolved | GuestReply::Done { .. } => {
            failed("it gave no state for the operation")
        }
    }
}
