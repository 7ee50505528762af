//! A test controller built on the kube crate. It creates an owned Secret for each labelled ConfigMap, uses a finalizer
//! to observe deletion, and elects a leader with a Lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Client, Resource, ResourceExt};
use kube_runtime::controller::{Action, Controller};
use kube_runtime::finalizer::{Event, finalizer};
use kube_runtime::watcher;
use serde_json::json;

use crate::support::{LocalTestCluster, eventually_async};

const FINALIZER: &str = "hactl.test/seen";
const LABEL: &str = "kept=secret";
const LEASE_SECONDS: i32 = 2;
const NAMESPACE: &str = "controller";

struct TestController {
    name: String,
    client: Client,
}

impl TestController {
    fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    /// Runs the controller whenever this instance holds the Lease, which it can lose on a loaded machine.
    async fn run(self) {
        let instance = Arc::new(self);
        loop {
            Self::lead(instance.clone()).await;
        }
    }

    /// Waits for the Lease, then runs the controller for as long as the Lease can be renewed.
    async fn lead(instance: Arc<Self>) {
        while !instance.try_acquire_lease().await {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let work = Controller::new(instance.api::<ConfigMap>(), watcher::Config::default().labels(LABEL))
            .owns(instance.api::<Secret>(), watcher::Config::default())
            .run(reconcile, |_, _, _| Action::requeue(Duration::from_millis(200)), instance.clone())
            .for_each(|_| std::future::ready(()));
        let renewing = async {
            let mut renewed = Timestamp::now();
            while renewed.duration_until(Timestamp::now()).as_secs() < i64::from(LEASE_SECONDS) {
                if instance.try_acquire_lease().await {
                    renewed = Timestamp::now();
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        };
        tokio::select! { () = work => (), () = renewing => () }
    }

    /// Acquires or renews the Lease unless another instance holds it. Optimistic concurrency lets only one of two
    /// competing writes succeed.
    async fn try_acquire_lease(&self) -> bool {
        let leases = self.api::<Lease>();
        let Ok(found) = leases.get_opt("controller").await else { return false };
        let now = Timestamp::now();
        let mut lease = found.unwrap_or_default();
        let spec = lease.spec.take().unwrap_or_default();
        let age = spec.renew_time.map_or(i64::MAX, |MicroTime(time)| time.duration_until(now).as_secs());
        if spec.holder_identity.as_ref() != Some(&self.name) && age < i64::from(LEASE_SECONDS) {
            return false;
        }
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.name.clone()),
            lease_duration_seconds: Some(LEASE_SECONDS),
            renew_time: Some(MicroTime(now)),
            ..LeaseSpec::default()
        });
        if lease.metadata.resource_version.is_some() {
            return leases.replace("controller", &PostParams::default(), &lease).await.is_ok();
        }
        lease.metadata.name = Some("controller".into());
        leases.create(&PostParams::default(), &lease).await.is_ok()
    }
}

async fn reconcile(
    map: Arc<ConfigMap>,
    instance: Arc<TestController>,
) -> Result<Action, kube_runtime::finalizer::Error<kube::Error>> {
    let maps = &instance.api::<ConfigMap>();
    let instance = &instance;
    finalizer(maps, FINALIZER, map, |event| async move {
        match event {
            Event::Apply(map) => apply_secret(instance, &map).await,
            Event::Cleanup(map) => {
                let name = Some(format!("{}-gone", map.name_any()));
                let seen = ConfigMap { metadata: ObjectMeta { name, ..ObjectMeta::default() }, ..ConfigMap::default() };
                match maps.create(&PostParams::default(), &seen).await {
                    // An earlier cleanup was interrupted before it removed the finalizer.
                    Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(Action::await_change()),
                    created => created.map(|_| Action::await_change()),
                }
            }
        }
    })
    .await
}

async fn apply_secret(instance: &TestController, map: &ConfigMap) -> kube::Result<Action> {
    let name = map.name_any();
    let data = map.data.clone().unwrap_or_default();
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": name, "ownerReferences": [map.controller_owner_ref(&())]},
        "stringData": data.into_iter().chain([("by".to_owned(), instance.name.clone())]).collect::<BTreeMap<_, _>>(),
    });
    let parameters = PatchParams::apply("controller").force();
    instance.api::<Secret>().patch(&name, &parameters, &Patch::Apply(secret)).await?;
    Ok(Action::await_change())
}

/// Checks that a second controller instance takes over when the first dies together with the leading master.
pub async fn survives_failover(local: &LocalTestCluster) {
    let client = local.client("local").await;
    let namespaces: Api<k8s_openapi::api::core::v1::Namespace> = Api::all(client.clone());
    let namespace = serde_json::from_value(json!({"metadata": {"name": NAMESPACE}})).expect("a namespace");
    namespaces.create(&PostParams::default(), &namespace).await.expect("made");
    let start = |name: &str| tokio::spawn(TestController { name: name.into(), client: client.clone() }.run());
    let here = TestController { name: String::new(), client: client.clone() };
    let maps = here.api::<ConfigMap>();
    let secrets = here.api::<Secret>();
    let first = start("first");
    let map = json!({"metadata": {"name": "a", "labels": {"kept": "secret"}}, "data": {"k": "1"}});
    maps.create(&PostParams::default(), &serde_json::from_value(map).expect("a map")).await.expect("made");
    wait_for_secret(&secrets, "1", "first").await;
    let second = start("second");

    let leader = local.leader();
    local.ok(&["local", "kill", &leader]);
    first.abort();
    let change = Patch::Merge(json!({"data": {"k": "2"}}));
    eventually_async("the patch is accepted", async || maps.patch("a", &PatchParams::default(), &change).await).await;
    wait_for_secret(&secrets, "2", "second").await;
    local.ok(&["local", "start", &leader]);

    maps.delete("a", &DeleteParams::default()).await.expect("deleted");
    eventually_async("the finalizer runs", async || maps.get("a-gone").await).await;
    eventually_async("the owned Secret is garbage collected", async || match secrets.get_opt("a").await {
        Ok(None) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(maps.get_opt("a").await.expect("an answer").is_none());
    second.abort();
    namespaces.delete(NAMESPACE, &DeleteParams::default()).await.expect("deleted");
}

async fn wait_for_secret(secrets: &Api<Secret>, value: &str, by: &str) {
    eventually_async(&format!("{by} has written {value}"), async || {
        let data = secrets.get("a").await.map_err(|error| error.to_string())?.data.unwrap_or_default();
        let is = |key: &str, value: &str| data.get(key).is_some_and(|found| found.0 == value.as_bytes());
        if is("k", value) && is("by", by) { Ok(()) } else { Err(format!("{data:?}")) }
    })
    .await;
}
