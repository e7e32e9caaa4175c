//! Links the two clusters of `kinfold dev --sites 2`.
//!
//! Eventual tables are replicated in both directions. The second site is the standby of the strict
//! tables. The sites are linked only once per data directory, so a restart does not undo a
//! promotion or a removal.

use std::path::Path;
use std::time::Duration;

use hyper::Method;
use kinfold_client::{Client, ClientError, ReplicationSource, Request};
use serde_json::{Value, json};

use super::ReadySite;
use crate::cli::access::read_key;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{array_field, cell};

/// The file in the data directory that records that the sites were linked.
const LINKED_MARKER: &str = "linked";
/// Retention period of change feeds and histories, which is how long the sites can stay stopped.
const RETENTION: &str = "30d";
/// Interval between attempts and between status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum attempts to add a replication. Early ones can fail while a table change propagates.
const MAX_ATTEMPTS: u32 = 100;

/// Replicates the tables of `first`, and waits until the initial copies are complete.
pub(super) async fn link(
    first: &ReadySite,
    second: &ReadySite,
    data_dir: &Path,
) -> Result<(), CliError> {
    let marker = data_dir.join(LINKED_MARKER);
    if marker.exists() {
        update_urls(second, first).await?;
        return update_urls(first, second).await;
    }
    let client = first.client()?;
    let catalog: Value = expect_success(client.get("/v1/tables").await?)?.json()?;
    let (mut all_tables, mut eventual_tables) = (Vec::new(), Vec::new());
    for table in array_field(&catalog, "tables") {
        let (name, is_strict) = (cell(&table["name"]), table["consistency"] == "strict");
        let setting = if is_strict { "history" } else { "changes" };
        let request = Request::new(Method::PATCH, format!("/v1/tables/{name}"))
            .body(json!({ setting: RETENTION }).to_string())
            .content_type("application/json")?;
        expect_success(client.send(request).await?)?;
        eventual_tables.extend((!is_strict).then(|| name.clone()));
        all_tables.push(name);
    }
    add(second, first, all_tables).await?;
    add(first, second, eventual_tables).await?;
    std::fs::write(&marker, "").map_err(|source| CliError::File { path: marker, source })?;
    wait_until_copied(&second.client()?).await?;
    wait_until_copied(&client).await
}

/// Adds a replication that is named after its source. Does nothing if there are no tables.
async fn add(
    destination: &ReadySite,
    source: &ReadySite,
    tables: Vec<String>,
) -> Result<(), CliError> {
    if tables.is_empty() {
        return Ok(());
    }
    let mut definition =
        ReplicationSource { from: source.endpoints.clone(), tables, key: None, ca: None };
    if let Some(credentials) = &source.credentials {
        let [key_file, ca_file] = &credentials.key_and_ca_paths;
        definition.key = Some(read_key(key_file)?);
        definition.ca = Some(read_key(ca_file)?);
    }
    let (client, mut attempts) = (destination.client()?, 1);
    loop {
        match client.add_replication(source.layout.name, &definition).await {
            Err(ClientError::Refused(_)) if attempts < MAX_ATTEMPTS => attempts += 1,
            result => return Ok(result.map(drop)?),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Updates an existing replication if its source was restarted on other ports.
async fn update_urls(destination: &ReadySite, source: &ReadySite) -> Result<(), CliError> {
    for replication in destination.client()?.replications().await? {
        if replication.name == source.layout.name && replication.from != source.endpoints {
            let tables = replication.tables.into_iter().map(|table| table.name);
            add(destination, source, tables.collect()).await?;
        }
    }
    Ok(())
}

async fn wait_until_copied(client: &Client) -> Result<(), CliError> {
    while client.replications().await?.iter().any(|replication| replication.state == "copying") {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the example commands that are printed at startup.
pub(super) fn example_commands(first: &ReadySite, second: &ReadySite) -> String {
    let [one, two] = [first, second].map(|site| format!("{} {}", site.curl(), site.endpoints[0]));
    let (name, options) = (first.layout.name, second.cli_options());
    format!(
        r#"
# Add to the same cart at both sites. Each site soon has both changes.
{one}/v1/tables/carts/items/alice/operations -H content-type:application/json -d '{{"add":"apple"}}'
{two}/v1/tables/carts/items/alice/operations -H content-type:application/json -d '{{"add":"pear"}}'
sleep 1; {one}/v1/tables/carts/items/alice

# The strict table is a read-only standby at the second site: a write there gets 409.
{two}/v1/tables/accounts/items/ada -X PUT -d 'user 1'

# Show the state and lag of each table.
kinfold replication status {name} {options}
"#
    )
}
