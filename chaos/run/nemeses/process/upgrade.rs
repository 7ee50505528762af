//! Performs a rolling upgrade, one master per injection: it is stopped gracefully and started with another binary.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

/// Nemesis that restarts one master with another hactl binary.
pub struct MasterUpgradeNemesis;

#[async_trait]
impl Nemesis for MasterUpgradeNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let Some(program) = context.upgrade_to.clone() else { return Ok(None) };
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        let stopped = context.target.signal(&victim, ProcessSignal::Terminate).await;
        let exchanged = context.target.replace_binary(&victim, &program);
        let started = context.target.start(&victim).await;
        context.release(&victim);
        stopped.and(exchanged).and(started)?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("{victim} runs {} now", program.display()), leads)))
    }

    /// Does nothing, because an upgrade is not rolled back.
    async fn heal(&mut self, _stage: &mut NemesisContext) -> Result<()> {
        Ok(())
    }
}
