//! Tests of nodes that are ahead of a rolled-back store, or behind an intact one.

use super::*;
use crate::pki::keyring::EncryptionKeyring;
use crate::storage::records::{self, RaftMemberRecord};

fn cluster_with_masters(names: &[&str]) -> State {
    let mut state = cluster();
    for name in names {
        let member = RaftMemberRecord {
            name: (*name).to_owned(),
            peer_address: String::new(),
            api_address: String::new(),
            removed: false,
            joiner: String::new(),
            memory_bytes: 0,
            former: None,
        };
        let (_, command) = records::registration(&state, &member, jiff::Timestamp::UNIX_EPOCH);
        state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &command);
    }
    state
}

/// Opens a session for a node that has followed `revision` of `epoch`, and returns whether an assignment arrives.
async fn gets_assignment(sessions: &SessionManager, node: &str, epoch: u64, revision: Revision) -> bool {
    first_assignment(sessions, node, pb::Hello { epoch, revision, ..Default::default() }).await.is_some()
}

async fn first_assignment(sessions: &SessionManager, node: &str, hello: pb::Hello) -> Option<pb::Assignment> {
    let hello = pb::Hello { node: node.into(), uid: node.into(), wire_version: rpc::version::WIRE, ..hello };
    let (up, messages) = mpsc::channel(1);
    up.send(Ok(pb::NodeMessage { message: Some(Up::Hello(hello)) })).await.expect("room");

    let mut down = sessions.open(node.into(), node.into(), ReceiverStream::new(messages)).await.expect("a session");
    while let Ok(Some(received)) = tokio::time::timeout(Duration::from_secs(5), down.next()).await {
        if let Some(Down::Assignment(assignment)) = received.expect("no error").message {
            return Some(assignment);
        }
    }
    None
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_ahead_gets_no_assignment_until_a_new_epoch() {
    let (first, _senders) = sessions(cluster_with_masters(&["m1"]));
    let ahead = first.state().revision() + 1;
    assert!(!gets_assignment(&first, "n1", 1, ahead).await);

    let (restarted, _other_senders) = sessions(State::clone(&first.state()));
    assert!(restarted.state().revision() >= ahead);
    assert!(!gets_assignment(&restarted, "n1", 1, ahead).await);

    assert!(rollback::problem(&restarted.state(), 1).is_some());
    assert_eq!(rollback::problem(&restarted.state(), 2), None);
}

#[tokio::test(start_paused = true)]
async fn only_a_proven_revision_makes_the_status_advise_a_recovery() {
    let dir = tempfile::tempdir().expect("a directory");
    let pki = rpc::pki::PkiDir::new(dir.path());
    let keys = rpc::pki::DataEncryptionKeys::generate().expect("a key");
    pki.write_data_keys(&keys).expect("written");
    let keyring = EncryptionKeyring::load(pki).expect("readable");
    let image = cluster_with_masters(&["m1"]);
    let start = || {
        let replica = replica::memory::start_with(image.clone());
        sessions_with_encryptor(replica, control::Services::default(), keyring.clone())
    };

    let (newer, _senders) = start();
    let namespace = put("namespaces", &json!({"metadata": {"name": "new", "uid": "new"}}));
    newer.replica().propose(namespace).await.expect("written");
    let sent = first_assignment(&newer, "n2", pb::Hello::default()).await.expect("an assignment");
    let proof = sent.revision_proof.as_str();
    let honest = ("n2", sent.revision, proof);

    for (claims, code) in [
        (vec![("n2", sent.revision, "")], problem::Code::NodeAhead),
        (vec![("n2", sent.revision + 1, proof)], problem::Code::NodeAhead),
        (vec![("n1", sent.revision, proof)], problem::Code::NodeAhead),
        (vec![honest], problem::Code::DatabaseRolledBack),
        (vec![("n1", Revision::MAX, ""), honest], problem::Code::DatabaseRolledBack),
    ] {
        let (rolled_back, _senders) = start();
        for &(node, revision, proof) in &claims {
            let hello = pb::Hello { epoch: 1, revision, revision_proof: proof.into(), ..Default::default() };
            assert_eq!(first_assignment(&rolled_back, node, hello).await, None, "{claims:?}");
        }

        let problem = rollback::problem(&rolled_back.state(), 1).expect("a problem");
        assert_eq!(problem.code, code, "{claims:?}");
        assert_eq!(problem.remedy.contains("recover"), code == problem::Code::DatabaseRolledBack, "{problem}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_only_master_notices_a_node_that_it_has_overtaken() {
    for masters in [&["m1"][..], &["m1", "m2"][..]] {
        let (sessions, _senders) = sessions(cluster_with_masters(masters));
        sessions.clone().record_baseline().await;
        assert!(gets_assignment(&sessions, "n2", 1, sessions.state().revision()).await);

        let namespace = put("namespaces", &json!({"metadata": {"name": "new", "uid": "new"}}));
        sessions.replica().propose(namespace).await.expect("written");
        let revision = sessions.state().revision();

        assert!(gets_assignment(&sessions, "n2", 1, revision).await, "this master has served it");
        assert_eq!(gets_assignment(&sessions, "n1", 1, revision).await, masters.len() > 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_an_old_data_dir_or_epoch_rejoins() {
    let (sessions, _senders) = sessions(cluster_with_masters(&["m1"]));
    assert!(gets_assignment(&sessions, "n1", 1, 1).await);
    assert!(gets_assignment(&sessions, "n2", 0, Revision::MAX).await);
    assert_eq!(rollback::problem(&sessions.state(), 1), None);
}
