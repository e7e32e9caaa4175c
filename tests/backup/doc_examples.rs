//! Runs the commands in `docs/backups.md` verbatim.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;

use super::{BackupFixture, TABLE_CONFIG};
use crate::common::{
    Cluster, ClusterConfig, KINFOLD_BIN, ResponseExt, eventually, free_port, item_url, output_of,
    report_skipped, wait_for_child,
};

/// Returns the `sh` code blocks that follow the first occurrence of `heading`, in order.
fn shell_blocks(heading: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/backups.md");
    let text = fs::read_to_string(path).expect("a page");
    let (_, text) = text.split_once(heading).expect("the page has the heading");
    let mut blocks = Vec::new();
    let mut block: Option<String> = None;
    for line in text.lines().map(str::trim_start) {
        match (&mut block, line) {
            (None, "```sh") => block = Some(String::new()),
            (Some(_), "```") => blocks.extend(block.take()),
            (Some(block), line) => {
                block.push_str(line);
                block.push('\n');
            }
            _ => {}
        }
    }
    blocks
}

/// Builds a bash command that has the `kinfold` binary under test on its PATH.
fn bash_command(dir: &Path, endpoints: &str, script: &str) -> Command {
    let bin = dir.join("bin");
    if !bin.exists() {
        fs::create_dir(&bin).expect("a directory");
        std::os::unix::fs::symlink(KINFOLD_BIN, bin.join("kinfold")).expect("a link");
    }
    let path = std::env::var("PATH").unwrap_or_default();
    let mut bash_command = super::normal_priority_command("bash");
    bash_command
        .args(["-euo", "pipefail", "-c", script])
        .current_dir(dir)
        .env("PATH", format!("{}:{path}", bin.display()))
        .env("KINFOLD_ENDPOINT", endpoints)
        .env_remove("KINFOLD_KEY")
        .stdin(Stdio::null());
    bash_command
}

#[test]
fn documented_disaster_recovery_restores_cluster() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).put(&item_url("profiles", "alice"), "Alice").assert_status(204);
    cluster.client(0).apply_operation(&item_url("carts", "alice"), json!({"add": "apple"}));
    let fixture = BackupFixture::new(&cluster);
    fixture.run(&["backup", "all.backup"], 0);
    drop(cluster);

    // Recreate the node configs and the cluster secret, which a backup does not contain.
    let dir = fixture.dir.path();
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let seeds = ports.iter().map(|port| format!("\"127.0.0.1:{port}\""));
    let seeds = seeds.collect::<Vec<_>>().join(", ");
    for (name, port) in ["a", "b", "c"].iter().zip(&ports) {
        let config = format!(
            "[node]\nname = \"{name}\"\nlisten = \"127.0.0.1:{port}\"\nseeds = [{seeds}]\n\
             [access]\nsecret_file = \"kinfold.secret\"\nmode = \"enforce\"\n\
             [tables.profiles]\nreconciler = \"lww\"\n"
        );
        fs::write(dir.join(format!("{name}.toml")), config).expect("written");
    }
    let endpoints: Vec<String> =
        ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    let endpoints = endpoints.join(",");
    let init_output = bash_command(dir, &endpoints, "kinfold access init").output().expect("runs");
    assert!(init_output.status.success(), "{init_output:?}");
    assert!(dir.join("kinfold.secret").exists(), "{init_output:?}");

    let steps = shell_blocks("## Disaster recovery");
    let [
        verify_step,
        start_step,
        ready_step,
        key_step,
        status_step,
        restore_step,
        inspect_step,
        cleanup_step,
        backup_step,
    ] = &steps[..]
    else {
        panic!("unexpected steps in the page: {steps:?}");
    };
    let run = |script: &str| {
        let output = output_of(&mut bash_command(dir, &endpoints, script));
        (output.code == Some(0), output.text() + &output.stderr)
    };
    let (succeeded, output_text) = run(verify_step);
    assert!(succeeded, "{verify_step}: {output_text}");
    let mut nodes = bash_command(dir, &endpoints, &format!("{start_step}\nwait"))
        .stdout(Stdio::null())
        .stderr(fs::File::create(dir.join("nodes.log")).expect("a file"))
        .process_group(0)
        .spawn()
        .expect("start nodes");
    for step in [ready_step, key_step] {
        let (succeeded, output_text) = run(step);
        assert!(succeeded, "{step}: {output_text}");
    }
    let export_key = "export KINFOLD_KEY=$(cat restore.key)";
    eventually("the nodes are up", || {
        let (_, output_text) = run(&format!("{export_key}\n{status_step}"));
        let is_fully_replicated = output_text.contains(", 0 under-replicated");
        match output_text.matches("up      yes").count() {
            3 if is_fully_replicated => Ok(()),
            _ => Err(output_text),
        }
    });
    for step in [restore_step, inspect_step] {
        let (succeeded, output_text) = run(&format!("{export_key}\n{step}"));
        assert!(succeeded, "{step}: {output_text}");
    }
    let (_, restored_values) =
        run(&format!("{export_key}\nkinfold get profiles alice; kinfold get carts alice"));
    assert!(
        restored_values.contains("Alice") && restored_values.contains(r#"{"apple":1}"#),
        "{restored_values}"
    );
    // Restoring into a new table needs the define and write permissions, but not read.
    let (succeeded, output_text) = run(&format!(
        "{export_key}
         kinfold access create helper --allow define,write:* > helper.key
         kinfold --key-file helper.key restore all.backup --table carts --as carts_again"
    ));
    assert!(succeeded, "{output_text}");
    let (_, denial_message) = run("kinfold --key-file helper.key list carts_again");
    assert!(denial_message.contains("read:carts_again"), "{denial_message}");
    let (succeeded, output_text) = run(&format!("{export_key}\nkinfold restore all.backup --keys"));
    assert!(succeeded, "{output_text}");
    let (_, output_text) = run(&format!(
        "{export_key}
         kinfold access create lead --allow read,observe,grant:* > lead.key
         kinfold --key-file lead.key access create child --allow read:carts > child.key
         kinfold backup keys.backup
         kinfold restore keys.backup --keys"
    ));
    assert!(output_text.contains("skipped: 4 access keys"), "{output_text}");
    assert!(!output_text.contains("keys restored"), "{output_text}");
    let (succeeded, output_text) = run(&format!("{export_key}\n{cleanup_step}"));
    assert!(succeeded, "{cleanup_step}: {output_text}");
    let (succeeded, output_text) =
        run(&format!("export KINFOLD_KEY=$(cat lead.key)\n{backup_step}"));
    assert!(succeeded, "{backup_step}: {output_text}");
    let kill_command = format!("kill -- -{}", nodes.id());
    run(&kill_command);
    wait_for_child(&mut nodes);
}

#[test]
fn documented_sql_queries_work_on_backup_file() {
    let cluster = Cluster::start(
        1,
        ClusterConfig::from_toml("[tables.profiles]\nn = 1\nreconciler = \"lww\"\n"),
    );
    let path = item_url("profiles", "alice");
    cluster.client(0).put(&path, r#"{"name":"Alice"}"#).assert_status(204);
    let fixture = BackupFixture::new(&cluster);
    fixture.run(&["backup", "all.backup"], 0);
    let queries = shell_blocks("# Backup and restore");
    let queries = queries.iter().find(|block| block.contains("sqlite3")).expect("queries");
    for query in queries.lines() {
        let sql = query.split('"').nth(1).expect("a query");
        let rows = super::query(&fixture.backup_path(), sql);
        assert!(
            rows.join(" ").contains(if sql.contains("count") { "profiles|1" } else { "Alice" }),
            "{sql}: {rows:?}"
        );
    }
    read_with_duckdb(&fixture);
    let sqlite = bash_command(fixture.dir.path(), &fixture.endpoints, queries).output();
    match sqlite {
        Ok(output) if output.status.code() != Some(127) => {
            assert!(output.status.success(), "{output:?}");
        }
        _ => report_skipped("sqlite3 not found; the queries only ran through the library"),
    }
}

/// Reads every table of the backup file with DuckDB. `PYTHON_WITH_DUCKDB` can name a Python
/// interpreter that has the packages.
fn read_with_duckdb(fixture: &BackupFixture) {
    let python = std::env::var("PYTHON_WITH_DUCKDB").unwrap_or_else(|_| "python3".to_owned());
    let packages = "import duckdb, duckdb_extension_sqlite_scanner";
    let import_check = Command::new(&python).args(["-c", packages]).output();
    if !import_check.is_ok_and(|output| output.status.success()) {
        report_skipped(&format!("{python} lacks duckdb and duckdb-extension-sqlite-scanner"));
        return;
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/backup/look.py");
    let output = output_of(Command::new(python).arg(script).arg(fixture.backup_path()));
    let stdout = output.assert_exit_code(0).text();
    assert!(stdout.contains("items 1") && stdout.contains("Alice"), "{stdout}");
}
