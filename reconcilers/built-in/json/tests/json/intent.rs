//! Checks that writes do what their authors meant, which convergence does not show.
//!
//! A history consists of rounds. In each, a few clients change one version, and their requests take random
//! forms and paths.

mod actions;
mod rule;

use std::collections::BTreeMap;

use kinfold_reconciler::document::{Base, Details, Format, Write, WriteError};
use kinfold_reconciler::{DataType, testing};
use serde_json::{Value, json};

use self::actions::{ARRAYS, Action, Author, Draft};
use self::rule::{Accepted, Outcome};
use crate::replica::{Context, Doc, Replica, details, seeds, set_fields};

const ROUNDS: usize = 8;
/// Repeated fields are chosen more often, so that clients collide.
const FIELDS: [&str; 21] = [
    "rows", "rows", "rows", "rows", "rows", "rows", "seats", "seats", "seats", "name", "email",
    "phone", "at", "best", "low", "bio", "bio", "coins", "status", "tags", "ratings",
];
const FORMATS: [Format; 3] = [Format::Whole, Format::MergePatch, Format::JsonPatch];

type Verdict = Result<(), String>;

/// How the writes of all histories have ended.
#[derive(Debug, Default)]
struct Tally {
    writes: u64,
    rejections: u64,
    /// The other rejected writes: patches that needed a replaced value.
    unknown_values: u64,
    /// And saves that changed the sum of a row that nothing identifies.
    unidentified_sums: u64,
    rounds: u64,
    rounds_with_conflicts: u64,
}

/// A version, as a client has read it.
#[derive(Clone)]
struct Read {
    document: Value,
    seen: Context,
}

struct History<'t> {
    author: Author,
    replicas: [Replica; 2],
    tally: &'t mut Tally,
    /// The requests of the current round.
    log: Vec<String>,
}

/// Runs a history for each seed, and reports the first seed with each kind of violation.
fn check(count: u64, run: fn(&mut History<'_>) -> Verdict) -> Tally {
    let (mut tally, mut violations) = (Tally::default(), BTreeMap::new());
    for seed in seeds(count) {
        let author = Author::new(seed);
        set_fields(&author.schema.fields().to_string());
        let replicas = [Replica::new(1), Replica::new(2)];
        let mut history = History { author, replicas, tally: &mut tally, log: Vec::new() };
        if let Err(violation) = run(&mut history) {
            let kind = String::from_iter(violation.chars().filter(|c| !c.is_numeric()).take(30));
            let (schema, log) = (&history.author.schema, history.log.join("\n  "));
            let report = format!("seed {seed}: {violation}\n  {schema:?}\n  {log}");
            violations.entry(kind).or_insert((0, report)).0 += 1;
        }
    }
    println!("{tally:?}");
    violations.values().for_each(|(count, report)| println!("{count} times, first with {report}"));
    assert!(violations.is_empty(), "{:?}", violations.keys());
    tally
}

impl History<'_> {
    fn read(&self, replica: usize) -> Read {
        let replica = &self.replicas[replica];
        Read { document: replica.json(), seen: replica.context.clone() }
    }

    fn synchronize(&mut self) {
        let [one, other] = &mut self.replicas;
        one.receive(other);
        other.receive(one);
    }

    fn create(&mut self) -> Read {
        let document = self.author.document().to_string();
        self.replicas[0].write(Format::Whole, &document, None).unwrap();
        self.synchronize();
        self.read(0)
    }

    /// Returns a draft with an action on each of these fields.
    fn draft(&mut self, read: &Read, fields: &[&'static str]) -> Draft {
        let mut draft = Draft::new(&read.document);
        fields.iter().for_each(|field| self.author.act(&mut draft, field));
        draft
    }

    fn random_draft(&mut self, read: &Read) -> Draft {
        let mut fields =
            Vec::from_iter((0..=self.author.index(3)).map(|_| self.author.rng.pick(&FIELDS)));
        fields.sort();
        fields.dedup();
        self.draft(read, &fields)
    }

    /// Sends a draft in a random form. Returns `None` if it is rejected, which requires `may_reject`.
    fn send(
        &mut self,
        replica: usize,
        read: &Read,
        draft: Draft,
        may_reject: bool,
    ) -> Result<Option<Accepted>, String> {
        let format = self.author.rng.pick(&FORMATS);
        let body = draft.body(format, self.author.index(2) == 0);
        let needs_key = draft.actions.iter().any(|action| matches!(action, Action::Rate));
        self.tally.writes += 1;
        let operation_id = (needs_key || self.author.index(2) == 0).then_some(self.tally.writes);
        let may_be_duplicate = operation_id.is_some_and(|id| id % 4 == 0);
        let details = Details { operation_id, may_be_duplicate, ..details(Some(&read.seen)) };
        self.log
            .push(format!("{:?} to replica {replica}, {operation_id:?}: {body}", draft.actions));
        // A PUT has every value that its client has left alone.
        let may_need_old_value = self.author.schema.has_long_tokens && format != Format::Whole;
        match self.replicas[replica].write_with(format, &body, Some(&read.seen), &details) {
            Ok(_) => Ok(Some(Accepted { actions: draft.actions, document: draft.document })),
            Err(WriteError::VersionTooOld | WriteError::Deleted) if may_reject => {
                self.tally.rejections += 1;
                Ok(None)
            }
            Err(WriteError::VersionTooOld) if may_need_old_value => {
                self.tally.unknown_values += 1;
                Ok(None)
            }
            Err(WriteError::Unprocessable(_))
                if !self.author.schema.identifies_rows() && format != Format::JsonPatch =>
            {
                self.tally.unidentified_sums += 1;
                Ok(None)
            }
            Err(error) => Err(format!("a valid write was rejected: {error}")),
        }
    }

    /// Merges the replicas, and checks the rule for concurrent writes to `base`.
    fn verify(&mut self, base: &Value, writes: &[Accepted]) -> Verdict {
        self.synchronize();
        let (document, conflicts) = (&self.replicas[0].json(), &self.replicas[0].conflicts());
        assert_eq!(
            (document, conflicts),
            (&self.replicas[1].json(), &self.replicas[1].conflicts())
        );
        self.log.extend([
            format!("from {base}"),
            format!("to {document}"),
            format!("with {conflicts}"),
        ]);
        self.tally.rounds += 1;
        self.tally.rounds_with_conflicts += u64::from(*conflicts != json!([]));
        Outcome { author: &self.author, base, writes, document, conflicts }.check()?;
        self.log.clear();
        self.resolve_conflicts()?;
        self.remove_repeated_rows();
        Ok(())
    }

    /// Leaves one version of each row. The winners of a block's conflicts can be versions of the same one.
    fn remove_repeated_rows(&mut self) {
        let rows = self.replicas[0].json()["rows"].as_array().unwrap().clone();
        let identities = Vec::from_iter(rows.iter().map(|row| self.author.identity(row)));
        for index in (0..rows.len()).rev().filter(|it| identities[..*it].contains(&identities[*it]))
        {
            self.replicas[0]
                .patch(&json!([{"op": "remove", "path": format!("/rows/{index}")}]).to_string());
        }
        self.synchronize();
    }

    /// Confirms the value that each conflict shows, as the console does.
    fn resolve_conflicts(&mut self) -> Verdict {
        let (replica, document) = (self.author.index(2), self.replicas[0].json());
        for conflict in self.replicas[0].conflicts().as_array().unwrap().iter().rev() {
            let (path, is_removed) = (&conflict["path"], conflict["removed"] == 0);
            let op = if is_removed { "add" } else { "replace" };
            let mut patch = vec![json!({"op": op, "path": path, "value": conflict["values"][0]})];
            patch.extend(is_removed.then(|| json!({"op": "remove", "path": path})));
            self.log.push(format!("resolving {conflict}"));
            self.replicas[replica].patch(&json!(patch).to_string());
        }
        self.synchronize();
        match (self.replicas[0].json(), self.replicas[0].conflicts()) {
            (after, conflicts) if after == document && conflicts == json!([]) => Ok(()),
            (after, conflicts) => Err(format!("resolving has left {after} with {conflicts}")),
        }
    }

    fn concurrent_round(&mut self) -> Verdict {
        let (read, mut writes) = (self.read(0), Vec::new());
        for _ in 0..=self.author.index(3) {
            let (draft, replica) = (self.random_draft(&read), self.author.index(2));
            writes.extend(self.send(replica, &read, draft, false)?);
        }
        self.verify(&read.document, &writes)
    }

    /// Makes changes one after another. Returns the version after them.
    fn change_serially(&mut self, fields: &[&'static str]) -> Result<Read, String> {
        for field in fields {
            let read = self.read(0);
            let (draft, replica) = (self.draft(&read, &[field]), self.author.index(2));
            let writes = Vec::from_iter(self.send(replica, &read, draft, false)?);
            self.verify(&read.document, &writes)?;
        }
        Ok(self.read(0))
    }
}

#[test]
fn concurrent_writes_are_applied_or_listed() {
    let tally = check(300, |history| {
        history.create();
        (0..ROUNDS).try_for_each(|_| history.concurrent_round())
    });
    assert!(tally.rounds_with_conflicts > 0 && tally.rounds_with_conflicts < tally.rounds / 4);
    assert!(tally.unknown_values < tally.writes / 200);
}

#[test]
fn stale_write_changes_nothing_that_its_author_left_alone() {
    check(300, |history| {
        history.create();
        let changed = history.author.rng.pick(&["bio", "coins", "rows", "seats", "email"]);
        let stale = history.change_serially(&[changed; 2])?;
        let current = history.change_serially(&[changed; 8])?;
        let draft = history.draft(&stale, &["name"]);
        let Some(mut write) = history.send(0, &stale, draft, false)? else { unreachable!() };
        write.document = current.document.clone();
        history.verify(&current.document, &[write])
    });
}

#[test]
fn stale_change_is_applied_after_an_unchanged_put_without_a_context() {
    check(100, |history| {
        history.create();
        let stale = history.change_serially(&["name"])?;
        let replica = history.author.index(2);
        history.replicas[replica].write(Format::Whole, &stale.document.to_string(), None).unwrap();
        let field = history.author.rng.pick(&["rows", "seats", "coins", "ratings"]);
        let draft = history.draft(&stale, &[field]);
        let writes = Vec::from_iter(history.send(0, &stale, draft, false)?);
        history.verify(&stale.document, &writes)
    });
}

#[test]
fn write_from_a_forgotten_version_is_applied_or_rejected() {
    let tally = check(100, |history| {
        let old = history.create();
        let draft = history.random_draft(&old);
        let mut writes = Vec::from_iter(history.send(0, &old, draft, false)?);
        // Replacing more than the history holds is quicker than a thousand edits.
        for padding in [json!({"x".repeat(520 << 10): 0}), Value::Null] {
            history.replicas[0].patch(&json!({"padding": padding}).to_string());
        }
        for _ in 0..4 {
            let draft = history.random_draft(&old);
            writes.extend(history.send(0, &old, draft, true)?);
        }
        history.verify(&old.document, &writes)
    });
    let late_writes = tally.rounds * 4;
    assert!(tally.rejections > 0 && tally.rejections < late_writes, "{tally:?}");
}

#[test]
fn write_based_on_a_deleted_item_restores_it_once_and_spares_a_successor() {
    check(300, |history| {
        let old = history.create();
        history.replicas[0].delete();
        if history.author.index(3) > 0 {
            history.synchronize();
        }
        let successor = (history.author.index(2) == 0).then(|| history.author.document());
        if let Some(successor) = &successor {
            history.replicas[0].write(Format::Whole, &successor.to_string(), None).unwrap();
        }
        let mut writes = Vec::new();
        for replica in [0, 0, 1] {
            let draft = history.draft(&old, &["coins", "name"]);
            writes.extend(history.send(replica, &old, draft, true)?);
        }
        history.synchronize();
        if history.replicas[0].state.is_none() {
            return if writes.is_empty() {
                Ok(())
            } else {
                Err("a restored item is absent".into())
            };
        }
        // Typed models add nulls.
        let without_nulls = |mut document: Value| {
            document.as_object_mut().unwrap().retain(|_, value| !value.is_null());
            document
        };
        let conflicts = history.replicas[0].conflicts();
        let shown = conflicts[0]["values"].as_array().cloned();
        let shown = shown.filter(|_| conflicts[0]["path"] == "");
        let shown = shown.unwrap_or_else(|| vec![history.replicas[0].json()]);
        let mut expected = Vec::from_iter(successor.clone());
        expected.extend(writes.into_iter().map(|write| write.document));
        let mut shown = Vec::from_iter(shown.into_iter().map(without_nulls));
        if successor.is_some_and(|successor| successor != shown[0]) {
            return Err(format!("the successor has changed to {}", shown[0]));
        }
        for documents in [&mut shown, &mut expected] {
            documents.sort_by_key(Value::to_string);
            documents.dedup();
        }
        if shown != expected {
            return Err(format!(
                "the versions are {} instead of {}",
                json!(shown),
                json!(expected)
            ));
        }
        history.resolve_conflicts()
    });
}

#[test]
fn concurrent_creations_and_imports_have_each_element_once() {
    check(300, |history| {
        let mut base = history.author.document();
        base.as_object_mut().unwrap().remove("coins");
        for row in base["rows"].as_array_mut().unwrap() {
            row.as_object_mut().unwrap().retain(|name, _| name != "stock" && name != "position");
        }
        history.author.schema.has_positions = false;
        let mut writes = Vec::new();
        for _ in 0..2 {
            let mut draft = Draft::new(&base);
            for array in ARRAYS {
                let (identity, element) = history.author.element(array);
                let elements = draft.document[array].as_array_mut().unwrap();
                elements.insert(history.author.index(elements.len() + 1), element);
                draft.actions.push(Action::Insert(array, identity));
            }
            writes.push(Accepted { actions: draft.actions, document: draft.document });
        }
        let bodies = [0, 1].map(|index| writes[index].document.to_string());
        history.log.extend(bodies.clone());
        if history.author.index(2) == 0 {
            let siblings = [0, 1]
                .map(|n| testing::sibling(Some(bodies[n].as_bytes()), n as u64 + 1, n as u8, 1));
            history.replicas[0].state =
                Doc::fold(&testing::item(), &siblings).unwrap().into_value();
            // Like any write, this one covers the imported values.
            let write = Write { body: b"{}".into(), base: Base::Current, ..Write::default() };
            history.replicas[0].submit(&write).unwrap();
        } else {
            for (body, operation_id) in bodies.iter().zip(1..) {
                let details = Details { operation_id: Some(operation_id), ..details(None) };
                let replica = &mut history.replicas[history.author.index(2)];
                replica.write_with(Format::Whole, body, Some(&Context::new()), &details).unwrap();
            }
        }
        history.verify(&base, &writes)?;
        history.change_serially(&["rows", "seats", "rows", "seats"]).map(drop)
    });
}
