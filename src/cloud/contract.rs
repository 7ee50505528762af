//! What every [`Provider`] must do, as one walk through the life of each resource. The tests run it against all of them, and
//! `hactl cloud check` against a real account or a provider of one's own.
//!
//! It allows for all that clouds do: each step is repeated until it succeeds, and each look until it shows the step.

use std::time::Duration;

use control::cloud::model::{
    Balancer, Cause, Disk, Instance, Inventory, Listener, Machine, Made, Network, Options, Pool, Resource, Route,
};

use crate::{Provider, Result, patiently};

pub struct Contract<'a> {
    pub provider: &'a dyn Provider,
    /// Of a cluster that has nothing yet.
    pub cluster: &'a str,
    pub machine_type: &'a str,
    /// Whether machines are made as for a cluster that joins them by instance identity.
    pub instance_identity: bool,
    /// For one step.
    pub limit: Duration,
    /// Is told each part that has held.
    pub passed: &'a (dyn Fn(&str) + Sync),
}

fn must(holds: bool, what: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Cause::Invalid.because(format!("the contract is broken: {what}"))) }
}

/// As a Service's.
pub(crate) fn listener(protocol: &str, port: u16) -> Listener {
    let (service, protocol, sources) = ("default/web".into(), protocol.into(), vec!["192.0.2.0/24".into()]);
    Listener {
        service,
        protocol,
        port,
        node_port: 30000 + port,
        sources,
        health_port: 10256,
        health_seconds: 5,
        ..Listener::default()
    }
}

impl Contract<'_> {
    /// Removes what it made, also when it fails.
    ///
    /// # Errors
    /// What failed, or did not hold.
    pub async fn run(&self) -> Result<()> {
        let shape = patiently(self.limit, || self.provider.shape(self.machine_type)).await?;
        let zones = Vec::from_iter(shape.zones.into_iter().take(3));
        must(
            shape.cores > 0 && shape.memory_mib > 0 && !zones.is_empty(),
            "a machine type has cores, memory and zones",
        )?;
        let unknown = patiently(self.limit, || self.provider.shape("no.such")).await;
        must(unknown.is_err_and(|problem| problem.cause == Cause::Invalid), "an unknown machine type is Invalid")?;
        must(patiently(self.limit, || self.provider.inventory()).await?.is_empty(), "a new cluster has nothing")?;
        let machine = Machine {
            zone: zones[0].clone(),
            machine_type: self.machine_type.into(),
            disk_gib: 30,
            user_data: "#!/bin/sh\n".into(),
            instance_identity: self.instance_identity,
            ..Machine::default()
        };
        let network = Resource::Network(Network {
            cidr: "10.0.0.0/16".into(),
            pod_cidr: "10.244.0.0/16".into(),
            zones,
            ssh_from: vec!["192.0.2.0/24".into()],
        });
        let walked = self.walk(&network, machine).await;
        walked.and(self.remove("", &network).await)?;
        self.has("nothing is left without the network", &Inventory::new())
            .await
            .inspect(|()| (self.passed)("nothing is left"))
    }

    async fn walk(&self, network: &Resource, machine: Machine) -> Result<()> {
        self.ensure("", network).await?;
        (self.passed)("network");
        let master = Resource::Machine(machine.clone());
        let made = self.ensure("-master", &master).await?;
        let listed = self.instances("", 1).await?.remove(0);
        let is_it = listed.id == made.id
            && listed.name == self.name("-master")
            && listed.zone == machine.zone
            && listed.machine_type == machine.machine_type;
        must(is_it, "a machine is listed with its id, name, zone and type")?;
        let mut pool = Pool { machine: Machine { spot: true, ..machine }, size: 2, ..Pool::default() };
        self.ensure("-pool", &Resource::Pool(pool.clone())).await?;
        let nodes = self.instances(&self.name("-pool"), 2).await?;
        let before = patiently(self.limit, || self.provider.inventory()).await?;
        self.balancers(&nodes).await?;
        self.routes(&nodes).await?;
        self.disks(&nodes).await?;
        self.has("load balancers, routes and disks leave nothing behind", &before).await?;
        (pool.size, pool.doomed) = (0, [nodes[1].id.clone()].into());
        self.ensure("-pool", &Resource::Pool(pool.clone())).await?;
        self.is_gone(&nodes[1]).await?;
        must(self.instances(&self.name("-pool"), 1).await? == nodes[..1], "a pool ends only the doomed")?;
        self.ensure("-pool", &Resource::Pool(Pool { size: 2, ..pool.clone() })).await?;
        self.instances(&self.name("-pool"), 2).await?;
        for (name, resource, instance) in [("-pool", Resource::Pool(pool), &nodes[0]), ("-master", master, &listed)] {
            self.remove(name, &resource).await?;
            self.is_gone(instance).await?;
        }
        (self.passed)("machines and pools");
        Ok(())
    }

    async fn balancers(&self, nodes: &[Instance]) -> Result<()> {
        let first = Balancer {
            listeners: vec![listener("TCP", 80), listener("UDP", 53)],
            targets: vec![nodes[0].target()],
            ..Balancer::default()
        };
        let local = Listener {
            health_port: 31000,
            health_path: "/healthz".into(),
            sticky: true,
            sources: vec!["198.51.100.0/24".into()],
            ..listener("TCP", 80)
        };
        let then = Balancer {
            listeners: vec![local, listener("TCP", 443)],
            targets: vec![nodes[1].target()],
            ..first.clone()
        };
        let inner = Balancer { options: Options { internal: true, ..Options::default() }, ..first.clone() };
        let [first, then, inner] = [first, then, inner].map(Resource::Balancer);
        let made = self.ensure("-web", &first).await?;
        must(
            self.ensure("-inner", &inner).await?.address != made.address && !made.address.is_empty(),
            "each load balancer has its address",
        )?;
        must(self.ensure("-web", &then).await? == made, "a load balancer that changes keeps its address")?;
        self.remove("-web", &first).await?;
        self.remove("-inner", &inner).await.inspect(|()| (self.passed)("load balancers"))
    }

    async fn routes(&self, nodes: &[Instance]) -> Result<()> {
        let route = |to: &Instance| Resource::Route(Route { cidr: "10.244.7.0/24".into(), target: to.target() });
        for node in nodes {
            self.ensure("-route", &route(node)).await?;
        }
        self.remove("-route", &route(&nodes[1])).await.inspect(|()| (self.passed)("routes"))
    }

    async fn disks(&self, nodes: &[Instance]) -> Result<()> {
        let mut disk = Disk { zone: nodes[0].zone.clone(), gib: 10, ..Disk::default() };
        disk.id = self.ensure("-disk", &Resource::Disk(disk.clone())).await?.id;
        for (instance, gib, force) in [(nodes[0].id.as_str(), 10, false), (&nodes[1].id, 20, false), ("", 10, true)] {
            let made = self
                .ensure("-disk", &Resource::Disk(Disk { instance: instance.into(), gib, force, ..disk.clone() }))
                .await?;
            must(
                made.id == disk.id && made.devices.is_empty() == instance.is_empty(),
                "a disk keeps its id, and has devices while it is attached",
            )?;
        }
        let disk = Resource::Disk(disk);
        self.remove("-disk", &disk).await?;
        let again = self.ensure("-disk", &disk).await;
        must(again.is_err_and(|problem| problem.cause == Cause::NotFound), "a lost disk is not made anew")
            .inspect(|()| (self.passed)("disks"))
    }

    fn name(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.cluster)
    }

    async fn ensure(&self, suffix: &str, resource: &Resource) -> Result<Made> {
        let name = self.name(suffix);
        let once = || patiently(self.limit, || self.provider.ensure(&name, resource));
        let made = once().await?;
        must(once().await? == made, &format!("{name} is the same the second time")).map(|()| made)
    }

    /// Twice, too.
    async fn remove(&self, suffix: &str, resource: &Resource) -> Result<()> {
        let name = self.name(suffix);
        let once = || patiently(self.limit, || self.provider.remove(&name, resource));
        once().await?;
        once().await
    }

    async fn eventually<T: std::fmt::Debug, F: Future<Output = Result<T>>>(
        &self,
        what: &str,
        look: impl Fn() -> F,
        holds: impl Fn(&T) -> bool,
    ) -> Result<T> {
        let judge = |seen| {
            if holds(&seen) {
                Ok(seen)
            } else {
                Err(Cause::Pending.because(format!("the contract is broken: {what}, but there is {seen:?}")))
            }
        };
        patiently(self.limit, || async { look().await.and_then(judge) }).await
    }

    async fn instances(&self, pool: &str, count: usize) -> Result<Vec<Instance>> {
        let look = || async {
            Ok(Vec::from_iter(
                self.provider.instances(&[]).await?.into_iter().filter(|one| one.pool == pool && !one.stopping),
            ))
        };
        self.eventually("all instances are listed, with addresses", look, |all| {
            all.len() == count && all.iter().all(|one| !one.address.is_empty())
        })
        .await
    }

    async fn is_gone(&self, instance: &Instance) -> Result<()> {
        let look = || self.provider.instances(std::slice::from_ref(&instance.id));
        self.eventually("an ended instance is gone", look, |all| all.iter().all(|one| one.id != instance.id))
            .await
            .map(drop)
    }

    async fn has(&self, what: &str, wanted: &Inventory) -> Result<()> {
        self.eventually(what, || self.provider.inventory(), |has| has == wanted).await.map(drop)
    }
}
