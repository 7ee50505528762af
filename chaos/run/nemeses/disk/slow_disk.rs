//! Slows down a master's disk syncs through a preloaded library.

use anyhow::Result;
use async_trait::async_trait;
use lab::Fault;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

const SYNC_MS: (u64, u64) = (20, 800);

/// Nemesis that adds latency to every disk sync of one master.
#[derive(Default)]
pub struct SlowDiskNemesis {
    victim: Option<(String, Fault)>,
}

#[async_trait]
impl Nemesis for SlowDiskNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        let ms = context.random.between(SYNC_MS.0, SYNC_MS.1);
        let fault = Fault::SlowDisk(ms);
        self.victim = Some((victim.clone(), fault));
        context.target.inject(&victim, fault).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("each sync of {victim} takes {ms} ms longer"), leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some((victim, fault)) = &self.victim {
            context.target.heal(victim, *fault).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
