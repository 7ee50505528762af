//! `lab [--loop-disks] DIR NUMBER...` boots systemd machines without hactl, for scripts and for use by hand. Machine N
//! is `mN` at 192.0.2.N, and sees the contents of `DIR/files` at `/`. With `--loop-disks`, each has a [`Disk::Loop`].
//!
//! It prints one line of JSON: for `router` and for each machine that is on, the words that run a command there. It
//! prints the JSON again after each of these input lines, and fails after any other:
//!
//! - `wipe NAME` boots a machine with a new disk.
//! - `power-off NAME` and `power-on NAME` inject and heal [`Fault::PowerOff`].
//! - `fill-disk NAME KIB` injects [`Fault::FullDisk`].
//!
//! When its input ends, it powers the machines off and leaves their disks and journals in `DIR`.

use std::path::Path;

use anyhow::{Context, Result, bail};
use lab::{Backend, Disk, Fault, Lab, Role, Spec};
use serde_json::json;

const USAGE: &str = "usage: lab [--loop-disks] DIR NUMBER...";

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1).peekable();
    let disk = if arguments.next_if_eq("--loop-disks").is_some() { Disk::Loop } else { Disk::Host };
    let arguments = Vec::from_iter(arguments);
    let (dir, numbers) = arguments.split_first().filter(|(_, numbers)| !numbers.is_empty()).context(USAGE)?;
    let mut specs = Vec::new();
    for number in numbers {
        let spec = Spec::new(&format!("m{number}"), number.parse().context(USAGE)?, Role::Combined);
        specs.push(Spec { disk, ..spec });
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
        match Vec::from_iter(line.split_whitespace())[..] {
            ["wipe", name] => lab.machine(name)?.wipe()?,
            ["power-off", name] => lab.machine(name)?.inject(Fault::PowerOff)?,
            ["power-on", name] => lab.machine(name)?.heal(Fault::PowerOff)?,
            ["fill-disk", name, left_kib] => lab.machine(name)?.inject(Fault::FullDisk(left_kib.parse()?))?,
            _ => bail!("expected `wipe NAME`, `power-off NAME`, `power-on NAME` or `fill-disk NAME KIB`, not {line:?}"),
        }
        print_commands(lab, specs)?;
    }
    Ok(())
}

fn print_commands(lab: &Lab, specs: &[Spec]) -> Result<()> {
    let mut commands = json!({"router": ["nsenter", format!("--net={}/router/net", lab.dir().display())]});
    for spec in specs {
        let machine = lab.machine(&spec.name)?;
        // This fails only if the machine is off.
        let Ok(command) = machine.command("env") else { continue };
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        commands[machine.name()] = words.map(|word| word.to_string_lossy()).collect();
    }
    println!("{commands}");
    Ok(())
}
