//! Gathers the inputs for creating a container: its image, environment, mounts, DNS files and security profiles.
//!
//! The `spec` and volume modules turn them into the container's configuration.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::create::ContainerStartParams;
use crate::devices::Devices;
use crate::pod::worker::error::{ContainerStartFailure, reported_as};
use crate::pod::worker::{PodWorker, network};
use crate::runtime::{ContainerConfig, ContainerDevice, ContainerMount, RuntimeImage};
use crate::spec::container::{self, ContainerCreateContext};
use crate::spec::security::{self, SecurityContextInputs};
use crate::spec::{dns, env, podspec};
use crate::util::blocking;
use crate::volumes;
use crate::volumes::nested_mounts::{self, ImageDeclaredVolumes};

/// The status reason for a container whose configuration cannot be built.
pub const CONFIG_ERROR: &str = "CreateContainerConfigError";

/// The inputs for a container's configuration that are prepared or read on the node's disk.
#[derive(Default)]
struct HostFiles {
    mounts: Vec<ContainerMount>,
    block_devices: Vec<ContainerDevice>,
    seccomp: Option<String>,
    /// Warning about DNS settings that were omitted from `resolv.conf`.
    dns_warning: Option<String>,
}

impl PodWorker {
    /// Returns the image's `VOLUME` paths if any of them would hide a part of a pod volume.
    async fn image_volumes(
        &self,
        pod: &core::Pod,
        desired: &core::Container,
        image: &RuntimeImage,
    ) -> Result<ImageDeclaredVolumes, ContainerStartFailure> {
        if !nested_mounts::has_nested_image_volume(desired, &image.volumes) {
            return Ok(ImageDeclaredVolumes::default());
        }
        let user = security::user(pod, desired, &image.user);
        let owner = match user.parse::<u32>() {
            Ok(id) => id,
            Err(_) if user.is_empty() => 0,
            Err(_) => {
                let passwd = self.context.unpacker.passwd(pod, &image.id).await.map_err(reported_as(CONFIG_ERROR))?;
                let entry = passwd.lines().find(|line| line.split(':').next() == Some(user.as_str()));
                // The container runtime rejects a user that the image does not have.
                entry.and_then(|line| line.split(':').nth(2)?.parse().ok()).unwrap_or(0)
            }
        };
        Ok(ImageDeclaredVolumes { paths: image.volumes.clone(), owner })
    }

    /// Builds the container's environment off the async threads. The slot bounds the memory of concurrent builds.
    async fn environment(
        &self,
        pod: &Arc<core::Pod>,
        desired: &core::Container,
        downward_api: &env::DownwardApiValues,
        devices: &Devices,
    ) -> Result<env::ExpandedProcess, ContainerStartFailure> {
        let _slot = self.context.operations.acquire(podspec::namespace(pod)).await;
        let context = self.context.clone();
        let pod = pod.clone();
        let mut desired = desired.clone();
        let downward_api = downward_api.clone();
        let device_variables = devices.variables();
        if context.store.withheld_reason(&pod).is_some() {
            crate::store::withheld::require_env_sources(&mut desired);
        }
        let built = blocking::call(move || {
            let source = context.store.source(podspec::namespace(&pod));
            env::build(&pod, &desired, &downward_api, &device_variables, &source)
        });
        built.await.map_err(reported_as(CONFIG_ERROR))?.map_err(reported_as(CONFIG_ERROR))
    }

    pub(super) async fn configure(
        &mut self,
        pod: &Arc<core::Pod>,
        desired: &core::Container,
        ContainerStartParams { sandbox_id, target_id, attempt, back_off_step: step }: ContainerStartParams<'_>,
        devices: &Devices,
    ) -> Result<ContainerConfig, ContainerStartFailure> {
        let image_name = desired.image.as_deref().unwrap_or_default();
        // The tag may have moved since the pod's right to the image was checked.
        let image_id = self
            .images
            .pulled_id(&desired.name)
            .ok_or_else(|| ContainerStartFailure::new("ErrImagePull", format!("image {image_name} was not pulled")))?;
        let image = self.context.images.image_status(image_id).await.map_err(reported_as("ImageInspectError"))?;
        let image = image.ok_or_else(|| {
            ContainerStartFailure::new("ErrImagePull", format!("image {image_name} was removed after the pull"))
        })?;
        self.status.record_image(&image, image_name);
        let read_only = self.context.volumes.publish(pod).await.map_err(reported_as(CONFIG_ERROR))?;
        // Not all volumes of the pod: this container may be the FUSE daemon of another one.
        let paths = self.context.volumes.external_paths(pod, desired);
        self.while_probing(volumes::stalls::require_response(paths)).await.map_err(reported_as(CONFIG_ERROR))?;
        self.aliases.mount(&self.context, &self.facts.uid, pod).await;
        self.context.volumes.check_modes(pod, desired).map_err(reported_as(CONFIG_ERROR))?;
        let downward_api = env::DownwardApiValues {
            pod_ips: network::pod_ips(&self.context, &self.facts.checkpoint, pod),
            host_ips: self.context.host_ips(),
            node: self.context.store.allocatable(),
        };
        let environment = Arc::new(self.environment(pod, desired, &downward_api, devices).await?);
        self.secrets.record(&desired.name, environment.secrets.clone());
        let context = self.context.clone();
        let pod_in = pod.clone();
        let mut wanted_in = desired.clone();
        let environment_in = environment.clone();
        for mount in wanted_in.volume_mounts.iter_mut().flatten().filter(|mount| read_only.contains(&mount.name)) {
            mount.read_only = Some(true);
        }
        let image_volumes = self.image_volumes(pod, desired, &image).await?;
        let addresses = self.facts.checkpoint.addresses();
        let has_ipv6 = context
            .runtime
            .has_ipv6_address(sandbox_id, Ipv6Addr::LOCALHOST)
            .await
            .map_err(reported_as(CONFIG_ERROR))?;
        let read = blocking::call(move || {
            if !context.options.prepares_mounts {
                return Ok(HostFiles::default());
            }
            let variables: BTreeMap<String, String> = environment_in.variables.iter().cloned().collect();
            let of_host = |name: &str| {
                String::from_utf8_lossy(&std::fs::read(Path::new("/etc").join(name)).unwrap_or_default()).into_owned()
            };
            let hosts = dns::hosts_file(&pod_in, &addresses, has_ipv6, &of_host("hosts"));
            let resolver = dns::resolv_conf(
                &pod_in,
                &of_host("resolv.conf"),
                context.proxy.dns(),
                context.runtime.profile().fallback_resolver,
            );
            let (resolv_conf, dns_warning) =
                resolver.map_or((None, None), |(text, dns_warning)| (Some(text), dns_warning));
            let etc_files = volumes::EtcFiles { hosts, resolv_conf };
            let pod_dir = volumes::dir_for_pod(&context.volumes.data_dir, &pod_in);
            let mounts = volumes::mounts(&pod_in, &wanted_in, &pod_dir, attempt, &etc_files, &variables)
                .map_err(reported_as(CONFIG_ERROR))?;
            let mounts = nested_mounts::prepare(&pod_in, &wanted_in, &pod_dir, attempt, &image_volumes, mounts)
                .map_err(reported_as(CONFIG_ERROR))?;
            let block_devices =
                volumes::block::devices(&wanted_in, &pod_dir, &read_only).map_err(reported_as(CONFIG_ERROR))?;
            let seccomp = security::local_seccomp(&pod_in, &wanted_in).map(|name| {
                crate::volumes::projected::validate_relative_path(Path::new(&name)).map_err(|_| {
                    ContainerStartFailure::new(
                        "CreateContainerError",
                        format!("seccompProfile.localhostProfile {name:?} must be a descending path"),
                    )
                })?;
                let path = context.volumes.data_dir.join("kubelet/seccomp").join(name);
                let failed = |error: std::io::Error| {
                    format!("cannot load seccomp profile {:?}: {error}", path.display().to_string())
                };
                std::fs::read_to_string(&path)
                    .map_err(|error| ContainerStartFailure::new("CreateContainerError", failed(error)))
            });
            Ok::<_, ContainerStartFailure>(HostFiles {
                mounts,
                block_devices,
                seccomp: seccomp.transpose()?,
                dns_warning,
            })
        });
        let HostFiles { mounts, block_devices, seccomp, dns_warning } =
            read.await.map_err(reported_as(CONFIG_ERROR))??;
        if let Some(dns_warning) = dns_warning {
            self.context.recorder.record_pod_event(pod, None, "Warning", "DNSConfigForming", &dns_warning);
        }
        let mut first_group = None;
        if security::needs_primary_group(pod, desired) {
            let passwd = self.context.unpacker.passwd(pod, &image.id).await.map_err(reported_as(CONFIG_ERROR))?;
            first_group = Some(security::primary_group(&passwd, &security::user(pod, desired, &image.user)));
        }
        let security_inputs =
            SecurityContextInputs { image_user: &image.user, seccomp: seccomp.as_deref(), primary_group: first_group };
        let hash = &self.context.name_prefix;
        let inputs = ContainerCreateContext {
            hash,
            sandbox_id,
            target_id,
            attempt,
            back_off_step: step,
            node_memory_bytes: self.context.store.capacity.memory_bytes,
            mounts,
            security: security_inputs,
        };
        let source = self.context.store.source(podspec::namespace(pod));
        let mut spec = container::container_config(pod, desired, inputs, &environment, &source)
            .map_err(reported_as(CONFIG_ERROR))?;
        volumes::block::apply(block_devices, &mut spec);
        devices.apply(&mut spec);
        let pids_limit = Some(podspec::pids_limit(pod, crate::host::max_threads()));
        Ok(ContainerConfig { image_id: Some(image.id), pids_limit, ..spec })
    }
}
