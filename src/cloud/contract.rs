//! Contract test that every cloud provider must pass. It exercises the life cycle of each kind of resource. The tests
//! run it against all built-in providers, and `hactl cloud check` runs it against a real account or an external
//! provider.
//!
//! It tolerates eventual consistency: each step is retried until it succeeds, and each read until it reflects the step.

use std::time::Duration;

use control::cloud_resources::model::{
    CloudAssignedAttributes, CloudDisk, CloudErrorKind, CloudInstance, CloudInstancePool, CloudInventory,
    CloudLoadBalancer, CloudMachineSpec, CloudNetwork, DesiredCloudResource, LoadBalancerListener,
    LoadBalancerSettings, PodCidrRoute,
};

use crate::{CloudProvider, Result, retry_transient};

/// Parameters of one run of the cloud provider contract test.
pub struct ContractTest<'a> {
    /// The cloud provider under test.
    pub provider: &'a dyn CloudProvider,
    /// ID of a cluster that has no cloud resources yet.
    pub cluster: &'a str,
    /// Machine type of the instances that the test creates.
    pub machine_type: &'a str,
    /// Whether instances are configured to join the cluster with an instance identity proof.
    pub instance_identity: bool,
    /// Timeout for one step of the contract test, including retries.
    pub step_timeout: Duration,
    /// Callback that receives the name of each section of the contract test that has passed.
    pub on_passed: &'a (dyn Fn(&str) + Sync),
}

fn require(holds: bool, what: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(CloudErrorKind::Invalid.with_message(format!("the contract is broken: {what}"))) }
}

/// Returns a load balancer listener like one that a Service would have.
pub(crate) fn listener(protocol: &str, port: u16) -> LoadBalancerListener {
    let service = "default/web".into();
    let protocol = protocol.into();
    let sources = vec!["192.0.2.0/24".into()];
    LoadBalancerListener {
        service,
        protocol,
        port,
        node_port: 30000 + port,
        sources,
        health_port: 10256,
        health_seconds: 5,
        ..LoadBalancerListener::default()
    }
}

impl ContractTest<'_> {
    /// Runs the contract test. Deletes the resources that it created, even if it fails.
    ///
    /// # Errors
    /// Returns the provider's error or the requirement that was violated.
    pub async fn run(&self) -> Result<()> {
        let shape = retry_transient(self.step_timeout, || self.provider.shape(self.machine_type)).await?;
        let zones = Vec::from_iter(shape.zones.into_iter().take(3));
        require(
            shape.cores > 0 && shape.memory_mib > 0 && !zones.is_empty(),
            "a machine type has cores, memory and zones",
        )?;
        let unknown = retry_transient(self.step_timeout, || self.provider.shape("no.such")).await;
        require(
            unknown.is_err_and(|error| error.cause == CloudErrorKind::Invalid),
            "an unknown machine type is Invalid",
        )?;
        require(
            retry_transient(self.step_timeout, || self.provider.inventory()).await?.is_empty(),
            "a new cluster has nothing",
        )?;
        let machine = CloudMachineSpec {
            zone: zones[0].clone(),
            machine_type: self.machine_type.into(),
            disk_gib: 30,
            user_data: "#!/bin/sh\n".into(),
            instance_identity: self.instance_identity,
            ..CloudMachineSpec::default()
        };
        let network = DesiredCloudResource::Network(CloudNetwork {
            cidr: "10.0.0.0/16".into(),
            pod_cidr: "10.244.0.0/16".into(),
            zones,
            ssh_from: vec!["192.0.2.0/24".into()],
        });
        let walked = self.check_resources(&network, machine).await;
        walked.and(self.remove("", &network).await)?;
        self.wait_for_inventory("nothing is left without the network", &CloudInventory::new())
            .await
            .inspect(|()| (self.on_passed)("nothing is left"))
    }

    async fn check_resources(&self, network: &DesiredCloudResource, machine: CloudMachineSpec) -> Result<()> {
        self.ensure("", network).await?;
        (self.on_passed)("network");
        let master = DesiredCloudResource::Machine(machine.clone());
        let created = self.ensure("-master", &master).await?;
        let listed = self.wait_for_instances("", 1).await?.remove(0);
        let is_it = listed.id == created.id
            && listed.name == self.name("-master")
            && listed.zone == machine.zone
            && listed.machine_type == machine.machine_type;
        require(is_it, "a machine is listed with its id, name, zone and type")?;
        let mut pool = CloudInstancePool {
            machine: CloudMachineSpec { spot: true, ..machine },
            size: 2,
            ..CloudInstancePool::default()
        };
        self.ensure("-pool", &DesiredCloudResource::Pool(pool.clone())).await?;
        let nodes = self.wait_for_instances(&self.name("-pool"), 2).await?;
        let before = retry_transient(self.step_timeout, || self.provider.inventory()).await?;
        self.check_load_balancers(&nodes).await?;
        self.check_routes(&nodes).await?;
        self.check_disks(&nodes).await?;
        self.wait_for_inventory("load balancers, routes and disks leave nothing behind", &before).await?;
        (pool.size, pool.to_terminate) = (0, [nodes[1].id.clone()].into());
        self.ensure("-pool", &DesiredCloudResource::Pool(pool.clone())).await?;
        self.wait_until_gone(&nodes[1]).await?;
        require(self.wait_for_instances(&self.name("-pool"), 1).await? == nodes[..1], "a pool ends only the doomed")?;
        self.ensure("-pool", &DesiredCloudResource::Pool(CloudInstancePool { size: 2, ..pool.clone() })).await?;
        self.wait_for_instances(&self.name("-pool"), 2).await?;
        for (name, resource, instance) in
            [("-pool", DesiredCloudResource::Pool(pool), &nodes[0]), ("-master", master, &listed)]
        {
            self.remove(name, &resource).await?;
            self.wait_until_gone(instance).await?;
        }
        (self.on_passed)("machines and pools");
        Ok(())
    }

    async fn check_load_balancers(&self, nodes: &[CloudInstance]) -> Result<()> {
        let first = CloudLoadBalancer {
            listeners: vec![listener("TCP", 80), listener("UDP", 53)],
            targets: vec![nodes[0].target()],
            ..CloudLoadBalancer::default()
        };
        let local = LoadBalancerListener {
            health_port: 31000,
            health_path: "/healthz".into(),
            sticky: true,
            sources: vec!["198.51.100.0/24".into()],
            ..listener("TCP", 80)
        };
        let then = CloudLoadBalancer {
            listeners: vec![local, listener("TCP", 443)],
            targets: vec![nodes[1].target()],
            ..first.clone()
        };
        let inner = CloudLoadBalancer {
            options: LoadBalancerSettings { internal: true, ..LoadBalancerSettings::default() },
            ..first.clone()
        };
        let [first, then, inner] = [first, then, inner].map(DesiredCloudResource::Balancer);
        let created = self.ensure("-web", &first).await?;
        require(
            self.ensure("-inner", &inner).await?.address != created.address && !created.address.is_empty(),
            "each load balancer has its address",
        )?;
        require(self.ensure("-web", &then).await? == created, "a load balancer that changes keeps its address")?;
        self.remove("-web", &first).await?;
        self.remove("-inner", &inner).await.inspect(|()| (self.on_passed)("load balancers"))
    }

    async fn check_routes(&self, nodes: &[CloudInstance]) -> Result<()> {
        let route = |to: &CloudInstance| {
            DesiredCloudResource::Route(PodCidrRoute { cidr: "10.244.7.0/24".into(), target: to.target() })
        };
        for node in nodes {
            self.ensure("-route", &route(node)).await?;
        }
        self.remove("-route", &route(&nodes[1])).await.inspect(|()| (self.on_passed)("routes"))
    }

    async fn check_disks(&self, nodes: &[CloudInstance]) -> Result<()> {
        let mut disk = CloudDisk { zone: nodes[0].zone.clone(), gib: 10, ..CloudDisk::default() };
        disk.id = self.ensure("-disk", &DesiredCloudResource::Disk(disk.clone())).await?.id;
        for (instance, gib, force) in [(nodes[0].id.as_str(), 10, false), (&nodes[1].id, 20, false), ("", 10, true)] {
            let created = self
                .ensure(
                    "-disk",
                    &DesiredCloudResource::Disk(CloudDisk { instance: instance.into(), gib, force, ..disk.clone() }),
                )
                .await?;
            require(
                created.id == disk.id && created.devices.is_empty() == instance.is_empty(),
                "a disk keeps its id, and has devices while it is attached",
            )?;
        }
        let disk = DesiredCloudResource::Disk(disk);
        self.remove("-disk", &disk).await?;
        let again = self.ensure("-disk", &disk).await;
        require(again.is_err_and(|error| error.cause == CloudErrorKind::NotFound), "a lost disk is not made anew")
            .inspect(|()| (self.on_passed)("disks"))
    }

    fn name(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.cluster)
    }

    async fn ensure(&self, suffix: &str, resource: &DesiredCloudResource) -> Result<CloudAssignedAttributes> {
        let name = self.name(suffix);
        let once = || retry_transient(self.step_timeout, || self.provider.ensure(&name, resource));
        let created = once().await?;
        require(once().await? == created, &format!("{name} is the same the second time")).map(|()| created)
    }

    /// Deletes a resource twice, to check that deletion is idempotent.
    async fn remove(&self, suffix: &str, resource: &DesiredCloudResource) -> Result<()> {
        let name = self.name(suffix);
        let once = || retry_transient(self.step_timeout, || self.provider.remove(&name, resource));
        once().await?;
        once().await
    }

    async fn eventually<T: std::fmt::Debug, F: Future<Output = Result<T>>>(
        &self,
        what: &str,
        fetch: impl Fn() -> F,
        holds: impl Fn(&T) -> bool,
    ) -> Result<T> {
        let check = |observed| {
            if holds(&observed) {
                Ok(observed)
            } else {
                Err(CloudErrorKind::Pending
                    .with_message(format!("the contract is broken: {what}, but there is {observed:?}")))
            }
        };
        retry_transient(self.step_timeout, || async { fetch().await.and_then(check) }).await
    }

    async fn wait_for_instances(&self, pool: &str, count: usize) -> Result<Vec<CloudInstance>> {
        let fetch = || async {
            Ok(Vec::from_iter(
                self.provider.instances(&[]).await?.into_iter().filter(|one| one.pool == pool && !one.stopping),
            ))
        };
        self.eventually("all instances are listed, with addresses", fetch, |all| {
            all.len() == count && all.iter().all(|one| !one.address.is_empty())
        })
        .await
    }

    async fn wait_until_gone(&self, instance: &CloudInstance) -> Result<()> {
        let fetch = || self.provider.instances(std::slice::from_ref(&instance.id));
        self.eventually("an ended instance is gone", fetch, |all| all.iter().all(|one| one.id != instance.id))
            .await
            .map(drop)
    }

    async fn wait_for_inventory(&self, what: &str, desired: &CloudInventory) -> Result<()> {
        self.eventually(what, || self.provider.inventory(), |has| has == desired).await.map(drop)
    }
}
