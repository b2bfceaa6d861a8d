//! Follows the leader of an election, in a mirror of the lock's queue.

use std::pin::Pin;
use std::task::{ready, Context, Poll};

use futures_util::{Stream, StreamExt as _};

use super::lock::find_valid_holder;
use crate::client::Client;
use crate::consistency::Consistency;
use crate::error::Result;
use crate::mirror::Revisions;
use crate::record::Record;

impl Client {
    /// Follows the holder of a lock, which is the leader of an election.
    ///
    /// ```no_run
    /// # async fn example(store: danube_raft_client::Client) -> danube_raft_client::Result<()> {
    /// let mut leaders = store.observe("/elections/brokers").await?;
    /// while let Some(leader) = leaders.next().await {
    ///     println!("{:?}", leader?.map(|record| record.value));
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns an [`Error`](crate::Error) if the first listing of the queue fails. The listing is linearizable.
    pub async fn observe(&self, name: &str) -> Result<Observer> {
        let mut client = self.skip_non_utf8_keys();
        client.1.consistency = Consistency::Linearizable;
        Ok(Observer {
            name: name.to_owned(),
            revisions: Some(client.mirror(&format!("{name}/")).revisions().await?),
            leader: None,
            has_started: false,
        })
    }
}

/// A `Stream` of an election's leaders. Created by [`Client::observe`].
///
/// It yields the current leader's record first, and then each new leader and each new value of a leader, in order.
/// `None` means that there is no leader. The observer waits through outages. If the changes that it has missed were
/// compacted, it continues with the current leader.
#[derive(Debug)]
#[must_use = "the observer stops when it is dropped"]
pub struct Observer {
    name: String,
    /// `None` after an error.
    revisions: Option<Revisions>,
    /// The last item, if `has_started`.
    leader: Option<Record>,
    has_started: bool,
}

impl Observer {
    /// Waits for the next leader or value. After an error has been returned, returns `None`. This is cancel safe.
    ///
    /// # Errors
    /// Fails like a [`Mirror`](crate::Mirror), or like [`Client::holder`] if an ordinary key is first in the queue.
    pub async fn next(&mut self) -> Option<Result<Option<Record>>> {
        std::future::poll_fn(|context| self.poll_next_unpin(context)).await
    }
}

impl Stream for Observer {
    type Item = Result<Option<Record>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(revisions) = &mut self.revisions {
            let queue = ready!(revisions.poll_next(context));
            match queue.and_then(|queue| find_valid_holder(&self.name, queue.iter())) {
                Ok(leader) if self.has_started && identify(leader.as_ref()) == identify(self.leader.as_ref()) => {}
                Ok(leader) => {
                    self.has_started = true;
                    self.leader.clone_from(&leader);
                    return Poll::Ready(Some(Ok(leader)));
                }
                Err(error) => {
                    self.revisions = None;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
        Poll::Ready(None)
    }
}

/// Returns the fields in which a change of the leader shows. Writing the same value again is no change.
fn identify(leader: Option<&Record>) -> Option<(&str, u64, &[u8])> {
    leader.map(|record| (&*record.key, record.create_revision, &*record.value))
}
