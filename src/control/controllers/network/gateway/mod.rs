//! Gives each of hactl's Gateways a Service of type LoadBalancer, and with it an address. The nodes send the Service's
//! traffic to the edge. The Gateway's status comes from the network feed's compiler.
//!
//! **Invariant:** a Service that the Gateway does not control is never changed. Its own is only ever updated in place,
//! so that the address outlives every edit of the listeners.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::ip::{DualCidr, PerFamily};
use objects::typed::{self, DecodeError, TypedJson as _, items};
use objects::{meta, names};
use serde_json::{Value, json};
use state::resource::SERVICES;
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::controllers::keys_of;
use crate::network::address_request::SHARING_ANNOTATIONS;
use crate::network::gateway::{self, CLASS, CLASSES, GATEWAYS, Infrastructure, class, listeners};
use crate::network::{load_balancer_ingress, prefer_dual_stack};
use crate::object::{event, json, query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The label with the name of the Gateway (GEP-1762).
const NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
/// Annotation that lists what was copied from `spec.infrastructure`, so that it can be removed again while the entries
/// of other writers stay. Its items are `label:KEY` and `annotation:KEY`, separated by commas.
const COPIED_ANNOTATION: &str = "hactl.io/infrastructure";
/// Annotation that requests an address in each family, which `spec.loadBalancerIP` cannot.
const ADDRESSES_ANNOTATION: &str = "metallb.io/loadBalancerIPs";
/// Delay before the next attempt if another Service has the name.
const CONFLICT_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The controller that maintains the Services of Gateways.
pub const CONTROLLER: Controller = Controller {
    name: "gateway",
    watches: &[GATEWAYS, CLASSES, SERVICES],
    keys,
    reconcile,
    resync: |state| keys_of(state, GATEWAYS),
};

/// Returns the key that the Service of a Gateway has or will have.
pub fn service_key(gateway: &Key) -> Key {
    SERVICES.key(&gateway.namespace, gateway::service_name(&gateway.name))
}

/// Returns the Service of a Gateway, if it exists and the Gateway controls it.
pub fn service_of<'a>(state: &'a State, gateway: &Key) -> Option<(&'a Key, &'a Arc<Record>)> {
    let service = state.get(&service_key(gateway))?;
    if controlling_gateway(state, service)? != gateway {
        return None;
    }
    Some((state.by_uid(&service.header.uid)?, service))
}

/// Returns the Gateway whose Service this is. Anybody can write an owner reference, so the key must match too.
pub fn gateway_of<'a>(state: &'a State, service: &Key) -> Option<&'a Key> {
    controlling_gateway(state, state.get(service)?).filter(|gateway| service_key(gateway) == *service)
}

fn controlling_gateway<'a>(state: &'a State, service: &Record) -> Option<&'a Key> {
    state.by_uid(query::controller_of(service)?).filter(|owner| Resource::of(owner) == GATEWAYS)
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    match Resource::of(&event.key) {
        SERVICES => {
            let versions = event.old.iter().chain(&event.new);
            versions.filter_map(|service| controlling_gateway(state, service)).cloned().collect()
        }
        _ if !query::changes(event, |object| object.header.generation) => Vec::new(),
        GATEWAYS => vec![event.key.clone()],
        _ => keys_of(state, GATEWAYS),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    // The garbage collector deletes the Service with its Gateway.
    let Some(current) = state.get(key).filter(|current| current.header.deletion_ms == 0) else { return Ok(plan) };
    let object = record::parse(current)?;
    let own = service_of(state, key);
    if !has_builtin_class(state, &object)? {
        if let Some((service_key, service)) = own
            && let Some(deletion) = write::delete(service_key, service, cx)
        {
            let cleared = without_own_status(object, &record::decode(service)?);
            let update = cleared.and_then(|object| write::update_status(key, current, &object, cx));
            plan.writes.push(deletion.if_unchanged(key, current).and(update));
        }
        return Ok(plan);
    }

    // A listener has its port also while its certificate is unusable. A Service cannot be without ports.
    let listeners::Translation { ports, addresses, .. } = listeners::translate(state, &object, &|_| true);
    if ports.is_empty() {
        return Ok(plan);
    }

    let desired = DesiredService { gateway: &object, ports, addresses, service_cidr: cx.settings.service_cidr };
    let service_key = service_key(key);
    match state.get(&service_key) {
        None => plan.create(SERVICES, desired.build(&service_key, cx), cx),
        Some(stored) if own.is_some() => {
            let mut service = record::read::<Service>(stored)?;
            desired.update(service.edit());
            if let Some(service) = service.changed() {
                plan.update(&service_key, stored, &service, cx);
            }
        }
        Some(other) => {
            // The Service of an earlier Gateway of this name is about to be collected.
            if query::controller_of(other).is_none_or(|owner| state.by_uid(owner).is_some()) {
                let message = format!("the Service {} exists and does not belong to this Gateway", service_key.name);
                plan.writes.extend(event::warn_once(state, &object, ("gateway", "FailedCreate"), &message, cx));
            }
            plan.requeue_after(CONFLICT_RETRY_DELAY);
        }
    }
    Ok(plan)
}

/// Removes the status of a Gateway that is no longer hactl's, since its address may go to another tenant. Returns
/// `None` if it does not show the address of `service`, as when another controller has replaced it.
fn without_own_status(mut object: Value, service: &Service) -> Option<Value> {
    let point = load_balancer_ingress(service).first()?;
    let address = point.ip.as_deref().or(point.hostname.as_deref())?;
    if !gateway::shows_address(&object, address) {
        return None;
    }
    json::remove(&mut object, "status");
    Some(object)
}

/// No address is given up because a class is unreadable, or because the class `hactl` is about to be created again.
fn has_builtin_class(state: &State, object: &Value) -> Result<bool, DecodeError> {
    let name = gateway::class_name(object);
    match state.get(&CLASSES.key("", name)) {
        Some(stored) => Ok(class::is_builtin(&record::parse(stored)?)),
        None => Ok(name == CLASS),
    }
}

/// What a Gateway requires of its Service.
struct DesiredService<'a> {
    gateway: &'a Value,
    ports: BTreeSet<u16>,
    addresses: PerFamily<IpAddr>,
    service_cidr: DualCidr,
}

impl DesiredService<'_> {
    fn build(&self, key: &Key, cx: &ReconcileContext) -> Value {
        let spec = ServiceSpec {
            allocate_load_balancer_node_ports: Some(cx.settings.cloud.is_some()),
            ..ServiceSpec::default()
        };
        let mut service = Service { metadata: typed::named(&key.namespace, &key.name), spec: Some(spec), status: None };
        self.update(&mut service);

        let mut service = service.to_json();
        json::set(&mut service, "metadata.ownerReferences", json!([meta::owner_reference(self.gateway)]));
        service
    }

    fn update(&self, service: &mut Service) {
        self.update_metadata(&mut service.metadata);
        prefer_dual_stack(service, self.service_cidr);

        let spec = service.spec.get_or_insert_default();
        spec.type_ = Some("LoadBalancer".into());
        spec.selector = None;
        spec.external_ips = None;
        spec.external_traffic_policy = Some("Local".into());
        spec.load_balancer_ip = self.addresses.values().next().map(ToString::to_string);
        spec.ports = Some(self.ports.iter().map(|port| service_port(i32::from(*port), items(&spec.ports))).collect());
    }

    fn update_metadata(&self, metadata: &mut ObjectMeta) {
        let mut labels = metadata.labels.take().unwrap_or_default();
        let mut annotations = metadata.annotations.take().unwrap_or_default();
        let before = annotations.remove(COPIED_ANNOTATION).unwrap_or_default();

        let requested = Infrastructure::of(self.gateway);
        let mut copied = copy("label", requested.labels, &mut labels, &before);
        copied.extend(copy("annotation", requested.annotations, &mut annotations, &before));
        if let [first, second] = Vec::from_iter(self.addresses.values())[..] {
            annotations.insert(ADDRESSES_ANNOTATION.into(), format!("{first},{second}"));
            copied.push(format!("annotation:{ADDRESSES_ANNOTATION}"));
        }
        if !copied.is_empty() {
            annotations.insert(COPIED_ANNOTATION.into(), copied.join(","));
        }
        // The nodes choose the holder of a shared address by endpoints, which this Service lacks.
        annotations.retain(|key, _| !SHARING_ANNOTATIONS.contains(&key.as_str()));

        let name = meta::name(self.gateway);
        let label = if names::label_value(name).is_empty() { name.to_owned() } else { gateway::service_name(name) };
        labels.insert(NAME_LABEL.into(), label);

        metadata.labels = Some(labels);
        metadata.annotations = if annotations.is_empty() { None } else { Some(annotations) };
    }
}

/// Replaces the labels or annotations among `entries` that were copied `before` with the `requested` ones. Returns the
/// items of [`COPIED_ANNOTATION`].
fn copy(
    noun: &str,
    requested: BTreeMap<String, String>,
    entries: &mut BTreeMap<String, String>,
    before: &str,
) -> Vec<String> {
    for key in before.split(',').filter_map(|item| item.strip_prefix(noun)?.strip_prefix(':')) {
        entries.remove(key);
    }

    let copied = requested.keys().map(|key| format!("{noun}:{key}")).collect();
    entries.extend(requested);
    copied
}

fn service_port(port: i32, current: &[ServicePort]) -> ServicePort {
    ServicePort {
        name: Some(format!("port-{port}")),
        protocol: Some("TCP".into()),
        port,
        target_port: Some(IntOrString::Int(port)),
        node_port: current.iter().find(|current| current.port == port).and_then(|current| current.node_port),
        app_protocol: None,
    }
}
