//! The CronJob controller, which creates a Job at each scheduled time. Of several missed runs only the last is started,
//! and only within `startingDeadlineSeconds`. Counterpart of `pkg/controller/cronjob`.
//!
//! **Invariant:** one command creates the Job and updates `status.lastScheduleTime`, so no scheduled time runs twice
//! unless the clock is set back across it.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use objects::meta;
use objects::schedule::{self, CronSchedule};
use objects::typed::{self, DecodeError, PartialObjectMetadata, TypedJson};
use serde_json::Value;
use state::resource::{CRON_JOBS, JOBS};
use state::{ChangeEvent, Key, State};

use crate::controllers::apps::workload::{self, CreateError, KeyedRecord, WorkloadReconciler};
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::{JobHeader, JobOutcome};
use crate::object::{budget, json, query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch, timers};

type CronJobSync<'a> = WorkloadReconciler<'a, CronJob>;

/// Number of missed runs above which a CronJob gets a warning. Its last missed run is started nevertheless.
const MAX_MISSED_RUNS: i64 = 100;
/// Maximum number of Events about Jobs that have finished, gone or been replaced in one status update.
const MAX_JOB_EVENTS: usize = 25;

/// The controller that creates Jobs for CronJobs.
pub const CONTROLLER: Controller = Controller {
    name: "cronjob",
    watches: &[CRON_JOBS, JOBS],
    keys,
    reconcile,
    resync: |state| crate::controllers::keys_of(state, CRON_JOBS),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let quiet = event.key.resource == JOBS.name
        && !query::changes(event, |job| (JobHeader::new(job).is_finished(), &job.header.owners));
    if quiet { Vec::new() } else { workload::keys(state, event, CRON_JOBS) }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let cron_job = CronJobSync::read(state, key, "cronjob-controller", cx)?;
    let Some(mut cron_job) = cron_job.filter(WorkloadReconciler::is_alive) else { return Ok(ReconcilePlan::default()) };
    let mut jobs = Vec::from_iter(query::controlled_by(state, &cron_job.current.header.uid, JOBS));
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
        } else if cron_job.has_budget() {
            let message = format!("Saw a job that the controller did not create or forgot: {}", key.name);
            cron_job.warn("UnexpectedJob", &message);
        }
    }
    let now_ms = cron_job.cx.now_ms();
    let status = &mut cron_job.status;
    let mut were_active = status.active.take().unwrap_or_default();
    if !active.is_empty() {
        status.active = Some(active.iter().rev().map(job_reference).collect());
    }
    for (_, job) in with_outcome(Some(JobOutcome::Complete)) {
        let completed = record::decode::<Job>(job)?.status.and_then(|status| status.completion_time);
        let times = status.last_successful_time.take().into_iter().chain(completed);
        status.last_successful_time = times.max_by_key(|at| (!timers::is_future(at.0.as_millisecond(), now_ms), at.0));
    }
    let limits = [cron_job.spec().successful_jobs_history_limit, cron_job.spec().failed_jobs_history_limit];
    for (outcome, limit) in [JobOutcome::Complete, JobOutcome::Failed].into_iter().zip(limits) {
        let expired = Vec::from_iter(with_outcome(Some(outcome)).skip(typed::size(limit)));
        let names = BTreeSet::from_iter(expired.iter().map(|(key, _)| key.name.as_str()));
        were_active.retain(|job| !names.contains(typed::text(&job.name)));
        for job in expired {
            cron_job.delete(job);
        }
    }
    let events = report_ended_jobs(&mut cron_job, &were_active);
    let started = due_schedule_time(&mut cron_job).and_then(|time| start_job(&mut cron_job, time, &active));
    let update = cron_job.status_update();
    cron_job.plan.writes.push_status(update.map(|update| update.and(started).and(events)));
    Ok(cron_job.plan)
}

/// Returns the Events about those of the formerly active Jobs that have finished or no longer exist.
fn report_ended_jobs(cron_job: &mut CronJobSync<'_>, were_active: &[ObjectReference]) -> WriteBatch {
    let state = cron_job.state;
    let ended = were_active.iter().filter_map(|reference| {
        let name = typed::text(&reference.name);
        let Some(job) = state.by_uid(typed::text(&reference.uid)).and_then(|key| state.get(key)) else {
            return Some(("MissingJob", format!("Active job went missing: {name}")));
        };
        let condition = JobHeader::new(job).outcome()?.condition_type();
        Some(("SawCompletedJob", format!("Saw completed job: {name}, condition: {condition}")))
    });
    // A client may have listed a Job twice.
    let events = BTreeSet::from_iter(ended.take(MAX_JOB_EVENTS)).into_iter();
    events
        .map(|(reason, message)| cron_job.event(EventType::Normal, reason, &message))
        .fold(WriteBatch::default(), WriteBatch::and)
}

fn job_reference((key, job): &KeyedRecord<'_>) -> ObjectReference {
    ObjectReference {
        api_version: Some("batch/v1".into()),
        kind: Some("Job".into()),
        namespace: Some(key.namespace.clone()),
        name: Some(key.name.clone()),
        uid: Some(job.header.uid.clone()),
        resource_version: Some(job.created.to_string()),
        ..ObjectReference::default()
    }
}

/// Returns the scheduled time for which a Job should be created now, if any, and requeues for the next one.
fn due_schedule_time(cron_job: &mut CronJobSync<'_>) -> Option<Timestamp> {
    let spec = Some(cron_job.spec()).filter(|spec| spec.suspend != Some(true))?;
    let since = cron_job.status.last_schedule_time.as_ref().or(cron_job.object.metadata.creation_timestamp.as_ref())?.0;
    let deadline_s = spec.starting_deadline_seconds;
    // A time in the future does not tell which runs were missed, so only a run that has just become due is started.
    let now_ms = cron_job.cx.now_ms();
    let is_future = timers::is_future(since.as_millisecond(), now_ms);
    let origin = if is_future { Timestamp::UNIX_EPOCH } else { since };
    // A schedule or time zone that cannot be parsed has no next time, which is reported below.
    let [last, next] =
        match (CronSchedule::parse(&spec.schedule), schedule::zone(spec.time_zone.as_deref().unwrap_or(""))) {
            (Ok(schedule), Some(zone)) => schedule.last_and_next(origin, cron_job.cx.now, zone),
            _ => [None; 2],
        };
    match next {
        Some(next) => drop(cron_job.plan.is_due(next.as_millisecond(), cron_job.cx)),
        None => {
            // These are Kubernetes' words for a schedule that never matches.
            let cause = "time difference between two schedules is less than 1 second";
            let message = format!("invalid schedule: {} : {cause}", spec.schedule);
            cron_job.warn("InvalidSchedule", &message);
        }
    }
    let last = last.filter(|last| !is_future || now_ms - last.as_millisecond() <= timers::MAX_SKEW_MS)?;
    let pending_s = (last.as_second() - since.as_second()).min(deadline_s.unwrap_or(i64::MAX));
    if next.is_some_and(|next| pending_s / (next.as_second() - last.as_second()).max(1) > MAX_MISSED_RUNS) {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        cron_job.warn("TooManyMissedTimes", message);
    }
    if deadline_s.is_some_and(|seconds| cron_job.cx.now.as_second() - last.as_second() > seconds) {
        let time = last.strftime("%a, %d %b %Y %H:%M:%S +0000");
        cron_job.warn("MissSchedule", &format!("Missed scheduled time to start a job: {time}"));
        return None;
    }
    Some(last)
}

/// Returns the write that creates the Job for a scheduled time, unless it is forbidden or rejected.
fn start_job(cron_job: &mut CronJobSync<'_>, time: Timestamp, active: &[KeyedRecord<'_>]) -> Option<WriteBatch> {
    let policy = cron_job.spec().concurrency_policy.clone().unwrap_or_default();
    if policy == "Forbid" && !active.is_empty() {
        let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
        let spec = EventSpec {
            component: cron_job.component,
            event_type: EventType::Normal,
            reason: "JobAlreadyActive",
            message,
        };
        let event = event::record_event_once(cron_job.state, cron_job.object.raw(), &spec, cron_job.cx);
        cron_job.plan.writes.extend(event);
        return None;
    }
    let replaced = Vec::from_iter(active.iter().filter(|(_, job)| policy == "Replace" && job.header.deletion_ms == 0));
    // These Jobs are too large to delete in the write that creates the new Job. They are deleted first, which
    // requeues the CronJob.
    if replaced.iter().map(|(_, job)| job.stored_bytes()).sum::<u64>() > budget::MAX_PLAN_BYTES {
        for job in replaced {
            cron_job.delete(*job);
        }
        return None;
    }
    // The name has the time in minutes, as in Kubernetes, or in seconds if `@every` falls between two minutes.
    let name = format!(
        "{}-{}",
        cron_job.key.name,
        if time.as_second() % 60 == 0 { time.as_second() / 60 } else { time.as_second() }
    );
    let creation = match cron_job.state.get(&JOBS.key(&cron_job.key.namespace, &name)) {
        Some(_) => Err(CreateError::JobExists { name: name.clone() }),
        None => {
            let job = new_job(cron_job, &name, time);
            cron_job.creation(JOBS, job)
        }
    };
    match creation {
        Ok(creation) => {
            let mut start = creation;
            for (index, (key, job)) in replaced.into_iter().enumerate() {
                start = start.and(write::delete(key, job, cron_job.cx));
                if index < MAX_JOB_EVENTS {
                    start = start.and(cron_job.event(
                        EventType::Normal,
                        "SuccessfulDelete",
                        &format!("Deleted job {}", key.name),
                    ));
                }
            }
            if policy == "Replace" {
                cron_job.status.active = None;
            }
            cron_job.status.last_schedule_time = Some(typed::time(time));
            Some(start.and(cron_job.event(EventType::Normal, "SuccessfulCreate", &format!("Created job {name}"))))
        }
        Err(error) => {
            cron_job.retry_create(&format!("Error creating job: {error}"));
            None
        }
    }
}

fn new_job(cron_job: &CronJobSync<'_>, name: &str, time: Timestamp) -> Value {
    let mut metadata = cron_job.child_metadata(name);
    if let Some(template) = &cron_job.spec().job_template.metadata {
        metadata.labels.clone_from(&template.labels);
        metadata.annotations.clone_from(&template.annotations);
    }
    typed::set_annotation(&mut metadata, "batch.kubernetes.io/cronjob-scheduled-timestamp", meta::format_time(time));
    let mut job = Job { metadata, ..Job::default() }.to_json();
    json::copy(&mut job, &cron_job.object.raw()["spec"]["jobTemplate"], "spec");
    job
}
