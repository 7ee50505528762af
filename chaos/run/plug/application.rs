//! The cluster of `chaos trials plug`, and the application on it.
//!
//! The pods run this program, because the sample application has no UDP port and closes every connection, so that the
//! Ingress would have no pooled connections to a failed machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use http::Method;
use lab::{Lab, Stack, Topology, ipv6_of};
use objects::ip::IpFamily;
use serde_json::{Value, json};
use tokio::net::{TcpListener, UdpSocket};

use crate::run::trials::cluster::{
    CHAOS_PROGRAM, Cluster, DEPLOYMENTS, MASTERS, NODE_PORT, OBSERVER, PODS, POSTGRES_ARCHIVE, POSTGRES_IMAGE, list,
    provide_files, ready_pods,
};
use crate::run::wait::eventually;

pub const API_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
pub const GATEWAY_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 120);
pub const UDP_NODE_PORT: u16 = 30081;
pub const REPLICAS: usize = 6;
/// The body of every HTTP response.
pub const BODY: &str = "served\n";

const POOL: &str = "192.0.2.110-120,2001:db8:1::70/124";
const PORT: u16 = 8080;

/// Returns an address of the lab's network, or its IPv6 counterpart.
pub fn in_family(address: Ipv4Addr, family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => address.into(),
        IpFamily::V6 => ipv6_of(address).into(),
    }
}

/// Returns the address of the application's Service.
pub fn cluster_ip(family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::new(10, 96, 0, 20).into(),
        IpFamily::V6 => Ipv6Addr::new(0xfd00, 0x10, 0x96, 0, 0, 0, 0, 20).into(),
    }
}

/// Responds to HTTP requests and echoes UDP datagrams on port 8080 of both families, until the process is killed.
///
/// # Errors
/// When a socket fails.
pub async fn serve() -> Result<()> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT)).await?;
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)).await?;
    let routes: axum::Router = axum::Router::new().fallback(|| async { BODY });
    tokio::try_join!(axum::serve(listener, routes).into_future(), echo(socket))?;
    Ok(())
}

async fn echo(socket: UdpSocket) -> std::io::Result<()> {
    let mut datagram = [0; 64];
    loop {
        let (length, sender) = socket.recv_from(&mut datagram).await?;
        socket.send_to(&datagram[..length], sender).await?;
    }
}

/// Installs the cluster and the application, which has no pods until [`spread`] is called.
pub async fn install(lab: Arc<Lab>) -> Result<Cluster> {
    let mut topology = Topology::combined(3);
    for spec in &mut topology.machines {
        spec.stack = Stack::Dual;
    }
    topology.machines[0].arguments = vec![
        format!("--virtual-ip={API_ADDRESS}"),
        format!("--load-balancer-pool={POOL}"),
        "--cluster-cidr=10.244.0.0/14,fd00:10:244::/56".to_owned(),
        "--service-cluster-ip-range=10.96.0.0/16,fd00:10:96::/112".to_owned(),
    ];
    let cluster = Cluster::start(lab, topology, provide_files).await?;
    for machine in MASTERS {
        cluster.sh(machine, &format!("docker import {POSTGRES_ARCHIVE} {POSTGRES_IMAGE}")).await?;
    }

    let tcp = json!({"name": "http", "port": 80, "targetPort": PORT, "nodePort": NODE_PORT});
    let udp = json!({"name": "echo", "port": 7, "targetPort": PORT, "nodePort": UDP_NODE_PORT, "protocol": "UDP"});
    let service = json!({
        "ipFamilyPolicy": "RequireDualStack",
        "clusterIP": cluster_ip(IpFamily::V4),
        "clusterIPs": IpFamily::ALL.map(cluster_ip),
        "ports": [tcp, udp],
    });
    cluster.expose(service).await?;
    cluster.create(DEPLOYMENTS, &deployment()).await?;
    create_gateway(&cluster).await?;
    Ok(cluster)
}

/// Creates a Gateway at [`GATEWAY_ADDRESS`] and its IPv6 counterpart, and a route to the application.
async fn create_gateway(cluster: &Cluster) -> Result<()> {
    cluster.sh(OBSERVER, "hactl cluster enable gateway-api").await?;

    let gateway = json!({
        "gatewayClassName": "hactl",
        "addresses": [
            {"type": "IPAddress", "value": GATEWAY_ADDRESS},
            {"type": "IPAddress", "value": ipv6_of(GATEWAY_ADDRESS)},
        ],
        "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}],
    });
    let route = json!({
        "parentRefs": [{"name": "web"}],
        "hostnames": ["web.example"],
        "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
    });

    let version = "gateway.networking.k8s.io/v1";
    for (kind, spec) in [("Gateway", gateway), ("HTTPRoute", route)] {
        let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "web"}, "spec": spec});
        cluster.create(&format!("/apis/{version}/namespaces/default/{}s", kind.to_lowercase()), &object).await?;
    }
    Ok(())
}

fn deployment() -> Value {
    let selector = json!({"matchLabels": {"app": "web"}});
    let container = json!({
        "name": "web",
        "image": POSTGRES_IMAGE,
        "command": ["/chaos", "serve"],
        "readinessProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 1, "timeoutSeconds": 10},
        "volumeMounts": [{"name": "program", "mountPath": "/chaos", "readOnly": true}],
    });
    let constraint = json!({
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        "labelSelector": selector,
    });
    let pod = json!({
        "terminationGracePeriodSeconds": 1,
        "topologySpreadConstraints": [constraint],
        "containers": [container],
        "volumes": [{"name": "program", "hostPath": {"path": CHAOS_PROGRAM, "type": "File"}}],
    });

    let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": pod});
    json!({"metadata": {"name": "web"}, "spec": {"replicas": 0, "selector": selector, "template": template}})
}

/// Gives every machine the same number of Ready pods.
pub async fn spread(cluster: &Cluster) -> Result<()> {
    eventually("no node has a taint", async || {
        for node in list(cluster.api(), "/api/v1/nodes").await? {
            ensure!(node["spec"]["taints"][0].is_null(), "{} has {}", node["metadata"]["name"], node["spec"]["taints"]);
        }
        Ok(())
    })
    .await?;
    if check_spread(cluster, REPLICAS).await.is_ok() {
        return Ok(());
    }

    for replicas in [0, REPLICAS] {
        let patch = json!([{"op": "add", "path": "/spec/replicas", "value": replicas}]);
        eventually(&format!("the application has {replicas} pods"), async || {
            cluster.api().request(Method::PATCH, &format!("{DEPLOYMENTS}/web"), Some(&patch)).await?;
            check_spread(cluster, replicas).await
        })
        .await?;
    }
    Ok(())
}

async fn check_spread(cluster: &Cluster, replicas: usize) -> Result<()> {
    let pods = list(cluster.api(), PODS).await?.len();
    ensure!(pods == replicas, "there are {pods} pods");

    let nodes = ready_nodes(cluster, OBSERVER).await?;
    for machine in MASTERS {
        let count = nodes.iter().filter(|node| *node == machine).count();
        ensure!(count == replicas / MASTERS.len(), "the Ready pods are on {nodes:?}");
    }
    Ok(())
}

/// Returns the node of each Ready pod, according to `master`.
pub async fn ready_nodes(cluster: &Cluster, master: &str) -> Result<Vec<String>> {
    let client = cluster.clients.for_master(master).context("the master is unknown")?;
    Ok(ready_pods(client).await?.into_values().collect())
}

/// Returns the IDs of the application's running containers.
pub async fn containers(cluster: &Cluster) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for machine in MASTERS {
        let printed = cluster.sh(machine, "docker ps --quiet --filter label=hactl.io/container=web").await?;
        ids.extend(printed.lines().map(str::to_owned));
    }
    Ok(ids)
}

/// Waits until the Ingress has a floating address of the family, and returns it.
pub async fn ingress_address(cluster: &Cluster, family: IpFamily) -> Result<IpAddr> {
    eventually("the Ingress has an address", async || {
        let service = cluster.api().get("/api/v1/namespaces/kube-system/services/hactl-ingress").await?;
        let entries = service["status"]["loadBalancer"]["ingress"].as_array().context("it has none")?;
        let mut addresses = entries.iter().filter_map(|entry| entry["ip"].as_str()?.parse::<IpAddr>().ok());
        addresses.find(|address| IpFamily::of(*address) == family).with_context(|| format!("it has none of {family}"))
    })
    .await
}
