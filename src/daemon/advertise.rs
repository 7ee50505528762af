//! The address that a master advertises: its default, its validation, and following a change of the machine's address.
//!
//! A master adopts a new address automatically only if it is still on the same machine, and its address was the first
//! one of an interface that now has another. A cloned VM, a floating address or an interface that comes up late
//! therefore never changes a master's address. In the other cases `cluster status` suggests `hactl cluster
//! set-address`. That includes every IPv6 address, because an interface gains several of them in no fixed order.
//!
//! **Invariant:** `hactl.json` holds the advertised address. A running process reads it again, so that command needs no
//! restart.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kubelet::interfaces::InterfaceAddresses;
use objects::ip::IpFamily;
use problem::{Code, Problem};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::error::{AddressError, DataDirError, ErrorContextExt, Result};
use crate::installation::{ADMIN_KUBECONFIG, Installation};
use crate::settings::{Settings, units};

/// The file in the data dir that holds the [`AdvertisedAddressRecord`].
const RECORD_FILE: &str = "address.json";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive polls that must find a new machine address before the master advertises it.
const STABLE_POLLS: u32 = 3;
/// Number of polls between connection probes of an advertised address that is not on the machine.
const POLLS_PER_PROBE: u32 = 10;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_API_PORT: u16 = 6443;
/// Maximum number of the machine's IPv6 addresses in the API certificate.
const MAX_CERTIFIED_ADDRESSES: usize = 16;

/// The addresses that a master binds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenAddresses {
    /// The address of the API port.
    pub api: SocketAddr,
    /// The address of the peer port.
    pub peer: SocketAddr,
}

/// Returns the addresses that a master with the `advertised` host or `host:port` binds.
///
/// `0.0.0.0` becomes `[::]`, which serves both families, only if the master uses IPv6. Many machines have a private
/// IPv4 address and a public IPv6 address, and an IPv4 cluster must not appear on the latter unasked.
pub fn listen_addresses(settings: &Settings, advertised: &str) -> ListenAddresses {
    let advertised = master::host(advertised).parse::<IpAddr>().ok();
    let mut own = settings.node_ip.iter().chain(&settings.virtual_ip).chain(&advertised);
    let uses_ipv6 = settings.cluster_cidr.secondary.is_some() || own.any(IpAddr::is_ipv6);
    let widen = |mut address: SocketAddr| {
        if uses_ipv6 && address.ip().is_unspecified() && Path::new("/proc/net/if_inet6").exists() {
            address.set_ip(IpFamily::V6.unspecified());
        }
        address
    };
    ListenAddresses { api: widen(settings.listen_api), peer: widen(settings.listen_peer) }
}

/// Returns the family of a `host:port`. A DNS name counts as IPv4.
pub(crate) fn family_of(address: &str) -> IpFamily {
    master::host(address).parse().map_or(IpFamily::V4, IpFamily::of)
}

/// Splits `host`, `host:port`, an IPv6 address or `[address]:port`. An IPv6 host is returned in brackets.
///
/// # Errors
/// Fails if the text has none of these forms, or is an IPv6 address and the API's default port without brackets.
pub fn split_host_port(text: &str) -> Result<(String, Option<u16>)> {
    // `fd00::1:6443` is a valid address, but hardly the intended one.
    if let Some(host) = text.strip_suffix(&format!(":{DEFAULT_API_PORT}"))
        && let Ok(address) = host.parse::<std::net::Ipv6Addr>()
    {
        return Err(AddressError::MissingBrackets(SocketAddr::new(address.into(), DEFAULT_API_PORT)).into());
    }
    if let Ok(address) = text.trim_start_matches('[').trim_end_matches(']').parse::<std::net::Ipv6Addr>() {
        return Ok((format!("[{address}]"), None));
    }
    if let Ok(address) = text.parse::<std::net::SocketAddrV6>()
        && address.scope_id() == 0
    {
        return Ok((format!("[{}]", address.ip()), Some(address.port())));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, Some(port.parse::<u16>().ok())),
        None => (text, None),
    };
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let is_valid = is_name && port != Some(None);
    if !is_valid {
        return Err(AddressError::Malformed(text.to_owned()).into());
    }
    Ok((host.to_owned(), port.flatten()))
}

/// Returns the address of a master as `host:port`, with the API's default port unless it has one.
///
/// # Errors
/// Fails if [`split_host_port`] rejects the text.
pub fn master_address(text: &str) -> Result<String> {
    let (host, port) = split_host_port(text.trim_start_matches("https://").trim_end_matches('/'))?;
    Ok(format!("{host}:{}", port.unwrap_or(DEFAULT_API_PORT)))
}

/// Returns the `host:port` of the API and of the peer port for `--advertise`. `host:port` names the API's port, for a
/// machine behind a port mapping. The default is the address towards `master`, or else that of the default route.
///
/// # Errors
/// Fails if the address cannot reach this machine, or the machine has no usable address.
pub fn advertised_addresses(
    advertise: Option<&str>,
    master: Option<&str>,
    settings: &Settings,
) -> Result<(String, String)> {
    let interfaces = InterfaceAddresses::read().context("failed to read this machine's addresses")?;
    let (host, port) = match advertise {
        Some(text) => split_host_port(text).context("--advertise cannot be used")?,
        None => match default_address(&interfaces, master, settings.node_ip.first().copied())? {
            IpAddr::V4(address) => (address.to_string(), None),
            IpAddr::V6(address) => (format!("[{address}]"), None),
        },
    };
    let listen = listen_addresses(settings, &host);
    if let Ok(address) = master::host(&host).parse() {
        validate_advertised_ip(&interfaces, address, listen.api.is_ipv6() && listen.peer.is_ipv6())?;
    }
    Ok((format!("{host}:{}", port.unwrap_or(listen.api.port())), format!("{host}:{}", listen.peer.port())))
}

/// Returns `node_ip`, the address towards `master`, or that of a default route. IPv4 wins where both families would do.
fn default_address(interfaces: &InterfaceAddresses, master: Option<&str>, node_ip: Option<IpAddr>) -> Result<IpAddr> {
    // The join itself reports a name that does not resolve.
    let mut resolved = Vec::from_iter(master.and_then(|master| master.to_socket_addrs().ok()).into_iter().flatten());
    resolved.sort_by_key(SocketAddr::is_ipv6);
    let towards_master = resolved.iter().filter_map(|master| interfaces.stable_source_towards(master.ip()));
    let preferred = node_ip.into_iter().chain(towards_master).find(|address| interfaces.is_usable(*address));
    let routed = || IpFamily::ALL.into_iter().find_map(|family| interfaces.default_address(family));
    Ok(preferred.or_else(routed).ok_or(AddressError::NoDefault)?)
}

/// Returns the IPv6 addresses at which other machines reach an API that listens on `listen`, sorted.
fn served_addresses(interfaces: &InterfaceAddresses, listen: IpAddr) -> Vec<IpAddr> {
    let mut addresses = Vec::from_iter(interfaces.0.iter().map(|(_, network)| network.addr()).filter(IpAddr::is_ipv6));
    addresses.retain(|address| listen.is_unspecified() || *address == listen);
    addresses.retain(|address| interfaces.is_usable(*address) && !interfaces.is_container_bridge(*address));
    addresses.sort_unstable();
    addresses.truncate(MAX_CERTIFIED_ADDRESSES);
    addresses
}

fn validate_advertised_ip(interfaces: &InterfaceAddresses, address: IpAddr, listens_on_ipv6: bool) -> Result<()> {
    if address.is_unspecified() || address.is_multicast() || (units::is_special_ipv6(address) && !address.is_loopback())
    {
        return Err(AddressError::NotUnicast(address).into());
    }
    match address {
        IpAddr::V6(_) if !listens_on_ipv6 => Err(AddressError::NotListeningOnIpv6(address).into()),
        _ if !address.is_loopback() && interfaces.name_of(address).is_none() => {
            match interfaces.on_link_with(address) {
                Some(own) => Err(AddressError::OtherMachine { address, own }.into()),
                // The address may reach this machine through NAT.
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

/// Returns the local address of this machine's API server, which works regardless of the advertised address. Returns
/// `None` if the port is not fixed.
pub fn local_api(settings: &Settings) -> Option<String> {
    let mut listen = Some(settings.listen_api).filter(|listen| listen.port() != 0)?;
    if listen.ip().is_unspecified() {
        listen.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    Some(listen.to_string())
}

/// Returns the master addresses that the kubelet must never forget: the local master (`local_api`) and the first master
/// recorded at join.
fn pinned_masters(installation: &Installation, local_api: Option<&str>) -> Vec<String> {
    let own = local_api.filter(|_| installation.master.is_some()).map(str::to_owned);
    own.into_iter().chain(installation.node.as_ref().and_then(|node| node.masters.first().cloned())).collect()
}

/// Contents of `address.json`: the machine and interface on which a master last saw its advertised address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct AdvertisedAddressRecord {
    /// The machine ID, as returned by `kubelet::machine_id`.
    machine: String,
    /// The advertised host, if it was an address of the machine.
    address: Option<IpAddr>,
    /// The network interface that had the advertised address as its first address.
    interface: Option<String>,
    /// Whether the advertised address was a /32. If it was not, a /32 that remains on the interface is a floating
    /// address and not a replacement.
    #[serde(default)]
    has_no_subnet: bool,
    /// When the advertised address last changed, in seconds since 1970.
    changed_at: Option<i64>,
    /// The address that one-to-one NAT gives the machine, which its node announces.
    outer: Option<IpAddr>,
}

impl AdvertisedAddressRecord {
    /// Reads `address.json`. A missing or corrupt file yields an empty record, which disables automatic address
    /// changes.
    fn load(data_dir: &Path) -> Self {
        let bytes = std::fs::read(data_dir.join(RECORD_FILE)).ok();
        bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    fn save(&self, data_dir: &Path) -> Result<()> {
        let path = data_dir.join(RECORD_FILE);
        let json = serde_json::to_vec_pretty(self).context("cannot encode address.json")?;
        base::fs::replace(&path, json, 0o600).with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Returns whether the data directory belongs to a master that last ran on another machine, as after cloning a VM.
pub fn is_copied_master(data_dir: &Path) -> bool {
    let recorded = AdvertisedAddressRecord::load(data_dir).machine;
    !recorded.is_empty() && kubelet::machine_id(data_dir).is_ok_and(|own| own != recorded)
}

/// Makes `advertised` (API and peer port) the addresses of this machine's master, in `hactl.json` and in its
/// kubeconfig.
///
/// # Errors
/// Fails if this machine is not a master, or a file cannot be written.
pub fn set_advertised(data_dir: &Path, (api, peer): (String, String)) -> Result<()> {
    let mut installation = Installation::load(data_dir)?;
    let role = installation.master.as_mut().ok_or(DataDirError::NotAMaster)?;
    let previous = std::mem::replace(&mut role.advertise_api, api.clone());
    role.advertise_peer = peer;
    for known in installation.node.iter_mut().flat_map(|node| &mut node.masters).filter(|known| **known == previous) {
        known.clone_from(&api);
    }
    // `hactl.json` comes last, so that an interrupted change is repeated.
    let kubeconfig = data_dir.join(ADMIN_KUBECONFIG);
    match std::fs::read_to_string(&kubeconfig) {
        Ok(text) => {
            let [previous, current] = [&previous, &api].map(|address| format!("\"https://{address}\""));
            base::fs::replace(&kubeconfig, text.replace(&previous, &current), 0o600)
                .with_context(|| format!("cannot write {}", kubeconfig.display()))?;
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(|| format!("failed to read {}", kubeconfig.display())),
    }
    let mut record = AdvertisedAddressRecord::load(data_dir);
    record.changed_at = Some(rpc::pki::unix_now());
    if let (Some(outer), Ok(address)) = (&mut record.outer, master::host(&api).parse::<IpAddr>()) {
        *outer = address;
    }
    record.save(data_dir)?;
    installation.save(data_dir)
}

/// Records the address that one-to-one NAT gives this machine. Its node announces it, unless `node-ip` is set.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn set_outer_address(data_dir: &Path, address: IpAddr) -> Result<()> {
    AdvertisedAddressRecord { outer: Some(address), ..AdvertisedAddressRecord::load(data_dir) }.save(data_dir)
}

/// Returns whether a master that advertises `current` may be behind NAT at `outer`, as a joining machine claims.
fn may_adopt(interfaces: &InterfaceAddresses, current: IpAddr, outer: IpAddr) -> bool {
    let is_inner = interfaces.is_usable(current) && !crate::nat::is_public(current);
    let is_elsewhere =
        interfaces.on_link_with(outer).is_none() && validate_advertised_ip(interfaces, outer, false).is_ok();
    (is_inner || current == outer) && is_elsewhere
}

/// Whether a master's advertised IP address is still assigned to its machine.
#[derive(Debug, PartialEq, Eq)]
enum AddressState {
    /// The address is on the machine. Holds the interface name if it is that interface's first IPv4 address.
    Present(Option<String>),
    ReplacedBy(IpAddr),
    /// The address should be on the machine but is not.
    Missing,
    /// The address has never been on the machine and may be its public address behind NAT.
    BehindNat,
}

fn address_presence(
    address: IpAddr,
    record: &AdvertisedAddressRecord,
    machine: &str,
    interfaces: &InterfaceAddresses,
) -> AddressState {
    if let Some(interface) = interfaces.name_of(address) {
        return AddressState::Present(
            (interfaces.primary(interface, IpFamily::V4) == Some(address)).then(|| interface.to_owned()),
        );
    }
    if record.outer == Some(address) {
        return AddressState::BehindNat;
    }
    if record.address != Some(address) {
        return if interfaces.may_be_nat(address) { AddressState::BehindNat } else { AddressState::Missing };
    }
    let interface = record.interface.as_ref().filter(|_| record.machine == machine);
    let primary = interface.and_then(|interface| interfaces.primary(interface, IpFamily::V4));
    let replacement = primary.filter(|new| record.has_no_subnet || !interfaces.has_no_subnet(*new));
    replacement.map_or(AddressState::Missing, AddressState::ReplacedBy)
}

/// Polls for address changes and publishes them to the master and the kubelet of the running process.
#[derive(Clone)]
pub(crate) struct HostAddressWatcher {
    data_dir: PathBuf,
    local_api: Option<String>,
    /// The address on which the API listens, if that is an IPv6 address.
    ipv6_listener: Option<IpAddr>,
    /// The addresses with which the master started.
    initial: Option<(String, String)>,
    /// The address that has replaced the advertised one, and the number of polls in a row that have found it.
    replacement: Option<(IpAddr, u32)>,
    /// The number of polls in a row that have not found the advertised address.
    missing_polls: u32,
    /// Publishes the master's advertised addresses and any problem with them to the master role.
    pub master: watch::Sender<master::AddressChanges>,
    /// Publishes the master addresses that the kubelet must never forget.
    pub pinned_masters: watch::Sender<Vec<String>>,
    /// Receives from the master the outer address that a joining machine has found for it.
    pub proposed: watch::Sender<Option<IpAddr>>,
    /// Publishes the machine's outer address to the kubelet.
    pub outer: watch::Sender<Option<IpAddr>>,
}

impl HostAddressWatcher {
    /// Creates a watcher for a process that starts with this installation and these settings.
    pub fn new(data_dir: &Path, installation: &Installation, settings: &Settings) -> Self {
        let local_api = local_api(settings);
        let listen = installation.master.as_ref().map(|role| listen_addresses(settings, &role.advertise_api).api.ip());
        let watcher = Self {
            ipv6_listener: listen.filter(IpAddr::is_ipv6),
            data_dir: data_dir.to_owned(),
            pinned_masters: watch::Sender::new(pinned_masters(installation, local_api.as_deref())),
            local_api,
            initial: installation.master.as_ref().map(|role| (role.advertise_api.clone(), role.advertise_peer.clone())),
            replacement: None,
            missing_polls: 0,
            master: watch::Sender::default(),
            proposed: watch::Sender::default(),
            outer: watch::Sender::new(AdvertisedAddressRecord::load(data_dir).outer),
        };

        // The certificate must not lose these addresses until the first poll, which also reports an error.
        if let Ok(addresses) = watcher.ipv6_addresses() {
            watcher.master.send_modify(|state| state.ipv6_addresses = addresses);
        }
        watcher
    }

    fn ipv6_addresses(&self) -> Result<Vec<IpAddr>> {
        let Some(listen) = self.ipv6_listener else { return Ok(Vec::new()) };
        let interfaces = InterfaceAddresses::read().context("failed to read this machine's addresses")?;
        Ok(served_addresses(&interfaces, listen))
    }

    /// Polls for address changes until the future is dropped.
    pub async fn run(mut self) {
        let mut last_error = None;
        loop {
            let (result, watcher) = base::task::blocking(move || (self.poll(), self)).await;
            self = watcher;
            let error = result.err().map(|error| base::error::chain(&error));
            if let Some(error) = error.as_ref().filter(|error| Some(*error) != last_error.as_ref()) {
                tracing::warn!(%error, "failed to check this machine's address; retrying");
            }
            last_error = error;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks the addresses once and publishes any change. Performs blocking IO.
    fn poll(&mut self) -> Result<()> {
        let installation = Installation::load(&self.data_dir)?;
        let pinned = pinned_masters(&installation, self.local_api.as_deref());
        self.pinned_masters.send_if_modified(|known| std::mem::replace(known, pinned) != *known);
        let Some(role) = installation.master else { return Ok(()) };
        let record = AdvertisedAddressRecord::load(&self.data_dir);
        self.outer.send_replace(record.outer);
        let advertised = (role.advertise_api, role.advertise_peer);
        if let Some(outer) = self.proposed.send_replace(None) {
            return self.adopt(&advertised, outer);
        }

        let state = master::AddressChanges {
            problem: self.check_master(&advertised, &record)?,
            advertised: Some(advertised).filter(|advertised| Some(advertised) != self.initial.as_ref()),
            changed_at: record.changed_at,
            ipv6_addresses: self.ipv6_addresses()?,
        };
        self.master.send_if_modified(|known| std::mem::replace(known, state) != *known);
        Ok(())
    }

    /// Makes the master and its node announce a proposed outer address, if it is plausible.
    fn adopt(&self, (api, peer): &(String, String), outer: IpAddr) -> Result<()> {
        let interfaces = InterfaceAddresses::read().context("failed to read this machine's addresses")?;
        let current = master::host(api);
        if !current.parse().is_ok_and(|current| may_adopt(&interfaces, current, outer)) {
            tracing::warn!("a joining machine reaches this master at {outer}, but it keeps its address {current}");
            return Ok(());
        }

        tracing::warn!("this machine is behind NAT, and announces {outer} from now on");
        set_outer_address(&self.data_dir, outer)?;
        let moved = |text: &String| text.replacen(current, &outer.to_string(), 1);
        set_advertised(&self.data_dir, (moved(api), moved(peer)))
    }

    /// Switches the master to a new machine address if there is one; otherwise returns the problem with the current
    /// address, if any.
    fn check_master(
        &mut self,
        (api, peer): &(String, String),
        record: &AdvertisedAddressRecord,
    ) -> Result<Option<Problem>> {
        let replacement = self.replacement.take();
        let missing_polls = std::mem::take(&mut self.missing_polls);
        let Some(address) = master::host(api).parse::<IpAddr>().ok().filter(|address| !address.is_loopback()) else {
            return Ok(None);
        };
        if address.is_ipv6() && self.ipv6_listener.is_none() {
            let message = format!("advertises {api}, but listens on IPv4 only");
            return Ok(Some(Problem::new(Code::AddressUnusable, message, "Run `systemctl restart hactl` there")));
        }
        let machine = kubelet::machine_id(&self.data_dir).context("failed to read this machine's ID")?;
        let interfaces = InterfaceAddresses::read().context("failed to read this machine's addresses")?;
        match address_presence(address, record, &machine, &interfaces) {
            AddressState::Present(interface) => {
                let has_no_subnet = interfaces.has_no_subnet(address);
                let changed_at = record.changed_at;
                let current = AdvertisedAddressRecord {
                    machine,
                    address: Some(address),
                    interface,
                    has_no_subnet,
                    changed_at,
                    outer: None,
                };
                if current != *record {
                    current.save(&self.data_dir)?;
                }
            }
            AddressState::ReplacedBy(new) => {
                let polls = replacement.filter(|(known, _)| *known == new).map_or(0, |(_, polls)| polls) + 1;
                self.replacement = Some((new, polls));
                if polls >= STABLE_POLLS {
                    let moved = |text: &String| text.replacen(&address.to_string(), &new.to_string(), 1);
                    set_advertised(&self.data_dir, (moved(api), moved(peer)))?;
                    tracing::warn!(
                        "this master's address changed from {address} to {new}. Copies of its kubeconfig need the new \
                         address. On nodes that know no other master, run `hactl cluster set-address --master {}`",
                        master::shell_word(&moved(api))
                    );
                }
            }
            AddressState::Missing => {
                self.missing_polls = missing_polls.wrapping_add(1);
                return Ok(self.missing_problem(api, IpFamily::of(address), missing_polls, &interfaces));
            }
            AddressState::BehindNat => {}
        }
        Ok(None)
    }

    /// Returns the problem with an API address that is not on the machine, unless a port mapping makes it work.
    fn missing_problem(
        &self,
        api: &str,
        family: IpFamily,
        polls: u32,
        interfaces: &InterfaceAddresses,
    ) -> Option<Problem> {
        let known = self.master.borrow().problem.clone();
        if polls % POLLS_PER_PROBE != STABLE_POLLS {
            return known;
        }
        let is_reachable = |address: SocketAddr| std::net::TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok();
        if api.parse().is_ok_and(is_reachable) {
            return None;
        }
        let own = interfaces.default_address(family).map_or("HOST".to_owned(), |address| address.to_string());
        let problem = Problem::new(
            Code::AddressUnusable,
            format!("advertises {api}, which is not an address of its machine and does not respond"),
            format!("Give the machine that address again, or run `hactl cluster set-address --advertise {own}` there"),
        );
        if known.as_ref() != Some(&problem) {
            tracing::error!("this master {problem}");
        }
        Some(problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interfaces(all: &[(&str, &str)]) -> InterfaceAddresses {
        InterfaceAddresses(
            all.iter().map(|(name, network)| ((*name).to_owned(), network.parse().expect("a network"))).collect(),
        )
    }

    #[test]
    fn addresses_of_masters_get_a_port_and_brackets() {
        for (given, expected) in [
            ("m.example", "m.example:6443"),
            ("https://10.0.0.1:8443/", "10.0.0.1:8443"),
            ("fd00::1", "[fd00::1]:6443"),
            ("[FD00:0::1]:8443", "[fd00::1]:8443"),
            ("[fd00::1]", "[fd00::1]:6443"),
            ("fd00::6443", "[fd00::6443]:6443"),
            ("[fd00::1:6443]", "[fd00::1:6443]:6443"),
            ("[fd00::1]:8443", "[fd00::1]:8443"),
        ] {
            assert_eq!(master_address(given).expect(given), expected);
        }
        for wrong in ["", "10.0.0.0/24", "m:port", ":6443", "a b", "fd00::1:6443", "https://fd00::1:6443"] {
            assert!(master_address(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_advertised_host_gets_the_listen_ports_unless_it_has_one() {
        let settings = crate::settings::SettingFlags::default().resolve(&Default::default()).expect("defaults");
        for (given, api, peer) in
            [("127.0.0.1", "127.0.0.1:6443", "127.0.0.1:6444"), ("m.example:8443", "m.example:8443", "m.example:6444")]
        {
            let addresses = advertised_addresses(Some(given), None, &settings).expect(given);
            assert_eq!(addresses, (api.to_owned(), peer.to_owned()));
        }
    }

    #[test]
    fn a_master_listens_on_ipv6_only_if_it_uses_ipv6() {
        let dual =
            vec![("cluster-cidr", "10.1.0.0/16,fd00:1::/56"), ("service-cluster-ip-range", "10.2.0.0/16,fd00:2::/112")];
        for (recorded, advertised, expected) in [
            (vec![], "10.0.0.5:6443", "0.0.0.0:6443"),
            (vec![], "[fd00::5]:6443", "[::]:6443"),
            (dual, "10.0.0.5:6443", "[::]:6443"),
            (vec![("virtual-ip", "fd00::9")], "m.example:6443", "[::]:6443"),
            (vec![("node-ip", "fd00::5"), ("listen-api", "10.0.0.5:1")], "10.0.0.5:1", "10.0.0.5:1"),
        ] {
            let recorded = recorded.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
            let settings = crate::settings::SettingFlags::without_file().resolve(&recorded.collect()).expect("valid");
            assert_eq!(listen_addresses(&settings, advertised).api.to_string(), expected, "{advertised}");
        }
    }

    #[test]
    fn a_machine_without_ipv4_uses_its_routable_ipv6_address() {
        let own: IpAddr = "2001:db8::5".parse().expect("an address");
        let machine = interfaces(&[
            ("lo", "::1/128"),
            ("docker0", "198.18.77.1/24"),
            ("docker0", "2001:db8:1::1/64"),
            ("eth0", "fe80::5/64"),
            ("eth0", "2001:db8::5/64"),
        ]);
        assert_eq!(default_address(&machine, None, None).expect("an address"), own);
        assert_eq!(served_addresses(&machine, IpFamily::V6.unspecified()), [own]);
        assert!(validate_advertised_ip(&machine, own, true).is_ok());
        for wrong in ["fe80::5", "2001:db8::6", "::ffff:192.0.2.1"] {
            assert!(validate_advertised_ip(&machine, wrong.parse().expect(wrong), true).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_a_private_address_yields_to_an_outer_one() {
        let machine = interfaces(&[("lo", "127.0.0.1/8"), ("eth0", "10.0.0.5/24"), ("eth1", "192.0.2.5/24")]);
        for (current, outer, expected) in [
            ("10.0.0.5", "203.0.113.1", true),
            ("10.0.0.5", "172.16.0.1", true),
            ("203.0.113.1", "203.0.113.1", true),
            ("203.0.113.1", "203.0.113.2", false),
            ("192.0.2.5", "203.0.113.1", false),
            ("127.0.0.1", "203.0.113.1", false),
            ("10.0.0.5", "10.0.0.6", false),
            ("10.0.0.5", "0.0.0.0", false),
        ] {
            let is_adopted = may_adopt(&machine, current.parse().expect(current), outer.parse().expect(outer));
            assert_eq!(is_adopted, expected, "{current} to {outer}");
        }
    }

    #[test]
    fn an_address_that_cannot_lead_here_is_rejected() {
        let machine = interfaces(&[("lo", "127.0.0.1/8"), ("eth0", "10.0.0.5/24")]);
        for (address, is_accepted) in [
            ("10.0.0.5", true),
            ("127.0.0.2", true),
            ("203.0.113.1", true),
            ("10.0.0.6", false),
            ("0.0.0.0", false),
            ("fd00::1", false),
        ] {
            assert_eq!(
                validate_advertised_ip(&machine, address.parse().expect(address), false).is_ok(),
                is_accepted,
                "{address}"
            );
        }
    }

    #[test]
    fn only_the_first_address_of_an_interface_of_the_same_machine_is_followed() {
        let old = IpAddr::from([10, 0, 0, 5]);
        let new = IpAddr::from([10, 0, 0, 6]);
        let record = |interface: Option<&str>| AdvertisedAddressRecord {
            machine: "m".into(),
            address: Some(old),
            interface: interface.map(str::to_owned),
            ..AdvertisedAddressRecord::default()
        };
        let renumbered = interfaces(&[("eth0", "10.0.0.6/24")]);
        assert_eq!(address_presence(old, &record(Some("eth0")), "m", &renumbered), AddressState::ReplacedBy(new));
        assert_eq!(address_presence(old, &record(Some("eth0")), "clone", &renumbered), AddressState::Missing);
        assert_eq!(
            address_presence(old, &record(Some("eth1")), "m", &renumbered),
            AddressState::Missing,
            "it comes up late"
        );
        let link_local = interfaces(&[("eth0", "169.254.0.6/16")]);
        assert_eq!(
            address_presence(old, &record(Some("eth0")), "m", &link_local),
            AddressState::Missing,
            "DHCP has failed"
        );
        let only_virtual = interfaces(&[("eth0", "10.0.0.9/32")]);
        assert_eq!(
            address_presence(old, &record(Some("eth0")), "m", &only_virtual),
            AddressState::Missing,
            "the lease has ended"
        );
        let floating = interfaces(&[("eth0", "10.0.0.6/24"), ("eth0", "10.0.0.5/24")]);
        assert_eq!(
            address_presence(old, &AdvertisedAddressRecord::default(), "m", &floating),
            AddressState::Present(None)
        );
        assert_eq!(
            address_presence(old, &record(None), "m", &renumbered),
            AddressState::Missing,
            "it has floated away"
        );
        let public = IpAddr::from([203, 0, 113, 1]);
        assert_eq!(
            address_presence(public, &AdvertisedAddressRecord::default(), "m", &renumbered),
            AddressState::BehindNat
        );
    }
}
