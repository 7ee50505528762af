//! Transfers leadership, as an operator would before maintenance on the leader's machine.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Nemesis that transfers Raft leadership to another master.
pub struct LeaderTransferNemesis;

#[async_trait]
impl Nemesis for LeaderTransferNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let Some(leader) = context.leader() else { return Ok(None) };
        // During another fault there may be no master to take over. The command then fails and changes nothing.
        Ok(Some(match context.target.hactl(&["cluster", "transfer-leadership"]).await {
            Ok(printed) => {
                InjectedFaultDescription::new(format!("leadership handed over by {leader}: {}", printed.trim()), true)
            }
            Err(error) => {
                let message = format!("{error:#}");
                InjectedFaultDescription::ineffective(format!(
                    "{leader} could not hand over: {}",
                    message.lines().last().unwrap_or_default()
                ))
            }
        }))
    }

    async fn heal(&mut self, _stage: &mut NemesisContext) -> Result<()> {
        Ok(())
    }
}
