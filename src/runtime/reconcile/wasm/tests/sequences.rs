//! Tests the built-in `text` and `list` at the size, fuel and memory limits.

use kinfold_protocol::editing::EditBase;

use super::*;

struct Document {
    sandbox: Sandbox,
    module: &'static [u8],
    max_bytes: u64,
    render: bool,
}

impl Document {
    fn new(name: &str, max_bytes: u64) -> Self {
        let limits = SandboxLimits { fuel: SandboxLimits::default().fuel, ..test_limits() };
        let sandbox = Sandbox::new(limits, crate::user_cache::open()).expect("a sandbox");
        let module = built_in_module(name);
        sandbox.load(module).expect("it loads");
        Document { sandbox, module, max_bytes, render: true }
    }

    /// Saves `body` over the merge of `states`. Returns the new state or the reason for a 400.
    fn save(&self, states: &[&Bytes], body: &str, counter: u64) -> Result<Bytes, String> {
        let siblings = states.iter().zip(1..).map(|(state, actor)| {
            let mut sibling = sibling(None, 1, actor, 1);
            sibling.version.value = Some(Bytes::clone(state));
            sibling
        });
        let edit_base = Some(EditBase { is_full_document: true, ..EditBase::default() });
        let request = ModuleRequest {
            operation: Some(Operation { edit_base, ..operation(body, counter) }),
            render: self.render,
            max_output_bytes: self.max_bytes,
            ..request(self.module, siblings.collect())
        };
        match run_blocking(&self.sandbox, &request) {
            ModuleResponse::Done { value: Some(state), view: None, .. } if !self.render => {
                Ok(state)
            }
            ModuleResponse::Done { value: Some(state), view: Some(view), .. } if self.render => {
                assert!(view.body == body.as_bytes(), "the view is the saved document");
                Ok(state)
            }
            ModuleResponse::BadOperation { reason, .. } => Err(reason),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn oversized_merged_text_can_shrink_but_not_grow() {
    let text = Document::new("text", 1_000);
    assert_shrinks_but_does_not_grow(&text);
    assert_shrinks_but_does_not_grow(&Document { render: false, ..text });
}

fn assert_shrinks_but_does_not_grow(text: &Document) {
    let words = |count| "tea ".repeat(count);
    let [one, other] = [1, 2].map(|counter| text.save(&[], &words(200), counter).expect("it fits"));
    let reason = text.save(&[&one, &other], &words(401), 3).expect_err("the text grows");
    assert!(reason.contains("more than 1000 bytes"), "{reason}");
    let state = text.save(&[&one, &other], &words(399), 3).expect("the text shrinks");
    let state = text.save(&[&state], &words(1), 4).expect("the text shrinks");
    let state = text.save(&[&state], &words(250), 5).expect("deleted text does not count");
    text.save(&[&state], &words(251), 6).expect_err("the text exceeds the limit");
}

#[test]
fn reordering_large_document_fits_default_sandbox_limits() {
    for name in ["text", "list"] {
        let document = Document::new(name, 1 << 20);
        for len in [10_000_u64, 160_000] {
            let body = |stride: u64| {
                let values: Vec<_> = (0..len).map(|n| (n * stride % len).to_string()).collect();
                format!("[{}]", values.join(","))
            };
            let state = document.save(&[], &body(1), 1).expect("it fits");
            document.save(&[&state], &body(7_919), 2).expect("it fits");
        }
    }
}
