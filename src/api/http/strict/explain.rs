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
use serde_json::{Value, json};

use crate::etag::EntityTag;
use crate::explain::{NodeNames, value_as_json};
use crate::items::{ItemTarget, not_found};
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
    let mut document = json!({
        "table": target.table.name.as_ref(),
        "status": if item.is_some() { json!(200) } else { rejection["status"].clone() },
        "code": rejection["code"],
        "detail": rejection["detail"],
        "outcome": match &item {
            Some(_) => "value",
            None if is_rejected => "refused",
            None => "absent",
        },
        "story": summarize(&nodes, leader.as_deref(), item.as_ref(), &rejection),
        "leader": leader,
        "value": null, "value_base64": false, "content_type": null,
        "context": context_token::encode_for_read(&target.key, &version_to_context(item.as_ref().map(|item| item.version))),
        "siblings": [],
        "replicas": replicas_to_json(&nodes, responder, item.as_ref()),
        "reconciler": target.table.module.as_ref().map(|module| json!({
            "name": target.table.definition.reconciler.as_deref(),
            "digest": module.digest.to_string(),
        })),
        "reason": rejection["detail"].as_str().filter(|_| is_rejected),
        "limit": null, "fuel": null, "time_us": null,
    });
    if let Some(item) = &item {
        let (value, is_base64) = value_as_json(&item.value, &item.content_type);
        document["value"] = value;
        document["value_base64"] = is_base64.into();
        document["content_type"] = json!(&*item.content_type);
        document["version"] = item.version.0.into();
        document["etag"] = json!(EntityTag::for_version(&target.key, item.version).as_str());
    }
    json_response(StatusCode::OK, &document)
}

/// Lists the item's replicas as JSON. Only the replica that served the read shows the item version.
fn replicas_to_json(nodes: &[String], responder: Option<&str>, item: Option<&Item>) -> Vec<Value> {
    let version_label = item.map(|item| format!("version {}", item.version.0));
    let replica = |node: &String| {
        let responded = responder == Some(node);
        json!({
            "node": node,
            "primary": true,
            "answered": responded,
            "saw": match (responded, item) {
                (false, _) => "silent",
                (true, Some(_)) => "state",
                (true, None) => "nothing",
            },
            "state": null,
            "siblings": responded.then(|| version_label.iter().collect::<Vec<_>>()),
        })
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
