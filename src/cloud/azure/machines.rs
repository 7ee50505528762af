//! Azure virtual machines, and pools as flexible scale sets, whose members are ordinary VMs. A VM's network interface,
//! address and boot disk are created and deleted with it.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudErrorKind, CloudInstance, CloudInstancePool, CloudMachineSpec,
};
use control::object::json::{count, items, text};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::rest::has_failed;
use super::{AzureProvider, zones};
use crate::{Result, last_segment};

pub(super) const MACHINES: &str = "Compute/virtualMachines";
const ADMIN: &str = "hactl";

/// Generates an SSH public key and discards its private key, because Azure requires a key for every VM. The user's key
/// is installed through user data.
fn throwaway_ssh_key() -> Result<String> {
    let made = Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new())
        .ok()
        .and_then(|key| Ed25519KeyPair::from_pkcs8(key.as_ref()).ok());
    let pair = made.ok_or_else(|| CloudErrorKind::Unavailable.with_message("failed to generate a random SSH key"))?;
    Ok(format!(
        "ssh-ed25519 {}",
        BASE64_STANDARD.encode([b"\0\0\0\x0bssh-ed25519\0\0\0\x20", pair.public_key().as_ref()].concat())
    ))
}

/// Returns the name of a machine's scale set; it is empty for a master.
pub(super) fn pool_of(machine: &Value) -> String {
    last_segment(text(machine, "properties.virtualMachineScaleSet.id")).to_lowercase()
}

impl AzureProvider {
    /// Lists the cluster's VMs. Azure reports the power state for only one VM per request, so it is read only for the
    /// given IDs.
    pub(super) async fn list_instances(&self, doubted: &[String]) -> Result<Vec<CloudInstance>> {
        let mut machines = self.list(&self.id(MACHINES, "")).await?;
        machines.retain(|one| self.is_owned(one) && doubted.iter().all(|id| one["name"] != last_segment(id)));
        for id in doubted {
            machines.extend(self.get(&format!("{}?$expand=instanceView", self.id(MACHINES, last_segment(id)))).await?);
        }
        let by = |path, all: Vec<Value>| {
            BTreeMap::from_iter(all.into_iter().map(|one| (text(&one, path).to_lowercase(), one)))
        };
        let interfaces =
            by("properties.virtualMachine.id", self.list(&self.id("Network/networkInterfaces", "")).await?);
        let addresses = by("id", self.list(&self.id("Network/publicIPAddresses", "")).await?);
        let instance = |machine: &Value| {
            let interface = interfaces
                .get(&text(machine, "id").to_lowercase())
                .map_or(&Value::Null, |one| &one["properties"]["ipConfigurations"][0]);
            let public = addresses.get(&text(interface, "properties.publicIPAddress.id").to_lowercase());
            let power = items(machine, "properties.instanceView.statuses")
                .iter()
                .find_map(|one| text(one, "code").strip_prefix("PowerState/"));
            let stopped = matches!(power, Some("stopped" | "deallocated"));
            CloudInstance {
                id: format!("azure://{}", self.id(MACHINES, text(machine, "name"))),
                name: crate::metadata::node_name(text(machine, "name")),
                pool: pool_of(machine),
                zone: format!("{}-{}", self.settings.region, machine["zones"][0].as_str().unwrap_or("0")),
                machine_type: text(machine, "properties.hardwareProfile.vmSize").into(),
                address: text(interface, "properties.privateIPAddress").into(),
                public_address: public.map_or("", |public| text(public, "properties.ipAddress")).into(),
                stopping: stopped
                    || matches!(power, Some("stopping" | "deallocating"))
                    || text(machine, "properties.provisioningState") == "Deleting",
                stopped,
            }
        };
        Ok(machines.iter().map(instance).collect())
    }

    /// Returns the properties common to a VM and a scale set's VM profile. `naming` is the field for the host name.
    fn profile(&self, name: &str, naming: &str, machine: &CloudMachineSpec) -> Result<Value> {
        let image = if machine.image.is_empty() { "Debian:debian-12:12-gen2:latest" } else { &machine.image };
        let image = match Vec::from_iter(image.split(':'))[..] {
            [publisher, offer, sku, version] => {
                json!({"publisher": publisher, "offer": offer, "sku": sku, "version": version})
            }
            _ => json!({"id": image}),
        };
        let disk = json!({"createOption": "FromImage", "deleteOption": "Delete", "diskSizeGB": machine.disk_gib, "managedDisk": {"storageAccountType": "Premium_LRS"}});
        let key = json!({"path": format!("/home/{ADMIN}/.ssh/authorized_keys"), "keyData": throwaway_ssh_key()?});
        let public = json!({"name": name, "sku": {"name": "Standard"}, "properties": {"deleteOption": "Delete"}});
        let address = json!({"name": "primary", "properties": {"primary": true, "subnet": self.subnet(), "publicIPAddressConfiguration": public}});
        let interface = json!({"primary": true, "deleteOption": "Delete", "enableIPForwarding": true, "ipConfigurations": [address]});
        Ok(json!({
            "storageProfile": {"imageReference": image, "osDisk": disk},
            "osProfile": {
                naming: name,
                "adminUsername": ADMIN,
                "customData": BASE64_STANDARD.encode(&machine.user_data),
                "linuxConfiguration": {"disablePasswordAuthentication": true, "ssh": {"publicKeys": [key]}},
            },
            "networkProfile": {
                "networkApiVersion": "2022-11-01",
                "networkInterfaceConfigurations": [{"name": name, "properties": interface}],
            },
            "priority": machine.spot.then_some("Spot"),
            "evictionPolicy": machine.spot.then_some("Delete"),
        }))
    }

    pub(super) async fn ensure_machine(
        &self,
        name: &str,
        machine: &CloudMachineSpec,
    ) -> Result<CloudAssignedAttributes> {
        let id = self.id(MACHINES, name);
        let mut properties = self.profile(name, "computerName", machine)?;
        properties["hardwareProfile"] = json!({"vmSize": machine.machine_type});
        let identity = json!({"type": "UserAssigned", "userAssignedIdentities": {self.singleton_id("ManagedIdentity/userAssignedIdentities"): {}}});
        if has_failed(
            &self
                .find_or_create(
                    &id,
                    json!({"zones": zones(&machine.zone), "identity": identity, "properties": properties}),
                )
                .await?,
        ) {
            self.send_and_wait("POST", &format!("{id}/reapply"), Value::Null).await?;
        }
        Ok(CloudAssignedAttributes { id: format!("azure://{id}"), ..CloudAssignedAttributes::default() })
    }

    /// Ensures a scale set. Azure lowers its capacity automatically for each VM that is deleted.
    pub(super) async fn ensure_pool(&self, name: &str, pool: &CloudInstancePool) -> Result<()> {
        for id in &pool.to_terminate {
            self.delete(id).await?;
        }
        let id = self.id("Compute/virtualMachineScaleSets", name);
        let sku = json!({"name": pool.machine.machine_type, "capacity": pool.size});
        let profile = self.profile(name, "computerNamePrefix", &pool.machine)?;
        let properties =
            json!({"orchestrationMode": "Flexible", "platformFaultDomainCount": 1, "virtualMachineProfile": profile});
        let set = self
            .find_or_create(&id, json!({"sku": sku, "zones": zones(&pool.machine.zone), "properties": properties}))
            .await?;
        if count(&set, "sku.capacity") < pool.size.into() {
            self.send_and_wait("PATCH", &id, json!({"sku": sku})).await
        } else {
            Ok(())
        }
    }
}
