//! Checks whether a data type counts an operation once if two replicas have applied it.
//!
//! The cluster prevents that through one fault. It can happen with a quorum of 1, or after two faults.

use bytes::Bytes;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::NodeId;
use kinfold_causality::siblings::Version;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling, Operation};

use super::{ModuleUnderTest, request_template};

/// Returns a sample operation whose two attempts merge to another view than that of either.
pub fn operation_counted_twice(module_under_test: &ModuleUnderTest) -> Option<&Bytes> {
    let call = |siblings, operation| {
        let template = request_template(module_under_test).request;
        match module_under_test.module.call(&ModuleRequest {
            siblings,
            operation,
            render: true,
            ..template
        }) {
            ModuleResponse::Done { value, view: Some(view), .. } => Some((value, view.body)),
            _ => None,
        }
    };
    let attempt = |body: &Bytes, node| {
        let dot = Dot { actor: Actor { node: NodeId(node), epoch: Epoch(1) }, counter: 1 };
        let operation = Operation {
            body: body.clone(),
            edit_base: None,
            dot,
            written_at_us: node,
            operation_id: Some(1),
        };
        let (state, view) = call(Vec::new(), Some(operation))?;
        Some((ModuleSibling { dot, version: Version::new(state, "".into(), node) }, view))
    };
    let is_counted_twice = |body: &Bytes| {
        let ((first, first_view), (retry, retry_view)) = (attempt(body, 1)?, attempt(body, 2)?);
        let (_, merged_view) = call(vec![first, retry], None)?;
        Some(merged_view != first_view && merged_view != retry_view)
    };
    let mut operations =
        module_under_test.samples.iter().filter(|_| module_under_test.kind.takes_operations());
    operations.find(|body| is_counted_twice(body) == Some(true))
}
