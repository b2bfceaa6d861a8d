//! Transactions: a list of conditions, and the steps to apply if they hold or fail.

use rmpv::Value;

use crate::error::{Error, Reason, Result};
use crate::record::{BinaryKeys, PutResult, Record};
use crate::wire::{nil_or, unexpected_response, Arguments, Fields, MAX_TXN_OPERATIONS};

/// The name of the step that is a nested transaction.
const NESTED: &str = "txn";

/// A condition of a [`Transaction`]. The `then` branch runs only if all conditions hold.
#[derive(Clone, Debug, PartialEq)]
pub struct Condition(Value);

impl Condition {
    fn new(field: &str, key: &str, expected: impl Into<Value>) -> Condition {
        Condition(Value::Array(vec![field.into(), key.into(), expected.into()]))
    }

    /// Holds if the key exists.
    #[must_use]
    pub fn exists(key: &str) -> Condition {
        Condition::new("exists", key, true)
    }

    /// Holds if the key does not exist.
    #[must_use]
    pub fn absent(key: &str) -> Condition {
        Condition::new("exists", key, false)
    }

    /// Holds if the key has exactly this value.
    #[must_use]
    pub fn value(key: &str, value: impl Into<Vec<u8>>) -> Condition {
        Condition::new("value", key, value.into())
    }

    /// Holds if the key has been written `version` times since its creation. A missing key has version 0.
    #[must_use]
    pub fn version(key: &str, version: u64) -> Condition {
        Condition::new("version", key, version)
    }

    /// Holds if the key was last modified at `revision`. Use 0 to match a missing key.
    #[must_use]
    pub fn mod_revision(key: &str, revision: u64) -> Condition {
        Condition::new("mod_revision", key, revision)
    }

    /// Holds if the key was created at `revision`. Use 0 to match a missing key.
    #[must_use]
    pub fn create_revision(key: &str, revision: u64) -> Condition {
        Condition::new("create_revision", key, revision)
    }

    /// Holds if the key is attached to `lease`. Use 0 to match a key that has no lease or is missing.
    #[must_use]
    pub fn lease(key: &str, lease: u64) -> Condition {
        Condition::new("lease", key, lease)
    }

    /// Holds if no key starts with `prefix`.
    #[must_use]
    pub fn empty(prefix: &str) -> Condition {
        Condition::new("empty", prefix, true)
    }

    /// Holds if at least one key starts with `prefix`.
    #[must_use]
    pub fn not_empty(prefix: &str) -> Condition {
        Condition::new("empty", prefix, false)
    }
}

/// What a put says about its key's lease. If it says nothing, the nodes reject it for a key that has a lease or a TTL.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct LeaseChoice {
    /// The lease to attach the key to, or 0.
    pub id: u64,
    pub keep: Option<bool>,
}

impl LeaseChoice {
    /// Appends the arguments that follow a put's `prev`.
    pub fn append_to(self, arguments: &mut Arguments) -> Result<()> {
        let keep_value = false;
        match (self.id, self.keep) {
            (0, None) => {}
            (0, Some(true)) => arguments.extend([0.into(), keep_value.into(), true.into()]),
            (_, Some(true)) => {
                return Err(Error::invalid(
                    "a put cannot both name a lease and keep the key's lease",
                ))
            }
            (id, _) => arguments.push(id.into()),
        }
        Ok(())
    }
}

/// One operation in a [`Transaction`]. Each step sees the effects of the steps before it.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    name: &'static str,
    arguments: Arguments,
    lease: LeaseChoice,
}

impl Step {
    pub(crate) fn new(name: &'static str, arguments: Arguments) -> Step {
        Step {
            name,
            arguments,
            lease: LeaseChoice::default(),
        }
    }

    /// Writes a value to a key. Produces [`Output::Written`].
    ///
    /// A key that has a lease or a TTL needs [`Step::keep_lease`], or the transaction is rejected.
    #[must_use]
    pub fn put(key: &str, value: impl Into<Vec<u8>>) -> Step {
        Step::put_with_lease(key, value, 0)
    }

    /// Writes a value to a key and attaches the key to a lease. Produces [`Output::Written`].
    #[must_use]
    pub fn put_with_lease(key: &str, value: impl Into<Vec<u8>>, lease: u64) -> Step {
        let with_previous = false;
        let mut step = Step::new("put", vec![key.into(), value.into().into(), with_previous.into()]);
        step.lease.id = lease;
        step
    }

    /// Makes a put keep its key's lease or TTL, or make the key permanent. See [`crate::Put::keep_lease`].
    #[must_use]
    pub fn keep_lease(mut self, keep_lease: bool) -> Step {
        self.lease.keep = Some(keep_lease);
        self
    }

    /// Runs `steps` if all conditions hold, and otherwise `else_step`. Produces no output.
    ///
    /// The nodes limit the length of each list, so longer lists are split into further nested transactions.
    #[cfg(feature = "danube")]
    pub(crate) fn nested(conditions: &[Condition], steps: &[Step], else_step: &Step) -> Result<Step> {
        let max_length = crate::wire::DEFAULT_MAX_TXN_OPS;
        let mut branch = steps.iter().map(Step::encode).collect::<Result<Vec<_>>>()?;
        while branch.len() > max_length {
            let to_step =
                |chunk: &[Value]| Value::Array(vec![NESTED.into(), Value::Array(vec![]), chunk.to_vec().into()]);
            branch = branch.chunks(max_length).map(to_step).collect();
        }

        let (own_conditions, other_conditions) = conditions.split_at(conditions.len().min(max_length));
        if !other_conditions.is_empty() {
            branch = vec![Step::nested(other_conditions, steps, else_step)?.encode()?];
        }
        let own_conditions = own_conditions.iter().map(|condition| condition.0.clone()).collect();
        let arguments = [own_conditions, branch, vec![else_step.encode()?]];
        Ok(Step::new(NESTED, arguments.map(Value::Array).into()))
    }

    /// Deletes a key. Produces [`Output::Removed`].
    #[must_use]
    pub fn delete(key: &str) -> Step {
        Step::new("delete", vec![key.into()])
    }

    /// Deletes all keys that start with `prefix`. Produces [`Output::Removed`].
    #[must_use]
    pub fn delete_prefix(prefix: &str) -> Step {
        Step::new("delete_prefix", vec![prefix.into()])
    }

    /// Allocates `count` consecutive IDs from a counter. Produces [`Output::Allocated`].
    #[must_use]
    pub fn allocate_ids(counter: &str, count: u64) -> Step {
        Step::new("allocate_id", vec![counter.into(), count.into()])
    }

    /// Reads a key. Produces [`Output::Read`].
    #[must_use]
    pub fn get(key: &str) -> Step {
        Step::new("get", vec![key.into()])
    }

    /// Lists up to `limit` records whose keys start with `prefix`. Produces [`Output::Listed`].
    #[must_use]
    pub fn range(prefix: &str, limit: Option<u64>) -> Step {
        Step::new("range", vec![prefix.into(), nil_or(limit)])
    }

    fn encode(&self) -> Result<Value> {
        if self.lease.keep.is_some() && self.name != "put" {
            return Err(Error::invalid(format!(
                "keep_lease applies to a put, not to a {} step",
                self.name
            )));
        }
        let mut fields = [&[self.name.into()], &*self.arguments].concat();
        self.lease.append_to(&mut fields)?;
        Ok(Value::Array(fields))
    }

    fn read_output(&self, mut fields: Fields, binary_keys: BinaryKeys) -> Result<Output> {
        Ok(match self.name {
            "put" => Output::Written(PutResult::read(&mut fields)?),
            "delete" | "delete_prefix" => Output::Removed(fields.read_u64()?),
            "allocate_id" => Output::Allocated(fields.read_u64()?),
            "get" => Output::Read(Record::read_optional(&mut fields)?),
            _ => Output::Listed {
                records: Record::read_all(&mut fields, binary_keys)?,
                more: fields.read_bool()?,
            },
        })
    }
}

/// The result of one [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The result of a put.
    Written(PutResult),
    /// The number of deleted keys.
    Removed(u64),
    /// The first allocated ID.
    Allocated(u64),
    /// The record, if the key exists.
    Read(Option<Record>),
    /// The records under a prefix.
    Listed {
        /// The records, sorted by key.
        records: Vec<Record>,
        /// Whether the limit truncated the result.
        more: bool,
    },
}

/// An atomic if-then-else over keys, run by [`crate::Client::transact`]. All its changes share one revision.
///
/// It holds at most 10,000 conditions and steps together.
///
/// ```
/// use danube_raft_client::{Condition, Step, Transaction};
///
/// let move_topic = Transaction::when([Condition::value("/orders/owner", "b1"), Condition::exists("/brokers/b2")])
///     .then([Step::put("/orders/owner", "b2")])
///     .otherwise([Step::get("/orders/owner")]);
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Transaction {
    conditions: Vec<Condition>,
    steps: Vec<Step>,
    else_steps: Vec<Step>,
}

impl Transaction {
    /// Creates a transaction with these conditions. Without conditions, the `then` branch always runs.
    #[must_use]
    pub fn when(conditions: impl IntoIterator<Item = Condition>) -> Transaction {
        Transaction {
            conditions: conditions.into_iter().collect(),
            ..Transaction::default()
        }
    }

    /// Adds steps to run if all conditions hold.
    #[must_use]
    pub fn then(mut self, steps: impl IntoIterator<Item = Step>) -> Transaction {
        self.steps.extend(steps);
        self
    }

    /// Adds steps to run if any condition fails.
    #[must_use]
    pub fn otherwise(mut self, steps: impl IntoIterator<Item = Step>) -> Transaction {
        self.else_steps.extend(steps);
        self
    }

    pub(crate) fn arguments(&self) -> Result<Arguments> {
        if self.conditions.len() + self.steps.len() + self.else_steps.len() > MAX_TXN_OPERATIONS {
            let message = format!(
                "the transaction is over the limit of {MAX_TXN_OPERATIONS} operations, counting the conditions and \
                 steps of all its branches: split it"
            );
            return Err(Error::Rejected(Reason::TooManyOperations, message));
        }
        let encode_branch = |steps: &[Step]| steps.iter().map(Step::encode).collect::<Result<_>>().map(Value::Array);
        let conditions = self.conditions.iter().map(|condition| condition.0.clone()).collect();
        Ok(vec![
            Value::Array(conditions),
            encode_branch(&self.steps)?,
            encode_branch(&self.else_steps)?,
        ])
    }

    pub(crate) fn read_outcome(&self, mut result: Fields, revision: u64, binary_keys: BinaryKeys) -> Result<Outcome> {
        let held = result.read_bool()?;
        let branch = if held { &self.steps } else { &self.else_steps };
        let Some(mut outputs) = result.read_array()? else {
            let verdict = if held { "held" } else { "did not hold" };
            return Err(Error::Uncertain(format!(
                "the transaction was applied and its conditions {verdict}, but its results are unavailable: the \
                 first response was lost, and the results were too large for the nodes to cache"
            )));
        };

        let outputs = branch
            .iter()
            .map(|step| (step, outputs.read_array()))
            .filter(|(step, _)| step.name != NESTED)
            .map(|(step, fields)| step.read_output(fields?.ok_or_else(unexpected_response)?, binary_keys))
            .collect::<Result<_>>()?;
        Ok(Outcome {
            held,
            revision,
            outputs,
        })
    }
}

/// The result of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the `then` branch has not run if a condition failed: check `held`"]
pub struct Outcome {
    /// Whether all conditions held, so that the `then` branch ran.
    pub held: bool,
    /// The revision of the store after the transaction.
    pub revision: u64,
    /// The results of the branch that ran, one per step and in the same order.
    pub outputs: Vec<Output>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_limited_over_conditions_and_both_branches() {
        let steps = vec![Step::get("/k"); MAX_TXN_OPERATIONS / 2];
        let build = |conditions: Vec<Condition>| {
            let transaction = Transaction::when(conditions).then(steps.clone());
            transaction.otherwise(steps.clone()).arguments()
        };
        assert!(build(vec![]).is_ok());
        let error = build(vec![Condition::exists("/k")]).unwrap_err();
        assert_eq!(error.reason(), Some(Reason::TooManyOperations));
    }
}
