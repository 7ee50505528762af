//! A join can be retried, but not replayed after its Node or member is removed.

use super::*;

type Client = pb::cluster_client::ClusterClient<tonic::transport::Channel>;

async fn start_cluster() -> (RunningTestMaster, Client) {
    let master = start_first_master_with(|config| config.name = "node-1".into()).await;
    wait_for_registration(&master).await;
    let client = master.cluster_client().await;
    (master, client)
}

async fn wait_for_registration(master: &RunningTestMaster) {
    let started = async {
        while !crate::config::BootstrapFile::load(&master.config.data_dir).expect("readable").started {
            master.wait_for_leader().await;
        }
    };
    tokio::time::timeout(TIMEOUT, started).await.expect("the first member registers in time");
}

/// Returns a request to join as the node `name`, with a new token. The nonce depends only on the name.
async fn request(client: &mut Client, name: &str, nodes_max: u32) -> pb::JoinRequest {
    let options = pb::CreateTokenRequest { master: true, node: true, nodes_max, ..Default::default() };
    request_with(client, name, options).await
}

async fn request_with(client: &mut Client, name: &str, options: pb::CreateTokenRequest) -> pb::JoinRequest {
    let created = client.create_token(options).await.expect("a token").into_inner();
    let token = rpc::token::JoinToken::parse(&created.token).expect("valid");
    let (_, csr) = rpc::pki::signing_request().expect("a key");
    pb::JoinRequest {
        token_id: token.id.clone(),
        token_secret: token.secret.clone(),
        node: true,
        name: name.into(),
        nonce: name.into(),
        api_address: "127.0.0.1:1".into(),
        peer_address: "127.0.0.1:2".into(),
        node_csr_pem: csr.clone(),
        peer_csr_pem: csr.clone(),
        api_csr_pem: csr,
        wire_version: rpc::version::WIRE,
        wire_needs: rpc::version::OLDEST,
        ..Default::default()
    }
}

async fn send(client: &Client, request: &pb::JoinRequest) -> Result<(String, u64), tonic::Code> {
    let response = client.clone().join(request.clone()).await.map_err(|status| status.code())?.into_inner();
    Ok((response.node_uid, response.member_id))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_first_joiner_can_propose_an_address_for_the_master() {
    let (one, mut client) = start_cluster().await;
    let join = request(&mut client, "first", 0).await;
    let probe = pb::JoinRequest {
        master_outer_address: "203.0.113.1".into(),
        api_address: String::new(),
        peer_address: String::new(),
        ..join.clone()
    };
    let response = client.check_peer_port(probe.clone()).await.expect("accepted").into_inner();
    assert_eq!(response.observed_address, "127.0.0.1");
    assert_eq!(*one.config.proposed_address.borrow(), Some([203, 0, 113, 1].into()));

    send(&client, &join).await.expect("joined");
    assert_eq!(client.check_peer_port(probe).await.expect_err("rejected").code(), tonic::Code::FailedPrecondition);
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_labelled_with_its_token_unless_it_joins_as_a_master() {
    let (one, mut client) = start_cluster().await;
    let mut api = one.api().await;
    for (name, master, node_name) in [("worker", false, ""), ("master", true, ""), ("later", false, "later")] {
        let options = pb::CreateTokenRequest { master, node: true, node_name: node_name.into(), ..Default::default() };
        let join = pb::JoinRequest { master, ..request_with(&mut client, name, options).await };
        send(&client, &join).await.expect("joined");

        let (status, node) = api.send(http::Method::GET, &format!("/api/v1/nodes/{name}"), Default::default()).await;
        let label = node["metadata"]["labels"][control::node::JOIN_TOKEN_LABEL].as_str();
        let expected = if name == "worker" { Some(join.token_id.as_str()) } else { None };
        assert_eq!((status, label), (StatusCode::OK, expected), "{name}");
    }

    for (name, expected) in [("node-1", Some("")), ("master", Some("")), ("worker", None), ("later", None)] {
        let (_, node) = api.send(http::Method::GET, &format!("/api/v1/nodes/{name}"), Default::default()).await;
        assert_eq!(node["metadata"]["labels"][control::node::CONTROL_PLANE_LABEL].as_str(), expected, "{name}");
    }
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_machine_returns_only_with_a_new_token_and_a_new_identity() {
    let (one, mut client) = start_cluster().await;
    for (name, nodes_max, master) in [("limited", 1, false), ("unlimited", 0, false), ("master", 0, true)] {
        let with_role = |request| pb::JoinRequest { master, node: !master, ..request };
        let first = with_role(request(&mut client, name, nodes_max).await);
        let second = with_role(request(&mut client, name, nodes_max).await);
        let (identity, concurrent) = tokio::join!(send(&client, &first), send(&client, &first));
        assert_eq!(concurrent, identity, "{name}");
        assert_eq!(send(&client, &second).await, identity, "{name}: a retry with another token");

        let identity = identity.expect(name);
        client.leave(pb::LeaveRequest { member_id: identity.1, node: name.into() }).await.expect("removed");
        for replay in [&first, &second] {
            assert_eq!(send(&client, replay).await, Err(tonic::Code::PermissionDenied), "{name}");
        }

        let later = with_role(request(&mut client, name, nodes_max).await);
        assert_ne!(send(&client, &later).await.expect(name), identity);
        assert_eq!(
            send(&client, &first).await,
            Err(tonic::Code::PermissionDenied),
            "{name}: not the successor's retry"
        );

        client.revoke_token(pb::RevokeTokenRequest { id: later.token_id.clone() }).await.expect("revoked");
        assert_eq!(send(&client, &later).await, Err(tonic::Code::PermissionDenied), "{name}");
    }
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_admits_exactly_its_limit_despite_failed_and_concurrent_joins() {
    let (one, mut client) = start_cluster().await;
    let valid = request(&mut client, "failed", 2).await;
    let invalid = pb::JoinRequest { master: true, peer_csr_pem: String::new(), ..valid.clone() };
    assert_eq!(send(&client, &invalid).await, Err(tonic::Code::InvalidArgument));

    let requests = ["a", "b", "c", "d"].map(|name| pb::JoinRequest { name: name.into(), ..valid.clone() });
    let join_all = || futures::future::join_all(requests.iter().map(|request| send(&client, request)));
    let results = join_all().await;
    assert_eq!(results.iter().flatten().count(), 2, "{results:?}");
    assert_eq!(join_all().await, results, "a retry does not count");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_of_an_unsupported_build_is_not_registered() {
    let (one, mut client) = start_cluster().await;
    let valid = request(&mut client, "current", 1).await;
    let older = pb::JoinRequest { name: "older".into(), wire_version: 0, wire_needs: 0, ..valid.clone() };
    assert_eq!(send(&client, &older).await, Err(tonic::Code::FailedPrecondition));
    send(&client, &valid).await.expect("the token is unused");
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_adds_no_more_masters_than_its_limit() {
    let (one, mut client) = start_cluster().await;
    let options =
        pb::CreateTokenRequest { master: true, node: true, masters_max: 2, nodes_max: 5, ..Default::default() };
    let valid = request_with(&mut client, "", options).await;
    for (name, master, expected) in [
        ("a", true, Ok(())),
        ("b", true, Ok(())),
        ("c", true, Err(tonic::Code::PermissionDenied)),
        ("b", true, Ok(())),
        ("d", false, Ok(())),
    ] {
        let join = pb::JoinRequest { master, name: name.into(), nonce: name.into(), ..valid.clone() };
        assert_eq!(send(&client, &join).await.map(drop), expected, "{name}");
    }

    let listed = client.list_tokens(pb::ListTokensRequest {}).await.expect("a list").into_inner().tokens;
    assert_eq!((listed[0].masters_left, listed[0].nodes_left), (Some(0), Some(2)));
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_used_up_token_still_fills_the_place_of_a_former_master() {
    for epoch in [1, 2] {
        let one = start_first_master_with(|config| {
            config.name = "node-1".into();
            config.epoch = epoch;
            // The master issues another, for this epoch.
            std::fs::remove_file(config.data_dir.join("pki/peer.pem")).expect("removed");
        })
        .await;
        wait_for_registration(&one).await;
        let mut client = one.cluster_client().await;
        let options = pb::CreateTokenRequest { master: true, masters_max: 1, ..Default::default() };
        let valid = pb::JoinRequest { master: true, node: false, ..request_with(&mut client, "", options).await };
        let first = pb::JoinRequest { member_name: "a".into(), nonce: "first".into(), ..valid.clone() };
        let (_, member_id) = send(&client, &first).await.expect("joined");
        client.leave(pb::LeaveRequest { member_id, node: String::new() }).await.expect("removed");

        let removed_id = member_id.to_string();
        for (case, name, replaces, known_epoch, is_admitted) in [
            ("a new master", "b", "", 0, false),
            ("a removed master", "a", "a", 0, true),
            ("a place that is taken again", "c", removed_id.as_str(), 0, false),
            ("a master that a snapshot does not know", "d", "", epoch, epoch > 1),
        ] {
            let join = pb::JoinRequest {
                member_name: name.into(),
                nonce: name.into(),
                replaces: replaces.into(),
                epoch: known_epoch,
                ..valid.clone()
            };
            let expected = if is_admitted { Ok(()) } else { Err(tonic::Code::PermissionDenied) };
            assert_eq!(send(&client, &join).await.map(drop), expected, "{case} in epoch {epoch}");
        }
        one.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_gets_a_masters_name_only_with_a_token_for_that_name() {
    let (one, mut client) = start_cluster().await;
    let first = request(&mut client, "first", 0).await;
    send(&client, &pb::JoinRequest { master: true, node: false, member_name: "m".into(), ..first })
        .await
        .expect("a master");

    let stranger = request(&mut client, "m", 0).await;
    assert_eq!(send(&client, &stranger).await, Err(tonic::Code::AlreadyExists));
    let options = pb::CreateTokenRequest { node: true, node_name: "m".into(), ..Default::default() };
    let own = request_with(&mut client, "m", options).await;
    send(&client, &own).await.expect("the master's node");
    one.stop().await;
}
