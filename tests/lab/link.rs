//! Loses and delays the frames between a machine and the other machines of its link.
//!
//! The rules are in the router, where hactl cannot see them. They never affect the router's own frames, so a test
//! reaches every machine as usual. Many kernels lack netem, so delayed frames take a detour through a TAP device.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::libc;

use crate::network::{enter, hardware_address};
use crate::{Direction, Machine};

const MAX_FRAME_BYTES: usize = 2048;
const MAX_DELAYED_FRAMES: usize = 16_384;

impl Machine {
    pub(crate) fn set_severed(&self, peer: Ipv4Addr, is_active: bool) -> Result<()> {
        let pair = format!("{{ {}, {} }}", hardware_address(self.address()), hardware_address(peer));
        let frames = format!("ether saddr {pair} ether daddr {pair}");
        self.set_dropped(&format!("sever_{:x}", peer.to_bits()), &frames, is_active)
    }

    pub(crate) fn set_loss(&self, percent: u8, is_active: bool) -> Result<()> {
        let frames = format!(r#"oifname "{}" numgen random mod 100 < {percent}"#, self.name());
        self.set_dropped("loss", &frames, is_active)
    }

    /// Drops the frames whose payload has more than `max_bytes`.
    pub(crate) fn set_frames_dropped(&self, direction: Direction, max_bytes: u16, is_active: bool) -> Result<()> {
        let port = match direction {
            Direction::Inbound => "oifname",
            Direction::Outbound => "iifname",
        };
        let frames = format!(r#"{port} "{}" meta length gt {max_bytes}"#, self.name());
        self.set_dropped(&format!("drop_{port}_{max_bytes}"), &frames, is_active)
    }

    fn set_dropped(&self, name: &str, frames: &str, is_active: bool) -> Result<()> {
        let table = format!("table bridge {name}_{:x}", self.address().to_bits());
        if !is_active {
            return self.host.on_router(&format!("nft delete {table}"));
        }

        let chain = format!("chain frames {{ type filter hook forward priority 0; {frames} drop; }}");
        self.host.on_router(&format!("nft '{table} {{ {chain}; }}'"))
    }

    pub(crate) fn set_delay(&self, delay: Duration, is_active: bool) -> Result<()> {
        let tap = format!("delay{:x}", self.address().to_bits());
        if !is_active {
            return self.host.on_router(&format!("nft delete table netdev {tap}; ip link delete {tap}"));
        }

        let device = enter(&self.host.dir.join("router"), || create_tap(&tap))?;
        reflect(device, delay)?;

        // The mark lets a frame pass the second time. The router's hardware addresses are those of its two bridges.
        let port = self.name();
        let number = self.gateway().octets()[3];
        let router = format!("02:00:00:00:00:{number:02x}, 02:00:00:00:01:{number:02x}");
        self.host.on_router(&format!(
            r#"ip link set {tap} group 1 up
            nft 'table netdev {tap} {{
                chain back {{ type filter hook ingress device "{tap}" priority 0; meta mark set 1 fwd to "{port}"; }}
                chain out {{
                    type filter hook egress device "{port}" priority 0
                    ether saddr != {{ {router} }} meta mark != 1 fwd to "{tap}"
                }}
            }}'"#
        ))
    }
}

/// Creates a TAP device in the calling thread's network. Its name has at most 15 characters.
fn create_tap(name: &str) -> Result<File> {
    let device = File::options().read(true).write(true).open("/dev/net/tun").context("failed to open /dev/net/tun")?;

    let flags = i16::try_from(libc::IFF_TAP | libc::IFF_NO_PI)?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());

    // SAFETY: TUNSETIFF reads and writes one `ifreq`, and the buffer has that size.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    Errno::result(result).context("failed to create a TAP device")?;
    Ok(device)
}

/// Writes each frame back to the device after `delay`. The threads end when the device is deleted.
fn reflect(mut device: File, delay: Duration) -> Result<()> {
    let mut output = device.try_clone()?;
    let (sender, receiver) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_DELAYED_FRAMES);

    std::thread::spawn(move || -> Result<()> {
        let mut frame = [0; MAX_FRAME_BYTES];
        loop {
            let length = device.read(&mut frame)?;
            sender.send((Instant::now() + delay, frame[..length].to_vec()))?;
        }
    });
    std::thread::spawn(move || -> Result<()> {
        for (due, frame) in receiver {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            output.write_all(&frame)?;
        }
        Ok(())
    });
    Ok(())
}
