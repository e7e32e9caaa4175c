//! Benchmarks strict tables on three real nodes. Run with `cargo bench --features bench --bench
//! strict`.
//!
//! | `--work` | measures |
//! | --- | --- |
//! | `cost` | CPU cost of puts and gets, compared with an eventual table |
//! | `pauses` | write unavailability when the leader stops, is killed or hangs |
//! | `tables` | time to create a thousand tables, and their overhead afterwards |

#[path = "../common/mod.rs"]
mod common;

mod cost;
mod pauses;
mod tables;

use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use common::{Servers, TABLE_CONFIG};

const STRICT_TABLE_CONFIG: &str = "[tables.strict]\nconsistency = \"strict\"\n";

/// Benchmark strict tables
#[derive(Parser, Debug)]
struct Args {
    /// Benchmarks to run
    #[arg(long, value_delimiter = ',', default_value = "cost,pauses,tables")]
    work: Vec<Benchmark>,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// Number of concurrent client connections
    #[arg(long, default_value_t = 32)]
    connections: usize,
    /// Number of repetitions of each measurement
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    #[arg(long, value_name = "FILE", default_value = env!("CARGO_BIN_EXE_kinfold"))]
    server: PathBuf,
    /// Set by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Benchmark {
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
        std::fs::write(config, format!("{TABLE_CONFIG}{STRICT_TABLE_CONFIG}"))?;
        let mut servers = Servers::start(data.path(), &args.server, "commit", &[]).await?;
        pauses::wait_fully_replicated(&servers).await?;
        match work {
            Benchmark::Cost => cost::compare(&args, &servers).await?,
            Benchmark::Pauses => pauses::measure(&args, &mut servers).await?,
            Benchmark::Tables => tables::measure(&args, &servers).await?,
        }
    }
    Ok(())
}
