//! The session state shared by all requests of a client: the highest revision seen, and the writes in flight.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use crypto_box::aead::rand_core::RngCore as _;
use crypto_box::aead::OsRng;

use tokio::sync::{Semaphore, SetOnce};

use crate::wire::SESSION_SERIALS;

/// The largest integer that every language can represent exactly, including those with only 64-bit floats.
const MAX_INTEGER: u64 = 1 << 53;

/// Locks a mutex, ignoring poisoning. No code in this crate panics while it holds a lock.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A random number below `end`.
pub(crate) fn random(end: u64) -> u64 {
    OsRng.next_u64() % end
}

/// A client's session, which the nodes use to deduplicate writes.
///
/// The *low water* is the lowest serial in flight. Nodes discard the cached results below it and reject serials far
/// above it. A client therefore has a window of `SESSION_SERIALS` slots, one per write. The window advances only when
/// the oldest write completes.
#[derive(Debug)]
pub(crate) struct Session {
    pub client_id: u64,
    ids: AtomicU64,
    /// The cluster ID and the highest revision seen.
    seen: Mutex<Option<(u64, u64)>>,
    /// Whether the session stays with its cluster even after another cluster has replaced it.
    is_pinned: AtomicBool,
    /// The first cluster that a pinned session did not switch to.
    replacement: SetOnce<u64>,
    serials: Mutex<Serials>,
    places: Semaphore,
}

#[derive(Debug)]
struct Serials {
    next: u64,
    low_water: u64,
    /// The completed serials above the low water.
    ended: BTreeSet<u64>,
}

impl Session {
    pub fn new() -> Session {
        Session {
            client_id: 1 + random(MAX_INTEGER - 1),
            ids: AtomicU64::new(1),
            seen: Mutex::default(),
            is_pinned: AtomicBool::new(false),
            replacement: SetOnce::new(),
            serials: Mutex::new(Serials {
                next: 1,
                low_water: 1,
                ended: BTreeSet::new(),
            }),
            places: Semaphore::new(SESSION_SERIALS),
        }
    }

    /// Returns a request ID that is unique within this session.
    pub fn request_id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed)
    }

    pub fn seen(&self) -> Option<(u64, u64)> {
        *locked(&self.seen)
    }

    /// The ID of the cluster in use, or 0 before the first response.
    pub fn cluster_id(&self) -> u64 {
        self.seen().map_or(0, |(cluster_id, _)| cluster_id)
    }

    /// Records a revision if it is the highest so far. Revisions of other clusters are ignored.
    pub fn observe(&self, cluster_id: u64, revision: u64) {
        let mut seen = locked(&self.seen);
        match &mut *seen {
            Some((used, newest)) if *used == cluster_id => *newest = revision.max(*newest),
            Some(_) => {}
            None => *seen = Some((cluster_id, revision)),
        }
    }

    /// Switches to this cluster, unless the session is pinned. The highest revision is reset if the cluster differs from the current one.
    pub fn adopt(&self, cluster_id: u64) {
        let mut seen = locked(&self.seen);
        match *seen {
            Some((used, _)) if used == cluster_id => {}
            Some(_) if self.is_pinned.load(Ordering::SeqCst) => drop(self.replacement.set(cluster_id)),
            _ => *seen = Some((cluster_id, 0)),
        }
    }

    /// Binds all later requests to the current cluster. The nodes of any other cluster reject them.
    #[cfg(any(test, feature = "danube"))]
    pub fn pin(&self) {
        self.is_pinned.store(true, Ordering::SeqCst);
    }

    /// Waits until another cluster has replaced the pinned cluster, and returns the new cluster ID.
    #[cfg(any(test, feature = "danube"))]
    pub async fn wait_for_replacement(&self) -> u64 {
        *self.replacement.wait().await
    }

    /// Waits for a free slot in the window and assigns the next serial.
    pub async fn begin_write(&self) -> Write<'_> {
        self.places
            .acquire()
            .await
            .expect("the semaphore is never closed")
            .forget();
        let mut serials = locked(&self.serials);
        serials.next += 1;
        Write {
            session: self,
            serial: serials.next - 1,
        }
    }

    pub fn low_water(&self) -> u64 {
        locked(&self.serials).low_water
    }
}

/// A write that is in flight until this guard is dropped. All its attempts share one serial for deduplication.
#[derive(Debug)]
pub(crate) struct Write<'a> {
    session: &'a Session,
    pub serial: u64,
}

impl Drop for Write<'_> {
    fn drop(&mut self) {
        let mut serials = locked(&self.session.serials);
        serials.ended.insert(self.serial);
        let mut freed = 0;
        while serials.ended.first() == Some(&serials.low_water) {
            serials.ended.pop_first();
            serials.low_water += 1;
            freed += 1;
        }
        self.session.places.add_permits(freed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn begin(session: &Session) -> Option<Write<'_>> {
        session.begin_write().now_or_never()
    }

    #[test]
    fn the_low_water_is_the_oldest_write_under_way() {
        let session = Session::new();
        let mut writes: Vec<_> = (0..6).map(|_| begin(&session)).collect();
        assert!(writes.iter().flatten().map(|write| write.serial).eq(1..=6));
        for (serial, low_water) in [(2, 1), (3, 1), (5, 1), (1, 4), (6, 4), (4, 7)] {
            writes[serial - 1] = None;
            assert_eq!(session.low_water(), low_water);
        }
        assert_eq!(begin(&session).unwrap().serial, 7);
    }

    #[test]
    fn writes_stay_within_the_distance_that_nodes_accept() {
        let session = Session::new();
        let first = begin(&session).unwrap();
        for serial in 2..=SESSION_SERIALS as u64 {
            assert_eq!(begin(&session).unwrap().serial, serial);
        }
        assert!(begin(&session).is_none(), "the first one is still under way");
        drop(first);
        let all: Vec<_> = (0..SESSION_SERIALS).map_while(|_| begin(&session)).collect();
        assert_eq!(all.len(), SESSION_SERIALS, "all places are free again");
        assert!(begin(&session).is_none());
    }

    #[test]
    fn who_gives_up_waiting_for_a_place_takes_none() {
        let session = Session::new();
        let all: Vec<_> = (0..SESSION_SERIALS).map(|_| begin(&session).unwrap()).collect();
        for _ in 0..3 {
            let mut waiting = Box::pin(session.begin_write());
            assert!((&mut waiting).now_or_never().is_none());
        }
        drop(all);
        assert_eq!(
            (0..SESSION_SERIALS).map_while(|_| begin(&session)).count(),
            SESSION_SERIALS
        );
        assert_eq!(session.low_water(), 2 * SESSION_SERIALS as u64 + 1);
    }

    #[test]
    fn revisions_grow_within_one_cluster() {
        let session = Session::new();
        session.observe(9, 10);
        session.observe(9, 8);
        session.observe(11, 20);
        assert_eq!(session.seen(), Some((9, 10)));
        session.adopt(9);
        assert_eq!(session.seen(), Some((9, 10)));
        session.adopt(11);
        assert_eq!(session.seen(), Some((11, 0)));
    }

    #[test]
    fn pinned_session_reports_another_cluster_and_stays() {
        let session = Session::new();
        session.observe(9, 10);
        session.pin();
        session.adopt(9);
        assert_eq!(session.wait_for_replacement().now_or_never(), None);
        session.adopt(11);
        assert_eq!(session.wait_for_replacement().now_or_never(), Some(11));
        assert_eq!(session.seen(), Some((9, 10)));
    }
}
