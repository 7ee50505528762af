//! Everything that a container is made of, gathered: image, variables, mounts, the node's own files and profiles.
//!
//! Not here: what follows from it (`podspec`, `security`, `naming`, `volumes`, which are pure or only touch files).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::Worker;
use super::make::{Begun, Refusal};
use crate::nested_mounts::{self, ImageVolumes};
use crate::podspec::{self, Place};
use crate::runtime::{Image, Mount, Spec};
use crate::security::{self, Known};
use crate::{blocking, claims, env, naming, unpack, volumes};

/// What comes from this machine's disk.
struct FromDisk {
    mounts: Vec<Mount>,
    seccomp: Option<String>,
    /// What was too much for a resolver.
    left_out: Option<String>,
}

impl Worker {
    /// Returns the image's `VOLUME` paths if any of them would hide a part of a pod volume.
    async fn image_volumes(
        &self,
        pod: &core::Pod,
        wanted: &core::Container,
        image: &Image,
    ) -> Result<ImageVolumes, String> {
        if !nested_mounts::has_nested_image_volume(wanted, &image.volumes) {
            return Ok(ImageVolumes::default());
        }
        let user = security::user(pod, wanted, &image.user);
        let owner = match user.parse::<u32>() {
            Ok(id) => id,
            Err(_) if user.is_empty() => 0,
            Err(_) => {
                let passwd = unpack::passwd(&self.shared, pod, &image.id).await.map_err(|error| error.to_string())?;
                let entry = passwd.lines().find(|line| line.split(':').next() == Some(user.as_str()));
                // The engine rejects a user that the image does not have.
                entry.and_then(|line| line.split(':').nth(2)?.parse().ok()).unwrap_or(0)
            }
        };
        Ok(ImageVolumes { paths: image.volumes.clone(), owner })
    }

    /// Builds the container's environment off the async threads. The slot bounds the memory of concurrent builds.
    async fn environment(
        &self,
        pod: &Arc<core::Pod>,
        wanted: &core::Container,
        facts: &env::Facts,
    ) -> Result<env::Environment, String> {
        let _slot = self.shared.operations.acquire(podspec::namespace(pod)).await;
        let (shared, pod, mut wanted, facts) = (self.shared.clone(), pod.clone(), wanted.clone(), facts.clone());
        if shared.withheld_reason(&pod).is_some() {
            crate::withheld::require_env_sources(&mut wanted);
        }
        let built = blocking::call(move || env::build(&pod, &wanted, &facts, &shared.source(podspec::namespace(&pod))));
        built.await.map_err(|error| error.to_string())?
    }

    pub(super) async fn configure(
        &mut self,
        pod: &Arc<core::Pod>,
        wanted: &core::Container,
        Begun { sandbox_id, target_id, attempt, step }: Begun<'_>,
    ) -> Result<Spec, Refusal> {
        let config = |message: String| ("CreateContainerConfigError", message);
        let image_name = wanted.image.as_deref().unwrap_or_default();
        // The tag may have moved since the pod's right to the image was checked.
        let image_id = self.image_requests.get(&wanted.name).and_then(|request| request.id.as_deref());
        let image_id = image_id.ok_or_else(|| ("ErrImagePull", format!("image {image_name} was not pulled")))?;
        let image = self.shared.runtime.image(image_id).await.map_err(|e| ("ImageInspectError", e.to_string()))?;
        let image = image.ok_or_else(|| ("ErrImagePull", format!("image {image_name} is gone again")))?;
        if let Some(digest) = &image.digest {
            self.digests.insert(image.id.clone(), digest.clone());
        }
        let read_only = claims::attach(&self.shared, pod).await.map_err(config)?;
        let facts = self.facts(pod);
        let environment = Arc::new(self.environment(pod, wanted, &facts).await.map_err(config)?);
        let (shared, pod_in, mut wanted_in, environment_in) =
            (self.shared.clone(), pod.clone(), wanted.clone(), environment.clone());
        for mount in wanted_in.volume_mounts.iter_mut().flatten().filter(|mount| read_only.contains(&mount.name)) {
            mount.read_only = Some(true);
        }
        let image_volumes = self.image_volumes(pod, wanted, &image).await.map_err(config)?;
        let address = self.record.address;
        let read = blocking::call(move || {
            let variables: BTreeMap<String, String> = environment_in.variables.iter().cloned().collect();
            let mut own = Vec::new();
            let of_host = |name: &str| {
                String::from_utf8_lossy(&std::fs::read(Path::new("/etc").join(name)).unwrap_or_default()).into_owned()
            };
            own.extend(naming::hosts_file(&pod_in, address, &of_host("hosts")).map(|text| ("hosts", text)));
            let resolver = naming::resolver(&pod_in, &of_host("resolv.conf"), shared.proxy.dns());
            let (resolver, left_out) = resolver.map_or((None, None), |(text, left_out)| (Some(text), left_out));
            own.extend(resolver.map(|text| ("resolv.conf", text)));
            let home = volumes::home(&shared.data_dir, &pod_in);
            let mounts = volumes::mounts(&pod_in, &wanted_in, &home, attempt, &own, &variables).map_err(config)?;
            let mounts =
                nested_mounts::prepare(&pod_in, &wanted_in, &home, attempt, &image_volumes, mounts).map_err(config)?;
            let seccomp = security::local_seccomp(&pod_in, &wanted_in).map(|name| {
                crate::projected::inside(Path::new(&name)).map_err(|_| {
                    (
                        "CreateContainerError",
                        format!("seccompProfile.localhostProfile {name:?} must be a descending path"),
                    )
                })?;
                let path = shared.data_dir.join("kubelet/seccomp").join(name);
                let failed = |error: std::io::Error| {
                    format!("cannot load seccomp profile {:?}: {error}", path.display().to_string())
                };
                std::fs::read_to_string(&path).map_err(|error| ("CreateContainerError", failed(error)))
            });
            Ok::<_, Refusal>(FromDisk { mounts, seccomp: seccomp.transpose()?, left_out })
        });
        let FromDisk { mounts, seccomp, left_out } = read.await.map_err(|e| config(e.to_string()))??;
        if let Some(left_out) = left_out {
            self.shared.recorder.pod(pod, None, "Warning", "DNSConfigForming", &left_out);
        }
        let mut first_group = None;
        if security::needs_first_group(pod, wanted) {
            let passwd = unpack::passwd(&self.shared, pod, &image.id).await.map_err(|e| config(e.to_string()))?;
            first_group = Some(security::first_group(&passwd, &security::user(pod, wanted, &image.user)));
        }
        let known = Known { image_user: &image.user, seccomp: seccomp.as_deref(), first_group };
        let hash = &self.shared.hash;
        let place = Place { hash, sandbox_id, target_id, attempt, step, facts: &facts, mounts, known };
        let source = self.shared.source(podspec::namespace(pod));
        let spec = podspec::container(pod, wanted, place, &environment, &source).map_err(config)?;
        let pids_limit = Some(podspec::pids_limit(pod, crate::host::threads_max()));
        Ok(Spec { image_id: Some(image.id), pids_limit, ..spec })
    }
}
