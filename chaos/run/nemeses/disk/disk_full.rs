//! Fills a master's small file system with one large file.

use anyhow::Result;
use async_trait::async_trait;

use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::shell_quote;

/// Range of the space left free, in KiB. It is always less than the master's disk reserve.
const LEFT_KIB: (u64, u64) = (0, 4_096);

/// Nemesis that fills the disk of one master.
#[derive(Default)]
pub struct DiskFullNemesis {
    victim: Option<String>,
}

fn filler(context: &NemesisContext, machine: &str) -> String {
    shell_quote(&format!("{}/chaos-filler", context.target.data_dir(machine)))
}

#[async_trait]
impl Nemesis for DiskFullNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let Some(victim) = context.reserve_master(NemesisVictimPreference::Any) else { return Ok(None) };
        self.victim = Some(victim.clone());
        let left = context.random.between(LEFT_KIB.0, LEFT_KIB.1);
        let (file, dir) = (filler(context, &victim), shell_quote(&context.target.data_dir(&victim)));
        let script = format!(
            "free=$(df --output=avail -k {dir} | tail -n 1); more=$((free - {left})); \
             [ $more -le 0 ] || fallocate -l ${{more}}KiB {file}"
        );
        context.target.shell(&victim, &script).await?;
        let leads = leader.as_ref() == Some(&victim);
        Ok(Some(InjectedFaultDescription::new(format!("{left} KiB are left on the disk of {victim}"), leads)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some(victim) = &self.victim {
            context.target.shell(victim, &format!("rm -f {}", filler(context, victim))).await?;
            context.release(victim);
        }
        self.victim = None;
        Ok(())
    }
}
