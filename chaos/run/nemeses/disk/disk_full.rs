//! Fills a master's small file system with one large file.

use anyhow::Result;
use async_trait::async_trait;
use lab::Fault;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Range of the space left free, in KiB. It is always less than the master's disk reserve.
const LEFT_KIB: (u64, u64) = (0, 4_096);

/// Nemesis that fills the disk of one master.
#[derive(Default)]
pub struct DiskFullNemesis {
    victim: Option<(String, Fault)>,
}

#[async_trait]
impl Nemesis for DiskFullNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        let left = context.random.between(LEFT_KIB.0, LEFT_KIB.1);
        let fault = Fault::FullDisk(left);
        self.victim = Some((victim.clone(), fault));
        context.target.inject(&victim, fault).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("{left} KiB are left on the disk of {victim}"), leads)))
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
