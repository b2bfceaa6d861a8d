//! At most one broker leads, and the membership commands concern only brokers.

use std::collections::BTreeSet;
use std::sync::mpsc;

use danube_raft_client::Reason;

use super::support::{start_node, Broker, Link, WAIT_LIMIT};
use crate::support::{seeds, wait_until};

/// Returns the broker that leads. A broker counts only if it still leads after the others were asked.
fn find_leader(brokers: &[Broker]) -> Option<usize> {
    let leaders: Vec<usize> = (0..brokers.len()).filter(|index| brokers[*index].is_leader()).collect();
    assert!(leaders.len() < 2 || !brokers[leaders[0]].is_leader(), "{leaders:?}");
    leaders.last().copied()
}

#[tokio::test]
async fn one_broker_leads_through_partitions() {
    let cluster = start_node().await;
    let mut brokers = Vec::new();
    for name in ["a", "b", "c"] {
        brokers.push(Broker::start_voter(&cluster, name).await);
    }

    for seed in seeds(2, 20) {
        let old_leader = loop {
            wait_until(WAIT_LIMIT, || find_leader(&brokers).is_some()).await;
            if let Some(index) = find_leader(&brokers) {
                break &brokers[index];
            }
        };
        let old_term = old_leader.inner.leadership.term();
        old_leader.set_link(if seed % 2 == 0 {
            Link::Partitioned
        } else {
            Link::LosingResponses
        });
        assert!(!old_leader.inner.leadership.confirm().await);
        wait_until(WAIT_LIMIT, || {
            !old_leader.is_leader() || find_leader(&brokers).is_none()
        })
        .await;
        assert_ne!(old_leader.inner.leadership.leader_id(), Some(old_leader.id));

        wait_until(WAIT_LIMIT, || find_leader(&brokers).is_some()).await;
        old_leader.set_link(Link::Connected);
        wait_until(WAIT_LIMIT, || {
            let leader_id = find_leader(&brokers).map(|index| brokers[index].id);
            leader_id.is_some()
                && brokers
                    .iter()
                    .all(|broker| broker.inner.leadership.leader_id() == leader_id)
        })
        .await;
        assert!(old_leader.inner.leadership.term() > old_term);
    }
}

#[tokio::test]
async fn blocked_broker_has_lost_the_lead_before_its_runtime_resumes() {
    let cluster = start_node().await;
    let (leadership_sender, leadership) = tokio::sync::oneshot::channel();
    let (resume_sender, resume) = mpsc::channel::<()>();
    let endpoint = cluster.endpoints();
    let directory = cluster.directory.path().join("a");
    let thread = std::thread::spawn(move || {
        // There is no proxy, so the client's I/O thread stays connected.
        let client = danube_raft_client::Client::builder(&endpoint)
            .key_file("")
            .build()
            .unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let broker = danube_raft_client::danube::Broker::start(&client, &directory, |_| {})
                .await
                .unwrap();
            broker.bootstrap().await.unwrap();
            leadership_sender.send(broker.leadership.clone()).unwrap();
            let _ = resume.recv();
        });
    });

    let blocked = leadership.await.unwrap();
    let successor = Broker::start_voter(&cluster, "b").await;
    wait_until(WAIT_LIMIT, || successor.is_leader()).await;
    assert!(!blocked.is_leader());
    drop(resume_sender);
    thread.join().unwrap();
}

#[tokio::test]
async fn joining_broker_becomes_a_learner_then_a_voter_and_then_leads() {
    let cluster = start_node().await;
    let first = Broker::start(&cluster, "a").await;
    assert_eq!(first.inner.bootstrap().await, Ok(true));
    let joining = Broker::start(&cluster, "b").await;
    assert_eq!(joining.inner.leader_id_if_member(), None);
    let members = &first.inner.members;
    let both = BTreeSet::from([first.id, joining.id]);
    let error = members.change_voters(&both).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::MemberNotFound));

    members.add_learner(joining.id).await.unwrap();
    members.add_learner(first.id).await.unwrap();
    assert_eq!(members.membership().learners, [joining.id].into());
    wait_until(WAIT_LIMIT, || joining.inner.leader_id_if_member() == Some(first.id)).await;

    // This promotion was derived from a membership without the first broker.
    members.change_voters(&[joining.id].into()).await.unwrap();
    assert_eq!(members.membership().voters, both);
    joining.inner.members.add_learner(first.id).await.unwrap();
    joining.inner.members.change_voters(&[joining.id].into()).await.unwrap();
    wait_until(WAIT_LIMIT, || joining.is_leader()).await;
    assert!(!first.is_leader());
    assert_eq!(members.membership().voters, [joining.id].into());
    assert_eq!(cluster.client().members().await.unwrap().len(), 1);
}
