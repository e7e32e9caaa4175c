//! Reads the node settings from the shipped Kubernetes manifest.

const MANIFEST: &str = include_str!("../../../deploy/kubernetes/kinfold.yaml");

/// Returns the trimmed lines that are nested under `key`, without comments.
fn block(key: &str) -> Vec<&'static str> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = MANIFEST.lines().filter(|line| !line.is_empty());
    let header = lines.find(|line| line.trim() == key).expect("a key of the manifest");
    let nested = lines.take_while(|line| indent(line) > indent(header));
    nested.map(str::trim).filter(|line| !line.starts_with('#')).collect()
}

/// Returns the config file in the ConfigMap.
pub fn config() -> toml::Table {
    block("kinfold.toml: |").join("\n").parse().expect("the ConfigMap holds TOML")
}

/// Returns the container's environment, with the given identity and addresses. Omits the path of
/// the config file and the settings of the CLI, which the test harness sets.
pub fn environment(node_name: &str, address: &str, seeds: &[String]) -> Vec<(String, String)> {
    let mut variables = Vec::new();
    for entry in block("env:").chunks(2) {
        let name = entry[0].strip_prefix("- name: ").expect("a variable");
        let literal = || entry[1].strip_prefix("value: ").expect("a value").trim_matches('"');
        let value = match name {
            "KINFOLD_CONFIG" | "KINFOLD_ENDPOINT" | "KINFOLD_CA" => continue,
            "KINFOLD_NAME" => node_name.to_owned(),
            "KINFOLD_ADVERTISE" => address.to_owned(),
            "KINFOLD_SEEDS" => {
                assert_eq!(literal().split(',').count(), seeds.len(), "the number of seeds");
                seeds.join(",")
            }
            _ => literal().to_owned(),
        };
        variables.push((name.to_owned(), value));
    }
    variables
}
