//! A mirror that hands over its records after every revision, so that its reader skips none.

use std::task::{ready, Context, Poll};

use imbl::OrdSet;
use tokio::sync::mpsc;

use super::{Entry, Mirror, MirrorRequest};
use crate::error::Result;
use crate::io_thread::task_panic_error;
use crate::record::Record;

/// The records at one revision.
pub(crate) struct Records(pub(super) OrdSet<Entry>);

impl Records {
    pub fn iter(&self) -> impl Iterator<Item = &Record> {
        self.0.iter().map(|entry| &*entry.0)
    }
}

/// The records after each listing, and after each revision that changes them.
#[derive(Debug)]
pub(crate) struct Revisions {
    mirror: Mirror,
    receiver: mpsc::Receiver<Records>,
}

impl MirrorRequest<'_> {
    /// Starts a mirror that waits for its reader. The flow control of its watch then bounds the memory.
    pub(crate) async fn revisions(self) -> Result<Revisions> {
        let (sender, receiver) = mpsc::channel(1);
        let mirror = self.start(Some(sender)).await?;
        Ok(Revisions { mirror, receiver })
    }
}

impl Revisions {
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Records>> {
        let records = ready!(self.receiver.poll_recv(context));
        Poll::Ready(records.ok_or_else(|| self.mirror.view().err().unwrap_or_else(|| task_panic_error("mirror"))))
    }
}
