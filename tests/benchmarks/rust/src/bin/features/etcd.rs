//! The `etcd-client` crate. Its methods need a mutable client, so each call clones the client of its service.

use std::collections::BTreeMap;

use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, GetOptions, KeyValue, KvClient, LeaseKeepAliveStream, LeaseKeeper,
    LockOptions, PutOptions, ResignOptions, ResponseHeader, Txn, TxnOp, TxnOpResponse, WatchOptions, WatchResponse,
    WatchStream,
};

use crate::{Query, Result, Store, Totals, LEASE_TTL};

pub struct Etcd(Client);

impl Etcd {
    /// Connects to the first endpoint, as the other drivers do.
    pub async fn connect(endpoints: &str) -> Result<Etcd> {
        let endpoints: Vec<&str> = endpoints.split(',').take(1).collect();
        Ok(Etcd(Client::connect(endpoints, None).await?))
    }

    fn kv(&self) -> KvClient {
        self.0.kv_client().max_decoding_message_size(usize::MAX)
    }

    async fn watch(&self, key: &str, options: Option<WatchOptions>) -> Result<WatchStream> {
        let mut watches = self.0.watch_client().max_decoding_message_size(usize::MAX);
        Ok(watches.watch(key, options).await?)
    }
}

fn read_revision(header: Option<&ResponseHeader>) -> Result<u64> {
    Ok(header.ok_or("the header is missing")?.revision() as u64)
}

fn check_created(response: Option<WatchResponse>) -> Result<()> {
    match response {
        Some(response) if response.created() => Ok(()),
        _ => Err("a watch was not created".into()),
    }
}

impl Store for Etcd {
    type Renewals = (LeaseKeeper, LeaseKeepAliveStream);
    type Session = u64;
    type Watches = WatchStream;
    type Mirror = (BTreeMap<Vec<u8>, KeyValue>, WatchStream);

    async fn get(&self, key: &str, is_local: bool) -> Result<Totals> {
        let options = is_local.then(|| GetOptions::new().with_serializable());
        let response = self.kv().get(key, options).await?;
        Ok(Totals::of(response.kvs().iter().map(KeyValue::value)))
    }

    async fn put(&self, key: &str, value: &[u8]) -> Result<u64> {
        read_revision(self.kv().put(key, value, None).await?.header())
    }

    async fn update(&self, key: &str) -> Result<()> {
        let response = self.kv().get(key, None).await?;
        let record = response.kvs().first().ok_or("the key is missing")?;
        let mut value = record.value().to_vec();
        value.rotate_left(1);
        let txn = Txn::new()
            .when([Compare::mod_revision(key, CompareOp::Equal, record.mod_revision())])
            .and_then([TxnOp::put(key, value, None)]);
        let is_swapped = self.kv().txn(txn).await?.succeeded();
        is_swapped.then_some(()).ok_or("the key has changed".into())
    }

    async fn get_keys(&self, keys: &[String]) -> Result<Totals> {
        let steps: Vec<TxnOp> = keys.iter().map(|key| TxnOp::get(key.as_str(), None)).collect();
        let mut totals = Totals::default();
        for result in self.kv().txn(Txn::new().and_then(steps)).await?.op_responses() {
            if let TxnOpResponse::Get(response) = result {
                response.kvs().iter().for_each(|record| totals.add(record.value()));
            }
        }
        Ok(totals)
    }

    async fn put_keys(&self, keys: &[String], value: &[u8], lease: Option<u64>) -> Result<u64> {
        let options = lease.map(|lease| PutOptions::new().with_lease(lease as i64));
        let put = |key: &String| TxnOp::put(key.as_str(), value, options.clone());
        let steps: Vec<TxnOp> = keys.iter().map(put).collect();
        read_revision(self.kv().txn(Txn::new().and_then(steps)).await?.header())
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<usize> {
        let options = DeleteOptions::new().with_prefix();
        Ok(self.kv().delete(prefix, Some(options)).await?.deleted() as usize)
    }

    async fn list(&self, prefix: &str, query: Query) -> Result<Totals> {
        let mut options = GetOptions::new()
            .with_prefix()
            .with_limit(query.limit.unwrap_or(0) as i64)
            .with_revision(query.revision.unwrap_or(0) as i64);
        if query.keys_only {
            options = options.with_keys_only();
        }
        let response = self.kv().get(prefix, Some(options)).await?;
        Ok(Totals::of(response.kvs().iter().map(KeyValue::value)))
    }

    async fn count(&self, prefix: &str) -> Result<usize> {
        let options = GetOptions::new().with_prefix().with_count_only();
        Ok(self.kv().get(prefix, Some(options)).await?.count() as usize)
    }

    async fn grant(&self) -> Result<u64> {
        let response = self.0.lease_client().grant(LEASE_TTL.as_secs() as i64, None).await?;
        Ok(response.id() as u64)
    }

    async fn revoke(&self, lease: u64) -> Result<()> {
        self.0.lease_client().revoke(lease as i64).await?;
        Ok(())
    }

    async fn open_renewals(&self, lease: u64) -> Result<Self::Renewals> {
        Ok(self.0.lease_client().keep_alive(lease as i64).await?)
    }

    async fn renew(&self, (keeper, responses): &mut Self::Renewals) -> Result<()> {
        keeper.keep_alive().await?;
        match responses.message().await? {
            Some(response) if response.ttl() > 0 => Ok(()),
            _ => Err("the lease was not renewed".into()),
        }
    }

    async fn open_session(&self) -> Result<u64> {
        self.grant().await
    }

    async fn close_session(&self, lease: u64) -> Result<()> {
        self.revoke(lease).await
    }

    async fn lock_and_release(&self, name: &str, lease: &u64) -> Result<()> {
        let mut locks = self.0.lock_client();
        let options = LockOptions::new().with_lease(*lease as i64);
        let response = locks.lock(name, Some(options)).await?;
        locks.unlock(response.key()).await?;
        Ok(())
    }

    async fn campaign_and_resign(&self, name: &str, lease: &u64) -> Result<()> {
        let mut elections = self.0.election_client();
        let mut response = elections.campaign(name, "candidate", *lease as i64).await?;
        let leader = response.take_leader().ok_or("the leader is missing")?;
        elections.resign(Some(ResignOptions::new().with_leader(leader))).await?;
        Ok(())
    }

    /// All watches share a stream, and their requests are pipelined.
    async fn watch_keys(&self, keys: &[String]) -> Result<WatchStream> {
        let mut stream = self.watch(&keys[0], None).await?;
        for key in &keys[1..] {
            stream.watch(key.as_str(), None).await?;
        }
        for _ in keys {
            check_created(stream.message().await?)?;
        }
        Ok(stream)
    }

    async fn watch_prefix(&self, prefix: &str, revision: u64) -> Result<WatchStream> {
        let options = WatchOptions::new().with_prefix().with_start_revision(revision as i64);
        self.watch(prefix, Some(options)).await
    }

    async fn receive(&self, stream: &mut WatchStream, count: usize) -> Result<Totals> {
        let mut totals = Totals::default();
        while totals.records < count {
            for event in stream.message().await?.ok_or("the watch has ended")?.events() {
                totals.add(event.kv().ok_or("the record is missing")?.value());
            }
        }
        Ok(totals)
    }

    async fn mirror(&self, prefix: &str) -> Result<Self::Mirror> {
        let mut response = self.kv().get(prefix, Some(GetOptions::new().with_prefix())).await?;
        let stream = self.watch_prefix(prefix, read_revision(response.header())? + 1).await?;
        let index = |record: KeyValue| (record.key().to_vec(), record);
        Ok((response.take_kvs().into_iter().map(index).collect(), stream))
    }

    async fn wait_for_copy(&self, (records, stream): &mut Self::Mirror, revision: u64) -> Result<usize> {
        loop {
            for event in stream.message().await?.ok_or("the watch has ended")?.events() {
                let record = event.kv().ok_or("the record is missing")?;
                records.insert(record.key().to_vec(), record.clone());
                if record.mod_revision() as u64 == revision {
                    return Ok(records.len());
                }
            }
        }
    }

    async fn count_members(&self) -> Result<usize> {
        Ok(self.0.cluster_client().member_list().await?.members().len())
    }

    async fn has_leader(&self) -> Result<bool> {
        Ok(self.0.maintenance_client().status().await?.leader() != 0)
    }
}
