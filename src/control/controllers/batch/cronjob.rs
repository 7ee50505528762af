//! The CronJob controller, which creates a Job at each scheduled time. Of several missed runs only the last is started,
//! and only within `startingDeadlineSeconds`. Counterpart of `pkg/controller/cronjob`.
//!
//! **Invariant:** one command creates the Job and updates `status.lastScheduleTime`, so no scheduled time runs twice.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use objects::meta;
use objects::schedule::{self, CronSchedule};
use objects::typed::{self, DecodeError, JsonConvertibleApiType, PartialObjectMetadata};
use serde_json::Value;
use state::{Key, ObjectChangeEvent, State};

use super::job::JOBS;
use crate::controllers::apps::workload::{self, KeyedRecord, WorkloadChildCreateError, WorkloadReconciler};
use crate::object::header::{JobHeader, JobOutcome};
use crate::object::{query, record, write};
use crate::{Controller, PreAdmissionWriteBatch, ReconcileContext, ReconcilePlan, budget};

type CronJobSync<'a> = WorkloadReconciler<'a, CronJob>;

const CRON_JOBS: (&str, &str) = ("batch", "cronjobs");

/// The controller that creates Jobs for CronJobs.
pub const CONTROLLER: Controller = Controller {
    name: "cronjob",
    watches: &[CRON_JOBS, JOBS],
    keys,
    reconcile,
    resync: |state| crate::controllers::keys_of(state, CRON_JOBS.0, CRON_JOBS.1),
};

fn keys(state: &State, event: &ObjectChangeEvent) -> Vec<Key> {
    let quiet = event.key.resource == JOBS.1
        && !query::changes(event, |job| (JobHeader::new(job).is_finished(), &job.header.owners));
    if quiet { Vec::new() } else { workload::keys(state, event, CRON_JOBS) }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let cron_job = CronJobSync::read(state, key, "cronjob-controller", cx)?;
    let Some(mut cron_job) = cron_job.filter(WorkloadReconciler::is_alive) else { return Ok(ReconcilePlan::default()) };
    let mut jobs = Vec::from_iter(query::controlled_by(state, &cron_job.current.header.uid, JOBS.1));
    jobs.sort_by_key(|(_, job)| std::cmp::Reverse(job.created));
    let with_outcome = |outcome: Option<JobOutcome>| {
        jobs.iter().copied().filter(move |(_, job)| JobHeader::new(job).outcome() == outcome)
    };
    let mut active = Vec::new();
    for (key, job) in with_outcome(None) {
        // A Job from `kubectl create job --from` neither blocks a scheduled run nor is replaced by one.
        let metadata = record::decode::<PartialObjectMetadata>(job)?.metadata;
        if typed::annotation(&metadata, "cronjob.kubernetes.io/instantiate") != Some("manual") {
            active.push((key, job));
        }
    }
    let status = &mut cron_job.status;
    status.active = (!active.is_empty()).then(|| active.iter().rev().map(job_reference).collect());
    for (_, job) in with_outcome(Some(JobOutcome::Complete)) {
        let completed = record::decode::<Job>(job)?.status.and_then(|status| status.completion_time);
        status.last_successful_time = status.last_successful_time.take().max(completed);
    }
    let limits = [cron_job.spec().successful_jobs_history_limit, cron_job.spec().failed_jobs_history_limit];
    for (outcome, limit) in [JobOutcome::Complete, JobOutcome::Failed].into_iter().zip(limits) {
        with_outcome(Some(outcome)).skip(typed::size(limit)).for_each(|job| cron_job.delete(job));
    }
    let started = due_schedule_time(&mut cron_job).and_then(|time| start_job(&mut cron_job, time, &active));
    let update = cron_job.status_update();
    cron_job.plan.writes.push_status(update.map(|update| update.and(started)));
    Ok(cron_job.plan)
}

fn job_reference((key, job): &KeyedRecord<'_>) -> ObjectReference {
    ObjectReference {
        api_version: Some("batch/v1".into()),
        kind: Some("Job".into()),
        namespace: Some(key.namespace.clone()),
        name: Some(key.name.clone()),
        uid: Some(job.header.uid.clone()),
        ..ObjectReference::default()
    }
}

/// Returns the scheduled time for which a Job should be created now, if any, and requeues for the next one.
fn due_schedule_time(cron_job: &mut CronJobSync<'_>) -> Option<Timestamp> {
    let spec = Some(cron_job.spec()).filter(|spec| spec.suspend != Some(true))?;
    let since = cron_job.status.last_schedule_time.as_ref().or(cron_job.object.metadata.creation_timestamp.as_ref())?.0;
    let deadline_s = spec.starting_deadline_seconds;
    // A schedule or time zone that cannot be parsed has no next time, which is reported below.
    let [last, next] =
        match (CronSchedule::parse(&spec.schedule), schedule::zone(spec.time_zone.as_deref().unwrap_or(""))) {
            (Ok(schedule), Some(zone)) => schedule.last_and_next(since, cron_job.cx.now, zone),
            _ => [None; 2],
        };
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

/// Returns the write that creates the Job for a scheduled time, unless it is forbidden or rejected.
fn start_job(
    cron_job: &mut CronJobSync<'_>,
    time: Timestamp,
    active: &[KeyedRecord<'_>],
) -> Option<PreAdmissionWriteBatch> {
    let policy = cron_job.spec().concurrency_policy.clone().unwrap_or_default();
    if policy == "Forbid" && !active.is_empty() {
        cron_job.warn(
            "JobAlreadyActive",
            "Not starting job because prior execution is running and concurrency policy is Forbid",
        );
        return None;
    }
    let replaced = Vec::from_iter(active.iter().filter(|(_, job)| policy == "Replace" && job.header.deletion_ms == 0));
    // These Jobs are too large to delete in the write that creates the new Job. They are deleted first, which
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
        Some(_) => Err(WorkloadChildCreateError::JobExists { name: name.clone() }),
        None => {
            let job = new_job(cron_job, &name, time);
            cron_job.creation(JOBS, job)
        }
    };
    match creation {
        Ok(creation) => {
            let deletions = replaced.into_iter().map(|(key, job)| write::delete(key, job, cron_job.cx));
            let start = deletions.fold(creation, PreAdmissionWriteBatch::and);
            cron_job.status.last_schedule_time = Some(typed::time(time));
            Some(start.and(cron_job.event("Normal", "SuccessfulCreate", &format!("Created job {name}"))))
        }
        Err(error) => {
            cron_job.warn("FailedCreate", &format!("Error creating job: {error}"));
            cron_job.plan.requeue_after(workload::CREATE_RETRY_DELAY);
            None
        }
    }
}

fn new_job(cron_job: &CronJobSync<'_>, name: &str, time: Timestamp) -> Value {
    let mut metadata = cron_job.child_metadata(name);
    if let Some(template) = &cron_job.spec().job_template.metadata {
        (metadata.labels, metadata.annotations) = (template.labels.clone(), template.annotations.clone());
    }
    typed::set_annotation(&mut metadata, "batch.kubernetes.io/cronjob-scheduled-timestamp", meta::format_time(time));
    let mut job = Job { metadata, ..Job::default() }.to_json();
    meta::copy(&mut job, &cron_job.object.raw()["spec"]["jobTemplate"], &["spec"]);
    job
}
