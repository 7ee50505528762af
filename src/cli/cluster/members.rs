//! `hactl cluster remove` and `transfer-leadership`: ask the leader for a membership or leadership change and wait
//! until it is done.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use rpc::pb;

use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{ProgressLine, note};

/// Timeout for a membership change, which may include a leadership transfer and a commit by a majority.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Remove a master from the cluster, whether it is running or not
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Remove a master by the name that `hactl cluster status` shows
  sudo hactl cluster remove master-3")]
pub struct RemoveMasterArgs {
    /// Name or ID of the master, as shown by `hactl cluster status`
    member: String,
    #[command(flatten)]
    access: KubeconfigFlags,
}

/// Transfer leadership to another master
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Let another master lead, for example before a reboot
  sudo hactl cluster transfer-leadership

  # Choose the new leader
  sudo hactl cluster transfer-leadership master-2")]
pub struct TransferLeadershipArgs {
    /// Name or ID of the new leader [default: the master with the most up-to-date log]
    member: Option<String>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl RemoveMasterArgs {
    /// Removes the master from the Raft membership and waits until it is no longer listed.
    pub async fn run(self) -> Result<()> {
        let status = admin::fetch_status(&self.access).await?;
        let member = find(&status, &self.member)?;
        let mut progress = ProgressLine::start(format!("removing {}", member.name));
        if status.leader == member.id {
            progress.update("transferring its leadership first");
        }
        let since = Instant::now();
        loop {
            let mut client = admin::connect(&self.access).await?;
            let request = pb::LeaveRequest { member_id: member.id, node: String::new() };
            match client.leave(admin::with_timeout(request)).await {
                Ok(_) => break,
                // The leader may be changing. The request is idempotent, so retry it.
                Err(status) if is_transient(&status) && since.elapsed() < CHANGE_TIMEOUT => {
                    progress.update(status.message())
                }
                Err(status) => return Err(admin::rpc_error(status)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        wait_for_status(&self.access, &mut progress, |status| {
            let stays = status.members.iter().filter_map(|one| one.member.as_ref()).any(|info| info.id == member.id);
            stays.then(|| "it is still listed".to_owned())
        })
        .await?;
        progress.done("removed");
        println!("{} (member {}) is no longer a master; its certificate is revoked", member.name, member.id);
        note(format!(
            "on its machine ({}), `hactl cluster leave --force` removes its keys and pods, and keeps volume data",
            member.api_address
        ));
        Ok(())
    }
}

impl TransferLeadershipArgs {
    /// Requests the leadership transfer and waits until the new leader is elected.
    pub async fn run(self) -> Result<()> {
        let status = admin::fetch_status(&self.access).await?;
        let to = match &self.member {
            Some(name_or_id) => Some(find(&status, name_or_id)?),
            None => None,
        };
        let before = status.leader;
        if let Some(to) = &to
            && to.id == before
        {
            println!("{} is already the leader", to.name);
            return Ok(());
        }
        let what = to.as_ref().map_or_else(|| "another master".to_owned(), |to| to.name.clone());
        let mut progress = ProgressLine::start(format!("transferring leadership to {what}"));
        let request = pb::TransferLeaderRequest { to: to.as_ref().map_or(0, |to| to.id) };
        let mut client = admin::connect(&self.access).await?;
        client.transfer_leader(admin::with_timeout(request)).await.map_err(admin::rpc_error)?;
        let status = wait_for_status(&self.access, &mut progress, |status| {
            let there = match &to {
                Some(to) => status.leader == to.id,
                None => status.leader != 0 && status.leader != before,
            };
            (!there).then(|| "election in progress".to_owned())
        })
        .await?;
        progress.done("done");
        println!("{} leads", admin::leader_name(&status).unwrap_or_default());
        Ok(())
    }
}

/// Returns whether an idempotent call that failed with this status should be repeated.
pub(super) fn is_transient(status: &tonic::Status) -> bool {
    matches!(status.code(), tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Aborted)
}

/// Returns the member with the given name or ID.
///
/// # Errors
/// Fails if there is no such member, or several have the name.
pub fn find(status: &pb::ClusterStatusResponse, name_or_id: &str) -> Result<pb::MemberInfo> {
    let all: Vec<&pb::MemberInfo> = status.members.iter().filter_map(|member| member.member.as_ref()).collect();
    let found: Vec<_> =
        all.iter().filter(|info| info.name == name_or_id || info.id.to_string() == name_or_id).collect();
    match found.as_slice() {
        [one] => Ok((**one).clone()),
        [] if status.nodes.iter().any(|node| node.name == name_or_id) => {
            bail!("{name_or_id} is a node, not a master; `kubectl delete node {name_or_id}` removes it")
        }
        [] => {
            let names: Vec<String> = all.iter().map(|info| format!("{} (id {})", info.name, info.id)).collect();
            bail!("there is no master {name_or_id}; there are {}", names.join(", "))
        }
        _ => {
            let ids: Vec<String> = found.iter().map(|info| info.id.to_string()).collect();
            bail!("several masters are called {name_or_id}; give an id: {}", ids.join(", "))
        }
    }
}

/// Polls the cluster status until `missing` returns `None`. Until then, its result is shown as progress.
async fn wait_for_status(
    access: &KubeconfigFlags,
    progress: &mut ProgressLine,
    missing: impl Fn(&pb::ClusterStatusResponse) -> Option<String>,
) -> Result<pb::ClusterStatusResponse> {
    let since = Instant::now();
    let masters = admin::masters_client(access).await?;
    loop {
        let name_or_id = async {
            let (_, channel) = masters.connect().await.ok()?;
            let mut client = pb::cluster_client::ClusterClient::new(channel);
            Some(client.status(admin::with_timeout(pb::ClusterStatusRequest {})).await.ok()?.into_inner())
        };
        let what = match name_or_id.await {
            Some(status) => match missing(&status) {
                None => return Ok(status),
                Some(what) => what,
            },
            None => "the masters do not respond".to_owned(),
        };
        // Ask another master next time, because a removed master never learns of its removal.
        masters.fail_over();
        if since.elapsed() > CHANGE_TIMEOUT {
            bail!("not done within {} s ({what}); check `hactl cluster status`", CHANGE_TIMEOUT.as_secs());
        }
        progress.update(&what);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_are_found_by_name_or_id() {
        let member = |id, name: &str| pb::MemberStatus {
            member: Some(pb::MemberInfo { id, name: name.into(), ..Default::default() }),
            ..Default::default()
        };
        let status = pb::ClusterStatusResponse {
            members: vec![member(1, "a"), member(2, "b"), member(5, "b")],
            nodes: vec![pb::NodeSummary { name: "worker".into(), ..Default::default() }],
            ..Default::default()
        };
        assert_eq!(find(&status, "a").expect("one").id, 1);
        assert_eq!(find(&status, "5").expect("one").id, 5);
        for (name_or_id, why) in [("b", "give an id: 2, 5"), ("c", "a (id 1)"), ("worker", "kubectl delete node")] {
            let error = find(&status, name_or_id).expect_err(name_or_id).to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
