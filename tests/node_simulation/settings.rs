//! An operator edits config files, changes settings through the API, and adds a node.
//!
//! Checks that the first seed's file defines the tables, and that a setting then changes only when
//! the operator changes it.

use std::collections::VecDeque;

use anyhow::ensure;
use kinfold_node::planted_bugs::PlantedBug;
use serde_json::{Value, json};

use crate::client::{Request, eventually};
use crate::config_files::{self, DECLARED_TABLES};
use crate::site::Site;

/// The first value of an edit. It exceeds those of all drawn files, and no value is used twice,
/// because a node cannot distinguish a repeated edit from a late one.
const FIRST_EDIT_VALUE: u64 = 200;

/// A new value for one setting.
#[derive(Clone, Copy, Debug)]
struct Edit {
    table: &'static str,
    setting: &'static str,
    value: u64,
}

struct Operator {
    site: Site,
    /// The settings of each table.
    expected: Value,
    /// The edits that are in effect but missing from a node's file, oldest first.
    late_edits: VecDeque<(usize, Edit)>,
    next_value: u64,
}

/// Runs the activity.
pub async fn run(site: Site) {
    let mut operator = Operator::new(site.clone());
    let initial_size = site.nodes().len();
    operator.check(None).await;
    while site.is_active() {
        match site.cluster.random(6) {
            0 => operator.change_through_api().await,
            1 | 2 => operator.edit_first_file().await,
            3 if site.nodes().len() == initial_size => operator.add_node().await,
            _ => operator.edit_next_file().await,
        }
        site.sleep_up_to_ms(2_000).await;
        operator.check(None).await;
    }
    site.settled().await;
    operator.check(None).await;
}

impl Operator {
    fn new(site: Site) -> Self {
        let defaults = json!({
            "w": "quorum", "reconciler": "none", "expire_after": null,
            "max_siblings": 100, "max_actors": 20,
        });
        let mut expected = config_files::read(&site, site.nodes()[0])["tables"].take();
        for table in DECLARED_TABLES {
            let section = expected[table].as_object_mut().expect("a section");
            for (setting, default) in defaults.as_object().expect("an object") {
                section.entry(setting).or_insert(default.clone());
            }
        }
        Operator { site, expected, late_edits: VecDeque::new(), next_value: FIRST_EDIT_VALUE }
    }

    fn draw_edit(&mut self) -> Edit {
        let value = self.next_value;
        self.next_value += 1;
        let setting = self.site.choose(&["max_siblings", "max_actors"]);
        Edit { table: self.site.choose(&DECLARED_TABLES), setting, value }
    }

    async fn change_through_api(&mut self) {
        let edit = self.draw_edit();
        let request = Request::new("PATCH", format!("/v1/tables/{}", edit.table));
        self.site.expect_success(&request.json(json!({edit.setting: edit.value}))).await;
        self.wait_until_applied(edit).await;
    }

    /// Starts the rollout of a new edit. The first node's file gets all earlier edits too.
    async fn edit_first_file(&mut self) {
        let (first, edit) = (self.site.any_node(), self.draw_edit());
        self.late_edits.extend(self.site.nodes().into_iter().map(|node| (node, edit)));
        let own_edits = self.late_edits.iter().filter(|(node, _)| *node == first);
        self.deploy(first, own_edits.map(|(_, edit)| *edit)).await;
        self.late_edits.retain(|(node, _)| *node != first);
        self.wait_until_applied(edit).await;
    }

    /// Continues the oldest rollout, or deploys an unchanged file. Neither may change a setting.
    async fn edit_next_file(&mut self) {
        match self.late_edits.pop_front() {
            Some((node, edit)) => self.deploy(node, [edit]).await,
            None => self.deploy(self.site.any_node(), []).await,
        }
    }

    /// Edits a node's file, and reloads or restarts the node.
    async fn deploy(&self, node: usize, edits: impl IntoIterator<Item = Edit>) {
        let (site, cluster) = (&self.site, &self.site.cluster);
        let _lock = site.lock_node(node).await;
        let mut file = config_files::read(site, node);
        for edit in edits {
            file["tables"][edit.table][edit.setting] = json!(edit.value);
        }
        config_files::write(site, node, &file);
        if site.is_active() && site.one_in(5) {
            cluster.stop(node).await;
            cluster.start(node);
        } else {
            cluster.reload(node);
        }
    }

    async fn add_node(&self) {
        let (site, node) = (&self.site, self.site.cluster.add_host());
        config_files::start_node(site, node, config_files::read(site, site.any_node()));
        site.wait_for_success(node, &Request::get("/readyz")).await;
    }

    async fn wait_until_applied(&mut self, edit: Edit) {
        eventually(format!("{edit:?} reaches every node"), async || {
            let lagging_nodes = self.check(Some(edit)).await;
            ensure!(lagging_nodes.is_empty(), "nodes {lagging_nodes:?} have the old value");
            Ok(())
        })
        .await;
        self.expected[edit.table][edit.setting] = json!(edit.value);
    }

    /// Asserts that every node has the expected settings, with or without the `pending` edit.
    /// Returns the nodes without it.
    async fn check(&self, pending: Option<Edit>) -> Vec<usize> {
        let mut lagging_nodes = Vec::new();
        for node in self.site.nodes() {
            for table in DECLARED_TABLES {
                let request = Request::get(format!("/v1/tables/{table}"));
                let actual = self.site.wait_for_success(node, &request).await;
                for (setting, expected) in self.expected[table].as_object().expect("a section") {
                    match pending.filter(|edit| edit.table == table && edit.setting == setting) {
                        Some(edit) if actual[setting] == edit.value => continue,
                        Some(_) => lagging_nodes.push(node),
                        None => {}
                    }
                    assert_eq!(
                        actual[setting], *expected,
                        "no operator changed {table}.{setting}, but it differs on node {node}"
                    );
                }
            }
        }
        lagging_nodes
    }
}

#[test]
#[ignore = "planted bug"]
fn seeds_find_a_config_file_applied_before_the_join() {
    crate::SEEDS.assert_finds(PlantedBug::ConfigAppliedBeforeJoin, "no operator changed", 6..50);
}
