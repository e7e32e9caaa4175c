//! `GET …/items/{key}?explain=true` for strict tables: reports the item's replicas, Raft leader and
//! value.
//!
//! The response is always 200, in the same format as for [eventual tables](crate::explain),
//! but with a single value that comes from the leader. It describes a real read, executed like a
//! plain GET.

use hyper::{Response, StatusCode};
use kinfold_node::Node;
use kinfold_protocol::strict_tables::conversions::version_to_context;
use kinfold_strict::request::{Item, Response as NodeResponse};
use serde_json::Value;
use serde_json::value::to_raw_value;

use crate::etag::EntityTag;
use crate::explain::body::{ExplanationBody, Observation, Outcome, Reconciler, Replica};
use crate::explain::{NodeNames, value_as_json};
use crate::items::{ItemTarget, not_found};
use crate::json_fields::DigestText;
use crate::problem::Problem;
use crate::siblings::{format_expiry, rfc3339};
use crate::{Body, context_token, json_response};

/// Builds the JSON response for an explained read.
pub fn explanation_response(
    service: &Node,
    target: &ItemTarget<'_>,
    result: NodeResponse,
) -> Response<Body> {
    let names = NodeNames::from_cluster(service);
    let partition = service.cluster.partition(&target.table.name, &target.partition_key);
    let leader = service.cluster.strict_leader(partition).map(|node| names.name_of(node));
    let (replica_count, _) = service.cluster.strict_replica_counts();
    let ring = service.cluster.ring_view(&target.table.name, &target.partition_key);
    let nodes = ring.into_iter().flat_map(|ring| ring.preference_list);
    let nodes = nodes.take(replica_count as usize).map(|replica| replica.node.to_string());
    let nodes: Vec<String> = nodes.collect();
    let (item, problem) = match result {
        NodeResponse::Item(Some(item)) => (Some(item), None),
        NodeResponse::Rejected(rejection) => (None, Some(Problem::from(rejection))),
        _ => (None, Some(not_found())),
    };
    let rejection = problem.map(|problem| problem.to_json()).unwrap_or_default();
    let is_rejected = rejection["code"] != "not_found" && !rejection.is_null();
    let responder = leader.as_deref().filter(|_| !is_rejected);
    let item = item.as_ref();
    let (value, value_base64) =
        item.map(|item| value_as_json(&item.value, &item.content_type)).unwrap_or_default();
    let text = |field: &str| rejection[field].as_str().map(str::to_owned);
    let context = version_to_context(item.map(|item| item.version));
    let reconciler = target.table.definition.reconciler.clone().zip(target.table.module.as_ref());
    let document = ExplanationBody {
        value: to_raw_value(&value).ok(),
        value_base64,
        content_type: item.map(|item| item.content_type.clone()),
        table: target.table.name.clone(),
        status: rejection["status"].as_u64().map_or(200, |status| status as u16),
        code: text("code"),
        detail: text("detail"),
        outcome: match item {
            Some(_) => Outcome::Value,
            None if is_rejected => Outcome::Refused,
            None => Outcome::Absent,
        },
        story: summarize(&nodes, leader.as_deref(), item, &rejection),
        context: Some(context_token::encode_for_read(&target.key, &context)),
        version: item.map(|item| item.version.0),
        etag: item
            .map(|item| EntityTag::for_version(&target.key, item.version).as_str().to_owned()),
        siblings: Vec::new(),
        replicas: replicas_to_json(&nodes, responder, item),
        leader: Some(leader),
        reconciler: reconciler
            .map(|(name, module)| Reconciler { name, digest: DigestText(module.digest) }),
        reason: text("detail").filter(|_| is_rejected),
        limit: None,
        fuel: None,
        time_us: None,
    };
    json_response(StatusCode::OK, &document)
}

/// Lists the item's replicas as JSON. Only the replica that served the read shows the item version.
fn replicas_to_json(
    nodes: &[String],
    responder: Option<&str>,
    item: Option<&Item>,
) -> Vec<Replica> {
    let version_label = item.map(|item| format!("version {}", item.version.0));
    let replica = |node: &String| {
        let responded = responder == Some(node);
        Replica {
            node: node.clone(),
            primary: true,
            answered: responded,
            saw: match (responded, item) {
                (false, _) => Observation::Silent,
                (true, Some(_)) => Observation::State,
                (true, None) => Observation::Nothing,
            },
            state: None,
            siblings: responded.then(|| version_label.iter().cloned().collect()),
        }
    };
    nodes.iter().map(replica).collect()
}

/// Summarizes the read in human-readable text.
fn summarize(
    nodes: &[String],
    leader: Option<&str>,
    item: Option<&Item>,
    rejection: &Value,
) -> String {
    let node_list = nodes.join(", ");
    if item.is_none() && rejection["code"] != "not_found" {
        let reason = rejection["detail"].as_str().unwrap_or("unknown reason");
        return format!("The item is replicated on {node_list}. The read failed: {reason}.");
    }
    let leader_text = match leader {
        Some(leader) => format!("The leader is {leader}, confirmed by a majority"),
        None => "The leader responded, confirmed by a majority".to_owned(),
    };
    let item_text = match item {
        None => "The item does not exist".to_owned(),
        Some(item) => {
            let expiry = item.expires_at_us.and_then(format_expiry);
            let expiry =
                expiry.map_or_else(String::new, |expiry| format!(" and expires at {expiry}"));
            let written_at = rfc3339(item.written_us);
            format!("Item version {} was written at {written_at}{expiry}", item.version.0)
        }
    };
    format!("The item is replicated on {node_list}. {leader_text}. {item_text}.")
}
