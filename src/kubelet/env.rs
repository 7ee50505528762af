//! The environment, command and arguments of a container as Kubernetes defines them. Pure.
//!
//! Not here: where ConfigMaps and Secrets come from (`Source`). Invariant: every expansion has a budget in bytes, which
//! is enforced while the text is built.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1 as core;
use objects::quantity::Quantity;

use crate::podspec;
use crate::tokens::Wanted;

/// The variables, command and arguments of one container. With the usual stack limit, Linux starts no program with more
/// than 2 MiB.
pub const CONTAINER_BYTES_MAX: usize = 4 << 20;
/// The same for all containers of a pod, which share it equally. The container runtime keeps them in memory.
const POD_BYTES_MAX: usize = 64 << 20;
/// Variables may add this much to the commands and arguments of a pod, in equal shares. Every list of the runtime's
/// containers repeats them.
const POD_COMMAND_GROWTH_BYTES_MAX: usize = 2 << 20;
/// The kernel's `MAX_ARG_STRLEN`, without `=` and the zero at the end.
const VARIABLE_BYTES_MAX: usize = (128 << 10) - 2;
/// The kernel counts `=`, a zero and a pointer for each variable.
const ENTRY_OVERHEAD_BYTES: usize = 10;
/// The data of all ConfigMaps and Secrets that one container's variables refer to, and the memory that each key takes
/// beside its text.
const OBJECT_BYTES_MAX: usize = 16 << 20;
const CACHED_OVERHEAD_BYTES: usize = 64;
/// A probe's command stays in memory while its container runs.
const PROBE_GROWTH_BYTES_MAX: usize = 16 << 10;
/// The kernel's `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4096;

/// What environment variables and volumes may refer to.
pub trait Source {
    fn config_map(&self, name: &str) -> Option<core::ConfigMap>;
    fn secret(&self, name: &str) -> Option<core::Secret>;
    /// Services whose addresses the pod gets as variables.
    fn services(&self) -> Vec<core::Service>;
    /// The volume that a claim is bound to.
    fn volume(&self, _claim: &str) -> Option<core::PersistentVolume> {
        None
    }
    fn node_name(&self) -> &str {
        ""
    }
    /// The engine's runtime that a RuntimeClass names.
    fn runtime_handler(&self, _class: &str) -> Option<String> {
        None
    }
    /// What the node offers to pods.
    fn node(&self) -> Allocatable {
        Allocatable::default()
    }
    /// The token that a volume of the pod of this uid names, once it is there.
    fn token(&self, _uid: &str, _wanted: &Wanted) -> Option<String> {
        None
    }
}

/// What a container without a limit may use at most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Allocatable {
    pub cpu_millis: i64,
    pub memory_bytes: i64,
    pub disk_bytes: i64,
}

/// Facts of the pod that are only known on its node.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    pub pod_ip: String,
    pub host_ip: String,
    pub node: Allocatable,
}

/// The variables, command and arguments of a container, expanded.
#[derive(Debug, Default)]
pub struct Environment {
    /// Names and values, in the order of their first definition.
    pub variables: Vec<(String, String)>,
    /// `None` leaves the image's.
    pub command: Option<Vec<String>>,
    pub args: Option<Vec<String>>,
}

/// The bytes that may still be produced. Text is charged before it is copied.
struct Budget {
    limit: usize,
    used: usize,
}

impl Budget {
    fn new(limit: usize) -> Self {
        Self { limit, used: 0 }
    }

    fn charge(&mut self, bytes: usize) -> Result<(), String> {
        self.used = self.used.saturating_add(bytes);
        if self.used > self.limit { Err(format!("exceeds the limit of {} bytes", self.limit)) } else { Ok(()) }
    }

    fn append(&mut self, out: &mut String, text: &str) -> Result<(), String> {
        self.charge(text.len()).map(|()| out.push_str(text))
    }
}

/// Expands a `subPathExpr`.
///
/// # Errors
/// When a variable is missing or empty, or the result is longer than a path can be.
pub fn expand_whole(text: &str, variables: &BTreeMap<String, String>) -> Result<String, String> {
    let mut missing = BTreeSet::new();
    let lookup = |name: &str| {
        let value = variables.get(name).filter(|value| !value.is_empty());
        if value.is_none() {
            missing.insert(name.to_owned());
        }
        value.map(String::as_str)
    };
    let whole =
        expand_by(text, &mut Budget::new(PATH_BYTES_MAX), lookup).map_err(|why| format!("subPathExpr {why}"))?;
    if missing.is_empty() {
        return Ok(whole);
    }
    Err(format!("missing value for {}", missing.into_iter().collect::<Vec<_>>().join(", ")))
}

/// Expands the command of an exec probe. As in a kubelet, only variables with a literal value count.
///
/// # Errors
/// When the result is more than [`PROBE_GROWTH_BYTES_MAX`] longer than the command and the variables together.
pub fn probe_command(container: &core::Container, command: &[String]) -> Result<Vec<String>, String> {
    let variables = container.env.iter().flatten();
    let variables: BTreeMap<&str, &str> =
        variables.map(|one| (one.name.as_str(), one.value.as_deref().unwrap_or_default())).collect();
    let literal: usize = command.iter().map(String::as_str).chain(variables.values().copied()).map(str::len).sum();
    let mut budget = Budget::new(literal + PROBE_GROWTH_BYTES_MAX);
    let words = command.iter().map(|word| expand_by(word, &mut budget, |name| variables.get(name).copied()));
    words.collect::<Result<_, _>>().map_err(|why| format!("the expanded exec.command {why}"))
}

/// Replaces `$(NAME)` by the variable; `$$` stands for `$`; an unknown name stays as it is.
fn expand(text: &str, variables: &BTreeMap<String, String>, budget: &mut Budget) -> Result<String, String> {
    expand_by(text, budget, |name| variables.get(name).map(String::as_str))
}

/// Takes time linear in `text` and the result.
fn expand_by<'a>(
    text: &str,
    budget: &mut Budget,
    mut value: impl FnMut(&str) -> Option<&'a str>,
) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = text;
    // No reference can end within the last so many bytes.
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

/// The variables that are defined so far.
struct Variables {
    order: Vec<String>,
    values: BTreeMap<String, String>,
    budget: Budget,
}

impl Variables {
    /// Defines a variable whose value is already charged. One that is overwritten counts too, which bounds the time.
    fn insert(&mut self, name: String, value: String) -> Result<(), String> {
        self.budget.charge(name.len() + ENTRY_OVERHEAD_BYTES)?;
        if self.values.insert(name.clone(), value).is_none() {
            self.order.push(name);
        }
        Ok(())
    }

    fn set(&mut self, name: String, value: &str) -> Result<(), String> {
        self.budget.charge(value.len())?;
        self.insert(name, value.to_owned())
    }

    fn expand_words(&mut self, words: Option<&[String]>) -> Result<Option<Vec<String>>, String> {
        let words = words.filter(|words| !words.is_empty());
        words.map(|words| words.iter().map(|word| expand(word, &self.values, &mut self.budget)).collect()).transpose()
    }
}

/// Builds a container's environment within its budget: [`CONTAINER_BYTES_MAX`], or its share of [`POD_BYTES_MAX`] if
/// that is less.
///
/// # Errors
/// The message of CreateContainerConfigError.
pub fn build(
    pod: &core::Pod,
    container: &core::Container,
    facts: &Facts,
    source: &dyn Source,
) -> Result<Environment, String> {
    let limit = CONTAINER_BYTES_MAX.min(POD_BYTES_MAX / podspec::container_count(pod).max(1));
    let mut all = Variables { order: Vec::new(), values: BTreeMap::new(), budget: Budget::new(limit) };
    let too_large = |field: &str, why: String| format!("{field}: the container's environment with its command {why}");
    let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
    let namespace = podspec::namespace(pod);
    for service in source.services() {
        let own = service.metadata.namespace.as_deref() == Some(namespace);
        let api = service.metadata.namespace.as_deref() == Some("default")
            && service.metadata.name.as_deref() == Some("kubernetes");
        if api || (own && links) {
            for (name, value) in service_variables(&service) {
                all.set(name, &value).map_err(|why| too_large("enableServiceLinks", why))?;
            }
        }
    }
    let mut objects = ObjectCache { source, data: BTreeMap::new(), budget: Budget::new(OBJECT_BYTES_MAX) };
    for (index, from) in container.env_from.iter().flatten().enumerate() {
        let data = match (&from.config_map_ref, &from.secret_ref) {
            (Some(map), _) => objects.get(CONFIG_MAP, &map.name, map.optional)?,
            (_, Some(secret)) => objects.get(SECRET, &secret.name, secret.optional)?,
            _ => None,
        };
        let prefix = from.prefix.as_deref().unwrap_or_default();
        for (key, value) in data.into_iter().flatten() {
            all.set(format!("{prefix}{key}"), value).map_err(|why| too_large(&format!("envFrom[{index}]"), why))?;
        }
    }
    for (index, variable) in container.env.iter().flatten().enumerate() {
        let name = variable.name.clone();
        let defined = match (&variable.value, &variable.value_from) {
            (Some(value), _) if !value.is_empty() => {
                expand(value, &all.values, &mut all.budget).and_then(|value| all.insert(name, value))
            }
            (_, Some(from)) => {
                one_source(pod, container, from, facts, &mut objects)?.map_or(Ok(()), |value| all.set(name, &value))
            }
            _ => all.set(name, ""),
        };
        defined.map_err(|why| too_large(&format!("env[{index}]"), why))?;
    }
    if let Some((name, value)) = all.values.iter().find(|(name, value)| name.len() + value.len() > VARIABLE_BYTES_MAX) {
        let bytes = value.len();
        return Err(format!(
            "variable {name} has {bytes} bytes, and Linux starts no program with one beyond 128 KiB: mount it as a file"
        ));
    }
    let literal: usize = container.command.iter().chain(&container.args).flatten().map(String::len).sum();
    let growth = POD_COMMAND_GROWTH_BYTES_MAX / podspec::container_count(pod).max(1);
    all.budget = Budget::new((limit - all.budget.used).min(literal + growth));
    let too_large = |field: &str, why: String| format!("{field}: the expanded command with its arguments {why}");
    let command = all.expand_words(container.command.as_deref()).map_err(|why| too_large("command", why))?;
    let args = all.expand_words(container.args.as_deref()).map_err(|why| too_large("args", why))?;
    let variables = all.order.iter().filter_map(|name| all.values.remove_entry(name)).collect();
    Ok(Environment { variables, command, args })
}

const CONFIG_MAP: &str = "ConfigMap";
const SECRET: &str = "Secret";
type Data = BTreeMap<String, String>;

/// Parses each ConfigMap and Secret once, however often a container refers to it.
struct ObjectCache<'a> {
    source: &'a dyn Source,
    /// By kind and name; `None` if the object does not exist.
    data: BTreeMap<(&'static str, String), Option<Data>>,
    budget: Budget,
}

impl ObjectCache<'_> {
    /// Returns the object's data, or `None` if it is optional and does not exist.
    fn get(&mut self, kind: &'static str, name: &str, optional: Option<bool>) -> Result<Option<&Data>, String> {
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
                charged.map_err(|why| format!("the data of the ConfigMaps and Secrets in env and envFrom {why}"))?;
                entry.insert(data)
            }
        };
        if data.is_none() && optional != Some(true) {
            return Err(format!("{} {name:?} not found", kind.to_lowercase()));
        }
        Ok(data.as_ref())
    }
}

fn one_source(
    pod: &core::Pod,
    container: &core::Container,
    from: &core::EnvVarSource,
    facts: &Facts,
    objects: &mut ObjectCache<'_>,
) -> Result<Option<String>, String> {
    if let Some(reference) = &from.field_ref {
        return field(pod, &reference.field_path, facts).map(Some);
    }
    if let Some(reference) = &from.resource_field_ref {
        return resource(pod, Some(container), reference, facts.node).map(Some);
    }
    let (kind, name, key, optional) = match (&from.config_map_key_ref, &from.secret_key_ref) {
        (Some(map), _) => (CONFIG_MAP, &map.name, &map.key, map.optional),
        (_, Some(secret)) => (SECRET, &secret.name, &secret.key, secret.optional),
        _ => return Ok(Some(String::new())),
    };
    match objects.get(kind, name, optional)?.and_then(|data| data.get(key)) {
        None if optional != Some(true) => {
            Err(format!("couldn't find key {key} in {kind} {}/{name}", podspec::namespace(pod)))
        }
        value => Ok(value.cloned()),
    }
}

/// The value of a field reference.
pub fn field(pod: &core::Pod, path: &str, facts: &Facts) -> Result<String, String> {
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
        "status.podIP" | "status.podIPs" => facts.pod_ip.clone(),
        "status.hostIP" | "status.hostIPs" => facts.host_ip.clone(),
        other => return Err(format!("unsupported fieldPath: {other}")),
    })
}

/// The value of a resource field reference, in units of its divisor, rounded up. `own`: the container that refers, unless the
/// reference names another.
pub fn resource(
    pod: &core::Pod,
    own: Option<&core::Container>,
    reference: &core::ResourceFieldSelector,
    node: Allocatable,
) -> Result<String, String> {
    let named = reference.container_name.as_deref().filter(|name| !name.is_empty());
    let resources = match named {
        Some(name) => {
            let ephemeral = podspec::ephemeral(pod).iter().map(|one| (&one.name, &one.resources));
            let mut all = crate::security::containers(pod).map(|one| (&one.name, &one.resources)).chain(ephemeral);
            all.find(|(found, _)| *found == name).ok_or_else(|| format!("container {name} not found"))?.1.as_ref()
        }
        None => own.and_then(|container| container.resources.as_ref()),
    };
    let (kind, name) =
        reference.resource.split_once('.').ok_or_else(|| format!("unsupported resource {}", reference.resource))?;
    let stated = resources.and_then(|all| if kind == "limits" { all.limits.as_ref() } else { all.requests.as_ref() });
    let stated = stated.and_then(|all| all.get(name).map(|q| Quantity::parse(&q.0))).transpose()?;
    // A limit of zero means no limit.
    let milli = match (stated.filter(|amount| !amount.is_zero()), kind, name) {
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

/// `NAME_SERVICE_HOST` and its older relatives; nothing for a headless Service.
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
        let url = format!("{}://{ip}:{}", protocol.to_lowercase(), port.port);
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
    fn expansion() {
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
            assert_eq!(expand(given, &variables, &mut Budget::new(100)).as_deref(), Ok(expect), "{given}");
        }
    }

    struct Fixed;
    impl Source for Fixed {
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
        let facts = Facts {
            pod_ip: "10.1.0.5".to_owned(),
            host_ip: "192.0.2.1".to_owned(),
            node: Allocatable { cpu_millis: 2000, memory_bytes: 1 << 30, disk_bytes: 5000 },
        };
        let container = &pod.spec.as_ref().expect("spec").containers[0];
        let got = build(&pod, container, &facts, &Fixed).map(|built| built.variables);
        let got = got
            .as_ref()
            .map(|all| all.iter().map(|(a, b)| (a.as_str(), b.as_str())).collect::<Vec<_>>())
            .map_err(String::as_str);
        assert_eq!(got, expect.map(<[_]>::to_vec));
    }

    #[test]
    fn sources() {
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
        let variables = service_variables(&Fixed.services()[0]);
        let find = |name: &str| variables.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str());
        assert_eq!(find("MY_DB_SERVICE_HOST"), Some("10.96.0.7"));
        assert_eq!(find("MY_DB_SERVICE_PORT_SQL"), Some("5432"));
        assert_eq!(find("MY_DB_PORT_5432_TCP"), Some("tcp://10.96.0.7:5432"));
    }

    /// Has a ConfigMap of 100 kB under every name, and counts how often one is parsed.
    #[derive(Default)]
    struct LargeConfigMaps(std::cell::Cell<usize>);
    impl Source for LargeConfigMaps {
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
            let found = build(&pod, &container, &Facts::default(), &source).err().unwrap_or_default();
            assert!(found.contains(error) && found.is_empty() == error.is_empty(), "{found:?}, not {error:?}");
            assert_eq!(source.0.get(), parsed, "{error}");
        }
    }

    #[test]
    fn paths_and_probe_commands_have_a_budget() {
        let value = "x".repeat(4000);
        let variables = BTreeMap::from([("A".to_owned(), value.clone())]);
        assert_eq!(expand_whole("$(A)", &variables).as_ref(), Ok(&value));
        assert_eq!(expand_whole("$(A)$(A)", &variables), Err("subPathExpr exceeds the limit of 4096 bytes".to_owned()));
        let variable = core::EnvVar { name: "A".to_owned(), value: Some(value), value_from: None };
        let container = core::Container { env: Some(vec![variable]), ..Default::default() };
        assert!(probe_command(&container, &["$(A)$(A)".to_owned()]).is_ok());
        assert!(probe_command(&container, &vec!["$(A)".to_owned(); 10]).is_err());
    }
}
