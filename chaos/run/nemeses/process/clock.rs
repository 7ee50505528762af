//! Makes the wall clock of one master's process jump, through a preloaded library. The machine's clock is not changed.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::{CLOCK_FILE, shell_quote};

/// Upper limits for the clock jump, in milliseconds. Each is equally likely, in either direction.
const STEPS_MS: [u64; 4] = [300, 5_000, 60_000, 3_600_000];

/// Nemesis that makes the wall clock of one master jump forwards or backwards.
#[derive(Default)]
pub struct ClockSkewNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for ClockSkewNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        let most = context.random.pick(&STEPS_MS).copied().unwrap_or(1_000);
        let ms = context.random.between(most / 2, most);
        let sign = if context.random.between(0, 2) == 0 { "-" } else { "" };
        let file = shell_quote(&format!("{}.{CLOCK_FILE}", context.target.data_dir(&victim)));
        context.target.shell(&victim, &format!("echo {sign}{ms} > {file}")).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("the clock of {victim} jumps by {sign}{ms} ms"), leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some(victim) = &self.victim {
            let file = shell_quote(&format!("{}.{CLOCK_FILE}", context.target.data_dir(victim)));
            context.target.shell(victim, &format!("rm -f {file}")).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
