//! The session state shared by all requests of a client: the highest revision seen, and the writes in flight.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::Mutex;

use crypto_box::aead::rand_core::RngCore as _;
use crypto_box::aead::OsRng;

use tokio::sync::{Semaphore, SetOnce};

use crate::mutex::lock_mutex;
use crate::wire::SERIAL_WINDOW_SIZE;

/// The largest integer that every language can represent exactly, including those with only 64-bit floats.
const MAX_SAFE_INTEGER: u64 = 1 << 53;

/// A random number below `bound`.
pub(crate) fn random_below(bound: u64) -> u64 {
    OsRng.next_u64() % bound
}

/// A client's session, which the nodes use to deduplicate writes.
///
/// The *low water* is the lowest serial in flight. Nodes discard the cached results below it and reject serials far
/// above it. A client therefore has a window of `SERIAL_WINDOW_SIZE` slots, one per write. The window advances only
/// when the oldest write completes.
#[derive(Debug)]
pub(crate) struct Session {
    pub client_id: u64,
    next_request_id: AtomicU64,
    /// The cluster ID and the highest revision seen.
    seen_revision: Mutex<Option<(u64, u64)>>,
    /// Whether the session stays with its cluster even after a recovery has replaced it.
    is_pinned: AtomicBool,
    /// The first cluster that a pinned session did not switch to.
    replacement_cluster_id: SetOnce<u64>,
    serials: Mutex<SerialWindow>,
    window_slots: Semaphore,
}

#[derive(Debug)]
struct SerialWindow {
    next: u64,
    low_water: u64,
    /// The completed serials above the low water.
    completed: BTreeSet<u64>,
}

impl Session {
    pub fn new() -> Session {
        Session {
            client_id: 1 + random_below(MAX_SAFE_INTEGER - 1),
            next_request_id: AtomicU64::new(1),
            seen_revision: Mutex::default(),
            is_pinned: AtomicBool::new(false),
            replacement_cluster_id: SetOnce::new(),
            serials: Mutex::new(SerialWindow {
                next: 1,
                low_water: 1,
                completed: BTreeSet::new(),
            }),
            window_slots: Semaphore::new(SERIAL_WINDOW_SIZE),
        }
    }

    /// Returns a request ID that is unique within this session.
    pub fn request_id(&self) -> u64 {
        self.next_request_id.fetch_add(1, Ordering::Relaxed)
    }

    pub fn seen_revision(&self) -> Option<(u64, u64)> {
        *lock_mutex(&self.seen_revision)
    }

    /// The ID of the cluster in use, or 0 before the first response.
    pub fn cluster_id(&self) -> u64 {
        self.seen_revision().map_or(0, |(cluster_id, _)| cluster_id)
    }

    /// Records a revision if it is the highest so far. Revisions of other clusters are ignored.
    pub fn observe_revision(&self, cluster_id: u64, revision: u64) {
        let mut seen_revision = lock_mutex(&self.seen_revision);
        match &mut *seen_revision {
            Some((current_cluster_id, newest_revision)) if *current_cluster_id == cluster_id => {
                *newest_revision = revision.max(*newest_revision);
            }
            Some(_) => {}
            None => *seen_revision = Some((cluster_id, revision)),
        }
    }

    /// Switches to this cluster, unless the session is pinned. The highest revision is reset if the cluster differs
    /// from the current one.
    pub fn adopt_cluster(&self, cluster_id: u64) {
        let mut seen_revision = lock_mutex(&self.seen_revision);
        match *seen_revision {
            Some((current_cluster_id, _)) if current_cluster_id == cluster_id => {}
            Some(_) if self.is_pinned.load(Ordering::SeqCst) => drop(self.replacement_cluster_id.set(cluster_id)),
            _ => *seen_revision = Some((cluster_id, 0)),
        }
    }

    /// Binds all later requests to the current cluster. The nodes of any other cluster reject them.
    #[cfg(any(test, feature = "danube"))]
    pub fn pin_cluster(&self) {
        self.is_pinned.store(true, Ordering::SeqCst);
    }

    /// Waits until another cluster has replaced the pinned cluster, and returns the new cluster ID.
    #[cfg(any(test, feature = "danube"))]
    pub async fn wait_for_cluster_replacement(&self) -> u64 {
        *self.replacement_cluster_id.wait().await
    }

    /// Waits for a free slot in the window and assigns the next serial.
    pub async fn start_write(&self) -> InFlightWrite<'_> {
        self.window_slots
            .acquire()
            .await
            .expect("the semaphore is never closed")
            .forget();
        let mut serials = lock_mutex(&self.serials);
        let serial = serials.next;
        serials.next += 1;
        InFlightWrite { session: self, serial }
    }

    pub fn low_water(&self) -> u64 {
        lock_mutex(&self.serials).low_water
    }
}

/// A write that is in flight until this guard is dropped. All its attempts share one serial for deduplication.
#[derive(Debug)]
pub(crate) struct InFlightWrite<'a> {
    session: &'a Session,
    pub serial: u64,
}

impl Drop for InFlightWrite<'_> {
    fn drop(&mut self) {
        let mut serials = lock_mutex(&self.session.serials);
        serials.completed.insert(self.serial);
        let mut freed_slot_count = 0;
        while serials.completed.first() == Some(&serials.low_water) {
            serials.completed.pop_first();
            serials.low_water += 1;
            freed_slot_count += 1;
        }
        self.session.window_slots.add_permits(freed_slot_count);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn try_start_write(session: &Session) -> Option<InFlightWrite<'_>> {
        session.start_write().now_or_never()
    }

    fn fill_window(session: &Session) -> Vec<InFlightWrite<'_>> {
        std::iter::from_fn(|| try_start_write(session)).collect()
    }

    #[test]
    fn low_water_mark_is_the_oldest_write_serial_in_flight() {
        let session = Session::new();
        let mut writes: Vec<_> = (0..6).map(|_| try_start_write(&session)).collect();
        assert!(writes.iter().flatten().map(|write| write.serial).eq(1..=6));
        for (serial, low_water) in [(2, 1), (3, 1), (5, 1), (1, 4), (6, 4), (4, 7)] {
            writes[serial - 1] = None;
            assert_eq!(session.low_water(), low_water);
        }
        assert_eq!(try_start_write(&session).unwrap().serial, 7);
    }

    #[test]
    fn write_blocks_while_the_serial_window_is_full() {
        let session = Session::new();
        let first = try_start_write(&session).unwrap();
        for serial in 2..=SERIAL_WINDOW_SIZE as u64 {
            assert_eq!(try_start_write(&session).unwrap().serial, serial);
        }
        assert!(
            try_start_write(&session).is_none(),
            "the first write is still in flight"
        );
        drop(first);
        let writes = fill_window(&session);
        assert_eq!(writes.len(), SERIAL_WINDOW_SIZE, "all slots are free again");
        assert!(try_start_write(&session).is_none());
    }

    #[test]
    fn cancelled_wait_for_the_serial_window_leaks_no_slot() {
        let session = Session::new();
        let writes = fill_window(&session);
        for _ in 0..3 {
            let mut pending_write = Box::pin(session.start_write());
            assert!((&mut pending_write).now_or_never().is_none());
        }
        drop(writes);
        assert_eq!(fill_window(&session).len(), SERIAL_WINDOW_SIZE);
        assert_eq!(session.low_water(), 2 * SERIAL_WINDOW_SIZE as u64 + 1);
    }

    #[test]
    fn seen_revision_is_monotonic_within_a_cluster() {
        let session = Session::new();
        session.observe_revision(9, 10);
        session.observe_revision(9, 8);
        session.observe_revision(11, 20);
        assert_eq!(session.seen_revision(), Some((9, 10)));
        session.adopt_cluster(9);
        assert_eq!(session.seen_revision(), Some((9, 10)));
        session.adopt_cluster(11);
        assert_eq!(session.seen_revision(), Some((11, 0)));
    }

    #[test]
    fn pinned_session_reports_cluster_replacement_without_switching() {
        let session = Session::new();
        session.observe_revision(9, 10);
        session.pin_cluster();
        session.adopt_cluster(9);
        assert_eq!(session.wait_for_cluster_replacement().now_or_never(), None);
        session.adopt_cluster(11);
        assert_eq!(session.wait_for_cluster_replacement().now_or_never(), Some(11));
        assert_eq!(session.seen_revision(), Some((9, 10)));
    }
}
