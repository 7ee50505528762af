//! Kills one master's process with SIGKILL.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

/// Nemesis that kills one master with SIGKILL and later restarts it.
#[derive(Default)]
pub struct MasterKillNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for MasterKillNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.signal(&victim, ProcessSignal::Kill).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("kill -9 {victim}"), leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some(victim) = &self.victim {
            context.target.start(victim).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
