//! Runs the commands in `docs/disaster.md` and `docs/backups.md` verbatim.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;

use super::{Place, TABLES};
use crate::common::{Cluster, Expect, KINFOLD, Plan, eventually, free_port, item, skipped, wait};

/// Returns the `sh` code blocks of a documentation page, in order.
fn blocks(page: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
    let text = fs::read_to_string(path).expect("a page");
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
fn shell(folder: &Path, endpoints: &str, script: &str) -> Command {
    let bin = folder.join("bin");
    if !bin.exists() {
        fs::create_dir(&bin).expect("a folder");
        std::os::unix::fs::symlink(KINFOLD, bin.join("kinfold")).expect("a link");
    }
    let path = std::env::var("PATH").unwrap_or_default();
    let mut shell = Command::new("bash");
    shell
        .args(["-euo", "pipefail", "-c", script])
        .current_dir(folder)
        .env("PATH", format!("{}:{path}", bin.display()))
        .env("KINFOLD_ENDPOINT", endpoints)
        .env_remove("KINFOLD_KEY")
        .stdin(Stdio::null());
    shell
}

#[test]
fn a_service_comes_back_from_one_file_as_the_page_says() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    cluster.at(0).put(&item("profiles", "alice"), "Alice").is(204);
    cluster.at(0).operate(&item("carts", "alice"), json!({"add": "apple"}));
    let place = Place::new(&cluster);
    place.run(&["backup", "all.backup"], 0);
    drop(cluster);

    // Recreate the node configs and the cluster secret, which a backup does not contain.
    let folder = place.dir.path();
    let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    let seeds = ports.iter().map(|port| format!("\"127.0.0.1:{port}\""));
    let seeds = seeds.collect::<Vec<_>>().join(", ");
    for (name, port) in ["a", "b", "c"].iter().zip(&ports) {
        let config = format!(
            "[node]\nname = \"{name}\"\nlisten = \"127.0.0.1:{port}\"\nseeds = [{seeds}]\n\
             [access]\nsecret_file = \"kinfold.secret\"\nmode = \"enforce\"\n\
             [tables.profiles]\nreconciler = \"lww\"\n"
        );
        fs::write(folder.join(format!("{name}.toml")), config).expect("written");
    }
    let endpoints: Vec<String> =
        ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    let endpoints = endpoints.join(",");
    let secret = shell(folder, &endpoints, "kinfold access init").output().expect("runs");
    assert!(secret.status.success(), "{secret:?}");
    assert!(folder.join("kinfold.secret").exists(), "{secret:?}");

    let steps = blocks("disaster.md");
    let [check, start, serves, key, wait_for_all, restore, look, again, end] = &steps[..] else {
        panic!("the page has other steps: {steps:?}");
    };
    let run = |script: &str| {
        let output = shell(folder, &endpoints, script).output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned() + &said)
    };
    let (is_fine, said) = run(check);
    assert!(is_fine, "{check}: {said}");
    let mut nodes = shell(folder, &endpoints, &format!("{start}\nwait"))
        .stdout(Stdio::null())
        .stderr(fs::File::create(folder.join("nodes.log")).expect("a file"))
        .process_group(0)
        .spawn()
        .expect("they start");
    for step in [serves, key] {
        let (is_fine, said) = run(step);
        assert!(is_fine, "{step}: {said}");
    }
    let shown = "export KINFOLD_KEY=$(cat restore.key)";
    eventually("the nodes are up", || {
        let (_, said) = run(&format!("{shown}\n{wait_for_all}"));
        let is_whole = said.contains(", 0 under-replicated");
        match said.matches("up      yes").count() {
            3 if is_whole => Ok(()),
            _ => Err(said),
        }
    });
    for step in [restore, look, again] {
        let (is_fine, said) = run(&format!("{shown}\n{step}"));
        assert!(is_fine, "{step}: {said}");
    }
    let (_, alice) = run(&format!("{shown}\nkinfold get profiles alice; kinfold get carts alice"));
    assert!(alice.contains("Alice") && alice.contains(r#"{"apple":1}"#), "{alice}");
    // Restoring into a new table needs the define and write permissions, but not read.
    let (is_fine, said) = run(&format!(
        "{shown}
         kinfold access create helper --allow define,write:* > helper.key
         kinfold --key-file helper.key restore all.backup --table carts --as carts_again"
    ));
    assert!(is_fine, "{said}");
    let (_, hidden) = run("kinfold --key-file helper.key list carts_again");
    assert!(hidden.contains("read:carts_again"), "{hidden}");
    let (is_fine, said) = run(&format!("{shown}\nkinfold restore all.backup --keys"));
    assert!(is_fine, "{said}");
    let (is_fine, said) = run(&format!("{shown}\n{end}"));
    assert!(is_fine, "{end}: {said}");
    let group = format!("kill -- -{}", nodes.id());
    run(&group);
    wait(&mut nodes);
}

#[test]
fn anyone_can_look_into_the_file_as_the_page_says() {
    let cluster = Cluster::start(1, Plan::with("[tables.profiles]\nn = 1\nreconciler = \"lww\"\n"));
    let path = item("profiles", "alice");
    cluster.at(0).put(&path, r#"{"name":"Alice"}"#).is(204);
    let place = Place::new(&cluster);
    place.run(&["backup", "all.backup"], 0);
    let queries = blocks("backups.md");
    let queries = queries.iter().find(|block| block.contains("sqlite3")).expect("queries");
    for query in queries.lines() {
        let sql = query.split('"').nth(1).expect("a query");
        let rows = super::query(&place.file(), sql);
        assert!(
            rows.join(" ").contains(if sql.contains("count") { "profiles|1" } else { "Alice" }),
            "{sql}: {rows:?}"
        );
    }
    look_with_duckdb(&place);
    let sqlite = shell(place.dir.path(), &place.endpoints, queries).output();
    match sqlite {
        Ok(output) if output.status.code() != Some(127) => {
            assert!(output.status.success(), "{output:?}");
        }
        _ => skipped("there is no sqlite3 here; its library was asked the same"),
    }
}

/// Reads every table of the backup file with DuckDB. `PYTHON_WITH_DUCKDB` can name a Python
/// interpreter that has the packages.
fn look_with_duckdb(place: &Place) {
    let python = std::env::var("PYTHON_WITH_DUCKDB").unwrap_or_else(|_| "python3".to_owned());
    let packages = "import duckdb, duckdb_extension_sqlite_scanner";
    let has_it = Command::new(&python).args(["-c", packages]).output();
    if !has_it.is_ok_and(|output| output.status.success()) {
        skipped(&format!("{python} lacks duckdb and duckdb-extension-sqlite-scanner"));
        return;
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/backup/look.py");
    let output = Command::new(python).arg(script).arg(place.file()).output().expect("it runs");
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{output:?}");
    assert!(shown.contains("items 1") && shown.contains("Alice"), "{shown}");
}
