//! Pauses a master with SIGSTOP and later resumes it with its stale view of the cluster.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

/// Nemesis that pauses one master with SIGSTOP and later resumes it.
#[derive(Default)]
pub struct MasterPauseNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for MasterPauseNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.signal(&victim, ProcessSignal::Stop).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("SIGSTOP {victim}"), leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some(victim) = &self.victim {
            context.target.signal(victim, ProcessSignal::Continue).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
