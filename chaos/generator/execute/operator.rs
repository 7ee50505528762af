//! The steps of the operator, as the guides describe them. A `kind` is the name under which refusals are counted.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use http::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Execution, REQUEST_TIMEOUT, RETRY_INTERVAL, send};
use crate::generator::history::Event;
use crate::generator::{Command, Fault, NAMESPACE, Outcome};

/// The time after which the operator repeats a command that hactl has refused.
const COMMAND_RETRY_INTERVAL: Duration = Duration::from_secs(15);

impl Execution<'_> {
    /// Carries out a step that has one command.
    pub(super) async fn operate(&self, kind: &str, command: Command) -> Result<()> {
        let _operator = self.operator.lock().await;
        self.command(kind, command).await
    }

    pub(super) async fn downgrade(&self, kind: &str, duration: Duration) -> Result<()> {
        let _operator = self.operator.lock().await;
        self.command(kind, Command::Upgrade).await?;
        sleep(duration).await;
        self.command(kind, Command::Downgrade).await
    }

    pub(super) async fn restore(
        &self,
        kind: &str,
        (master, is_snapshot_only): (&str, bool),
        application: &str,
        duration: Duration,
    ) -> Result<()> {
        let application = self.application(application)?;
        let _operator = self.operator.lock().await;
        let _epoch = self.epoch.write().await;
        let start = self.save_snapshot(kind, master).await?;

        let mut cordoned = Vec::new();
        for pod in self.pods(|pod| application.owns(&pod.name)) {
            if application.storage.is_shared_claim() && !pod.node.is_empty() {
                self.set_cordoned(&pod.node, true).await?;
                cordoned.push(pod.node.clone());
            }
            self.history.lock().evicted.insert(pod.uid.clone());
            self.delete(&pod.name, &pod.uid).await?;
        }
        sleep(duration).await;

        self.command(kind, Command::Restore { master: master.to_owned(), is_snapshot_only }).await?;
        // A cordon is among the facts that a restore keeps, if it knows them.
        for node in cordoned.iter().filter(|_| !is_snapshot_only) {
            self.set_cordoned(node, false).await?;
        }
        self.replace_others(kind, master).await?;
        self.add_span(start, Event::NewEpoch);
        Ok(())
    }

    pub(super) async fn recover(&self, kind: &str, survivor: &str, duration: Duration) -> Result<()> {
        let _operator = self.operator.lock().await;
        let _epoch = self.epoch.write().await;
        // After this read the survivor has all earlier writes, so the recovery undoes no other step.
        let start = self.save_snapshot(kind, survivor).await?;

        let turns = self.wait_for_masters().await?;
        let lost = Vec::from_iter(self.other_masters(survivor));
        let lost_at = self.start.elapsed();
        try_join_all(lost.iter().map(|master| self.runner.inject(master, &Fault::PowerLoss))).await?;
        sleep(duration).await;

        let command = Command::Recover(survivor.to_owned());
        self.repeat(&command, async || self.attempt(kind, &command).await).await?;
        for master in lost {
            self.runner.heal(master, &Fault::PowerLoss).await?;
            self.add_span(lost_at, Event::Fault(master.to_owned(), Fault::PowerLoss));
        }
        drop(turns);

        self.replace_others(kind, survivor).await?;
        self.add_span(start, Event::NewEpoch);
        Ok(())
    }

    pub(super) async fn delete_by_force(&self, application: &str) -> Result<()> {
        let application = self.application(application)?;
        let _epoch = self.epoch.read().await;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            if let Some(pod) = self.pods(|pod| application.owns(&pod.name) && pod.is_ready).pop() {
                let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": pod.uid}});
                let start = self.start.elapsed();
                let response = self.runner.request(Method::DELETE, &pod_path(&pod.name), Some(&options)).await;
                // Only a refusal certainly had no effect.
                if !response.as_ref().is_ok_and(|status| status.is_client_error()) {
                    let mut history = self.history.lock();
                    history.evicted.insert(pod.uid.clone());
                    history.forced.insert(pod.uid.clone());
                }
                if response.is_ok_and(|status| status.is_success()) {
                    self.add_span(start, Event::ForceDelete(pod.uid));
                    return Ok(());
                }
            }
            ensure!(Instant::now() < deadline, "no Ready pod of {} can be deleted", application.name);
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Deletes a pod with its own grace period, unless it is gone.
    async fn delete(&self, name: &str, uid: &str) -> Result<()> {
        let options = json!({"preconditions": {"uid": uid}});
        send(self.runner, Method::DELETE, &pod_path(name), Some(&options)).await
    }

    /// Returns a time at which the snapshot had not been taken yet.
    async fn save_snapshot(&self, kind: &str, master: &str) -> Result<Duration> {
        let command = Command::SaveSnapshot(master.to_owned());
        self.command(kind, command.clone()).await?;

        let saved = Event::Command(command, Outcome::Done);
        let history = self.history.lock();
        Ok(history.spans.iter().rfind(|span| span.event == saved).expect("the command is recorded").start)
    }

    fn other_masters<'s>(&'s self, master: &'s str) -> impl Iterator<Item = &'s str> {
        self.plan.masters().map(|other| other.name.as_str()).filter(move |other| *other != master)
    }

    async fn replace_others(&self, kind: &str, master: &str) -> Result<()> {
        for other in self.other_masters(master) {
            self.command(kind, Command::Replace(other.to_owned())).await?;
        }
        Ok(())
    }

    /// Gives a command until it succeeds, each time when its machine has no fault.
    async fn command(&self, kind: &str, command: Command) -> Result<()> {
        let attempt = async || {
            let _turn = match command.machine() {
                Some(machine) => Some(self.wait_for_turn(machine).await?),
                None => None,
            };
            self.attempt(kind, &command).await
        };
        self.repeat(&command, attempt).await
    }

    pub(super) async fn repeat(&self, command: &Command, attempt: impl AsyncFn() -> Result<Outcome>) -> Result<()> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let Outcome::Refused(reason) = attempt().await? else { return Ok(()) };
            ensure!(
                Instant::now() < deadline,
                "hactl keeps refusing {command:?}: {reason}\n{}",
                self.history.lock().timeline()
            );
            sleep(COMMAND_RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn attempt(&self, kind: &str, command: &Command) -> Result<Outcome> {
        let start = self.start.elapsed();
        let outcome = self.runner.operate(command).await?;
        self.add_span(start, Event::Command(command.clone(), outcome.clone()));
        if outcome != Outcome::Done {
            self.history.lock().tally.count_refusal(kind);
        }
        Ok(outcome)
    }
}

fn pod_path(name: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/pods/{name}")
}
