//! The removal of a dead worker, which then comes back with its old disk, and finally joins again.

use std::time::Duration;

use anyhow::{Context as _, Result};
use http::Method;
use tokio::time::sleep;

use super::{Execution, label_zone, send};
use crate::generator::history::Event;
use crate::generator::{Command, Fault};

/// The time from the loss of power until the operator deletes the Node.
const NOTICE_DURATION: Duration = Duration::from_secs(8);
/// The time for which the machine then stays off, and in which the successors of its pods start.
const REPAIR_DURATION: Duration = Duration::from_secs(10);

impl Execution<'_> {
    /// Carries out [`crate::generator::Action::Remove`]. The machine spends `duration` with masters, and without.
    pub(super) async fn remove(&self, kind: &str, name: &str, has_masters: bool, duration: Duration) -> Result<()> {
        let worker = self.plan.nodes().find(|node| node.name == name).context("there is no such node")?;
        let _operator = self.operator.lock().await;
        let _turn = self.wait_for_turn(name).await?;

        let lost_at = self.cut_power(name).await?;
        sleep(NOTICE_DURATION).await;
        let removed_at = self.start.elapsed();
        send(self.runner, Method::DELETE, &format!("/api/v1/nodes/{name}"), None).await?;
        sleep(REPAIR_DURATION).await;

        if has_masters {
            self.boot(name, lost_at).await?;
            self.keep_contact(name, duration).await;
            let lost_at = self.cut_power(name).await?;
            self.boot_unplugged(name, lost_at, duration).await?;
        } else {
            self.boot_unplugged(name, lost_at, duration).await?;
            self.keep_contact(name, duration).await;
        }

        // A join that a fault interrupts would need a repair of its own.
        let _turns = self.wait_for_masters().await?;
        self.add_span(removed_at, Event::Removal(name.to_owned()));
        let command = Command::Rejoin(name.to_owned());
        self.repeat(&command, async || self.attempt(kind, &command).await).await?;
        label_zone(self.runner, worker).await
    }

    /// Returns a time at which the machine was still on.
    async fn cut_power(&self, name: &str) -> Result<Duration> {
        let at = self.start.elapsed();
        self.runner.inject(name, &Fault::PowerLoss).await?;
        Ok(at)
    }

    async fn boot(&self, name: &str, lost_at: Duration) -> Result<()> {
        self.runner.heal(name, &Fault::PowerLoss).await?;
        self.add_span(lost_at, Event::Fault(name.to_owned(), Fault::PowerLoss));
        Ok(())
    }

    /// Boots a machine without its cable, and plugs that in after `duration`.
    async fn boot_unplugged(&self, name: &str, lost_at: Duration, duration: Duration) -> Result<()> {
        let work = async {
            self.runner.inject(name, &Fault::Cut).await?;
            self.boot(name, lost_at).await?;
            sleep(duration).await;
            self.runner.heal(name, &Fault::Cut).await
        };
        self.record(Event::Fault(name.to_owned(), Fault::Cut), work).await
    }

    async fn keep_contact(&self, name: &str, duration: Duration) {
        let start = self.start.elapsed();
        sleep(duration).await;
        self.add_span(start, Event::Contact(name.to_owned()));
    }
}
