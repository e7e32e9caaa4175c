//! Sample anti-entropy messages for tests.

use super::*;

/// Returns one of each anti-entropy request and response that release 0.1 supports.
pub(super) fn anti_entropy_messages() -> Vec<Message> {
    let partition = Partition(7);
    let items = vec![(key(), StateHash([3; 16]))];
    let rows = vec![(key(), sibling_set(b"value"))];
    let requests = vec![
        anti_entropy::AntiEntropyRequest::CompareRoots {
            width: 4096,
            roots: vec![anti_entropy::MerkleRoot {
                partition,
                class: 3,
                hash: MerkleHash(u128::MAX),
            }],
            log_positions: Some(anti_entropy::PartitionLogPositions {
                log_id: 99,
                sequences: vec![300],
            }),
        },
        anti_entropy::AntiEntropyRequest::CompareBranches {
            partition,
            class: 3,
            level: 1,
            nodes: vec![(5, vec![MerkleHash(1); 16])],
        },
        anti_entropy::AntiEntropyRequest::CompareLeaves {
            partition,
            class: 3,
            width: 4096,
            buckets: vec![0, 4095],
            leaves: items.clone(),
            after: None,
            last_key: None,
        },
        anti_entropy::AntiEntropyRequest::PullRows { partition, class: 3, after: Some(key()) },
        anti_entropy::AntiEntropyRequest::PushRows { partition, rows: rows.clone() },
        anti_entropy::AntiEntropyRequest::FindMissing { partition, items: items.clone() },
        anti_entropy::AntiEntropyRequest::RequestGcVote {
            partition,
            class: 3,
            layout_version: 9,
            since_first_vote_ms: 3_600_000,
            items: items.clone(),
        },
        anti_entropy::AntiEntropyRequest::PurgeTombstones { partition, items },
        anti_entropy::AntiEntropyRequest::LegacyScan {
            table: key().table(),
            partition,
            after: Some(key()),
            include_single_version: true,
        },
    ];
    let responses = vec![
        Ok(anti_entropy::AntiEntropyResponse::RootComparisons(vec![
            anti_entropy::RootComparison::Same,
            anti_entropy::RootComparison::Differs { items: 1 },
            anti_entropy::RootComparison::Unknown,
        ])),
        Ok(anti_entropy::AntiEntropyResponse::DifferingBranches(vec![1, 255])),
        Ok(anti_entropy::AntiEntropyResponse::LeafDiff {
            needed_indexes: vec![0],
            rows: rows.clone(),
            has_more: true,
            resume_after: None,
        }),
        Ok(anti_entropy::AntiEntropyResponse::PulledRows { rows: rows.clone(), next: Some(key()) }),
        Ok(anti_entropy::AntiEntropyResponse::PushAck),
        Ok(anti_entropy::AntiEntropyResponse::MissingItems(vec![0])),
        Ok(anti_entropy::AntiEntropyResponse::Vote {
            is_safe_to_purge: true,
            matching_indexes: vec![0],
        }),
        Ok(anti_entropy::AntiEntropyResponse::PurgeAck),
        Ok(anti_entropy::AntiEntropyResponse::LegacyScanRows {
            scanned: 3,
            rows,
            next: Some(key()),
        }),
        Err(Rejection::Overloaded),
    ];
    let id = MessageId(77);
    let requests = requests.into_iter().map(|request| Message::PeerRequest {
        id,
        request: PeerRequest::AntiEntropy(request).into(),
    });
    let responses = responses.into_iter().map(|response| Message::PeerResponse {
        id,
        response: PeerResponse::AntiEntropy(response),
    });
    requests.chain(responses).collect()
}
