//! Runs the law check on modules with common merge bugs. Verifies which law each violates, and that
//! the counterexample is small and reproducible from its seed. Also generates the documentation
//! page for these modules and checks that it is current.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use crate::laws::tests::LawCheckFixture;
use crate::laws::{Counterexample, Law, Verdict};
use crate::wasm::SandboxLimits;

/// Random seeds for the property tests. Every example bug must be found with each seed. The
/// documentation page is generated with the first seed.
const SEEDS: [u64; 2] = [1, 1 << 40];
/// Number of random test cases per module: enough to find the bug in every example module.
const CASE_COUNT: u64 = 400;
/// Fuel limit per call, kept low so that infinite loops are detected quickly.
const FUEL_LIMIT: u64 = 60_000_000;
/// The `memory_hog` module needs extra fuel to reach the memory limit.
const MEMORY_HOG_FUEL_LIMIT: u64 = 2_000_000_000;

/// A deliberately buggy example module, and the law violation expected from it.
struct BuggyModule {
    name: &'static str,
    /// The merge laws (such as idempotence) that the module violates. The seed determines which
    /// violation is found first.
    violated_laws: &'static [Law],
    /// A substring expected in the counterexample's hint or error message.
    expected_text: &'static str,
    fuel: u64,
}

const fn buggy_module(
    name: &'static str,
    violated_laws: &'static [Law],
    expected_text: &'static str,
) -> BuggyModule {
    BuggyModule { name, violated_laws, expected_text, fuel: FUEL_LIMIT }
}

const BUGGY_MODULES: [BuggyModule; 16] = {
    use Law::{Closed, Idempotent, OrderFree, Regroupable};
    [
        buggy_module("concatenation", &[Idempotent, OrderFree], "concatenation"),
        buggy_module("sum", &[Idempotent, Regroupable], "counted twice"),
        buggy_module("mean", &[Idempotent, Regroupable], "a mean"),
        buggy_module("first_wins", &[OrderFree], "comes first"),
        buggy_module("no_tie_break", &[OrderFree], "tie-break"),
        buggy_module("keeps_duplicates", &[Idempotent], "duplicates"),
        buggy_module("float_total", &[OrderFree, Regroupable, Idempotent], "floats"),
        buggy_module("hash_order", &[OrderFree, Idempotent, Regroupable], "different key order"),
        buggy_module("truncation", &[Idempotent, Regroupable], ""),
        buggy_module("ignores_deletes", &[Regroupable, Idempotent], "deletions"),
        buggy_module("unreadable_output", &[Closed], "use the same format"),
        buggy_module("endless_loop", &[Closed], "ran out of fuel"),
        BuggyModule {
            fuel: MEMORY_HOG_FUEL_LIMIT,
            ..buggy_module("memory_hog", &[Closed], "ran out of memory")
        },
        buggy_module("endless_recursion", &[Closed], "stack"),
        buggy_module("giant_output", &[Closed], "bytes of output"),
        buggy_module("traps_on_third", &[Closed], "unreachable"),
    ]
};

fn repo_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(path)
}

impl BuggyModule {
    fn load_fixture(&self) -> LawCheckFixture {
        let path = format!("reconcilers/prebuilt/test/mistakes/{}.wasm", self.name);
        let bytes = fs::read(repo_path(&path)).expect("scripts/build-reconcilers.sh builds it");
        LawCheckFixture::new(&bytes, self.fuel)
    }

    /// Returns the first two paragraphs of the module's doc comment: the bug, and why the code
    /// looks correct.
    fn read_description(&self) -> (String, String) {
        let path = format!("reconcilers/bad/mistakes/examples/{}.rs", self.name);
        let source = fs::read_to_string(repo_path(&path)).expect("its source");
        let lines = source.lines().map_while(|line| line.strip_prefix("//!"));
        let text: Vec<&str> = lines.map(str::trim).collect();
        let mut paragraphs = text.split(|line| line.is_empty()).map(|lines| lines.join(" "));
        (paragraphs.next().unwrap_or_default(), paragraphs.next().unwrap_or_default())
    }

    fn find_counterexample(
        &self,
        module: &LawCheckFixture,
        seed: u64,
        cases: u64,
    ) -> Box<Counterexample> {
        match module.run_check(seed, cases).verdict {
            Verdict::Violated(counterexample) => counterexample,
            other => panic!("{}, seed {seed}: {other:?}", self.name),
        }
    }
}

#[test]
#[ignore = "full tier"]
fn every_merge_bug_yields_small_reproducible_counterexample() {
    for buggy_module in &BUGGY_MODULES {
        let module = buggy_module.load_fixture();
        for seed in SEEDS {
            let counterexample = buggy_module.find_counterexample(&module, seed, CASE_COUNT);
            let context = format!("{}, seed {seed}: {counterexample}", buggy_module.name);
            assert!(buggy_module.violated_laws.contains(&counterexample.law), "{context}");
            let text = counterexample.to_string();
            assert!(text.contains(buggy_module.expected_text), "{context}");
            assert!(counterexample.siblings.len() <= 3, "{context}");
            let sibling_values =
                counterexample.siblings.iter().filter_map(|sibling| sibling.value.as_ref());
            assert!(sibling_values.map(Vec::len).max() <= Some(48), "{context}");
            // The same seed reproduces exactly the same counterexample.
            assert_eq!(
                buggy_module.find_counterexample(&module, seed, counterexample.case + 1),
                counterexample
            );
        }
    }
}

/// Generates the page on common merge mistakes from the example modules' doc comments and their
/// counterexamples.
fn render_page() -> String {
    let mut page = String::from(
        "# Common merge mistakes

Each module in [mistakes/examples](mistakes/examples) has a plausible merge bug. This page shows
the counterexample that the law check reports for each compiled module. It is generated by
`cargo test -p kinfold-reconcile -- --ignored write_the_page`, and a test fails when it is
out of date.

| mistake | violated law | hint from the law check |
| --- | --- | --- |
",
    );
    let mut details = String::new();
    for buggy_module in &BUGGY_MODULES {
        let counterexample =
            buggy_module.find_counterexample(&buggy_module.load_fixture(), SEEDS[0], CASE_COUNT);
        let (title, explanation) = buggy_module.read_description();
        let name = buggy_module.name;
        let law = counterexample.law.name();
        let hint = counterexample.hint.unwrap_or("none");
        let anchor = name.replace('_', "-");
        writeln!(page, "| [{title}](#{anchor}) | {law} | {hint} |").expect("a string");
        let heading = name.replace('_', " ");
        let file = format!("reconcilers/prebuilt/test/mistakes/{name}.wasm");
        let text = counterexample.report(&format!("kinfold reconciler check {file}"));
        // Show the production fuel limit instead of the test's lower one.
        let default_fuel = SandboxLimits::default().fuel;
        let text = text.replace(&format!("limit {FUEL_LIMIT}"), &format!("limit {default_fuel}"));
        writeln!(
            details,
            "\n## {heading}\n\n{title} {explanation}\n([source](mistakes/examples/{name}.rs))\n\n```text\n{text}\n```"
        )
        .expect("a string");
    }
    page + &details
}

#[test]
#[ignore = "full tier"]
fn generated_page_is_up_to_date() {
    let page_on_disk = fs::read_to_string(repo_path("reconcilers/bad/README.md"))
        .expect("reconcilers/bad/README.md");
    assert!(
        page_on_disk == render_page(),
        "reconcilers/bad/README.md is stale: cargo test -p kinfold-reconcile -- --ignored write_the_page"
    );
}

#[test]
#[ignore = "manual: writes reconcilers/bad/README.md"]
fn write_the_page() {
    fs::write(repo_path("reconcilers/bad/README.md"), render_page()).expect("written");
}
