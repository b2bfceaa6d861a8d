//! Reads and writes.

use std::time::Duration;

use danube_raft_client::{Condition, Expected, Output, Reason, Step, SwapResult, Transaction};

use crate::support::{eventually, Cluster};

#[tokio::test]
async fn put_get_and_delete_round_trip() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let written = store.put("/a", "1").await.unwrap();
    assert_eq!((written.version, written.previous), (1, None));
    let record = store.get("/a").await.unwrap().unwrap();
    assert_eq!((&*record.value, record.mod_revision), (&b"1"[..], written.revision));
    let overwrite = store.put("/a", "2").with_previous().await.unwrap();
    assert_eq!(overwrite.previous.unwrap(), record);
    assert_eq!(store.get("/a").at(written.revision).await.unwrap().unwrap().value, b"1");
    assert!(store.delete("/a").await.unwrap());
    assert!(!store.delete("/a").await.unwrap());
    assert_eq!(store.get("/a").await.unwrap(), None);
}

#[tokio::test]
async fn paginated_range_is_complete_at_one_revision() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let puts = (0..7_000).map(|number| Step::put(&format!("/many/{number:04}"), "x"));
    let puts: Vec<Step> = puts.collect();
    for batch in puts.chunks(128) {
        let transaction = Transaction::default().then(batch.to_vec());
        assert!(store.transact(&transaction).await.unwrap().held);
    }
    let listing = store.range("/many/").await.unwrap();
    assert_eq!(listing.records.len(), 7_000);
    assert!(listing.records.is_sorted_by_key(|record| record.key.clone()));
    assert_eq!(store.count("/many/").await.unwrap(), 7_000);
    let last = store
        .range("/many/")
        .limit(2)
        .reverse()
        .keys_only()
        .await
        .unwrap()
        .records;
    assert_eq!(
        last.iter().map(|record| &*record.key).collect::<Vec<_>>(),
        ["/many/6999", "/many/6998"]
    );
    let mut pages = store.range("/many/").limit(6_000).pages();
    let mut read_count = 0;
    while let Some(records) = pages.next().await.unwrap() {
        read_count += records.len();
    }
    assert_eq!((read_count, pages.revision()), (6_000, listing.revision));
    assert_eq!(store.delete_prefix("/many/").await.unwrap(), 7_000);
}

#[tokio::test]
async fn large_prefix_is_deleted_only_in_steps() {
    let cluster = Cluster::start_with(1, &["--delete-max-keys=100"]);
    let store = cluster.client();
    let fill_and_delete = async || {
        let puts = (0..101).map(|number| Step::put(&format!("/many/{number}"), ""));
        assert!(store.transact(&Transaction::default().then(puts)).await.unwrap().held);
        store.delete_prefix("/many/").await
    };
    // A new cluster serves requests before it has raised its feature level.
    let error = eventually(fill_and_delete, Result::is_err).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::TooManyOperations));
    assert!(error.message().contains("delete_prefix_in_steps"), "{error}");
    assert_eq!(store.count("/many/").await, Ok(101));
    assert_eq!(store.delete_prefix_in_steps("/many/").await, Ok(101));
    assert_eq!(store.delete_prefix_in_steps("/many/").await, Ok(0));
}

#[tokio::test]
async fn swap_and_transaction_write_only_if_conditions_hold() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    let SwapResult::Yes(first) = store.compare_and_swap("/k", Expected::Absent, "a").await.unwrap() else {
        panic!("the swap failed although the key was absent");
    };
    let SwapResult::No(Some(current)) = store.compare_and_swap("/k", Expected::Absent, "b").await.unwrap() else {
        panic!("the swap did not return the existing record");
    };
    assert_eq!(current.value, b"a");
    for expected in [Expected::Revision(first.revision), Expected::Value(b"b".to_vec())] {
        assert!(matches!(
            store.compare_and_swap("/k", expected, "b").await.unwrap(),
            SwapResult::Yes(_)
        ));
    }
    let lease = store.grant_lease(Duration::from_secs(60)).await.unwrap();
    let swap = |expected| store.compare_and_swap_with_lease("/k", expected, "b", lease);
    assert!(matches!(
        swap(Expected::Value(b"b".to_vec())).await,
        Ok(SwapResult::Yes(_))
    ));
    for expected in [Expected::Absent, Expected::Revision(first.revision)] {
        assert!(matches!(swap(expected).await, Ok(SwapResult::No(Some(record))) if record.lease == lease));
    }
    let transaction = Transaction::when([Condition::value("/k", "b"), Condition::empty("/none/")])
        .then([
            Step::delete("/k"),
            Step::allocate_ids("/ids", 5),
            Step::range("/", Some(1)),
        ])
        .otherwise([Step::get("/k")]);
    let outcome = store.transact(&transaction).await.unwrap();
    assert!(outcome.held);
    assert_eq!(outcome.outputs[..2], [Output::Removed(1), Output::Allocated(1)]);
    let second_outcome = store.transact(&transaction).await.unwrap();
    assert_eq!(
        (second_outcome.held, &*second_outcome.outputs),
        (false, &[Output::Read(None)][..])
    );
    assert_eq!(store.allocate_id("/ids").await.unwrap(), 6);
}

#[tokio::test]
async fn invalid_requests_fail_with_specific_reasons() {
    let cluster = Cluster::start(1);
    let store = cluster.client();
    assert_eq!(store.put("", "1").await.unwrap_err().reason(), Some(Reason::KeyEmpty));
    assert_eq!(
        store.put("/k", vec![0; 2 << 20]).await.unwrap_err().reason(),
        Some(Reason::RequestTooLarge)
    );
    assert_eq!(
        store.get("/k").at(1 << 40).await.unwrap_err().reason(),
        Some(Reason::FutureRevision)
    );
    assert_eq!(
        store.renew_lease(7).await.unwrap_err().reason(),
        Some(Reason::LeaseNotFound)
    );
    let lease_and_ttl = store.put("/k", "1").ttl(Duration::from_secs(1)).lease(7).await;
    assert_eq!(lease_and_ttl.unwrap_err().reason(), Some(Reason::InvalidArgument));
}

#[tokio::test]
async fn largest_value_and_revision_reach_reads_and_watches() {
    // The long series has the real sizes.
    let is_long_run = std::env::var("SEEDS").is_ok();
    let (max_bytes, step_count) = if is_long_run {
        (32 << 20, 10_000)
    } else {
        (3 << 20, 2_000)
    };
    let options = [
        format!("--max-request-bytes={max_bytes}"),
        format!("--max-txn-ops={step_count}"),
    ];
    let cluster = Cluster::start_with(1, &[&options[0], &options[1]]);
    let store = cluster.client();
    for (key_count, value_bytes) in [(1, max_bytes - 100), (step_count, max_bytes / step_count - 30)] {
        let prefix = format!("/{key_count:06}/");
        let mut changes = store.watch(&prefix).with_previous().await.unwrap();
        for round in 0..2 {
            let value = vec![round; value_bytes];
            let puts = (0..key_count).map(|number| Step::put(&format!("{prefix}{number}"), value.clone()));
            assert!(store.transact(&Transaction::when([]).then(puts)).await.unwrap().held);
            for _ in 0..key_count {
                let event = changes.next().await.unwrap().unwrap();
                assert!(event.record.value == value);
                assert_eq!(
                    event.previous.map(|record| record.value.len()),
                    (round > 0).then_some(value_bytes)
                );
            }
        }
        assert_eq!(store.range(&prefix).await.unwrap().records.len(), key_count);
    }
    let error = store.put("/k", vec![0; max_bytes]).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::RequestTooLarge));
}
