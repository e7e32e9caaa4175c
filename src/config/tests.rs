//! Tests of config parsing: the documented example, defaults, and error messages.

use kinfold_cluster::catalog::QuorumSize;

use super::*;

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(text, "node.toml", NodeSettings::default())
}

fn parse_error(text: &str) -> String {
    let message = parse(text).expect_err("the config is invalid").to_string();
    assert_eq!(message.lines().count(), 1, "one line: {message}");
    message
}

/// The example from the configuration documentation, verbatim.
const EXAMPLE_CONFIG: &str = r#"
[node]
name = "a"                      # required, unique in the cluster
listen = "127.0.0.1:8101"
advertise = "127.0.0.1:8101"    # defaults to listen
data_dir = "data/a"
seeds = ["127.0.0.1:8101", "127.0.0.1:8102"]
weight = 1.0
zone = "z1"
durability = "commit"           # commit: fsync before every ack; os: survives a crash of the process only

[cluster]                       # the first two are fixed when the cluster is born
partitions = 256
replicas = 3
gossip_interval = "1s"
exchange_interval = "60s"       # one exchange per partition and pair
reap_after = "1h"

[tables.carts]
n = 3
r = 2
w = 2
reconciler = "or-cart"          # none: clients get siblings
max_value_bytes = "1MiB"
fold_above = 16                 # 1 when the module is eager
max_siblings = 100
quorum = "sloppy"
"#;

#[test]
fn documented_example_parses() {
    let config = parse(EXAMPLE_CONFIG).unwrap();
    assert_eq!(&*config.node.name, "a");
    assert_eq!(config.node.listen, "127.0.0.1:8101".parse().unwrap());
    assert_eq!(config.node.advertise.as_deref(), Some("127.0.0.1:8101"));
    assert_eq!(config.node.data_dir, Path::new("data/a"));
    assert_eq!(config.node.seeds.len(), 2);
    assert_eq!(&*config.node.zone, "z1");
    assert_eq!(config.cluster, ClusterConfig::default());
    let expected = TableDefinition {
        r: QuorumSize::Count(2),
        w: QuorumSize::Count(2),
        reconciler: Some("or-cart".into()),
        fold_above: Some(16),
        ..TableDefinition::default()
    };
    assert_eq!(config.tables["carts"], expected);
}

#[test]
fn only_default_sandbox_limits_grow() {
    let limits = |text: &str| parse(&format!("node.name = 'a'\n{text}")).unwrap().sandbox_limits();
    assert_eq!(limits(""), kinfold_reconcile::wasm::SandboxLimits::default());
    for (text, expected) in [
        ("[sandbox]\nfuel = 4000000000", [false, true, true]),
        ("sandbox = { memory = '16MiB' }", [true, false, true]),
        ("sandbox.deadline = '30s'", [true, true, false]),
    ] {
        let scaled = limits(text).scaled;
        assert_eq!([scaled.fuel, scaled.memory, scaled.deadline], expected, "{text}");
    }
}

#[test]
fn everything_but_the_name_has_a_default() {
    let config = parse("node.name = 'a'\n[tables.t]\n").unwrap();
    assert_eq!(config.node.listen, DEFAULT_LISTEN.parse().unwrap());
    assert_eq!(config.node.data_dir, Path::new("data/a"));
    assert_eq!(config.node.durability, Durability::Commit);
    assert_eq!(config.sandbox, SandboxConfig::default());
    assert_eq!(config.tables["t"], TableDefinition::default());
    let bound = "127.0.0.1:4242".parse().unwrap();
    assert_eq!(&*config.node.advertised_address(bound), "127.0.0.1:4242");
    assert_eq!(config.node.seeds_or_self(bound).len(), 1);

    let message = parse_error("[node]\nlisten = '127.0.0.1:1'");
    assert!(message.contains("node.name"), "{message}");
    assert!(message.contains("--name"), "{message}");
}

#[test]
fn overrides_take_precedence_and_work_without_file() {
    let overrides = NodeSettings {
        name: Some("b".to_owned()),
        durability: Some(Durability::Os),
        ..NodeSettings::default()
    };
    let config = Config::parse(EXAMPLE_CONFIG, "node.toml", overrides.clone()).unwrap();
    assert_eq!(&*config.node.name, "b");
    assert_eq!(config.node.durability, Durability::Os);
    assert_eq!(&*config.node.zone, "z1");
    let config = Config::load(None, overrides).unwrap();
    assert_eq!(config.node.data_dir, Path::new("data/b"));
}

#[test]
fn invalid_override_error_names_the_flag() {
    let overrides =
        NodeSettings { listen: Some("localhost".to_owned()), ..NodeSettings::default() };
    let message = Config::parse(EXAMPLE_CONFIG, "node.toml", overrides).unwrap_err().to_string();
    assert!(message.starts_with("--listen or KINFOLD_LISTEN: node.listen: "), "{message}");
}

#[test]
fn unknown_keys_are_errors_with_key_and_line() {
    for (text, line, key) in [
        ("[node]\nname = 'a'\nlissten = 'x'\n", 3, "node.lissten"),
        ("[node]\nname = 'a'\n\n[claster]\npartitions = 1\n", 4, "claster"),
        ("node.name = 'a'\n[tables.t]\nn = 3\nq = 3\n", 4, "tables.t.q"),
        ("node.name = 'a'\ntables.t = { n = 3,\n  q = 3 }\n", 3, "tables.t.q"),
        ("node.name = 'a'\n[sandbox]\nfule = 1\n", 3, "sandbox.fule"),
    ] {
        let message = parse_error(text);
        assert!(message.starts_with(&format!("node.toml line {line}: {key}: ")), "{message}");
        assert!(message.contains("unknown field"), "{message}");
    }
}

#[test]
fn invalid_values_report_key_and_line() {
    for (text, line, key, reason) in [
        (
            "[cluster]\ngossip_interval = '1 fortnight'",
            2,
            "cluster.gossip_interval",
            "not a duration",
        ),
        ("[cluster]\ngossip_interval = 5", 2, "cluster.gossip_interval", "with its unit"),
        ("[cluster]\ngossip_interval = '0s'", 2, "cluster.gossip_interval", "at least 1ms"),
        ("[cluster]\n\npartitions = 100", 3, "cluster.partitions", "power of two"),
        ("[cluster]\npartitions = -1", 2, "cluster.partitions", "-1"),
        (
            "[cluster]\nbackground_percent = 0",
            2,
            "cluster.background_percent",
            "range 1 to 100 percent",
        ),
        (
            "[cluster]\nbackground_percent = 101",
            2,
            "cluster.background_percent",
            "range 1 to 100 percent",
        ),
        ("[cluster]\ntransfer_rate = 100", 2, "cluster.transfer_rate", "or 0 for no limit"),
        ("[cluster]\ntransfer_rate = '50MB/s'", 2, "cluster.transfer_rate", "not a size"),
        ("[cluster]\nreplicas = 0", 2, "cluster.replicas", "range 1 to"),
        ("[tables.t]\nn = 3\nr = 4", 3, "tables.t.r", "n is 3"),
        ("[tables.t]\nw = 4", 2, "tables.t.w", "n is 3"),
        ("[tables.t]\nr = 'most'", 2, "tables.t.r", "quorum"),
        (
            "[tables.t]\nmax_value_bytes = '1 parsec'",
            2,
            "tables.t.max_value_bytes",
            "number of bytes",
        ),
        ("[tables.t]\nquorum = 'loose'", 2, "tables.t.quorum", "sloppy"),
        ("[tables.t]\nmax_siblings = 0", 2, "tables.t.max_siblings", "1..=10000"),
        ("[tables.t]\nreconciler_digest = 'abc'", 2, "tables.t.reconciler_digest", "64 hex digits"),
        ("[reconcilers.lww]\npath = 'm'", 1, "reconcilers.lww", "built in"),
        ("[reconcilers.'a b']\npath = 'm'", 1, "reconcilers.a b", "invalid module name"),
        ("[reconcilers.m]\npath = ''", 2, "reconcilers.m.path", "empty"),
        ("[tables.'a b']\nn = 3", 1, "tables.a b", "invalid table name"),
        ("[sandbox]\nmemory = '1KiB'", 2, "sandbox.memory", "at least"),
        ("[node]\nname = 'a b'", 2, "node.name", "is not a valid name"),
        ("[node]\nname = ''", 2, "node.name", "is not a valid name"),
        ("[node]\nname = 'a'\nweight = 0", 3, "node.weight", "0.001"),
        ("[node]\nname = 'a'\nweight = nan", 3, "node.weight", "0.001"),
        ("[node]\nname = 'a'\nlisten = 'localhost:8101'", 3, "node.listen", "IP address"),
        ("[node]\nname = 'a'\nlisten = '0.0.0.0:8101'", 3, "node.listen", "set advertise"),
        ("[node]\nname = 'a'\nadvertise = '0.0.0.0:8101'", 3, "node.advertise", "wildcard"),
        ("[node]\nname = 'a'\nadvertise = '[::]:8101'", 3, "node.advertise", "wildcard"),
        ("[node]\nname = 'a'\nadvertise = 'host:0'", 3, "node.advertise", "port 0"),
        ("[node]\nname = 'a'\nseeds = ['h:1', 'http://h:1']", 3, "node.seeds", "host:port"),
        ("[node]\nname = 'a'\ndurability = 'maybe'", 3, "node.durability", "maybe"),
        ("[node]\nname = 'a'\nname = 'b'", 3, "name: ", "duplicate key"),
        ("[node]\nname = 'a'\n[tables.t]\n[tables.t]", 4, "t: ", "duplicate key"),
    ] {
        let (text, line) = if text.starts_with("[node]") {
            (text.to_owned(), line)
        } else {
            (format!("node.name = 'a'\n{text}"), line + 1)
        };
        let message = parse_error(&text);
        assert!(message.starts_with(&format!("node.toml line {line}: {key}")), "{message}");
        assert!(message.contains(reason), "{message}");
    }
}

#[test]
fn reachable_addresses_pass() {
    for address in ["10.0.0.7:8101", "[::1]:8101", "node-a.example.com:1", "localhost:8101"] {
        assert_eq!(check_reachable(address).as_deref(), Ok(address));
    }
}

#[test]
fn sizes_and_durations_take_units() {
    let config = parse(
        "node.name = 'a'\nsandbox = { memory = '1MiB', deadline = '1s 500ms' }\n[tables.t]\nmax_value_bytes = 2048",
    )
    .unwrap();
    assert_eq!(config.sandbox.memory_bytes, 1 << 20);
    assert_eq!(config.sandbox.deadline, Duration::from_millis(1500));
    assert_eq!(config.tables["t"].max_value_bytes, 2048);
}

#[test]
fn tilde_path_and_curly_quotes_get_hints() {
    let config = parse("node.name = 'a'\nnode.data_dir = '~/kinfold'").unwrap();
    assert!(config.warnings[0].contains("~"), "{:?}", config.warnings);
    let error = parse("# a node\n[node]\nname = “a”\n").unwrap_err().to_string();
    assert!(error.contains("curly"), "{error}");
}

#[test]
fn unit_that_may_mean_months_or_minutes_is_rejected() {
    let error = parse("node.name = 'a'\ncluster.exchange_interval = '1M'").unwrap_err().to_string();
    assert!(
        error.contains("\"1M\" is not a duration") && error.contains("minutes as m"),
        "{error}"
    );
    let config = parse("node.name = 'a'\ncluster.exchange_interval = '1m'").unwrap();
    assert_eq!(config.warnings, [""; 0]);
}

#[test]
fn explicit_table_settings_are_tracked() {
    let config = parse("node.name = 'a'\n[tables.t]\nw = 'quorum'\n[tables.u]").unwrap();
    let explicit: Vec<_> = config.explicit_table_settings["t"].iter().collect();
    assert_eq!(explicit, ["w"]);
    assert!(config.explicit_table_settings["u"].is_empty());
}

#[test]
fn config_file_accepts_bom_crlf_and_utf16() {
    let text = "[node]\nname = \"a\"\nzone = \"Zurich\"\n".to_owned();
    let units = || std::iter::once(0xfeff).chain(text.encode_utf16());
    let encodings: [Vec<u8>; 4] = [
        text.clone().into_bytes(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes(),
        units().flat_map(u16::to_le_bytes).collect(),
        units().flat_map(u16::to_be_bytes).collect(),
    ];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    for bytes in encodings {
        std::fs::write(&path, bytes).unwrap();
        let config = Config::load(Some(&path), NodeSettings::default()).unwrap();
        assert_eq!((&*config.node.name, &*config.node.zone), ("a", "Zurich"));
    }
    std::fs::write(&path, b"[node]\nname = \"a\" # caf\xe9\n").unwrap();
    let error = Config::load(Some(&path), NodeSettings::default()).unwrap_err();
    assert!(error.to_string().contains("line 2 is not UTF-8"), "{error}");
}

#[test]
fn unreadable_file_error_includes_path() {
    let message = Config::load(Some(Path::new("/nowhere/node.toml")), NodeSettings::default())
        .unwrap_err()
        .to_string();
    assert!(message.contains("/nowhere/node.toml"), "{message}");
}
