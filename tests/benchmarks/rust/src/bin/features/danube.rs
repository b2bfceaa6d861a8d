//! The client of danube-raft.

use danube_raft_client::{Client, Consistency, Expected, Lease, Mirror, Output, Step, SwapResult, Transaction, Watch};
use futures_util::future::try_join_all;

use crate::{Query, Result, Store, Totals, LEASE_TTL};

impl Store for Client {
    type Renewals = u64;
    type Session = Lease;
    type Watches = Vec<Watch>;
    type Mirror = Mirror;

    async fn get(&self, key: &str, is_local: bool) -> Result<Totals> {
        let mut request = self.get(key);
        if is_local {
            request = request.consistency(Consistency::Stale);
        }
        Ok(Totals::of(request.await?.iter().map(|record| &record.value[..])))
    }

    async fn put(&self, key: &str, value: &[u8]) -> Result<u64> {
        Ok(self.put(key, value).await?.revision)
    }

    async fn update(&self, key: &str) -> Result<()> {
        let mut record = self.get(key).await?.ok_or("the key is missing")?;
        record.value.rotate_left(1);
        let expected = Expected::Revision(record.mod_revision);
        match self.compare_and_swap(key, expected, record.value).await? {
            SwapResult::Yes(_) => Ok(()),
            _ => Err("the key has changed".into()),
        }
    }

    async fn get_keys(&self, keys: &[String]) -> Result<Totals> {
        let transaction = Transaction::when([]).then(keys.iter().map(|key| Step::get(key)));
        let mut totals = Totals::default();
        for output in self.transact(&transaction).await?.outputs {
            if let Output::Read(Some(record)) = output {
                totals.add(&record.value);
            }
        }
        Ok(totals)
    }

    async fn put_keys(&self, keys: &[String], value: &[u8], lease: Option<u64>) -> Result<u64> {
        let steps = keys.iter().map(|key| match lease {
            Some(lease) => Step::put_with_lease(key, value, lease),
            None => Step::put(key, value),
        });
        Ok(self.transact(&Transaction::when([]).then(steps)).await?.revision)
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<usize> {
        Ok(self.delete_prefix(prefix).await? as usize)
    }

    async fn list(&self, prefix: &str, query: Query) -> Result<Totals> {
        let mut request = self.range(prefix);
        if let Some(limit) = query.limit {
            request = request.limit(limit);
        }
        if let Some(revision) = query.revision {
            request = request.at(revision);
        }
        if query.keys_only {
            request = request.keys_only();
        }
        let listing = request.await?;
        Ok(Totals::of(listing.records.iter().map(|record| &record.value[..])))
    }

    async fn count(&self, prefix: &str) -> Result<usize> {
        Ok(self.count(prefix).await? as usize)
    }

    async fn grant(&self) -> Result<u64> {
        Ok(self.grant_lease(LEASE_TTL).await?)
    }

    async fn revoke(&self, lease: u64) -> Result<()> {
        self.revoke_lease(lease).await?;
        Ok(())
    }

    async fn open_renewals(&self, lease: u64) -> Result<u64> {
        Ok(lease)
    }

    async fn renew(&self, lease: &mut u64) -> Result<()> {
        Ok(self.renew_lease(*lease).await?)
    }

    async fn open_session(&self) -> Result<Lease> {
        Ok(self.lease(LEASE_TTL).await?)
    }

    async fn close_session(&self, lease: Lease) -> Result<()> {
        Ok(lease.release().await?)
    }

    async fn lock_and_release(&self, name: &str, lease: &Lease) -> Result<()> {
        let lock = self.lock(name).lease(lease).await?;
        Ok(lock.release().await?)
    }

    async fn campaign_and_resign(&self, name: &str, lease: &Lease) -> Result<()> {
        let leadership = self.lock(name).lease(lease).value("candidate").await?;
        Ok(leadership.release().await?)
    }

    async fn watch_keys(&self, keys: &[String]) -> Result<Vec<Watch>> {
        let establish = async |key: &String| -> Result<Watch> {
            let mut watch = self.watch(key).await?;
            // The node's first response yields an empty batch.
            watch.changes().await.ok_or("the watch has ended")??;
            Ok(watch)
        };
        try_join_all(keys.iter().map(|key| establish(key))).await
    }

    async fn watch_prefix(&self, prefix: &str, revision: u64) -> Result<Vec<Watch>> {
        Ok(vec![self.watch(prefix).from(revision).await?])
    }

    async fn receive(&self, watches: &mut Vec<Watch>, count: usize) -> Result<Totals> {
        let mut totals = Totals::default();
        let events_per_watch = count / watches.len();
        for watch in watches {
            for _ in 0..events_per_watch {
                totals.add(&watch.next().await.ok_or("the watch has ended")??.record.value);
            }
        }
        Ok(totals)
    }

    async fn mirror(&self, prefix: &str) -> Result<Mirror> {
        Ok(self.mirror(prefix).await?)
    }

    async fn wait_for_copy(&self, mirror: &mut Mirror, revision: u64) -> Result<usize> {
        mirror.wait(revision).await?;
        Ok(mirror.count()?)
    }

    async fn count_members(&self) -> Result<usize> {
        Ok(self.members().await?.len())
    }

    async fn has_leader(&self) -> Result<bool> {
        Ok(self.status().await?.leader_id != 0)
    }
}
