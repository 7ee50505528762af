//! An empty cloud, a replica, and a master that is no more than a clock.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use control::Context;
use control::cloud::journal::{self, Phase};
use control::cloud::model::{Instance, Machine, Network, Pool, Resource};
use control::cloud::{Settings, boot, masters};
use replica::Replica;
use replica::memory::Controls;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::agent::Metadata;
use crate::{Calls, Controller, Host, Provider, from_config};

/// With its address. It ends with this process.
static SERVER: LazyLock<(Child, String)> = LazyLock::new(|| {
    let cache = std::env::current_exe().unwrap().ancestors().nth(3).unwrap().join("tmp/clouds");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/clouds/server/run");
    let mut server =
        Command::new("sh").arg(script).arg(&cache).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let port = BufReader::new(server.stdout.take().unwrap()).lines().next().expect("the server starts").unwrap();
    let address = format!("127.0.0.1:{port}");
    let root_certificate = cache.join("root.pem");
    let variables = [
        ("SSL_CERT_FILE", root_certificate.to_str().unwrap()),
        ("AWS_ACCESS_KEY_ID", "admin"),
        ("AWS_SECRET_ACCESS_KEY", "of-the-tests"),
        ("GCE_METADATA_HOST", &address),
        ("IDENTITY_ENDPOINT", &format!("http://{address}/oauth2/token")),
        ("IDENTITY_HEADER", "any"),
        ("HOME", "/nonexistent"),
        ("NO_PROXY", "127.0.0.1"),
    ];
    // SAFETY: every test waits for this before it does anything.
    unsafe {
        variables.iter().for_each(|(name, value)| std::env::set_var(name, value));
        ["GOOGLE_APPLICATION_CREDENTIALS", "AZURE_CLIENT_SECRET", "AZURE_FEDERATED_TOKEN_FILE"]
            .iter()
            .for_each(|name| std::env::remove_var(name));
    }
    (server, address)
});

struct Clock(AtomicI64);

#[async_trait::async_trait]
impl Host for Clock {
    fn context(&self) -> Context {
        let (now_ms, mut settings) = (self.0.fetch_add(1, Relaxed), control::Settings::default());
        settings.network.mode = "cloud".into();
        Context::new(jiff::Timestamp::from_millisecond(now_ms).unwrap(), now_ms as u64, settings.into())
    }
    fn silent(&self) -> BTreeMap<String, Duration> {
        BTreeMap::new()
    }
    async fn members(&self) -> Vec<masters::Member> {
        Vec::new()
    }
    async fn dismiss(&self, _: &masters::Member) {}
    fn token(&self, owner: &str) -> rpc::token::Token {
        rpc::token::Token::derived("", owner, String::new())
    }
    async fn admit(&self, _: BTreeMap<String, boot::Awaited>) {}
    async fn prune_joined_instances(&self, _: BTreeSet<String>) {}
}

pub struct Rig {
    pub settings: Settings,
    pub provider: Arc<dyn Provider>,
    pub machine_type: &'static str,
    pub replica: Replica,
    controls: Arc<Controls>,
    clock: Arc<Clock>,
    calls: Arc<Calls>,
    /// The leader dies when it has sent so many more.
    calls_left: Arc<AtomicUsize>,
    /// Told when it has died and would call again.
    dead: Arc<Notify>,
    controller: Option<Controller>,
    client: reqwest::Client,
}

impl Rig {
    pub async fn new(provider: &str, region: &str, machine_type: &'static str) -> Self {
        let (new, client) = (
            format!("http://{}/new/{provider}", SERVER.1),
            crate::calls::client(reqwest::Client::builder(), None).await.unwrap(),
        );
        let endpoint = format!("http://127.0.0.1:{}", client.get(new).send().await.unwrap().text().await.unwrap());
        let settings = Settings {
            provider: provider.into(),
            cluster: "test".into(),
            region: region.into(),
            project: "p".into(),
            endpoint,
        };
        let (replica, controls) = replica::memory::start_controlled(state::State::default());
        let (controls, calls_left) = (Arc::new(controls), Arc::new(AtomicUsize::new(0)));
        let (leadership, killer, left) = (replica.leadership(), controls.clone(), calls_left.clone());
        let dead = Arc::new(Notify::new());
        let told = dead.clone();
        let calls = Calls::under(move || {
            let leads = leadership.borrow().leading.is_some();
            if !leads {
                told.notify_waiters();
            }
            if left.fetch_sub(1, Relaxed) == 1 {
                killer.depose();
            }
            leads
        });
        let (provider, clock) =
            (from_config(&settings, calls.clone()).unwrap(), Arc::new(Clock(1_800_000_000_000.into())));
        Self {
            settings,
            provider,
            machine_type,
            replica,
            controls,
            clock,
            calls,
            calls_left,
            dead,
            controller: None,
            client,
        }
    }

    pub async fn behind(&self, path: &str) -> Value {
        serde_json::from_str(
            &self
                .client
                .get(format!("{}/_/{path}", self.settings.endpoint))
                .send()
                .await
                .unwrap()
                .text()
                .await
                .unwrap(),
        )
        .unwrap()
    }

    /// Returns the metadata server of a machine. `flaw` names what it gets wrong in the machine's identity.
    pub fn metadata(&self, machine: &str, flaw: &str) -> Metadata {
        let server = format!("{}/metadata-of/{machine}/{flaw}", self.settings.endpoint);
        Metadata::at(&self.settings.provider, server, self.client.clone())
    }

    /// What the server itself says is there.
    pub async fn show(&self) -> Value {
        let shown = self.behind("show").await;
        assert_eq!(shown["malformed"], json!([]));
        shown
    }

    /// A network, and so many machines.
    pub async fn furnish(&self, size: u32) -> (Machine, Vec<Instance>) {
        let shape = self.provider.shape(self.machine_type).await.unwrap();
        assert!(shape.disks >= 4);
        let zones = Vec::from_iter(shape.zones);
        let machine = Machine {
            zone: zones[0].clone(),
            machine_type: self.machine_type.into(),
            disk_gib: 30,
            user_data: "true".into(),
            ..Machine::default()
        };
        let network =
            Network { cidr: "10.0.0.0/16".into(), pod_cidr: "10.244.0.0/16".into(), zones, ssh_from: Vec::new() };
        self.provider.ensure("test", &Resource::Network(network)).await.unwrap();
        self.provider
            .ensure("test-nodes", &Resource::Pool(Pool { machine: machine.clone(), size, ..Pool::default() }))
            .await
            .unwrap();
        (machine, self.provider.instances(&[]).await.unwrap())
    }

    pub async fn create(&self, resource: &str, object: Value) {
        let command =
            control::emit::create(&self.replica.root(), "", resource, object, &mut self.clock.context()).unwrap();
        assert_eq!(self.replica.propose(command).await.unwrap().refusal, None);
    }

    pub async fn create_service(&self) {
        self.create("namespaces", json!({"metadata": {"name": "default"}})).await;
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        self.create("services", json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec})).await;
    }

    fn leader(&mut self) -> &mut Controller {
        let Self { settings, provider, replica, clock, calls, controller, .. } = self;
        let term = replica.leadership().borrow().term;
        controller.get_or_insert_with(|| {
            Controller::with((provider.clone(), calls.clone()), settings, replica.clone(), term, clock.clone())
        })
    }

    /// Returns the calls that the server has had meanwhile.
    pub async fn pass(&mut self, minutes: usize) -> u64 {
        let before = self.show().await["calls"].as_u64().unwrap();
        for _ in 0..minutes * 6 {
            self.clock.0.fetch_add(10_000, Relaxed);
            self.leader().step(true).await;
        }
        self.show().await["calls"].as_u64().unwrap() - before
    }

    /// Journals it, or its removal, and leads until that is done. Returns whether a leader died at its `fatal` call; at 0 none does.
    pub async fn carry_out(&mut self, name: &str, wanted: Option<&Resource>, fatal: usize) -> bool {
        let (root, cx, term) = (self.replica.root(), self.clock.context(), self.replica.leadership().borrow().term);
        let command = wanted.map_or_else(
            || journal::unwant(&root, name, &cx),
            |resource| journal::want(&root, name, resource.clone(), &cx),
        );
        self.replica.propose(command.unwrap()).await.unwrap();
        self.calls_left.store(fatal, Relaxed);
        for _ in 0..40 {
            self.clock.0.fetch_add(journal::SETTLE_MS, Relaxed);
            let dead = self.dead.clone();
            tokio::select! {
                () = dead.notified() => {}
                () = self.leader().step(false) => {}
            }
            if self.replica.leadership().borrow().leading.is_none() {
                self.controller = None;
                self.controls.lead(term + 1);
            }
            if journal::get(&self.replica.root(), name).is_none_or(|effect| effect.phase == Phase::Done) {
                return self.replica.leadership().borrow().term != term;
            }
        }
        panic!("not done: {:?}", journal::get(&self.replica.root(), name));
    }
}
