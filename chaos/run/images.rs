//! Trials of large images on three machines: a failover whose registry fails with the application, and an import.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use lab::{Backend, Fault, Lab, Topology};
use objects::kinds::annotations::STATELESS;
use serde_json::json;

use super::trials::cluster::{
    Cluster, DEPLOYMENTS, MASTERS, NODE_PORT, OBSERVER, PODS, POSTGRES_ARCHIVE, VICTIM_MASTER, list, provide_files,
};
use super::trials::{Selection, seconds};
use super::wait::{eventually, measure};

const FAILOVER_LIMIT: Duration = Duration::from_secs(15);
const IMAGE_MEGABYTES: u32 = 500;
const SERVICES: &str = "/api/v1/namespaces/default/services";

/// Starts a registry with TLS at `$address`, and prints its certificate.
const START_REGISTRY: &str = r#"mkdir /srv/registry; cd /srv/registry
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=registry \
        -addext "subjectAltName=IP:$address" -keyout key -out certificate >&2
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/store}},
        http: {addr: '$address:5000', tls: {certificate: $PWD/certificate, key: $PWD/key}}}" >config.yaml
    systemd-run --quiet --unit registry /usr/local/bin/docker-registry serve "$PWD/config.yaml"
    cat certificate"#;

/// Builds `$image`: the web server of the busybox in `$archive`, and `$megabytes` of data that cannot be compressed.
const BUILD_IMAGE: &str = r#"mkdir /srv/image; cd /srv/image
    tar -xf "$archive" ./usr/bin/busybox
    echo served >index.html
    head -c "${megabytes}MB" /dev/urandom >ballast
    tar -c . | docker import -c 'CMD ["/usr/bin/busybox", "httpd", "-f", "-p", "8080"]' - "$image"
    rm -r /srv/image"#;

#[derive(Clone, Copy)]
enum Trial {
    SpareCopy,
    NoCopy,
    Import,
}

const TRIALS: &[(&str, Trial)] =
    &[("spare-copy", Trial::SpareCopy), ("no-copy", Trial::NoCopy), ("import", Trial::Import)];

/// Returns the names of the trials, in the order in which they run.
pub fn names() -> Vec<String> {
    TRIALS.iter().map(|&(name, _)| name.to_owned()).collect()
}

/// Runs the selected trials and prints their results.
pub async fn run(selection: &Selection) -> Result<()> {
    let run = async |cluster: &Cluster, name: &str, trial: Trial| match trial {
        Trial::SpareCopy => spare_copy(cluster, name).await,
        Trial::NoCopy => no_copy(cluster, name).await,
        Trial::Import => import(cluster, name).await,
    };
    selection.run_each(Backend::Systemd, TRIALS.iter().copied(), install, run).await
}

async fn spare_copy(cluster: &Cluster, name: &str) -> Result<()> {
    let pinned = deploy_from_registry(cluster, name, IMAGE_MEGABYTES).await?;
    eventually("another node has the image", async || check_copy(cluster, &pinned).await).await?;
    cluster.await_healthy().await?;

    let began = Instant::now();
    cluster.inject(VICTIM_MASTER, Fault::Unplug).await?;
    let outage = measure(began, FAILOVER_LIMIT, async || visit(cluster).await).await?;
    println!("{name}: the application serves again after {}", seconds(outage));

    cluster.heal(VICTIM_MASTER, Fault::Unplug).await?;
    remove_application(cluster).await
}

/// The control: without a copy, even a small image keeps the application down.
async fn no_copy(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.sh(OBSERVER, "hactl settings set spare-images=off").await?;
    let pinned = deploy_from_registry(cluster, name, 1).await?;
    let copied = measure(Instant::now(), FAILOVER_LIMIT, async || check_copy(cluster, &pinned).await).await;
    ensure!(copied.is_err(), "another node has pulled the image");

    cluster.inject(VICTIM_MASTER, Fault::Unplug).await?;
    eventually("the replacement fails to pull", async || {
        let pods = serde_json::to_string(&list(cluster.api(), PODS).await?)?;
        ensure!(pods.contains("ErrImagePull") || pods.contains("ImagePullBackOff"), "the pods are {pods}");
        Ok(())
    })
    .await?;
    ensure!(visit(cluster).await.is_err(), "the application serves without its image");
    println!("{name}: the application stays down, as expected");

    cluster.heal(VICTIM_MASTER, Fault::Unplug).await?;
    remove_application(cluster).await?;
    cluster.sh(OBSERVER, "hactl settings unset spare-images").await.map(drop)
}

async fn import(cluster: &Cluster, name: &str) -> Result<()> {
    let image = format!("{name}:1");
    build(cluster, OBSERVER, &image, IMAGE_MEGABYTES).await?;
    let began = Instant::now();
    cluster.sh(OBSERVER, &format!("hactl image import {image} >&2")).await?;
    println!("{name}: {IMAGE_MEGABYTES} MB are on all nodes after {}", seconds(began.elapsed()));

    for machine in MASTERS {
        cluster.sh(machine, &format!("docker image inspect {image}")).await?;
        let peak = "awk '/VmHWM/ { print $2 }' /proc/$(systemctl show hactl --value --property MainPID)/status";
        let kibibytes: u32 = cluster.sh(machine, peak).await?.trim().parse()?;
        ensure!(kibibytes / 1000 < IMAGE_MEGABYTES, "hactl on {machine} has used {kibibytes} KiB of memory");
    }
    deploy(cluster, &image).await?;
    remove_application(cluster).await
}

/// Installs the cluster, and on the victim a registry that all machines trust.
async fn install(lab: Arc<Lab>) -> Result<Cluster> {
    let cluster = Cluster::start(lab, Topology::combined(3), provide).await?;
    let address = cluster.lab.machine(VICTIM_MASTER)?.address();
    let certificate = cluster.sh(VICTIM_MASTER, &format!("address={address}\n{START_REGISTRY}")).await?;

    let folder = format!("/etc/docker/certs.d/{address}:5000");
    for machine in MASTERS {
        cluster.sh(machine, &format!("mkdir -p {folder}; echo '{certificate}' >{folder}/ca.crt")).await?;
    }
    let request = format!("curl -fsS -m 5 --cacert {folder}/ca.crt https://{address}:5000/v2/");
    eventually("the registry responds", async || cluster.sh(OBSERVER, &request).await).await?;
    Ok(cluster)
}

fn provide(lab: &Lab) -> Result<()> {
    let paths = ["/usr/local/bin/docker-registry", "/usr/bin/docker-registry"];
    let found = paths.into_iter().map(Path::new).find(|path| path.exists());
    lab.provide(found.context("docker-registry is missing; run `make setup`")?, paths[0])?;
    provide_files(lab)
}

async fn build(cluster: &Cluster, machine: &str, image: &str, megabytes: u32) -> Result<()> {
    let script = format!("archive={POSTGRES_ARCHIVE} image={image} megabytes={megabytes}\n{BUILD_IMAGE}");
    cluster.sh(machine, &script).await.map(drop)
}

/// Makes the victim the leader, and runs a new image from its registry there. Returns the image's name by digest.
async fn deploy_from_registry(cluster: &Cluster, name: &str, megabytes: u32) -> Result<String> {
    // With this tag, the replacement first asks the registry.
    let image = format!("{}:5000/{name}:latest", cluster.lab.machine(VICTIM_MASTER)?.address());
    build(cluster, VICTIM_MASTER, &image, megabytes).await?;
    let inspect = "docker image inspect -f '{{index .RepoDigests 0}}'";
    let push = format!("docker push -q {image} >&2; {inspect} {image}; docker rmi {image} >&2");
    let pinned = cluster.sh(VICTIM_MASTER, &push).await?;

    cluster.await_healthy().await?;
    cluster.elect(VICTIM_MASTER).await?;
    deploy(cluster, &image).await?;
    let node = cluster.ready_node("web").await?;
    ensure!(node == VICTIM_MASTER, "the application runs on {node}");
    Ok(pinned.trim().to_owned())
}

/// Creates one stateless replica that prefers the victim, and waits until it serves.
async fn deploy(cluster: &Cluster, image: &str) -> Result<()> {
    let probe = json!({"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1, "timeoutSeconds": 10});
    let victim = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [VICTIM_MASTER]});
    let terms = json!([{"weight": 100, "preference": {"matchExpressions": [victim]}}]);
    let pod = json!({
        "terminationGracePeriodSeconds": 1,
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}},
        "containers": [{"name": "web", "image": image, "readinessProbe": probe}],
    });
    let labels = json!({"name": "web"});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let metadata = json!({"name": "web", "labels": labels, "annotations": {STATELESS: "true"}});
    cluster.create(DEPLOYMENTS, &json!({"metadata": metadata, "spec": spec})).await?;

    let spec = json!({"type": "NodePort", "selector": labels, "ports": [{"port": 8080, "nodePort": NODE_PORT}]});
    cluster.create(SERVICES, &json!({"metadata": {"name": "web"}, "spec": spec})).await?;
    eventually("the application serves", async || visit(cluster).await).await
}

async fn remove_application(cluster: &Cluster) -> Result<()> {
    cluster.reset().await?;
    cluster.api().request(Method::DELETE, &format!("{SERVICES}/web"), None).await?;
    cluster.await_healthy().await
}

async fn visit(cluster: &Cluster) -> Result<()> {
    let address = cluster.lab.machine(OBSERVER)?.address();
    cluster.sh(OBSERVER, &format!("curl -fsS -m 1 http://{address}:{NODE_PORT}/ | grep served")).await.map(drop)
}

/// Fails unless a machine other than the victim has the image.
async fn check_copy(cluster: &Cluster, image: &str) -> Result<()> {
    let inspect = format!("docker image inspect {image}");
    let [first, second, _victim] = MASTERS;
    let on_first = cluster.sh(first, &inspect).await;
    on_first.or(cluster.sh(second, &inspect).await).map(drop)
}
