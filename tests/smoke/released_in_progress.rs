//! Tests that the work that a node of release 0.5 had in progress continues after an upgrade.
//!
//! `tests/released/0.5/create_in_progress.py` describes the archived node.

use serde_json::{Value, json};

use crate::common::http::with_header;
use crate::common::unpack_archive;
use crate::common::{
    HttpClient, Node, Request, ResponseExt, assert_no_logged_errors, eventually, free_port,
    item_url, retry_server_errors,
};
use crate::released_replication::{archive_clock_offset, prepare_site};
use crate::shim::shim_available;

/// Calls an operation of the DynamoDB API, and retries while the Raft groups elect leaders.
fn call(http: &HttpClient, target: &str, parameters: &Value) -> Value {
    let request = Request::post("/v1/dynamodb", parameters.to_string());
    let request = with_header(request, "content-type", "application/x-amz-json-1.0");
    let request = with_header(request, "x-amz-target", target);
    retry_server_errors(|| http.send(request.clone())).assert_status(200).json_body()
}

fn get_json(http: &HttpClient, path: &str) -> Value {
    retry_server_errors(|| http.get(path)).assert_status(200).json_body()
}

/// Reads the next records of a shard, and advances the iterator. It is null after a closed shard.
fn next_records(http: &HttpClient, iterator: &mut Value) -> Vec<Value> {
    let parameters = json!({"ShardIterator": iterator.take(), "Limit": 50});
    let page = call(http, "DynamoDBStreams_20120810.GetRecords", &parameters);
    *iterator = page["NextShardIterator"].clone();
    page["Records"].as_array().expect("records").clone()
}

/// Checks that the parent shard and its children have the same records in the same order as with
/// the old release, and that a new record follows them.
fn check_stream(http: &HttpClient, stream: &Value) {
    let parameters = json!({"StreamArn": stream["arn"]});
    let description = call(http, "DynamoDBStreams_20120810.DescribeStream", &parameters);
    assert_eq!(description["StreamDescription"]["Shards"], stream["shards"]);

    let mut open_iterators = Vec::new();
    for shard in stream["shards"].as_array().expect("shards") {
        let id = shard["ShardId"].as_str().expect("an id");
        let expected = stream["records"][id].as_array().expect("records");
        let is_open = shard["SequenceNumberRange"]["EndingSequenceNumber"].is_null();
        let start =
            json!({"StreamArn": stream["arn"], "ShardId": id, "ShardIteratorType": "TRIM_HORIZON"});
        let response = call(http, "DynamoDBStreams_20120810.GetShardIterator", &start);
        let mut iterator = response["ShardIterator"].clone();
        let mut records: Vec<Value> = Vec::new();
        eventually("the shard is read to its end", || {
            records.extend(next_records(http, &mut iterator));
            let is_done = iterator.is_null() || (is_open && records.len() >= expected.len());
            if is_done { Ok(()) } else { Err(format!("{} records of {id}", records.len())) }
        });
        assert_eq!(&records, expected, "{id}");
        if is_open {
            open_iterators.push(iterator);
        }
    }
    assert_eq!(open_iterators.len(), 2);

    let item = json!({"pk": {"S": "new"}});
    call(http, "DynamoDB_20120810.PutItem", &json!({"TableName": "Events", "Item": item}));
    let record = eventually("a child shard has a new record", || {
        open_iterators
            .iter_mut()
            .find_map(|iterator| next_records(http, iterator).into_iter().next())
            .ok_or_else(|| "no record".to_owned())
    });
    assert_eq!(record["dynamodb"]["NewImage"], item);
}

/// Checks that the index backfill resumes from its saved position, and indexes every item.
fn check_backfill(node: &Node, backfill: &Value) {
    node.wait_for_log("index backfill finished");
    let steps = eventually("the job is done", || {
        let status = get_json(node.http(), "/v1/jobs");
        let job = status["jobs"].as_array().expect("jobs").iter().find(|job| {
            job["name"] == "index_backfill" && job["subject"] == "orders" && job["state"] == "done"
        });
        job.and_then(|job| job["steps"].as_u64()).ok_or_else(|| status.to_string())
    });
    // The old release did most of the steps. Failed and blocked steps are not counted.
    let earlier_steps = backfill["steps"].as_u64().expect("a count");
    assert!(steps < earlier_steps, "the job took {steps} steps, so it lost its position");

    let query = "/v1/tables/orders/indexes/by_state/%22open%22?limit=1000";
    let (mut next_path, mut numbers) = (Some(query.to_owned()), Vec::<u64>::new());
    while let Some(path) = next_path {
        let page = get_json(node.http(), &path);
        let items = page["items"].as_array().expect("items");
        numbers.extend(items.iter().map(|item| item["value"]["n"].as_u64().expect("a number")));
        next_path = page["cursor"].as_str().map(|cursor| format!("{query}&cursor={cursor}"));
    }
    let item_count = backfill["items"].as_u64().expect("a count");
    assert_eq!(numbers, (0..item_count).collect::<Vec<u64>>());
}

/// Checks that the old release's token opens its Yjs document, and no other.
fn check_room(http: &HttpClient, token: &str) {
    let path = |room: &str| format!("/v1/tables/docs/yjs/{room}?view=json&token={token}");
    assert_eq!(get_json(http, &path("plan")), json!({"t": "hello"}));
    http.get(&path("other")).assert_error(401, "unauthenticated");
}

/// Checks that the node rebuilds the old release's leaf index, and serves reads meanwhile.
fn check_leaf_index(node: &Node) {
    let get = |key: &str| retry_server_errors(|| node.http().get(&item_url("blobs", key)));
    assert_eq!(get("b0").assert_status(200).body.len(), 1 << 20);
    get("b1").assert_error(404, "not_found");
    let log = node.log_text();
    assert!(log.contains("from another release; rebuilding"), "{log}");
}

#[test]
fn stream_job_and_room_from_0_5_continue() {
    if !shim_available() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let expected = unpack_archive("0.5/in_progress.tar.gz", dir.path());
    // The stream's records and the token expire after a day.
    let cluster = prepare_site(dir.path(), free_port(), "warn", archive_clock_offset(&expected));
    cluster.start_all();

    let node = &cluster.nodes[0];
    check_backfill(node, &expected["backfill"]);
    check_stream(node.http(), &expected["stream"]);
    check_room(node.http(), expected["room_token"].as_str().expect("a token"));
    check_leaf_index(node);
    assert_no_logged_errors(&cluster);
}
