//! The keys and peers of the WireGuard interface. The private key never leaves the node's data dir.

use std::collections::BTreeMap;
use std::path::Path;

use base::task;
use base64::Engine as _;
use ipnet::IpNet;
use nl_wireguard::{WireguardIpAddress, WireguardParsed, WireguardParsedPeerFlags, WireguardPeerParsed};

use crate::Error;
use crate::mesh::{PodNetworkPeer, WIREGUARD_PORT};

/// Sets the key, port and peers of the WireGuard interface, and returns its public key. Unchanged peers keep their
/// sessions.
pub async fn configure(
    interface: &str,
    key_file: &Path,
    peers: &BTreeMap<IpNet, PodNetworkPeer>,
) -> Result<String, Error> {
    let base64 = base64::prelude::BASE64_STANDARD;
    let (connection, mut handle, _) = nl_wireguard::new_connection().map_err(Error::context("WireGuard"))?;
    let _connection = tokio_util::task::AbortOnDropHandle::new(task::spawn("netlink-connection", connection));
    let current = handle.get_by_name(interface).await.map_err(Error::context("WireGuard"))?;
    let mut wanted = BTreeMap::<&str, WireguardPeerParsed>::new();
    // Skip malformed keys, because one would make the kernel reject all peers.
    for peer in peers.values().filter(|peer| base64.decode(&peer.wireguard_key).is_ok_and(|key| key.len() == 32)) {
        let entry = wanted.entry(&peer.wireguard_key).or_default();
        entry.public_key = Some(peer.wireguard_key.clone());
        entry.endpoint = Some((peer.machine, WIREGUARD_PORT).into());
        entry.flags = Some(vec![WireguardParsedPeerFlags::ReplaceAllowedIps]);
        for subnet in &peer.subnets {
            let allowed =
                WireguardIpAddress { ip_addr: subnet.network(), prefix_length: subnet.prefix_len(), flags: None };
            entry.allowed_ips.get_or_insert_default().push(allowed);
        }
    }
    for key in current.peers.iter().flatten().filter_map(|peer| peer.public_key.as_deref()) {
        wanted.entry(key).or_insert_with(|| WireguardPeerParsed::remove(key));
    }
    let mut device = WireguardParsed::default();
    device.iface_name = Some(interface.to_owned());
    device.listen_port = Some(WIREGUARD_PORT);
    device.peers = Some(wanted.into_values().collect());
    // Nodes on the same machine share the interface, and use the key of the first one.
    if current.public_key.is_none() {
        let key =
            rpc::pki::encryption::FileEncryptionKey::load_or_create(key_file).map_err(Error::context("WireGuard"))?;
        device.private_key = hex::decode(key.to_hex()).ok().map(|key| base64.encode(key));
    }
    handle.set(device).await.map_err(Error::context("WireGuard"))?;
    Ok(handle.get_by_name(interface).await.map_err(Error::context("WireGuard"))?.public_key.unwrap_or_default())
}
