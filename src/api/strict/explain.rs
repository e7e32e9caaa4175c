//! `GET …/items/{key}?explain=true` for strict tables: reports the item's replicas, Raft leader and
//! value.
//!
//! The response is always 200, in the same format as for [eventual tables](super::super::explain),
//! but with a single value that comes from the leader. It describes a real read, executed like a
//! plain GET.

use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use super::super::explain::{Names, value_as_json};
use super::super::items::{Target, absent};
use super::super::problem::Problem;
use super::super::siblings::{end, rfc3339};
use super::super::{Body, etag::EntityTag, json as answer, token};
use crate::node::Node;
use crate::protocol::groups::forms::context;
use crate::protocol::strict::request::{Item, Response as NodeResponse};

/// Builds the JSON response for an explained read.
pub fn represent(service: &Node, target: &Target<'_>, told: NodeResponse) -> Response<Body> {
    let names = Names::of_cluster(service);
    let partition = service.partition(&target.table.name, &target.partition_key);
    let leader = service.strict_leader(partition).map(|node| names.of(node));
    let (copies, _) = service.strict_copies();
    let ring = service.ring_view(&target.table.name, &target.partition_key);
    let nodes = ring.into_iter().flat_map(|ring| ring.preference);
    let nodes = nodes.take(copies as usize).map(|place| place.node.to_string());
    let nodes: Vec<String> = nodes.collect();
    let (item, problem) = match told {
        NodeResponse::Item(Some(item)) => (Some(item), None),
        NodeResponse::Refused(refusal) => (None, Some(Problem::from(refusal))),
        _ => (None, Some(absent())),
    };
    let refusal = problem.map(|problem| problem.document()).unwrap_or_default();
    let is_refused = refusal["code"] != "not_found" && !refusal.is_null();
    let answered = leader.as_deref().filter(|_| !is_refused);
    let mut document = json!({
        "table": target.table.name.as_ref(),
        "status": if item.is_some() { json!(200) } else { refusal["status"].clone() },
        "code": refusal["code"],
        "detail": refusal["detail"],
        "outcome": match &item {
            Some(_) => "value",
            None if is_refused => "refused",
            None => "absent",
        },
        "story": story(&nodes, leader.as_deref(), item.as_ref(), &refusal),
        "leader": leader,
        "value": null, "value_base64": false, "content_type": null,
        "context": token::of_read(&target.key, &context(item.as_ref().map(|item| item.version))),
        "siblings": [],
        "replicas": replicas(&nodes, answered, item.as_ref()),
        "reconciler": target.table.module.as_ref().map(|module| json!({
            "name": target.table.definition.reconciler.as_deref(),
            "digest": module.digest.to_string(),
        })),
        "reason": refusal["detail"].as_str().filter(|_| is_refused),
        "limit": null, "fuel": null, "time_us": null,
    });
    if let Some(item) = &item {
        let (value, is_base64) = value_as_json(&item.value, &item.content_type);
        document["value"] = value;
        document["value_base64"] = is_base64.into();
        document["content_type"] = json!(&*item.content_type);
        document["version"] = item.version.0.into();
        document["etag"] = json!(EntityTag::of_version(&target.key, item.version).as_str());
    }
    answer(StatusCode::OK, &document)
}

/// Lists the item's replicas, with the item version for the one that served the read.
fn replicas(nodes: &[String], answered: Option<&str>, item: Option<&Item>) -> Vec<Value> {
    let holds = item.map(|item| format!("version {}", item.version.0));
    let replica = |node: &String| {
        let has_told = answered == Some(node);
        json!({
            "node": node,
            "primary": true,
            "answered": has_told,
            "saw": match (has_told, item) {
                (false, _) => "silent",
                (true, Some(_)) => "state",
                (true, None) => "nothing",
            },
            "state": null,
            "siblings": has_told.then(|| holds.iter().collect::<Vec<_>>()),
        })
    };
    nodes.iter().map(replica).collect()
}

/// Summarizes the read in human-readable text.
fn story(nodes: &[String], leader: Option<&str>, item: Option<&Item>, refusal: &Value) -> String {
    let who = nodes.join(", ");
    if item.is_none() && refusal["code"] != "not_found" {
        let why = refusal["detail"].as_str().unwrap_or("nobody says why");
        return format!("The item is on {who}, of which a majority decides: {why}.");
    }
    let led = match leader {
        Some(leader) => format!("{leader} leads them, and a majority has confirmed that"),
        None => "their leader has answered, and a majority has confirmed that it leads".to_owned(),
    };
    let is = match item {
        None => "there is no such item".to_owned(),
        Some(item) => {
            let ends = item.ends_us.and_then(end);
            let ends = ends.map_or_else(String::new, |ends| format!(", and ends at {ends}"));
            let written = rfc3339(item.written_us);
            format!("it has version {}, was written at {written}{ends}", item.version.0)
        }
    };
    format!("The item is on {who}. {led}: {is}.")
}
