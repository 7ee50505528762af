//! Serves `Cluster.Settings`: asks every machine for the settings that it has in effect, and groups equal reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use prost::Message;
use rpc::machine::{MachineAgent, MachineError};
use rpc::pb;
use tokio::time::Instant;

use crate::machines::Machines;

const MAX_CONCURRENT_CALLS: usize = 128;
/// Timeout for one machine's report.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which no machine is waited for. It is shorter than the client's timeout.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(12);

/// Returns the reports of the settings with these `names`, or of all if there are none.
pub(super) async fn collect(machines: &Machines, names: &[String]) -> pb::SettingsResponse {
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    let mut calls = Vec::new();
    for machine in machines.list() {
        let agent = machines.agent(&machine.name);
        calls.push(async move { (machine.name, ask(agent, deadline).await) });
    }

    let mut response = pb::SettingsResponse::default();
    let mut groups = BTreeMap::<_, pb::SettingGroup>::new();
    let mut answers = futures::stream::iter(calls).buffer_unordered(MAX_CONCURRENT_CALLS);
    while let Some((machine, answer)) = answers.next().await {
        let reports = match answer {
            Ok(reports) => reports,
            Err(error) => {
                response.unknown.insert(machine, error.message);
                continue;
            }
        };
        for report in reports.into_iter().filter(|report| names.is_empty() || names.contains(&report.name)) {
            let group = groups.entry((report.name.clone(), report.encode_to_vec())).or_default();
            group.report = Some(report);
            group.machines.push(machine.clone());
        }
    }
    for mut group in groups.into_values() {
        group.machines.sort();
        response.groups.push(group);
    }

    let state = machines.replica.local_state();
    let cluster = crate::settings::read(&state).map_or_else(|| machines.config.cluster_settings.current(), Arc::new);
    response.values.extend(cluster.texts().clone());
    response.revision = state.revision();
    response
}

async fn ask(agent: Arc<dyn MachineAgent>, deadline: Instant) -> Result<Vec<pb::SettingReport>, MachineError> {
    let answer = tokio::time::timeout_at(deadline.min(Instant::now() + CALL_TIMEOUT), agent.settings()).await;
    let mut reports = answer.map_err(|_| MachineError::unavailable("it did not respond in time"))??;
    if reports.is_empty() {
        return Err(MachineError::rejected("its version of hactl does not report settings"));
    }

    reports.retain(|report| ::settings::find(&report.name).is_some());
    reports.truncate(::settings::definitions().len());
    Ok(reports)
}
