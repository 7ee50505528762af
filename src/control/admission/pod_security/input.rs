//! The typed pod that the Pod Security checks read. It gives one form to the structs that the API defines twice.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    AppArmorProfile, ContainerPort, Lifecycle, PodSpec, Probe, SELinuxOptions, SeccompProfile, SecurityContext,
    WindowsSecurityContextOptions,
};
use objects::meta;
use objects::typed::{DecodeError, TypedJson as _, items};
use serde_json::Value;

/// The annotations and the spec of a pod or pod template.
pub struct CheckedPod {
    pub annotations: BTreeMap<String, String>,
    pub spec: PodSpec,
}

/// The checked fields of a regular, init or ephemeral container.
#[derive(Clone, Copy)]
pub struct AnyContainer<'a> {
    pub name: &'a str,
    pub security_context: Option<&'a SecurityContext>,
    pub ports: &'a [ContainerPort],
    pub probes: [Option<&'a Probe>; 3],
    pub lifecycle: Option<&'a Lifecycle>,
}

/// The fields that the security contexts of pods and containers have in common.
#[derive(Clone, Copy, Default)]
pub struct CommonContext<'a> {
    pub app_armor_profile: Option<&'a AppArmorProfile>,
    pub seccomp_profile: Option<&'a SeccompProfile>,
    pub se_linux_options: Option<&'a SELinuxOptions>,
    pub windows_options: Option<&'a WindowsSecurityContextOptions>,
    pub run_as_non_root: Option<bool>,
    pub run_as_user: Option<i64>,
}

/// Borrows a `Container` or an `EphemeralContainer`.
macro_rules! any_container {
    ($container:ident) => {
        AnyContainer {
            name: &$container.name,
            security_context: $container.security_context.as_ref(),
            ports: items(&$container.ports),
            probes: [
                $container.liveness_probe.as_ref(),
                $container.readiness_probe.as_ref(),
                $container.startup_probe.as_ref(),
            ],
            lifecycle: $container.lifecycle.as_ref(),
        }
    };
}

/// Borrows a `PodSecurityContext` or a `SecurityContext`.
macro_rules! common_context {
    ($context:ident) => {
        CommonContext {
            app_armor_profile: $context.app_armor_profile.as_ref(),
            seccomp_profile: $context.seccomp_profile.as_ref(),
            se_linux_options: $context.se_linux_options.as_ref(),
            windows_options: $context.windows_options.as_ref(),
            run_as_non_root: $context.run_as_non_root,
            run_as_user: $context.run_as_user,
        }
    };
}

impl CheckedPod {
    /// Decodes a pod or pod template.
    ///
    /// # Errors
    /// Fails if the spec is missing or has a value of the wrong type.
    pub fn decode(object: &Value) -> Result<Self, DecodeError> {
        Ok(Self { annotations: meta::annotations(object), spec: PodSpec::from_json(&object["spec"])? })
    }

    /// Iterates over the init, regular and ephemeral containers, in this order.
    pub fn containers(&self) -> impl Iterator<Item = AnyContainer<'_>> {
        let regular = items(&self.spec.init_containers).iter().chain(&self.spec.containers);
        let ephemeral = items(&self.spec.ephemeral_containers).iter().map(|container| any_container!(container));
        regular.map(|container| any_container!(container)).chain(ephemeral)
    }

    /// Returns the security context of the pod itself.
    pub fn context(&self) -> CommonContext<'_> {
        self.spec.security_context.as_ref().map(|context| common_context!(context)).unwrap_or_default()
    }
}

impl<'a> AnyContainer<'a> {
    /// Returns the container's own security context, without what it inherits from the pod.
    pub fn context(self) -> CommonContext<'a> {
        self.security_context.map(|context| common_context!(context)).unwrap_or_default()
    }
}
