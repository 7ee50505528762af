//! EBS volumes, always encrypted.

use control::cloud_resources::model::{CloudAssignedAttributes, CloudDisk, CloudErrorKind};
use control::object::json::{items, text};
use serde_json::{Value, json};

use super::query::EC2;
use super::{AwsProvider, VOLUME, number};
use crate::{Result, disk_deleted_error, ignore_not_found, ignore_not_owned, last_segment};

impl AwsProvider {
    /// Finds an EBS volume, by ID if that is known, because its name is a tag that users can edit.
    async fn find_volume(&self, name: &str, disk: &CloudDisk) -> Result<Option<Value>> {
        match disk.id.as_str() {
            "" => self.find(&VOLUME, name).await,
            id => self.check_owned(self.describe(&VOLUME, ("volume-id", id)).await?.pop(), "volume", id),
        }
    }

    pub(super) async fn ensure_disk(&self, name: &str, disk: &CloudDisk) -> Result<CloudAssignedAttributes> {
        let kind = if disk.disk_type.is_empty() { "gp3" } else { &disk.disk_type };
        let desired = json!({"ClientToken": name, "AvailabilityZone": disk.zone, "Size": disk.gib, "VolumeType": kind, "Encrypted": true});
        let volume = match disk.id.as_str() {
            "" => self.find_or_create(&VOLUME, name, desired).await?,
            id => self.find_volume(name, disk).await?.ok_or_else(|| disk_deleted_error(id))?,
        };
        let id = text(&volume, VOLUME.id_field);
        let instance = last_segment(&disk.instance);
        self.detach(&volume, instance, disk.force).await?;
        let attachment = &volume["attachmentSet"][0];
        let state = match (text(&volume, "status"), text(attachment, "status")) {
            ("available", _) if !instance.is_empty() => self.attach(id, instance).await.map(|()| "attaching")?,
            ("available", _) | ("in-use", "attached") if number(&volume, "size") < disk.gib => {
                self.call(EC2, "ModifyVolume", json!({"VolumeId": id, "Size": disk.gib})).await.map(|_| "growing")?
            }
            ("available", _) => {
                return Ok(CloudAssignedAttributes { id: id.into(), ..CloudAssignedAttributes::default() });
            }
            ("in-use", "attached") => {
                let nitro = format!("/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_{}", id.replace('-', ""));
                return Ok(CloudAssignedAttributes {
                    id: id.into(),
                    devices: vec![nitro, text(attachment, "device").into()],
                    ..CloudAssignedAttributes::default()
                });
            }
            ("in-use", state) | (state, _) => state,
        };
        Err(CloudErrorKind::Pending.with_message(format!("volume {id} is {state}")))
    }

    async fn attach(&self, volume: &str, instance: &str) -> Result<()> {
        let _one = self.attach_lock.lock().await;
        let machine = self.describe_instances("instance-id", &[instance]).await?.pop().unwrap_or_default();
        let mut names = ('b'..='d').flat_map(|first| ('a'..='z').map(move |second| format!("/dev/xvd{first}{second}")));
        let free =
            names.find(|name| items(&machine, "blockDeviceMapping").iter().all(|taken| taken["deviceName"] != *name));
        let free = free.ok_or_else(|| {
            CloudErrorKind::QuotaExceeded.with_message(format!("{instance} has no free device name for another volume"))
        })?;
        self.call(EC2, "AttachVolume", json!({"VolumeId": volume, "InstanceId": instance, "Device": free}))
            .await
            .map(drop)
    }

    /// Detaches a volume from all instances other than `except`. Returns a `Pending` error until that is complete.
    async fn detach(&self, volume: &Value, except: &str, force: bool) -> Result<()> {
        let Some(other) = items(volume, "attachmentSet")
            .iter()
            .find(|one| one["instanceId"] != except && one["status"] != "detached")
        else {
            return Ok(());
        };
        if other["status"] == "attached" || force {
            let detached = json!({"VolumeId": volume[VOLUME.id_field], "InstanceId": other["instanceId"], "Device": other["device"], "Force": force});
            // The listed attachment may be stale: an earlier call may have detached the volume already.
            ignore_not_found(self.call(EC2, "DetachVolume", detached).await)?;
        }
        Err(CloudErrorKind::Pending.with_message(format!("volume {} is detaching", text(volume, VOLUME.id_field))))
    }

    pub(super) async fn remove_disk(&self, name: &str, disk: &CloudDisk) -> Result<()> {
        let Some(volume) = ignore_not_owned(self.find_volume(name, disk).await)? else { return Ok(()) };
        self.detach(&volume, "", disk.force).await?;
        self.delete(&VOLUME, &volume).await
    }
}
