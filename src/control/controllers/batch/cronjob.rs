//! The CronJob controller, which creates a Job at each scheduled time. Of several missed runs only the last is started,
//! and only within `startingDeadlineSeconds`. Counterpart of `pkg/controller/cronjob`.
//!
//! **Invariant:** one command creates the Job and updates `status.lastScheduleTime`, so no scheduled time runs twice.

use jiff::Timestamp;
use objects::meta;
use objects::schedule::{self, CronSchedule};
use serde_json::{Value, json};
use state::{ChangeEvent, Command, Key, State};

use super::job::{self, JOBS};
use crate::controllers::apps::workload::{self, KeyedRecord, WorkloadSync};
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext, budget};

const CRON_JOBS: (&str, &str) = ("batch", "cronjobs");

/// The controller that creates Jobs for CronJobs.
pub const CONTROLLER: Controller = Controller {
    name: "cronjob",
    watches: &[CRON_JOBS, JOBS],
    keys,
    reconcile,
    resync: |root| crate::controllers::keys_of(root, CRON_JOBS.0, CRON_JOBS.1),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let quiet =
        event.key.resource == JOBS.1 && !emit::changes(event, |one| (job::is_finished(one), &one.header.owners));
    if quiet { Vec::new() } else { workload::keys(state, event, CRON_JOBS) }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let Some(mut cron_job) = WorkloadSync::read(state, key, "cronjob-controller", cx).filter(WorkloadSync::is_alive)
    else {
        return Plan::default();
    };
    let mut jobs = Vec::from_iter(emit::controlled_by(state, &cron_job.current.header.uid, JOBS.1));
    jobs.sort_by_key(|(_, job)| std::cmp::Reverse(job.created));
    let ended = |outcome| jobs.iter().copied().filter(move |(_, job)| emit::field(job, "finished") == outcome);
    // A Job from `kubectl create job --from` neither blocks a scheduled run nor is replaced by one.
    let is_manual = |job| meta::annotation(&record::parse(job), "cronjob.kubernetes.io/instantiate") == "manual";
    let active = Vec::from_iter(ended("").filter(|(_, job)| !is_manual(job)));
    let references = active.iter().rev().map(|(key, job)| json!({"apiVersion": "batch/v1", "kind": "Job", "namespace": key.namespace, "name": key.name, "uid": job.header.uid}));
    json::set(
        &mut cron_job.object,
        "status.active",
        json!(Some(Vec::from_iter(references)).filter(|all| !all.is_empty())),
    );
    let successes =
        ended("Complete").filter_map(|(_, job)| meta::time(&record::parse(job), &["status", "completionTime"]));
    let last = successes.chain(meta::time(&cron_job.object, &["status", "lastSuccessfulTime"])).max();
    json::set(&mut cron_job.object, "status.lastSuccessfulTime", json!(last.map(meta::format_time)));
    for (outcome, limit) in [("Complete", "spec.successfulJobsHistoryLimit"), ("Failed", "spec.failedJobsHistoryLimit")]
    {
        ended(outcome).skip(json::size(&cron_job.object, limit)).for_each(|job| cron_job.delete(job));
    }
    let started = due_schedule_time(&mut cron_job).and_then(|time| start_job(&mut cron_job, time, &active));
    cron_job.plan.commands.push_status(
        emit::update(key, cron_job.current, &cron_job.object).map(|status| emit::combine(status, started)),
    );
    cron_job.plan
}

/// Returns the scheduled time for which a Job should be created now, if any, and requeues for the next one.
fn due_schedule_time(cron_job: &mut WorkloadSync<'_>) -> Option<Timestamp> {
    let spec = Some(&cron_job.object["spec"]).filter(|spec| spec["suspend"] != true)?;
    let since =
        meta::time(&cron_job.object, &["status", "lastScheduleTime"]).or(meta::creation_timestamp(&cron_job.object))?;
    let read = CronSchedule::parse(json::text(spec, "schedule")).ok().zip(schedule::zone(json::text(spec, "timeZone")));
    let ([last, next], deadline_s) = (
        read.map_or([None; 2], |(schedule, zone)| schedule.last_and_next(since, cron_job.cx.now, zone)),
        json::int(spec, "startingDeadlineSeconds"),
    );
    match next {
        Some(next) => drop(cron_job.plan.is_due(next.as_millisecond(), cron_job.cx)),
        None => cron_job.warn("InvalidSchedule", "spec.schedule never matches a time in its time zone"),
    }
    let last = last?;
    if deadline_s.is_some_and(|seconds| cron_job.cx.now.as_second() - last.as_second() > seconds) {
        cron_job.warn("MissSchedule", &format!("Missed scheduled time to start a job: {last}"));
        return None;
    }
    Some(last)
}

fn start_job(cron_job: &mut WorkloadSync<'_>, time: Timestamp, active: &[KeyedRecord<'_>]) -> Option<Command> {
    let policy = json::text(&cron_job.object, "spec.concurrencyPolicy").to_owned();
    if policy == "Forbid" && !active.is_empty() {
        cron_job.warn(
            "JobAlreadyActive",
            "Not starting job because prior execution is running and concurrency policy is Forbid",
        );
        return None;
    }
    let replaced = Vec::from_iter(active.iter().filter(|(_, job)| policy == "Replace" && job.header.deletion_ms == 0));
    // These Jobs are too large to delete in the command that creates the new Job. They are deleted first, which
    // requeues the CronJob.
    if replaced.iter().map(|(_, job)| job.stored_bytes()).sum::<u64>() > budget::MAX_PLAN_BYTES {
        replaced.into_iter().for_each(|job| cron_job.delete(*job));
        return None;
    }
    // The name has the time in minutes, as in Kubernetes, or in seconds if `@every` falls between two minutes.
    let name = format!(
        "{}-{}",
        cron_job.key.name,
        if time.as_second() % 60 == 0 { time.as_second() / 60 } else { time.as_second() }
    );
    let creation = match cron_job.state.get(&Key::new(JOBS.0, JOBS.1, &cron_job.key.namespace, &name)) {
        Some(_) => Err(format!("job {name} already exists")),
        None => cron_job.create_command(JOBS, new_job(&cron_job.object, &name, time)),
    };
    let creation = creation.inspect_err(|why| {
        cron_job.warn("FailedCreate", &format!("Error creating job: {why}"));
        cron_job.plan.requeue_after(workload::CREATE_RETRY_DELAY);
    });
    let replaced = replaced.into_iter().map(|(key, job)| emit::delete(key, job, cron_job.cx));
    let command = replaced.fold(creation.ok()?, emit::combine);
    json::set(&mut cron_job.object, "status.lastScheduleTime", meta::format_time(time).into());
    Some(emit::combine(
        command,
        emit::record_normal_event(
            cron_job.state,
            &cron_job.object,
            (cron_job.component, "SuccessfulCreate"),
            &format!("Created job {name}"),
            cron_job.cx,
        ),
    ))
}

fn new_job(cron: &Value, name: &str, time: Timestamp) -> Value {
    let template = &cron["spec"]["jobTemplate"];
    let metadata =
        json!({"name": name, "namespace": meta::namespace(cron), "ownerReferences": [meta::owner_reference(cron)]});
    let mut job = json!({"metadata": metadata, "spec": template["spec"]});
    for part in ["labels", "annotations"] {
        meta::copy(&mut job, template, &["metadata", part]);
    }
    json::set_entry(
        &mut job,
        "metadata.annotations",
        "batch.kubernetes.io/cronjob-scheduled-timestamp",
        meta::format_time(time).into(),
    );
    job
}
