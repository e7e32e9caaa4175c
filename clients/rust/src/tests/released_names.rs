//! Uses renamed items as a program written for release 0.4 does. No use may cause a warning.

#![deny(deprecated)]

use crate::Answer::Failed;
use crate::ClientError::Refused;
use crate::ErrorKind::OutcomeForgotten;
use crate::{Answer, Ask, BatchRequest, BatchResult, ErrorKind, Problem, fitting};

#[test]
fn batch_types_work_under_their_released_names() {
    let request: BatchRequest = Ask::get("t", "a");
    assert_eq!(fitting([request.to_json().len(); 1_001]), 1_000);
    for (status, is_retryable) in [(503, true), (400, false)] {
        let mut problem = Problem::bad_request("detail");
        problem.status = status;
        let result: BatchResult = Answer::Failed(problem);
        assert!(matches!(result, Failed(problem) if problem.may_pass() == is_retryable));
    }
}

#[test]
fn expired_deduplication_matches_both_names() {
    let mut problem = Problem::bad_request("detail");
    problem.code = "outcome_forgotten".into();
    let kind = Refused(problem).kind();
    assert!(matches!(kind, OutcomeForgotten));
    assert!(matches!(kind, ErrorKind::DeduplicationExpired));
    assert_eq!(format!("{kind:?}"), "OutcomeForgotten");
}
