//! Deletes a master's databases, as after a disk failure, and replaces it with a new member.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::disk::corruption::replace;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::{ProcessSignal, shell_quote};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Nemesis that destroys the databases of one master and replaces it with a new member.
#[derive(Default)]
pub struct MemberReplacementNemesis {
    victim: Option<String>,
}

#[async_trait]
impl Nemesis for MemberReplacementNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        context.target.signal(&victim, ProcessSignal::Kill).await?;
        let dir = context.target.data_dir(&victim);
        let lost = shell_quote(&format!("{dir}/state"));
        context.target.shell(&victim, &format!("rm -rf {lost} {}", shell_quote(&format!("{dir}/log")))).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(
            format!("{victim} killed, its databases lost; a new member takes its place"),
            leads,
        )))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        let Some(victim) = self.victim.clone() else { return Ok(()) };
        replace(context, &victim).await?;
        context.release(&victim);
        self.victim = None;
        Ok(())
    }
}
