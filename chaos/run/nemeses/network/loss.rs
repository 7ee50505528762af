//! Makes each machine drop a fraction of the packets from the other machines.

use anyhow::Result;
use async_trait::async_trait;

use super::partition::{UndoScripts, run_undo_scripts};
use crate::run::context::NemesisContext;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};

/// Range of the packet loss, in percent.
const LOSS_PERCENT: (u64, u64) = (5, 35);

/// Nemesis that causes random packet loss between all machines.
#[derive(Default)]
pub struct PacketLossNemesis {
    undo: UndoScripts,
}

/// Returns the script that makes a machine drop `percent` of the packets from these addresses, and the script that
/// undoes it.
pub fn rules(table: &str, percent: u64, addresses: &[String]) -> (String, String) {
    let (act, undo) = lab::drop_rules(table, addresses);
    (act.replace(" counter drop", &format!(" numgen random mod 100 < {percent} counter drop")), undo)
}

/// Makes every machine drop `percent` of the packets from the other machines.
pub async fn inject_packet_loss(context: &mut NemesisContext, percent: u64, undo: &mut UndoScripts) -> Result<()> {
    let table = format!("hactl_chaos_loss_{:x}", context.random.next_u64() & 0xFFFF);
    let machines: Vec<_> = context.masters().into_iter().chain(context.target.nodes()).collect();
    for machine in &machines {
        let others = machines.iter().filter(|other| other.name != machine.name);
        let (act, back) = rules(&table, percent, &others.map(|other| other.address.clone()).collect::<Vec<_>>());
        undo.push((machine.name.clone(), back));
        context.target.shell(&machine.name, &act).await?;
    }
    Ok(())
}

#[async_trait]
impl Nemesis for PacketLossNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let percent = context.random.between(LOSS_PERCENT.0, LOSS_PERCENT.1);
        inject_packet_loss(context, percent, &mut self.undo).await?;
        Ok(Some(InjectedFaultDescription::new(format!("{percent} % of the packets between machines are lost"), false)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        run_undo_scripts(&*context.target, &mut self.undo).await
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn some_packets_are_dropped() {
        let (act, undo) = super::rules("t", 30, &["10.0.0.1".to_owned()]);
        assert!(act.contains("ip saddr { 10.0.0.1 } numgen random mod 100 < 30 counter drop"), "{act}");
        assert!(undo.contains("table inet t"), "{undo}");
    }
}
