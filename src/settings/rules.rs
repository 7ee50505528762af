//! The limits of values, and the rules that span several settings.

use std::time::Duration;

use ipnet::IpNet;

use crate::{Error, SettingDefinition, Settings, setting};

const MIN_CERTIFICATE_TTL: Duration = Duration::from_secs(10);
const MIN_NODE_GRACE_PERIOD: Duration = Duration::from_secs(3);
const MIN_HISTORY_RETENTION: Duration = Duration::from_secs(300);
const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
/// More names could make the API's certificate too large for a TLS handshake.
const MAX_TLS_SANS: usize = 200;
/// Default number of automatic snapshots in the data directory, where they share the disk with the database.
const SNAPSHOTS_KEPT_IN_DATA_DIR: usize = 5;
/// Default number of automatic snapshots in a `snapshot-dir`.
const SNAPSHOTS_KEPT_ELSEWHERE: usize = 24;

/// Fails unless a rule `holds`. `rule` continues a sentence that starts with the setting's name.
pub(crate) fn require(holds: bool, setting: &SettingDefinition, rule: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Constraint { name: setting.name, rule: rule.to_owned() }) }
}

impl Settings {
    /// Returns the number of automatic snapshots to keep.
    pub fn snapshots_kept(&self) -> usize {
        let default = if self.snapshot_dir.is_some() { SNAPSHOTS_KEPT_ELSEWHERE } else { SNAPSHOTS_KEPT_IN_DATA_DIR };
        self.snapshot_retention.unwrap_or(default)
    }

    /// Returns the ranges of pods and Services in all families, each with the name of its setting.
    pub fn cluster_ranges(&self) -> Vec<(&'static str, IpNet)> {
        let pods = self.cluster_cidr.iter().map(|range| (setting!(cluster_cidr).name, range));
        let services =
            self.service_cluster_ip_range.iter().map(|range| (setting!(service_cluster_ip_range).name, range));
        pods.chain(services).collect()
    }

    /// Checks the settings that a machine can set for itself.
    ///
    /// # Errors
    /// Fails with the first value that is out of range or conflicts with another.
    pub fn check_machine(&self) -> Result<(), Error> {
        require(
            self.raft_election_timeout_min <= self.raft_election_timeout_max,
            setting!(raft_election_timeout_min),
            "is above raft-election-timeout-max; make it smaller",
        )?;
        require(
            self.raft_heartbeat_interval.saturating_mul(2) <= self.raft_election_timeout_min,
            setting!(raft_heartbeat_interval),
            "must be at most half of raft-election-timeout-min, or leadership changes needlessly",
        )?;
        require(
            self.raft_log_entries >= 100,
            setting!(raft_log_entries),
            "must be at least 100, or slightly lagging members would need full snapshots",
        )?;
        require(
            self.image_gc_low_threshold <= self.image_gc_high_threshold,
            setting!(image_gc_low_threshold),
            "is above image-gc-high-threshold; make it smaller",
        )?;
        require(
            self.image_credential_provider_config.is_none() || self.image_credential_provider_bin_dir.is_some(),
            setting!(image_credential_provider_config),
            "needs image-credential-provider-bin-dir",
        )?;

        for (setting, addresses) in
            [(setting!(node_ip), &self.node_ip), (setting!(node_external_ip), &self.node_external_ip)]
        {
            let ipv4_count = addresses.iter().filter(|address| address.is_ipv4()).count();
            let ipv6_count = addresses.len() - ipv4_count;
            require(ipv4_count <= 1 && ipv6_count <= 1, setting, "takes at most one address of each family")?;
        }
        Ok(())
    }

    pub(crate) fn check_cluster(&self) -> Result<(), Error> {
        self.check_families()?;
        self.check_network()?;
        self.check_lifetimes()?;
        self.check_limits()?;

        let rule = "must be at least 3s, or healthy nodes would fail between two heartbeats";
        require(self.node_monitor_grace_period >= MIN_NODE_GRACE_PERIOD, setting!(node_monitor_grace_period), rule)?;

        let has_client = self.console_oidc_client_id.is_some();
        let rule = "needs authentication-config";
        require(!has_client || self.authentication_config.is_some(), setting!(console_oidc_client_id), rule)?;
        let rule = "needs console-oidc-client-id";
        require(has_client || self.console_oidc_issuer.is_none(), setting!(console_oidc_issuer), rule)
    }

    fn check_families(&self) -> Result<(), Error> {
        match (self.cluster_cidr.secondary, self.service_cluster_ip_range.secondary) {
            (None, None) => Ok(()),
            (Some(_), None) => {
                let rule = "has an IPv6 range, so service-cluster-ip-range needs one too, such as fd00:10:96::/112";
                require(false, setting!(cluster_cidr), rule)
            }
            (None, Some(_)) => {
                let rule = "has an IPv6 range, so cluster-cidr needs one too, such as fd00:10:244::/56";
                require(false, setting!(service_cluster_ip_range), rule)
            }
            (Some(pods), Some(services)) => {
                let rule = format!("{pods} and service-cluster-ip-range {services} overlap");
                require(!pods.contains(&services) && !services.contains(&pods), setting!(cluster_cidr), &rule)?;
                let rule = "cannot have an IPv6 range with pod-network cloud";
                require(self.pod_network != "cloud", setting!(cluster_cidr), rule)
            }
        }
    }

    fn check_network(&self) -> Result<(), Error> {
        let pool = self.load_balancer_pool.clone().unwrap_or_default();
        for (other, range) in self.cluster_ranges() {
            let rule = format!("and {other} {range} overlap: choose free addresses of the machines' own link");
            require(!pool.overlaps(range), setting!(load_balancer_pool), &rule)?;
            require(self.virtual_ip.is_none_or(|ip| !range.contains(&ip)), setting!(virtual_ip), &rule)?;
        }
        if let Some(address) = self.virtual_ip {
            let rule = format!("{address} is in load-balancer-pool: remove it from the pool");
            require(!pool.overlaps(address.into()), setting!(virtual_ip), &rule)?;
        }

        let own_dns = self.service_cluster_ip_range.dns_address();
        let mut servers = self.dns_forward.iter().flat_map(|upstreams| upstreams.0.values().flatten());
        let rule = "names the cluster's own DNS address, so queries would loop; name another server";
        require(servers.all(|server| Some(server.ip()) != own_dns), setting!(dns_forward), rule)?;

        let has_proxies = self.ingress_trusted_proxies.as_ref().is_some_and(|proxies| !proxies.0.is_empty());
        let rule = "needs ingress-trusted-proxies, the addresses of the load balancers that send the header";
        require(self.ingress_proxy_protocol == "off" || has_proxies, setting!(ingress_proxy_protocol), rule)?;

        if self.cloud_provider == "none" {
            require(self.pod_network != "cloud", setting!(pod_network), "cloud needs a cloud-provider")
        } else {
            require(self.load_balancer_pool.is_none(), setting!(load_balancer_pool), "is for cloud-provider none")
        }
    }

    fn check_lifetimes(&self) -> Result<(), Error> {
        let too_short = "must be at least 10s, or nothing could be renewed in time";
        require(self.certificate_ttl >= MIN_CERTIFICATE_TTL, setting!(certificate_ttl), too_short)?;
        require(self.kubeconfig_ttl >= MIN_CERTIFICATE_TTL, setting!(kubeconfig_ttl), too_short)?;
        require(
            self.ca_ttl >= self.certificate_ttl.saturating_mul(2).max(self.kubeconfig_ttl),
            setting!(ca_ttl),
            "must be at least twice certificate-ttl, and at least kubeconfig-ttl",
        )
    }

    fn check_limits(&self) -> Result<(), Error> {
        let zero = "= 0 would reject all clients; use at least 1";
        require(self.http2_max_streams_per_connection > 0, setting!(http2_max_streams_per_connection), zero)?;
        require(self.max_requests_inflight > 0, setting!(max_requests_inflight), zero)?;
        require(self.api_connections > 0, setting!(api_connections), zero)?;
        require(self.api_connections_per_address > 0, setting!(api_connections_per_address), zero)?;
        require(self.tls_san.len() <= MAX_TLS_SANS, setting!(tls_san), &format!("takes at most {MAX_TLS_SANS} names"))?;
        require(
            self.snapshot_interval.is_zero() || self.snapshot_interval >= MIN_SNAPSHOT_INTERVAL,
            setting!(snapshot_interval),
            "must be at least 1s, or off",
        )?;
        require(self.snapshot_retention != Some(0), setting!(snapshot_retention), "must be at least 1")?;
        require(
            self.history_retention >= MIN_HISTORY_RETENTION,
            setting!(history_retention),
            "must be at least 5m: clients resume from resource versions of that age",
        )
    }
}
