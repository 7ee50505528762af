//! The `registers` workload: ConfigMaps with one value, replaced by compare-and-swap on the `resourceVersion`.
//! Even-numbered ones are also written unconditionally, and odd-numbered ones are deleted and recreated. One client is
//! pinned to each master, so that a partitioned master still gets requests; the others fail over. Some reads
//! are `probes`.

use std::collections::BTreeMap;

use futures::future::join_all;
use http::Method;
use serde_json::Value;

use super::{config_map, create, generation, read_all, replace};
use crate::probes::{self, Observation, Probe};
use crate::run::clients::{ApiRequestError, WorkloadClient, revision};
use crate::run::history::{ClientRequest, Outcome};

/// Number of registers in use at a time.
const REGISTERS: u64 = 4;
const KEY: &str = "value";

fn value(object: &Value) -> Option<String> {
    object["data"][KEY].as_str().map(str::to_owned)
}

/// Reads and writes random registers until stopped.
pub async fn run(client: &mut WorkloadClient) {
    // The object that this client last read, by register name.
    let mut last_read: BTreeMap<String, Value> = BTreeMap::new();
    if client.number < client.masters() {
        client.pin();
    }
    while !client.is_stopped() {
        let number = client.random.between(0, REGISTERS);
        let name = format!("register-{}-{number}", generation(client));
        let dice = client.random.between(0, 100);
        let new = client.unique().to_string();
        let object = config_map(client, &name, KEY, &new);
        match last_read.get(&name).cloned() {
            Some(Value::Null) if dice < 50 => {
                client.write(&name, ClientRequest::Create(new), create(client, "configmaps", object)).await;
                last_read.remove(&name);
            }
            Some(current_object) if !current_object.is_null() && dice < 10 => {
                swap_by_patch(client, &name, value(&current_object).unwrap_or_default(), new).await;
                last_read.remove(&name);
            }
            Some(current_object) if !current_object.is_null() && dice < 40 => {
                let before = value(&current_object).unwrap_or_default();
                let request = replace(client, "configmaps", &name, object, Some(&current_object));
                client.write(&name, ClientRequest::Swap(before, new), request).await;
                // Sometimes reuse the now stale version, which must be rejected.
                if dice < 35 {
                    last_read.remove(&name);
                }
            }
            Some(current_object) if !current_object.is_null() && dice < 50 && number.is_multiple_of(2) => {
                client
                    .write(&name, ClientRequest::Write(new), replace(client, "configmaps", &name, object, None))
                    .await;
            }
            Some(current_object) if !current_object.is_null() && dice < 50 => {
                let request = (Method::DELETE, client.path("configmaps", &name), None);
                client.write(&name, ClientRequest::Delete, request).await;
                last_read.remove(&name);
            }
            _ => {
                let (outcome, object) = client.read(&name, client.path("configmaps", &name), value).await;
                if matches!(outcome, Outcome::Value(..)) {
                    last_read.insert(name.clone(), object);
                }
            }
        }
        // These values of the dice follow some writes of each kind.
        if (30..50).contains(&dice) {
            probe_every_master(client, &name).await;
        }
        client.pause(10, 60).await;
    }
}

async fn swap_by_patch(client: &mut WorkloadClient, name: &str, from: String, to: String) {
    let request = (Method::PATCH, client.path("configmaps", name), Some(probes::swap_patch(KEY, &from, &to)));
    let interpret = |response: &Result<Value, ApiRequestError>| match response {
        Ok(object) => Outcome::Done(revision(object)),
        Err(ApiRequestError::Rejected(409, message)) => Outcome::Failed(message.clone()),
        Err(error) => error.clone().outcome(),
    };
    client.call_with(name, ClientRequest::Swap(from, to), request, interpret).await;
}

/// Sends one probe to all masters at once. The outcome of one that is abandoned stays unknown.
async fn probe_every_master(client: &mut WorkloadClient, name: &str) {
    let probe = Probe::random(&mut client.random);
    let mut requests = Vec::new();
    for master in 0..client.masters() {
        requests.push(tokio::time::timeout(probes::TIMEOUT, send_probe(client.pinned_to(master), probe, name)));
    }
    join_all(requests).await;
}

async fn send_probe(mut client: WorkloadClient, probe: Probe, name: &str) {
    let call = if probe.reveals_value() { ClientRequest::Read } else { ClientRequest::Exists };
    let request = probe.request(&client.path("configmaps", ""), name);
    let interpret = |response: &Result<Value, ApiRequestError>| {
        let response = match response {
            Ok(body) => Ok(body),
            Err(ApiRequestError::Rejected(code, _)) => Err(*code),
            Err(error) => return error.clone().outcome(),
        };
        match probe.observe(response) {
            Observation::Absent => Outcome::Value(None, 0),
            Observation::Present(object) => Outcome::Value(Some(value(object).unwrap_or_default()), revision(object)),
            Observation::Nothing => Outcome::Failed(format!("{probe:?}: {response:?}")),
        }
    };
    client.call_with(name, call, request, interpret).await;
}

/// Reads every register one last time.
pub async fn finish(client: &mut WorkloadClient) {
    read_all(client, |client, name| {
        Box::pin(async move { client.read(name, client.path("configmaps", name), value).await.0 })
    })
    .await;
}
