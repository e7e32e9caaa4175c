//! `GET …/items/{key}?explain=true`: reports which replicas and siblings produced a read's result.
//!
//! The response is always 200 with a JSON body, whose `status` field is the status that a plain GET
//! would return. It describes a real read, executed with the requested quorum and the table's
//! module.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::{Response, StatusCode};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::problem::Problem;
use super::siblings::rfc3339;
use super::{Body, token};
use crate::node::Node;
use crate::protocol::catalog::Table;
use crate::protocol::dot::Dot;
use crate::protocol::id::{ItemKey, NodeId};
use crate::protocol::message::{Explanation, FoldOutcome, Response as NodeResponse, Saw, Witness};
use crate::protocol::siblings::Version;
use crate::reconcile::wasm::limit_named;

/// Maps node ids, which are hashes of names, back to node names.
pub struct Names(BTreeMap<NodeId, Arc<str>>);

impl Names {
    /// Collects the names of all current and former members.
    pub fn of_cluster(service: &Node) -> Self {
        let members = service.cluster_view().members.into_iter();
        Names(members.map(|member| (NodeId::of(&member.node), member.node)).collect())
    }

    /// Returns a node's name, or its id if the name is unknown.
    pub fn of(&self, node: NodeId) -> String {
        match self.0.get(&node) {
            Some(name) => name.to_string(),
            None => node.to_string(),
        }
    }
}

/// Returns a value as inline JSON if it has a JSON content type and parses, and otherwise as
/// base64. The flag is true for base64.
pub fn value_as_json(bytes: &[u8], content_type: &str) -> (Value, bool) {
    let essence = content_type.split(';').next().unwrap_or_default().trim();
    let parsed = (essence.eq_ignore_ascii_case("application/json"))
        .then(|| serde_json::from_slice(bytes).ok())
        .flatten();
    match parsed {
        Some(value) => (value, false),
        None => (json!(STANDARD.encode(bytes)), true),
    }
}

fn hash(version: &Version) -> Option<String> {
    let value = version.value.as_ref()?;
    let mut text = String::from("sha256:");
    for byte in Sha256::digest(value) {
        text.push_str(&format!("{byte:02x}"));
    }
    Some(text)
}

fn plural(count: usize, one: &str) -> String {
    if count == 1 { format!("1 {one}") } else { format!("{count} {one}s") }
}

/// Returns the status, error code and detail that a plain GET would return.
fn plain(told: &NodeResponse) -> (u16, Option<String>, Option<String>) {
    let of_problem = |problem: Problem| {
        let document = problem.document();
        let text = |key: &str| document[key].as_str().map(str::to_owned);
        let status = document["status"].as_u64().unwrap_or_default() as u16;
        (status, text("code"), text("detail"))
    };
    match told {
        NodeResponse::Value(_) | NodeResponse::Written { .. } => (200, None, None),
        NodeResponse::Siblings { .. } => (300, None, None),
        NodeResponse::Absent { .. } => of_problem(super::items::absent()),
        NodeResponse::Refused(refusal) => of_problem(refusal.clone().into()),
        NodeResponse::Explained(explanation) => plain(&explanation.told),
    }
}

/// Returns the `outcome` label that classifies a read's result.
fn outcome(explanation: &Explanation) -> &'static str {
    let outcome = explanation.fold.map(|fold| fold.outcome);
    match (&explanation.told, outcome) {
        (NodeResponse::Refused(_), _) => "refused",
        (NodeResponse::Absent { .. }, Some(_)) => "deleted",
        (NodeResponse::Absent { .. }, None) if explanation.set.is_empty() => "absent",
        (NodeResponse::Absent { .. }, None) => "deleted",
        (NodeResponse::Siblings { .. }, Some(FoldOutcome::Unresolved)) => "unresolved",
        (NodeResponse::Siblings { .. }, Some(FoldOutcome::Missing)) => "missing",
        (NodeResponse::Siblings { .. }, Some(FoldOutcome::Overloaded)) => "overloaded",
        (NodeResponse::Siblings { .. }, Some(FoldOutcome::Quarantined)) => "quarantined",
        (NodeResponse::Siblings { .. }, Some(_)) => "failed",
        (NodeResponse::Siblings { .. }, None) => "siblings",
        (_, Some(_)) if explanation.set.len() > 1 => "folded",
        (_, Some(_)) => "rendered",
        _ => "value",
    }
}

/// Summarizes a read in one human-readable sentence.
fn story(explanation: &Explanation, reason: Option<&str>, names: &Names) -> String {
    let told = |witness: &&Witness| matches!(witness.saw, Saw::Nothing | Saw::State { .. });
    let answered = explanation.witnesses.iter().filter(told).count();
    let asked =
        format!("{answered} of the {} asked", plural(explanation.witnesses.len(), "replica"));
    let mut writers: Vec<String> =
        explanation.set.siblings().map(|(dot, _)| names.of(dot.actor.node)).collect();
    writers.sort();
    writers.dedup();
    let siblings = format!(
        "{} (written through {})",
        plural(explanation.set.len(), "sibling"),
        writers.join(", ")
    );
    let module = match &explanation.module {
        Some((name, digest)) => format!("{name}@{}", &digest.to_string()[..19]),
        None => "no module".to_owned(),
    };
    let cost = explanation.fold.map_or_else(String::new, |fold| {
        format!(" with {} fuel in {} µs", fold.cost.fuel, fold.cost.time_us)
    });
    let why = reason.map_or_else(String::new, |reason| format!(": {reason}"));
    match outcome(explanation) {
        "refused" => format!("{asked} answered, too few{why}."),
        "absent" => format!("{asked} answered, and none of them ever heard of the item."),
        "deleted" if explanation.fold.is_some() => {
            format!("{asked} answered; {module} folded {siblings} into a deletion{cost}.")
        }
        "deleted" if explanation.set.is_empty() => {
            format!("{asked} answered; the item is gone: it was deleted, or it has ended.")
        }
        "deleted" => format!("{asked} answered; the item was deleted, {siblings} of it are left."),
        "siblings" => {
            format!("{asked} answered; the client gets {siblings}, as {module} folds them{why}.")
        }
        "folded" => format!("{asked} answered; {module} folded {siblings} into one value{cost}."),
        "rendered" => format!("{asked} answered; {module} rendered the one state{cost}."),
        "value" if explanation.set.len() > 1 => {
            format!("{asked} answered; {siblings} have the same bytes and type: one value.")
        }
        "value" => {
            format!("{asked} answered; there is no conflict, so the value is as it was written.")
        }
        "unresolved" => format!("{asked} answered; {module} declines to fold {siblings}{cost}."),
        _ => format!("{asked} answered; {module} did not fold {siblings}{cost}{why}."),
    }
}

fn witness(names: &Names, witness: &Witness) -> Value {
    let (saw, hash, siblings) = match &witness.saw {
        Saw::Silent => ("silent", None, None),
        Saw::Failed => ("failed", None, None),
        Saw::Nothing => ("nothing", None, Some(Vec::new())),
        Saw::State { hash, siblings } => {
            let dots: Vec<String> = siblings.iter().map(ToString::to_string).collect();
            ("state", Some(hash.to_string()), Some(dots))
        }
    };
    json!({
        "node": names.of(witness.node),
        "primary": witness.primary,
        "answered": matches!(witness.saw, Saw::Nothing | Saw::State { .. }),
        "saw": saw,
        "state": hash,
        "siblings": siblings,
    })
}

fn sibling(names: &Names, explanation: &Explanation, dot: Dot, version: &Version) -> Value {
    let mut held_by: Vec<String> = explanation
        .witnesses
        .iter()
        .filter(|witness| match &witness.saw {
            Saw::State { siblings, .. } => siblings.contains(&dot),
            _ => false,
        })
        .map(|witness| names.of(witness.node))
        .collect();
    held_by.sort();
    json!({
        "dot": dot.to_string(),
        "node": names.of(dot.actor.node),
        "written_at": rfc3339(version.written_at_us),
        "size_bytes": version.value.as_ref().map_or(0, |value| value.len()),
        "content_type": version.content_type.as_ref(),
        "deleted": version.is_tombstone(),
        "hash": hash(version),
        "made_by_fold": version.is_fold(dot),
        "held_by": held_by,
    })
}

/// Builds the JSON response for an explained read.
pub fn represent(
    service: &Node,
    table: &Table,
    key: &ItemKey,
    explanation: &Explanation,
) -> Response<Body> {
    let names = Names::of_cluster(service);
    let (status, code, detail) = plain(&explanation.told);
    let (value, value_base64, content_type) = match &explanation.told {
        NodeResponse::Value(value) => {
            let (shown, is_base64) = value_as_json(&value.value, &value.content_type);
            // Embed the raw JSON, so that numbers keep their exact digits.
            let exact = std::str::from_utf8(&value.value).ok().filter(|_| !is_base64);
            let exact = exact.and_then(|text| RawValue::from_string(text.trim().to_owned()).ok());
            let shown = exact.or_else(|| to_raw_value(&shown).ok());
            (shown, is_base64, Some(value.content_type.clone()))
        }
        _ => (None, false, None),
    };
    let reason = match &explanation.told {
        NodeResponse::Siblings { reason, .. } => reason.clone(),
        NodeResponse::Refused(refusal) => Some(refusal.to_string()),
        _ => None,
    };
    let siblings: Vec<Value> = explanation
        .set
        .siblings()
        .map(|(dot, version)| sibling(&names, explanation, dot, version))
        .collect();
    let reconciler = explanation
        .module
        .as_ref()
        .map(|(name, digest)| json!({ "name": name, "digest": digest.to_string() }));
    let replicas: Vec<Value> =
        explanation.witnesses.iter().map(|one| witness(&names, one)).collect();
    let context =
        (!explanation.set.is_empty()).then(|| token::of_read(key, explanation.set.context()));
    let document = json!({
        "table": table.name.as_ref(),
        "status": status,
        "code": code,
        "detail": detail,
        "outcome": outcome(explanation),
        "story": story(explanation, reason.as_deref(), &names),
        "value_base64": value_base64,
        "content_type": content_type,
        "context": context,
        "siblings": siblings,
        "replicas": replicas,
        "reconciler": reconciler,
        "reason": reason,
        "limit": reason.as_deref().and_then(limit_named),
        "fuel": explanation.fold.map(|fold| fold.cost.fuel),
        "time_us": explanation.fold.map(|fold| fold.cost.time_us),
    });
    super::json(StatusCode::OK, &Document { value, document })
}

/// The body of an explain response, which embeds the value's original JSON text.
#[derive(Serialize)]
struct Document {
    value: Option<Box<RawValue>>,
    #[serde(flatten)]
    document: Value,
}
