//! Cloud provider for Google Cloud. This file handles the network, routes and persistent disks.

mod descriptor;
mod identity;
mod load_balancers;
mod machines;
mod rest;
mod service_accounts;

use std::sync::Arc;

use control::CloudSettings;
use control::cloud_resources::model::{
    API_PORT, CloudAssignedAttributes, CloudDisk, CloudErrorKind, CloudInstance, CloudInventory, CloudNetwork,
    DesiredCloudResource, HEALTH_PORT, MachineTypeInfo,
};
use control::object::json::{count, items, text};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::{CLUSTER_TAG, CloudApiClient, CloudProvider, Result, disk_deleted_error, ignore_not_owned, last_segment};
pub use descriptor::DESCRIPTOR;
use rest::DriftPolicy;

/// Source CIDRs of Google Cloud's load balancer health checks.
const HEALTH_CHECK_CIDRS: [&str; 4] = ["35.191.0.0/16", "130.211.0.0/22", "209.85.152.0/22", "209.85.204.0/22"];

/// The cloud provider for Google Cloud.
pub struct GcpProvider {
    settings: CloudSettings,
    calls: Arc<CloudApiClient>,
    credentials: Mutex<Option<google_cloud_auth::credentials::AccessTokenCredentials>>,
    signing_keys: Mutex<Option<identity::JwksCache>>,
}

/// Returns the zone in a provider ID of the form `gce://project/zone/name`.
fn zone_of(id: &str) -> &str {
    id.rsplit('/').nth(1).unwrap_or_default()
}

impl GcpProvider {
    /// Creates the Google Cloud provider from the settings, without making any request.
    pub fn new(settings: &CloudSettings, calls: Arc<CloudApiClient>) -> Self {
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
        self.zonal(zone_of(id), &format!("instances/{}", last_segment(id)))
    }

    /// Returns all collections in which the provider creates resources, in deletion order: each precedes those that it
    /// uses.
    fn collections(&self) -> Vec<String> {
        let machines = ["instanceGroupManagers", "instances", "disks"].map(|collection| self.aggregated(collection));
        let rest = [
            self.global("instanceTemplates"),
            self.global("routes"),
            self.regional("subnetworks"),
            self.global("networks"),
        ];
        self.balancer_collections().into_iter().chain(machines).chain(rest).collect()
    }

    async fn ensure_network(&self, name: &str, network: &CloudNetwork) -> Result<()> {
        self.ensure_accounts().await?;
        self.ensure_resource(
            &self.global("networks"),
            name,
            DriftPolicy::Leave,
            json!({"autoCreateSubnetworks": false}),
        )
        .await?;
        self.ensure_resource(
            &self.regional("subnetworks"),
            name,
            DriftPolicy::Leave,
            json!({"network": self.network(), "ipCidrRange": network.cidr}),
        )
        .await?;
        let checked = [API_PORT.to_string(), HEALTH_PORT.to_string(), "30000-32767".into()];
        for (suffix, sources, allowed) in [
            ("inside", json!([network.cidr, network.pod_cidr]), json!({"IPProtocol": "all"})),
            ("health", json!(HEALTH_CHECK_CIDRS), json!({"IPProtocol": "tcp", "ports": checked})),
            ("ssh", json!(network.ssh_from), json!({"IPProtocol": "tcp", "ports": ["22"]})),
        ] {
            let firewalls = self.global("firewalls");
            let name = format!("{name}-{suffix}");
            // A firewall rule without sources would allow all sources.
            if sources == json!([]) {
                self.delete(&firewalls, &name).await?;
            } else {
                self.ensure_resource(
                    &firewalls,
                    &name,
                    DriftPolicy::Update,
                    json!({"network": self.network(), "sourceRanges": sources, "allowed": [allowed]}),
                )
                .await?;
            }
        }
        Ok(())
    }

    async fn ensure_disk(&self, name: &str, desired: &CloudDisk) -> Result<CloudAssignedAttributes> {
        let disks = self.zonal(&desired.zone, "disks");
        let id = format!("{disks}/{name}");
        let size = desired.gib.to_string();
        let disk = if desired.id.is_empty() {
            let kind =
                format!("diskTypes/{}", if desired.disk_type.is_empty() { "pd-balanced" } else { &desired.disk_type });
            let new = json!({"sizeGb": size, "type": self.zonal(&desired.zone, &kind), "labels": {CLUSTER_TAG: self.settings.cluster}});
            self.ensure_resource(&disks, name, DriftPolicy::Leave, new).await?
        } else {
            self.find(&id).await?.ok_or_else(|| disk_deleted_error(&id))?
        };
        if disk["status"] != "READY" {
            return Err(CloudErrorKind::Pending.with_message(format!("disk {name} is {}", text(&disk, "status"))));
        }
        if !self.detach(&disk, last_segment(&desired.instance)).await? && !desired.instance.is_empty() {
            self.send_and_wait(
                "POST",
                &format!("{}/attachDisk", self.instance(&desired.instance)),
                json!({"source": id, "deviceName": name}),
            )
            .await?;
        }
        if text(&disk, "sizeGb").parse().is_ok_and(|has: u32| has < desired.gib) {
            self.send_and_wait("POST", &format!("{id}/resize"), json!({"sizeGb": size})).await?;
        }
        let devices = Vec::from_iter((!desired.instance.is_empty()).then(|| format!("/dev/disk/by-id/google-{name}")));
        Ok(CloudAssignedAttributes { id, devices, ..CloudAssignedAttributes::default() })
    }

    /// Detaches a disk from all instances other than `except`, and returns whether it is attached to that one. Google
    /// detaches without the instance's cooperation, so there is no force option.
    async fn detach(&self, disk: &Value, except: &str) -> Result<bool> {
        let (own, others): (Vec<_>, Vec<_>) =
            items(disk, "users").iter().filter_map(Value::as_str).partition(|user| last_segment(user) == except);
        for user in others {
            self.send_and_wait("POST", &format!("{user}/detachDisk?deviceName={}", text(disk, "name")), Value::Null)
                .await?;
        }
        Ok(!own.is_empty())
    }

    async fn remove_everything(&self, cluster: &str) -> Result<()> {
        let mut masters = self.list_owned(&self.aggregated("instances"), cluster).await?;
        masters.retain(|one| one["labels"][crate::POOL_TAG].is_null());
        self.delete_each(masters).await?;
        self.clear(&self.collections(), cluster).await?;
        self.remove_accounts().await
    }

    async fn clear(&self, collections: &[String], prefix: &str) -> Result<()> {
        for collection in collections {
            self.delete_each(self.list_owned(collection, prefix).await?).await?;
        }
        Ok(())
    }
}

#[async_trait::async_trait]
impl CloudProvider for GcpProvider {
    async fn instances(&self, doubted: &[String]) -> Result<Vec<CloudInstance>> {
        let mut all = Vec::from_iter(
            self.list_owned(&self.aggregated("instances"), &self.settings.cluster)
                .await?
                .iter()
                .map(|one| self.parse_instance(one)),
        );
        for id in doubted {
            if all.iter().all(|one| one.id != *id) {
                all.extend(match self.get(&self.instance(id)).await {
                    // The instance's zone is unavailable, so the instance may still exist.
                    Err(error) if error.cause == CloudErrorKind::Unavailable => Some(CloudInstance {
                        id: id.clone(),
                        name: last_segment(id).into(),
                        zone: zone_of(id).into(),
                        ..CloudInstance::default()
                    }),
                    response => response?.map(|one| self.parse_instance(&one)),
                });
            }
        }
        Ok(all)
    }

    async fn shape(&self, machine_type: &str) -> Result<MachineTypeInfo> {
        let offers = self.list("GET", &self.aggregated("machineTypes"), &format!("name eq \"{machine_type}\"")).await?;
        let first =
            offers.first().ok_or_else(|| crate::unknown_machine_type_error(machine_type, &self.settings.region))?;
        let [cores, memory_mib, disks] = ["guestCpus", "memoryMb", "maximumPersistentDisks"]
            .map(|field| u32::try_from(count(first, field)).unwrap_or(0));
        Ok(MachineTypeInfo {
            cores,
            memory_mib,
            arm: first["architecture"] == "ARM64",
            disks: disks.saturating_sub(1),
            zones: offers.iter().map(|one| last_segment(text(one, "zone")).into()).collect(),
        })
    }

    async fn ensure(&self, name: &str, resource: &DesiredCloudResource) -> Result<CloudAssignedAttributes> {
        match resource {
            DesiredCloudResource::Network(network) => {
                self.ensure_network(name, network).await.map(|()| CloudAssignedAttributes::default())
            }
            DesiredCloudResource::Machine(machine) => self.ensure_machine(name, machine).await,
            DesiredCloudResource::Pool(pool) => {
                self.ensure_pool(name, pool).await.map(|()| CloudAssignedAttributes::default())
            }
            DesiredCloudResource::Balancer(balancer) => self.ensure_balancer(name, balancer).await,
            DesiredCloudResource::Disk(disk) => self.ensure_disk(name, disk).await,
            DesiredCloudResource::Route(route) => {
                let desired = json!({"network": self.network(), "destRange": route.cidr, "nextHopInstance": self.instance(&route.target.id)});
                self.ensure_resource(&self.global("routes"), name, DriftPolicy::Replace, desired)
                    .await
                    .map(|_| CloudAssignedAttributes::default())
            }
        }
    }

    async fn remove(&self, name: &str, resource: &DesiredCloudResource) -> Result<()> {
        match resource {
            DesiredCloudResource::Network(_) => self.remove_everything(name).await,
            DesiredCloudResource::Machine(machine) => self.delete(&self.zonal(&machine.zone, "instances"), name).await,
            DesiredCloudResource::Balancer(_) => self.clear(&self.balancer_collections(), name).await,
            DesiredCloudResource::Route(_) => self.delete(&self.global("routes"), name).await,
            DesiredCloudResource::Pool(pool) => {
                self.delete(&self.zonal(&pool.machine.zone, "instanceGroupManagers"), name).await?;
                self.delete(&self.global("instanceTemplates"), name).await
            }
            DesiredCloudResource::Disk(disk) => {
                let Some(disk) = ignore_not_owned(self.find(&self.zonal(&disk.zone, &format!("disks/{name}"))).await)?
                else {
                    return Ok(());
                };
                self.detach(&disk, "").await?;
                self.delete_each(vec![disk]).await
            }
        }
    }

    async fn inventory(&self) -> Result<CloudInventory> {
        let mut all = CloudInventory::new();
        for collection in self.collections() {
            for one in self.list_owned(&collection, &self.settings.cluster).await? {
                all.entry(text(&one, "kind").trim_start_matches("compute#").into())
                    .or_default()
                    .insert(text(&one, "name").into());
            }
        }
        for path in self.iam_resources().await? {
            let kind = if path.contains("/roles/") { "role" } else { "serviceAccount" };
            all.entry(kind.into()).or_default().insert(last_segment(&path).into());
        }
        Ok(all)
    }
}
