//! Cloud provider for Microsoft Azure. All resources are in one resource group that has the cluster's name. This file
//! handles the network, routes and managed disks.

mod descriptor;
mod identity;
mod load_balancers;
mod machines;
mod rest;
mod transport;

use std::sync::Arc;

use control::CloudSettings;
use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudDisk, CloudErrorKind, CloudInstance, CloudInventory, CloudNetwork,
    DesiredCloudResource, MachineTypeInfo,
};
use control::object::json::{count, items, text};
use serde_json::{Value, json};
use tokio::sync::{Mutex, OnceCell};

use crate::{
    CloudApiClient, CloudProvider, Result, disk_deleted_error, ignore_not_found, ignore_not_owned, last_segment,
};
pub use descriptor::DESCRIPTOR;

/// ID of Azure's built-in Contributor role.
const CONTRIBUTOR: &str = "b24988ac-6180-42a0-ab88-20f7382dd24c";
/// The Azure resource types that the provider creates, in deletion order: each type precedes the types that it uses.
#[rustfmt::skip]
const KINDS: &[&str] = &[
    "virtualMachines", "virtualMachineScaleSets", "loadBalancers", "networkInterfaces", "publicIPAddresses", "disks",
    "virtualNetworks", "networkSecurityGroups", "routeTables", "userAssignedIdentities",
];
/// Tag that distinguishes PersistentVolume disks from boot disks, which inherit all other tags from their VM.
const CLAIM_TAG: &str = "hactl-claim";

/// The cloud provider for Microsoft Azure.
pub struct AzureProvider {
    settings: CloudSettings,
    calls: Arc<CloudApiClient>,
    token: Mutex<Option<azure_core::credentials::AccessToken>>,
    /// Held while modifying resources that several effects share: load balancers, the network security group and the
    /// route table.
    network_lock: Mutex<()>,
    /// Held while attaching a disk, because a VM can attach only one disk at a time.
    attach_lock: Mutex<()>,
    /// The root certificates against which attested documents are verified.
    roots: OnceCell<rustls::RootCertStore>,
}

/// Converts a Kubernetes zone name such as `westeurope-1` to Azure's zone list, `["1"]`.
fn zones(zone: &str) -> Value {
    json!([zone.rsplit('-').next()])
}

impl AzureProvider {
    /// Creates the Azure provider from the settings, without making any request.
    pub fn new(settings: &CloudSettings, calls: Arc<CloudApiClient>) -> Self {
        let (token, networking, attaching, roots) = Default::default();
        Self { settings: settings.clone(), calls, token, network_lock: networking, attach_lock: attaching, roots }
    }

    fn resource_group_id(&self) -> String {
        format!("/subscriptions/{}/resourceGroups/{}", self.settings.project, self.settings.cluster)
    }

    /// Returns the ID of a resource in the cluster's resource group. `kind` is a type such as `Compute/disks`.
    fn id(&self, kind: &str, name: &str) -> String {
        format!("{}/providers/Microsoft.{kind}/{name}", self.resource_group_id()).trim_end_matches('/').into()
    }

    /// Returns the ID of the cluster's only resource of this type.
    fn singleton_id(&self, kind: &str) -> String {
        self.id(kind, &self.settings.cluster)
    }

    fn subnet(&self) -> Value {
        json!({"id": format!("{}/subnets/machines", self.singleton_id("Network/virtualNetworks"))})
    }

    async fn ensure_network(&self, name: &str, network: &CloudNetwork) -> Result<()> {
        self.find_or_create(&self.resource_group_id(), json!({})).await?;
        let identity =
            self.find_or_create(&self.singleton_id("ManagedIdentity/userAssignedIdentities"), json!({})).await?;
        let principal = text(&identity, "properties.principalId");
        let role = format!(
            "/subscriptions/{}/providers/Microsoft.Authorization/roleDefinitions/{CONTRIBUTOR}",
            self.settings.project
        );
        let rights = json!({"properties": {"roleDefinitionId": role, "principalId": principal, "principalType": "ServicePrincipal"}});
        self.ensure_child(&self.id("Authorization/roleAssignments", principal), rights).await?;
        let firewall = self.find_or_create(&self.singleton_id("Network/networkSecurityGroups"), json!({})).await?;
        let routes = self.find_or_create(&self.singleton_id("Network/routeTables"), json!({})).await?;
        let subnet = json!({"addressPrefix": network.cidr, "networkSecurityGroup": {"id": firewall["id"]}, "routeTable": {"id": routes["id"]}});
        let whole = json!({"addressSpace": {"addressPrefixes": [network.cidr]}, "subnets": [{"name": "machines", "properties": subnet}]});
        self.find_or_create(&self.singleton_id("Network/virtualNetworks"), json!({"properties": whole})).await?;
        let name = format!("{name}-ssh");
        let ssh = (!network.ssh_from.is_empty())
            .then(|| load_balancers::allow_rule(&name, &network.ssh_from, ("*", "TCP", 22)));
        self.set_firewall(&name, Vec::from_iter(ssh)).await
    }

    /// Creates or updates a route, or deletes it if `properties` is `None`.
    async fn set_route(&self, name: &str, properties: Option<Value>) -> Result<()> {
        let _one = self.network_lock.lock().await;
        let id = format!("{}/routes/{name}", self.singleton_id("Network/routeTables"));
        match properties {
            Some(properties) => self.ensure_child(&id, json!({"properties": properties})).await,
            None => ignore_not_found(self.send_and_wait("DELETE", &id, Value::Null).await).map(drop),
        }
    }

    async fn ensure_disk(&self, name: &str, desired: &CloudDisk) -> Result<CloudAssignedAttributes> {
        let id = self.id("Compute/disks", name);
        let disk = if desired.id.is_empty() {
            let sku = if desired.disk_type.is_empty() { "StandardSSD_LRS" } else { &desired.disk_type };
            let properties = json!({"creationData": {"createOption": "Empty"}, "diskSizeGB": desired.gib});
            let zones = (!sku.ends_with("ZRS")).then(|| zones(&desired.zone));
            self.find_or_create(
                &id,
                json!({"sku": {"name": sku}, "zones": zones, "tags": {CLAIM_TAG: "true"}, "properties": properties}),
            )
            .await?
        } else {
            self.find(&id).await?.ok_or_else(|| disk_deleted_error(&id))?
        };
        self.detach(&disk, last_segment(&desired.instance), desired.force).await?;
        let devices =
            if desired.instance.is_empty() { Vec::new() } else { self.attach(&id, &desired.instance).await? };
        if count(&disk, "properties.diskSizeGB") < desired.gib.into() {
            self.send_and_wait("PATCH", &id, json!({"properties": {"diskSizeGB": desired.gib}})).await?;
        }
        Ok(CloudAssignedAttributes { id, devices, ..CloudAssignedAttributes::default() })
    }

    /// Attaches a disk to a VM and returns its possible device paths.
    async fn attach(&self, disk: &str, instance: &str) -> Result<Vec<String>> {
        let _one = self.attach_lock.lock().await;
        let machine = self
            .find(instance)
            .await?
            .ok_or_else(|| CloudErrorKind::Pending.with_message(format!("{instance} is gone")))?;
        let taken = items(&machine, "properties.storageProfile.dataDisks");
        let lun = match taken.iter().find(|one| text(one, "managedDisk.id").eq_ignore_ascii_case(disk)) {
            // Azure lists the disk on the VM even if attaching it failed.
            Some(attached) if rest::has_failed(&machine) => self
                .send_and_wait("POST", &format!("{instance}/reapply"), Value::Null)
                .await
                .map(|()| count(attached, "lun"))?,
            Some(attached) => count(attached, "lun"),
            None => {
                let lun = (0..).find(|lun| taken.iter().all(|one| count(one, "lun") != *lun)).unwrap_or_default();
                let attached = json!({"diskId": disk, "lun": lun, "deleteOption": "Detach"});
                self.send_and_wait(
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

    /// Detaches a disk from its VM, unless that VM is named `except`.
    async fn detach(&self, disk: &Value, except: &str, force: bool) -> Result<()> {
        let Some(holder) =
            disk["managedBy"].as_str().filter(|holder| !last_segment(holder).eq_ignore_ascii_case(except))
        else {
            return Ok(());
        };
        let detached = json!({"diskId": disk["id"], "detachOption": force.then_some("ForceDetach")});
        self.send_and_wait("POST", &format!("{holder}/attachDetachDataDisks"), json!({"dataDisksToDetach": [detached]}))
            .await
    }

    /// Lists the cluster's resources in the resource group, and tells whether the group contains others. A group that
    /// does is not deleted.
    async fn list_resource_group(&self) -> Result<(Vec<Value>, bool)> {
        let all = self.list(&format!("{}/resources", self.resource_group_id())).await?;
        let (ours, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| self.is_owned(one));
        Ok((ours, !others.is_empty()))
    }

    async fn remove_everything(&self) -> Result<()> {
        let (ours, _) = self.list_resource_group().await?;
        for kind in KINDS {
            let mut ids = Vec::from_iter(
                ours.iter().filter(|one| last_segment(text(one, "type")) == *kind).map(|one| text(one, "id")),
            );
            ids.sort_by_key(|id| last_segment(id).contains('_'));
            for some in ids.chunks(32) {
                futures::future::join_all(Vec::from_iter(some.iter().map(|id| self.delete(id))))
                    .await
                    .into_iter()
                    .collect::<Result<()>>()?;
            }
        }
        if self.list_resource_group().await?.1 { Ok(()) } else { self.delete(&self.resource_group_id()).await }
    }
}

#[async_trait::async_trait]
impl CloudProvider for AzureProvider {
    async fn instances(&self, doubted: &[String]) -> Result<Vec<CloudInstance>> {
        self.list_instances(doubted).await
    }

    async fn shape(&self, machine_type: &str) -> Result<MachineTypeInfo> {
        let CloudSettings { project, region, .. } = &self.settings;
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
        let capability = |name| {
            items(&sku, "capabilities")
                .iter()
                .find(|one| text(one, "name") == name)
                .map_or("", |one| text(one, "value"))
        };
        let shape = MachineTypeInfo {
            cores: capability("vCPUs").parse().unwrap_or(0),
            memory_mib: (capability("MemoryGB").parse().unwrap_or(0.0) * 1024.0) as u32,
            arm: capability("CpuArchitectureType") == "Arm64",
            disks: capability("MaxDataDiskCount").parse().unwrap_or(0),
            zones: open.filter_map(|zone| Some(format!("{region}-{}", zone.as_str()?))).collect(),
        };
        if shape.zones.is_empty() { Err(crate::unknown_machine_type_error(machine_type, region)) } else { Ok(shape) }
    }

    async fn ensure(&self, name: &str, resource: &DesiredCloudResource) -> Result<CloudAssignedAttributes> {
        match resource {
            DesiredCloudResource::Balancer(balancer) => return self.ensure_balancer(name, balancer).await,
            DesiredCloudResource::Machine(machine) => return self.ensure_machine(name, machine).await,
            DesiredCloudResource::Disk(disk) => return self.ensure_disk(name, disk).await,
            DesiredCloudResource::Route(route) => {
                let desired = json!({"addressPrefix": route.cidr, "nextHopType": "VirtualAppliance", "nextHopIpAddress": route.target.address});
                self.set_route(name, Some(desired)).await?;
            }
            DesiredCloudResource::Network(network) => self.ensure_network(name, network).await?,
            DesiredCloudResource::Pool(pool) => self.ensure_pool(name, pool).await?,
        }
        Ok(CloudAssignedAttributes::default())
    }

    async fn remove(&self, name: &str, resource: &DesiredCloudResource) -> Result<()> {
        match resource {
            DesiredCloudResource::Network(_) => self.remove_everything().await,
            DesiredCloudResource::Machine(_) => self.delete(&self.id("Compute/virtualMachines", name)).await,
            DesiredCloudResource::Pool(_) => self.delete(&self.id("Compute/virtualMachineScaleSets", name)).await,
            DesiredCloudResource::Balancer(balancer) => self.remove_balancer(name, balancer).await,
            DesiredCloudResource::Route(_) => self.set_route(name, None).await,
            DesiredCloudResource::Disk(desired) => {
                let Some(disk) = ignore_not_owned(self.find(&self.id("Compute/disks", name)).await)? else {
                    return Ok(());
                };
                self.detach(&disk, "", desired.force).await?;
                self.delete(text(&disk, "id")).await
            }
        }
    }

    async fn inventory(&self) -> Result<CloudInventory> {
        let mut all = CloudInventory::new();
        let (ours, is_shared) = self.list_resource_group().await?;
        let group = self.get(&self.resource_group_id()).await?.filter(|group| self.is_owned(group) && !is_shared);
        for one in ours.iter().chain(&group) {
            let kind = if one["tags"][CLAIM_TAG].is_null() { last_segment(text(one, "type")) } else { "disk" };
            all.entry(kind.into()).or_default().insert(text(one, "name").into());
        }
        Ok(all)
    }
}
