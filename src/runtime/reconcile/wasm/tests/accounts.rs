//! Tests of the `validate` and `migration` interfaces, with the account modules.

use std::ops::ControlFlow;

use kinfold_protocol::effect::ValidatedWrite;

use super::*;
use crate::laws::{self, Samples, Settings, Verdict};

const VALIDATOR: &[u8] = include_bytes!("../../prebuilt/test/accounts/validator.wasm");
const V3: &[u8] = include_bytes!("../../prebuilt/test/accounts/v3.wasm");

fn law_check(sandbox: &Sandbox, module: &LoadedModule, samples: &Samples) -> Verdict {
    let settings = Settings::new(1, 20);
    laws::check(sandbox, module, samples, settings, &mut |_| ControlFlow::Continue(())).verdict
}

#[test]
fn validator_rejections_are_not_failures_but_traps_are() {
    let sandbox = new_sandbox();
    let module = sandbox.load(VALIDATOR).expect("a module");
    assert_eq!(module.kind(), ModuleKind::Validator);
    let validate = |old: Option<&'static str>, new: Option<&'static str>| {
        let key = ItemKey::new(TableId(1), b"alice", None);
        let write =
            ValidatedWrite { old: old.map(Bytes::from), new: new.map(Bytes::from), ttl_ms: None };
        run_blocking(&sandbox, &ModuleRequest::validate(module.digest(), "t".into(), key, write))
    };
    let funded = Some(r#"{"balance":5}"#);
    assert_eq!(
        validate(None, funded),
        ModuleResponse::Done { value: None, view: None, report: None }
    );
    assert_eq!(
        validate(funded, None),
        ModuleResponse::Rejected("the account still holds 5".into())
    );
    assert_eq!((module.stats().failures, module.stats().validator_rejections), (0, 1));
    for (value, expected) in [(r#"{"trap":true}"#, "panicked"), (r#"{"spin":true}"#, "fuel")] {
        let response = validate(None, Some(value));
        let ModuleResponse::Failed(reason, _) = response else { panic!("{response:?}") };
        assert!(reason.contains(expected), "{reason}");
        let verdict = law_check(&sandbox, &module, &Samples::Given(vec![value.into()]));
        assert!(matches!(verdict, Verdict::Violated(_)), "{verdict:?}");
    }
    assert_eq!(module.stats().failures, 2);
    assert_eq!(
        law_check(&sandbox, &module, &Samples::Module),
        Verdict::NoCounterexample { cases: 20 }
    );
}

#[test]
fn state_is_migrated_before_apply_and_render() {
    let sandbox = new_sandbox();
    let module = sandbox.load(V3).expect("a module");
    assert_eq!(module.kind(), ModuleKind::StrictType);
    assert!(module.interfaces().validate && module.interfaces().migration);
    let run = |state, task, operation| {
        let base = request(V3, vec![sibling(Some(state), 1, 1, 1)]);
        run_blocking(&sandbox, &ModuleRequest { task, operation, render: true, ..base })
    };
    let old_state = r#"{"cents":500}"#;
    let withdrawal = Some(operation(r#"{"withdraw":2}"#, 2));
    for (task, operation, state, balance) in [
        (ModuleTask::Merge, None, old_state, 5),
        (ModuleTask::Migrate, None, r#"{"balance":5}"#, 5),
        (ModuleTask::Merge, withdrawal.clone(), r#"{"balance":3}"#, 3),
    ] {
        let response = run(old_state, task, operation);
        let ModuleResponse::Done { value: Some(value), view: Some(view), .. } = response else {
            panic!("{response:?}");
        };
        assert_eq!(value, state);
        assert_eq!(view.body, format!(r#"{{"balance":{balance},"format":1}}"#));
    }
    assert!(matches!(run("{}", ModuleTask::Merge, withdrawal), ModuleResponse::Rejected(_)));
    let verdict = law_check(&sandbox, &module, &Samples::Module);
    assert!(matches!(verdict, Verdict::NoCounterexample { .. }), "{verdict:?}");
}
