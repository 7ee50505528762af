//! Tests what a master reports when two machines claim one Node.

use problem::{Code, Subject};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_second_machine_that_claims_a_node_is_a_problem() {
    let replica = replica::memory::start_with(cluster());
    let (sessions, _senders) = sessions_on(replica.clone(), control::Services::default());
    let claim = async |id: &str, address: &str, duplicate: bool| {
        let machine = pb::Machine { id: id.into(), address: address.into(), duplicate, ..Default::default() };
        sessions.admit(&replica.local_state(), "n1", &machine, &pb::Hello::default()).await.expect("a decision");
        sessions.duplicate_problems()
    };
    assert_eq!(claim("original", "192.0.2.1", false).await, []);

    for (is_known_copy, remedy) in [
        (false, "If it is a clone, run `hactl cluster leave` on 192.0.2.9"),
        (true, "On 192.0.2.9, run `hactl cluster leave`"),
    ] {
        let problem = claim("clone", "192.0.2.9", is_known_copy).await.remove(0);
        assert_eq!((problem.code, &problem.subject), (Code::DuplicateNode, &Subject::node("n1")));
        assert!(problem.remedy.starts_with(remedy), "{problem:?}");
    }
}
