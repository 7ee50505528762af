//! Network partitions between masters, implemented with nftables rules on each machine. Clients can still reach every
//! master, so they can check that a partitioned master serves nothing stale.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::SeededRng;
use crate::run::context::{NemesisContext, NemesisVictimPreference};
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::targets::{Target, TargetMachine};

/// Range of the time for which a flapping partition stays on or off, in milliseconds.
const FLAP_MS: (u64, u64) = (300, 2_000);

/// The topology of a network partition between masters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkPartitionShape {
    /// The masters are split into a minority and a majority.
    Halves,
    /// The other masters drop the packets from one master.
    OneWay,
    /// One master drops the packets from all others.
    InboundBlocked,
    /// Two groups of masters cannot reach each other, but one master reaches both.
    Bridge,
    /// The leader is cut off from all other masters.
    IsolatedLeader,
    /// A split into halves is repeatedly applied and healed.
    Flapping,
}

/// The blocked links of a partition, as pairs of machine names: the receiver that drops, and the sender.
pub type BlockedLinks = BTreeSet<(String, String)>;

/// Returns the links between two groups of machines, in both directions.
pub fn between(one: &[String], other: &[String]) -> BlockedLinks {
    let pairs = |from: &[String], to: &[String]| -> Vec<(String, String)> {
        from.iter().flat_map(|a| to.iter().map(|b| (a.clone(), b.clone()))).collect()
    };
    pairs(one, other).into_iter().chain(pairs(other, one)).collect()
}

/// Returns the links to block for a partition shape, given the masters in random order. Returns `None` if the shape
/// needs more masters or a known leader.
pub fn blocked_links(shape: NetworkPartitionShape, names: &[String], leader: Option<&String>) -> Option<BlockedLinks> {
    let half = names.len() / 2;
    match shape {
        _ if names.len() < 2 => None,
        NetworkPartitionShape::Halves | NetworkPartitionShape::Flapping => {
            Some(between(&names[..half], &names[half..]))
        }
        NetworkPartitionShape::OneWay => {
            Some(names[1..].iter().map(|receiver| (receiver.clone(), names[0].clone())).collect())
        }
        NetworkPartitionShape::InboundBlocked => {
            Some(names[1..].iter().map(|from| (names[0].clone(), from.clone())).collect())
        }
        // The first master reaches all others, which are split into two groups.
        NetworkPartitionShape::Bridge if names.len() < 3 => None,
        NetworkPartitionShape::Bridge => Some(between(&names[1..=half], &names[half + 1..])),
        NetworkPartitionShape::IsolatedLeader => {
            let leader = leader?.clone();
            let rest: Vec<String> = names.iter().filter(|name| **name != leader).cloned().collect();
            Some(between(&[leader], &rest))
        }
    }
}

/// Shell scripts that undo a network fault, each with the name of the machine to run it on.
pub type UndoScripts = Vec<(String, String)>;

/// Blocks the links. Each undo script is added to `undo` before its rule is installed.
pub async fn block_links(target: &dyn Target, table: &str, links: &BlockedLinks, undo: &mut UndoScripts) -> Result<()> {
    let machines: Vec<TargetMachine> = target.masters().into_iter().chain(target.nodes()).collect();
    let address = |name: &String| {
        let machine = machines.iter().find(|machine| machine.name == *name);
        machine.map(|machine| machine.address.clone()).with_context(|| format!("there is no machine {name}"))
    };
    let receiver: BTreeSet<&String> = links.iter().map(|(receiver, _)| receiver).collect();
    for receiver in receiver {
        let from = links.iter().filter(|(to, _)| to == receiver).map(|(_, from)| address(from));
        let (act, back) = lab::drop_rules(table, &from.collect::<Result<Vec<_>>>()?);
        undo.push((receiver.clone(), back));
        target.shell(receiver, &act).await?;
    }
    Ok(())
}

/// Runs the undo scripts. After an error, the remaining ones stay in the list.
pub async fn run_undo_scripts(target: &dyn Target, undo: &mut UndoScripts) -> Result<()> {
    while let Some((machine, script)) = undo.last() {
        target.shell(machine, script).await?;
        undo.pop();
    }
    Ok(())
}

/// Nemesis that partitions the network between masters in a given shape.
pub struct MasterPartitionNemesis {
    shape: NetworkPartitionShape,
    undo: UndoScripts,
    flapping: Option<(CancellationToken, JoinHandle<Result<()>>)>,
}

/// Creates a partition nemesis for the given shape.
pub fn create(shape: NetworkPartitionShape) -> Box<dyn Nemesis> {
    Box::new(MasterPartitionNemesis { shape, undo: Vec::new(), flapping: None })
}

impl MasterPartitionNemesis {
    /// Returns a new nftables table name, so that concurrent partitions are healed separately.
    fn table(&self, context: &mut NemesisContext) -> String {
        let shape = format!("{:?}", self.shape).to_lowercase();
        format!("hactl_chaos_{shape}_{:x}", context.random.next_u64() & 0xFFFF)
    }
}

fn describe_links(links: &BlockedLinks) -> String {
    let both = |a: &String, b: &String| links.contains(&(b.clone(), a.clone()));
    let descriptions: Vec<String> = links
        .iter()
        .filter(|(receiver, from)| !both(receiver, from) || receiver < from)
        .map(
            |(receiver, from)| {
                if both(receiver, from) { format!("{receiver} | {from}") } else { format!("{from} ↛ {receiver}") }
            },
        )
        .collect();
    descriptions.join(", ")
}

async fn flap(
    target: std::sync::Arc<dyn Target>,
    table: String,
    links: BlockedLinks,
    mut random: SeededRng,
    stop: CancellationToken,
) -> Result<()> {
    while !stop.is_cancelled() {
        let mut undo = UndoScripts::new();
        let made = block_links(&*target, &table, &links, &mut undo).await;
        let pause = Duration::from_millis(random.between(FLAP_MS.0, FLAP_MS.1));
        tokio::select! { () = tokio::time::sleep(pause) => {}, () = stop.cancelled() => {} }
        run_undo_scripts(&*target, &mut undo).await?;
        made?;
        let pause = Duration::from_millis(random.between(FLAP_MS.0, FLAP_MS.1));
        tokio::select! { () = tokio::time::sleep(pause) => {}, () = stop.cancelled() => {} }
    }
    Ok(())
}

#[async_trait]
impl Nemesis for MasterPartitionNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        let leader = context.leader();
        let names = context.masters().into_iter().map(|master| master.name).collect();
        let mut names = context.shuffled(names);
        // Each shape singles out the first master.
        match context.victim {
            NemesisVictimPreference::Leader => names.sort_by_key(|name| Some(name) != leader.as_ref()),
            NemesisVictimPreference::Follower => names.sort_by_key(|name| Some(name) == leader.as_ref()),
            NemesisVictimPreference::Any => {}
        }
        let Some(links) = blocked_links(self.shape, &names, leader.as_ref()) else { return Ok(None) };
        let hit =
            leader.is_some_and(|leader| links.iter().any(|(receiver, from)| *receiver == leader || *from == leader));
        let what = describe_links(&links);
        let table = self.table(context);
        if self.shape == NetworkPartitionShape::Flapping {
            let stop = CancellationToken::new();
            let random = context.random.fork();
            let task = tokio::spawn(flap(context.target.clone(), table, links, random, stop.clone()));
            self.flapping = Some((stop, task));
        } else {
            block_links(&*context.target, &table, &links, &mut self.undo).await?;
        }
        Ok(Some(InjectedFaultDescription::new(what, hit)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if let Some((stop, task)) = self.flapping.take() {
            stop.cancel();
            // A returned error would be lost, because the retry of `heal` succeeds.
            if let Err(error) = task.await? {
                context.history.record_violation(format!("failed to inject a flapping partition: {error:#}"));
            }
        }
        run_undo_scripts(&*context.target, &mut self.undo).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(all: &[&str]) -> Vec<String> {
        all.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn each_shape_blocks_the_expected_links() {
        let three = names(&["a", "b", "c"]);
        let check = |shape, leader: Option<&str>, expected: &str| {
            let leader = leader.map(str::to_owned);
            let found = blocked_links(shape, &three, leader.as_ref());
            assert_eq!(found.as_ref().map(describe_links).unwrap_or_default(), expected, "{shape:?}");
        };
        check(NetworkPartitionShape::Halves, None, "a | b, a | c");
        check(NetworkPartitionShape::OneWay, None, "a ↛ b, a ↛ c");
        check(NetworkPartitionShape::InboundBlocked, None, "b ↛ a, c ↛ a");
        check(NetworkPartitionShape::Bridge, None, "b | c");
        check(NetworkPartitionShape::IsolatedLeader, Some("c"), "a | c, b | c");
        check(NetworkPartitionShape::IsolatedLeader, None, "");
        let five = names(&["a", "b", "c", "d", "e"]);
        assert_eq!(
            blocked_links(NetworkPartitionShape::Bridge, &five, None).map(|links| links.len()),
            Some(8),
            "two and two, both ways"
        );
        assert_eq!(blocked_links(NetworkPartitionShape::Halves, &names(&["a"]), None), None);
    }
}
