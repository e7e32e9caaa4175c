//! Tests the plans of several nodes against one catalog, with examples and random rollouts.

mod model;

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::catalog::file_edits::MAX_LOGGED_EDITS;
use crate::catalog::{Catalog, CatalogChange, ChangeOrigin, table_changes};
use crate::format;

fn object(value: &Value) -> SettingsPatch {
    value.as_object().cloned().expect("an object")
}

/// Parses a file that is given as JSON, like `{"t": {"w": 3}}`.
fn parse(file: &Value) -> TableSections {
    let sections = object(file).into_iter().map(|(name, settings)| {
        let definition = TableDefinition::from_json(object(&settings)).expect("a valid table");
        (name.into(), TableSection::new(definition, &object(&settings).keys().cloned().collect()))
    });
    sections.collect()
}

/// A catalog, and the stored records of three nodes.
#[derive(Default)]
struct Cluster {
    catalog: Catalog,
    disks: [Option<Vec<u8>>; 3],
    /// The file of node 0, through which files are deployed.
    first_file: TableSections,
}

impl Cluster {
    fn new(file: &Value) -> Self {
        let mut cluster = Cluster::default();
        cluster.start_all(file);
        cluster
    }

    /// Starts a node with this file, and publishes its changes.
    fn start(&mut self, node: usize, file: &Value) {
        let tables = parse(file);
        let mut applied = match &self.disks[node] {
            Some(record) => AppliedFile::decode(record).expect("a valid record"),
            None => AppliedFile::unedited(&tables),
        };
        for (name, section) in &tables {
            let plan = |cluster: &Self| {
                plan_table(name, section, &applied, &cluster.catalog).expect("valid edits")
            };
            if let TablePlan::Initialize(change) | TablePlan::Edit(change) = plan(self) {
                self.publish(&change);
            }
            let TablePlan::Done(section) = plan(self) else {
                panic!("{name} needs a second change")
            };
            applied.update(name, section);
        }
        applied.retain(&tables);
        self.disks[node] = Some(applied.encode());
        if node == 0 {
            self.first_file = tables;
        }
    }

    fn start_all(&mut self, file: &Value) {
        (0..self.disks.len()).for_each(|node| self.start(node, file));
    }

    fn declaration(&self, table: &str) -> Declaration {
        let mut declaration = Declaration::new(&self.catalog, table);
        let section = self.first_file.get(table);
        declaration.node_settings = section.map(|it| it.settings.clone()).unwrap_or_default();
        declaration
    }

    /// Deploys a file as `kinfold config apply` does. Only `node.toml` is a node's file.
    fn deploy_as(&mut self, path: &str, sections: &Value) {
        let file = DeclaringFile::new(path, path != "node.toml");
        for (name, section) in parse(sections) {
            let current = self.catalog.table(&name).cloned().unwrap_or_default();
            let mut values = self.declaration(&name).targets(&section, &file, &current);
            let definition = table_changes::apply(&current, values.clone()).expect("it is valid");
            let omissions = values.keys().filter(|name| !section.settings.contains_key(*name));
            let deployment =
                Deployment { file: Some(file.clone()), omissions: omissions.cloned().collect() };
            values.retain(|_, value| !value.is_null());
            let file_edit = Some(deployment.file_edit(&self.catalog, &name, &values));
            self.publish(&CatalogChange::SetTable { name, definition, base: None, file_edit });
        }
    }

    fn deploy(&mut self, file: &Value) {
        self.deploy_as("node.toml", file);
    }

    fn differences(&self, path: &str, sections: &Value) -> Vec<Difference> {
        let (file, declaration) =
            (DeclaringFile::new(path, path != "node.toml"), self.declaration("t"));
        let table = self.catalog.table("t").map(|table| (table, &declaration));
        Difference::of_table(&"t".into(), (&parse(sections)["t"], &file), table)
    }

    /// Returns the settings in which a file differs from the table.
    fn drift(&self, path: &str, sections: &Value) -> BTreeSet<String> {
        self.differences(path, sections).into_iter().filter_map(|it| it.setting).collect()
    }

    /// Applies a change, and passes the catalog through its stored form.
    fn publish(&mut self, change: &CatalogChange) {
        self.catalog
            .apply(change, &ChangeOrigin { at_us: 1, node_name: "a".into() })
            .expect("a valid change");
        let bytes = format::encode(&self.catalog, format::NEWEST).expect("it encodes");
        self.catalog = format::decode(&bytes, format::NEWEST).expect("a valid catalog");
    }

    /// Changes a table as the API does, unless it is missing.
    fn patch(&mut self, table: &str, settings: &Value) {
        if let Some(current) = self.catalog.table(table) {
            let definition =
                table_changes::apply(current, object(settings)).expect("a valid patch");
            self.catalog.set_table(table, definition);
        }
    }

    /// Records that an earlier release has applied this file on a node.
    fn run_earlier_release(&mut self, node: usize, file: &Value, next_file: &Value) {
        let tables =
            parse(file).into_iter().map(|(name, section)| (name.to_string(), section.definition));
        let applied = AppliedFile::from_definitions(&tables.collect(), &parse(next_file));
        self.disks[node] = Some(applied.encode());
    }

    fn quorums(&self) -> Value {
        json!(QUORUM_SETTINGS.map(|name| self.setting(name)))
    }

    fn setting(&self, name: &str) -> Value {
        effective_settings(self.catalog.table("t").expect("the table exists"))[name].clone()
    }
}

/// The released binary wrote the expected records and hidden settings, for the same files.
#[test]
fn records_of_release_0_6_keep_their_encoding() {
    let file = json!({"t": {"n": 1, "max_siblings": 7}, "dropped": {"n": 1}});
    let mut cluster = Cluster::new(&file);
    cluster.catalog.delete_table("dropped");
    cluster.start(0, &file);
    cluster.start(0, &json!({"t": {"n": 1, "max_siblings": 8, "max_actors": 9}}));

    let sections = concat!(
        r#"{"definitions_digest":"sha256:6aaeb6e24d6472ac47b5bc182ce0d5040d8244d71a087bed5e58615e91a932d9","#,
        r#""tables":{"dropped":{"settings":null,"generation":1,"positions":{}},"#,
        r#""t":{"settings":{"max_actors":"9","max_siblings":"8","n":"1"},"generation":1,"#,
        r#""positions":{"max_actors":1,"max_siblings":2,"n":1}}}}"#,
    );
    let encoded = AppliedFile::decode(sections.as_bytes()).expect("a valid record").encode();
    let tables = |record: &[u8]| serde_json::from_slice::<Value>(record).unwrap()["tables"].take();
    assert_eq!(tables(&encoded), tables(sections.as_bytes()));

    assert_eq!(cluster.catalog.table_revision("dropped"), Some((1, (1 << 48) + 2)));
    let catalog = format::encode(&cluster.catalog, 8).expect("nothing is newer");
    for (name, value) in [
        ("config file", "true"),
        (
            "config file max_siblings",
            r#"{"last":2,"edits":[[8719647946811673230,3198191471355371895],[null,8719647946811673230]]}"#,
        ),
    ] {
        let setting = format::encode(&(name, 2_u64, value), 8).expect("nothing is newer");
        assert!(catalog.windows(setting.len()).any(|bytes| bytes == setting), "{name}");
    }
}

#[test]
fn new_node_changes_nothing_in_a_catalog_of_an_earlier_release() {
    let mut cluster = Cluster::new(&json!({}));
    cluster.catalog.propose_table("t", TableDefinition::default());
    cluster.catalog.propose_table("dropped", TableDefinition::default());
    cluster.catalog.delete_table("dropped");
    let before = cluster.catalog.clone();
    cluster.disks[0] = None;
    for _ in 0..2 {
        cluster.start(0, &json!({"t": {"w": 1, "expire_after": "1h"}, "dropped": {}}));
        assert_eq!(cluster.catalog, before);
    }
}

#[test]
fn adding_or_removing_a_default_is_an_edit() {
    let mut cluster = Cluster::new(&json!({"t": {}}));
    for section in [json!({"n": 3, "read_only": false}), json!({})] {
        cluster.patch("t", &json!({"n": 1, "read_only": true, "max_siblings": 7}));
        cluster.start(0, &json!({"t": section}));
        let settings = ["n", "read_only", "max_siblings"].map(|name| cluster.setting(name));
        assert_eq!(json!(settings), json!([3, false, 7]));
    }
}

#[test]
fn upgrade_finds_only_real_edits() {
    let file = |w: u32| json!({"t": {"n": 3, "w": w, "max_value_bytes": "1KiB", "changes": "60m"}});
    let mut cluster = Cluster::new(&json!({}));
    cluster.catalog.propose_table("t", TableDefinition { n: 5, ..TableDefinition::default() });
    let before = cluster.catalog.clone();
    cluster.run_earlier_release(0, &file(2), &file(2));
    cluster.start(0, &file(2));
    assert_eq!(cluster.catalog, before);
    cluster.run_earlier_release(1, &file(2), &file(3));
    cluster.start(1, &file(3));
    assert_eq!([cluster.setting("n"), cluster.setting("w")], [3, 3]);
    assert_eq!(cluster.setting("max_value_bytes"), 1 << 20, "it was not edited");
}

#[test]
fn only_adding_a_section_again_recreates_a_dropped_table() {
    let (without, with) = (json!({}), json!({"t": {}}));
    let mut cluster = Cluster::new(&without);
    cluster.catalog.set_table("t", TableDefinition::default());
    for generation in [2, 3] {
        cluster.catalog.delete_table("t");
        cluster.start(0, &with);
        assert!(cluster.catalog.delete_table("t"));
        cluster.start_all(&with);
        cluster.start_all(&json!({"t": {"w": 1}}));
        assert!(cluster.catalog.is_deleted("t"));
        assert_eq!(cluster.catalog.generation("t"), generation);
        cluster.start_all(&without);
    }
}

#[test]
fn edit_counts_after_the_files_were_deployed_through_the_api() {
    let mut cluster = Cluster::new(&json!({"t": {"w": 3}}));
    cluster.disks = Default::default();
    cluster.start_all(&json!({"t": {"w": 2}}));
    cluster.patch("t", &json!({"w": 2}));
    cluster.start(1, &json!({"t": {"w": 3}}));
    assert_eq!(cluster.setting("w"), 3);
    cluster.patch("t", &json!({"w": 2}));
    cluster.start(2, &json!({"t": {"w": 3}}));
    assert_eq!(cluster.setting("w"), 2);
}

#[test]
fn edit_that_repeats_part_of_a_trial_is_applied_completely() {
    let file = |r: u32, w: u32| json!({"t": {"r": r, "w": w}});
    for is_reverted_by_file in [true, false] {
        let mut cluster = Cluster::new(&file(2, 2));
        cluster.start(0, &file(2, 3));
        if is_reverted_by_file {
            cluster.start(0, &file(2, 2));
        } else {
            cluster.patch("t", &json!({"w": 2}));
        }
        (1..3).for_each(|node| cluster.start(node, &file(1, 3)));
        assert_eq!(cluster.quorums(), json!([3, 1, 3]));
        // The last node knows that the trial is behind it.
        cluster.start(2, &file(1, 2));
        assert_eq!(cluster.quorums(), json!([3, 1, 2]));
    }
}

#[test]
fn drift_includes_removals_and_compares_quorums_by_size() {
    let mut cluster = Cluster::new(&json!({"t": {"max_siblings": 7, "max_actors": 20}}));
    let file = json!({"t": {"w": 2}});
    assert_eq!(Vec::from_iter(cluster.drift("node.toml", &file)), ["max_siblings"]);
    cluster.patch("t", &json!({"n": 4}));
    assert_eq!(Vec::from_iter(cluster.drift("node.toml", &file)), ["max_siblings", "n", "w"]);
    assert_eq!(Vec::from_iter(cluster.drift("partial.toml", &file)), ["w"]);
}

#[test]
fn section_that_comes_back_removes_what_it_had_once() {
    let mut cluster = Cluster::new(&json!({}));
    cluster.start_all(&json!({"t": {"expire_after": "1h"}}));
    cluster.start_all(&json!({}));
    cluster.start(0, &json!({"t": {}}));
    assert_eq!(cluster.setting("expire_after"), Value::Null);
    cluster.patch("t", &json!({"expire_after": "2h"}));
    cluster.start_all(&json!({"t": {}}));
    assert_eq!(cluster.setting("expire_after"), "2h");
}

#[test]
fn file_is_identified_by_its_name_whatever_its_sections() {
    let mut cluster = Cluster::new(&json!({"t": {"max_actors": 7}}));
    cluster.deploy(&json!({"t": {"max_actors": 7, "expire_after": "1h"}}));
    let (section, table) =
        (&parse(&json!({"t": {"max_actors": 7}}))["t"], TableDefinition::default());
    let removes_ttl = |path| {
        let targets =
            cluster.declaration("t").targets(section, &DeclaringFile::new(path, true), &table);
        targets.contains_key("expire_after")
    };
    assert_eq!(["/build/7/node.toml", "other.toml"].map(removes_ttl), [true, false]);
    assert_ne!(DeclaringFile::new("é.toml", true), DeclaringFile::new("è.toml", true));
}

#[test]
fn change_planned_for_an_outdated_table_does_nothing() {
    let (mut cluster, tables) = (Cluster::new(&json!({})), parse(&json!({"t": {"w": 1}})));
    let plan =
        plan_table(&"t".into(), &tables["t"], &AppliedFile::unedited(&tables), &cluster.catalog);
    let Ok(TablePlan::Initialize(change)) = plan else { panic!("{plan:?}") };
    cluster.catalog.set_table("t", TableDefinition::default());
    cluster.publish(&change);
    assert_eq!(cluster.setting("w"), "quorum");
    cluster.catalog.delete_table("t");
    cluster.publish(&change);
    assert!(cluster.catalog.is_deleted("t"));
}

#[test]
fn edit_older_than_the_log_counts_as_new() {
    let file = |version: usize| json!({"t": {"max_siblings": version}});
    let mut cluster = Cluster::new(&json!({"t": {}}));
    (1..=MAX_LOGGED_EDITS + 1).for_each(|version| cluster.start(0, &file(version)));
    cluster.start(1, &file(2));
    assert_eq!(cluster.setting("max_siblings"), MAX_LOGGED_EDITS + 1);
    cluster.start(2, &file(1));
    assert_eq!(cluster.setting("max_siblings"), 1);
}

#[test]
fn drift_has_both_values_of_the_explicit_settings() {
    let file = json!({"t": {
        "n": 3, "max_value_bytes": "1MiB", "read_only": false, "expire_after": "60m",
        "json_schema": {"title": "x".repeat(1_000)},
    }});
    let mut cluster = Cluster::new(&json!({"t": {}}));
    cluster.patch("t", &json!({"n": 5, "max_siblings": 7}));
    let drift = cluster.differences("node.toml", &file);
    let [ttl, schema, n] = &drift[..] else { panic!("{drift:?}") };
    assert_eq!(
        ttl.to_string(),
        "tables.t.expire_after is 1h in the file, but not set in the cluster"
    );
    assert!(schema.file.starts_with("sha256:"), "{schema}");
    assert_eq!(n.to_string(), "tables.t.n is 3 in the file, but 5 in the cluster");
}

const TABLES: [&str; 2] = ["t", "u"];
/// Settings whose values do not constrain each other, with their defaults.
const FREE_SETTINGS: [(&str, u32); 2] = [("n", 3), ("max_siblings", 100)];

/// An event during the rollout of a sequence of file versions.
#[derive(Clone, Debug)]
enum Event {
    /// Adds a version of the file. A value of `None` removes the setting.
    Edit {
        table: usize,
        setting: usize,
        value: Option<u32>,
    },
    /// Gives a node the next version, if there is one, and restarts it.
    Deploy {
        node: usize,
    },
    /// Deploys the next version with `kinfold config apply`.
    Apply,
    /// Replaces a node's disk, and gives it a version that is this much older than the cluster's.
    Wipe {
        node: usize,
        age: usize,
    },
    Patch {
        table: usize,
        setting: usize,
        value: u32,
    },
    Drop {
        table: usize,
    },
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        8 => (0..2usize, 0..2usize, prop::option::weighted(0.8, 1..4u32))
            .prop_map(|(table, setting, value)| Event::Edit { table, setting, value }),
        24 => (0..3usize).prop_map(|node| Event::Deploy { node }),
        3 => Just(Event::Apply),
        3 => (0..3usize, 0..4usize).prop_map(|(node, age)| Event::Wipe { node, age }),
        8 => (0..2usize, 0..2usize, 1..4u32)
            .prop_map(|(table, setting, value)| Event::Patch { table, setting, value }),
        1 => (0..2usize).prop_map(|table| Event::Drop { table }),
    ];
    prop::collection::vec(event, 0..80)
}

/// Applies the difference between two versions of a file, as one operator would through the API.
fn apply_once(expected: &mut Cluster, old: &Value, new: &Value) {
    for (table, section) in object(new) {
        if old[&table].is_null() {
            expected.catalog.set_table(&table, TableDefinition::default());
        }
        for (setting, default) in FREE_SETTINGS {
            if old[&table][setting] != section[setting] {
                expected.patch(
                    &table,
                    &json!({setting: section.get(setting).unwrap_or(&default.into())}),
                );
            }
        }
    }
}

fn check_rollout(events: Vec<Event>, values_repeat: bool) {
    let mut files = vec![json!({"t": {"max_siblings": 100}})];
    let (mut cluster, mut expected) = (Cluster::new(&files[0]), Cluster::new(&files[0]));
    // The version on each node, and the newest one that any node has read.
    let (mut versions, mut newest) = ([0; 3], 0_usize);
    for event in events {
        match event {
            Event::Edit { .. } if files.len() == MAX_LOGGED_EDITS => {}
            Event::Edit { table, setting, value } => {
                let mut file = files[files.len() - 1].clone();
                let section = &mut file[TABLES[table]];
                section[FREE_SETTINGS[setting].0] =
                    if values_repeat { json!(value) } else { json!(files.len()) };
                section.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
                files.push(file);
            }
            Event::Deploy { node } => {
                versions[node] = (versions[node] + 1).min(files.len() - 1);
                cluster.start(node, &files[versions[node]]);
                if versions[node] > newest {
                    apply_once(&mut expected, &files[newest], &files[newest + 1]);
                    newest += 1;
                }
            }
            // A dropped table would come back without the log that late nodes need.
            Event::Apply
                if newest + 1 == files.len()
                    || TABLES.iter().any(|table| cluster.catalog.is_deleted(table)) => {}
            Event::Apply => {
                newest += 1;
                cluster.deploy(&files[newest]);
                apply_once(&mut expected, &files[newest - 1], &files[newest]);
                object(&files[newest])
                    .iter()
                    .for_each(|(table, section)| expected.patch(table, section));
            }
            Event::Wipe { node, age } => {
                // If values repeat, an outdated file does not reveal which edits it has missed, so
                // that node is replaced once more.
                for version in
                    [newest.saturating_sub(age)].into_iter().chain(values_repeat.then_some(newest))
                {
                    (cluster.disks[node], versions[node]) = (None, version);
                    cluster.start(node, &files[version]);
                }
            }
            Event::Patch { table, setting, value } => {
                let patch = json!({FREE_SETTINGS[setting].0: value});
                cluster.patch(TABLES[table], &patch);
                expected.patch(TABLES[table], &patch);
            }
            Event::Drop { table } => {
                cluster.catalog.delete_table(TABLES[table]);
                expected.catalog.delete_table(TABLES[table]);
            }
        }
        for table in TABLES {
            assert_eq!(
                cluster.catalog.table(table),
                expected.catalog.table(table),
                "{table} after {event:?}"
            );
        }
    }
}

#[test]
fn outdated_node_recognizes_an_applied_setting_that_the_api_had_set_before() {
    let edit = |setting| Event::Edit { table: 1, setting, value: None };
    let events = vec![
        edit(0),
        Event::Deploy { node: 0 },
        Event::Patch { table: 1, setting: 1, value: 5 },
        edit(1),
        Event::Apply,
        edit(1),
        Event::Apply,
        Event::Wipe { node: 0, age: 2 },
        Event::Deploy { node: 0 },
    ];
    check_rollout(events, false);
}

/// How a version of the file reaches the cluster.
#[derive(Clone, Copy, Debug)]
enum Delivery {
    Reload(usize),
    /// A node reloads it, and then its previous version.
    RevertedTrial(usize),
    ReplacedVolume(usize),
    Apply,
}

/// Generates sections with any subset of the quorum settings. Nodes get them in any order.
fn quorum_deliveries() -> impl Strategy<Value = Vec<(Value, Delivery)>> {
    let size = |range| prop::option::weighted(0.7, range);
    let file = (size(3..5u32), size(1..4u32), size(1..4u32)).prop_map(|(n, r, w)| {
        let mut section = object(&json!({"n": n, "r": r, "w": w}));
        section.retain(|_, value| !value.is_null());
        json!({"t": section})
    });
    let delivery = prop_oneof![
        4 => (0..3usize).prop_map(Delivery::Reload),
        2 => (0..3usize).prop_map(Delivery::RevertedTrial),
        1 => (0..3usize).prop_map(Delivery::ReplacedVolume),
        1 => Just(Delivery::Apply),
    ];
    prop::collection::vec((file, delivery), 1..30)
}

fn check_quorums(deliveries: Vec<(Value, Delivery)>) {
    let mut files = [(); 3].map(|()| deliveries[0].0.clone());
    let mut cluster = Cluster::new(&files[0]);
    let mut written = Vec::new();
    for (file, delivery) in deliveries {
        let quorums = Cluster::new(&file).quorums();
        written.push(quorums.clone());
        let mut start = |cluster: &mut Cluster, node: usize, file: Value| {
            let (before, wanted) = (cluster.quorums(), Cluster::new(&file).quorums());
            cluster.start(node, &file);
            assert!([before, wanted].contains(&cluster.quorums()), "{file} was applied in part");
            std::mem::replace(&mut files[node], file)
        };
        match delivery {
            Delivery::Reload(node) => drop(start(&mut cluster, node, file)),
            Delivery::RevertedTrial(node) => {
                let previous = start(&mut cluster, node, file);
                start(&mut cluster, node, previous);
            }
            Delivery::ReplacedVolume(node) => {
                cluster.disks[node] = None;
                start(&mut cluster, node, file);
            }
            Delivery::Apply => {
                cluster.deploy(&file);
                assert_eq!(cluster.quorums(), quorums);
            }
        }
        assert!(written.contains(&cluster.quorums()), "no one wrote {}", cluster.quorums());
    }
}

proptest! {
    #[test]
    fn edits_never_combine_into_quorums_that_no_one_wrote(deliveries in quorum_deliveries()) {
        check_quorums(deliveries);
    }

    #[test]
    fn each_edit_of_a_rollout_takes_effect_exactly_once(events in events(), values_repeat: bool) {
        check_rollout(events, values_repeat);
    }
}
