//! Restarts a master gracefully with SIGTERM, on which a leader transfers its leadership.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

/// Nemesis that stops one master gracefully and later starts it again.
#[derive(Default)]
pub struct GracefulRestartNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for GracefulRestartNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.signal(&victim, ProcessSignal::Terminate).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("SIGTERM {victim}"), leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some(victim) = &self.victim {
            // This has no effect unless the graceful stop failed.
            context.target.signal(victim, ProcessSignal::Kill).await?;
            context.target.start(victim).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
