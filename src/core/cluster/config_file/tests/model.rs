//! The rule for config files as a reference model of one table, and its comparison with the product on
//! random histories.

use super::*;

/// Settings by name. Only those in [`DEFAULTS`] occur.
type Section = BTreeMap<&'static str, u32>;
/// For each setting that any file has mentioned so far: its value before and after an edit.
type Version = BTreeMap<&'static str, (Option<u32>, Option<u32>)>;

/// With `n` from 3 to 4, and `r` and `w` from 1 to 3, every combination is valid. 0 is `"quorum"`.
const DEFAULTS: [(&str, u32); 5] =
    [("n", 3), ("r", 0), ("w", 0), ("max_siblings", 100), ("max_actors", 20)];
const NODE_FILE: &str = "node.toml";

#[derive(Default)]
struct Model {
    /// The settings that are not at their defaults.
    table: Section,
    /// What files have declared, oldest first.
    versions: Vec<Version>,
    /// The file that has declared each setting last. Removed settings have none.
    owners: BTreeMap<&'static str, &'static str>,
    /// For each node: its file, and by setting the number of versions that the file has had.
    nodes: [(Section, BTreeMap<&'static str, usize>); 3],
}

impl Model {
    fn reload(&mut self, node: usize, new: &Section) {
        let (old, seen) = self.nodes[node].clone();
        let edit = Vec::from_iter(names().filter(|name| old.get(name) != new.get(name)));
        let is_in = |name: &str, number: usize| {
            let previous = old.get(name).copied();
            let is_ahead =
                self.last_number_of(name, previous).is_none() && previous == Some(self.value(name));
            !is_ahead
                && number > seen.get(name).copied().unwrap_or(0)
                && self.has(number, name, new)
        };
        let newest = self.versions.len();
        match (1..=newest).find(|number| edit.iter().all(|name| is_in(name, *number))) {
            _ if edit.is_empty() => {}
            Some(number) => {
                for name in Vec::from_iter(names().filter(|name| self.has(number, name, new))) {
                    self.nodes[node].1.insert(name, number.max(*seen.get(name).unwrap_or(&0)));
                }
                self.nodes[node].0 = new.clone();
            }
            None => {
                let rest = with_quorums(edit.into_iter().filter(|name| !is_in(name, newest)));
                let step = |name| (name, (old.get(name).copied(), new.get(name).copied()));
                self.declare(rest.into_iter().map(step).collect(), NODE_FILE);
                self.reload(node, new);
            }
        }
    }

    /// A new node changes nothing. Its file has had the last version that agrees with it.
    fn replace(&mut self, node: usize, file: &Section) {
        let seen = self.versions[self.versions.len() - 1].keys().map(|name| {
            let number = self.last_number_of(name, file.get(name).copied());
            (*name, number.unwrap_or(self.versions.len() - 1))
        });
        self.nodes[node] = (file.clone(), seen.collect());
    }

    /// Returns what a file requires: its settings, and the removal of those that it declared earlier.
    fn targets(&self, file: &str, section: &Section) -> BTreeMap<&'static str, Option<u32>> {
        let is_governed =
            |name: &&str| section.contains_key(name) || self.owners.get(name) == Some(&file);
        let target = |name| {
            let restored = self.nodes[0].0.get(name).filter(|_| file != NODE_FILE);
            (name, section.get(name).or(restored).copied())
        };
        let mut targets = BTreeMap::from_iter(names().filter(is_governed).map(target));
        if file == NODE_FILE {
            let changed = targets.iter().filter(|(name, value)| self.differs(name, **value));
            targets.extend(with_quorums(changed.map(|(name, _)| *name)).into_iter().map(target));
        }
        targets
    }

    fn drift(&self, file: &str, section: &Section) -> BTreeSet<String> {
        let targets = self.targets(file, section).into_iter();
        let differing = targets.filter(|(name, value)| self.differs(name, *value));
        differing.map(|(name, _)| name.to_owned()).collect()
    }

    fn apply(&mut self, file: &'static str, section: &Section) {
        let newest = &self.versions[self.versions.len() - 1];
        let step = |(name, new)| (name, (newest.get(name).and_then(|(_, old)| *old), new));
        let steps: Version = self.targets(file, section).into_iter().map(step).collect();
        self.declare(steps, NODE_FILE);
        self.owners.extend(section.keys().map(|name| (*name, file)));
    }

    /// Changes the table, and appends a version.
    fn declare(&mut self, steps: Version, file: &'static str) {
        let mut version = self.versions.last().cloned().unwrap_or_default();
        version.values_mut().for_each(|(old, new)| *old = *new);
        for (name, (_, new)) in &steps {
            self.table.remove(name);
            self.table.extend(new.map(|value| (*name, value)));
            self.owners.remove(name);
            self.owners.extend(new.map(|_| (*name, file)));
        }
        version.extend(steps);
        self.versions.push(version);
    }

    fn has(&self, number: usize, name: &str, section: &Section) -> bool {
        let step = self.versions[number - 1].get(name);
        step.is_some_and(|(_, new)| *new == section.get(name).copied())
    }

    /// Returns the last version after which files had this value.
    fn last_number_of(&self, name: &str, value: Option<u32>) -> Option<usize> {
        self.versions.iter().enumerate().rev().find_map(|(index, version)| {
            let (old, new) = *version.get(name)?;
            if new == value { Some(index + 1) } else { (old == value).then_some(index) }
        })
    }

    fn value(&self, name: &str) -> u32 {
        self.table.get(name).copied().unwrap_or(default(name))
    }

    fn differs(&self, name: &str, value: Option<u32>) -> bool {
        let size = |value| if value == 0 { self.value("n") / 2 + 1 } else { value };
        size(value.unwrap_or(default(name))) != size(self.value(name))
    }
}

fn names() -> impl Iterator<Item = &'static str> {
    DEFAULTS.into_iter().map(|(name, _)| name)
}

fn default(name: &str) -> u32 {
    DEFAULTS.into_iter().find(|(other, _)| *other == name).expect("a known setting").1
}

/// Adds all of `n`, `r` and `w` if there is one of them.
fn with_quorums(settings: impl Iterator<Item = &'static str>) -> BTreeSet<&'static str> {
    let mut settings = BTreeSet::from_iter(settings);
    if QUORUM_SETTINGS.iter().any(|name| settings.contains(name)) {
        settings.extend(QUORUM_SETTINGS);
    }
    settings
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Commits a change of one setting to the nodes' file (0) or a partial one. `None` removes it.
    Edit {
        file: usize,
        setting: usize,
        value: Option<u32>,
    },
    Revert {
        file: usize,
    },
    /// Gives a node the version of its file that is this many commits old.
    Reload {
        node: usize,
        age: usize,
    },
    Replace {
        node: usize,
        age: usize,
    },
    Apply {
        file: usize,
    },
    Patch {
        setting: usize,
        value: u32,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (file, node, setting, value) = (0..3usize, 0..3usize, 0..DEFAULTS.len(), 1..4u32);
    let age = prop_oneof![3 => Just(0), 1 => 1..4usize];
    let step = prop_oneof![
        6 => (prop_oneof![Just(0), file.clone()], setting.clone(), prop::option::weighted(0.8, value.clone()))
            .prop_map(|(file, setting, value)| Step::Edit { file, setting, value }),
        2 => file.clone().prop_map(|file| Step::Revert { file }),
        8 => (node.clone(), age.clone()).prop_map(|(node, age)| Step::Reload { node, age }),
        1 => (node, age).prop_map(|(node, age)| Step::Replace { node, age }),
        3 => file.prop_map(|file| Step::Apply { file }),
        2 => (setting, value).prop_map(|(setting, value)| Step::Patch { setting, value }),
    ];
    prop::collection::vec(step, 0..80)
}

fn check_history(steps: Vec<Step>) {
    const FILES: [&str; 3] = [NODE_FILE, "quorums.toml", "limits.toml"];
    let to_file = |section: &Section| json!({"t": section});
    let assignment = |setting: usize, value: u32| match DEFAULTS[setting].0 {
        "n" => ("n", 3 + value % 2),
        name => (name, value),
    };
    let mut commits = FILES.map(|_| vec![Section::new()]);
    let mut cluster = Cluster::new(&to_file(&Section::new()));
    let mut model = Model { versions: vec![Version::new()], ..Model::default() };
    for step in steps {
        let version = |file: usize, age: usize| {
            commits[file][commits[file].len().saturating_sub(1 + age)].clone()
        };
        match step {
            _ if model.versions.len() > MAX_LOGGED_EDITS => return,
            Step::Edit { file, setting, value } => {
                let mut section = version(file, 0);
                section.remove(DEFAULTS[setting].0);
                section.extend(value.map(|value| assignment(setting, value)));
                commits[file].push(section);
            }
            Step::Revert { file } => {
                let section = version(file, 1);
                commits[file].push(section);
            }
            Step::Reload { node, age } => {
                cluster.start(node, &to_file(&version(0, age)));
                model.reload(node, &version(0, age));
            }
            Step::Replace { node, age } => {
                cluster.disks[node] = None;
                cluster.start(node, &to_file(&version(0, age)));
                model.replace(node, &version(0, age));
            }
            Step::Apply { file } => {
                let section = version(file, 0);
                cluster.deploy_as(FILES[file], &to_file(&section));
                model.apply(FILES[file], &section);
                assert_eq!(cluster.drift(FILES[file], &to_file(&section)), BTreeSet::new());
            }
            Step::Patch { setting, value } => {
                let (name, value) = assignment(setting, value);
                cluster.patch("t", &json!({name: value}));
                model.table.insert(name, value);
            }
        }
        for name in names() {
            let actual = cluster.setting(name).as_u64().unwrap_or(0);
            assert_eq!(actual, u64::from(model.value(name)), "{name} after {step:?}");
        }
        let on_nodes = model.nodes.iter().map(|(section, _)| (NODE_FILE, section));
        let committed = FILES.into_iter().zip(commits.iter().filter_map(|file| file.last()));
        for (file, section) in on_nodes.chain(committed) {
            let drift = cluster.drift(file, &to_file(section));
            assert_eq!(drift, model.drift(file, section), "{file} after {step:?}");
        }
    }
}

proptest! {
    #[test]
    fn table_and_drift_follow_the_model(steps in steps()) {
        check_history(steps);
    }
}
