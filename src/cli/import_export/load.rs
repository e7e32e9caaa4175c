//! Validates the source of a table, creates the table if needed, and writes the items.
//!
//! Guarantees: items with the same key are written in order. Rerunning an interrupted load resumes
//! it, repeating at most one round of writes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use indicatif::ProgressBar;
use kinfold_client::Client;
use kinfold_cluster::catalog::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::Checkpoint;
use super::definition::{Definition, TtlSetting};
use super::diagnostics::{Diagnostics, WriteWarnings, print_warnings};
use super::files::DataFile;
use super::rules::RULES_MEMBER;
use super::source::{Source, Summary};
use super::target::Target;
use super::writer::{NumberedItem, Writer};
use crate::cli::error::{CliError, EXIT_UNAVAILABLE};

/// Maximum number of items written concurrently between two import checkpoints. Enough to fill a
/// node's group commits, but only a quarter of the node's request limit.
const MAX_ITEMS_PER_ROUND: usize = 1_000;
/// Maximum size of a round with several items. Keeps each request below the limit on its body.
const MAX_BYTES_PER_ROUND: usize = 8 << 20;

/// The checkpointed progress of an import.
#[derive(Serialize, Deserialize)]
pub struct Progress {
    pub items: u64,
    /// The prefix of the idempotency keys of operations.
    run: u64,
    /// Whether this import creates the table, and is responsible for its TTL and indexes.
    pub creates_table: bool,
    /// The id of the table that has received the items, if the server has reported it.
    #[serde(default)]
    pub table_id: Option<String>,
    /// Whether the records are operations, which count again under other idempotency keys.
    #[serde(default)]
    has_operations: bool,
    /// How often each item after `items` was rejected. Nodes remember the outcome for an idempotency key, so
    /// each rejection needs a new one.
    #[serde(default)]
    rejections: Rejections,
    /// Set if the latest run has ended with a rejection.
    #[serde(default)]
    last_round: Option<RejectedRound>,
}

/// A round that has written the items up to the number `end`, except the `rejected` ones.
#[derive(Serialize, Deserialize)]
struct RejectedRound {
    end: u64,
    rejected: Vec<u64>,
}

/// A count by item number. It has at most one round's items.
type Rejections = BTreeMap<u64, u32>;

impl Progress {
    /// Returns the progress of an interrupted import into an existing table, or starts a new import.
    pub fn resume(checkpoint: &Checkpoint, table_exists: bool) -> Self {
        let saved = checkpoint.read().filter(|_| table_exists);
        let saved = saved.and_then(|saved| serde_json::from_value(saved).ok());
        saved.unwrap_or_else(|| Progress::start(!table_exists))
    }

    /// Returns the progress of an import that has written nothing.
    pub fn start(creates_table: bool) -> Self {
        Progress {
            items: 0,
            run: kinfold_base::clock::SeededRng::from_system().next_u64(),
            creates_table,
            table_id: None,
            has_operations: false,
            rejections: Rejections::new(),
            last_round: None,
        }
    }

    /// Records that a round has written all of its items but the `rejected` ones.
    fn record_rejections(&mut self, mut rejected: Vec<u64>, round_end: u64) {
        rejected.sort_unstable();
        rejected.iter().for_each(|number| *self.rejections.entry(*number).or_default() += 1);
        self.last_round = Some(RejectedRound { end: round_end, rejected });
    }

    /// Fails if an unfinished import of operations cannot be resumed, because its input or arguments have
    /// changed. Starting again would apply some of them twice.
    pub fn check_no_other_operations(checkpoint: &Checkpoint) -> Result<(), CliError> {
        let other = checkpoint.read_any().filter(|(_, is_same_task)| !is_same_task);
        let other = other.and_then(|(saved, _)| Progress::deserialize(saved).ok());
        let Some(other) = other.filter(|other| other.has_operations) else { return Ok(()) };
        let applied = match &other.last_round {
            Some(RejectedRound { end, rejected }) if rejected.len() as u64 == *end => return Ok(()),
            Some(RejectedRound { end, rejected }) => {
                let rejected = Vec::from_iter(rejected.iter().map(u64::to_string));
                format!("its first {end} records, except number {}", rejected.join(", "))
            }
            None => format!(
                "its first {} records, and possibly some of the next {MAX_ITEMS_PER_ROUND}",
                other.items
            ),
        };
        Err(super::usage_error(format!(
            "an unfinished import of operations with other input or arguments has applied {applied}; \
             importing them again would apply them twice, so remove the applied ones from the input, delete {}, and \
             repeat the command. If that import went to another cluster, only delete the file",
            checkpoint.path.display()
        )))
    }
}

/// The import of one table.
pub struct Load {
    pub source: Source,
    pub definition: Option<Definition>,
    pub table_exists: bool,
    pub checkpoint: Checkpoint,
    pub progress: Progress,
}

impl Load {
    /// Validates all input without changing anything.
    pub async fn validate(mut self, bar: ProgressBar) -> Result<(Self, Summary), CliError> {
        let task = spawn_blocking(move || {
            let mut summary = self.source.validate(&bar)?;
            bar.finish_and_clear();
            summary.warnings.extend(self.ttl_warning());
            summary.warnings.extend(self.rules_warning());
            Ok((self, summary))
        });
        task.await.expect("validation does not panic")
    }

    /// Returns a warning if the table may not get the TTL setting of the exported table.
    fn ttl_warning(&self) -> Option<String> {
        let advice = match self.source.target {
            Target::DynamoDb(_) => "set it with `aws dynamodb update-time-to-live`",
            Target::Native(_) => "a native table ignores that attribute",
        };
        match &self.definition.as_ref()?.ttl {
            TtlSetting::Unknown if self.progress.creates_table => Some(format!(
                "TTL is disabled, because the table description has no TTL setting; if needed, {advice}"
            )),
            TtlSetting::Enabled(name)
                if self.source.target.ttl_attribute() != Some(name.as_str()) =>
            {
                Some(format!(
                    "the exported table has TTL on {name}, but this table does not; {advice}"
                ))
            }
            _ => None,
        }
    }

    /// Returns a warning if the table lacks validation rules that the exported table had.
    fn rules_warning(&self) -> Option<String> {
        let Definition { rules, path, .. } = self.definition.as_ref()?;
        Some(format!(
            "the exported table has {}, which is missing from this table; see {RULES_MEMBER} in {}, \
             and set the rules with `kinfold table set`",
            rules.missing_from(&self.source.rules)?,
            path.display()
        ))
    }

    /// Creates the table if needed, and writes the items. `summary` is the result of validation.
    /// Prints the warnings of the writes and adds them to `summary`, even if the import fails.
    pub async fn write(
        self,
        client: &Client,
        summary: &mut Summary,
        bar: ProgressBar,
    ) -> Result<(), CliError> {
        let (table, mut warnings) = (self.source.table.clone(), WriteWarnings::default());
        let result = self.write_items(client, summary, &bar, &mut warnings).await;
        bar.finish_and_clear();
        let warnings = warnings.into_lines(&summary.warnings);
        print_warnings(&table, &warnings);
        summary.warnings.extend(warnings);
        result
    }

    async fn write_items(
        self,
        client: &Client,
        summary: &Summary,
        bar: &ProgressBar,
        warnings: &mut WriteWarnings,
    ) -> Result<(), CliError> {
        let Load { source, definition, table_exists, checkpoint, mut progress } = self;
        let definition = definition.filter(|_| progress.creates_table);
        progress.has_operations = source.target.has_operations();
        progress.last_round = None;
        checkpoint.write(json!(progress))?;
        if let Some(definition) = &definition {
            if !table_exists
                && let Err(error) = definition.create_table(client, summary.defers_indexes).await
            {
                // After a temporary failure the table may exist, and a rerun must finish it.
                if error.exit_code() != EXIT_UNAVAILABLE {
                    checkpoint.remove()?;
                }
                return Err(error);
            }
            definition.enable_ttl(client).await?;
        }
        let writer = Writer::new(client, &source, progress.run);
        // The reader parses ahead of the writes by one queued round.
        let ((sender, mut rounds), start) = (mpsc::channel(1), progress.items);
        let reader = spawn_blocking(move || read_rounds(&source, start, &sender));
        let mut written = 0;
        while let Some(mut round) = rounds.recv().await {
            let round_end = progress.items + round.len() as u64;
            for item in &mut round {
                item.rejections = progress.rejections.get(&item.number).copied().unwrap_or(0);
            }
            let outcome = writer.write_round(round, warnings).await?;
            written += outcome.written;
            if let Some(rejection) = outcome.rejection {
                progress.record_rejections(outcome.rejected, round_end);
                checkpoint.write(json!(progress))?;
                return Err(rejection.with_written_count(written));
            }
            progress.items = round_end;
            progress.rejections.clear();
            checkpoint.write(json!(progress))?;
            bar.set_position(progress.items);
        }
        reader.await.expect("the reader does not panic")?;
        if let Some(definition) = definition.filter(|_| summary.defers_indexes) {
            bar.set_message("indexing");
            definition.add_indexes(client).await?;
        }
        checkpoint.remove()
    }
}

/// Groups the items after the first `start` into rounds, whose items can be written concurrently.
fn read_rounds(
    source: &Source,
    start: u64,
    rounds: &mpsc::Sender<Vec<NumberedItem>>,
) -> Result<(), CliError> {
    let send = |round| rounds.blocking_send(round).map_err(|error| error.to_string());
    let (mut round, mut keys, mut bytes, mut number) = (Vec::new(), BTreeSet::new(), 0, 0);
    source.for_each_item(&mut Diagnostics::default(), |item, diagnostics| {
        number += 1;
        if number <= start {
            return Ok(());
        }
        let item_bytes = item.json.len().max(item.value.as_ref().map_or(0, Bytes::len));
        bytes += item_bytes;
        // A repeated key starts a new round, so that the later item is written last.
        if round.len() == MAX_ITEMS_PER_ROUND
            || bytes > MAX_BYTES_PER_ROUND
            || keys.contains(&item.key)
        {
            send(std::mem::take(&mut round))?;
            (keys, bytes) = (BTreeSet::new(), item_bytes);
        }
        keys.insert(item.key.clone());
        round.push(NumberedItem { number, position: diagnostics.position(), item, rejections: 0 });
        Ok(())
    })?;
    send(round).map_err(super::usage_error)
}

/// Returns a digest of `arguments` and of the files' sizes and modification times, which identifies
/// an import in its checkpoint.
pub fn task_digest(arguments: &str, files: &[DataFile]) -> Value {
    let state = |file: &DataFile| {
        std::fs::metadata(&file.path)
            .ok()
            .map(|metadata| (metadata.len(), metadata.modified().ok()))
    };
    let task = format!("{arguments} {:?}", Vec::from_iter(files.iter().map(state)));
    json!(Digest::of(task.as_bytes()).to_string())
}
