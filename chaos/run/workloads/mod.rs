//! The registry of workloads: the requests that Kubernetes API clients make while faults are injected. Each has one
//! file and one entry in `ALL`.
//!
//! A client uses one master until a request fails, and then the next. Clients only record; the checkers evaluate the
//! history.

mod append;
mod controllers;
mod counter;
mod deployments;
mod followers;
mod hostile;
mod large;
mod leases;
mod pages;
mod registers;
mod services;
mod set;
mod writers;

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Result, bail};
use http::Method;
use serde_json::{Value, json};

use super::clients::{ApiRequestError, WorkloadClient};
use super::history::Outcome;

pub use followers::wait_for_watchers;
pub use hostile::HOSTILE_TENANT;
pub use large::{CHURN, HOARD, LARGE_BYTES};
pub use pages::PAGED_PREFIX;

type WorkloadFn = for<'a> fn(&'a mut WorkloadClient) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// A kind of API client that runs during a chaos test on a real cluster.
pub struct Workload {
    /// The name by which the workload is selected and reported.
    pub name: &'static str,
    /// A one-line description of the workload.
    pub about: &'static str,
    /// Number of concurrent clients.
    pub clients: usize,
    /// Runs one client until the workload is stopped.
    pub run: WorkloadFn,
    /// Whether the workload keeps running during the other workloads' final reads.
    pub stops_last: bool,
    /// Performs the final reads. It is called once for each master.
    pub finish: WorkloadFn,
}

/// All workloads that scenarios can use.
pub const ALL: &[Workload] = &[
    Workload {
        name: "registers",
        about: "ConfigMaps read, replaced by resourceVersion and without, created and deleted",
        clients: 5,
        stops_last: false,
        run: |client| Box::pin(registers::run(client)),
        finish: |client| Box::pin(registers::finish(client)),
    },
    Workload {
        name: "set",
        about: "one new ConfigMap after the other, and lists of all of them",
        clients: 3,
        stops_last: false,
        run: |client| Box::pin(set::run(client)),
        finish: |client| Box::pin(set::finish(client)),
    },
    Workload {
        name: "writers",
        about: "frequent writes through each master, which measure how long writes pause",
        clients: 3,
        stops_last: false,
        run: |client| Box::pin(writers::run(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: "append",
        about: "numbers appended to lists, each by a replace that names the resourceVersion it read",
        clients: 3,
        stops_last: false,
        run: |client| Box::pin(append::run(client)),
        finish: |client| Box::pin(append::finish(client)),
    },
    Workload {
        name: "counter",
        about: "counters raised by JSON patches that test the value before",
        clients: 3,
        stops_last: false,
        run: |client| Box::pin(counter::run(client)),
        finish: |client| Box::pin(counter::finish(client)),
    },
    Workload {
        name: "leases",
        about: "Lease objects acquired and released as locks",
        clients: 4,
        stops_last: false,
        run: |client| Box::pin(leases::run(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: "followers",
        about: "a watch per master over all that the others write, resumed elsewhere when it breaks and now and then",
        clients: 3,
        stops_last: true,
        run: |client| Box::pin(followers::run(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: "pages",
        about: "lists that follow continue tokens from master to master, while their objects change",
        clients: 2,
        stops_last: false,
        run: |client| Box::pin(pages::run(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: "services",
        about: "Services that compete for a few node ports, created and deleted",
        clients: 3,
        stops_last: false,
        run: |client| Box::pin(services::run(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: "deployments",
        about: "Deployments scaled and rolled",
        clients: 2,
        stops_last: false,
        run: |client| Box::pin(deployments::run(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: "statefulsets",
        about: "an OrderedReady and a Parallel StatefulSet, scaled and rolled out",
        clients: 2,
        stops_last: false,
        run: |client| Box::pin(controllers::stateful_sets(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: "daemonsets",
        about: "a DaemonSet that is rolled out repeatedly",
        clients: 1,
        stops_last: false,
        run: |client| Box::pin(controllers::daemon_sets(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: "jobs",
        about: "one Job after another, with and without indexes",
        clients: 1,
        stops_last: false,
        run: |client| Box::pin(controllers::jobs(client)),
        finish: |_| Box::pin(async {}),
    },
    Workload {
        name: HOSTILE_TENANT,
        about: "a user with the role edit in one namespace creates oversized and extreme objects",
        clients: 1,
        stops_last: false,
        run: |client| Box::pin(hostile::attack(client)),
        finish: |client| Box::pin(hostile::clean_up(client)),
    },
    Workload {
        name: HOARD,
        about: "large objects are created until the store is full, and some deleted, repeatedly",
        clients: 1,
        stops_last: false,
        run: |client| Box::pin(large::hoard(client)),
        finish: |client| Box::pin(large::clean_up(client)),
    },
    Workload {
        name: CHURN,
        about: "a few large objects are replaced as fast as possible",
        clients: 1,
        stops_last: false,
        run: |client| Box::pin(large::churn(client)),
        finish: |client| Box::pin(large::clean_up(client)),
    },
    Workload {
        name: "bystander",
        about: "one pod after another is started in another namespace, and timed",
        clients: 1,
        stops_last: false,
        run: |client| Box::pin(hostile::start_pods(client)),
        finish: |_| Box::pin(async {}),
    },
];

/// Returns the workload with the given name. Fails if there is none.
pub fn find(name: &str) -> Result<&'static Workload> {
    match ALL.iter().find(|workload| workload.name == name) {
        Some(found) => Ok(found),
        None => bail!("there is no workload `{name}`; `chaos list` shows them"),
    }
}

/// The label on every object that a workload writes. Its value is the workload's name.
pub const LABEL: &str = "hactl.local/chaos";

/// How long a workload uses an object before it moves to a new one. Short histories are faster to check.
const GENERATION_DURATION: Duration = Duration::from_secs(20);
/// How long a final read is retried.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the deletion of a workload's namespace may take at the end.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the number of the current generation of objects. A restore starts a new one, because it may roll the old
/// objects back.
fn generation(client: &WorkloadClient) -> u64 {
    let restores = client.history.restores() as u64;
    restores * 1_000_000 + client.history.now() / u64::try_from(GENERATION_DURATION.as_micros()).unwrap_or(1)
}

fn config_map(client: &WorkloadClient, name: &str, key: &str, value: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": { "name": name, "namespace": client.namespace, "labels": { LABEL: client.workload } },
        "data": { key: value },
    })
}

/// Returns the request that creates an object of the given resource.
fn create(client: &WorkloadClient, resource: &str, object: Value) -> (Method, String, Option<Value>) {
    (Method::POST, client.path(resource, ""), Some(object))
}

/// Returns the request that replaces an object: unconditionally, or only at the `resourceVersion` of `of`.
fn replace(
    client: &WorkloadClient,
    resource: &str,
    name: &str,
    mut object: Value,
    of: Option<&Value>,
) -> (Method, String, Option<Value>) {
    if let Some(of) = of {
        object["metadata"]["resourceVersion"] = of["metadata"]["resourceVersion"].clone();
    }
    (Method::PUT, client.path(resource, name), Some(object))
}

/// Returns the names of the objects that the workload has used so far.
fn objects(client: &WorkloadClient) -> Vec<String> {
    let record = client.history.record();
    let lost = record.restores.last().map_or(0, |restore| restore.lost);
    let read_anyway = |begun| client.workload == "set" || begun >= lost;
    let own = record.operations.iter().filter(|one| one.workload == client.workload && read_anyway(one.begun));
    let mut names: Vec<String> = own.map(|one| one.object.clone()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// A function that reads one object of a workload.
type ReadObjectFn = for<'a> fn(&'a mut WorkloadClient, &'a str) -> Pin<Box<dyn Future<Output = Outcome> + Send + 'a>>;

/// Reads every object of the workload once more, with retries. Records a violation and stops at the first that cannot
/// be read.
async fn read_all(client: &mut WorkloadClient, read: ReadObjectFn) {
    for name in objects(client) {
        let since = std::time::Instant::now();
        while matches!(read(client, &name).await, Outcome::Failed(_) | Outcome::Unknown(_)) {
            if since.elapsed() > FINAL_READ_TIMEOUT {
                let within = FINAL_READ_TIMEOUT.as_secs();
                client
                    .history
                    .record_violation(format!("{} could not read {name} at the end for {within} s", client.name));
                return;
            }
        }
    }
}

/// Deletes a namespace and waits until it is gone. Records a violation if it stays.
async fn delete_namespace(client: &WorkloadClient, name: &str) {
    let path = format!("/api/v1/namespaces/{name}");
    let since = std::time::Instant::now();
    loop {
        let deleted = client.master_client().request(Method::DELETE, &path, None).await;
        if matches!(deleted, Err(ApiRequestError::Rejected(404, _))) {
            return;
        }
        if since.elapsed() > CLEANUP_TIMEOUT {
            let seconds = CLEANUP_TIMEOUT.as_secs();
            return client.history.record_violation(format!("the namespace {name} is not gone after {seconds} s"));
        }
        tokio::time::sleep(CLEANUP_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_are_distinct() {
        let mut names: Vec<&str> = super::ALL.iter().map(|workload| workload.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), super::ALL.len());
        assert!(super::find("registers").is_ok() && super::find("nothing").is_err());
    }
}
