//! Kills all masters and damages the end of every Raft log, as a power cut does on disks that ignore flushes. It then
//! follows the advice that hactl prints. Only the writes after the revision that `recover` announces may be lost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use problem::{Code, Problem};

use super::corruption::{Damage, Place};
use crate::run::context::NemesisContext;
use crate::run::history::{ClientRequest, Micros, ObservedRevision, Operation, Outcome, RecordedSnapshotRestore};
use crate::run::nemeses::admin::replacement::replace;
use crate::run::nemeses::{InjectedFaultDescription, Nemesis};
use crate::run::status::Status;
use crate::run::targets::{ProcessSignal, shell_quote};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const READYZ_TIMEOUT: Duration = Duration::from_secs(1);
/// Range of the distance of the damage from the end of a log, in bytes. The run's namespace is older, and survives.
const TAIL_BYTES: (u64, u64) = (1, 8_192);

/// Nemesis that damages the log of every master.
#[derive(Default)]
pub struct EveryCopyNemesis {
    victims: Vec<String>,
    /// The masters that must still rejoin. `None` until a master has been recovered or none needs to be.
    outdated: Option<Vec<String>>,
}

#[async_trait]
impl Nemesis for EveryCopyNemesis {
    async fn inject(&mut self, context: &mut NemesisContext) -> Result<Option<InjectedFaultDescription>> {
        context.wait_until_healthy(RECOVERY_TIMEOUT).await?;
        let Some(victims) = context.reserve_all_masters() else { return Ok(None) };
        self.victims = context.shuffled(victims);
        let mut killed = Ok(());
        for victim in &self.victims {
            killed = killed.and(context.target.signal(victim, ProcessSignal::Kill).await);
        }
        // Nothing is known of the loss until it is announced.
        let restore = RecordedSnapshotRestore { saved: 0, lost: context.history.now(), restored: Micros::MAX };
        context.history.record().restores.push(restore);
        killed?;

        let mut done = Vec::new();
        for victim in &self.victims {
            let damage = Damage::random(context);
            let bytes = context.random.between(TAIL_BYTES.0, TAIL_BYTES.1);
            let script = damage.script(&format!("{}/log", context.target.data_dir(victim)), Place::Tail(bytes));
            context.damaged.insert(victim.clone());
            context.target.shell(victim, &script).await?;
            done.push(format!("{victim} ({damage:?} at -{bytes})"));
        }
        let what = format!("all masters killed, and their logs damaged: {}", done.join(", "));
        Ok(Some(InjectedFaultDescription::new(what, true)))
    }

    async fn heal(&mut self, context: &mut NemesisContext) -> Result<()> {
        if self.victims.is_empty() {
            return Ok(());
        }
        if self.outdated.is_none() {
            self.outdated = Some(start_or_recover(context, &self.victims).await?);
        }

        let outdated = self.outdated.get_or_insert_default();
        for victim in self.victims.iter().filter(|victim| !outdated.contains(victim)) {
            context.target.start(victim).await?;
            context.wait_until_ready(std::slice::from_ref(victim), RECOVERY_TIMEOUT).await?;
        }
        while let Some(victim) = outdated.last() {
            replace(context, victim).await?;
            outdated.pop();
        }

        for victim in std::mem::take(&mut self.victims) {
            // The disks are small, so the files that a recovery has kept must go.
            let dir = shell_quote(&context.target.data_dir(&victim));
            context.release(&victim);
            context.target.shell(&victim, &format!("rm -rf {dir}/damaged-*")).await?;
        }
        Ok(())
    }
}

/// Starts the masters, runs `recover` if the status advises it, and records what may be lost. Returns the masters that
/// must then be replaced.
async fn start_or_recover(context: &NemesisContext, masters: &[String]) -> Result<Vec<String>> {
    let started = context.history.now();
    for master in masters {
        context.target.start(master).await?;
    }
    let Some(remedy) = wait_for_remedy(context, masters).await? else {
        // The damage has hit only what was never acknowledged. No loss was announced, so none is allowed.
        record_loss(context, started, started);
        return Ok(Vec::new());
    };

    let (best, arguments) = parse_remedy(&remedy, masters).with_context(|| format!("no advice in {remedy:?}"))?;
    let command = format!("{} {arguments} --yes", shell_quote(&context.target.program(best)));
    let printed = context.target.shell(best, &command).await?;
    // The command has stopped the master. This waits until its process is gone.
    context.target.signal(best, ProcessSignal::Kill).await?;

    let kept = announced_revision(&printed).with_context(|| format!("no revision in {printed:?}"))?;
    let saved = last_kept_write(&context.history.record().operations, kept);
    record_loss(context, saved, context.history.now());
    eprintln!("{:>8.1} s  {best} is recovered at revision {kept}", context.history.now() as f64 / 1e6);
    Ok(masters.iter().filter(|master| *master != best).cloned().collect())
}

/// Returns the remedy of the status for a damaged majority, or `None` if the masters serve by themselves.
async fn wait_for_remedy(context: &NemesisContext, masters: &[String]) -> Result<Option<String>> {
    let since = Instant::now();
    loop {
        let Err(error) = context.wait_until_ready(masters, READYZ_TIMEOUT).await else { return Ok(None) };
        let program = shell_quote(&context.target.program(&masters[0]));
        let dir = shell_quote(&context.target.data_dir(&masters[0]));
        // Without a leader, the command prints the status and fails.
        let script = format!("{program} cluster status -o json --data-dir {dir} || true");
        let printed = context.target.shell(&masters[0], &script).await?;
        if let Some(remedy) = Status::parse(&printed).ok().as_ref().and_then(remedy_for_damage) {
            return Ok(Some(remedy.to_owned()));
        }
        ensure!(since.elapsed() < RECOVERY_TIMEOUT, "{error:#}, and the status has no remedy: {printed}");
    }
}

/// Returns the remedy for the lost quorum, once all masters have started and most of them report damage.
fn remedy_for_damage(status: &Status) -> Option<&str> {
    let problems = || status.problems.iter().flat_map(Problem::flatten);
    let damaged = problems().filter(|problem| problem.code == Code::MasterDamaged).count();
    if damaged * 2 < status.members.len() || status.members.iter().any(|member| member["reachable"] != true) {
        return None;
    }
    problems().find(|problem| problem.code == Code::QuorumLost).map(|problem| problem.remedy.as_str())
}

/// Returns the master that a remedy names last before its `recover` command, and the arguments of that command.
fn parse_remedy<'a>(remedy: &'a str, masters: &'a [String]) -> Option<(&'a str, &'a str)> {
    let (before, command) = remedy.split_at(remedy.find("`hactl cluster recover")?);
    let arguments = command.strip_prefix("`hactl ")?.split('`').next()?;
    let mut words = before.rsplit([' ', ',', ':', '.']);
    let best = words.find(|word| masters.iter().any(|master| master == word))?;
    Some((best, arguments))
}

/// Returns the revision that `recover` says it keeps, before it changes anything.
fn announced_revision(printed: &str) -> Option<ObservedRevision> {
    let (_, rest) = printed.split_once(" at revision ")?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// Returns when the last create up to the revision `kept` began. Every later revision was written after that time.
fn last_kept_write(operations: &[Operation], kept: ObservedRevision) -> Micros {
    // Other writes may respond with no revision, or with an earlier one if they change nothing.
    let is_kept = |one: &&Operation| {
        matches!(one.call, ClientRequest::Create(_))
            && matches!(one.outcome, Outcome::Done(revision) if revision <= kept)
    };
    operations.iter().filter(is_kept).map(|one| one.begun).max().unwrap_or(0)
}

/// Completes the record of the loss: only the writes that were acknowledged between these times may be missing.
fn record_loss(context: &NemesisContext, saved: Micros, restored: Micros) {
    if let Some(restore) = context.history.record().restores.last_mut() {
        restore.saved = saved;
        restore.restored = restored;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_is_read_as_an_operator_would() {
        let masters = ["m1".to_owned(), "m2".to_owned()];
        let remedy = "Check m1. Run this on m2, which has the best copy: `hactl cluster recover --data-dir /m1`";
        assert_eq!(parse_remedy(remedy, &masters), Some(("m2", "cluster recover --data-dir /m1")));
        assert_eq!(parse_remedy("Run `hactl cluster recover` on a survivor", &masters), None);
        assert_eq!(announced_revision("it holds 3 objects at revision 42, up to log entry 7"), Some(42));
        assert_eq!(announced_revision("recovered"), None);
    }

    #[test]
    fn the_allowed_loss_begins_with_the_last_write_that_is_kept() {
        let write = |begun, call, outcome| Operation {
            workload: "set",
            client: "c".into(),
            on: "m".into(),
            object: "o".into(),
            call,
            begun,
            ended: Some(begun + 1),
            outcome,
        };
        let create = || ClientRequest::Create("e".into());
        let operations = [
            write(10, create(), Outcome::Done(5)),
            write(20, create(), Outcome::Done(6)),
            write(30, create(), Outcome::Done(7)),
            write(40, ClientRequest::Delete, Outcome::Done(0)),
        ];
        for (kept, saved) in [(4, 0), (6, 20), (9, 30)] {
            assert_eq!(last_kept_write(&operations, kept), saved, "{kept}");
        }
    }
}
