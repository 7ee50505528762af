//! Groups of nodes, and how they grow: to their minimum, and for pods that the scheduler would place on one more machine.
//!
//! A group of the spec is several pools in the cloud, one for each zone, type, market and user data that it has machines of. So a
//! pool never changes but in size, and zones and spot mixtures are decided here, alike for all providers. Not here: shrinking
//! (`drain`). **Invariant:** machines that are on their way count as if they were there.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use state::{Command, Key, Record, State};

use super::journal::{self, Effect, Phase};
use super::model::{Cause, Instance, Machine, Pool, Resource, Shape};
use super::spec::{Group, Spec};
use super::{COMPONENT, JOINS_WITHIN_MS, SILENCE_MAX, Seen, boot, digest, drain, nodes};
use crate::scheduler::Simulation;
use crate::{Context, emit, json, record};

/// How long a pool that gave no machine is passed over.
const AVOID_MS: i64 = 5 * 60_000;
/// And how long it comes last after that.
const DISLIKE_MS: i64 = 60 * 60_000;
/// A pool that lacks machines is asked why so often.
const ASK_AGAIN_MS: i64 = 30_000;
/// In one round.
const PODS_MAX: usize = 1000;
const GROWTH_MAX: usize = 100;
/// No machine is paid for pods of a lower priority, as with Kubernetes' Cluster Autoscaler.
const EXPENDABLE: i64 = -10;

/// A pool with its machines that are to stay.
pub(super) struct Stock<'a> {
    pub effect: Effect,
    pub pool: Pool,
    pub instances: Vec<&'a Instance>,
}

impl Stock<'_> {
    pub fn write(&self, root: &State, name: &str, cx: &Context) -> Option<Command> {
        let mut effect = self.effect.clone();
        effect.want(Resource::Pool(self.pool.clone()), cx);
        journal::put(root, name, &effect)
    }

    pub fn doom(&mut self, instance: &Instance) {
        self.pool.doomed.insert(instance.id.clone());
        self.pool.size = self.pool.size.saturating_sub(1);
        self.instances.retain(|other| other.id != instance.id);
    }

    /// Whether the spec still asks for such machines.
    pub fn is_current(&self, spec: &Spec) -> bool {
        let Machine { zone, machine_type, spot, .. } = &self.pool.machine;
        spec.groups.get(&self.effect.owner).is_some_and(|group| {
            self.effect.revision == spec.revision(Some(group))
                && spec.zones.contains(zone)
                && group.types.contains(machine_type)
                && (!spot || group.spot_percent > 0)
        })
    }

    /// Whether a machine with its user data would get in: the program's URL, the masters and the issuers change in time.
    fn can_join(&self, name: &str, spec: &Spec, seen: &Seen) -> bool {
        let Self { pool: Pool { machine, .. }, effect, .. } = self;
        name == pool_name(seen, (&effect.owner, &effect.revision), machine)
            && boot::leads_in(&machine.user_data, &spec.install, seen)
            && machine.instance_identity == spec.instance_identity
    }

    pub fn ready(&self, root: &State) -> u32 {
        self.instances.iter().filter(|one| root.get(&Key::node(&one.name)).is_some_and(|node| is_open(node))).count()
            as u32
    }

    /// How many are on their way.
    pub fn coming(&self, root: &State, cx: &Context) -> u32 {
        let nodes = self.instances.iter().filter_map(|one| root.get(&Key::node(&one.name)));
        let arrived = nodes.filter(|node| is_open(node) || cx.now_ms() - node.header.creation_ms > JOINS_WITHIN_MS);
        self.pool.size.saturating_sub(arrived.count() as u32)
    }
}

/// Whether nothing of its start keeps pods off the node.
fn is_open(node: &Record) -> bool {
    let starts = ["/not-ready", "/unreachable", "/network-unavailable", "/uninitialized"]
        .iter()
        .any(|taint| emit::field(node, "taints").contains(taint));
    emit::is_ready(node) && !nodes::instance_id(node).is_empty() && !starts
}

fn pool_name(seen: &Seen, (group, revision): (&str, &str), machine: &Machine) -> String {
    format!("{}-{group}-{}", seen.cloud.cluster, digest(&json!([machine, revision, seen.pin]).to_string()))
}

pub(super) type Fleet<'a> = BTreeMap<String, Stock<'a>>;

pub(super) fn fleet<'a>(root: &State, seen: &'a Seen) -> Fleet<'a> {
    let stock = |(name, effect): (String, Effect)| match effect.resource.clone() {
        Resource::Pool(pool) if effect.is_wanted() => Some((name, Stock { effect, pool, instances: Vec::new() })),
        _ => None,
    };
    let mut fleet = Fleet::from_iter(journal::all(root, "pool").into_iter().filter_map(stock));
    for (instance, _) in seen.instances.values().filter(|(one, _)| one.stopped || !one.stopping) {
        if let Some(stock) = fleet.get_mut(&instance.pool).filter(|stock| !stock.pool.doomed.contains(&instance.id)) {
            stock.instances.push(instance);
        }
    }
    fleet
}

/// Of the pools of a group.
pub(super) fn sum(fleet: &Fleet<'_>, group: &str, count: impl Fn(&Stock<'_>) -> u32) -> u32 {
    fleet.values().filter(|stock| stock.effect.owner == group).map(count).sum()
}

/// Ends machines that are of no use, gives up on those that do not come, and removes empty pools.
pub(super) fn tend(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    if !seen.is_current() {
        return Vec::new();
    }
    // Where many are silent the fault is more likely the masters' or the network's.
    let repairs = seen.silent.len() <= root.list("", "nodes", None).count().div_ceil(3);
    let (spec, mut commands) = (Spec::of(root).filter(|_| !seen.members.is_empty()), Vec::new());
    for (name, mut stock) in fleet(root, seen) {
        let listed =
            BTreeSet::from_iter(seen.instances.values().filter(|(one, _)| one.pool == name).map(|(one, _)| &one.id));
        let is_settled = stock.effect.phase == Phase::Done && seen.listed_ms > stock.effect.phase_ms;
        stock.pool.doomed.retain(|id| !is_settled || listed.contains(id));
        stock.pool.size = stock.pool.size.max(stock.instances.len() as u32);
        stock.effect.avoided.take_if(|(until_ms, _)| *until_ms + DISLIKE_MS <= cx.now_ms());
        for instance in stock.instances.clone() {
            let silence = seen.silent.get(&instance.name).filter(|_| !drain::holds_data(root, &instance.name));
            if boot::has_spoken(root, &instance.name) {
                let is_lost =
                    |silence| silence > SILENCE_MAX && !drain::has_serving_pods(root, &instance.name, cx.now_ms());
                if silence.is_some_and(|silence| instance.stopped || repairs && is_lost(*silence)) {
                    stock.doom(instance);
                }
            } else if seen
                .instances
                .get(&instance.name)
                .is_some_and(|(_, since_ms)| seen.listed_ms - since_ms > JOINS_WITHIN_MS)
                && !drain::holds_data(root, &instance.name)
            {
                stock.doom(instance);
                let why = format!(
                    "machine {} has no node, and is ended; if it never joined, check image, install.url and install.sha256",
                    instance.name
                );
                stock.effect.avoided = Some((cx.now_ms() + AVOID_MS, Cause::Invalid.because(why)));
            }
        }
        // What such a pool loses, another makes up for.
        if spec.as_ref().is_some_and(|spec| !stock.can_join(&name, spec, seen)) {
            let is_new = |one: &&Instance| !boot::has_spoken(root, &one.name) && !drain::holds_data(root, &one.name);
            stock.instances.clone().into_iter().filter(is_new).for_each(|one| stock.doom(one));
            stock.pool.size = stock.instances.len() as u32;
        }
        mind_shortage(&mut stock, cx);
        // A list may leave out machines that work, when they have lost their tags.
        let has_nodes = !root.labelled("", "nodes", "", &[(nodes::POOL, &name)]).is_empty();
        let is_over = stock.pool.size == 0 && !has_nodes && listed.is_empty() && stock.effect.avoided.is_none();
        commands.extend(if is_over { journal::unwant(root, &name, cx) } else { stock.write(root, &name, cx) });
    }
    commands
}

fn mind_shortage(Stock { effect, pool, instances }: &mut Stock<'_>, cx: &Context) {
    let has = instances.len() as u32;
    effect.short_ms = (has < pool.size).then(|| effect.short_ms.unwrap_or(cx.now_ms()));
    let Some(since_ms) = effect.short_ms else { return };
    let is_refused =
        effect.trouble().is_some_and(|problem| matches!(problem.cause, Cause::QuotaExceeded | Cause::Invalid));
    if is_refused || cx.now_ms() - since_ms > JOINS_WITHIN_MS {
        let why = effect
            .problem
            .take()
            .unwrap_or_else(|| Cause::QuotaExceeded.because("the machines that were asked for do not come"));
        (pool.size, effect.short_ms, effect.avoided) = (has, None, Some((cx.now_ms() + AVOID_MS, why)));
    } else if since_ms == cx.now_ms() || cx.now_ms() - effect.phase_ms > ASK_AGAIN_MS {
        effect.enter(Phase::Wanted, cx);
    }
}

/// Those that the scheduler has refused, and makes no room for.
pub(super) fn unplaced(root: &State) -> impl Iterator<Item = (&Key, &Record)> {
    root.list("", "pods", None).map(|(key, pod)| (key, &**pod)).filter(|(_, pod)| {
        pod.header.node.is_empty()
            && emit::is_active(pod)
            && emit::number(pod, "priority") >= EXPENDABLE
            && emit::field(pod, "status.nominatedNodeName").is_empty()
    })
}

struct Growth<'a> {
    root: &'a State,
    seen: &'a Seen,
    spec: &'a Spec,
    user_data: String,
    fleet: Fleet<'a>,
    added: usize,
}

pub(super) fn grow(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    let Some(spec) = &Spec::of(root).filter(|_| seen.is_current() && !seen.members.is_empty()) else {
        return Vec::new();
    };
    // Else a type would be passed over only because nothing is known of it yet.
    if !spec.groups.values().flat_map(|group| &group.types).all(|one| seen.shapes.contains_key(one)) {
        return Vec::new();
    }
    let user_data = boot::user_data(&seen.cloud, spec, &[("join", &boot::masters(seen))]);
    let mut growth = Growth { root, seen, spec, user_data, fleet: fleet(root, seen), added: 0 };
    for (name, group) in &spec.groups {
        growth.fill((name, group), cx);
    }
    let told = growth.make_room(cx);
    growth.fleet.iter().filter_map(|(name, stock)| stock.write(root, name, cx)).chain(told).collect()
}

impl Growth<'_> {
    /// To its minimum, and for the node that waits for its successor.
    fn fill(&mut self, group: (&str, &Group), cx: &Context) {
        let (needed, zone) = drain::successors(self.root, &self.fleet, group.0).unwrap_or_default();
        let current = |stock: &Stock<'_>| if stock.is_current(self.spec) { stock.pool.size } else { 0 };
        while sum(&self.fleet, group.0, |stock| stock.pool.size) < group.1.min
            || sum(&self.fleet, group.0, current) < needed.min(group.1.max())
        {
            // The disks of its pods stay in its zone.
            let is_free =
                !self.spec.zones.contains(&zone) || sum(&self.fleet, group.0, |stock| stock.pool.size) < group.1.min;
            let Some(machine) = self.offers(group, cx).into_iter().find(|one| is_free || one.zone == zone) else {
                return;
            };
            self.add(group, machine, cx);
        }
    }

    /// Returns the Events of the pods.
    fn make_room(&mut self, cx: &mut Context) -> Vec<Command> {
        let Self { root, spec, .. } = *self;
        let (mut simulation, mut hopeless, mut told, mut budget) = (None, BTreeSet::new(), Vec::new(), PODS_MAX);
        let mut groups = Vec::from_iter(spec.groups.iter().map(|(name, group)| (name.as_str(), group)));
        groups.sort_by_key(|(_, group)| Reverse(group.priority));
        for (key, present) in unplaced(root) {
            let sort =
                (emit::controller_of(present).unwrap_or(&present.header.uid), emit::field(present, "volume-claims"));
            if hopeless.contains(&sort) || budget == 0 || self.added >= GROWTH_MAX {
                continue;
            }
            budget -= 1;
            let pod = record::parse(present);
            if json::condition(&pod, "PodScheduled").is_none_or(|said| said["reason"] != "Unschedulable") {
                continue;
            }
            let simulation = simulation.get_or_insert_with(|| self.simulation(cx));
            if simulation.place(key, present).is_some() {
                continue;
            }
            let open =
                groups.iter().filter(|(name, group)| sum(&self.fleet, name, |stock| stock.pool.size) < group.max());
            let found = open
                .flat_map(|group| self.offers(*group, cx).into_iter().map(|machine| (*group, machine)))
                .find(|(group, machine)| {
                    self.imagine(*group, machine).is_some_and(|node| simulation.place_on_new(node, key, present))
                });
            let (reason, message) = match found {
                Some((group, machine)) => {
                    let message = format!("group {} grows by a {} in {}", group.0, machine.machine_type, machine.zone);
                    self.add(group, machine, cx);
                    ("TriggeredScaleUp", message)
                }
                None => {
                    hopeless.insert(sort);
                    (
                        "NotTriggerScaleUp",
                        "it fits on no machine of a group that can grow; see `hactl cloud status`".into(),
                    )
                }
            };
            told.extend(emit::first_notice(
                root,
                &pod,
                &emit::Notice { component: COMPONENT, kind: "Normal", reason, message: &message },
                cx,
            ));
        }
        told
    }

    fn shape(&self, machine_type: &str) -> Option<&Shape> {
        self.seen.shapes.get(machine_type)?.as_ref().ok()
    }

    /// The machines that the group could have next, the best first: by its mixture, the emptiest zone, the order of its types.
    fn offers(&self, (name, group): (&str, &Group), cx: &Context) -> Vec<Machine> {
        let count = |holds: &dyn Fn(&Machine) -> bool| {
            sum(&self.fleet, name, |stock| if holds(&stock.pool.machine) { stock.pool.size } else { 0 })
        };
        let takes_spot = (count(&|one| one.spot) + 1) * 100 <= (count(&|_| true) + 1) * group.spot_percent;
        let (mut zones, mut offers) = (self.spec.zones.clone(), Vec::new());
        zones.sort_by_key(|zone| count(&|one| one.zone == *zone));
        for spot in [takes_spot, !takes_spot].into_iter().filter(|spot| !spot || group.spot_percent > 0) {
            for zone in &zones {
                let types =
                    group.types.iter().filter(|one| self.shape(one).is_some_and(|shape| shape.zones.contains(zone)));
                offers.extend(types.map(|machine_type| Machine {
                    zone: zone.clone(),
                    machine_type: machine_type.clone(),
                    image: group.image.clone(),
                    disk_gib: group.disk_gib,
                    spot,
                    user_data: self.user_data.clone(),
                    instance_identity: self.spec.instance_identity,
                }));
            }
        }
        let avoided_until = |machine: &Machine| {
            Some(self.fleet.get(&self.pool_name((name, group), machine))?.effect.avoided.as_ref()?.0)
        };
        offers.retain(|machine| avoided_until(machine) <= Some(cx.now_ms()));
        // Else two that fail slowly would take turns for ever.
        offers.sort_by_cached_key(avoided_until);
        offers
    }

    fn pool_name(&self, (name, group): (&str, &Group), machine: &Machine) -> String {
        pool_name(self.seen, (name, &self.spec.revision(Some(group))), machine)
    }

    fn add(&mut self, group: (&str, &Group), machine: Machine, cx: &Context) {
        let stock = self.fleet.entry(self.pool_name(group, &machine)).or_insert_with(|| {
            let pool = Pool { machine, ..Pool::default() };
            let effect = Effect {
                owner: group.0.into(),
                revision: self.spec.revision(Some(group.1)),
                ..Effect::new(Resource::Pool(pool.clone()), cx)
            };
            Stock { effect, pool, instances: Vec::new() }
        });
        stock.pool.size += 1;
        stock.effect.short_ms = Some(cx.now_ms());
        self.added += 1;
    }

    /// The Node that such a machine would be. It offers what one of its like does, or else a little less than the cloud says.
    fn imagine(&self, group: (&str, &Group), machine: &Machine) -> Option<Value> {
        let shape = self.shape(&machine.machine_type)?;
        let alike = self
            .fleet
            .values()
            .filter(|stock| stock.effect.owner == group.0 && stock.pool.machine.machine_type == machine.machine_type);
        let mut nodes = alike.flat_map(|stock| &stock.instances).filter_map(|one| self.root.get(&Key::node(&one.name)));
        let offers =
            nodes.find(|node| emit::is_ready(node)).map(|node| record::parse(node)["status"]["allocatable"].take());
        let guess = json!({
            "cpu": shape.cores.to_string(),
            "memory": format!("{}Mi", (shape.memory_mib - shape.memory_mib / 14).saturating_sub(100)),
            "ephemeral-storage": format!("{}Gi", machine.disk_gib / 5 * 4),
        });
        let mut node = json!({
            "metadata": {"labels": {"kubernetes.io/os": "linux", "kubernetes.io/arch": if shape.arm { "arm64" } else { "amd64" }}},
            "status": {"allocatable": offers.unwrap_or(guess), "conditions": [{"type": "Ready", "status": "True"}]},
        });
        nodes::locate(&mut node, self.seen, &machine.zone, &machine.machine_type);
        nodes::limit_disks(&mut node, self.seen, &machine.machine_type);
        nodes::enrol(&mut node, group, machine.spot);
        Some(node)
    }
}

impl<'a> Growth<'a> {
    /// With the machines that are on their way.
    fn simulation(&self, cx: &Context) -> Simulation<'a> {
        let mut simulation = Simulation::of(self.root);
        for stock in self.fleet.values() {
            let name = stock.effect.owner.as_str();
            let Some(node) =
                self.spec.groups.get(name).and_then(|group| self.imagine((name, group), &stock.pool.machine))
            else {
                continue;
            };
            for _ in 0..stock.coming(self.root, cx) {
                simulation.add(node.clone());
            }
        }
        simulation
    }
}
