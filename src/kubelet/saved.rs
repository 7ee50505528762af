//! What the node keeps on disk: the assignment it follows and what it cannot find out again about its pods.
//!
//! One sealed file, written whole. Invariant: a file that was written is complete; one that does not open (other key, damage) is
//! put aside with a message, and the node starts without it: containers are adopted from the engine all the same.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PodStatus, ResourceRequirements};
use rpc::pki::files::write_private;
use rpc::pki::seal::SealKey;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::admission::NodeFit;
use crate::history::ContainerHistory;
use crate::plan::Ending;
use crate::pulled::Pulled;
use crate::tokens::Held;
use crate::verdict::End;

/// One assigned object.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Object {
    pub resource: String,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub revision: u64,
    /// Shared with every snapshot of the state, which is taken at each change.
    pub json: Arc<serde_json::value::RawValue>,
    /// Set for a pending pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_fit: Option<NodeFit>,
}

/// The properties by which NetworkPolicies select a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyIdentity {
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
}

/// What the node must remember of one pod.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PodRecord {
    pub address: Option<std::net::Ipv4Addr>,
    /// The policies that are older than it have been enforced here.
    #[serde(default)]
    pub policed: bool,
    /// Keeps the policies of a pod that still terminates after its object is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy_identity: Option<PolicyIdentity>,
    #[serde(default)]
    pub containers: ContainerHistory,
    /// It has ended for good and never starts again.
    pub finished: bool,
    /// It did so because its time was over.
    #[serde(default)]
    pub exceeded: bool,
    /// How this node ended it, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<End>,
    /// Its part of the node.
    #[serde(default)]
    pub allocation: Option<crate::allocation::Allocation>,
    /// The resources that containers were given in place, by id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resized: BTreeMap<String, ResourceRequirements>,
    /// The last status computed.
    pub status: Option<PodStatus>,
    /// How often each container was started again, should the containers that say so be removed by hand.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attempts: BTreeMap<String, u32>,
    /// Containers whose postStart hook has ended, by id.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub post_started: BTreeSet<String>,
    /// How far the ends of running containers are, by id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub endings: BTreeMap<String, Ending>,
    /// The tokens of its volumes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: BTreeMap<String, Held>,
}

impl PodRecord {
    pub fn has_said_how_it_ended(&self) -> bool {
        matches!(self.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
    }

    /// What it takes of the node. The scheduler gives that away as soon as it hears of the end, of a deleted pod too.
    pub fn takes(&self) -> Option<crate::allocation::Amounts> {
        Some(self.allocation.as_ref().filter(|_| !self.finished && !self.has_said_how_it_ended())?.total)
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Saved {
    pub epoch: u64,
    /// As a master of that epoch gave it, for masters of earlier ones.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub epoch_proof: String,
    pub revision: u64,
    pub pod_cidr: String,
    pub boot_id: String,
    pub masters: Vec<String>,
    /// The addresses by which the node has last reached masters, the most recent first.
    #[serde(default)]
    pub reached_masters: Vec<String>,
    #[serde(default)]
    pub machine: crate::node_claim::SavedMachine,
    pub objects: Vec<Object>,
    pub pods: BTreeMap<String, PodRecord>,
    #[serde(default)]
    pub images: Pulled,
}

/// A checkpoint with no more objects than this, in bytes, is written as often as it changes.
const UNTHROTTLED_BYTES: usize = 4 << 20;
/// The disk bandwidth for the bytes beyond that.
const WRITE_BYTES_PER_SECOND: u32 = 16 << 20;

impl Saved {
    /// Returns how long to wait before the next write, so that large ConfigMaps cannot keep the disk busy.
    pub fn pause_after_write(&self) -> Option<std::time::Duration> {
        let bytes: usize = self.objects.iter().map(|object| object.json.get().len()).sum();
        let excess = bytes.checked_sub(UNTHROTTLED_BYTES)?;
        Some(std::time::Duration::from_secs(excess as u64) / WRITE_BYTES_PER_SECOND)
    }
}

pub struct Store {
    path: PathBuf,
    key: SealKey,
}

impl Store {
    pub fn open(data_dir: &Path) -> Result<Store, Error> {
        let dir = data_dir.join("kubelet");
        let key = SealKey::kept_in(&dir.join("key")).map_err(|error| Error::Invalid(error.to_string()))?;
        Ok(Store { path: dir.join("saved"), key })
    }

    /// What was saved last; nothing on a new node.
    pub fn load(&self) -> Saved {
        let Ok(sealed) = std::fs::read(&self.path) else {
            return Saved::default();
        };
        let opened = self.key.open(&sealed, &self.path.display().to_string()).map_err(|e| e.to_string());
        match opened.and_then(|plain| serde_json::from_slice(&plain).map_err(|e| e.to_string())) {
            Ok(saved) => saved,
            Err(error) => {
                let aside = self.path.with_extension("damaged");
                tracing::error!(%error, aside = %aside.display(), "the saved assignment cannot be read and was put aside; waiting for the masters");
                // Without it the file would only be overwritten later.
                let _ = std::fs::rename(&self.path, &aside);
                Saved::default()
            }
        }
    }

    pub fn save(&self, saved: &Saved) -> Result<(), Error> {
        let plain = serde_json::to_vec(saved).map_err(|e| Error::Invalid(e.to_string()))?;
        let sealed = self.key.seal(&plain).map_err(|e| Error::Invalid(e.to_string()))?;
        write_private(&self.path, &sealed).map_err(|e| Error::Invalid(e.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survives_and_hides() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(dir.path()).expect("a store");
        assert_eq!(store.load().revision, 0);
        let json = serde_json::value::RawValue::from_string("{\"password\":\"hunter2\"}".to_owned()).expect("json");
        let object = Object {
            resource: "secrets".to_owned(),
            namespace: "default".to_owned(),
            name: "s".to_owned(),
            uid: "u".to_owned(),
            revision: 3,
            json: Arc::from(json),
            node_fit: None,
        };
        let saved = Saved { revision: 7, objects: vec![object], ..Saved::default() };
        store.save(&saved).expect("saved");
        let path = dir.path().join("kubelet/saved");
        let bytes = std::fs::read(&path).expect("a file");
        assert!(!bytes.windows(7).any(|part| part == b"hunter2"));
        let again = Store::open(dir.path()).expect("a store").load();
        assert_eq!((again.revision, again.objects.len()), (7, 1));
        let mut damaged = bytes;
        damaged[40] ^= 1;
        std::fs::write(&path, damaged).expect("written");
        assert_eq!(store.load().revision, 0);
        assert!(dir.path().join("kubelet/saved.damaged").exists());
    }
}
