//! Microsoft Azure: all in one resource group, named as the cluster. Here the network, routes and managed disks.

mod balancers;
mod identity;
mod machines;
mod rest;

use std::sync::Arc;

use control::cloud::Settings;
use control::cloud::model::{Cause, Disk, Instance, Inventory, Made, Network, Resource, Shape};
use control::json::{count, items, text};
use serde_json::{Value, json};
use tokio::sync::{Mutex, OnceCell};

use crate::{Calls, Provider, Result, found, last, lost_disk, own};

/// The built-in role.
const CONTRIBUTOR: &str = "b24988ac-6180-42a0-ab88-20f7382dd24c";
/// What we make; who uses another comes before it.
#[rustfmt::skip]
const KINDS: &[&str] = &[
    "virtualMachines", "virtualMachineScaleSets", "loadBalancers", "networkInterfaces", "publicIPAddresses", "disks",
    "virtualNetworks", "networkSecurityGroups", "routeTables", "userAssignedIdentities",
];
/// Tells the disks of claims from those of machines, which inherit their other tags.
const CLAIM_TAG: &str = "hactl-claim";

pub struct Azure {
    settings: Settings,
    calls: Arc<Calls>,
    token: Mutex<Option<azure_core::credentials::AccessToken>>,
    /// While what several effects share is changed: the load balancers, the firewall, the route table.
    networking: Mutex<()>,
    /// A machine takes one disk at a time.
    attaching: Mutex<()>,
    /// The root certificates against which attested documents are verified.
    roots: OnceCell<rustls::RootCertStore>,
}

/// Kubernetes calls zone `1` of a region `westeurope-1`.
fn zones(zone: &str) -> Value {
    json!([zone.rsplit('-').next()])
}

impl Azure {
    pub fn new(settings: &Settings, calls: Arc<Calls>) -> Self {
        let (token, networking, attaching, roots) = Default::default();
        Self { settings: settings.clone(), calls, token, networking, attaching, roots }
    }

    fn group(&self) -> String {
        format!("/subscriptions/{}/resourceGroups/{}", self.settings.project, self.settings.cluster)
    }

    /// Of `Compute/disks`, for example.
    fn id(&self, kind: &str, name: &str) -> String {
        format!("{}/providers/Microsoft.{kind}/{name}", self.group()).trim_end_matches('/').into()
    }

    /// Of a kind of which the cluster has one.
    fn the(&self, kind: &str) -> String {
        self.id(kind, &self.settings.cluster)
    }

    fn subnet(&self) -> Value {
        json!({"id": format!("{}/subnets/machines", self.the("Network/virtualNetworks"))})
    }

    async fn ensure_network(&self, name: &str, network: &Network) -> Result<()> {
        self.find_or_make(&self.group(), json!({})).await?;
        let identity = self.find_or_make(&self.the("ManagedIdentity/userAssignedIdentities"), json!({})).await?;
        let principal = text(&identity, "properties.principalId");
        let role = format!(
            "/subscriptions/{}/providers/Microsoft.Authorization/roleDefinitions/{CONTRIBUTOR}",
            self.settings.project
        );
        let rights = json!({"properties": {"roleDefinitionId": role, "principalId": principal, "principalType": "ServicePrincipal"}});
        self.keep_part(&self.id("Authorization/roleAssignments", principal), rights).await?;
        let firewall = self.find_or_make(&self.the("Network/networkSecurityGroups"), json!({})).await?;
        let routes = self.find_or_make(&self.the("Network/routeTables"), json!({})).await?;
        let subnet = json!({"addressPrefix": network.cidr, "networkSecurityGroup": {"id": firewall["id"]}, "routeTable": {"id": routes["id"]}});
        let whole = json!({"addressSpace": {"addressPrefixes": [network.cidr]}, "subnets": [{"name": "machines", "properties": subnet}]});
        self.find_or_make(&self.the("Network/virtualNetworks"), json!({"properties": whole})).await?;
        let name = format!("{name}-ssh");
        let ssh = (!network.ssh_from.is_empty()).then(|| balancers::allow(&name, &network.ssh_from, ("*", "TCP", 22)));
        self.set_firewall(&name, Vec::from_iter(ssh)).await
    }

    /// `None` removes it.
    async fn set_route(&self, name: &str, properties: Option<Value>) -> Result<()> {
        let _one = self.networking.lock().await;
        let id = format!("{}/routes/{name}", self.the("Network/routeTables"));
        match properties {
            Some(properties) => self.keep_part(&id, json!({"properties": properties})).await,
            None => found(self.change("DELETE", &id, Value::Null).await).map(drop),
        }
    }

    async fn ensure_disk(&self, name: &str, wanted: &Disk) -> Result<Made> {
        let id = self.id("Compute/disks", name);
        let disk = if wanted.id.is_empty() {
            let sku = if wanted.disk_type.is_empty() { "StandardSSD_LRS" } else { &wanted.disk_type };
            let properties = json!({"creationData": {"createOption": "Empty"}, "diskSizeGB": wanted.gib});
            let zones = (!sku.ends_with("ZRS")).then(|| zones(&wanted.zone));
            self.find_or_make(
                &id,
                json!({"sku": {"name": sku}, "zones": zones, "tags": {CLAIM_TAG: "true"}, "properties": properties}),
            )
            .await?
        } else {
            self.find(&id).await?.ok_or_else(|| lost_disk(&id))?
        };
        self.detach(&disk, last(&wanted.instance), wanted.force).await?;
        let devices = if wanted.instance.is_empty() { Vec::new() } else { self.attach(&id, &wanted.instance).await? };
        if count(&disk, "properties.diskSizeGB") < wanted.gib.into() {
            self.change("PATCH", &id, json!({"properties": {"diskSizeGB": wanted.gib}})).await?;
        }
        Ok(Made { id, devices, ..Made::default() })
    }

    /// Returns its devices.
    async fn attach(&self, disk: &str, instance: &str) -> Result<Vec<String>> {
        let _one = self.attaching.lock().await;
        let machine =
            self.find(instance).await?.ok_or_else(|| Cause::Pending.because(format!("{instance} is gone")))?;
        let taken = items(&machine, "properties.storageProfile.dataDisks");
        let lun = match taken.iter().find(|one| text(one, "managedDisk.id").eq_ignore_ascii_case(disk)) {
            // It stands there also when attaching it has failed.
            Some(attached) if rest::has_failed(&machine) => self
                .change("POST", &format!("{instance}/reapply"), Value::Null)
                .await
                .map(|()| count(attached, "lun"))?,
            Some(attached) => count(attached, "lun"),
            None => {
                let lun = (0..).find(|lun| taken.iter().all(|one| count(one, "lun") != *lun)).unwrap_or_default();
                let attached = json!({"diskId": disk, "lun": lun, "deleteOption": "Detach"});
                self.change(
                    "POST",
                    &format!("{instance}/attachDetachDataDisks"),
                    json!({"dataDisksToAttach": [attached]}),
                )
                .await
                .map(|()| lun)?
            }
        };
        Ok(vec![format!("/dev/disk/azure/scsi1/lun{lun}"), format!("/dev/disk/azure/data/by-lun/{lun}")])
    }

    /// From any machine but that of this name.
    async fn detach(&self, disk: &Value, but: &str, force: bool) -> Result<()> {
        let Some(holder) = disk["managedBy"].as_str().filter(|holder| !last(holder).eq_ignore_ascii_case(but)) else {
            return Ok(());
        };
        let detached = json!({"diskId": disk["id"], "detachOption": force.then_some("ForceDetach")});
        self.change("POST", &format!("{holder}/attachDetachDataDisks"), json!({"dataDisksToDetach": [detached]})).await
    }

    /// Of the resource group: ours, and whether others have put something there. Then it stays.
    async fn contents(&self) -> Result<(Vec<Value>, bool)> {
        let all = self.list(&format!("{}/resources", self.group())).await?;
        let (ours, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| self.is_ours(one));
        Ok((ours, !others.is_empty()))
    }

    async fn remove_everything(&self) -> Result<()> {
        let (ours, _) = self.contents().await?;
        for kind in KINDS {
            let mut ids =
                Vec::from_iter(ours.iter().filter(|one| last(text(one, "type")) == *kind).map(|one| text(one, "id")));
            ids.sort_by_key(|id| last(id).contains('_'));
            for some in ids.chunks(32) {
                futures::future::join_all(Vec::from_iter(some.iter().map(|id| self.delete(id))))
                    .await
                    .into_iter()
                    .collect::<Result<()>>()?;
            }
        }
        if self.contents().await?.1 { Ok(()) } else { self.delete(&self.group()).await }
    }
}

#[async_trait::async_trait]
impl Provider for Azure {
    async fn instances(&self, doubted: &[String]) -> Result<Vec<Instance>> {
        self.list_instances(doubted).await
    }

    async fn shape(&self, machine_type: &str) -> Result<Shape> {
        let Settings { project, region, .. } = &self.settings;
        let skus = self
            .list(&format!(
                "/subscriptions/{project}/providers/Microsoft.Compute/skus?$filter=location%20eq%20%27{region}%27"
            ))
            .await?;
        let sku = skus
            .into_iter()
            .find(|sku| sku["resourceType"] == "virtualMachines" && sku["name"] == machine_type)
            .unwrap_or_default();
        let is_closed = |zone: &Value| {
            items(&sku, "restrictions")
                .iter()
                .any(|one| one["type"] == "Location" || items(one, "restrictionInfo.zones").contains(zone))
        };
        let open = items(&sku["locationInfo"][0], "zones").iter().filter(|zone| !is_closed(zone));
        let said = |name| {
            items(&sku, "capabilities")
                .iter()
                .find(|one| text(one, "name") == name)
                .map_or("", |one| text(one, "value"))
        };
        let shape = Shape {
            cores: said("vCPUs").parse().unwrap_or(0),
            memory_mib: (said("MemoryGB").parse().unwrap_or(0.0) * 1024.0) as u32,
            arm: said("CpuArchitectureType") == "Arm64",
            disks: said("MaxDataDiskCount").parse().unwrap_or(0),
            zones: open.filter_map(|zone| Some(format!("{region}-{}", zone.as_str()?))).collect(),
        };
        if shape.zones.is_empty() { Err(crate::unknown_type(machine_type, region)) } else { Ok(shape) }
    }

    async fn ensure(&self, name: &str, resource: &Resource) -> Result<Made> {
        match resource {
            Resource::Balancer(balancer) => return self.ensure_balancer(name, balancer).await,
            Resource::Machine(machine) => return self.ensure_machine(name, machine).await,
            Resource::Disk(disk) => return self.ensure_disk(name, disk).await,
            Resource::Route(route) => {
                let wanted = json!({"addressPrefix": route.cidr, "nextHopType": "VirtualAppliance", "nextHopIpAddress": route.target.address});
                self.set_route(name, Some(wanted)).await?;
            }
            Resource::Network(network) => self.ensure_network(name, network).await?,
            Resource::Pool(pool) => self.ensure_pool(name, pool).await?,
        }
        Ok(Made::default())
    }

    async fn remove(&self, name: &str, resource: &Resource) -> Result<()> {
        match resource {
            Resource::Network(_) => self.remove_everything().await,
            Resource::Machine(_) => self.delete(&self.id("Compute/virtualMachines", name)).await,
            Resource::Pool(_) => self.delete(&self.id("Compute/virtualMachineScaleSets", name)).await,
            Resource::Balancer(balancer) => self.remove_balancer(name, balancer).await,
            Resource::Route(_) => self.set_route(name, None).await,
            Resource::Disk(wanted) => {
                let Some(disk) = own(self.find(&self.id("Compute/disks", name)).await)? else { return Ok(()) };
                self.detach(&disk, "", wanted.force).await?;
                self.delete(text(&disk, "id")).await
            }
        }
    }

    async fn inventory(&self) -> Result<Inventory> {
        let (mut all, (ours, is_shared)) = (Inventory::new(), self.contents().await?);
        let group = self.get(&self.group()).await?.filter(|group| self.is_ours(group) && !is_shared);
        for one in ours.iter().chain(&group) {
            let kind = if one["tags"][CLAIM_TAG].is_null() { last(text(one, "type")) } else { "disk" };
            all.entry(kind.into()).or_default().insert(text(one, "name").into());
        }
        Ok(all)
    }
}
