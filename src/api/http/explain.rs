//! `GET …/items/{key}?explain=true`: reports which replicas and siblings produced a read's result.
//!
//! The response is always 200 with a JSON body, whose `status` field is the status that a plain GET
//! would return. It describes a real read, executed with the requested quorum and the table's
//! module.

pub mod body;

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use hyper::{Response, StatusCode};
use kinfold_causality::client_base::ClientBase;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_causality::siblings::Version;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::effect::ResourceLimit;
use kinfold_protocol::message::{
    Explanation, MergeOutcome, ReplicaObservation, ReplicaReport, Response as NodeResponse,
};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

pub use self::body::ExplanationBody;
use self::body::{Observation, Outcome, Reconciler, Replica, Sibling};
use crate::access::StateAccess;
use crate::json_fields::{DigestText, Timestamp};
use crate::problem::Problem;
use crate::siblings::views;
use crate::{Body, context_token};

/// Maps node ids, which are hashes of names, back to node names.
pub struct NodeNames(BTreeMap<NodeId, Arc<str>>);

impl NodeNames {
    /// Collects the names of all current and former members.
    pub fn from_cluster(node: &Node) -> Self {
        let members = node.cluster.view().members.into_iter();
        NodeNames(members.map(|member| (NodeId::from_name(&member.node), member.node)).collect())
    }

    /// Returns a node's name, or its id if the name is unknown.
    pub fn name_of(&self, node: NodeId) -> String {
        match self.0.get(&node) {
            Some(name) => name.to_string(),
            None => node.to_string(),
        }
    }
}

/// Returns a value as inline JSON if it has a JSON content type and parses, and otherwise as
/// base64. The flag is true for base64.
pub fn value_as_json(bytes: &[u8], content_type: &str) -> (Value, bool) {
    let media_type = kinfold_net::headers::media_type(content_type);
    let parsed = (media_type.eq_ignore_ascii_case("application/json"))
        .then(|| serde_json::from_slice(bytes).ok())
        .flatten();
    match parsed {
        Some(value) => (value, false),
        None => (json!(STANDARD.encode(bytes)), true),
    }
}

fn value_sha256(version: &Version) -> Option<String> {
    let value = version.value.as_ref()?;
    Some(format!("sha256:{}", HEXLOWER.encode(&Sha256::digest(value))))
}

fn plural(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Returns the status, error code and detail that a plain GET would return.
fn plain_get_status(
    item @ (table, key): (&Table, &ItemKey),
    response: &NodeResponse,
    access: StateAccess,
) -> (u16, Option<String>, Option<String>) {
    let from_problem = |problem: Problem| {
        let document = problem.to_json();
        let text = |key: &str| document[key].as_str().map(str::to_owned);
        let status = document["status"].as_u64().unwrap_or_default() as u16;
        (status, text("code"), text("detail"))
    };
    match response {
        NodeResponse::Value(_) | NodeResponse::Written { .. } => (200, None, None),
        NodeResponse::Siblings { .. } => views::ensure_no_states(table, key, response, access)
            .map_or_else(from_problem, |()| (300, None, None)),
        NodeResponse::Absent { .. } => from_problem(crate::items::not_found()),
        NodeResponse::Rejected(rejection) => from_problem(rejection.clone().into()),
        NodeResponse::Explained(explanation) => {
            plain_get_status(item, &explanation.response, access)
        }
        NodeResponse::Warned(response, _) => plain_get_status(item, response, access),
    }
}

/// Classifies a read's result.
fn outcome(explanation: &Explanation) -> Outcome {
    let outcome = explanation.merge.map(|merge| merge.outcome);
    match (&explanation.response, outcome) {
        (_, Some(MergeOutcome::Missing)) => Outcome::Missing,
        (_, Some(MergeOutcome::Overloaded)) => Outcome::Overloaded,
        // The read met its quorum, but the reconciler is not in this node's catalog.
        (NodeResponse::Rejected(_), _)
            if explanation.module.is_none() && !explanation.set.is_empty() =>
        {
            Outcome::Missing
        }
        (NodeResponse::Rejected(_), _) => Outcome::Refused,
        (NodeResponse::Absent { .. }, Some(_)) => Outcome::Deleted,
        (NodeResponse::Absent { .. }, None) if explanation.set.is_empty() => Outcome::Absent,
        (NodeResponse::Absent { .. }, None) => Outcome::Deleted,
        (NodeResponse::Siblings { .. }, Some(MergeOutcome::Unresolved)) => Outcome::Unresolved,
        (NodeResponse::Siblings { .. }, Some(MergeOutcome::Quarantined)) => Outcome::Quarantined,
        (NodeResponse::Siblings { .. }, Some(_)) => Outcome::Failed,
        (NodeResponse::Siblings { .. }, None) => Outcome::Siblings,
        (_, Some(_)) if explanation.set.len() > 1 => Outcome::Folded,
        (_, Some(_)) => Outcome::Rendered,
        _ => Outcome::Value,
    }
}

/// Summarizes a read in one human-readable sentence.
fn summarize(explanation: &Explanation, reason: Option<&str>, names: &NodeNames) -> String {
    let has_responded = |replica: &&ReplicaReport| {
        matches!(replica.observation, ReplicaObservation::Empty | ReplicaObservation::State { .. })
    };
    let responded_count = explanation.replicas.iter().filter(has_responded).count();
    let replica_summary = format!(
        "{responded_count} of the {} queried",
        plural(explanation.replicas.len(), "replica")
    );
    let mut writer_nodes: Vec<String> =
        explanation.set.siblings().map(|(dot, _)| names.name_of(dot.actor.node)).collect();
    writer_nodes.sort();
    writer_nodes.dedup();
    let siblings = format!(
        "{} (written through {})",
        plural(explanation.set.len(), "sibling"),
        writer_nodes.join(", ")
    );
    let module = match &explanation.module {
        Some((name, digest)) => format!("{name}@{}", &digest.to_string()[..19]),
        None => "no module".to_owned(),
    };
    let cost = explanation.merge.map_or_else(String::new, |merge| {
        format!(" with {} fuel in {} µs", merge.cost.fuel, merge.cost.time_us)
    });
    let reason_suffix = reason.map_or_else(String::new, |reason| format!(": {reason}"));
    match outcome(explanation) {
        Outcome::Refused => {
            format!("{replica_summary} responded, too few for a quorum{reason_suffix}.")
        }
        Outcome::Absent => {
            format!("{replica_summary} responded, and none of them has a record of the item.")
        }
        Outcome::Deleted if explanation.merge.is_some() => {
            format!(
                "{replica_summary} responded; {module} merged {siblings} into a deletion{cost}."
            )
        }
        Outcome::Deleted if explanation.set.is_empty() => {
            format!("{replica_summary} responded; the item was deleted or has expired.")
        }
        Outcome::Deleted => {
            format!("{replica_summary} responded; the item was deleted, with {siblings} remaining.")
        }
        Outcome::Siblings => {
            format!(
                "{replica_summary} responded; the client gets {siblings}, as {module} merges \
                 them{reason_suffix}."
            )
        }
        Outcome::Folded => {
            format!("{replica_summary} responded; {module} merged {siblings} into one value{cost}.")
        }
        Outcome::Rendered => {
            format!("{replica_summary} responded; {module} rendered the single state{cost}.")
        }
        Outcome::Value if explanation.set.len() > 1 => {
            format!(
                "{replica_summary} responded; {siblings} have the same bytes and type: one value."
            )
        }
        Outcome::Value => {
            format!(
                "{replica_summary} responded; there is no conflict, so the value is as it was \
                 written."
            )
        }
        Outcome::Missing => format!("{replica_summary} responded with {siblings}{reason_suffix}."),
        Outcome::Unresolved => {
            format!("{replica_summary} responded; {module} declines to merge {siblings}{cost}.")
        }
        _ => format!(
            "{replica_summary} responded; {module} did not merge {siblings}{cost}{reason_suffix}."
        ),
    }
}

fn replica_to_json(names: &NodeNames, replica: &ReplicaReport) -> Replica {
    let (replica_state, hash, siblings) = match &replica.observation {
        ReplicaObservation::NoResponse => (Observation::Silent, None, None),
        ReplicaObservation::Failed => (Observation::Failed, None, None),
        ReplicaObservation::Empty => (Observation::Nothing, None, Some(Vec::new())),
        ReplicaObservation::State { hash, siblings } => {
            let dots: Vec<String> = siblings.iter().map(ToString::to_string).collect();
            (Observation::State, Some(hash.to_string()), Some(dots))
        }
    };
    Replica {
        node: names.name_of(replica.node),
        primary: replica.is_primary,
        answered: matches!(
            replica.observation,
            ReplicaObservation::Empty | ReplicaObservation::State { .. }
        ),
        saw: replica_state,
        state: hash,
        siblings,
    }
}

fn sibling_to_json(
    names: &NodeNames,
    explanation: &Explanation,
    dot: Dot,
    version: &Version,
    access: StateAccess,
) -> Sibling {
    let mut held_by: Vec<String> = explanation
        .replicas
        .iter()
        .filter(|replica| match &replica.observation {
            ReplicaObservation::State { siblings, .. } => siblings.contains(&dot),
            _ => false,
        })
        .map(|replica| names.name_of(replica.node))
        .collect();
    held_by.sort();
    Sibling {
        dot: dot.to_string(),
        node: names.name_of(dot.actor.node),
        written_at: Timestamp(version.written_at_us),
        size_bytes: version.value.as_ref().map_or(0, |value| value.len()),
        content_type: version.media_type().to_owned(),
        deleted: version.is_tombstone(),
        // The hash of a state would confirm a guess at a removed value.
        hash: value_sha256(version).filter(|_| access == StateAccess::Allowed),
        made_by_fold: version.is_merge_result(dot),
        held_by,
    }
}

/// Builds the JSON response for an explained read.
pub fn explanation_response(
    node: &Node,
    item @ (table, key): (&Table, &ItemKey),
    explanation: &Explanation,
    access: StateAccess,
) -> Response<Body> {
    let names = NodeNames::from_cluster(node);
    let (status, code, detail) = plain_get_status(item, &explanation.response, access);
    let (value, value_base64, content_type) = match &explanation.response {
        NodeResponse::Value(value) => {
            let (json_value, is_base64) = value_as_json(&value.value, &value.content_type);
            // Embed the raw JSON, so that numbers keep their exact digits.
            let raw_json = std::str::from_utf8(&value.value).ok().filter(|_| !is_base64);
            let raw_json =
                raw_json.and_then(|text| RawValue::from_string(text.trim().to_owned()).ok());
            let json_value = raw_json.or_else(|| to_raw_value(&json_value).ok());
            (json_value, is_base64, Some(value.content_type.clone()))
        }
        _ => (None, false, None),
    };
    let reason = match &explanation.response {
        NodeResponse::Siblings { reason, .. } => {
            reason.as_deref().map(|reason| access.module_message(reason).into_owned())
        }
        NodeResponse::Rejected(rejection) => Some(rejection.to_string()),
        _ => None,
    };
    let siblings = explanation
        .set
        .siblings()
        .map(|(dot, version)| sibling_to_json(&names, explanation, dot, version, access))
        .collect();
    let reconciler = explanation
        .module
        .as_ref()
        .map(|(name, digest)| Reconciler { name: name.clone(), digest: DigestText(*digest) });
    let replicas =
        explanation.replicas.iter().map(|replica| replica_to_json(&names, replica)).collect();
    let context = if explanation.set.is_empty() {
        let is_absent = status == 404;
        is_absent.then(|| context_token::encode_for_read(key, &ClientBase::Absent.to_context()))
    } else {
        Some(context_token::encode_for_read(key, explanation.set.context()))
    };
    let document = ExplanationBody {
        value,
        table: table.name.clone(),
        status,
        code,
        detail,
        outcome: outcome(explanation),
        story: summarize(explanation, reason.as_deref(), &names),
        value_base64,
        content_type,
        context,
        leader: None,
        version: None,
        etag: None,
        siblings,
        replicas,
        reconciler,
        limit: reason.as_deref().and_then(ResourceLimit::from_wire_reason),
        reason,
        fuel: explanation.merge.map(|merge| merge.cost.fuel),
        time_us: explanation.merge.map(|merge| merge.cost.time_us),
    };
    crate::json_response(StatusCode::OK, &document)
}
