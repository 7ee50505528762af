//! Adds the node role to a master, or registers its node again after the Node was deleted. It uses the master's own
//! credentials, so it needs no token, and it does not touch the database.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use control::object::header::NodeReadiness;
use daemon::installation::{self, ADMIN_KUBECONFIG, Installation, InstalledNodeConfig};
use daemon::settings::SettingFlags;
use daemon::{cleanup, lock, roles, systemd};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use rpc::pb;
use serde_json::{Value, json};

use super::recovery::next_steps;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::client::{admin, api};
use crate::cli::output::{ProgressLine, note, print_warning};

const TOKEN_TTL: Duration = Duration::from_secs(600);
/// How long the masters are given to notice that the machine of a Node is gone.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The prefixes of the taints that describe the state of one machine, and not the purpose of its Node.
const MACHINE_TAINTS: [&str; 3] = ["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/", "hactl.io/"];

/// Returns the credentials of this master, which need not run, for use with the master at `address` too.
pub fn access(data_dir: &Path, address: &str) -> KubeconfigFlags {
    let own = KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG));
    KubeconfigFlags { extra_masters: vec![address.to_owned()], ..own }
}

/// Returns the command that makes this master a node, through the master at `address`.
pub fn command(data_dir: &Path, address: &str) -> String {
    format!("hactl cluster join {} --node --data-dir {}", master::shell_word(address), data_dir.display())
}

/// Registers this master as the node `name` through the master at `address`, and returns the saved installation. It
/// stops hactl, and the caller starts it. With `take_over`, a silent Node of that name is replaced, and passes on its
/// labels and taints.
///
/// # Errors
/// Fails if the machine is a registered node already, the name is taken, or the masters do not serve. It can be
/// repeated.
pub async fn add(
    data_dir: &Path,
    current: &Installation,
    address: &str,
    name: &str,
    take_over: bool,
    flags: &SettingFlags,
) -> Result<Installation> {
    crate::cli::flags::warn_of_conflicts(flags, data_dir, current)?;
    if let Some(node) = &current.node {
        let is_registered = is_registered(data_dir, address, node).await?;
        ensure!(!is_registered, "this machine is the node {} already. Nothing was changed", node.name);
    }
    let was_running = lock::is_daemon_running(data_dir)?;
    if was_running {
        lock::reject_container_init(data_dir)?;
    }

    let previous = if take_over { get_node(data_dir, address, name).await? } else { None };
    let inherited = previous.as_ref().map(inherited_fields);
    if let Some(patch) = &inherited {
        delete_if_silent(&access(data_dir, address), name).await?;
        note(format!("deleted the previous Node {name}; the new one gets its labels and taints: {patch}"));
    }
    let mut updated = current.clone();
    updated.node = Some(register(data_dir, current.epoch, address, name).await?);
    updated.settings.extend(flags.given());
    if let Some(patch) = &inherited
        && let Err(error) = patch_node(data_dir, address, name, patch).await
    {
        print_warning(format!(
            "cannot set the labels and taints ({error:#}): run `kubectl patch node {name} -p '{patch}'`"
        ));
    }

    systemd::stop(data_dir)?;
    lock::stop_daemon(data_dir).await?;
    let switch = async {
        remove_previous(data_dir, current).await?;
        updated.save(data_dir)?;
        cleanup::remove(&data_dir.join(installation::JOIN_NONCE_FILE))?;
        anyhow::Ok(updated)
    };
    match switch.await {
        Err(error) if was_running => Err(next_steps::restart_after_error(data_dir, error).await),
        result => result,
    }
}

/// Returns whether the master at `address` has this machine's Node, under its UID. A restored snapshot may be older
/// than the node.
///
/// # Errors
/// Fails if that master does not serve.
pub async fn is_registered(data_dir: &Path, address: &str, node: &InstalledNodeConfig) -> Result<bool> {
    let found = get_node(data_dir, address, &node.name).await?;
    Ok(found.is_some_and(|found| found.metadata.uid.as_ref() == Some(&node.uid)))
}

async fn node_api(data_dir: &Path, address: &str) -> Result<Api<DynamicObject>> {
    let mut config = KubeconfigFlags::from_path(data_dir.join(ADMIN_KUBECONFIG)).config().await?;
    config.cluster_url = format!("https://{address}").parse()?;
    // The user may have given an address that the master's certificate does not name.
    config.tls_server_name = Some(rpc::tls::API_NAME.to_owned());
    Ok(api::untyped_api::<Node>(api::client(config)?))
}

async fn get_node(data_dir: &Path, address: &str, name: &str) -> Result<Option<DynamicObject>> {
    let nodes = node_api(data_dir, address).await?;
    let response = tokio::time::timeout(REQUEST_TIMEOUT, nodes.get_opt(name)).await.context("no response")?;
    Ok(response?)
}

async fn patch_node(data_dir: &Path, address: &str, name: &str, patch: &Value) -> Result<()> {
    let nodes = node_api(data_dir, address).await?;
    let params = PatchParams::default();
    let patch = Patch::Merge(patch);
    tokio::time::timeout(REQUEST_TIMEOUT, nodes.patch(name, &params, &patch)).await.context("no response")??;
    Ok(())
}

/// Returns the merge patch that gives a new Node the labels and the users' taints of the `previous` one.
fn inherited_fields(previous: &DynamicObject) -> Value {
    let is_of_machine = |key: &str| MACHINE_TAINTS.iter().any(|prefix| key.starts_with(prefix));
    let mut taints = previous.data["spec"]["taints"].as_array().cloned().unwrap_or_default();
    taints.retain(|taint| !taint["key"].as_str().is_some_and(is_of_machine));

    let labels = previous.metadata.labels.clone().unwrap_or_default();
    json!({"metadata": {"labels": labels}, "spec": {"taints": taints}})
}

/// Deletes the Node `name`, if it exists, once the masters no longer hear from it. Fails if they keep doing so.
async fn delete_if_silent(access: &KubeconfigFlags, name: &str) -> Result<()> {
    let since = Instant::now();
    loop {
        let status = admin::fetch_status(access).await?;
        let Some(node) = status.nodes.iter().find(|node| node.name == name) else { return Ok(()) };
        if node.ready == NodeReadiness::Unknown.as_str() {
            break;
        }
        ensure!(
            since.elapsed() < SILENCE_TIMEOUT,
            "another machine still runs as the node {name}; shut it down, or give another --node-name"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let request = pb::LeaveRequest { member_id: 0, node: name.to_owned() };
    admin::connect(access).await?.leave(admin::with_timeout(request)).await.map_err(admin::rpc_error)?;
    Ok(())
}

/// Creates the Node and writes its certificate.
async fn register(data_dir: &Path, epoch: u64, address: &str, name: &str) -> Result<InstalledNodeConfig> {
    let progress = ProgressLine::start(format!("registering the node {name}"));
    let access = access(data_dir, address);
    let request = pb::CreateTokenRequest {
        ttl_seconds: TOKEN_TTL.as_secs(),
        nodes_max: 1,
        node_name: name.to_owned(),
        ..admin::token_request(false, true, "for the node of a master")
    };
    let options = master::ClusterJoinOptions {
        data_dir: data_dir.to_owned(),
        address: address.to_owned(),
        token: admin::request_token(&access, request).await?,
        master: None,
        node: Some(name.to_owned()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        nonce: installation::load_or_create_nonce(data_dir)?,
        replaces: None,
        epoch,
    };
    let joined = master::join(&options).await?;
    let uid = joined.node_uid.context("the masters gave no node UID")?;
    progress.done("registered");

    let mut masters = vec![address.to_owned()];
    masters.extend(joined.masters.into_iter().filter(|other| other != address));
    Ok(InstalledNodeConfig { name: name.to_owned(), uid, masters })
}

/// Removes the pods, rules and checkpoints of the machine's previous node, if it had one. Volume data is kept.
async fn remove_previous(data_dir: &Path, current: &Installation) -> Result<()> {
    let Some(node) = &current.node else { return Ok(()) };
    let settings = current.resolve_settings(data_dir)?;
    roles::remove_network(data_dir, current, node).await?;
    let advice = kubelet::teardown(&settings.docker_host, &current.cluster_id, &node.uid, data_dir)
        .await
        .context("cannot remove the pods of the previous node; run this again when Docker runs")?;
    if let Some(advice) = advice {
        note(advice);
    }

    for entry in ["kubelet", "proxy"] {
        cleanup::remove_entry(data_dir, entry)?;
    }
    Ok(())
}
