//! `lab DIR NUMBER...` boots systemd machines without hactl, for scripts and for use by hand. Machine N is `mN` at
//! 192.0.2.N, and sees the contents of `DIR/files` at `/`.
//!
//! It prints one line of JSON: for each machine and for `router`, the words that run a command there. The input line
//! `wipe NAME` boots a machine with a new disk, and prints the JSON again. When its input ends, it powers the machines
//! off and leaves their disks and journals in `DIR`.

use std::path::Path;

use anyhow::{Context, Result};
use lab::{Backend, Lab, Role, Spec};
use serde_json::json;

const USAGE: &str = "usage: lab DIR NUMBER...";

fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let (dir, numbers) = arguments.split_first().filter(|(_, numbers)| !numbers.is_empty()).context(USAGE)?;
    let mut specs = Vec::new();
    for number in numbers {
        specs.push(Spec::new(&format!("m{number}"), number.parse().context(USAGE)?, Role::Combined));
    }

    let lab = Lab::in_dir(Backend::Systemd, "hactl", Path::new(dir))?;
    let served = serve(&lab, &specs);
    served.and(lab.stop(true))
}

fn serve(lab: &Lab, specs: &[Spec]) -> Result<()> {
    lab.add_all(specs)?;
    print_commands(lab, specs)?;

    for line in std::io::stdin().lines() {
        let line = line?;
        match line.strip_prefix("wipe ") {
            Some(name) => lab.machine(name)?.wipe()?,
            None => eprintln!("lab: expected `wipe NAME`, not {line:?}"),
        }
        print_commands(lab, specs)?;
    }
    Ok(())
}

fn print_commands(lab: &Lab, specs: &[Spec]) -> Result<()> {
    let mut commands = json!({"router": ["nsenter", format!("--net={}/router/net", lab.dir().display())]});
    for spec in specs {
        let machine = lab.machine(&spec.name)?;
        let command = machine.command("env")?;
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        commands[machine.name()] = words.map(|word| word.to_string_lossy()).collect();
    }
    println!("{commands}");
    Ok(())
}
