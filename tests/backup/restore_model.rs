//! Compares point-in-time restores with a model, after writes, changes of settings, dropped tables
//! and backups. `KINFOLD_SEED` sets the first seed.

use std::time::Duration;

use kinfold_api::siblings::rfc3339;
use kinfold_base::clock::{Clock, SeededRng, SystemClock};
use kinfold_client::Request;
use kinfold_client::http::Method;
use serde_json::json;

use super::*;
use crate::common::http::with_header;
use crate::common::{ClusterConfig, HttpClient, item_url, output_of, wait_until};

fn now_us() -> u64 {
    SystemClock::new().now().wall_us
}

/// Starts a single node, whose timestamps come from the same clock as the test's.
fn start_cluster() -> Cluster {
    Cluster::start(1, ClusterConfig::default().with_partitions(8))
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Create {
        has_history: bool,
    },
    Put(u64),
    Delete(u64),
    SetHistory(Option<&'static str>),
    /// Enables or disables TTL. A DynamoDB table uses this attribute.
    ToggleTtl(&'static str),
    ToggleIndex,
    Drop,
    Backup,
}

/// The part of a table that a restore must reproduce.
#[derive(Clone, Debug, Default, PartialEq)]
struct TableState {
    items: BTreeMap<String, Value>,
    history: Option<Duration>,
    /// The TTL attribute of a DynamoDB table, or the default TTL of a native table.
    ttl: Option<String>,
    has_index: bool,
}

/// The model's state after one step.
#[derive(Clone, Debug)]
struct Checkpoint {
    at: String,
    step: Step,
    /// `None` while the table is dropped.
    state: Option<TableState>,
}

impl Checkpoint {
    fn has_history(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.history.is_some())
    }

    fn is_backup(&self) -> bool {
        matches!(self.step, Step::Backup)
    }
}

/// One table, its backup file and its model.
struct Scenario<'a> {
    cluster: &'a Cluster,
    node: &'a HttpClient,
    fixture: BackupFixture,
    is_dynamodb: bool,
    checkpoints: Vec<Checkpoint>,
}

impl<'a> Scenario<'a> {
    fn new(cluster: &'a Cluster, is_dynamodb: bool) -> Self {
        let (node, fixture) = (cluster.client(0), BackupFixture::new(cluster));
        let mut scenario =
            Scenario { cluster, node, fixture, is_dynamodb, checkpoints: Vec::new() };
        scenario.run(&[Step::Create { has_history: true }]);
        scenario
    }

    fn state(&self) -> Option<TableState> {
        self.checkpoints.last()?.state.clone()
    }

    fn dynamodb(&self, operation: &str, mut body: Value) {
        body["TableName"] = json!("source");
        let request = Request::post("/", body.to_string());
        let request = with_header(request, "content-type", "application/x-amz-json-1.0");
        let target = format!("DynamoDB_20120810.{operation}");
        self.node.send(with_header(request, "x-amz-target", &target)).assert_status(200);
    }

    fn send_json(&self, method: Method, path: &str, body: &Value) {
        let request = Request::new(method, path).body(body.to_string());
        let response = self.node.send(with_header(request, "content-type", "application/json"));
        assert!(response.status.is_success(), "{body}: {}", response.text());
    }

    fn patch(&self, settings: &Value) {
        self.send_json(Method::PATCH, "/v1/tables/source", settings);
    }

    fn drop_table(&self, name: &str) {
        self.node.delete(&format!("/v1/tables/{name}?confirm={name}")).assert_status(204);
    }

    fn create_table(&self, history: Option<&str>) {
        if self.is_dynamodb {
            let request = json!({
                "BillingMode": "PAY_PER_REQUEST",
                "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
                "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
            });
            self.dynamodb("CreateTable", request);
            self.patch(&json!({"history": history}));
        } else {
            let mut settings = json!({"consistency": "strict"});
            if let Some(history) = history {
                settings["history"] = json!(history);
            }
            self.send_json(Method::PUT, "/v1/tables/source", &settings);
        }
    }

    fn put(&self, key: u64) -> Value {
        let now_s = now_us() / 1_000_000;
        let item = json!({
            "id": {"S": key.to_string()},
            "step": {"S": self.checkpoints.len().to_string()},
            "past": {"N": now_s.to_string()},
            "soon": {"N": (now_s + 3_600).to_string()},
            "late": {"N": (now_s + 30 * 86_400).to_string()},
        });
        if self.is_dynamodb {
            self.dynamodb("PutItem", json!({"Item": item}));
        } else {
            self.send_json(Method::PUT, &item_url("source", key.to_string()), &item);
        }
        item
    }

    fn set_index(&self, is_enabled: bool) {
        if !self.is_dynamodb {
            return self.patch(&json!({"indexes": {"by_step": is_enabled.then_some("/step/S")}}));
        }
        let request = if is_enabled {
            json!({
                "AttributeDefinitions": [{"AttributeName": "step", "AttributeType": "S"}],
                "GlobalSecondaryIndexUpdates": [{"Create": {
                    "IndexName": "by_step",
                    "KeySchema": [{"AttributeName": "step", "KeyType": "HASH"}],
                    "Projection": {"ProjectionType": "ALL"},
                }}],
            })
        } else {
            json!({"GlobalSecondaryIndexUpdates": [{"Delete": {"IndexName": "by_step"}}]})
        };
        self.dynamodb("UpdateTable", request);
    }

    /// Applies a step to the cluster, and returns the model's new state.
    fn apply(&self, step: Step) -> Option<TableState> {
        let mut state = self.state().unwrap_or_default();
        match step {
            Step::Create { has_history } => {
                let history = has_history.then_some("7d");
                self.create_table(history);
                state.history = history.map(parse_duration);
            }
            Step::Put(key) => drop(state.items.insert(key.to_string(), self.put(key))),
            Step::Delete(key) => {
                let existed = state.items.remove(&key.to_string()).is_some();
                if self.is_dynamodb {
                    self.dynamodb("DeleteItem", json!({"Key": {"id": {"S": key.to_string()}}}));
                } else if existed {
                    self.node.delete(&item_url("source", key.to_string())).assert_status(204);
                }
            }
            Step::SetHistory(history) => {
                self.patch(&json!({"history": history}));
                state.history = history.map(parse_duration);
            }
            Step::ToggleTtl(attribute) if self.is_dynamodb => {
                let name = state.ttl.as_deref().unwrap_or(attribute);
                let ttl = json!({"Enabled": state.ttl.is_none(), "AttributeName": name});
                self.dynamodb("UpdateTimeToLive", json!({"TimeToLiveSpecification": ttl}));
                state.ttl = state.ttl.xor(Some(attribute.to_owned()));
            }
            Step::ToggleTtl(_) => {
                state.ttl = state.ttl.xor(Some("1h".to_owned()));
                self.patch(&json!({"expire_after": state.ttl}));
            }
            Step::ToggleIndex => {
                state.has_index = !state.has_index;
                self.set_index(state.has_index);
            }
            Step::Drop => {
                self.drop_table("source");
                return None;
            }
            Step::Backup => {
                self.fixture.run(&["backup", "all.backup", "--keep", "30d"], 0);
                return self.state();
            }
        }
        Some(state)
    }

    /// Applies the steps, and returns the last checkpoint.
    fn run(&mut self, steps: &[Step]) -> Checkpoint {
        for &step in steps {
            let state = self.apply(step);
            // Cluster time has millisecond resolution, so keep the checkpoint clear of both steps.
            let at_us = now_us() + 3_000;
            wait_until("the clock passes the checkpoint", || now_us() > at_us + 3_000);
            println!("{} {step:?}", rfc3339(at_us));
            self.checkpoints.push(Checkpoint { at: rfc3339(at_us), step, state });
        }
        self.checkpoints.last().expect("a checkpoint").clone()
    }

    fn read_table(&self, name: &str) -> TableState {
        let table = self.node.get(&format!("/v1/tables/{name}")).assert_status(200).json_body();
        let ttl = table.pointer("/schema/shape/expires_by").unwrap_or(&table["expire_after"]);
        let items = scan_all(self.cluster, name, "limit=100").into_iter().map(|item| {
            let key = item["partition_key"].as_str().expect("a key");
            (key.to_owned(), self.node.get(&item_url(name, key)).assert_status(200).json_body())
        });
        TableState {
            items: items.collect(),
            history: table["history"].as_str().map(parse_duration),
            ttl: ttl.as_str().map(str::to_owned),
            has_index: !table["indexes"]["by_step"].is_null(),
        }
    }

    /// Restores the table. Returns its state, or `None` if the command failed, and stderr.
    fn restore(&self, options: &[&str]) -> (Option<TableState>, String) {
        let arguments = ["restore", "all.backup", "--table", "source", "--as", "target"];
        let output = self.fixture.command(&arguments).args(options).output().expect("run command");
        let state = output.status.success().then(|| self.read_table("target"));
        if state.is_some() {
            self.drop_table("target");
        }
        (state, String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Checks a restore to a checkpoint. Returns whether it was an exact point-in-time restore.
    fn check_restore(&self, index: usize) -> bool {
        let (earlier, later) = self.checkpoints.split_at(index + 1);
        let checkpoint = &earlier[index];
        let (restored, stderr) = self.restore(&["--at", &checkpoint.at]);
        let context = format!("at {}: {stderr}", checkpoint.at);
        // The restore must succeed if a backup ran before the history ended.
        let is_covered = checkpoint.has_history()
            && later.iter().take_while(|later| later.has_history()).any(Checkpoint::is_backup);
        if is_covered {
            assert_eq!(restored, checkpoint.state, "{context}");
            assert!(!stderr.contains("does not record"), "{context}");
        } else if restored.is_some() {
            // Only a backup without history may be used instead, and only with a warning.
            let backup = earlier.iter().rfind(|other| other.is_backup() && other.state.is_some());
            let backup = backup.filter(|backup| !backup.has_history()).expect(&context);
            assert_eq!(restored, backup.state, "{context}");
            assert!(stderr.contains("the file has no history"), "{context}");
        } else {
            assert!(stderr.contains("that time"), "{context}");
        }
        is_covered
    }
}

fn parse_duration(text: &str) -> Duration {
    kinfold_causality::duration::parse(text).expect("a duration")
}

fn random_step(rng: &mut SeededRng, state: Option<&TableState>) -> Step {
    let choice = rng.next_u64() % 4;
    let set_history = Step::SetHistory(Some(["1h", "2h", "3d", "35d"][choice as usize]));
    match rng.next_u64() % 20 {
        0..=2 => Step::Backup,
        _ if state.is_none() => Step::Create { has_history: choice > 0 },
        3 => Step::Drop,
        4 => Step::SetHistory(None),
        5 => set_history,
        6..=8 => Step::ToggleTtl(["soon", "late"][choice as usize % 2]),
        9..=10 => Step::ToggleIndex,
        11..=12 => Step::Delete(choice),
        13..=16 if state.is_some_and(|state| state.history.is_none()) => set_history,
        _ => Step::Put(choice),
    }
}

/// Runs one scenario per seed. Even seeds use the DynamoDB API.
fn check_seeds(count: u64) {
    let (cluster, mut exact_restores) = (start_cluster(), 0);
    for seed in kinfold_test_support::seeds(1..1 + count) {
        println!("KINFOLD_SEED={seed}");
        let mut rng = SeededRng::from_seed(seed);
        let mut scenario = Scenario::new(&cluster, seed.is_multiple_of(2));
        for _ in 0..40 {
            scenario.run(&[random_step(&mut rng, scenario.state().as_ref())]);
        }
        scenario.run(&[Step::Backup]);
        scenario.fixture.run(&["backup", "verify", "all.backup"], 0);
        for _ in 0..15 {
            let index = rng.next_u64() as usize % scenario.checkpoints.len();
            exact_restores += u64::from(scenario.check_restore(index));
        }
        if scenario.state().is_some() {
            scenario.run(&[Step::Drop]);
        }
    }
    println!("{exact_restores} exact restores");
    assert!(exact_restores >= count, "too few restores succeeded");
}

#[test]
fn restore_matches_model_or_fails() {
    check_seeds(4);
}

#[test]
#[ignore = "long tier"]
fn restore_matches_model_for_many_seeds() {
    check_seeds(60);
}

#[test]
fn restore_undoes_wrong_ttl_and_warns_about_expiry() {
    let cluster = start_cluster();
    let mut scenario = Scenario::new(&cluster, true);
    let before = scenario.run(&[Step::Put(0), Step::Backup]);
    let expiring = scenario.run(&[Step::ToggleTtl("soon")]);
    scenario.run(&[Step::ToggleTtl("soon"), Step::ToggleTtl("past")]);
    wait_until("the item's deletion is recorded", || {
        let changes = scenario.node.get("/v1/tables/source/changes?every=true&cursor=start");
        changes.assert_status(200).text().contains("\"expired\"")
    });
    scenario.run(&[Step::Backup]);
    let without_ttl = (before.state.clone(), String::new());
    assert_eq!(scenario.restore(&["--at", &before.at]), without_ttl);
    assert_eq!(scenario.restore(&["--at", &expiring.at, "--expires", "never"]), without_ttl);
    let (restored, stderr) = scenario.restore(&["--at", &expiring.at]);
    assert_eq!(restored, expiring.state);
    assert!(stderr.contains("1 item will expire"), "{stderr}");

    // A file of release 0.3 has no settings log.
    scenario.fixture.open_backup().execute("DROP TABLE history_settings", []).expect("a table");
    let (restored, stderr) = scenario.restore(&["--at", &before.at]);
    assert_eq!(restored, before.state);
    assert!(stderr.contains("TTL is disabled"), "{stderr}");
}

#[test]
fn restore_points_outlive_their_table_until_it_is_forgotten() {
    let cluster = start_cluster();
    let mut scenario = Scenario::new(&cluster, false);
    let before = scenario.run(&[Step::Backup, Step::Put(0)]);
    let in_gap = scenario.run(&[Step::Put(0), Step::Backup, Step::Put(1)]);
    let recreated = scenario.run(&[Step::Drop, Step::Create { has_history: true }, Step::Put(2)]);
    scenario.run(&[Step::Delete(2), Step::Backup]);
    let restore_item =
        ["restore", "all.backup", "--table", "source", "--key", "0", "--into", "source"];
    scenario.fixture.run(&[&restore_item[..], &["--at", &before.at]].concat(), 0);
    assert_eq!(Some(scenario.read_table("source")), before.state);

    scenario.run(&[Step::Drop]);
    let fixture = &scenario.fixture;
    fixture.assert_fails(&["restore", "all.backup", "--all", "--at", &in_gap.at], 1, "1 table");
    wait_until("all runs that read the table are pruned", || {
        fixture.run(&["backup", "all.backup", "--keep", "1s"], 0);
        query(&fixture.backup_path(), "SELECT 1 FROM tables WHERE owners_read > 0").is_empty()
    });
    assert_eq!(scenario.restore(&["--at", &recreated.at]).0, recreated.state);
    assert_eq!(scenario.restore(&["--at", &before.at]).0, None);
    fixture.run(&["backup", "all.backup", "--forget", "source"], 0);
    assert_eq!(query(&fixture.backup_path(), "SELECT count(*) FROM history"), ["0"]);
}

#[test]
fn backups_of_single_tables_leave_no_false_restore_points() {
    let cluster = start_cluster();
    let mut scenario = Scenario::new(&cluster, false);
    scenario.send_json(Method::PUT, "/v1/tables/other", &json!({"n": 1}));
    scenario.send_json(Method::PUT, "/v1/tables/idle", &json!({"n": 1}));
    let before = scenario.run(&[Step::Put(0)]);
    scenario.fixture.run(&["backup", "all.backup"], 0);
    scenario.run(&[Step::SetHistory(None), Step::SetHistory(Some("7d")), Step::Put(0)]);
    scenario.fixture.run(&["backup", "all.backup", "--table", "other"], 0);
    let finished = query(&scenario.fixture.backup_path(), "SELECT max(finished_at) FROM backups");
    assert_eq!(scenario.restore(&["--at", &finished[0]]).0, None);

    // This run replaces the item that the first run's history needs, but the file keeps it.
    scenario.fixture.run(&["backup", "all.backup", "--table", "source"], 0);
    assert_eq!(scenario.restore(&["--at", &before.at]).0, before.state);
    scenario.fixture.run(&["backup", "all.backup", "--keep", "0s"], 0);
    assert!(
        query(&scenario.fixture.backup_path(), "SELECT 1 FROM backups WHERE backup = 1").is_empty()
    );
    let (restored, stderr) = scenario.restore(&["--at", &before.at]);
    assert!(restored.is_none() && stderr.contains("that time"), "{stderr}");
}

#[test]
fn inexact_restores_of_items_and_of_all_tables_warn() {
    let cluster = start_cluster();
    let mut scenario = Scenario::new(&cluster, false);
    scenario.run(&[Step::SetHistory(None), Step::Put(0), Step::Backup]);
    scenario.send_json(Method::PUT, "/v1/tables/later", &json!({"n": 1}));
    let between = scenario.run(&[Step::Put(0)]);
    scenario.run(&[Step::Backup]);
    let assert_warns = |options: &[&str], warning: &str| {
        let mut command = scenario.fixture.command(&["restore", "all.backup", "--at", &between.at]);
        output_of(command.args(options)).assert_exit_code(0).assert_stderr_contains(warning);
    };
    assert_warns(&["--table", "source", "--key", "0", "--into", "source"], "has no history");
    scenario.drop_table("source");
    scenario.drop_table("later");
    assert_warns(&["--all"], "later is skipped");
}

#[test]
#[ignore = "long tier"]
fn raised_retention_does_not_hide_trimmed_records() {
    let cluster = start_cluster();
    let mut scenario = Scenario::new(&cluster, false);
    let before = scenario.run(&[Step::SetHistory(Some("1m")), Step::Put(0)]);
    let in_gap = scenario.run(&[Step::Put(0), Step::Backup]);
    scenario.run(&[Step::Put(0)]);
    wait_until("the records are trimmed", || {
        let changes = scenario.node.get("/v1/tables/source/changes?every=true&cursor=start");
        changes.json_body()["items"] == json!([])
    });
    let after = scenario.run(&[Step::SetHistory(Some("7d"))]);
    scenario.run(&[Step::Put(0), Step::Backup]);
    assert_eq!(scenario.restore(&["--at", &before.at]).0, before.state);
    assert_eq!(scenario.restore(&["--at", &in_gap.at]).0, None);
    assert_eq!(scenario.restore(&["--at", &after.at]).0, after.state);
}
