//! Builds the requests to a CSI driver from a pod, its volume and the CSIDriver object, like `pkg/volume/csi`.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use rpc::csi;
use rpc::csi::node_service_capability::rpc::Type as NodeCapability;
use rpc::csi::volume_capability::access_mode::Mode;
use rpc::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use serde::Deserialize;
use serde_json::{Value, json};

use super::client::RegisteredCsiDriver;
use super::records::CsiVolumeRecord;
use super::{CsiError, sha256};
use crate::client::tokens::TokenClient;
use crate::spec::token::{DEFAULT_EXPIRATION_SECONDS, ProjectedTokenSpec};
use crate::spec::{podspec, security};
use crate::store::Store;
use crate::volumes::plugins::BoundVolume;

/// Pseudo resource name under which the masters assign the Secrets that PersistentVolumes name.
const VOLUME_SECRETS: &str = "volumesecrets";
/// The key of a pod's ServiceAccount tokens in a request's `volume_context` or `secrets`.
pub const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";
/// Time for which a token request is retried while the masters elect a leader.
const TOKEN_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The fields of a CSIDriver's spec that the kubelet uses. The default stands for a driver without that object.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CsiDriverSpec {
    attach_required: Option<bool>,
    fs_group_policy: Option<String>,
    pod_info_on_mount: Option<bool>,
    requires_republish: Option<bool>,
    service_account_token_in_secrets: Option<bool>,
    token_requests: Option<Vec<CsiTokenRequest>>,
    volume_lifecycle_modes: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CsiTokenRequest {
    audience: Option<String>,
    expiration_seconds: Option<i64>,
}

#[derive(Deserialize)]
struct CsiDriverObject {
    spec: CsiDriverSpec,
}

/// Builds the requests for one volume of one pod.
pub struct CsiRequestBuilder<'a> {
    /// The driver that gets the requests.
    pub driver: Arc<RegisteredCsiDriver>,
    /// The volume and its pod.
    pub volume: &'a BoundVolume,
    source: &'a core::CSIPersistentVolumeSource,
    store: &'a Store,
    spec: CsiDriverSpec,
}

/// Returns a path as a request holds it, or an empty string for none.
pub fn path_text(path: Option<&Path>) -> String {
    path.map(|path| path.to_string_lossy().into_owned()).unwrap_or_default()
}

impl<'a> CsiRequestBuilder<'a> {
    /// Creates the builder for a volume with this source.
    ///
    /// # Errors
    /// Fails if the CSIDriver does not allow this kind of volume.
    pub fn new(
        store: &'a Store,
        driver: Arc<RegisteredCsiDriver>,
        volume: &'a BoundVolume,
        source: &'a core::CSIPersistentVolumeSource,
    ) -> Result<Self, CsiError> {
        let object = store.parse::<CsiDriverObject>("csidrivers", "", &source.driver);
        let builder = Self { driver, volume, source, store, spec: object.map(|one| one.spec).unwrap_or_default() };
        let mode = builder.lifecycle_mode();
        let modes = builder.spec.volume_lifecycle_modes.as_ref();
        if modes.map_or(mode == "Persistent", |modes| modes.iter().any(|allowed| allowed == mode)) {
            return Ok(builder);
        }
        Err(CsiError::LifecycleMode { mode, driver: source.driver.clone() })
    }

    fn is_inline(&self) -> bool {
        self.volume.claim.is_none()
    }

    fn lifecycle_mode(&self) -> &'static str {
        if self.is_inline() { "Ephemeral" } else { "Persistent" }
    }

    /// Returns whether the volume needs a VolumeAttachment.
    pub fn is_attachable(&self) -> bool {
        !self.is_inline() && self.spec.attach_required != Some(false)
    }

    /// Returns whether the volume needs `NodeStageVolume`.
    pub fn is_staged(&self) -> bool {
        !self.is_inline() && self.driver.has(NodeCapability::StageUnstageVolume)
    }

    /// Returns whether the driver wants `NodePublishVolume` periodically.
    pub fn requires_republish(&self) -> bool {
        self.spec.requires_republish == Some(true)
    }

    /// Returns whether the kubelet gives the volume's files to the pod's `fsGroup`.
    pub fn applies_fs_group(&self) -> bool {
        if self.volume.read_only || self.volume.is_block() || self.driver.has(NodeCapability::VolumeMountGroup) {
            return false;
        }
        match self.spec.fs_group_policy.as_deref() {
            Some("File") => true,
            Some("None") => false,
            _ => {
                let mut modes = self.volume.spec.access_modes.iter().flatten();
                let is_exclusive = self.is_inline() || modes.any(|mode| mode.starts_with("ReadWriteOnce"));
                is_exclusive && self.source.fs_type.as_ref().is_some_and(|fs_type| !fs_type.is_empty())
            }
        }
    }

    /// Returns the name of the volume's VolumeAttachment for this node.
    pub fn attachment_name(&self) -> String {
        let core::CSIPersistentVolumeSource { volume_handle, driver, .. } = self.source;
        format!("csi-{}", sha256(&format!("{volume_handle}{driver}{}", self.volume.node_name)))
    }

    /// Returns what the attacher has passed on to the node, or `None` while the volume is not attached. The masters
    /// assign a VolumeAttachment only once the Node's `volumesInUse` protects it from being detached.
    pub fn publish_context(&self) -> Option<HashMap<String, String>> {
        if !self.is_attachable() {
            return Some(HashMap::new());
        }
        let attachment: Value = self.store.parse("volumeattachments", "", &self.attachment_name())?;
        let status = attachment.get("status").filter(|status| status["attached"] == true)?;
        let entries = status["attachmentMetadata"].as_object().into_iter().flatten();
        Some(entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect())
    }

    /// Returns the contents of `vol_data.json`.
    pub fn description(&self) -> String {
        json!({
            "attachmentID": self.attachment_name(),
            "driverName": self.source.driver,
            "nodeName": self.volume.node_name,
            "specVolID": self.volume.metadata.name,
            "volumeHandle": self.source.volume_handle,
            "volumeLifecycleMode": self.lifecycle_mode(),
        })
        .to_string()
    }

    fn capability(&self) -> Option<csi::VolumeCapability> {
        let counts_writers = self.driver.has(NodeCapability::SingleNodeMultiWriter);
        let mode = match self.volume.spec.access_modes.iter().flatten().next().map(String::as_str) {
            Some("ReadOnlyMany") => Mode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => Mode::MultiNodeMultiWriter,
            Some("ReadWriteOncePod") if counts_writers => Mode::SingleNodeSingleWriter,
            _ if counts_writers => Mode::SingleNodeMultiWriter,
            _ => Mode::SingleNodeWriter,
        };
        let access_mode = Some(AccessMode { mode: mode.into() });
        if self.volume.is_block() {
            return Some(csi::VolumeCapability { access_mode, access_type: Some(AccessType::Block(BlockVolume {})) });
        }

        let takes_group = self.driver.has(NodeCapability::VolumeMountGroup);
        let group = if takes_group { security::fs_group(&self.volume.pod) } else { None };
        let mount = MountVolume {
            fs_type: self.source.fs_type.clone().unwrap_or_default(),
            mount_flags: crate::volumes::plugins::nfs::mount_options(self.volume),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        Some(csi::VolumeCapability { access_mode, access_type: Some(AccessType::Mount(mount)) })
    }

    fn secrets(&self, reference: Option<&core::SecretReference>) -> Result<HashMap<String, String>, CsiError> {
        let Some(core::SecretReference { namespace, name }) = reference else { return Ok(HashMap::new()) };
        let namespace = namespace.as_deref().unwrap_or_default();
        let name = name.as_deref().unwrap_or_default();
        let failed = |reason| CsiError::Secret { namespace: namespace.to_owned(), name: name.to_owned(), reason };
        let resource = if self.is_inline() { "secrets" } else { VOLUME_SECRETS };
        let secret: core::Secret = self.store.object(resource, namespace, name).ok_or_else(|| failed("not found"))?;
        let entries =
            secret.data.into_iter().flatten().map(|(key, value)| Some((key, String::from_utf8(value.0).ok()?)));
        entries.collect::<Option<_>>().ok_or_else(|| failed("has a value that is not valid UTF-8"))
    }

    fn attributes(&self) -> HashMap<String, String> {
        self.source.volume_attributes.clone().into_iter().flatten().collect()
    }

    /// Returns the request for `NodeStageVolume`.
    ///
    /// # Errors
    /// Fails if the Secret is not usable.
    pub fn stage(
        &self,
        record: &CsiVolumeRecord,
        publish_context: HashMap<String, String>,
    ) -> Result<csi::NodeStageVolumeRequest, CsiError> {
        Ok(csi::NodeStageVolumeRequest {
            volume_id: record.handle.clone(),
            publish_context,
            staging_target_path: path_text(record.staging_path.as_deref()),
            volume_capability: self.capability(),
            secrets: self.secrets(self.source.node_stage_secret_ref.as_ref())?,
            volume_context: self.attributes(),
        })
    }

    /// Returns the request for `NodePublishVolume`, with new tokens if the driver asks for any.
    ///
    /// # Errors
    /// Fails if the Secret is not usable or a token is not issued.
    pub async fn publish(
        &self,
        record: &CsiVolumeRecord,
        publish_context: HashMap<String, String>,
        tokens: &TokenClient,
    ) -> Result<csi::NodePublishVolumeRequest, CsiError> {
        let pod = &self.volume.pod;
        let mut secrets = self.secrets(self.source.node_publish_secret_ref.as_ref())?;
        let mut volume_context = self.attributes();
        if self.spec.pod_info_on_mount == Some(true) {
            let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
            let info = [
                ("pod.name", podspec::name(pod)),
                ("pod.namespace", podspec::namespace(pod)),
                ("pod.uid", podspec::uid(pod)),
                ("serviceAccount.name", account.unwrap_or_default()),
                ("ephemeral", if self.is_inline() { "true" } else { "false" }),
            ];
            volume_context.extend(info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned())));
        }
        if let Some(tokens) = self.tokens(tokens).await? {
            let is_secret = self.spec.service_account_token_in_secrets == Some(true);
            let entries = if is_secret { &mut secrets } else { &mut volume_context };
            entries.insert(TOKENS_KEY.to_owned(), tokens);
        }
        Ok(csi::NodePublishVolumeRequest {
            volume_id: record.handle.clone(),
            publish_context,
            staging_target_path: path_text(record.staging_path.as_deref()),
            target_path: path_text(Some(&record.target_path)),
            volume_capability: self.capability(),
            readonly: self.volume.read_only,
            secrets,
            volume_context,
        })
    }

    /// Returns the pod's tokens for the driver as JSON by audience, or `None` if it asks for none.
    async fn tokens(&self, client: &TokenClient) -> Result<Option<String>, CsiError> {
        let specs = Vec::from_iter(self.spec.token_requests.iter().flatten().map(|request| ProjectedTokenSpec {
            audience: request.audience.clone().unwrap_or_default(),
            expiration_seconds: request.expiration_seconds.unwrap_or(DEFAULT_EXPIRATION_SECONDS),
        }));
        if specs.is_empty() {
            return Ok(None);
        }
        let issued = client.fetch(&self.volume.pod, &specs, TOKEN_RETRY_TIMEOUT).await?;
        let status = |spec: &ProjectedTokenSpec| {
            let token = issued.get(&spec.key())?;
            let expiry = Timestamp::from_second(token.until).unwrap_or(Timestamp::MAX).to_string();
            Some((spec.audience.clone(), json!({"token": token.token, "expirationTimestamp": expiry})))
        };
        Ok(Some(json!(specs.iter().filter_map(status).collect::<BTreeMap<_, _>>()).to_string()))
    }

    /// Returns the request for `NodeExpandVolume`.
    ///
    /// # Errors
    /// Fails if the Secret is not usable.
    pub fn expand(&self, record: &CsiVolumeRecord, size_bytes: i64) -> Result<csi::NodeExpandVolumeRequest, CsiError> {
        Ok(csi::NodeExpandVolumeRequest {
            volume_id: record.handle.clone(),
            volume_path: path_text(Some(&record.target_path)),
            capacity_range: Some(csi::CapacityRange { required_bytes: size_bytes, limit_bytes: 0 }),
            staging_target_path: path_text(record.staging_path.as_deref()),
            volume_capability: self.capability(),
            secrets: self.secrets(self.source.node_expand_secret_ref.as_ref())?,
        })
    }
}
