//! Load balancers for Services of that type.
//!
//! **Invariant:** a Service has its finalizer before any balancer is wanted for it, and until the cloud has none of its ports. One
//! that asks for something wrong keeps what it has.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use objects::meta;
use serde_json::{Value, json};
use state::{Command, Key, Record, State};

use super::journal::{self, Effect, Phase};
use super::model::{Balancer, Cause, Listener, Options, Problem, Resource, Target};
use super::spec::NamespaceLimits;
use super::{COMPONENT, Seen, annotations, digest, drain, has_finalizer, masters, nodes, warn};
use crate::json::Condition;
use crate::{Context, emit, json, network, record};

const FINALIZER: &str = "hactl.io/load-balancer-cleanup";
const READY: &str = "LoadBalancerReady";
const STATUS: &str = "status.loadBalancer.ingress";
/// Of one balancer; each node passes traffic on to all pods.
const TARGETS_MAX: usize = 250;
/// The number of ports of one load balancer, also a shared one. Providers bill by the port.
pub(super) const PORTS_MAX: usize = 250;

pub(super) fn concerns(service: &Record) -> bool {
    emit::field(service, "spec.type") == "LoadBalancer" || has_finalizer(service, FINALIZER)
}

struct Balancers<'a> {
    seen: &'a Seen,
    /// That of the API.
    api: Option<Effect>,
    known: BTreeMap<String, Effect>,
    wanted: BTreeMap<String, Balancer>,
    /// The names of the load balancers that each namespace has in the cloud, or is about to get.
    by_namespace: BTreeMap<String, BTreeSet<String>>,
    limits: NamespaceLimits,
}

fn by_namespace(known: &BTreeMap<String, Effect>) -> BTreeMap<String, BTreeSet<String>> {
    let mut names = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, effect) in known.iter().filter(|(_, effect)| effect.phase != Phase::Removed) {
        if let Some((namespace, _)) = balancer(effect).and_then(|one| one.listeners.first()?.service.split_once('/')) {
            names.entry(namespace.to_owned()).or_default().insert(name.clone());
        }
    }
    names
}

pub(super) fn plan(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    let mut known = journal::all(root, "load balancer");
    let api = known.remove(&masters::api_name(&seen.cloud));
    let (by_namespace, limits) = (by_namespace(&known), NamespaceLimits::of(root));
    let mut all = Balancers { seen, api, known, wanted: BTreeMap::new(), by_namespace, limits };
    let services = root.list("", "services", None).filter(|(_, service)| concerns(service));
    let mut services = Vec::from_iter(services.map(|(key, present)| (key, present, record::parse(present))));
    // Who has a port keeps it against a newcomer.
    services.sort_by_key(|(_, present, service)| (json::items(service, STATUS).is_empty(), present.header.creation_ms));
    let (mut commands, mut served) = (Vec::new(), Vec::new());
    for (key, present, mut service) in services {
        if present.header.deletion_ms != 0 || !network::is_balanced_here(&service) {
            commands.extend(all.release(root, (key, present), service, cx));
        } else if has_finalizer(present, FINALIZER) {
            served.push((key, present, all.admit(&service).inspect_err(|_| all.keep(key)), service));
        } else {
            // Someone may have replaced all of its finalizers.
            all.keep(key);
            json::list(&mut service, "metadata.finalizers").push(FINALIZER.into());
            commands.extend(emit::update(key, present, &service));
        }
    }
    commands.extend(
        all.known
            .keys()
            .filter(|name| !all.wanted.contains_key(*name))
            .filter_map(|name| journal::unwant(root, name, cx)),
    );
    for (name, mut balancer) in all.wanted {
        balancer.listeners.sort_by_key(Listener::name);
        balancer.targets = targets(root, seen, &balancer, all.known.get(&name).and_then(self::balancer));
        if let Some(changed) = journal::want(root, &name, Resource::Balancer(balancer), cx) {
            commands.push(changed);
            all.known.remove(&name);
        }
    }
    for (key, present, name, service) in served {
        commands.extend(report(root, (key, present), service, name.map(|name| all.known.get(&name)), cx));
    }
    commands
}

fn balancer(effect: &Effect) -> Option<&Balancer> {
    if let Resource::Balancer(balancer) = &effect.resource { Some(balancer) } else { None }
}

fn is_of(listener: &Listener, key: &Key) -> bool {
    listener.service.split_once('/') == Some((&key.namespace, &key.name))
}

impl Balancers<'_> {
    /// Adds the Service's ports to its balancer, whose name is returned.
    fn admit(&mut self, service: &Value) -> Result<String, Problem> {
        let cloud = &self.seen.cloud;
        let mut wish = annotations::wish(&cloud.provider, service).map_err(|why| Cause::Invalid.because(why))?;
        let whose = if wish.shared.is_empty() {
            meta::uid(service).into()
        } else {
            format!("{}/{}", meta::namespace(service), wish.shared)
        };
        let Options { internal, application, .. } = wish.options;
        let name = |address: &str| {
            format!("{}-{}", cloud.cluster, digest(&format!("{whose} {internal} {application} {address}")))
        };
        // Who asks for the address that they have been given keeps it.
        if self.known.get(&name("")).is_some_and(|effect| effect.made.address == wish.options.address) {
            wish.options.address.clear();
        }
        let address = &wish.options.address;
        let was_given = |effect: &&Effect| balancer(effect).is_some_and(|one| one.options.address.is_empty());
        if !address.is_empty()
            && self.known.values().chain(&self.api).filter(was_given).any(|other| other.made.address == *address)
        {
            return Err(
                Cause::Invalid.because(format!("spec.loadBalancerIP: {address} was given to another load balancer"))
            );
        }
        let name = name(address);
        let mut balancer = self
            .wanted
            .get(&name)
            .cloned()
            .unwrap_or(Balancer { options: wish.options.clone(), ..Balancer::default() });
        if let Some(first) = balancer.listeners.first().filter(|_| balancer.options != wish.options) {
            return Err(Cause::Invalid.because(format!(
                "its annotations differ from those of {}, whose load balancer it shares",
                first.service
            )));
        }
        if balancer.listeners.len() + wish.listeners.len() > PORTS_MAX {
            return Err(Cause::Invalid.because(format!("spec.ports: a load balancer has at most {PORTS_MAX} ports")));
        }
        for new in wish.listeners {
            // AWS has one listener for a number, whatever the protocol.
            let clashes = |other: &&Listener| {
                other.port == new.port && (other.protocol == new.protocol || cloud.provider == "aws")
            };
            if let Some(other) = balancer.listeners.iter().find(clashes) {
                return Err(Cause::Invalid.because(format!(
                    "spec.ports: the load balancer has {} for {} already",
                    other.name(),
                    other.service
                )));
            }
            balancer.listeners.push(new);
        }
        let owned = self.by_namespace.entry(meta::namespace(service).to_owned()).or_default();
        if !owned.contains(&name) && owned.len() as u64 >= self.limits.load_balancers {
            return Err(NamespaceLimits::exceeded("loadBalancers", self.limits.load_balancers));
        }
        owned.insert(name.clone());
        self.wanted.insert(name.clone(), balancer);
        Ok(name)
    }

    /// The Service's ports stay as they are.
    fn keep(&mut self, key: &Key) {
        for (name, had) in self
            .known
            .iter()
            .filter(|(_, effect)| effect.is_wanted())
            .filter_map(|(name, one)| Some((name, balancer(one)?)))
        {
            for listener in had.listeners.iter().filter(|listener| is_of(listener, key)) {
                let kept = self
                    .wanted
                    .entry(name.clone())
                    .or_insert(Balancer { options: had.options.clone(), ..Balancer::default() });
                if kept.listeners.iter().all(|other| other.name() != listener.name()) {
                    kept.listeners.push(listener.clone());
                }
            }
        }
    }

    fn release(
        &self,
        root: &State,
        (key, present): (&Key, &Record),
        mut service: Value,
        cx: &mut Context,
    ) -> Option<Command> {
        let holds = |effect: &&Effect| match effect.phase {
            Phase::Removed => false,
            // One that it shared is yet to drop its ports.
            Phase::Wanted if *json::at(&service, STATUS) == ingress(&effect.made.address) => true,
            _ => balancer(effect).is_some_and(|one| one.listeners.iter().any(|listener| is_of(listener, key))),
        };
        if let Some(effect) = self.known.values().find(holds) {
            return warn(root, &service, effect.trouble()?, cx);
        }
        let dropped = emit::drop_finalizer(key, present, FINALIZER)?;
        json::remove(&mut service, STATUS);
        json::drop_condition(&mut service, READY);
        emit::update(key, present, &service).or(Some(dropped))
    }
}

/// Whether a node is ready the health checks find out.
fn targets(root: &State, seen: &Seen, wanted: &Balancer, had: Option<&Balancer>) -> Vec<Target> {
    let is_local = wanted.listeners.iter().any(|one| one.health_port != one.node_port && !one.health_path.is_empty());
    let open = root.list("", "nodes", None).filter(|(_, node)| {
        !node.header.labels.contains_key("node.kubernetes.io/exclude-from-external-load-balancers")
            && (is_local || !drain::is_draining(node))
    });
    let targets = open.filter_map(|(key, node)| match seen.instance(&key.name) {
        Some(instance) => (!instance.stopping && !instance.address.is_empty()).then(|| instance.target()),
        None => had?.targets.iter().find(|target| target.id == nodes::instance_id(node)).cloned(),
    });
    let mut targets = Vec::from_iter(targets);
    targets.sort_by_cached_key(|target| digest(&target.id));
    targets.truncate(if is_local { usize::MAX } else { TARGETS_MAX });
    targets
}

fn ingress(address: &str) -> Value {
    if address.parse::<IpAddr>().is_ok() {
        json!([{"ip": address, "ipMode": "VIP"}])
    } else {
        json!([{"hostname": address}])
    }
}

/// `effect`: none while the journal is being changed.
fn report(
    root: &State,
    (key, present): (&Key, &Record),
    mut service: Value,
    effect: Result<Option<&Effect>, Problem>,
    cx: &mut Context,
) -> Option<Command> {
    let effect = effect.and_then(|effect| effect.and_then(Effect::trouble).cloned().map_or(Ok(effect), Err));
    let (status, reason, message) = match &effect {
        Err(problem) => ("False", problem.reason(), problem.to_string()),
        Ok(Some(effect)) if effect.phase == Phase::Done => {
            json::set(&mut service, STATUS, ingress(&effect.made.address));
            ("True", "EnsuredLoadBalancer".into(), format!("The load balancer is at {}", effect.made.address))
        }
        Ok(_) if json::condition(&service, READY).is_some() => return None,
        Ok(_) => ("False", "EnsuringLoadBalancer".into(), "The load balancer is being made".into()),
    };
    json::set_condition(
        &mut service,
        &Condition { kind: READY, status, reason: &reason, message: &message },
        "",
        &cx.time(),
    );
    let changed = emit::update(key, present, &service)?;
    let kind = if effect.is_ok() { "Normal" } else { "Warning" };
    Some(emit::told(
        changed,
        emit::notice(
            root,
            &service,
            &emit::Notice { component: COMPONENT, kind, reason: &reason, message: &message },
            cx,
        ),
    ))
}
