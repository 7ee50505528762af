//! Slows down a master's disk syncs through a preloaded library.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::{SYNC_FILE, shell_quote};

const SYNC_MS: (u64, u64) = (20, 800);

/// Nemesis that adds latency to every disk sync of one master.
#[derive(Default)]
pub struct SlowDiskNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for SlowDiskNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        let ms = context.random.between(SYNC_MS.0, SYNC_MS.1);
        let file = shell_quote(&format!("{}.{SYNC_FILE}", context.target.data_dir(&victim)));
        context.target.shell(&victim, &format!("echo {ms} > {file}")).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("each sync of {victim} takes {ms} ms longer"), leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some(victim) = &self.victim {
            let file = shell_quote(&format!("{}.{SYNC_FILE}", context.target.data_dir(victim)));
            context.target.shell(victim, &format!("rm -f {file}")).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
