//! Removes a running master from the cluster, wipes its machine, and joins it again as a new member.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::ProcessSignal;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Nemesis that removes one master from the cluster and joins it again as a new member.
#[derive(Default)]
pub struct MemberRemovalNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for MemberRemovalNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.hactl(&["cluster", "remove", &victim]).await?;
        context.target.signal(&victim, ProcessSignal::Kill).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("{victim} is removed, and rejoins as a new member"), leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        let Some(victim) = self.victim.clone() else { return Ok(()) };
        if context.is_member(&victim).await? {
            // The removal was rejected, so nothing changed.
            context.release(&victim);
            self.victim = None;
            return Ok(());
        }
        context.target.rejoin(&victim).await?;
        context.damaged.remove(&victim);
        context.wait_until_ready(std::slice::from_ref(&victim), RECOVERY_TIMEOUT).await?;
        context.release(&victim);
        self.victim = None;
        Ok(())
    }
}
