//! Google Cloud. Here the network, routes and persistent disks.

mod accounts;
mod balancers;
mod identity;
mod machines;
mod rest;

use std::sync::Arc;

use control::cloud::Settings;
use control::cloud::model::{API_PORT, Cause, Disk, HEALTH_PORT, Instance, Inventory, Made, Network, Resource, Shape};
use control::json::{count, items, text};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::{CLUSTER_TAG, Calls, Provider, Result, last, lost_disk, own};
use rest::Drift;

/// Where Google's health checks come from.
const PROBERS: [&str; 4] = ["35.191.0.0/16", "130.211.0.0/22", "209.85.152.0/22", "209.85.204.0/22"];

pub struct Gcp {
    settings: Settings,
    calls: Arc<Calls>,
    credentials: Mutex<Option<google_cloud_auth::credentials::AccessTokenCredentials>>,
    signing_keys: Mutex<Option<identity::SigningKeys>>,
}

/// Of `gce://project/zone/name`.
fn zone_of(id: &str) -> &str {
    id.rsplit('/').nth(1).unwrap_or_default()
}

impl Gcp {
    pub fn new(settings: &Settings, calls: Arc<Calls>) -> Self {
        Self { settings: settings.clone(), calls, credentials: Mutex::default(), signing_keys: Mutex::default() }
    }

    fn global(&self, rest: &str) -> String {
        format!("projects/{}/global/{rest}", self.settings.project)
    }

    fn regional(&self, rest: &str) -> String {
        format!("projects/{}/regions/{}/{rest}", self.settings.project, self.settings.region)
    }

    fn zonal(&self, zone: &str, rest: &str) -> String {
        format!("projects/{}/zones/{zone}/{rest}", self.settings.project)
    }

    fn aggregated(&self, collection: &str) -> String {
        format!("projects/{}/aggregated/{collection}", self.settings.project)
    }

    fn network(&self) -> String {
        self.global(&format!("networks/{}", self.settings.cluster))
    }

    fn subnetwork(&self) -> String {
        self.regional(&format!("subnetworks/{}", self.settings.cluster))
    }

    fn instance(&self, id: &str) -> String {
        self.zonal(zone_of(id), &format!("instances/{}", last(id)))
    }

    /// All in which we make something; who uses another comes before it.
    fn collections(&self) -> Vec<String> {
        let machines = ["instanceGroupManagers", "instances", "disks"].map(|collection| self.aggregated(collection));
        let rest = [
            self.global("instanceTemplates"),
            self.global("routes"),
            self.regional("subnetworks"),
            self.global("networks"),
        ];
        self.parts_of_balancers().into_iter().chain(machines).chain(rest).collect()
    }

    async fn ensure_network(&self, name: &str, network: &Network) -> Result<()> {
        self.ensure_accounts().await?;
        self.keep(&self.global("networks"), name, Drift::Leave, json!({"autoCreateSubnetworks": false})).await?;
        self.keep(
            &self.regional("subnetworks"),
            name,
            Drift::Leave,
            json!({"network": self.network(), "ipCidrRange": network.cidr}),
        )
        .await?;
        let checked = [API_PORT.to_string(), HEALTH_PORT.to_string(), "30000-32767".into()];
        for (suffix, sources, allowed) in [
            ("inside", json!([network.cidr, network.pod_cidr]), json!({"IPProtocol": "all"})),
            ("health", json!(PROBERS), json!({"IPProtocol": "tcp", "ports": checked})),
            ("ssh", json!(network.ssh_from), json!({"IPProtocol": "tcp", "ports": ["22"]})),
        ] {
            let (firewalls, name) = (self.global("firewalls"), format!("{name}-{suffix}"));
            // A rule without sources would be for all.
            if sources == json!([]) {
                self.delete(&firewalls, &name).await?;
            } else {
                self.keep(
                    &firewalls,
                    &name,
                    Drift::Update,
                    json!({"network": self.network(), "sourceRanges": sources, "allowed": [allowed]}),
                )
                .await?;
            }
        }
        Ok(())
    }

    async fn ensure_disk(&self, name: &str, wanted: &Disk) -> Result<Made> {
        let disks = self.zonal(&wanted.zone, "disks");
        let (id, size) = (format!("{disks}/{name}"), wanted.gib.to_string());
        let disk = if wanted.id.is_empty() {
            let kind =
                format!("diskTypes/{}", if wanted.disk_type.is_empty() { "pd-balanced" } else { &wanted.disk_type });
            let new = json!({"sizeGb": size, "type": self.zonal(&wanted.zone, &kind), "labels": {CLUSTER_TAG: self.settings.cluster}});
            self.keep(&disks, name, Drift::Leave, new).await?
        } else {
            self.find(&id).await?.ok_or_else(|| lost_disk(&id))?
        };
        if disk["status"] != "READY" {
            return Err(Cause::Pending.because(format!("disk {name} is {}", text(&disk, "status"))));
        }
        if !self.detach(&disk, last(&wanted.instance)).await? && !wanted.instance.is_empty() {
            self.change(
                "POST",
                &format!("{}/attachDisk", self.instance(&wanted.instance)),
                json!({"source": id, "deviceName": name}),
            )
            .await?;
        }
        if text(&disk, "sizeGb").parse().is_ok_and(|has: u32| has < wanted.gib) {
            self.change("POST", &format!("{id}/resize"), json!({"sizeGb": size})).await?;
        }
        let devices = Vec::from_iter((!wanted.instance.is_empty()).then(|| format!("/dev/disk/by-id/google-{name}")));
        Ok(Made { id, devices, ..Made::default() })
    }

    /// From all instances but that of this name; returns whether that one has it. Google asks no machine, so nothing is forced.
    async fn detach(&self, disk: &Value, but: &str) -> Result<bool> {
        let (own, others): (Vec<_>, Vec<_>) =
            items(disk, "users").iter().filter_map(Value::as_str).partition(|user| last(user) == but);
        for user in others {
            self.change("POST", &format!("{user}/detachDisk?deviceName={}", text(disk, "name")), Value::Null).await?;
        }
        Ok(!own.is_empty())
    }

    async fn remove_everything(&self, cluster: &str) -> Result<()> {
        let mut masters = self.all(&self.aggregated("instances"), cluster).await?;
        masters.retain(|one| one["labels"][crate::POOL_TAG].is_null());
        self.delete_each(masters).await?;
        self.clear(&self.collections(), cluster).await?;
        self.remove_accounts().await
    }

    async fn clear(&self, collections: &[String], prefix: &str) -> Result<()> {
        for collection in collections {
            self.delete_each(self.all(collection, prefix).await?).await?;
        }
        Ok(())
    }
}

#[async_trait::async_trait]
impl Provider for Gcp {
    async fn instances(&self, doubted: &[String]) -> Result<Vec<Instance>> {
        let mut all = Vec::from_iter(
            self.all(&self.aggregated("instances"), &self.settings.cluster)
                .await?
                .iter()
                .map(|one| self.read_instance(one)),
        );
        for id in doubted {
            if all.iter().all(|one| one.id != *id) {
                all.extend(match self.get(&self.instance(id)).await {
                    // Its zone is down: all that can be said is that it may live.
                    Err(problem) if problem.cause == Cause::Unavailable => Some(Instance {
                        id: id.clone(),
                        name: last(id).into(),
                        zone: zone_of(id).into(),
                        ..Instance::default()
                    }),
                    answer => answer?.map(|one| self.read_instance(&one)),
                });
            }
        }
        Ok(all)
    }

    async fn shape(&self, machine_type: &str) -> Result<Shape> {
        let offers = self.list("GET", &self.aggregated("machineTypes"), &format!("name eq \"{machine_type}\"")).await?;
        let first = offers.first().ok_or_else(|| crate::unknown_type(machine_type, &self.settings.region))?;
        let [cores, memory_mib, disks] = ["guestCpus", "memoryMb", "maximumPersistentDisks"]
            .map(|field| u32::try_from(count(first, field)).unwrap_or(0));
        Ok(Shape {
            cores,
            memory_mib,
            arm: first["architecture"] == "ARM64",
            disks: disks.saturating_sub(1),
            zones: offers.iter().map(|one| last(text(one, "zone")).into()).collect(),
        })
    }

    async fn ensure(&self, name: &str, resource: &Resource) -> Result<Made> {
        match resource {
            Resource::Network(network) => self.ensure_network(name, network).await.map(|()| Made::default()),
            Resource::Machine(machine) => self.ensure_machine(name, machine).await,
            Resource::Pool(pool) => self.ensure_pool(name, pool).await.map(|()| Made::default()),
            Resource::Balancer(balancer) => self.ensure_balancer(name, balancer).await,
            Resource::Disk(disk) => self.ensure_disk(name, disk).await,
            Resource::Route(route) => {
                let wanted = json!({"network": self.network(), "destRange": route.cidr, "nextHopInstance": self.instance(&route.target.id)});
                self.keep(&self.global("routes"), name, Drift::Replace, wanted).await.map(|_| Made::default())
            }
        }
    }

    async fn remove(&self, name: &str, resource: &Resource) -> Result<()> {
        match resource {
            Resource::Network(_) => self.remove_everything(name).await,
            Resource::Machine(machine) => self.delete(&self.zonal(&machine.zone, "instances"), name).await,
            Resource::Balancer(_) => self.clear(&self.parts_of_balancers(), name).await,
            Resource::Route(_) => self.delete(&self.global("routes"), name).await,
            Resource::Pool(pool) => {
                self.delete(&self.zonal(&pool.machine.zone, "instanceGroupManagers"), name).await?;
                self.delete(&self.global("instanceTemplates"), name).await
            }
            Resource::Disk(disk) => {
                let Some(disk) = own(self.find(&self.zonal(&disk.zone, &format!("disks/{name}"))).await)? else {
                    return Ok(());
                };
                self.detach(&disk, "").await?;
                self.delete_each(vec![disk]).await
            }
        }
    }

    async fn inventory(&self) -> Result<Inventory> {
        let mut all = Inventory::new();
        for collection in self.collections() {
            for one in self.all(&collection, &self.settings.cluster).await? {
                all.entry(text(&one, "kind").trim_start_matches("compute#").into())
                    .or_default()
                    .insert(text(&one, "name").into());
            }
        }
        for path in self.iam_resources().await? {
            let kind = if path.contains("/roles/") { "role" } else { "serviceAccount" };
            all.entry(kind.into()).or_default().insert(last(&path).into());
        }
        Ok(all)
    }
}
