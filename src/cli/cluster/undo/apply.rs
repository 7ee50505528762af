//! Carries out the steps of an undo as ordinary API requests. A refusal affects only its own object.
//!
//! ```text
//! write stage by stage ─▶ repeat what met a webhook or a kind that is not back yet ─▶ owners, addresses, field managers
//! ```
//!
//! Returning policies and the deletions follow in the same way, so that they cannot get in the way.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use control::object::json;
use control::recovery::undo::{ADDRESS_HINT, Action, Awaited, FIELD_MANAGER, Stage, Step};
use futures::{StreamExt, TryStreamExt, stream};
use objects::meta;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::report;
use crate::cli::output::Progress;
use crate::cli::workload::client::{request, try_request, user_error};

const MAX_CONCURRENT_WRITES: usize = 24;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which the whole undo waits for objects that are still being deleted.
const DELETION_TIMEOUT: Duration = Duration::from_mins(3);
/// Time for which requests are repeated while a webhook's server or a definition is starting.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a Service keeps asking for its former address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts to write an object that others change meanwhile.
const MAX_ATTEMPTS: usize = 10;

/// Why a step was not made.
enum Failure {
    /// The API has refused it, with this code and message.
    Refused(u16, String),
    /// The API is out of reach, so that the undo ends.
    Interrupted(anyhow::Error),
}

/// Makes all steps, and returns those that were refused, each with the reason.
///
/// # Errors
/// Fails if the API does not respond.
pub(super) async fn run<'a>(client: &kube::Client, steps: &'a [Step]) -> Result<Vec<(&'a Step, String)>> {
    let deadline = Instant::now() + DELETION_TIMEOUT;
    let writer =
        Writer { client, deadline, progress: Progress::new(), uids: RefCell::default(), managed: RefCell::default() };
    let steps: Vec<&Step> =
        steps.iter().filter(|step| !matches!(step.action, Action::Blocked | Action::Leave)).collect();

    let mut refusals = Vec::new();
    for group in steps.chunk_by(|one, other| (one.stage < Stage::Policies) == (other.stage < Stage::Policies)) {
        let (written, refused) = writer.until_accepted(group, Writer::write).await?;
        refusals.extend(refused);
        refusals.extend(writer.until_accepted(&written, Writer::finish).await?.1);
    }
    writer.progress.finish();
    Ok(refusals)
}

struct Writer<'a> {
    client: &'a kube::Client,
    /// The end of all waits for deletions.
    deadline: Instant,
    progress: Progress,
    /// The UIDs of the written objects, by those that they have in the snapshot.
    uids: RefCell<BTreeMap<String, String>>,
    /// The paths of the objects whose first write has given them their saved field manager.
    managed: RefCell<BTreeSet<String>>,
}

impl Writer<'_> {
    /// Calls `work` for the steps, stage by stage. Returns those for which it has succeeded, and the others.
    async fn until_accepted<'s>(
        &self,
        steps: &[&'s Step],
        work: impl AsyncFn(&Self, &Step) -> Result<(), Failure>,
    ) -> Result<(Vec<&'s Step>, Vec<(&'s Step, String)>)> {
        let mut done = Vec::new();
        let mut refused = Vec::new();
        let mut pending = steps.to_vec();
        let mut retry_until = None;
        while !pending.is_empty() {
            let may_retry = retry_until.is_none_or(|until| Instant::now() < until);
            for stage in std::mem::take(&mut pending).chunk_by(|one, other| one.stage == other.stage) {
                let results = stream::iter(stage).map(async |step| match work(self, step).await {
                    Err(Failure::Interrupted(error)) => Err(error),
                    Err(Failure::Refused(code, message)) => Ok((*step, Some((code, message)))),
                    Ok(()) => Ok((*step, None)),
                });
                let mut results = results.buffer_unordered(MAX_CONCURRENT_WRITES);
                while let Some((step, refusal)) = results.try_next().await? {
                    match refusal {
                        None => done.push(step),
                        Some((code, message)) if may_retry && is_starting(step, code, &message) => pending.push(step),
                        Some((_, message)) => refused.push((step, message)),
                    }
                }
            }
            if let Some(first) = pending.first() {
                self.progress.update(format!("waiting for the webhook or the definition of {}", report::name(first)));
                retry_until.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok((done, refused))
    }

    async fn write(&self, step: &Step) -> Result<(), Failure> {
        for awaited in &step.awaits {
            self.wait_until_gone(awaited).await?;
        }
        let sent = match step.action {
            Action::Patch => self.send("PATCH", &step.path, &step.object).await,
            Action::Delete => {
                let options = json!({"preconditions": step.object["metadata"], "propagationPolicy": "Background"});
                self.send("DELETE", &step.path, &options).await
            }
            _ => {
                let written = self.put(step).await?;
                self.uids.borrow_mut().insert(step.saved_uid.clone(), meta::uid(&written).to_owned());
                if let (Some(saved), [entry]) = (sole_writer(step), json::items(&written, "metadata.managedFields"))
                    && ["manager", "fieldsV1"].iter().all(|field| entry[field] == saved[field])
                {
                    self.managed.borrow_mut().insert(step.path.clone());
                }
                return Ok(());
            }
        };
        match sent {
            // The object that was meant is gone.
            Ok(_) | Err(Failure::Refused(404 | 409, _)) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Creates or replaces an object, whichever its state calls for by now.
    async fn put(&self, step: &Step) -> Result<Value, Failure> {
        let collection = step.path.rsplit_once('/').map_or("", |(collection, _)| collection);
        let manager = sole_writer(step).map_or(FIELD_MANAGER, |entry| json::text(entry, "manager"));
        let mut object = step.object.clone();
        for _ in 1..MAX_ATTEMPTS {
            let exists = !meta::uid(&object).is_empty();
            let (method, path) = if exists { ("PUT", step.path.as_str()) } else { ("POST", collection) };
            match self.send_as(manager, method, path, &object).await {
                Err(Failure::Refused(code, _)) if code == 409 || (code == 404 && exists) => {}
                result => return result,
            }

            let mut current = self.get(&step.path).await?;
            if meta::is_deleting(&current) {
                self.wait_until_gone(&Awaited { path: step.path.clone(), uid: meta::uid(&current).to_owned() }).await?;
                current = Value::Null;
            }
            json::copy(&mut object, &current, "metadata.uid");
            json::copy(&mut object, &current, "metadata.resourceVersion");
            json::copy(&mut object, if current.is_null() { &step.object } else { &current }, "metadata.finalizers");
        }
        Err(Failure::Refused(409, "it keeps being changed".to_owned()))
    }

    async fn wait_until_gone(&self, Awaited { path, uid }: &Awaited) -> Result<(), Failure> {
        loop {
            let current = self.get(path).await?;
            if meta::uid(&current) != uid {
                return Ok(());
            }
            let name = format!("{} {}", json::text(&current, "kind").to_lowercase(), meta::name(&current));
            if Instant::now() >= self.deadline {
                return Err(Failure::Refused(
                    409,
                    format!("{name} is still being deleted; `hactl describe {name}` says why"),
                ));
            }
            self.progress.update(format!("waiting until the deletion of {name} has ended"));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Gives a written object what it could not have at first.
    async fn finish(&self, step: &Step) -> Result<(), Failure> {
        let mut metadata = json!({});
        let returned = step.pending_owners.iter().filter_map(|reference| {
            let mut reference = reference.clone();
            reference["uid"] = self.uids.borrow().get(json::text(&reference, "uid"))?.clone().into();
            Some(reference)
        });
        let returned: Vec<Value> = returned.collect();
        if !returned.is_empty() {
            metadata["ownerReferences"] =
                [json::items(&step.object, "metadata.ownerReferences"), &returned].concat().into();
        }
        if step.has_address_hint {
            self.wait_for_address(step).await?;
            metadata["annotations"] = json!({ADDRESS_HINT: null});
        }

        // A write that changes a field would make this command its manager.
        let lacks_managers = !step.managers.is_empty() && !self.managed.borrow().contains(&step.path);
        let managers = lacks_managers.then(|| json!({"managedFields": step.managers}));
        for metadata in [metadata].into_iter().chain(managers).filter(|patch| !meta::is_empty(patch)) {
            self.send("PATCH", &step.path, &json!({"metadata": metadata})).await?;
        }
        Ok(())
    }

    async fn wait_for_address(&self, service: &Step) -> Result<(), Failure> {
        let deadline = Instant::now() + ADDRESS_TIMEOUT;
        while Instant::now() < deadline && self.get(&service.path).await?["status"]["loadBalancer"]["ingress"].is_null()
        {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns an object, or null if it does not exist.
    async fn get(&self, path: &str) -> Result<Value, Failure> {
        match self.exchange(request("GET", path, "application/json", None)).await {
            Err(Failure::Refused(404, _)) => Ok(Value::Null),
            result => result,
        }
    }

    async fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value, Failure> {
        self.send_as(FIELD_MANAGER, method, path, body).await
    }

    async fn send_as(&self, manager: &str, method: &str, path: &str, body: &Value) -> Result<Value, Failure> {
        let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let manager: String = url::form_urlencoded::byte_serialize(manager.as_bytes()).collect();
        let url = format!("{path}?fieldManager={manager}");
        self.exchange(request(method, &url, "application/json", Some((media, body.to_string().into_bytes())))).await
    }

    async fn exchange(&self, request: Result<http::Request<Vec<u8>>>) -> Result<Value, Failure> {
        let response = try_request(self.client, request.map_err(Failure::Interrupted)?).await;
        response.map_err(Failure::Interrupted)?.map_err(|error| match error {
            kube::Error::Api(status) => Failure::Refused(status.code, status.message),
            other => Failure::Interrupted(user_error(other)),
        })
    }
}

/// Returns the saved field manager of an object that one client has created, and that one write can bring back.
fn sole_writer(step: &Step) -> Option<&Value> {
    let [entry] = step.managers.as_slice() else { return None };
    let is_one_write = step.action == Action::Create && step.pending_owners.is_empty() && !step.has_address_hint;
    (is_one_write && entry["operation"] == "Update").then_some(entry)
}

/// Returns whether a refusal may end once what the undo has created is ready.
fn is_starting(step: &Step, code: u16, message: &str) -> bool {
    (code == 500 && message.contains("webhook")) || (code == 404 && step.stage == Stage::CustomObjects)
}
