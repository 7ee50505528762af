//! Builds the environment, command and arguments of a container as Kubernetes defines them. Does no IO.
//!
//! ConfigMaps and Secrets are read through an `ObjectSource`. **Invariant:** every expansion has a budget
//! in bytes, which is enforced while the text is built.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;
use objects::quantity::{Quantity, QuantityError};

use crate::spec::podspec;
use crate::spec::token::ProjectedTokenSpec;
use crate::util::address::{join_host_port, join_ips, primary_ip};
use crate::util::redact::Redactor;

/// Maximum total size of one container's variables, command and arguments, in bytes. With the usual stack limit, Linux
/// starts no program with more than 2 MiB.
pub const MAX_CONTAINER_ENV_BYTES: usize = 4 << 20;
/// Maximum size of the environments of all containers of a pod, in bytes, shared equally. The container runtime keeps
/// them in memory.
const MAX_POD_ENV_BYTES: usize = 64 << 20;
/// Maximum bytes that variable expansion may add to a pod's commands and arguments, shared equally between containers.
/// Every container list from the runtime includes the commands.
const MAX_POD_COMMAND_GROWTH_BYTES: usize = 2 << 20;
/// Maximum size of one variable, in bytes: the kernel's `MAX_ARG_STRLEN` minus `=` and the terminating zero.
const MAX_VARIABLE_BYTES: usize = (128 << 10) - 2;
/// The kernel counts `=`, a zero and a pointer for each variable.
const ENTRY_OVERHEAD_BYTES: usize = 10;
/// Maximum size of all ConfigMaps and Secrets that one container's variables refer to, in bytes. Each key is charged an
/// additional `CACHED_OVERHEAD_BYTES`.
const MAX_REFERENCED_OBJECT_BYTES: usize = 16 << 20;
const CACHED_OVERHEAD_BYTES: usize = 64;
/// Maximum bytes that expansion may add to an exec probe's command, which stays in memory while its container runs.
const MAX_PROBE_GROWTH_BYTES: usize = 16 << 10;
/// The kernel's `PATH_MAX`.
const MAX_PATH_BYTES: usize = 4096;

/// The reason why a container's environment, command or downward API value cannot be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContainerEnvError {
    /// A required ConfigMap or Secret is missing. It may arrive later.
    #[error("{} {name:?} not found", .kind.to_lowercase())]
    ObjectNotFound { kind: &'static str, name: String },
    /// A required key is missing. It may arrive later.
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    KeyNotFound { key: String, kind: &'static str, namespace: String, name: String },
    /// A `subPathExpr` refers to variables that are missing or empty.
    #[error("missing value for {}", .0.join(", "))]
    MissingVariables(Vec<String>),
    /// An expansion exceeds its limit in bytes.
    #[error("{subject} exceeds the limit of {limit} bytes")]
    TooLarge { subject: String, limit: usize },
    /// One variable exceeds the kernel's limit.
    #[error(
        "variable {name} has {bytes} bytes, and Linux starts no program with one beyond 128 KiB: mount it as a file"
    )]
    VariableTooLarge { name: String, bytes: usize },
    /// The variable with this name cannot be passed to a program. Some runtimes would quote its value in their error.
    #[error("variable {0} contains a zero byte, which no environment variable can hold: mount it as a file")]
    ZeroByte(String),
    /// A `fieldRef` names an unsupported field.
    #[error("unsupported fieldPath: {0}")]
    UnsupportedFieldPath(String),
    /// A `resourceFieldRef` names an unsupported resource.
    #[error("unsupported resource {0}")]
    UnsupportedResource(String),
    /// A `resourceFieldRef` names an unknown container.
    #[error("container {0} not found")]
    ContainerNotFound(String),
    /// A request or limit is not a quantity.
    #[error("{0}")]
    InvalidQuantity(#[from] QuantityError),
}

/// Looks up the API objects that a pod's environment variables and volumes refer to.
pub trait ObjectSource {
    /// Returns the ConfigMap with this name in the pod's namespace.
    fn config_map(&self, name: &str) -> Option<core::ConfigMap>;
    /// Returns the Secret with this name in the pod's namespace.
    fn secret(&self, name: &str) -> Option<core::Secret>;
    /// Returns the Services whose addresses the pod receives as environment variables.
    fn services(&self) -> Vec<core::Service>;
    /// Returns the PersistentVolume that a claim is bound to.
    fn volume(&self, _claim: &str) -> Option<core::PersistentVolume> {
        None
    }
    /// Returns the runtime handler of a RuntimeClass.
    fn runtime_handler(&self, _class: &str) -> Option<String> {
        None
    }
    /// Returns the node's allocatable resources.
    fn allocatable(&self) -> NodeResourceAmounts {
        NodeResourceAmounts::default()
    }
    /// Returns the ServiceAccount token for a projected volume of the pod with this UID, or `None` until it has been
    /// issued.
    fn token(&self, _uid: &str, _wanted: &ProjectedTokenSpec) -> Option<String> {
        None
    }
}

/// Amounts of a node's resources. The allocatable amounts are also the effective limits of a container that sets none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeResourceAmounts {
    /// Amount of CPU, in millicores.
    pub cpu_millis: i64,
    /// Amount of memory, in bytes.
    pub memory_bytes: i64,
    /// Amount of ephemeral storage, in bytes.
    pub disk_bytes: i64,
}

/// Downward API values of a pod that are known only on its node.
#[derive(Debug, Clone, Default)]
pub struct DownwardApiValues {
    /// Value of `status.podIPs`.
    pub pod_ips: Vec<IpAddr>,
    /// Value of `status.hostIPs`.
    pub host_ips: Vec<IpAddr>,
    /// The node's allocatable resources, used in place of missing container limits.
    pub node: NodeResourceAmounts,
}

/// The variables, command and arguments of a container, expanded.
#[derive(Debug, Default)]
pub struct ExpandedProcess {
    /// Names and values, in the order of their first definition.
    pub variables: Vec<(String, String)>,
    /// The expanded command. `None` uses the image's entrypoint.
    pub command: Option<Vec<String>>,
    /// The expanded arguments, or `None` if the container specifies none.
    pub args: Option<Vec<String>>,
    /// The values among these that come from Secrets.
    pub secrets: Redactor,
}

/// The error for text beyond an [`ExpansionBudget`], with the budget's limit in bytes.
#[derive(Debug, PartialEq, Eq)]
struct BudgetExceeded(usize);

impl BudgetExceeded {
    /// Names the text that was too large.
    fn by(self, subject: impl Into<String>) -> ContainerEnvError {
        ContainerEnvError::TooLarge { subject: subject.into(), limit: self.0 }
    }
}

/// Limits the bytes that variable expansion may produce. Text is charged before it is copied.
struct ExpansionBudget {
    limit: usize,
    used: usize,
}

impl ExpansionBudget {
    fn new(limit: usize) -> Self {
        Self { limit, used: 0 }
    }

    fn charge(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.used = self.used.saturating_add(bytes);
        if self.used > self.limit { Err(BudgetExceeded(self.limit)) } else { Ok(()) }
    }

    fn append(&mut self, out: &mut String, text: &str) -> Result<(), BudgetExceeded> {
        self.charge(text.len()).map(|()| out.push_str(text))
    }
}

/// Expands a `subPathExpr`.
///
/// # Errors
/// When a variable is missing or empty, or the result is longer than a path can be.
pub fn expand_sub_path_expr(text: &str, variables: &BTreeMap<String, String>) -> Result<String, ContainerEnvError> {
    let mut missing = BTreeSet::new();
    let lookup = |name: &str| {
        let value = variables.get(name).filter(|value| !value.is_empty());
        if value.is_none() {
            missing.insert(name.to_owned());
        }
        value.map(String::as_str)
    };
    let whole = expand_by(text, &mut ExpansionBudget::new(MAX_PATH_BYTES), lookup)
        .map_err(|reason| reason.by("subPathExpr"))?;
    if missing.is_empty() {
        return Ok(whole);
    }
    Err(ContainerEnvError::MissingVariables(missing.into_iter().collect()))
}

/// Expands the command of an exec probe. As in a kubelet, only variables with a literal value count.
///
/// # Errors
/// Fails if the result is more than `MAX_PROBE_GROWTH_BYTES` longer than the command and the variables together.
pub fn probe_command(container: &core::Container, command: &[String]) -> Result<Vec<String>, ContainerEnvError> {
    let variables = container.env.iter().flatten();
    let variables: BTreeMap<&str, &str> =
        variables.map(|one| (one.name.as_str(), one.value.as_deref().unwrap_or_default())).collect();
    let literal: usize = command.iter().map(String::as_str).chain(variables.values().copied()).map(str::len).sum();
    let mut budget = ExpansionBudget::new(literal + MAX_PROBE_GROWTH_BYTES);
    let words = command.iter().map(|word| expand_by(word, &mut budget, |name| variables.get(name).copied()));
    words.collect::<Result<_, _>>().map_err(|reason| reason.by("the expanded exec.command"))
}

/// Replaces `$(NAME)` with the variable's value and `$$` with `$`. A reference to an unknown name is left unchanged.
fn expand(
    text: &str,
    variables: &BTreeMap<String, String>,
    budget: &mut ExpansionBudget,
) -> Result<String, BudgetExceeded> {
    expand_by(text, budget, |name| variables.get(name).map(String::as_str))
}

/// Expands variable references using the lookup function `value`. Takes time linear in `text` and the result.
fn expand_by<'a>(
    text: &str,
    budget: &mut ExpansionBudget,
    mut value: impl FnMut(&str) -> Option<&'a str>,
) -> Result<String, BudgetExceeded> {
    let mut out = String::new();
    let mut rest = text;
    // Length of the suffix that contains no `)`. No reference can end within it.
    let unclosed = text.len() - text.rfind(')').map_or(0, |at| at + 1);
    while let Some(at) = rest.find('$') {
        budget.append(&mut out, &rest[..at])?;
        rest = &rest[at..];
        let end = if rest.starts_with("$(") && rest.len() > unclosed { rest.find(')') } else { None };
        let (replacement, consumed) = match end {
            Some(end) => (value(&rest[2..end]).unwrap_or(&rest[..=end]), end + 1),
            None => ("$", if rest.starts_with("$$") { 2 } else { 1 }),
        };
        budget.append(&mut out, replacement)?;
        rest = &rest[consumed..];
    }
    budget.append(&mut out, rest)?;
    Ok(out)
}

/// The environment variables of a container that have been defined so far.
struct EnvVarBuilder {
    order: Vec<String>,
    values: BTreeMap<String, String>,
    budget: ExpansionBudget,
}

impl EnvVarBuilder {
    /// Defines a variable whose value is already charged. One that is overwritten counts too, which bounds the time.
    fn insert(&mut self, name: String, value: String) -> Result<(), BudgetExceeded> {
        self.budget.charge(name.len() + ENTRY_OVERHEAD_BYTES)?;
        if self.values.insert(name.clone(), value).is_none() {
            self.order.push(name);
        }
        Ok(())
    }

    fn set(&mut self, name: String, value: &str) -> Result<(), BudgetExceeded> {
        self.budget.charge(value.len())?;
        self.insert(name, value.to_owned())
    }

    fn expand_words(&mut self, words: Option<&[String]>) -> Result<Option<Vec<String>>, BudgetExceeded> {
        let words = words.filter(|words| !words.is_empty());
        words.map(|words| words.iter().map(|word| expand(word, &self.values, &mut self.budget)).collect()).transpose()
    }
}

/// Builds a container's environment. Its size is limited to `MAX_CONTAINER_ENV_BYTES`, or to its share of
/// `MAX_POD_ENV_BYTES` if that is less.
///
/// As in Kubernetes, the container's own variables override those of device plugins and cannot refer to them, while its
/// command and arguments can.
///
/// # Errors
/// Fails if a required object or key is missing, a reference is invalid, or a limit is exceeded.
pub fn build(
    pod: &core::Pod,
    container: &core::Container,
    facts: &DownwardApiValues,
    device_variables: &BTreeMap<String, String>,
    source: &dyn ObjectSource,
) -> Result<ExpandedProcess, ContainerEnvError> {
    let limit = MAX_CONTAINER_ENV_BYTES.min(MAX_POD_ENV_BYTES / podspec::container_count(pod).max(1));
    let mut all = EnvVarBuilder { order: Vec::new(), values: BTreeMap::new(), budget: ExpansionBudget::new(limit) };
    let too_large = |field: &str, reason: BudgetExceeded| {
        reason.by(format!("{field}: the container's environment with its command"))
    };
    let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
    let namespace = podspec::namespace(pod);
    for service in source.services() {
        let own = service.metadata.namespace.as_deref() == Some(namespace);
        let api = service.metadata.namespace.as_deref() == Some("default")
            && service.metadata.name.as_deref() == Some("kubernetes");
        if api || (own && links) {
            for (name, value) in service_variables(&service) {
                all.set(name, &value).map_err(|reason| too_large("enableServiceLinks", reason))?;
            }
        }
    }
    let mut objects = EnvSourceCache::new(source);
    for (index, from) in container.env_from.iter().flatten().enumerate() {
        let data = match (&from.config_map_ref, &from.secret_ref) {
            (Some(map), _) => objects.get(CONFIG_MAP, &map.name, map.optional)?,
            (_, Some(secret)) => objects.get(SECRET, &secret.name, secret.optional)?,
            _ => None,
        };
        let prefix = from.prefix.as_deref().unwrap_or_default();
        for (key, value) in data.into_iter().flatten() {
            all.set(format!("{prefix}{key}"), value)
                .map_err(|reason| too_large(&format!("envFrom[{index}]"), reason))?;
        }
    }
    for (index, variable) in container.env.iter().flatten().enumerate() {
        let name = variable.name.clone();
        let defined = match (&variable.value, &variable.value_from) {
            (Some(value), _) if !value.is_empty() => {
                expand(value, &all.values, &mut all.budget).and_then(|value| all.insert(name, value))
            }
            (_, Some(from)) => resolve_value_from(pod, container, from, facts, &mut objects)?
                .map_or(Ok(()), |value| all.set(name, &value)),
            _ => all.set(name, ""),
        };
        defined.map_err(|reason| too_large(&format!("env[{index}]"), reason))?;
    }
    for (name, value) in device_variables {
        if !all.values.contains_key(name) {
            all.set(name.clone(), value).map_err(|reason| too_large("resources.limits", reason))?;
        }
    }
    if let Some((name, value)) = all.values.iter().find(|(name, value)| name.len() + value.len() > MAX_VARIABLE_BYTES) {
        return Err(ContainerEnvError::VariableTooLarge { name: name.clone(), bytes: value.len() });
    }
    if let Some((name, _)) = all.values.iter().find(|(_, value)| value.contains('\0')) {
        return Err(ContainerEnvError::ZeroByte(name.clone()));
    }
    let literal: usize = container.command.iter().chain(&container.args).flatten().map(String::len).sum();
    let growth = MAX_POD_COMMAND_GROWTH_BYTES / podspec::container_count(pod).max(1);
    all.budget = ExpansionBudget::new((limit - all.budget.used).min(literal + growth));
    let too_large =
        |field: &str, reason: BudgetExceeded| reason.by(format!("{field}: the expanded command with its arguments"));
    let command = all.expand_words(container.command.as_deref()).map_err(|reason| too_large("command", reason))?;
    let args = all.expand_words(container.args.as_deref()).map_err(|reason| too_large("args", reason))?;
    let variables = all.order.iter().filter_map(|name| all.values.remove_entry(name)).collect();
    Ok(ExpandedProcess { variables, command, args, secrets: objects.into_secrets(container)? })
}

/// Returns the current values of the Secrets in a container's `env` and `envFrom`, as far as they exist.
///
/// # Errors
/// Fails if the Secrets exceed `MAX_REFERENCED_OBJECT_BYTES`.
pub fn secrets(container: &core::Container, source: &dyn ObjectSource) -> Result<Redactor, ContainerEnvError> {
    EnvSourceCache::new(source).into_secrets(container)
}

const CONFIG_MAP: &str = "ConfigMap";
const SECRET: &str = "Secret";
type EnvSourceData = BTreeMap<String, String>;

/// Parses each ConfigMap and Secret once, however often a container refers to it.
struct EnvSourceCache<'a> {
    source: &'a dyn ObjectSource,
    /// By kind and name; `None` if the object does not exist.
    data: BTreeMap<(&'static str, String), Option<EnvSourceData>>,
    budget: ExpansionBudget,
}

impl<'a> EnvSourceCache<'a> {
    fn new(source: &'a dyn ObjectSource) -> Self {
        Self { source, data: BTreeMap::new(), budget: ExpansionBudget::new(MAX_REFERENCED_OBJECT_BYTES) }
    }

    /// Returns the values that a container takes from Secrets. Each is moved out, so that repeated references are free.
    fn into_secrets(mut self, container: &core::Container) -> Result<Redactor, ContainerEnvError> {
        let mut values = Vec::new();
        for secret in container.env_from.iter().flatten().filter_map(|from| from.secret_ref.as_ref()) {
            if let Some(data) = self.get(SECRET, &secret.name, Some(true))? {
                values.extend(std::mem::take(data).into_values());
            }
        }
        for secret in container.env.iter().flatten().filter_map(|one| one.value_from.as_ref()?.secret_key_ref.as_ref())
        {
            if let Some(data) = self.get(SECRET, &secret.name, Some(true))? {
                values.extend(data.remove(&secret.key));
            }
        }
        Ok(Redactor::from_iter(values))
    }

    /// Returns the object's data, or `None` if it is optional and does not exist.
    fn get(
        &mut self,
        kind: &'static str,
        name: &str,
        optional: Option<bool>,
    ) -> Result<Option<&mut EnvSourceData>, ContainerEnvError> {
        let data = match self.data.entry((kind, name.to_owned())) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let data = if kind == CONFIG_MAP {
                    self.source.config_map(name).map(|map| map.data.unwrap_or_default())
                } else {
                    let values = self.source.secret(name).map(|secret| secret.data.unwrap_or_default().into_iter());
                    values.map(|all| all.map(|(key, bytes)| (key, String::from_utf8_lossy(&bytes.0).into())).collect())
                };
                let sizes = data.iter().flatten().map(|(key, value)| key.len() + value.len() + CACHED_OVERHEAD_BYTES);
                let charged = self.budget.charge(sizes.sum());
                charged.map_err(|reason| reason.by("the data of the ConfigMaps and Secrets in env and envFrom"))?;
                entry.insert(data)
            }
        };
        if data.is_none() && optional != Some(true) {
            return Err(ContainerEnvError::ObjectNotFound { kind, name: name.to_owned() });
        }
        Ok(data.as_mut())
    }
}

fn resolve_value_from(
    pod: &core::Pod,
    container: &core::Container,
    from: &core::EnvVarSource,
    facts: &DownwardApiValues,
    objects: &mut EnvSourceCache<'_>,
) -> Result<Option<String>, ContainerEnvError> {
    if let Some(reference) = &from.field_ref {
        return resolve_field_ref(pod, &reference.field_path, facts).map(Some);
    }
    if let Some(reference) = &from.resource_field_ref {
        return resolve_resource_ref(pod, Some(container), reference, facts.node).map(Some);
    }
    let (kind, name, key, optional) = match (&from.config_map_key_ref, &from.secret_key_ref) {
        (Some(map), _) => (CONFIG_MAP, &map.name, &map.key, map.optional),
        (_, Some(secret)) => (SECRET, &secret.name, &secret.key, secret.optional),
        _ => return Ok(Some(String::new())),
    };
    match objects.get(kind, name, optional)?.and_then(|data| data.get(key)) {
        None if optional != Some(true) => {
            let namespace = podspec::namespace(pod).to_owned();
            Err(ContainerEnvError::KeyNotFound { key: key.clone(), kind, namespace, name: name.clone() })
        }
        value => Ok(value.cloned()),
    }
}

/// Resolves a downward API `fieldRef`.
///
/// # Errors
/// Fails if the field path is not supported.
pub fn resolve_field_ref(pod: &core::Pod, path: &str, facts: &DownwardApiValues) -> Result<String, ContainerEnvError> {
    let keyed = |prefix: &str| path.strip_prefix(prefix).and_then(|rest| rest.strip_suffix("']"));
    if let Some(key) = keyed("metadata.labels['") {
        return Ok(pod.metadata.labels.as_ref().and_then(|labels| labels.get(key)).cloned().unwrap_or_default());
    }
    if let Some(key) = keyed("metadata.annotations['") {
        return Ok(pod.metadata.annotations.as_ref().and_then(|all| all.get(key)).cloned().unwrap_or_default());
    }
    let spec = pod.spec.as_ref();
    Ok(match path {
        "metadata.name" => pod.metadata.name.clone().unwrap_or_default(),
        "metadata.namespace" => pod.metadata.namespace.clone().unwrap_or_default(),
        "metadata.uid" => pod.metadata.uid.clone().unwrap_or_default(),
        "spec.nodeName" => spec.and_then(|spec| spec.node_name.clone()).unwrap_or_default(),
        "spec.serviceAccountName" => spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default(),
        "status.podIP" => primary_ip(&facts.pod_ips),
        "status.podIPs" => join_ips(&facts.pod_ips),
        "status.hostIP" => primary_ip(&facts.host_ips),
        "status.hostIPs" => join_ips(&facts.host_ips),
        other => return Err(ContainerEnvError::UnsupportedFieldPath(other.to_owned())),
    })
}

/// Resolves a `resourceFieldRef`, in units of its divisor, rounded up. `own` is the container that is used when the
/// reference names none.
///
/// # Errors
/// Fails if the container or the resource is unknown.
pub fn resolve_resource_ref(
    pod: &core::Pod,
    own: Option<&core::Container>,
    reference: &core::ResourceFieldSelector,
    node: NodeResourceAmounts,
) -> Result<String, ContainerEnvError> {
    let named = reference.container_name.as_deref().filter(|name| !name.is_empty());
    let resources = match named {
        Some(name) => {
            let ephemeral = podspec::ephemeral(pod).iter().map(|one| (&one.name, &one.resources));
            let mut all =
                crate::spec::security::containers(pod).map(|one| (&one.name, &one.resources)).chain(ephemeral);
            all.find(|(found, _)| *found == name)
                .ok_or_else(|| ContainerEnvError::ContainerNotFound(name.to_owned()))?
                .1
                .as_ref()
        }
        None => own.and_then(|container| container.resources.as_ref()),
    };
    let (kind, name) = reference
        .resource
        .split_once('.')
        .ok_or_else(|| ContainerEnvError::UnsupportedResource(reference.resource.clone()))?;
    let stated = resources.and_then(|all| if kind == "limits" { all.limits.as_ref() } else { all.requests.as_ref() });
    let stated = stated.and_then(|all| all.get(name).map(|q| Quantity::parse(&q.0))).transpose()?;
    let of_pod = podspec::pod_amount(pod, kind, name).filter(|_| kind == "limits").map(Quantity::parse).transpose()?;
    // A limit of zero means no limit.
    let milli = match ([stated, of_pod].into_iter().flatten().find(|amount| !amount.is_zero()), kind, name) {
        (Some(amount), ..) => amount.milli(),
        (None, "limits", "cpu") => i128::from(node.cpu_millis),
        (None, "limits", "memory") => i128::from(node.memory_bytes) * 1000,
        (None, "limits", "ephemeral-storage") => i128::from(node.disk_bytes) * 1000,
        _ => 0,
    };
    let divisor = match reference.divisor.as_ref().map(|q| Quantity::parse(&q.0)) {
        Some(Ok(divisor)) if divisor.milli() > 0 => divisor.milli(),
        _ => 1000,
    };
    Ok(milli.unsigned_abs().div_ceil(divisor.unsigned_abs()).to_string())
}

/// Returns `NAME_SERVICE_HOST` and the legacy container link variables of a Service. A headless Service has none.
fn service_variables(service: &core::Service) -> Vec<(String, String)> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let ip = match spec.cluster_ip.as_deref() {
        None | Some("" | "None") => return Vec::new(),
        Some(ip) => ip,
    };
    let upper = |text: &str| text.to_uppercase().replace('-', "_");
    let name = upper(service.metadata.name.as_deref().unwrap_or_default());
    let mut out = vec![(format!("{name}_SERVICE_HOST"), ip.to_owned())];
    let ports = spec.ports.as_deref().unwrap_or_default();
    for (at, port) in ports.iter().enumerate() {
        if at == 0 {
            out.push((format!("{name}_SERVICE_PORT"), port.port.to_string()));
        }
        if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            out.push((format!("{name}_SERVICE_PORT_{}", upper(port_name)), port.port.to_string()));
        }
    }
    for (at, port) in ports.iter().enumerate() {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let url = format!("{}://{}", protocol.to_lowercase(), join_host_port(ip, port.port));
        if at == 0 {
            out.push((format!("{name}_PORT"), url.clone()));
        }
        let base = format!("{name}_PORT_{}_{}", port.port, protocol.to_uppercase());
        out.push((base.clone(), url));
        out.push((format!("{base}_PROTO"), protocol.to_lowercase()));
        out.push((format!("{base}_PORT"), port.port.to_string()));
        out.push((format!("{base}_ADDR"), ip.to_owned()));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_addresses_are_listed_and_bracketed_as_in_kubernetes() {
        let pod_ips = vec![[10, 1, 0, 5].into(), "fd00::5".parse().expect("an address")];
        let facts = DownwardApiValues { pod_ips, ..Default::default() };
        let listed = resolve_field_ref(&core::Pod::default(), "status.podIPs", &facts).expect("a field");
        assert_eq!(listed, "10.1.0.5,fd00::5");

        let spec = serde_json::json!({"clusterIP": "fd00::a", "ports": [{"port": 80}]});
        let service = serde_json::json!({"metadata": {"name": "web"}, "spec": spec});
        let variables = BTreeMap::from_iter(service_variables(&serde_json::from_value(service).expect("a Service")));
        assert_eq!(variables["WEB_SERVICE_HOST"], "fd00::a");
        assert_eq!(variables["WEB_PORT"], "tcp://[fd00::a]:80");
    }

    #[test]
    fn variable_references_are_expanded() {
        let variables = BTreeMap::from([("A".to_owned(), "1".to_owned()), ("B".to_owned(), "$(A)".to_owned())]);
        for (given, expect) in [
            ("plain", "plain"),
            ("$(A)", "1"),
            ("x$(A)y$(A)", "x1y1"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$(MISSING)", "$(MISSING)"),
            ("$(B)", "$(A)"),
            ("$(A", "$(A"),
            ("$(A)$($$", "1$($"),
            ("$A $", "$A $"),
            ("ü$(A)ü", "ü1ü"),
        ] {
            assert_eq!(expand(given, &variables, &mut ExpansionBudget::new(100)).as_deref(), Ok(expect), "{given}");
        }
    }

    #[test]
    fn only_the_command_and_arguments_can_refer_to_the_variables_of_a_device_plugin() {
        let env = serde_json::json!([{"name": "A", "value": "own"}, {"name": "C", "value": "$(B)"}]);
        let container = serde_json::json!({"name": "c", "env": env, "args": ["$(A)", "$(B)", "$$(B)"]});
        let container = serde_json::from_value(container).expect("a container");
        let device_variables = BTreeMap::from(["A", "B"].map(|name| (name.to_owned(), "plugin".to_owned())));

        let built = build(&Default::default(), &container, &Default::default(), &device_variables, &FakeSource);
        let built = built.expect("an environment");
        let variables = Vec::from_iter(built.variables.iter().map(|(name, value)| format!("{name}={value}")));
        assert_eq!(variables, ["A=own", "C=$(B)", "B=plugin"]);
        assert_eq!(built.args.expect("arguments"), ["own", "plugin", "$(B)"]);
    }

    struct FakeSource;
    impl ObjectSource for FakeSource {
        fn config_map(&self, name: &str) -> Option<core::ConfigMap> {
            (name == "settings").then(|| core::ConfigMap {
                data: Some(BTreeMap::from([("colour".to_owned(), "blue".to_owned())])),
                ..Default::default()
            })
        }
        fn secret(&self, name: &str) -> Option<core::Secret> {
            (name == "keys").then(|| core::Secret {
                data: Some(BTreeMap::from([("key".to_owned(), k8s_openapi::ByteString(b"s3".to_vec()))])),
                ..Default::default()
            })
        }
        fn services(&self) -> Vec<core::Service> {
            serde_json::from_value(serde_json::json!([{
                "metadata": {"name": "my-db", "namespace": "shop"},
                "spec": {"clusterIP": "10.96.0.7", "ports": [{"port": 5432, "name": "sql"}]}
            }]))
            .expect("a service")
        }
    }

    fn check(env: serde_json::Value, env_from: serde_json::Value, expect: Result<&[(&str, &str)], &str>) {
        let pod: core::Pod = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "p", "namespace": "shop", "labels": {"app": "web"}},
            "spec": {"enableServiceLinks": false, "nodeName": "n1", "containers": [{"name": "c", "image": "i",
                "resources": {"limits": {"memory": "64Mi"}}, "env": env, "envFrom": env_from}]}
        }))
        .expect("a pod");
        let facts = DownwardApiValues {
            pod_ips: vec![[10, 1, 0, 5].into(), "fd00::5".parse().expect("an address")],
            host_ips: vec![[192, 0, 2, 1].into()],
            node: NodeResourceAmounts { cpu_millis: 2000, memory_bytes: 1 << 30, disk_bytes: 5000 },
        };
        let container = &pod.spec.as_ref().expect("spec").containers[0];
        let got = build(&pod, container, &facts, &BTreeMap::new(), &FakeSource)
            .map(|built| built.variables)
            .map_err(|error| error.to_string());
        let got = got
            .as_ref()
            .map(|all| all.iter().map(|(a, b)| (a.as_str(), b.as_str())).collect::<Vec<_>>())
            .map_err(String::as_str);
        assert_eq!(got, expect.map(<[_]>::to_vec));
    }

    #[test]
    fn value_from_and_env_from_are_resolved() {
        use serde_json::json;
        check(
            json!([{"name": "A", "value": "1"}, {"name": "B", "value": "$(A)2"}]),
            json!([]),
            Ok(&[("A", "1"), ("B", "12")]),
        );
        check(
            json!([{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                   {"name": "APP", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}}]),
            json!([]),
            Ok(&[("IP", "10.1.0.5"), ("APP", "web")]),
        );
        check(
            json!([{"name": "K", "valueFrom": {"secretKeyRef": {"name": "keys", "key": "key"}}}]),
            json!([{"prefix": "X_", "configMapRef": {"name": "settings"}}]),
            Ok(&[("X_colour", "blue"), ("K", "s3")]),
        );
        check(
            json!([{"name": "M", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}},
                   {"name": "C", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "0"}}},
                   {"name": "D", "valueFrom": {"resourceFieldRef": {"resource": "limits.ephemeral-storage", "divisor": "1k"}}},
                   {"name": "R", "valueFrom": {"resourceFieldRef": {"resource": "requests.cpu", "containerName": "c"}}}]),
            json!([]),
            Ok(&[("M", "64"), ("C", "2"), ("D", "5"), ("R", "0")]),
        );
        check(
            json!([{"name": "O", "valueFrom": {"configMapKeyRef": {"name": "none", "key": "k", "optional": true}}}]),
            json!([]),
            Ok(&[]),
        );
        check(json!([]), json!([{"secretRef": {"name": "none"}}]), Err("secret \"none\" not found"));
        check(
            json!([{"name": "O", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "k"}}}]),
            json!([]),
            Err("couldn't find key k in ConfigMap shop/settings"),
        );
    }

    #[test]
    fn services_become_variables() {
        let variables = service_variables(&FakeSource.services()[0]);
        let find = |name: &str| variables.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str());
        assert_eq!(find("MY_DB_SERVICE_HOST"), Some("10.96.0.7"));
        assert_eq!(find("MY_DB_SERVICE_PORT_SQL"), Some("5432"));
        assert_eq!(find("MY_DB_PORT_5432_TCP"), Some("tcp://10.96.0.7:5432"));
    }

    /// Test source that returns a 100 kB ConfigMap for every name and counts the lookups.
    #[derive(Default)]
    struct LargeConfigMaps(std::cell::Cell<usize>);
    impl ObjectSource for LargeConfigMaps {
        fn config_map(&self, _: &str) -> Option<core::ConfigMap> {
            self.0.set(self.0.get() + 1);
            let data = BTreeMap::from([("large".to_owned(), "x".repeat(100_000))]);
            Some(core::ConfigMap { data: Some(data), ..Default::default() })
        }
        fn secret(&self, _: &str) -> Option<core::Secret> {
            None
        }
        fn services(&self) -> Vec<core::Service> {
            Vec::new()
        }
    }

    #[test]
    fn every_expansion_stops_at_its_budget() {
        use serde_json::{Value, json};
        let list = |count: usize, item: &dyn Fn(usize) -> Value| Value::from_iter((0..count).map(item));
        let doubling = list(64, &|n| json!({"name": "V", "value": if n == 0 { "x" } else { "$(V)$(V)" }}));
        let prefixes = |count| list(count, &|n| json!({"prefix": format!("P{n}"), "configMapRef": {"name": "a"}}));
        let optional = |name: String| {
            let reference = json!({"name": name, "key": "none", "optional": true});
            json!({"name": "V", "valueFrom": {"configMapKeyRef": reference}})
        };
        let downward = json!({"name": "V", "valueFrom": {"fieldRef": {"fieldPath": "metadata.annotations['a']"}}});
        let many = "$(P0large)".repeat(100_000);
        for (container, count, error, parsed) in [
            (json!({"env": doubling}), 1, "env[21]: the container's environment with its command exceeds", 0),
            (json!({"envFrom": prefixes(1000)}), 1, "envFrom[41]: ", 1),
            (json!({"envFrom": prefixes(1), "command": [many]}), 1, "command: ", 1),
            (json!({"envFrom": prefixes(1), "args": vec!["$(P0large)"; 50]}), 1, "args: ", 1),
            (json!({"envFrom": prefixes(1), "args": ["$(P0large)"]}), 64, "args: ", 1),
            (json!({"env": vec![downward; 50]}), 1, "env[41]: ", 0),
            (json!({"envFrom": prefixes(4)}), 1, "", 1),
            (json!({"envFrom": prefixes(4)}), 256, "exceeds the limit of 262144 bytes", 1),
            (json!({"env": list(1000, &|_| optional("a".into()))}), 1, "", 1),
            (json!({"env": list(1000, &|n| optional(n.to_string()))}), 1, "ConfigMaps and Secrets", 168),
            (json!({"args": ["$(".repeat(700_000)]}), 1, "", 0),
        ] {
            let container: core::Container = serde_json::from_value(container).expect("a container");
            let mut pod = core::Pod::default();
            pod.metadata.annotations = Some([("a".to_owned(), "x".repeat(100_000))].into());
            pod.spec.get_or_insert_default().containers = vec![container.clone(); count];
            let source = LargeConfigMaps::default();
            let found = build(&pod, &container, &DownwardApiValues::default(), &BTreeMap::new(), &source)
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            assert!(found.contains(error) && found.is_empty() == error.is_empty(), "{found:?}, not {error:?}");
            assert_eq!(source.0.get(), parsed, "{error}");
        }
    }

    #[test]
    fn paths_and_probe_commands_have_a_budget() {
        let value = "x".repeat(4000);
        let variables = BTreeMap::from([("A".to_owned(), value.clone())]);
        assert_eq!(expand_sub_path_expr("$(A)", &variables).as_ref(), Ok(&value));
        assert_eq!(
            expand_sub_path_expr("$(A)$(A)", &variables),
            Err(ContainerEnvError::TooLarge { subject: "subPathExpr".into(), limit: 4096 })
        );
        let variable = core::EnvVar { name: "A".to_owned(), value: Some(value), value_from: None };
        let container = core::Container { env: Some(vec![variable]), ..Default::default() };
        assert!(probe_command(&container, &["$(A)$(A)".to_owned()]).is_ok());
        assert!(probe_command(&container, &vec!["$(A)".to_owned(); 10]).is_err());
    }
}
