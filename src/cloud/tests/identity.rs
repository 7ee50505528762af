//! Instance identity of each provider, against the metadata servers and signing keys of `tests/clouds/server`.

use std::sync::Arc;

use control::cloud_resources::model::{CloudInstancePool, CloudMachineSpec, DesiredCloudResource};
use serde_json::json;

use super::Fixture;
use crate::attestation::{InstanceAttestationScheme, VerifiedCloudInstance, VerifyIdentityError};
use crate::identity::{self, challenge};

/// A cluster with a master and two nodes.
struct TestCluster {
    rig: Fixture,
    identity: Arc<dyn InstanceAttestationScheme>,
    nodes: Vec<String>,
    challenge: String,
}

impl TestCluster {
    async fn new(rig: Fixture) -> Self {
        let machine = CloudMachineSpec { instance_identity: true, ..rig.provision(0).await.0 };
        let pool = CloudInstancePool { machine: machine.clone(), size: 2, ..CloudInstancePool::default() };
        rig.provider.ensure("test-pool", &DesiredCloudResource::Pool(pool)).await.unwrap();
        let nodes = rig.provider.instances(&[]).await.unwrap().into_iter().map(|one| one.name).collect();
        rig.provider.ensure("test-master", &DesiredCloudResource::Machine(machine)).await.unwrap();
        let identity = identity::scheme_for_provider(&rig.settings).unwrap();
        Self { rig, identity, nodes, challenge: challenge("pin", "nonce") }
    }

    /// `flaw` names what the fake provider gets wrong in the proof.
    async fn prove(&self, machine: &str, flaw: &str) -> String {
        self.identity.prove(&self.rig.metadata(machine, flaw), &self.challenge).await.unwrap()
    }

    async fn verify(&self, proof: &str) -> Result<VerifiedCloudInstance, &'static str> {
        self.identity.verify(proof, &self.challenge).await.map_err(|error| match error {
            VerifyIdentityError::Rejected(why) => why,
            VerifyIdentityError::Provider(error) => panic!("{error}"),
        })
    }
}

pub async fn only_a_live_instance_of_the_cluster_proves_its_identity(rig: Fixture) {
    let cluster = TestCluster::new(rig).await;
    let TestCluster { rig, nodes, .. } = &cluster;
    let first = cluster.prove(&nodes[0], "none").await;
    let second = cluster.prove(&nodes[1], "none").await;
    let one = cluster.verify(&first).await.unwrap();
    let other = cluster.verify(&second).await.unwrap();
    assert_eq!((one.name.as_str(), one.pool.as_str()), (nodes[0].as_str(), "test-pool"));
    assert_ne!(one.unique_id, other.unique_id);
    let master = cluster.verify(&cluster.prove("test-master", "none").await).await.unwrap();
    assert_eq!((master.name.as_str(), master.pool.as_str()), ("test-master", ""));

    for other_join in [challenge("another cluster", "nonce"), challenge("pin", "another nonce")] {
        assert!(matches!(cluster.identity.verify(&first, &other_join).await, Err(VerifyIdentityError::Rejected(_))));
    }
    let mut flaws = vec![("forged", "not signed"), ("other-account", "not a running"), ("other-id", "not a running")];
    match rig.settings.provider.as_str() {
        "aws" => flaws.push(("ordinary-role", "not a running")),
        "azure" => flaws.extend([("expired", "expired"), ("other-domain", "not signed")]),
        _ => flaws.extend([("expired", "expired"), ("unknown-key", "not signed"), ("no-instance", "not a running")]),
    }
    for (flaw, words) in flaws {
        let why = cluster.verify(&cluster.prove(&nodes[0], flaw).await).await.unwrap_err();
        assert!(why.contains(words), "{flaw}: {why}");
    }
    for garbage in ["", "{}", "..", &first[..first.len() / 2], &"[".repeat(identity::MAX_PROOF_BYTES)] {
        cluster.verify(garbage).await.unwrap_err();
    }
    if rig.settings.provider == "azure" {
        let mut unchained: serde_json::Value = serde_json::from_str(&first).unwrap();
        unchained["intermediates"] = json!([]);
        assert!(cluster.verify(&unchained.to_string()).await.unwrap_err().contains("not signed"));
    }
    assert!(rig.server_state().await["key_fetches"].as_u64().unwrap() <= 2, "the keys are cached");

    rig.control_server(&format!("kill?name={}", nodes[0])).await;
    assert!(cluster.verify(&first).await.unwrap_err().contains("not a running"));
    cluster.verify(&second).await.unwrap();
    rig.control_server("disown").await;
    assert!(cluster.verify(&second).await.unwrap_err().contains("not a running"));
}

#[tokio::test]
async fn google_machines_get_the_accounts_of_the_cluster_and_other_bindings_are_kept() {
    let rig = Fixture::new("gcp", "europe-west1", "e2-standard-2").await;
    let before = rig.server_state().await["bindings"].take();
    let TestCluster { rig, nodes, .. } = TestCluster::new(rig).await;
    let shown = rig.server_state().await;
    let masters = "test-masters@p.iam.gserviceaccount.com";
    assert_eq!(shown["machines"]["test-master"]["account"], masters);
    assert_eq!(shown["machines"][&nodes[0]]["account"], "test-nodes@p.iam.gserviceaccount.com");
    let added = &shown["bindings"].as_array().unwrap()[1..];
    assert_eq!((added.len(), &added[0]["members"]), (1, &json!([format!("serviceAccount:{masters}")])));
    let network = DesiredCloudResource::Network(Default::default());
    rig.provider.remove("test", &network).await.unwrap();
    assert_eq!(rig.server_state().await["bindings"], before);
    // The id of the deleted role is still taken.
    rig.provision(0).await;
    assert_eq!(rig.server_state().await["bindings"], shown["bindings"]);
}
