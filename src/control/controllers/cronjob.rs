//! CronJobs: a Job each time the schedule says so. Of runs that were missed the last is made up for, within
//! `startingDeadlineSeconds`.
//!
//! **Invariant:** a Job and the note that its time has been served are one command: no time is served twice.

use jiff::Timestamp;
use objects::meta;
use objects::schedule::{self, Schedule};
use serde_json::{Value, json};
use state::{Command, Event, Key, State};

use super::job::{self, JOBS};
use super::workload::{self, Owned, Workload};
use crate::{Context, Plan, Row, budget, emit, json, record};

const CRON_JOBS: (&str, &str) = ("batch", "cronjobs");

pub const ROW: Row = Row {
    name: "cronjob",
    watches: &[CRON_JOBS, JOBS],
    keys,
    plan,
    resync: |root| super::keys_of(root, CRON_JOBS.0, CRON_JOBS.1),
};

fn keys(root: &State, event: &Event) -> Vec<Key> {
    let quiet =
        event.key.resource == JOBS.1 && !emit::changes(event, |one| (job::is_finished(one), &one.header.owners));
    if quiet { Vec::new() } else { workload::keys(root, event, CRON_JOBS) }
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let Some(mut own) = Workload::read(root, key, "cronjob-controller", cx).filter(Workload::is_alive) else {
        return Plan::default();
    };
    let mut jobs = Vec::from_iter(emit::controlled(root, &own.present.header.uid, JOBS.1));
    jobs.sort_by_key(|(_, job)| std::cmp::Reverse(job.created));
    let ended = |how| jobs.iter().copied().filter(move |(_, job)| emit::field(job, "finished") == how);
    // What `kubectl create job --from` makes neither holds a run up nor gives way to one.
    let is_manual = |job| meta::annotation(&record::parse(job), "cronjob.kubernetes.io/instantiate") == "manual";
    let active = Vec::from_iter(ended("").filter(|(_, job)| !is_manual(job)));
    let references = active.iter().rev().map(|(key, job)| json!({"apiVersion": "batch/v1", "kind": "Job", "namespace": key.namespace, "name": key.name, "uid": job.header.uid}));
    json::set(&mut own.object, "status.active", json!(Some(Vec::from_iter(references)).filter(|all| !all.is_empty())));
    let successes =
        ended("Complete").filter_map(|(_, job)| meta::time(&record::parse(job), &["status", "completionTime"]));
    let last = successes.chain(meta::time(&own.object, &["status", "lastSuccessfulTime"])).max();
    json::set(&mut own.object, "status.lastSuccessfulTime", json!(last.map(meta::format_time)));
    for (how, limit) in [("Complete", "spec.successfulJobsHistoryLimit"), ("Failed", "spec.failedJobsHistoryLimit")] {
        ended(how).skip(json::size(&own.object, limit)).for_each(|job| own.delete(job));
    }
    let started = due(&mut own).and_then(|time| start(&mut own, time, &active));
    own.plan
        .commands
        .push_status(emit::update(key, own.present, &own.object).map(|status| emit::told(status, started)));
    own.plan
}

/// The time that a Job is to be made for now.
fn due(own: &mut Workload<'_>) -> Option<Timestamp> {
    let spec = Some(&own.object["spec"]).filter(|spec| spec["suspend"] != true)?;
    let since = meta::time(&own.object, &["status", "lastScheduleTime"]).or(meta::creation(&own.object))?;
    let read = Schedule::parse(json::text(spec, "schedule")).ok().zip(schedule::zone(json::text(spec, "timeZone")));
    let ([last, next], deadline_s) = (
        read.map_or([None; 2], |(schedule, zone)| schedule.around(since, own.cx.now, zone)),
        json::int(spec, "startingDeadlineSeconds"),
    );
    match next {
        Some(next) => drop(own.plan.is_due(next.as_millisecond(), own.cx)),
        None => own.warn("InvalidSchedule", "spec.schedule names no time that ever comes in its time zone"),
    }
    let last = last?;
    if deadline_s.is_some_and(|seconds| own.cx.now.as_second() - last.as_second() > seconds) {
        own.warn("MissSchedule", &format!("Missed scheduled time to start a job: {last}"));
        return None;
    }
    Some(last)
}

fn start(own: &mut Workload<'_>, time: Timestamp, active: &[Owned<'_>]) -> Option<Command> {
    let policy = json::text(&own.object, "spec.concurrencyPolicy").to_owned();
    if policy == "Forbid" && !active.is_empty() {
        own.warn(
            "JobAlreadyActive",
            "Not starting job because prior execution is running and concurrency policy is Forbid",
        );
        return None;
    }
    let replaced = Vec::from_iter(active.iter().filter(|(_, job)| policy == "Replace" && job.header.deletion_ms == 0));
    // Too many for the command that creates the Job: they go first, and their deletion wakes the CronJob.
    if replaced.iter().map(|(_, job)| job.stored_bytes()).sum::<u64>() > budget::PLAN_BYTES_MAX {
        replaced.into_iter().for_each(|job| own.delete(*job));
        return None;
    }
    // By the minute, as in Kubernetes; `@every` may come between two.
    let name = format!(
        "{}-{}",
        own.key.name,
        if time.as_second() % 60 == 0 { time.as_second() / 60 } else { time.as_second() }
    );
    let made = match own.root.get(&Key::new(JOBS.0, JOBS.1, &own.key.namespace, &name)) {
        Some(_) => Err(format!("there is a job {name} already")),
        None => own.making(JOBS, new_job(&own.object, &name, time)),
    };
    let made = made.inspect_err(|why| {
        own.warn("FailedCreate", &format!("Error creating job: {why}"));
        own.plan.look_again(workload::RETRY);
    });
    let replaced = replaced.into_iter().map(|(key, job)| emit::delete(key, job, own.cx));
    let command = replaced.fold(made.ok()?, emit::told);
    json::set(&mut own.object, "status.lastScheduleTime", meta::format_time(time).into());
    Some(emit::told(
        command,
        emit::tell(own.root, &own.object, (own.component, "SuccessfulCreate"), &format!("Created job {name}"), own.cx),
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
