//! What differs between operations, in one table.
//!
//! The rest of a call, and the dispatcher, test these traits and never the name of an operation. An operation without a
//! row is a read that is never hedged.

use crate::hedging::LatencyClass;

/// The limit on concurrent requests that an operation counts against.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ConcurrencyLimit {
    Reads,
    Writes,
    Locks,
    LeaseRenewals,
    LeaseConfirmations,
}

/// The records in a write's result, which the nodes omit for a duplicate if they were too large to cache.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ResultRecords {
    Nothing,
    /// The key's previous record, if the argument at this index requests it.
    Previous {
        argument_index: usize,
    },
    /// The record that did not match a comparison.
    Mismatch,
    /// The results of a transaction's steps.
    Steps,
}

#[derive(Clone, Copy, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "the traits are independent")]
pub(crate) struct OperationTraits {
    /// Whether the operation modifies the store and is deduplicated by its serial.
    pub is_write: bool,
    /// Whether an attempt without a response may have changed something. This holds for more than the writes.
    pub has_side_effects: bool,
    /// Whether a write is known to touch only one key.
    pub has_one_key: bool,
    /// Whether the arguments are lists of conditions and steps, whose length the nodes limit.
    pub has_steps: bool,
    /// Whether the node holds the request for the wait time in its arguments.
    pub is_lock: bool,
    /// Whether the operation keeps a lease alive, so that it must wait neither for the budget nor behind a backlog.
    pub is_renewal: bool,
    /// Whether the operation restarts the TTL of a lease, which a confirmation does not.
    pub extends_lease: bool,
    /// Whether a rejection may be caused by a change that an earlier attempt has started.
    pub is_member_change: bool,
    /// Whether the operation queries the node itself, regardless of its cluster.
    pub is_cluster_agnostic: bool,
    /// Whether a node that times out reports how many keys it has deleted so far.
    pub reports_progress: bool,
    /// `None` for operations that are never hedged, because they block, describe one node or do unbounded work.
    pub latency_class: Option<LatencyClass>,
    pub concurrency_limit: ConcurrencyLimit,
    pub result_records: ResultRecords,
}

const READ: OperationTraits = OperationTraits {
    is_write: false,
    has_side_effects: false,
    has_one_key: false,
    has_steps: false,
    is_lock: false,
    is_renewal: false,
    extends_lease: false,
    is_member_change: false,
    is_cluster_agnostic: false,
    reports_progress: false,
    latency_class: None,
    concurrency_limit: ConcurrencyLimit::Reads,
    result_records: ResultRecords::Nothing,
};

const WRITE: OperationTraits = OperationTraits {
    is_write: true,
    has_side_effects: true,
    concurrency_limit: ConcurrencyLimit::Writes,
    ..READ
};

const SINGLE_KEY_WRITE: OperationTraits = OperationTraits {
    has_one_key: true,
    latency_class: Some(LatencyClass::Write),
    ..WRITE
};

impl OperationTraits {
    pub fn of(op: &str) -> OperationTraits {
        match op {
            "put" => OperationTraits {
                result_records: ResultRecords::Previous { argument_index: 2 },
                ..SINGLE_KEY_WRITE
            },
            "put_with_ttl" => OperationTraits {
                result_records: ResultRecords::Previous { argument_index: 3 },
                ..SINGLE_KEY_WRITE
            },
            "compare_and_swap" => OperationTraits {
                result_records: ResultRecords::Mismatch,
                ..SINGLE_KEY_WRITE
            },
            "delete" | "allocate_id" | "advance_counter" => SINGLE_KEY_WRITE,
            "delete_prefix" => OperationTraits {
                reports_progress: true,
                ..WRITE
            },
            "txn" => OperationTraits {
                has_steps: true,
                latency_class: Some(LatencyClass::Write),
                result_records: ResultRecords::Steps,
                ..WRITE
            },
            "lease_grant" => OperationTraits {
                latency_class: Some(LatencyClass::Write),
                ..WRITE
            },
            "lease_revoke" | "compact" => WRITE,

            "lease_keep_alive" => OperationTraits {
                has_side_effects: true,
                is_renewal: true,
                extends_lease: true,
                latency_class: Some(LatencyClass::Write),
                concurrency_limit: ConcurrencyLimit::LeaseRenewals,
                ..READ
            },
            "lock" => OperationTraits {
                has_side_effects: true,
                is_lock: true,
                concurrency_limit: ConcurrencyLimit::Locks,
                ..READ
            },
            "change_members" => OperationTraits {
                has_side_effects: true,
                is_member_change: true,
                ..READ
            },

            "get" => OperationTraits {
                latency_class: Some(LatencyClass::LocalRead),
                ..READ
            },
            "range" => OperationTraits {
                latency_class: Some(LatencyClass::Scan),
                ..READ
            },
            "read_txn" => OperationTraits {
                has_steps: true,
                latency_class: Some(LatencyClass::Scan),
                ..READ
            },
            "lease_confirm" => OperationTraits {
                is_renewal: true,
                latency_class: Some(LatencyClass::QuorumRead),
                concurrency_limit: ConcurrencyLimit::LeaseConfirmations,
                ..READ
            },
            "lease_time_to_live" => OperationTraits {
                latency_class: Some(LatencyClass::Write),
                ..READ
            },
            "members" => OperationTraits {
                latency_class: Some(LatencyClass::QuorumRead),
                ..READ
            },
            "status" | "leadership_poll" => OperationTraits {
                is_cluster_agnostic: true,
                ..READ
            },
            _ => READ,
        }
    }
}
