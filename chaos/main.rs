//! Command line of the chaos tests, for example `cargo run -p chaos -- run --scenario processes --duration 60s` or
//! `cargo run -p chaos -- sim --seeds 100`.

use anyhow::Result;
use chaos::run::{RunArgs, SuiteArgs, TourArgs, generated, nemeses, plug, scenarios, stability, trial_sets, workloads};
use clap::Parser;

/// Run faults and workloads against a real or a simulated cluster
#[derive(Debug, Parser)]
enum ChaosCommand {
    /// Kill, freeze and partition real masters under load for five minutes, and print a table of the results
    Tour(TourArgs),
    /// Run all scenarios, and print one summary
    Suite(SuiteArgs),
    /// Run one scenario on a real cluster and check the results
    Run(Box<RunArgs>),
    /// Run a set of fixed trials on installed machines, such as `plug` or `upgrade`
    Trials(trial_sets::Args),
    /// Run generated sequences of faults on systemd machines, and check that no failover is worse than doing nothing
    Generated(generated::Args),
    /// Run the application of `chaos trials plug` inside a pod
    #[command(hide = true)]
    Serve,
    /// Run the client of the `database` workload inside a pod
    #[command(hide = true)]
    Probe(stability::ProbeArgs),
    /// Simulate clusters in virtual time, one per seed
    Sim(chaos::sim::command::SimulationArgs),
    /// Inject known bugs one at a time and check that the simulation finds each; an optimized build needs `--features
    /// mutants`
    Mutants(chaos::sim::mutants::MutationTestArgs),
    /// List the scenarios, workloads, nemeses, checkers, trials and simulated faults
    List,
}

fn main() -> Result<()> {
    let command = ChaosCommand::parse();
    // Run before any other runtime exists, because Tokio's counters are per process and would affect determinism.
    if let ChaosCommand::Sim(sim) = &command
        && sim.is_in_process()
    {
        return sim.run_in_process();
    }
    match &command {
        ChaosCommand::Run(run) => run.target_args.prepare_process()?,
        ChaosCommand::Tour(_) | ChaosCommand::Suite(_) | ChaosCommand::Trials(_) | ChaosCommand::Generated(_) => {
            lab::isolate_process()?
        }
        _ => {}
    }
    tokio::runtime::Runtime::new()?.block_on(run(command))
}

async fn run(command: ChaosCommand) -> Result<()> {
    match command {
        ChaosCommand::Tour(tour) => tour.run().await,
        ChaosCommand::Suite(suite) => suite.run().await,
        ChaosCommand::Run(run) => run.run().await,
        ChaosCommand::Trials(trials) => trials.run().await,
        ChaosCommand::Generated(generated) => generated.run().await,
        ChaosCommand::Serve => plug::serve().await,
        ChaosCommand::Probe(probe) => probe.run().await,
        ChaosCommand::Sim(sim) => sim.run().await,
        ChaosCommand::Mutants(mutants) => mutants.run().await,
        ChaosCommand::List => {
            let line = |name: &str, about: &str| println!("{name:<16} {about}");
            println!("Scenarios (run):");
            scenarios::ALL.iter().for_each(|scenario| line(scenario.name, scenario.about));
            println!("Workloads (run):");
            workloads::ALL.iter().for_each(|workload| line(workload.name, workload.about));
            println!("Nemeses (run):");
            nemeses::ALL.iter().for_each(|nemesis| line(nemesis.name, nemesis.about));
            println!("Checkers (run):");
            chaos::run::CHECKERS.iter().for_each(|checker| println!("{}", checker.name));
            println!("Sets of trials (trials):");
            for set in trial_sets::ALL {
                line(set.name, set.about);
                (set.trials)().iter().for_each(|trial| line("", &format!("- {trial}")));
            }
            println!("Workloads (sim):");
            chaos::sim::workloads::ALL.iter().for_each(|workload| line(workload.name, workload.about));
            println!("Faults (sim):");
            chaos::sim::faults::ALL.iter().for_each(|fault| line(fault.name, fault.about));
            println!("Drills (sim --drill):");
            chaos::sim::drills::ALL.iter().for_each(|drill| line(drill.name, drill.about));
            line(chaos::sim::failover::DRILL, "the seed draws a cluster, its applications and overlapping faults");
            chaos::generator::FIXED_PLANS.iter().for_each(|plan| line(plan.name, plan.about));
            println!("Injected bugs (mutants):");
            chaos::sim::mutants::ALL.iter().for_each(|mutant| line(mutant.name, mutant.about));
            Ok(())
        }
    }
}
