//! The `ClusterUpgrade` gRPC service, which any master serves to administrators. It writes the record, and leaves
//! everything else to the leader's task.

use std::sync::Arc;

use futures::StreamExt as _;
use replica::Replica;
use rpc::AuthenticatedCertIdentity;
use rpc::machine::{MAX_BINARY_BYTES, MachineError};
use rpc::pb::{self, cluster_upgrade_server::ClusterUpgrade};
use state::{Command, CommandRejection, State};
use tonic::{Request, Response, Status, Streaming};

use super::cluster::{ClusterView, DESCRIBE_TIMEOUT, LiveCluster, RollingTarget};
use super::plan::{self, OperationPlan};
use crate::leader::offload;
use crate::machines::Machines;
use crate::server::audit_layer::add_audit_details;
use crate::server::request::{caller, require_admin};
use crate::status::rolling as report;
use crate::storage::records;
use crate::storage::rolling::{
    self as record, MachineState, Operation, OperationHeader, OperationPhase, OperationRecord, TargetBinary, label,
};

/// Maximum number of attempts of a write that conflicts with the leader's writes.
const MAX_ATTEMPTS: usize = 16;
/// Timeout for each chunk of an upload.
const CHUNK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
/// Time after which the masters are surveyed again if one lags, because it may only have missed the latest heartbeat.
const RESURVEY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);

/// Why a reboot cannot replace the record of a failed upgrade, which holds the state version back.
const UNRESOLVED: &str = "the last upgrade failed; repeat it, or dismiss it with `hactl cluster upgrade --cancel`";

/// The administrator's operations on upgrades, independent of gRPC.
pub struct RollingOperations {
    /// The cluster to upgrade.
    pub cluster: Arc<dyn RollingTarget>,
    /// The replica that holds the record.
    pub replica: Replica,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
}

impl RollingOperations {
    async fn read(&self) -> Result<Arc<State>, Status> {
        self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Proposes a write of the record. Returns `false` if the record has changed meanwhile.
    async fn write(&self, command: Command) -> Result<bool, Status> {
        match records::propose(&self.replica, command).await?.rejection {
            None => Ok(true),
            Some(CommandRejection::Conflict(_) | CommandRejection::AlreadyExists(_)) => Ok(false),
            Some(other) => Err(Status::failed_precondition(format!("cannot record the upgrade: {other:?}"))),
        }
    }

    async fn observe(&self) -> ClusterView {
        let mut view = self.cluster.survey().await;
        if view.voters().any(|(_, voter)| voter.master_problem.is_some()) {
            tokio::time::sleep(RESURVEY_DELAY).await;
            view = self.cluster.survey().await;
        }
        let names = view.machines.keys().cloned().collect();
        view.describe(&*self.cluster, names, DESCRIBE_TIMEOUT).await;
        view
    }

    /// Plans an upgrade without changing anything.
    ///
    /// # Errors
    /// Fails if there is no leader.
    pub async fn plan(&self, request: &pb::UpgradeRequest) -> Result<OperationPlan, Status> {
        let state = self.read().await?;
        let mut plan = plan::plan(request, &self.observe().await);
        if let Some(running) = running(&state) {
            plan.errors = vec![already_running(&running)];
        } else if request.reboot && record::holds_state_version(&state) {
            plan.errors.push(UNRESOLVED.to_owned());
        }
        if !request.reboot || !plan.errors.is_empty() {
            return Ok(plan);
        }

        let now_ms = (self.now)().as_millisecond();
        let forecast = offload(move || {
            super::reboot::add_forecasts(&mut plan, &state, now_ms);
            plan
        });
        Ok(forecast.await)
    }

    /// Starts an upgrade or a reboot, or returns the running one if it does what the request asks for.
    ///
    /// # Errors
    /// Fails if there is no leader, a precondition does not hold, or another upgrade is running.
    pub async fn start(&self, request: &pb::UpgradeRequest, user: &str) -> Result<OperationRecord, Status> {
        for _ in 0..MAX_ATTEMPTS {
            let state = self.read().await?;
            if let Some(running) = running(&state) {
                let is_target = |binary: &pb::UpgradeBinary| {
                    running.header.binaries.iter().any(|target| target.sha256 == binary.sha256)
                };
                let is_skipped = |name: &String| running.in_state(MachineState::Skipped).any(|one| one.name == *name);
                let is_same = if request.reboot {
                    running.header.operation == Operation::Reboot && request.skip.iter().all(is_skipped)
                } else {
                    !request.binaries.is_empty() && request.binaries.iter().all(is_target)
                };
                return match is_same {
                    true => Ok(running),
                    false => Err(Status::failed_precondition(already_running(&running))),
                };
            }
            let mut operation = self.prepare(request, &self.observe().await, user)?;
            let last = OperationRecord::load(&state).unwrap_or_default();
            operation.header.settings.clone_from(last.header.final_settings());
            if request.reboot {
                if record::holds_state_version(&state) {
                    return Err(Status::failed_precondition(UNRESOLVED));
                }
                operation.header.operation = Operation::Reboot;
                operation.header.phase = OperationPhase::Rebooting;
                operation.header.outdated = last.outdated();
            }
            if self.write(operation.start_command(&state, (self.now)())).await? {
                tracing::info!(id = operation.header.id, user, reboot = request.reboot, "upgrade: started");
                return Ok(operation);
            }
        }
        Err(Status::unavailable("the upgrade record keeps changing; try again"))
    }

    fn prepare(&self, request: &pb::UpgradeRequest, view: &ClusterView, user: &str) -> Result<OperationRecord, Status> {
        let plan = plan::plan(request, view);
        if !plan.errors.is_empty() {
            return Err(Status::failed_precondition(plan.errors.join("\n")));
        }
        let pending = || plan.machines.iter().filter(|machine| machine.state == MachineState::Pending);
        for binary in &request.binaries {
            let masters = view.machines.values().filter(|machine| machine.member_id.is_some());
            let is_uploaded =
                masters.filter_map(|master| master.described()).any(|own| own.staged.contains(&binary.sha256));
            if !is_uploaded && pending().any(|machine| machine.architecture == binary.architecture) {
                let architecture = &binary.architecture;
                return Err(Status::not_found(format!(
                    "no master holds the binary for {architecture}; upload it again"
                )));
            }
        }
        let binaries = request.binaries.iter().map(|binary| TargetBinary {
            sha256: binary.sha256.clone(),
            size_bytes: binary.size_bytes,
            architecture: binary.architecture.clone(),
            version: label(&binary.version),
            ..TargetBinary::default()
        });
        let header = OperationHeader {
            id: uuid::Uuid::new_v4().to_string(),
            epoch: view.epoch,
            phase: if pending().next().is_some() { OperationPhase::Staging } else { OperationPhase::CleaningUp },
            binaries: binaries.collect(),
            wire: plan.wire,
            user: label(user),
            started: (self.now)().as_second(),
            ..OperationHeader::default()
        };
        Ok(OperationRecord { header, machines: plan.machines })
    }

    /// Returns the status of the running or last operation.
    ///
    /// # Errors
    /// Fails if there is no leader.
    pub async fn status(&self) -> Result<pb::UpgradeStatus, Status> {
        let operation = OperationRecord::load(&*self.read().await?);
        Ok(operation.as_ref().map(report::status).unwrap_or_default())
    }

    /// Rolls the running upgrade back, or dismisses a failed one.
    ///
    /// # Errors
    /// Fails if there is no leader or nothing to cancel.
    pub async fn cancel(&self, user: &str) -> Result<OperationRecord, Status> {
        for _ in 0..MAX_ATTEMPTS {
            let state = self.read().await?;
            let mut operation =
                OperationRecord::load(&state).ok_or_else(|| Status::failed_precondition("no upgrade is running"))?;
            match operation.header.phase {
                OperationPhase::Staging
                | OperationPhase::Upgrading
                | OperationPhase::Rebooting
                | OperationPhase::Rebalancing
                | OperationPhase::Reconfiguring => {
                    operation.header.phase = OperationPhase::RollingBack;
                    operation.header.failure = format!("{} cancelled it", label(user));
                    operation.header.waiting_for.clear();
                }
                OperationPhase::RolledBack | OperationPhase::Failed => {
                    operation.header.phase = OperationPhase::Dismissed
                }
                OperationPhase::RollingBack | OperationPhase::CleaningUp if !operation.header.failure.is_empty() => {
                    return Ok(operation);
                }
                OperationPhase::Unknown => return Err(Status::failed_precondition(report::summary(&operation))),
                _ => {
                    return Err(Status::failed_precondition(
                        "no upgrade is running; to return to an earlier version, name its binary with --to",
                    ));
                }
            }
            if self.write(record::update_command(&state, &operation.header, &[], (self.now)())).await? {
                return Ok(operation);
            }
        }
        Err(Status::unavailable("the upgrade record keeps changing; try again"))
    }
}

fn running(state: &State) -> Option<OperationRecord> {
    OperationRecord::load(state).filter(|operation| operation.header.phase.is_running())
}

fn already_running(operation: &OperationRecord) -> String {
    if operation.header.operation != Operation::Upgrade {
        return format!(
            "{} is running ({}); wait for its end, or stop it with `hactl cluster reboot --cancel`",
            report::title(&operation.header),
            report::summary(operation)
        );
    }
    format!(
        "an upgrade to {} is running ({}); follow it with `hactl cluster upgrade`, or roll it back with \
         --cancel",
        report::target(&operation.header),
        report::summary(operation)
    )
}

/// Returns the name of the administrator who makes a call.
fn administrator<T>(request: &Request<T>) -> Result<String, Status> {
    require_admin(request)?;
    Ok(match caller(request) {
        AuthenticatedCertIdentity::User { name, .. } => name,
        other => other.to_string(),
    })
}

/// The gRPC service behind `hactl cluster upgrade`.
pub struct UpgradeService {
    operations: RollingOperations,
    machines: Machines,
    /// The name of this master.
    name: String,
}

impl UpgradeService {
    /// Creates the service of a running master.
    pub fn new(cluster: Arc<LiveCluster>) -> Self {
        let machines = cluster.machines.clone();
        let name = cluster.config.name.clone();
        let operations =
            RollingOperations { replica: cluster.replica.clone(), cluster, now: Arc::new(jiff::Timestamp::now) };
        Self { operations, machines, name }
    }
}

#[tonic::async_trait]
impl ClusterUpgrade for UpgradeService {
    async fn plan(&self, request: Request<pb::UpgradeRequest>) -> Result<Response<pb::UpgradePlan>, Status> {
        require_admin(&request)?;
        let OperationPlan { machines, errors, warnings, drain_errors, .. } =
            self.operations.plan(request.get_ref()).await?;
        let machines = machines.iter().map(Into::into).collect();
        Ok(Response::new(pb::UpgradePlan { machines, errors, warnings, drain_errors }))
    }

    async fn upload(
        &self,
        request: Request<Streaming<pb::UpgradeBinaryChunk>>,
    ) -> Result<Response<pb::UploadUpgradeBinaryResponse>, Status> {
        require_admin(&request)?;
        let (metadata, extensions, chunks) = request.into_parts();
        let mut chunks = tokio_stream::StreamExt::timeout(chunks, CHUNK_TIMEOUT)
            .map(|chunk| match chunk {
                Ok(Ok(chunk)) => Ok(chunk),
                Ok(Err(status)) => Err(MachineError::unavailable(format!("the upload failed: {}", status.message()))),
                Err(_) => Err(MachineError::unavailable("the upload has stalled")),
            })
            .boxed();
        let first = chunks.next().await.ok_or_else(|| Status::invalid_argument("the upload is empty"))??;
        if !plan::is_checksum(&first.sha256) || !(1..=MAX_BINARY_BYTES).contains(&first.size_bytes) {
            let limit = MAX_BINARY_BYTES >> 20;
            return Err(Status::invalid_argument(format!(
                "a binary needs a SHA-256 checksum, and at most {limit} MiB"
            )));
        }
        add_audit_details(&Request::from_parts(metadata, extensions, ()), format!("binary {}", first.sha256));
        // The agent keeps few binaries, so an upload could displace one that the upgrade needs.
        if let Some(running) = running(&*self.operations.read().await?) {
            return Err(Status::failed_precondition(already_running(&running)));
        }
        let stage = pb::StageBinaryRequest { sha256: first.sha256, size: first.size_bytes, for_distribution: true };
        let rest = chunks.map(|chunk| chunk.map(|chunk| chunk.data));
        let staged =
            self.machines.local().stage(stage, futures::stream::iter([Ok(first.data)]).chain(rest).boxed()).await;
        staged.map_err(|error| MachineError {
            message: format!("master {} cannot store the binary: {error}", self.name),
            ..error
        })?;
        Ok(Response::new(pb::UploadUpgradeBinaryResponse {}))
    }

    async fn start(&self, request: Request<pb::UpgradeRequest>) -> Result<Response<pb::UpgradeStatus>, Status> {
        let user = administrator(&request)?;
        let wanted = request.get_ref();
        let binaries: Vec<&str> = wanted.binaries.iter().map(|binary| binary.sha256.as_str()).collect();
        let action = if wanted.reboot { "reboot".to_owned() } else { format!("binaries {binaries:?}") };
        add_audit_details(&request, format!("{action}, skipping {:?}", wanted.skip));
        Ok(Response::new(report::status(&self.operations.start(wanted, &user).await?)))
    }

    async fn status(&self, request: Request<pb::UpgradeStatusRequest>) -> Result<Response<pb::UpgradeStatus>, Status> {
        require_admin(&request)?;
        Ok(Response::new(self.operations.status().await?))
    }

    async fn cancel(&self, request: Request<pb::CancelUpgradeRequest>) -> Result<Response<pb::UpgradeStatus>, Status> {
        let user = administrator(&request)?;
        Ok(Response::new(report::status(&self.operations.cancel(&user).await?)))
    }
}
