//! Tests of issuers with an in-memory replica and a fake authority. Every step is taken by a new leader, so each test
//! also covers a failover between any two steps.

mod authority;
mod moves;
mod orders;
mod sources;

use std::collections::BTreeSet;
use std::sync::Arc;

use control::context::{EncryptionError, SecretEncryptor};
use control::object::json::text;
use control::object::record;
use jiff::Timestamp;
use objects::Kind;
use objects::kinds::builtin::{INGRESS, NAMESPACE};
use parking_lot::Mutex;
use replica::Replica;
use rpc::http_proxy::HttpProxyRules;
use serde_json::{Value, json};
use state::resource::{EVENTS, SECRETS};
use state::{Command, Key, StoreTransactionOp};
use tokio::sync::watch;

use super::client::Client;
use super::issuer::{Issuer, Shared};
use super::probe::Prober;
use super::requests::Request;
use super::secret;
use super::store::{Observed, Store};
use crate::config::AcmeConfig;
use authority::Authority;

const START: i64 = 1_800_000_000;
/// More steps than two orders need.
const MAX_STEPS: usize = 20;

#[derive(Debug)]
struct Reverser;

impl SecretEncryptor for Reverser {
    fn encrypt(&self, _: &str, plain: &[u8]) -> Result<Option<(String, Vec<u8>)>, EncryptionError> {
        Ok(Some(("key".into(), plain.iter().rev().copied().collect())))
    }

    fn decrypt(&self, _: &str, _: &str, blob: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        Ok(blob.iter().rev().copied().collect())
    }
}

fn hosts(words: &str) -> BTreeSet<String> {
    words.split_whitespace().map(str::to_owned).collect()
}

struct Cluster {
    replica: Replica,
    authority: Arc<Mutex<Authority>>,
    config: AcmeConfig,
    /// The Secret that the methods are about.
    secret: Key,
    clock_error_s: i64,
    nodes_are_current: bool,
}

impl Cluster {
    async fn start() -> Self {
        let authority = Authority::start(START).await;
        let config = AcmeConfig { directory: authority.lock().url("directory/staging"), email: None };
        let secret = SECRETS.key("shop", "site");
        let replica = replica::memory::start();
        let cluster = Self { replica, authority, config, secret, clock_error_s: 0, nodes_are_current: true };
        for name in ["kube-system", "shop", "other"] {
            cluster.put(&NAMESPACE, json!({"metadata": {"name": name, "uid": name}})).await;
        }
        let metadata = json!({"namespace": "shop", "name": "web", "uid": "web"});
        cluster
            .put(&INGRESS, json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": metadata}))
            .await;
        cluster
    }

    async fn write(&self, op: StoreTransactionOp) {
        let outcome = self.replica.propose(Command { ops: vec![op], ..Command::default() }).await.unwrap();
        assert_eq!(outcome.rejection, None);
    }

    async fn put(&self, kind: &Kind, object: Value) {
        self.write(StoreTransactionOp::put(record::put(kind, &object).unwrap())).await;
    }

    async fn delete(&self, key: &Key) {
        self.write(StoreTransactionOp::delete(key.clone())).await;
    }

    fn store(&self) -> Store {
        let replica = self.replica.clone();
        let now = Timestamp::from_second(self.authority.lock().now + self.clock_error_s).unwrap();
        let services = Arc::new(control::Services { encryptor: Some(Arc::new(Reverser)), ..Default::default() });
        let source = services.clone();
        let context = Arc::new(move || source.context(&replica.local_state(), now, rand::random(), Arc::default()));
        let directory = self.config.directory_id();
        Store { replica: self.replica.clone(), term: 1, directory, context, services, writing: Arc::default() }
    }

    async fn observe(&self) -> Observed {
        self.store().observe(&self.secret).await.unwrap()
    }

    /// Takes one step for the hosts in `names`, and returns the seconds until the next.
    async fn step(&self, names: &str) -> i64 {
        let mut ledger = self.observe().await.ledger;
        if !self.nodes_are_current {
            ledger.orders.clear();
        }
        self.authority.lock().served = ledger.into_challenges().map(|(_, response)| response).collect();

        let addresses = [self.authority.lock().address.clone()].into();
        let subjects = vec![record::key(&INGRESS, "shop", "web")];
        let (_sender, requests) =
            watch::channel(Request { hosts: hosts(names), reachable: hosts(names), addresses, subjects });
        let client = Client::new(self.config.clone(), self.store());
        let proxy = self.authority.lock().url("");
        let prober = Prober::new(HttpProxyRules::from_variables(|name| (name == "HTTP_PROXY").then(|| proxy.clone())));
        let shared = Arc::new(Shared { store: self.store(), client, prober });
        Issuer::new(shared, self.secret.clone(), requests).step().await.unwrap()
    }

    /// Takes the steps that check the names and begin an order.
    async fn begin(&self, names: &str) {
        self.step(names).await;
        self.step(names).await;
        assert!(self.observe().await.ledger.orders.contains_key(&self.secret.name));
    }

    /// Takes the steps that are due, and returns the hosts of hactl's certificate.
    async fn settle(&self, names: &str) -> String {
        for _ in 0..MAX_STEPS {
            if self.step(names).await > 0 {
                break;
            }
        }
        let certificate = self.observe().await.secret.and_then(|object| secret::certificate(&object).ok());
        Vec::from_iter(certificate.into_iter().flat_map(|certificate| certificate.hosts)).join(" ")
    }

    /// Lets time pass, settles, and returns the number of all orders.
    async fn orders_after(&self, seconds: i64, names: &str) -> usize {
        self.authority.lock().now += seconds;
        self.settle(names).await;
        self.authority.lock().orders.len()
    }

    #[track_caller]
    fn assert_event(&self, expected: &str) {
        let state = self.replica.local_state();
        let events = state.list(EVENTS, None).map(|(_, event)| record::parse(event).unwrap());
        let messages = Vec::from_iter(events.map(|event| text(&event, "message").to_owned()));
        assert!(messages.iter().any(|message| message.contains(expected)), "{expected}: {messages:?}");
    }
}
