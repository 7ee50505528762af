//! Serves `hactl cluster give-up`: gathers what the masters know of each machine, and carries out the decision of
//! [`control::recovery::give_up`]. Every step can be repeated.

use control::object::header::NodeHeader;
use control::recovery::give_up::{self, Plan, Presence, Refusal};
use jiff::Timestamp;
use rpc::pb;
use state::{Key, State};
use tonic::Status;

use super::cluster::ClusterService;
use super::linearizable_read;
use crate::membership::former;
use crate::storage::records;

/// Describes what giving up the machines costs, and does it unless the request is a dry run.
///
/// # Errors
/// `FAILED_PRECONDITION`, with nothing changed, if a machine is unknown or its pods answer, or if more claims would be
/// lost than the request has accepted. After `UNAVAILABLE` and `ABORTED`, the caller retries.
pub async fn run(service: &ClusterService, request: &pb::GiveUpRequest) -> Result<pb::GiveUpResponse, Status> {
    let status = service.reporter.cluster_status().await;
    let state = linearizable_read(&service.replica).await?;
    let awaited = former::awaited(&state);

    let mut decided = Vec::new();
    for name in &request.names {
        let members =
            Vec::from_iter(status.members.iter().filter(|one| one.member.iter().any(|info| info.name == *name)));
        let former_id = awaited.iter().find(|(_, record)| record.name == *name).map(|(id, _)| *id);
        let mut sessions = status.members.iter().filter_map(|member| member.status.as_ref()).flat_map(|own| &own.nodes);
        // The session of a machine that has just failed lasts longer than its Node is Ready.
        let is_silent = state.get(&Key::node(name)).is_some_and(|node| NodeHeader::new(node).is_unknown());
        let has_session = !is_silent && sessions.any(|node| node == name);
        let presence = Presence {
            is_master: !members.is_empty() || former_id.is_some(),
            responds: members.iter().any(|member| member.reachable) || has_session,
        };

        let plan = give_up::decide(&state, name, presence, &mut service.reporter.sessions.context());
        let plan = plan.map_err(|refusal| match refusal {
            Refusal::Undecided => Status::unavailable(format!("{name} {refusal}")),
            Refusal::Unknown | Refusal::PodsServe => Status::failed_precondition(format!("{name} {refusal}")),
        })?;
        let machine = describe(&state, name, presence, &plan);
        if !request.dry_run
            && let Some(claim) = machine.claims.iter().find(|claim| !request.accepted_claims.contains(claim))
        {
            return Err(Status::failed_precondition(format!("{claim} would be lost too; run the command again")));
        }
        let member_ids = Vec::from_iter(members.iter().filter_map(|member| member.member.as_ref()).map(|info| info.id));
        decided.push((machine, plan, member_ids, former_id));
    }

    let mut machines = Vec::new();
    for (machine, plan, member_ids, former_id) in decided {
        if !request.dry_run {
            // The master goes last, because it keeps the name known for another attempt.
            if !plan.command.ops.is_empty() {
                records::check_applied(records::propose(&service.replica, plan.command).await?)?;
            }
            if !machine.runs {
                remove_master(service, &member_ids, former_id).await?;
            }
            tracing::warn!(name = machine.name, claims = ?machine.claims, "a machine or its missing data was given up");
        }
        machines.push(machine);
    }
    Ok(pb::GiveUpResponse { machines })
}

async fn remove_master(service: &ClusterService, member_ids: &[u64], former_id: Option<u64>) -> Result<(), Status> {
    for &id in member_ids {
        service.members.remove(id).await?;
    }
    match former_id {
        Some(id) => records::give_up_former(&service.replica, id, Timestamp::now()).await,
        None => Ok(()),
    }
}

fn describe(state: &State, name: &str, presence: Presence, plan: &Plan) -> pb::GivenUpMachine {
    let names = |keys: &[Key]| Vec::from_iter(keys.iter().map(|key| format!("{}/{}", key.namespace, key.name)));
    pb::GivenUpMachine {
        name: name.to_owned(),
        runs: presence.responds,
        is_master: presence.is_master,
        is_node: state.get(&Key::node(name)).is_some(),
        pods: names(&plan.pods),
        claims: names(&plan.claims),
    }
}
