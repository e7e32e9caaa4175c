//! Compares the greedy linearizability search with an exhaustive search on short histories.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::linearizability::*;

/// The gap between item versions in generated histories. The gap leaves version numbers free for
/// writes that no client observed.
const VERSION_GAP: u64 = 100;

/// A reference model of one item, with the last version assigned to it.
#[derive(Clone, Default)]
struct Register {
    item: Option<(Version, Bytes)>,
    last_version: u64,
}

impl Register {
    /// Executes a request on the model register. A successful write sets the item's version to
    /// `version`.
    fn execute(&mut self, request: &RegisterRequest, version: Version) -> RegisterResponse {
        let (value, condition) = match request {
            RegisterRequest::Get => return RegisterResponse::Item(self.item.clone()),
            RegisterRequest::Put { value, condition } => (Some(value), condition),
            RegisterRequest::Delete { condition } => (None, condition),
        };
        let current_version = self.item.as_ref().map(|(version, _)| *version);
        let condition_holds = match condition {
            Condition::None => true,
            Condition::Exists => current_version.is_some(),
            Condition::Absent => current_version.is_none(),
            Condition::VersionIn(versions) => {
                current_version.is_some_and(|current| versions.contains(&current))
            }
        };
        if !condition_holds {
            return RegisterResponse::Write(WriteOutcome::ConditionFailed {
                version: current_version,
            });
        }
        if value.is_none() && current_version.is_none() {
            return RegisterResponse::Write(WriteOutcome::NotFound);
        }
        self.item = value.map(|value| (version, value.clone()));
        self.last_version = version.0;
        RegisterResponse::Write(WriteOutcome::Done { version })
    }
}

/// Returns true if some order of the operations is a valid linearization, using item versions up to
/// `max_version`.
fn is_linearizable(
    register: &Register,
    remaining_operations: &[&Operation],
    max_version: u64,
) -> bool {
    let Some(earliest_completion) =
        remaining_operations.iter().filter_map(|recorded| recorded.completed_at()).min()
    else {
        return true;
    };
    let observable_versions = (VERSION_GAP..=max_version).step_by(VERSION_GAP as usize);
    let later_versions = observable_versions.filter(|version| *version > register.last_version);
    let versions: Vec<u64> = later_versions.chain([register.last_version + 1]).collect();
    let can_be_next = |position: usize| {
        let (operation, mut other_operations) =
            (remaining_operations[position], remaining_operations.to_vec());
        other_operations.remove(position);
        for version in &versions {
            let mut next_register = register.clone();
            let response = next_register.execute(&operation.request, Version(*version));
            let has_changed = next_register.last_version != register.last_version;
            let matches_response = (operation.response.as_ref())
                .map_or(has_changed, |(_, recorded)| *recorded == response);
            if matches_response && is_linearizable(&next_register, &other_operations, max_version) {
                return true;
            }
            if !has_changed {
                break;
            }
        }
        false
    };
    (0..remaining_operations.len()).any(|position| {
        remaining_operations[position].invoked_at <= earliest_completion && can_be_next(position)
    })
}

/// The random bytes from which one operation is generated.
type OperationSeed = [u8; 5];

/// Generates a request. A version condition always names an item version that a client has
/// observed.
fn generate_request(
    number: u64,
    observed_version: Version,
    [kind, condition, ..]: OperationSeed,
) -> RegisterRequest {
    let condition = match condition % 5 {
        0 | 1 => Condition::None,
        2 => Condition::Exists,
        3 => Condition::Absent,
        _ => Condition::VersionIn(vec![observed_version]),
    };
    let value = Bytes::from(number.to_string());
    match kind % 6 {
        0 | 1 => RegisterRequest::Get,
        2 => RegisterRequest::Delete { condition },
        _ => RegisterRequest::Put { value, condition },
    }
}

/// Generates a history of a correct register in which half of the writes get no response.
fn generate_history(seed: &[OperationSeed]) -> Vec<Operation> {
    let (mut register, mut observed_version) = (Register::default(), Version(0));
    let generate_operation = |(number, seed): (u64, &OperationSeed)| {
        let [_, _, invocation_lead, response_delay, loss_seed] = seed.map(u64::from);
        let request = generate_request(number, observed_version, *seed);
        let is_response_lost = request != RegisterRequest::Get && loss_seed % 2 == 0;
        let is_executed = !is_response_lost || loss_seed % 8 != 0;
        let response =
            is_executed.then(|| register.execute(&request, Version(number * VERSION_GAP)));
        if !is_response_lost && let Some((version, _)) = &register.item {
            observed_version = *version;
        }
        let linearization_time = 30 + 10 * number;
        Operation {
            client: "someone".into(),
            invoked_at: linearization_time - invocation_lead % 30,
            request,
            response: response
                .filter(|_| !is_response_lost)
                .map(|response| (linearization_time + response_delay % 15, response)),
        }
    };
    (1..).zip(seed).map(generate_operation).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 20_000,
        rng_seed: RngSeed::Fixed(11),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn correct_register_history_is_linearizable(seed in prop::collection::vec(any::<OperationSeed>(), 1..16)) {
        let operations = generate_history(&seed);
        let lines: Vec<String> = operations.iter().map(Operation::to_string).collect();
        prop_assert!(check(&operations).is_ok(), "{:#?}", lines);
    }

    /// Perturbs a valid history by removing one operation or moving it in time.
    #[test]
    fn checker_accepts_only_linearizable_histories(
        seed in prop::collection::vec(any::<OperationSeed>(), 2..8),
        position: prop::sample::Index,
        new_start in prop::option::of(0..120_u64),
    ) {
        let mut operations = generate_history(&seed);
        let mut perturbed = operations.remove(position.index(seed.len()));
        if let Some(invoked_at) = new_start {
            perturbed.invoked_at = invoked_at;
            perturbed.response = perturbed.response.map(|(_, response)| (invoked_at + 5, response));
            operations.push(perturbed);
        }
        let all: Vec<&Operation> = operations.iter().collect();
        let exists = || is_linearizable(&Register::default(), &all, seed.len() as u64 * VERSION_GAP);
        let lines: Vec<String> = operations.iter().map(Operation::to_string).collect();
        prop_assert!(check(&operations).is_err() || exists(), "{:#?}", lines);
    }
}
