//! The cluster's settings: the data of one ConfigMap, with the name of a setting as key and its text as value.

use std::collections::BTreeMap;

use objects::ip::DualCidr;

use crate::rules::require;
use crate::{Error, Scope, SettingDefinition, Settings, definitions, find, setting};

/// The namespace of the ConfigMap with the cluster's settings.
pub const NAMESPACE: &str = "kube-system";
/// The name of the ConfigMap with the cluster's settings.
pub const NAME: &str = "hactl-settings";
/// The lowest value to which a limit on the connections and streams of the API port can be changed.
const MIN_PORT_LIMIT: usize = 50;
/// The highest percentage to which an eviction threshold of all nodes can be changed.
const MAX_EVICTION_PERCENT: u64 = 50;

/// The cluster's settings and its defaults for machines, as text and as [`Settings`], to which it dereferences. The
/// fields of [`Scope::Machine`] have their built-in defaults.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterSettings {
    values: Settings,
    texts: BTreeMap<String, String>,
    ignored: Vec<Error>,
}

impl std::ops::Deref for ClusterSettings {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.values
    }
}

impl ClusterSettings {
    /// Parses and validates the data of the ConfigMap before it is written.
    ///
    /// # Errors
    /// Fails if a key is unknown or belongs to a machine, a value is invalid, or values conflict.
    pub fn parse(texts: &BTreeMap<String, String>) -> Result<Self, Error> {
        let parsed = Self::from_stored(texts);
        if let Some(error) = parsed.ignored.first() {
            return Err(error.clone());
        }
        parsed.check_cluster()?;
        parsed.check_machine()?;
        require(
            parsed.acme_directory.is_none() || texts.contains_key(setting!(acme_accept_terms).name),
            setting!(acme_directory),
            "needs acme-accept-terms: read the certificate authority's terms of service, and set it to true",
        )?;
        Ok(parsed)
    }

    /// Parses data that has been accepted, possibly by a newer version, and checks no rules. Entries that this version
    /// cannot parse are left out, and listed by [`Self::ignored`].
    pub fn from_stored(stored: &BTreeMap<String, String>) -> Self {
        let mut parsed = Self::default();
        for (name, text) in stored {
            if let Err(error) = check_entry(name, text) {
                parsed.ignored.push(error);
            } else {
                parsed.texts.insert(name.clone(), text.clone());
            }
        }
        match Settings::parse(&parsed.texts) {
            Ok(values) => parsed.values = values,
            Err(error) => parsed.ignored.push(error),
        }
        parsed
    }

    /// Returns the values that are set, by name.
    pub fn texts(&self) -> &BTreeMap<String, String> {
        &self.texts
    }

    /// Returns the value of a setting as text: the one that is set, or else the built-in default, if it has one.
    pub fn text(&self, setting: &SettingDefinition) -> Option<&str> {
        self.texts.get(setting.name).map(String::as_str).or(setting.default)
    }

    /// Returns the values that a machine without a master follows or compares with its own, by name: those that are
    /// set or fixed, if they are [public](SettingDefinition::is_public).
    pub fn for_nodes(&self) -> BTreeMap<String, String> {
        let listed =
            definitions().iter().filter(|setting| setting.is_immutable || self.texts.contains_key(setting.name));
        let public = listed.filter(|setting| setting.is_public());
        public.filter_map(|setting| Some((setting.name.to_owned(), self.text(setting)?.to_owned()))).collect()
    }

    /// Returns the values that are set and take effect at a restart, by name.
    pub fn restart_texts(&self) -> BTreeMap<String, String> {
        let mut texts = self.texts.clone();
        texts.retain(|name, _| needs_restart(name));
        texts
    }

    /// Returns why entries of the stored data are not in effect.
    pub fn ignored(&self) -> &[Error] {
        &self.ignored
    }

    /// Checks that these settings may replace the `old` ones.
    ///
    /// # Errors
    /// Fails if a setting that `init` fixed differs, unless it only gains an IPv6 range, or if a new limit could lock
    /// out the administrators or keep pods off all nodes.
    pub fn check_change(&self, old: &Self) -> Result<(), Error> {
        for setting in definitions().iter().filter(|setting| setting.is_immutable) {
            let new = self.text(setting);
            let fixed = old.text(setting);
            let ranges = new.and_then(|text| text.parse::<DualCidr>().ok());
            let primary = ranges.map(|ranges| ranges.primary.to_string());
            let adds_ipv6 = primary.is_some() && setting.is_same(primary.as_deref(), fixed);
            let rule = format!(
                "cannot be changed: `hactl cluster init` fixed it at {}. Only a new cluster can use another value",
                fixed.unwrap_or("no value")
            );
            require(adds_ipv6 || setting.is_same(new, fixed), setting, &rule)?;
        }

        let keeps_cloud = (self.pod_network == "cloud") == (old.pod_network == "cloud");
        require(keeps_cloud, setting!(pod_network), "cannot be changed to or from cloud")?;
        let is_omitted = !self.texts.contains_key(setting!(pod_network).name);
        let rule = "cannot be left out while it is wireguard, because that would end the encryption: name a mode";
        require(!is_omitted || old.pod_network != "wireguard", setting!(pod_network), rule)?;

        let rule = "= 0 would let no node start a pod; use at least 1, or `kubectl cordon`";
        require(self.max_pods > 0 || old.max_pods == 0, setting!(max_pods), rule)?;

        // These limits apply before a client is known, so no reserve can exempt an administrator.
        for (setting, limit) in [
            (setting!(api_connections), self.api_connections),
            (setting!(api_connections_per_address), self.api_connections_per_address),
            (setting!(http2_max_streams_per_connection), self.http2_max_streams_per_connection as usize),
        ] {
            let rule = format!("must be at least {MIN_PORT_LIMIT}, or nobody might be able to change it back");
            require(limit >= MIN_PORT_LIMIT || self.text(setting) == old.text(setting), setting, &rule)?;
        }

        for (setting, percent) in [
            (setting!(eviction_hard_disk), self.eviction_hard_disk),
            (setting!(eviction_hard_pids), Some(self.eviction_hard_pids)),
        ] {
            let rule = format!(
                "is the share that must stay free: above {MAX_EVICTION_PERCENT}%, all nodes could evict their pods at \
                 once. Use a lower value, or set it in a machine's own file"
            );
            let is_safe = percent.is_none_or(|percent| percent <= MAX_EVICTION_PERCENT);
            require(is_safe || self.text(setting) == old.text(setting), setting, &rule)?;
        }
        Ok(())
    }
}

fn needs_restart(name: &str) -> bool {
    find(name).is_some_and(|setting| setting.needs_restart)
}

/// Returns `texts` with the settings that need a restart set or unset as in `replacement`. Both map names to values.
pub fn with_restart_texts(
    mut texts: BTreeMap<String, String>,
    replacement: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    texts.retain(|name, _| !needs_restart(name));
    texts.extend(replacement.clone().into_iter().filter(|(name, _)| needs_restart(name)));
    texts
}

fn check_entry(name: &str, text: &str) -> Result<(), Error> {
    let setting = find(name).ok_or_else(|| Error::unknown(name))?;
    let rule = "belongs to one machine: set it in /etc/hactl/hactl.yaml there";
    require(setting.scope != Scope::Machine, setting, rule)?;
    setting.check(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUAL: &str = "cluster-cidr=10.244.0.0/14,fd00:1::/56 service-cluster-ip-range=10.96.0.0/16,fd00:2::/112";

    fn map(pairs: &str) -> BTreeMap<String, String> {
        let pairs = pairs.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, text)| (name.to_owned(), text.to_owned())).collect()
    }

    #[test]
    fn invalid_data_is_rejected() {
        for (pairs, expected) in [
            ("event_ttl=1h", "did you mean `event-ttl`?"),
            ("event-ttl=6", "needs a unit"),
            ("event-ttl=99999999999d", "too long"),
            ("log=degub", "must be one of"),
            ("pod-security-enforce=strict", "must be one of"),
            ("log=info,a[=debug", "name of a component"),
            ("listen-api=0.0.0.0:1", "belongs to one machine"),
            ("api-connections=0", "reject all clients"),
            ("snapshot-interval=1ms", "at least 1s"),
            ("dns-forward=10.96.0.10", "would loop"),
            ("dns-forward=192.0.2.1,corp.example=10.43.0.10:53 service-cluster-ip-range=10.43.0.0/16", "would loop"),
            ("snapshot-dir=backups", "neither an absolute path"),
            ("virtual-ip=192.0.2.5 load-balancer-pool=192.0.2.1-9", "is in load-balancer-pool"),
            ("load-balancer-pool=10.96.0.1-9", "overlap"),
            ("image-gc-low-threshold=99%", "is above"),
            ("acme-directory=https://ca.example/", "needs acme-accept-terms"),
        ] {
            let error = ClusterSettings::parse(&map(pairs)).expect_err(pairs).to_string();
            assert!(error.contains(expected), "{pairs}: {error}");
        }
    }

    #[test]
    fn entries_of_a_newer_version_do_not_affect_the_others() {
        let parsed = ClusterSettings::from_stored(&map("newer=1 auto-rebalance=nightly max-pods=7"));
        assert_eq!(parsed.max_pods, 7);
        assert_eq!(Vec::from_iter(parsed.ignored().iter().map(Error::name)), ["auto-rebalance", "newer"]);
    }

    #[test]
    fn no_change_keeps_pods_off_all_nodes() {
        let parse = |pairs: &str| ClusterSettings::parse(&map(pairs)).expect(pairs);
        for pairs in ["eviction-hard-disk=90%", "eviction-hard-pids=51%", "max-pods=0"] {
            assert!(parse(pairs).check_change(&parse("")).is_err(), "{pairs}");
            assert!(parse(pairs).check_change(&parse(pairs)).is_ok(), "{pairs}");
        }
        assert!(parse("eviction-hard-disk=50%").check_change(&parse("")).is_ok());
    }

    #[test]
    fn encryption_ends_only_on_request() {
        let parse = |pairs: &str| ClusterSettings::parse(&map(pairs)).expect(pairs);
        let encrypted = parse("pod-network=wireguard");
        assert!(parse("event-ttl=5m").check_change(&encrypted).is_err());
        assert!(parse("pod-network=auto").check_change(&encrypted).is_ok());
    }

    #[test]
    fn fixed_settings_can_only_gain_ipv6() {
        let is_allowed = |old: &str, new: &str| {
            let parse = |pairs: &str| ClusterSettings::parse(&map(pairs)).expect(pairs);
            parse(new).check_change(&parse(old)).is_ok()
        };
        assert!(is_allowed("", DUAL));
        assert!(is_allowed(DUAL, &DUAL.replace("fd00:1:", "FD00:1:0:")));
        assert!(is_allowed("pod-network=auto", "event-ttl=5m"));
        assert!(!is_allowed(DUAL, ""));
        assert!(!is_allowed(DUAL, &DUAL.replace("fd00:1:", "fd00:3:")));
        assert!(!is_allowed("", &DUAL.replace("/14", "/16")));
        assert!(is_allowed("pod-network=vxlan", ""));
        let cloud = ClusterSettings::from_stored(&map("pod-network=cloud"));
        assert!(ClusterSettings::default().check_change(&cloud).is_err());
    }
}
