//! A request and its reply, and what follows from a request's arguments and options.

use std::time::Duration;

use rmpv::Value;

use super::operation_traits::{OperationTraits, ResultRecords};
use crate::consistency::Consistency;
use crate::error::{ErrorResponse, REQUEST_TOO_LARGE, TOO_MANY_OPERATIONS};
use crate::hedging::LatencyClass;
use crate::wire::{Arguments, Fields, DEFAULT_MAX_REQUEST_BYTES, DEFAULT_MAX_TXN_OPS};

/// The index of the wait time in the arguments of `lock`.
pub(super) const LOCK_WAIT_ARGUMENT_INDEX: usize = 2;

/// An operation with its arguments and options.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub op: &'static str,
    pub arguments: Arguments,
    pub timeout: Duration,
    pub consistency: Consistency,
    /// The cluster that the request is bound to by an earlier request, or 0 if it is not bound.
    pub cluster_id: u64,
    /// Disables retries. The single attempt may take until the deadline.
    pub is_single_attempt: bool,
}

/// The successful response that completed a request.
#[derive(Debug)]
pub(crate) struct Reply {
    pub result: Fields,
    pub revision: u64,
    pub cluster_id: u64,
    /// The endpoint that responded.
    pub endpoint_index: usize,
    /// Whether, besides the attempt that completed the call, another attempt may have taken effect.
    pub has_lost_attempt: bool,
}

impl Request {
    pub fn traits(&self) -> OperationTraits {
        OperationTraits::of(self.op)
    }

    /// Whether the request is a read that the leader must confirm.
    pub(super) fn is_quorum_read(&self) -> bool {
        self.consistency == Consistency::Linearizable
    }

    /// How long a node may hold the request before it responds. This is zero except for a lock.
    pub(super) fn lock_wait(&self) -> Duration {
        if !self.traits().is_lock {
            return Duration::ZERO;
        }
        Duration::from_millis(self.arguments[LOCK_WAIT_ARGUMENT_INDEX].as_u64().unwrap_or(0))
    }

    /// Returns `None` if the request is never hedged.
    pub(super) fn latency_class(&self) -> Option<LatencyClass> {
        if self.is_single_attempt {
            return None;
        }
        match (self.traits().latency_class, self.consistency) {
            (Some(LatencyClass::LocalRead), Consistency::Linearizable) => Some(LatencyClass::QuorumRead),
            (latency_class, _) => latency_class,
        }
    }

    /// The consistency level of a hedge.
    pub(super) fn hedge_consistency(&self) -> Consistency {
        let is_session_read = self.consistency == Consistency::Session && !self.traits().has_side_effects;
        if is_session_read {
            // A partitioned or lagging node may serve a session read sooner than any other, but must not win the
            // client.
            return Consistency::Linearizable;
        }
        self.consistency
    }

    /// Whether the request exceeds the default limits. Each attempt then first queries the limits of its node, because
    /// a node cannot respond to a frame that it does not accept. Limits may differ, so one rejection is not final.
    pub(super) fn is_large(&self, size_bytes: usize) -> bool {
        size_bytes > DEFAULT_MAX_REQUEST_BYTES || self.txn_op_count() > DEFAULT_MAX_TXN_OPS
    }

    /// Checks the request against the limits in a node's status, and returns the rejection that the node would send.
    pub(super) fn check_node_limits(&self, size_bytes: usize, node_status: &Value) -> Result<(), ErrorResponse> {
        let read_limit = |name: &str| usize::try_from(node_status[name].as_u64()?).ok();
        let reject = |status, message| {
            Err(ErrorResponse {
                status,
                message,
                details: Value::Nil,
            })
        };

        let max_bytes = read_limit("max_request_bytes").unwrap_or(DEFAULT_MAX_REQUEST_BYTES);
        if size_bytes > max_bytes {
            let cause = format!("{size_bytes} bytes, and the node's max_request_bytes is {max_bytes}");
            return reject(REQUEST_TOO_LARGE, format!("the request is too large: {cause}"));
        }

        let max_txn_ops = read_limit("max_txn_ops").unwrap_or(DEFAULT_MAX_TXN_OPS);
        let op_count = self.txn_op_count();
        if op_count > max_txn_ops {
            let cause = format!("{op_count} conditions or steps, and the node's max_txn_ops is {max_txn_ops}");
            return reject(TOO_MANY_OPERATIONS, format!("the transaction has {cause}"));
        }
        Ok(())
    }

    /// The length of a transaction's longest list of conditions or steps, or 0 for another request.
    fn txn_op_count(&self) -> usize {
        if !self.traits().has_steps {
            return 0;
        }
        let lists = self.arguments.iter().filter_map(Value::as_array);
        lists.map(Vec::len).max().unwrap_or(0)
    }

    /// Whether the result of a write lacks records that were too large for the nodes to cache for a duplicate.
    pub(super) fn has_omitted_records(&self, result: &Fields) -> bool {
        let is_true = |value: &Value| value.as_bool() == Some(true);
        match self.traits().result_records {
            ResultRecords::Nothing => false,
            // The result is the verdict and the results of the steps.
            ResultRecords::Steps => result.peek(1).is_nil(),
            // The result is the revision, the version, the previous record and, with a TTL, whether it was a renewal.
            ResultRecords::Previous { argument_index } => {
                let is_requested = self.arguments.get(argument_index).is_some_and(is_true);
                let has_existed = result.peek(1).as_u64() > Some(1) || is_true(result.peek(3));
                is_requested && has_existed && result.peek(2).is_nil()
            }
            // The result is the verdict, the revision, the version and the record that did not match.
            ResultRecords::Mismatch => {
                let is_swapped = is_true(result.peek(0));
                let has_record = result.peek(2).as_u64() > Some(0);
                !is_swapped && has_record && result.peek(3).is_nil()
            }
        }
    }
}
