//! What strict tables cost, on three real nodes. Run with `cargo bench --features bench --bench strict`.
//!
//! | file | what it measures |
//! | --- | --- |
//! | `cost.rs` | puts and gets, beside those of an eventual table |
//! | `pauses.rs` | how long writes pause when their leader stops, is killed or hangs |
//! | `tables.rs` | making a thousand tables, and what they cost afterwards |

#[path = "../common/mod.rs"]
mod common;

mod cost;
mod pauses;
mod tables;

use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use common::{Servers, TABLES};

const STRICT: &str = "[tables.strict]\nconsistency = \"strict\"\n";

/// Measures what strict tables cost
#[derive(Parser, Debug)]
struct Args {
    /// What to measure
    #[arg(long, value_delimiter = ',', default_value = "cost,pauses,tables")]
    work: Vec<Work>,
    /// How long each measurement lasts, in seconds
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// How many connections ask
    #[arg(long, default_value_t = 32)]
    connections: usize,
    /// How often each thing is measured
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    #[arg(long, value_name = "FILE", default_value = env!("CARGO_BIN_EXE_kinfold"))]
    server: PathBuf,
    /// What `cargo bench` passes along
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Work {
    Cost,
    Pauses,
    Tables,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    for work in &args.work {
        let data = tempfile::Builder::new().prefix("kinfold-strict-").tempdir()?;
        let config = data.path().join("kinfold.toml");
        std::fs::write(config, format!("{TABLES}{STRICT}"))?;
        let mut servers = Servers::start(data.path(), &args.server, "commit", &[]).await?;
        pauses::await_copies(&servers).await?;
        match work {
            Work::Cost => cost::compare(&args, &servers).await?,
            Work::Pauses => pauses::measure(&args, &mut servers).await?,
            Work::Tables => tables::measure(&args, &servers).await?,
        }
    }
    Ok(())
}
