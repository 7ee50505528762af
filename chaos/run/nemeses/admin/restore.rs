//! Destroys all masters with their disks and restores the cluster from a snapshot saved shortly before. Writes
//! acknowledged after the snapshot may be lost; all earlier ones must survive.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::NemesisContext;
use crate::run::history;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Range of the time between the snapshot and the loss of the masters, in milliseconds.
const LOST_MS: (u64, u64) = (0, 3_000);

/// Nemesis that destroys all masters and restores the cluster from a snapshot.
#[derive(Default)]
pub struct SnapshotRestoreNemesis {
    victims: Vec<String>,
    snapshot: Option<tempfile::TempDir>,
}

const FILE: &str = "all.snapshot";

#[async_trait]
impl Nemesis for SnapshotRestoreNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
        let dir = tempfile::tempdir()?;
        let saved = context.history.now();
        let file = dir.path().join(FILE).display().to_string();
        context.target.hactl(&["cluster", "snapshot", "save", &file]).await?;
        let pause = context.random.between(LOST_MS.0, LOST_MS.1);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let Some(victims) = context.reserve_all_masters() else { return Ok(None) };
        self.victims = context.shuffled(victims);
        self.snapshot = Some(dir);
        for victim in &self.victims {
            context.target.signal(victim, ProcessSignal::Kill).await?;
        }
        let lost = context.history.now();
        context.history.record().restores.push(history::RecordedSnapshotRestore {
            saved,
            lost,
            restored: history::Micros::MAX,
        });
        let what = format!("all masters and their disks are lost; {} is restored from a snapshot", self.victims[0]);
        Ok(Some(InjectedFaultDescription::new(what, true)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        let Some(dir) = &self.snapshot else { return Ok(()) };
        for victim in &self.victims {
            context.target.signal(victim, ProcessSignal::Kill).await?;
        }
        let restored = context.history.now();
        record_restore(&mut context.history.record().restores, restored);
        context.target.restore(&dir.path().join(FILE), &self.victims).await?;
        context.wait_until_ready(&self.victims, RECOVERY_TIMEOUT).await?;
        for victim in std::mem::take(&mut self.victims) {
            context.damaged.remove(&victim);
            context.release(&victim);
        }
        self.snapshot = None;
        Ok(())
    }
}

/// Records the start of an attempt to restore. A retry is a restore of its own, because it loses the writes that the
/// cluster has accepted since the previous attempt.
fn record_restore(restores: &mut Vec<history::RecordedSnapshotRestore>, now: history::Micros) {
    let Some(last) = restores.last_mut() else { return };
    if last.restored == history::Micros::MAX {
        last.restored = now;
    } else {
        let saved = last.saved;
        restores.push(history::RecordedSnapshotRestore { saved, lost: now, restored: now });
    }
}
