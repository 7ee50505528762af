//! Makes the wall clock of one master's process jump, through a preloaded library. The machine's clock is not changed.

use anyhow::Result;
use async_trait::async_trait;
use lab::Fault;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Upper limits for the clock jump, in milliseconds. Each is equally likely, in either direction.
const STEPS_MS: [u64; 4] = [300, 5_000, 60_000, 3_600_000];

/// Nemesis that makes the wall clock of one master jump forwards or backwards.
#[derive(Default)]
pub struct ClockSkewNemesis {
    victim: Option<(String, Fault)>,
}

#[async_trait]
impl Nemesis for ClockSkewNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        let most = context.random.pick(&STEPS_MS).copied().unwrap_or(1_000);
        let size = context.random.between(most / 2, most).cast_signed();
        let ms = if context.random.between(0, 2) == 0 { -size } else { size };
        let fault = Fault::ShiftClock(ms);
        self.victim = Some((victim.clone(), fault));
        context.target.inject(&victim, fault).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("the clock of {victim} jumps by {ms} ms"), leads)))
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
