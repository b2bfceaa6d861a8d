//! Compare-and-swap. The nodes' operation takes no lease, so a swap that attaches or keeps one is a transaction.

use std::fmt;
use std::future::Future;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll};

use rmpv::Value;

use crate::client::{Client, RequestFuture};
use crate::error::{Error, Result};
use crate::record::{PutResult, SwapResult};
use crate::transaction::{Condition, Output, Step, Transaction};
use crate::wire::unexpected_response;

/// The state that [`Client::compare_and_swap`] requires a key to be in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The key does not exist.
    Absent,
    /// The key was last modified at this revision.
    Revision(u64),
    /// The key has exactly this value.
    Value(Vec<u8>),
}

impl Client {
    /// Writes `new` to a key if the key's current state matches `expected`.
    ///
    /// # Errors
    /// The request returns [`Error::Rejected`] if it was not applied, as for a key that has a lease or a TTL without
    /// [`Swap::keep_lease`], and [`Error::Uncertain`] if its outcome is unknown. A mismatch is not an error: it returns
    /// [`SwapResult::No`].
    pub fn compare_and_swap<'a>(&'a self, key: &'a str, expected: Expected, new: impl Into<Vec<u8>>) -> Swap<'a> {
        Swap {
            client: self,
            key,
            expected,
            new: new.into(),
            keep_lease: None,
            request: None,
        }
    }

    /// Like [`Client::compare_and_swap`], but a successful swap attaches the key to `lease`.
    ///
    /// # Errors
    /// Returns the errors of [`Client::transact`]. A mismatch is not an error: it returns [`SwapResult::No`].
    pub async fn compare_and_swap_with_lease(
        &self,
        key: &str,
        expected: Expected,
        new: impl Into<Vec<u8>>,
        lease: u64,
    ) -> Result<SwapResult> {
        let put = Step::put_with_lease(key, new, lease);
        self.swap_in_transaction(key, expected, put).await
    }

    async fn swap(&self, key: &str, expected: Expected, new: Vec<u8>, keep_lease: Option<bool>) -> Result<SwapResult> {
        if keep_lease == Some(true) {
            let put = Step::put(key, new).keep_lease(true);
            return self.swap_in_transaction(key, expected, put).await;
        }

        let expected = match expected {
            Expected::Absent => Value::Nil,
            Expected::Revision(revision) => revision.into(),
            Expected::Value(value) => value.into(),
        };
        let mut arguments = vec![key.into(), expected, new.into()];
        if keep_lease == Some(false) {
            let no_ttl = Value::Nil;
            arguments.push(no_ttl);
        }

        let mut result = self.send_request("compare_and_swap", arguments).await?.result;
        let is_swapped = result.read_bool()?;
        let put_result = PutResult::read(&mut result)?;
        Ok(if is_swapped {
            SwapResult::Yes(put_result)
        } else {
            SwapResult::No(put_result.previous)
        })
    }

    async fn swap_in_transaction(&self, key: &str, expected: Expected, put: Step) -> Result<SwapResult> {
        let condition = match expected {
            Expected::Absent => Condition::absent(key),
            Expected::Revision(0) => {
                return Err(Error::invalid(
                    "the expected revision must be at least 1: use Expected::Absent for a missing key",
                ));
            }
            Expected::Revision(revision) => Condition::mod_revision(key, revision),
            Expected::Value(value) => Condition::value(key, value),
        };

        let swap = Transaction::when([condition]).then([put]).otherwise([Step::get(key)]);
        match self.transact(&swap).await?.outputs.pop() {
            Some(Output::Written(result)) => Ok(SwapResult::Yes(result)),
            Some(Output::Read(current)) => Ok(SwapResult::No(current)),
            _ => Err(unexpected_response()),
        }
    }
}

/// A compare-and-swap request, created by [`Client::compare_and_swap`] and sent when awaited.
#[must_use = "requests are not sent unless you `.await` them"]
pub struct Swap<'a> {
    client: &'a Client,
    key: &'a str,
    expected: Expected,
    new: Vec<u8>,
    keep_lease: Option<bool>,
    /// Set by the first poll, which takes `expected` and `new`.
    request: Option<RequestFuture<'a, SwapResult>>,
}

impl<'a> Swap<'a> {
    /// Keeps the key's lease or TTL, or makes the key permanent. See [`crate::Put::keep_lease`].
    pub fn keep_lease(mut self, keep_lease: bool) -> Swap<'a> {
        self.keep_lease = Some(keep_lease);
        self
    }
}

impl fmt::Debug for Swap<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Swap").field(&self.key).finish()
    }
}

impl Future for Swap<'_> {
    type Output = Result<SwapResult>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<SwapResult>> {
        let swap = self.get_mut();
        let request = swap.request.get_or_insert_with(|| {
            let expected = mem::replace(&mut swap.expected, Expected::Absent);
            let new = mem::take(&mut swap.new);
            Box::pin(swap.client.swap(swap.key, expected, new, swap.keep_lease))
        });
        request.as_mut().poll(context)
    }
}
