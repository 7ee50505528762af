//! Saves a cluster snapshot under load and verifies the file.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Nemesis that saves a cluster snapshot under load and verifies it.
pub struct SnapshotSaveNemesis;

#[async_trait]
impl Nemesis for SnapshotSaveNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("all.snapshot").display().to_string();
        Ok(Some(match context.target.hactl(&["cluster", "snapshot", "save", &file]).await {
            Ok(printed) => {
                // A saved snapshot that fails verification is a violation, whatever other faults are active.
                if let Err(error) = context.target.hactl(&["cluster", "snapshot", "verify", &file]).await {
                    context.history.record_violation(format!("a saved snapshot failed verification: {error:#}"));
                }
                let size = printed.rsplit_once('(').map_or("", |(_, size)| size.trim_end().trim_end_matches(')'));
                InjectedFaultDescription::new(format!("saved and verified: {size}"), false)
            }
            Err(error) => {
                let message = format!("{error:#}");
                InjectedFaultDescription::ineffective(format!(
                    "could not be saved: {}",
                    message.lines().last().unwrap_or_default()
                ))
            }
        }))
    }

    async fn heal(&mut self, _stage: &mut NemesisContext) -> Result<()> {
        Ok(())
    }
}
