//! The faults of a machine. A new one is a variant of [`Fault`], an arm in `Machine::set_fault` and a check in
//! `tests/faults.rs`. A fault that a machine does not support is an error, so that no test passes without its fault.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::{Backend, Disk, Machine, ProcessSignal, shell_quote, systemd};

const MAX_SMALL_PACKET_BYTES: u16 = 1400;

/// Which of a machine's packets a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Those that it receives.
    Inbound,
    /// Those that it sends.
    Outbound,
}

/// Something that goes wrong on one machine until it is healed. [`Backend::Processes`] has no network faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// No packet enters or leaves, while the machine's interface stays up. It outlasts a power cycle, and can
    /// begin or end while the machine is off.
    Unplug,
    /// The interface is down and has lost its routes. It outlasts a power cycle. Needs [`Backend::Namespaces`].
    LinkDown,
    /// The machine drops the packets that this address sends to it. The other direction works, and so does traffic
    /// that the machine only forwards to its pods.
    CutFrom(Ipv4Addr),
    /// No frame passes between the machine and this one on the same link, nor between their pods.
    Sever(Ipv4Addr),
    /// No frame passes in this direction between the machine and the other machines of its link.
    DropFrames(Direction),
    /// Like [`Self::DropFrames`], only for packets of more than 1,400 bytes. The sender gets no ICMP error.
    DropLargeFrames(Direction),
    /// This percentage, below 100, of the frames from the other machines of its link is lost.
    Loss(u8),
    /// The frames from the other machines of its link arrive this many milliseconds late. Heal it before a power cycle.
    /// Needs Linux 5.16 or later.
    Delay(u64),
    /// The machine drops TCP and UDP packets with this destination port on its link, also those of established
    /// connections and of its pods. A power cycle heals it.
    BlockPort(Direction, u16),
    /// The machine drops new connections while this many that began after the injection are open, as if its connection
    /// table were full. The table's real limit belongs to the host. A power cycle heals it.
    LimitConnections(u32),
    /// The machine and its containers can have only this many threads. A power cycle heals it. Needs
    /// [`Backend::Systemd`].
    LimitThreads(u32),
    /// The machine shuts down in good order for a reboot. Healing boots it. Needs [`Backend::Systemd`].
    Reboot,
    /// All processes and containers end at once, and no peer gets a packet. Unsynced data is not lost. Healing boots the
    /// machine. With [`Backend::Processes`] it is a [`Self::Crash`].
    PowerOff,
    /// hactl and the containers are killed, while the kernel and Docker keep running. Not for [`Backend::Systemd`].
    Crash,
    /// All processes and containers stop, while the kernel still responds. [`Backend::Processes`] stops only hactl.
    Freeze,
    /// containerd stops, so that no container starts or stops, while Docker still responds and containers keep
    /// running. Needs [`Backend::Systemd`].
    StallRuntime,
    /// Every write to the disk waits. Needs [`Disk::Loop`].
    StallDisk,
    /// The file system turns read-only after an error. As on a real machine, healing takes a power cycle with a file
    /// system check. Needs [`Disk::Loop`].
    ReadOnlyDisk,
    /// The machine reboots with the disk that [`Machine::save_disk`] saved. Healing changes nothing.
    RollBackDisk,
    /// Only this many KiB of the disk are free. It can be injected again with less; healing either frees all the space.
    /// Needs [`Disk::Small`] or [`Disk::Loop`].
    FullDisk(u64),
    /// Each sync of hactl takes this many milliseconds longer. Needs [`crate::Spec::shim`].
    SlowDisk(u64),
    /// hactl's wall clock is ahead by this many milliseconds, within 50 ms. The monotonic clock and other programs are
    /// not affected. Needs [`crate::Spec::shim`].
    ShiftClock(i64),
}

impl Machine {
    /// Injects a fault, and returns when it is in effect.
    ///
    /// # Errors
    /// When the machine does not support the fault, or a step fails.
    pub fn inject(&self, fault: Fault) -> Result<()> {
        self.set_fault(fault, true).with_context(|| format!("failed to inject {fault:?} on {}", self.name()))?;
        self.state().faults.push(fault);
        Ok(())
    }

    /// Ends a fault. Does not wait until the cluster has recovered.
    ///
    /// # Errors
    /// When the machine does not support the fault, or a step fails.
    pub fn heal(&self, fault: Fault) -> Result<()> {
        self.set_fault(fault, false).with_context(|| format!("failed to heal {fault:?} on {}", self.name()))?;
        self.state().faults.retain(|other| *other != fault);
        Ok(())
    }

    fn supports(&self, fault: Fault) -> bool {
        match fault {
            Fault::StallRuntime | Fault::LimitThreads(_) | Fault::Reboot => self.host.backend == Backend::Systemd,
            Fault::Unplug
            | Fault::CutFrom(_)
            | Fault::Sever(_)
            | Fault::DropFrames(_)
            | Fault::DropLargeFrames(_)
            | Fault::LimitConnections(_)
            | Fault::Loss(_)
            | Fault::Delay(_)
            | Fault::BlockPort(..) => self.host.backend != Backend::Processes,
            Fault::LinkDown => self.host.backend == Backend::Namespaces,
            Fault::Crash => self.host.backend != Backend::Systemd,
            Fault::PowerOff | Fault::Freeze => true,
            Fault::StallDisk | Fault::ReadOnlyDisk | Fault::RollBackDisk => self.spec.disk == Disk::Loop,
            Fault::FullDisk(_) => self.spec.disk != Disk::Host,
            Fault::SlowDisk(_) | Fault::ShiftClock(_) => self.spec.shim,
        }
    }

    fn set_fault(&self, fault: Fault, is_active: bool) -> Result<()> {
        ensure!(self.supports(fault), "the machine's backend or spec does not support it");
        // The next boot applies it.
        if fault == Fault::Unplug && !self.state().is_on {
            return Ok(());
        }
        ensure!(matches!(fault, Fault::PowerOff | Fault::Reboot) || self.state().is_on, "the machine is off");
        let name = self.name();
        match fault {
            Fault::Unplug => self.set_plugged_in(!is_active),
            Fault::LinkDown => self.set_link_up(!is_active),
            Fault::CutFrom(sender) => {
                let (inject, heal) = drop_rules(&format!("lab_cut_{:x}", sender.to_bits()), &[sender.to_string()]);
                self.sh(if is_active { &inject } else { &heal }).map(drop)
            }
            Fault::Sever(peer) => self.set_severed(peer, is_active),
            Fault::DropFrames(direction) => self.set_frames_dropped(direction, 0, is_active),
            Fault::DropLargeFrames(direction) => {
                self.host.call(&["disable_segmentation_offload"])?;
                self.set_frames_dropped(direction, MAX_SMALL_PACKET_BYTES, is_active)
            }
            Fault::LimitConnections(limit) => self.set_connection_limit(limit, is_active),
            Fault::LimitThreads(limit) if is_active => self.host.call(&["limit_threads", name, &limit.to_string()]),
            Fault::LimitThreads(_) => self.host.call(&["limit_threads", name, "max"]),
            Fault::Loss(percent) => self.set_loss(percent, is_active),
            Fault::Delay(ms) => self.set_delay(Duration::from_millis(ms), is_active),
            Fault::BlockPort(direction, port) => self.set_port_blocked(direction, port, is_active),
            Fault::StallRuntime => {
                let signal = if is_active { "STOP" } else { "CONT" };
                self.sh(&format!("systemctl kill --kill-whom=main --signal={signal} containerd")).map(drop)
            }
            Fault::PowerOff if is_active => self.power_off(),
            Fault::Crash if is_active => self.crash(),
            Fault::Reboot if is_active => self.shut_down(),
            Fault::PowerOff | Fault::Crash | Fault::Reboot => self.power_on(),
            Fault::Freeze if self.host.backend == Backend::Processes => {
                self.signal(if is_active { ProcessSignal::Stop } else { ProcessSignal::Continue })
            }
            Fault::Freeze => self.host.call(&["set_frozen", name, if is_active { "1" } else { "0" }]),
            Fault::StallDisk => self.host.call(&[if is_active { "stall_disk" } else { "resume_disk" }, name]),
            Fault::ReadOnlyDisk if is_active => self.host.call(&["fail_disk", name]),
            Fault::ReadOnlyDisk => self.while_off("repair_disk"),
            Fault::RollBackDisk if is_active => self.while_off("roll_back_disk"),
            Fault::RollBackDisk => Ok(()),
            Fault::FullDisk(left_kib) if is_active => self.fill_disk(left_kib),
            Fault::FullDisk(_) => self.remove_filler(),
            Fault::SlowDisk(ms) => self.set_shim("sync-ms", if is_active { ms.try_into()? } else { 0 }),
            Fault::ShiftClock(ms) => self.set_shim("clock-ms", if is_active { ms } else { 0 }),
        }
    }

    /// Calls a function of `host.sh` during a power cycle.
    fn while_off(&self, function: &str) -> Result<()> {
        self.power_off()?;
        self.host.call(&[function, self.name()])?;
        self.power_on()
    }

    fn set_port_blocked(&self, direction: Direction, port: u16, is_blocked: bool) -> Result<()> {
        let (hook, interface) = match direction {
            Direction::Inbound => ("prerouting", "iifname"),
            Direction::Outbound => ("postrouting", "oifname"),
        };
        let table = format!("table inet lab_{hook}_{port}");
        if !is_blocked {
            return self.sh(&format!("nft delete {table}")).map(drop);
        }

        let rule = format!("{interface} eth0 meta l4proto {{ tcp, udp }} th dport {port} drop");
        self.sh(&format!("nft '{table} {{ chain block {{ type filter hook {hook} priority -300; {rule}; }}; }}'"))
            .map(drop)
    }

    fn set_connection_limit(&self, limit: u32, is_active: bool) -> Result<()> {
        let table = "table inet lab_connections";
        if !is_active {
            return self.sh(&format!("nft delete {table}")).map(drop);
        }

        let script = format!(
            "nft '{table} {{
                chain admit {{ ct status & confirmed == 0 ct count over {limit} drop; }}
                chain in {{ type filter hook prerouting priority -190; jump admit; }}
                chain out {{ type filter hook output priority -190; jump admit; }}
            }}'"
        );
        self.sh(&script).map(drop)
    }

    /// Replaces a file that `shim.c` reads.
    fn set_shim(&self, extension: &str, value: i64) -> Result<()> {
        let data_dir = if self.host.backend == Backend::Systemd { systemd::DATA_DIR.into() } else { self.data_dir() };
        let file = shell_quote(&format!("{}.{extension}", data_dir.display()));
        self.sh(&format!("echo {value} >{file}.new; mv {file}.new {file}")).map(drop)
    }
}

/// Returns the script that makes a machine drop packets from these addresses, and the script that undoes it.
pub fn drop_rules(table: &str, addresses: &[String]) -> (String, String) {
    let undo = format!("nft delete table inet {table} 2>/dev/null || true");
    let from = addresses.join(", ");
    let rules = format!(
        "table inet {table} {{ chain in {{ type filter hook input priority -10; ip saddr {{ {from} }} counter drop; }}; }}"
    );
    (format!("{undo}; nft {}", shell_quote(&rules)), undo)
}
