//! EBS volumes, always encrypted.

use control::cloud::model::{Cause, Disk, Made};
use control::json::{items, text};
use serde_json::{Value, json};

use super::query::EC2;
use super::{Aws, VOLUME, number};
use crate::{Result, found, last, lost_disk, own};

impl Aws {
    /// By its id where that is known: its name is a tag that people edit.
    async fn volume(&self, name: &str, disk: &Disk) -> Result<Option<Value>> {
        match disk.id.as_str() {
            "" => self.find(&VOLUME, name).await,
            id => self.if_ours(self.describe(&VOLUME, ("volume-id", id)).await?.pop(), "volume", id),
        }
    }

    pub(super) async fn ensure_disk(&self, name: &str, disk: &Disk) -> Result<Made> {
        let kind = if disk.disk_type.is_empty() { "gp3" } else { &disk.disk_type };
        let wanted = json!({"ClientToken": name, "AvailabilityZone": disk.zone, "Size": disk.gib, "VolumeType": kind, "Encrypted": true});
        let volume = match disk.id.as_str() {
            "" => self.find_or_make(&VOLUME, name, wanted).await?,
            id => self.volume(name, disk).await?.ok_or_else(|| lost_disk(id))?,
        };
        let (id, instance) = (text(&volume, VOLUME.id), last(&disk.instance));
        self.detach(&volume, instance, disk.force).await?;
        let attachment = &volume["attachmentSet"][0];
        let state = match (text(&volume, "status"), text(attachment, "status")) {
            ("available", _) if !instance.is_empty() => self.attach(id, instance).await.map(|()| "attaching")?,
            ("available", _) | ("in-use", "attached") if number(&volume, "size") < disk.gib => {
                self.call(EC2, "ModifyVolume", json!({"VolumeId": id, "Size": disk.gib})).await.map(|_| "growing")?
            }
            ("available", _) => return Ok(Made { id: id.into(), ..Made::default() }),
            ("in-use", "attached") => {
                let nitro = format!("/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_{}", id.replace('-', ""));
                return Ok(Made {
                    id: id.into(),
                    devices: vec![nitro, text(attachment, "device").into()],
                    ..Made::default()
                });
            }
            ("in-use", state) | (state, _) => state,
        };
        Err(Cause::Pending.because(format!("volume {id} is {state}")))
    }

    async fn attach(&self, volume: &str, instance: &str) -> Result<()> {
        let _one = self.attaching.lock().await;
        let machine = self.describe_instances("instance-id", &[instance]).await?.pop().unwrap_or_default();
        let mut names = ('b'..='d').flat_map(|first| ('a'..='z').map(move |second| format!("/dev/xvd{first}{second}")));
        let free =
            names.find(|name| items(&machine, "blockDeviceMapping").iter().all(|taken| taken["deviceName"] != *name));
        let free = free.ok_or_else(|| Cause::QuotaExceeded.because(format!("{instance} takes no more volumes")))?;
        self.call(EC2, "AttachVolume", json!({"VolumeId": volume, "InstanceId": instance, "Device": free}))
            .await
            .map(drop)
    }

    /// Done when no instance but this one has it.
    async fn detach(&self, volume: &Value, but: &str, force: bool) -> Result<()> {
        let Some(other) =
            items(volume, "attachmentSet").iter().find(|one| one["instanceId"] != but && one["status"] != "detached")
        else {
            return Ok(());
        };
        if other["status"] == "attached" || force {
            let detached = json!({"VolumeId": volume[VOLUME.id], "InstanceId": other["instanceId"], "Device": other["device"], "Force": force});
            // The list may be older than an earlier call of this.
            found(self.call(EC2, "DetachVolume", detached).await)?;
        }
        Err(Cause::Pending.because(format!("volume {} is detaching", text(volume, VOLUME.id))))
    }

    pub(super) async fn remove_disk(&self, name: &str, disk: &Disk) -> Result<()> {
        let Some(volume) = own(self.volume(name, disk).await)? else { return Ok(()) };
        self.detach(&volume, "", disk.force).await?;
        self.delete(&VOLUME, &volume).await
    }
}
