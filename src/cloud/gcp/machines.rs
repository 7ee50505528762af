//! Compute Engine instances, and pools as managed instance groups. Automatic repair is off, because Google would give
//! the replacement instance the name of the old one.

use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudErrorKind, CloudInstance, CloudInstancePool, CloudMachineSpec,
};
use control::object::json::{size, text};
use serde_json::{Value, json};

use super::GcpProvider;
use super::rest::{DriftPolicy, parse_error};
use super::service_accounts::{MASTERS, NODES};
use crate::{CLUSTER_TAG, POOL_TAG, Result, last_segment};

impl GcpProvider {
    pub(super) fn parse_instance(&self, found: &Value) -> CloudInstance {
        let name = text(found, "name");
        let zone = last_segment(text(found, "zone"));
        let state = text(found, "status");
        let interface = &found["networkInterfaces"][0];
        CloudInstance {
            id: format!("gce://{}/{zone}/{name}", self.settings.project),
            name: name.into(),
            pool: text(&found["labels"], POOL_TAG).into(),
            zone: zone.into(),
            machine_type: last_segment(text(found, "machineType")).into(),
            address: text(interface, "networkIP").into(),
            public_address: text(&interface["accessConfigs"][0], "natIP").into(),
            stopping: state.contains("STOP") || state.starts_with("SUSPEND") || state == "TERMINATED",
            stopped: matches!(state, "STOPPED" | "TERMINATED"),
        }
    }

    /// Returns the properties of an instance, or of a pool's instance template, which names machine and disk types
    /// without a zone.
    fn properties(&self, machine: &CloudMachineSpec, pool: Option<&str>) -> Value {
        let kind = |collection, name: &str| {
            if pool.is_some() { name.to_owned() } else { self.zonal(&machine.zone, &format!("{collection}/{name}")) }
        };
        let image = if machine.image.is_empty() {
            "projects/debian-cloud/global/images/family/debian-12"
        } else {
            &machine.image
        };
        let disk = json!({"sourceImage": image, "diskSizeGb": machine.disk_gib.to_string(), "diskType": kind("diskTypes", "pd-balanced")});
        let spot = json!({"provisioningModel": "SPOT", "instanceTerminationAction": "STOP", "automaticRestart": false, "onHostMaintenance": "TERMINATE"});
        let account = |email: &str, scope: &str| {
            let scope = format!("https://www.googleapis.com/auth/{scope}");
            json!([{"email": email, "scopes": [scope]}])
        };
        let accounts = match (machine.instance_identity, pool) {
            (true, None) => Some(account(&self.account_email(MASTERS), "compute")),
            (true, Some(_)) => Some(account(&self.account_email(NODES), "userinfo.email")),
            (false, None) => Some(account("default", "compute")),
            (false, Some(_)) => None,
        };
        json!({
            "description": self.owner_marker(),
            "labels": {CLUSTER_TAG: self.settings.cluster, POOL_TAG: pool},
            "machineType": kind("machineTypes", &machine.machine_type),
            "canIpForward": true,
            "disks": [{"boot": true, "autoDelete": true, "initializeParams": disk}],
            "networkInterfaces": [{"subnetwork": self.subnetwork(), "accessConfigs": [{"type": "ONE_TO_ONE_NAT"}]}],
            "metadata": {"items": [{"key": "startup-script", "value": machine.user_data}]},
            "scheduling": machine.spot.then_some(spot),
            "serviceAccounts": accounts,
        })
    }

    pub(super) async fn ensure_machine(
        &self,
        name: &str,
        machine: &CloudMachineSpec,
    ) -> Result<CloudAssignedAttributes> {
        let made = self
            .ensure_resource(
                &self.zonal(&machine.zone, "instances"),
                name,
                DriftPolicy::Leave,
                self.properties(machine, None),
            )
            .await?;
        Ok(CloudAssignedAttributes { id: self.parse_instance(&made).id, ..CloudAssignedAttributes::default() })
    }

    pub(super) async fn ensure_pool(&self, name: &str, pool: &CloudInstancePool) -> Result<()> {
        let template = json!({"properties": self.properties(&pool.machine, Some(name))});
        let template =
            self.ensure_resource(&self.global("instanceTemplates"), name, DriftPolicy::Leave, template).await?;
        let group = json!({
            "baseInstanceName": name,
            "instanceTemplate": template["selfLink"],
            "targetSize": pool.size,
            "instanceLifecyclePolicy": {"defaultActionOnFailure": "DO_NOTHING"},
        });
        let group = self
            .ensure_resource(&self.zonal(&pool.machine.zone, "instanceGroupManagers"), name, DriftPolicy::Leave, group)
            .await?;
        let link = text(&group, "selfLink");
        let mut members = self.list("POST", &format!("{link}/listManagedInstances"), "").await?;
        members.retain(|one| one["currentAction"] != "DELETING");
        let (staying, to_delete) = partition_members(members, pool);
        if !to_delete.is_empty() {
            let links = Vec::from_iter(to_delete.iter().map(|one| &one["instance"]));
            self.send_and_wait(
                "POST",
                &format!("{link}/deleteInstances"),
                json!({"instances": links, "skipInstancesOnValidationError": true}),
            )
            .await?;
            return Err(CloudErrorKind::Pending.with_message(format!("{name} is deleting instances")));
        }
        if size(&group, "targetSize") < pool.size as usize {
            return self.send_and_wait("POST", &format!("{link}/resize?size={}", pool.size), Value::Null).await;
        }
        let failed = staying
            .iter()
            .filter(|one| one["instanceStatus"].is_null())
            .find_map(|one| one["lastAttempt"].get("errors"));
        failed.map_or(Ok(()), |errors| Err(parse_error(400, errors)))
    }
}

/// Splits the members of an instance group into those to keep and those to delete. The latter are instances marked for
/// deletion, slots of deleted instances, and surplus slots that have no instance yet.
fn partition_members(members: Vec<Value>, pool: &CloudInstancePool) -> (Vec<Value>, Vec<Value>) {
    let is_empty = |one: &Value| one["instanceStatus"].is_null();
    let is_doomed =
        |one: &Value| pool.to_terminate.iter().any(|id| last_segment(id) == last_segment(text(one, "instance")));
    let (mut to_delete, mut staying): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|one| is_doomed(one) || is_empty(one) && one["currentAction"] == "NONE");
    staying.sort_by_key(is_empty);
    while staying.len() > pool.size as usize
        && let Some(surplus) = staying.pop_if(|one| is_empty(one))
    {
        to_delete.push(surplus);
    }
    (staying, to_delete)
}
