//! Mirrors against real nodes.

use std::time::Duration;

use danube_raft_client::{Reason, State};

use crate::support::{wait_until, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(20);

#[tokio::test]
async fn mirror_tracks_writes_enforces_memory_limit_and_survives_outages() {
    let mut cluster = Cluster::start(1);
    let store = cluster.client();
    for name in ["b", "a", "c/1"] {
        store.put(&format!("/m/{name}"), name).await.unwrap();
    }
    let mirror = store.mirror("/m/").await.unwrap();
    let keys = |prefix: &str| -> Vec<String> {
        let records = mirror.range(prefix).unwrap();
        records.iter().map(|record| record.key.clone()).collect()
    };
    assert_eq!(keys(""), ["/m/a", "/m/b", "/m/c/1"]);
    assert_eq!(keys("/m/c/"), ["/m/c/1"]);
    assert_eq!(mirror.first("/m/b").unwrap().unwrap().value, b"b");
    assert_eq!((mirror.first("/n"), mirror.get("/m/c")), (Ok(None), Ok(None)));

    let written = store.put("/m/d", "1").await.unwrap();
    mirror.wait_for(written.revision, WAIT_LIMIT).await.unwrap();
    assert_eq!(mirror.get("/m/d").unwrap().unwrap().mod_revision, written.revision);
    // This revision has no event under the prefix. The limit is below the 5 s between periodic progress marks.
    let unrelated_write = store.put("/elsewhere", "").await.unwrap();
    mirror
        .wait_for(unrelated_write.revision, Duration::from_secs(3))
        .await
        .unwrap();
    store.delete("/m/d").await.unwrap();
    mirror.wait(store.revision().await.unwrap()).await.unwrap();
    assert_eq!(mirror.get("/m/d"), Ok(None));

    let small_mirror = store.mirror("/m/").max_bytes(2_000).await.unwrap();
    store.put("/m/large", vec![0; 2_000]).await.unwrap();
    let error = small_mirror.wait_for(u64::MAX, WAIT_LIMIT).await.unwrap_err();
    assert_eq!(
        (error.reason(), small_mirror.state()),
        (Some(Reason::RequestTooLarge), State::Lost)
    );
    assert_eq!(small_mirror.get("/m/a"), Err(error.clone()));
    assert_eq!(store.mirror("/m/").max_bytes(2_000).await.unwrap_err(), error);

    assert_eq!(mirror.state(), State::Connected);
    cluster.nodes[0].kill();
    wait_until(WAIT_LIMIT, || mirror.state() == State::Suspended).await;
    assert_eq!(mirror.get("/m/a").unwrap().unwrap().value, b"a");
    cluster.nodes[0].restart();
    let written = store.put("/m/a", "2").await.unwrap();
    mirror.wait_for(written.revision, WAIT_LIMIT).await.unwrap();
    assert_eq!(mirror.get("/m/a").unwrap().unwrap().value, b"2");
    wait_until(WAIT_LIMIT, || mirror.state() == State::Connected).await;
}
