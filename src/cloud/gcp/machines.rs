//! Instances, and pools as managed instance groups. Those repair nothing: Google would give a new machine the name of the old.

use control::cloud::model::{Cause, Instance, Machine, Made, Pool};
use control::json::{size, text};
use serde_json::{Value, json};

use super::Gcp;
use super::accounts::{MASTERS, NODES};
use super::rest::{Drift, problem};
use crate::{CLUSTER_TAG, POOL_TAG, Result, last};

impl Gcp {
    pub(super) fn read_instance(&self, found: &Value) -> Instance {
        let (name, zone, state, interface) =
            (text(found, "name"), last(text(found, "zone")), text(found, "status"), &found["networkInterfaces"][0]);
        Instance {
            id: format!("gce://{}/{zone}/{name}", self.settings.project),
            name: name.into(),
            pool: text(&found["labels"], POOL_TAG).into(),
            zone: zone.into(),
            machine_type: last(text(found, "machineType")).into(),
            address: text(interface, "networkIP").into(),
            public_address: text(&interface["accessConfigs"][0], "natIP").into(),
            stopping: state.contains("STOP") || state.starts_with("SUSPEND") || state == "TERMINATED",
            stopped: matches!(state, "STOPPED" | "TERMINATED"),
        }
    }

    /// Of an instance, or of the template of a pool, which names types without their zone.
    fn properties(&self, machine: &Machine, pool: Option<&str>) -> Value {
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
            // A cluster from an earlier version may have no accounts of its own.
            (false, None) => Some(account("default", "compute")),
            (false, Some(_)) => None,
        };
        json!({
            "description": self.mark(),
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

    pub(super) async fn ensure_machine(&self, name: &str, machine: &Machine) -> Result<Made> {
        let made = self
            .keep(&self.zonal(&machine.zone, "instances"), name, Drift::Leave, self.properties(machine, None))
            .await?;
        Ok(Made { id: self.read_instance(&made).id, ..Made::default() })
    }

    pub(super) async fn ensure_pool(&self, name: &str, pool: &Pool) -> Result<()> {
        let template = json!({"properties": self.properties(&pool.machine, Some(name))});
        let template = self.keep(&self.global("instanceTemplates"), name, Drift::Leave, template).await?;
        let group = json!({
            "baseInstanceName": name,
            "instanceTemplate": template["selfLink"],
            "targetSize": pool.size,
            "instanceLifecyclePolicy": {"defaultActionOnFailure": "DO_NOTHING"},
        });
        let group =
            self.keep(&self.zonal(&pool.machine.zone, "instanceGroupManagers"), name, Drift::Leave, group).await?;
        let link = text(&group, "selfLink");
        let mut members = self.list("POST", &format!("{link}/listManagedInstances"), "").await?;
        members.retain(|one| one["currentAction"] != "DELETING");
        let (staying, ended) = sort_out(members, pool);
        if !ended.is_empty() {
            let links = Vec::from_iter(ended.iter().map(|one| &one["instance"]));
            self.change(
                "POST",
                &format!("{link}/deleteInstances"),
                json!({"instances": links, "skipInstancesOnValidationError": true}),
            )
            .await?;
            return Err(Cause::Pending.because(format!("{name} has ended instances")));
        }
        if size(&group, "targetSize") < pool.size as usize {
            return self.change("POST", &format!("{link}/resize?size={}", pool.size), Value::Null).await;
        }
        let failed = staying
            .iter()
            .filter(|one| one["instanceStatus"].is_null())
            .find_map(|one| one["lastAttempt"].get("errors"));
        failed.map_or(Ok(()), |errors| Err(problem(400, errors)))
    }
}

/// Those that stay, and those that go: the doomed, the places of deleted ones, and places not yet filled that are too many.
fn sort_out(members: Vec<Value>, pool: &Pool) -> (Vec<Value>, Vec<Value>) {
    let is_empty = |one: &Value| one["instanceStatus"].is_null();
    let is_doomed = |one: &Value| pool.doomed.iter().any(|id| last(id) == last(text(one, "instance")));
    let (mut ended, mut staying): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|one| is_doomed(one) || is_empty(one) && one["currentAction"] == "NONE");
    staying.sort_by_key(is_empty);
    while staying.len() > pool.size as usize
        && let Some(surplus) = staying.pop_if(|one| is_empty(one))
    {
        ended.push(surplus);
    }
    (staying, ended)
}
