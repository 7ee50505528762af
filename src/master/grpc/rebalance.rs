//! Serves one step of `hactl cluster rebalance`. Any master can start moves; the leader's scheduler finishes them.

use base::task;
use control::WriteBatch;
use control::admission::{self, WriteBatchAuthor};
use control::maintenance::rebalance::{self, Entry, Outcome, Scope};
use replica::Replica;
use rpc::pb::{self, rebalance_entry};
use state::{Key, State};
use tonic::{Code, Status};

use super::linearizable_read;
use crate::sessions::{SessionManager, WriteRejection};
use crate::storage::records;

/// Predicts all moves, or starts the next ones.
///
/// # Errors
/// `NOT_FOUND` if the namespace or the workload does not exist. After `UNAVAILABLE` and `ABORTED`, the caller retries.
pub async fn step(
    replica: &Replica,
    sessions: &SessionManager,
    request: pb::RebalanceRequest,
) -> Result<pb::RebalanceResponse, Status> {
    let mut state = linearizable_read(replica).await?;

    let scope = scope(&state, &request)?;
    let dry_run = request.dry_run;

    if request.retry_failed && !dry_run {
        let scope = scope.clone();
        let cx = sessions.context();
        for batch in compute(move || rebalance::forget_failures(&state, &scope, &cx)).await? {
            write(replica, sessions, batch).await?;
        }
        state = linearizable_read(replica).await?;
    }

    let mut cx = sessions.context();
    let report = if dry_run {
        compute(move || rebalance::plan(&state, &scope)).await?
    } else {
        compute(move || rebalance::start(&state, &scope, &mut cx)).await?
    };

    let mut entries = Vec::new();
    for mut entry in report.entries {
        if let Some(batch) = entry.write.take()
            && let Err(status) = write(replica, sessions, batch).await
        {
            entry.outcome = match status.code() {
                Code::Aborted | Code::Unavailable | Code::DeadlineExceeded => Outcome::Waiting,
                _ => Outcome::Failed(status.message().to_owned()),
            };
        }
        entries.push(encode(entry));
    }
    Ok(pb::RebalanceResponse { entries, truncated: report.is_truncated })
}

fn scope(state: &State, request: &pb::RebalanceRequest) -> Result<Scope, Status> {
    let pb::RebalanceRequest { namespace, group, resource, name, .. } = request;
    if namespace.is_empty() && name.is_empty() {
        return Ok(Scope::Cluster);
    }
    if state.get(&Key::namespace(namespace)).is_none() {
        return Err(Status::not_found(format!("namespaces {namespace:?} not found")));
    }
    if name.is_empty() {
        return Ok(Scope::Namespace(namespace.clone()));
    }

    let key = Key::new(group.as_str(), resource.as_str(), namespace.as_str(), name.as_str());
    if state.get(&key).is_none() {
        return Err(Status::not_found(format!("{resource} {name:?} not found in the namespace {namespace}")));
    }
    Ok(Scope::Workload(key))
}

async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    let result = task::catch_panic("rebalance", "workloads", task::blocking(work)).await;
    result.map_err(|error| Status::internal(error.to_string()))
}

async fn write(replica: &Replica, sessions: &SessionManager, batch: WriteBatch) -> Result<(), Status> {
    let state = replica.local_state();
    let cx = sessions.context();
    let author = WriteBatchAuthor::ControlPlane(admission::CONTROLLER_MANAGER);
    let mut command = admission::admit_intent(batch, author, &state, &cx, sessions.services())
        .await
        .map_err(|rejection| Status::failed_precondition(WriteRejection::from(rejection.error).1))?;
    command.time_ms = cx.now_ms();

    match records::propose(replica, command).await?.rejection {
        None => Ok(()),
        Some(state::CommandRejection::Conflict(_) | state::CommandRejection::NotFound(_)) => {
            Err(Status::aborted("the workload has changed"))
        }
        Some(other) => Err(Status::failed_precondition(format!("the store rejected the write: {other:?}"))),
    }
}

fn encode(Entry { workload, outcome, .. }: Entry) -> pb::RebalanceEntry {
    let outcome = match outcome {
        Outcome::Move { pod, from, to } => rebalance_entry::Outcome::Started(pb::PodMove { pod, from, to }),
        Outcome::Waiting => rebalance_entry::Outcome::Waiting(true),
        Outcome::Skipped(reason) => rebalance_entry::Outcome::Skipped(reason.to_owned()),
        Outcome::Failed(reason) => rebalance_entry::Outcome::Failed(reason),
    };
    let workload = format!("{}/{}/{}", workload.resource, workload.namespace, workload.name);
    pb::RebalanceEntry { workload, outcome: Some(outcome) }
}
