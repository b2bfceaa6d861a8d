//! Membership changes and leadership transfer.

use std::time::Duration;

use danube_raft_client::{Member, Reason};

use crate::support::{eventually, Cluster};

const WAIT_LIMIT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn member_can_be_added_promoted_made_leader_and_removed() {
    let mut cluster = Cluster::start(3);
    let store = cluster.client();
    // A write waits for a leader.
    store.put("/a", "").await.unwrap();
    let members = store.members().await.unwrap();
    assert!(members.len() == 3 && members.iter().all(|member| member.is_voter));
    assert_eq!(members.iter().filter(|member| member.is_leader).count(), 1);
    let status = eventually(async || store.status().await.unwrap(), |status| status.leader_id != 0).await;
    assert!(members
        .iter()
        .any(|member| member.is_leader && member.node_id == status.leader_id));

    let address = cluster.add();
    let node_id = store.add_learner(&address, WAIT_LIMIT).await.unwrap();
    let find = async || -> Option<Member> {
        let members = store.members().await.unwrap();
        members.into_iter().find(|member| member.raft_address == address)
    };
    let learner = find().await.unwrap();
    assert_eq!((learner.node_id, learner.is_voter), (node_id, false));
    assert_eq!(learner.client_address, cluster.nodes[3].endpoint);
    assert_eq!(store.promote_member(&address, WAIT_LIMIT).await, Ok(node_id));
    assert_eq!(
        store.transfer_leadership(&node_id.to_string(), WAIT_LIMIT).await,
        Ok(node_id)
    );
    // While leadership changes, a node without a leader responds with its own view.
    let is_leading_voter = |member: &Member| member.is_voter && member.is_leader;
    eventually(&find, |found| found.as_ref().is_some_and(is_leading_voter)).await;
    assert_eq!(store.remove_member(&address, WAIT_LIMIT).await, Ok(node_id));
    eventually(&find, Option::is_none).await;
    let error = store.promote_member(&address, WAIT_LIMIT).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::MemberNotFound));
}
