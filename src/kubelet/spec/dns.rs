//! Generates a pod's hostname, `/etc/hosts` and `/etc/resolv.conf`, like `pkg/kubelet/network/dns`. Does no IO.
//!
//! The DNS policy `Default` uses the node's name servers. A pod with its own network namespace cannot reach those with
//! a loopback or an IPv6 address, so a resolver of the runtime replaces them.

use std::net::{IpAddr, Ipv4Addr};

use k8s_openapi::api::core::v1 as core;

use crate::spec::podspec::{host_network, name, namespace};

const CLUSTER_DOMAIN: &str = "cluster.local";
const MAX_LABEL_BYTES: usize = 63;
/// Maximum length of a hostname in the Linux kernel, in bytes.
const MAX_HOSTNAME_BYTES: usize = 64;
/// Maximum number of name servers that resolvers read from `resolv.conf`.
const MAX_NAMESERVERS: usize = 3;
/// The kubelet's limits for the DNS search list: the number of entries, and the total length including separating
/// spaces.
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_LIST_BYTES: usize = 2048;
const MAX_DOMAIN_BYTES: usize = 253;

/// Returns the pod's hostname and domain. The domain is empty if the pod has no subdomain.
fn hostname_and_domain(pod: &core::Pod) -> (String, String) {
    let spec = pod.spec.as_ref();
    let text = |of: fn(&core::PodSpec) -> Option<&String>| spec.and_then(of).filter(|text| !text.is_empty());
    if let Some(name) = text(|spec| spec.hostname_override.as_ref()) {
        return (name.clone(), String::new());
    }
    let mut host = text(|spec| spec.hostname.as_ref()).map_or_else(|| name(pod).to_owned(), String::clone);
    host.truncate(MAX_LABEL_BYTES);
    host.truncate(host.trim_end_matches(['-', '.']).len());
    let domain = text(|spec| spec.subdomain.as_ref())
        .map(|subdomain| format!("{subdomain}.{}.svc.{CLUSTER_DOMAIN}", namespace(pod)));
    (host, domain.unwrap_or_default())
}

/// The error for a pod whose FQDN is too long to be its hostname.
#[derive(Debug, thiserror::Error)]
#[error(
    "failed to construct FQDN from pod hostname and cluster domain, FQDN {0} is too long ({MAX_HOSTNAME_BYTES} \
     characters is the max, {length} characters requested)",
    length = .0.len()
)]
pub struct HostnameTooLong(String);

/// Returns the hostname that the pod's processes see.
///
/// # Errors
/// Fails if `setHostnameAsFQDN` is set and the FQDN exceeds the kernel's limit.
pub fn hostname(pod: &core::Pod) -> Result<String, HostnameTooLong> {
    let (host, domain) = hostname_and_domain(pod);
    let whole = pod.spec.as_ref().and_then(|spec| spec.set_hostname_as_fqdn) == Some(true);
    if !whole || domain.is_empty() {
        return Ok(host);
    }
    let whole = format!("{host}.{domain}");
    if whole.len() > MAX_HOSTNAME_BYTES {
        return Err(HostnameTooLong(whole));
    }
    Ok(whole)
}

/// Generates the pod's `/etc/hosts`. A host network pod gets the node's file plus its `hostAliases`, or `None` if it
/// has no aliases. `localhost` names `::1` only if the pod has it, because a server fails to bind it otherwise.
pub fn hosts_file(pod: &core::Pod, addresses: &[IpAddr], has_ipv6_loopback: bool, node_hosts: &str) -> Option<String> {
    let aliases = pod.spec.as_ref().and_then(|spec| spec.host_aliases.as_deref()).unwrap_or_default();
    let mut text = match addresses {
        [_, ..] => {
            let (host, domain) = hostname_and_domain(pod);
            let names = if domain.is_empty() { host } else { format!("{host}.{domain}\t{host}") };
            let own = String::from_iter(addresses.iter().map(|address| format!("{address}\t{names}\n")));
            let ipv6 = if has_ipv6_loopback { "::1\tlocalhost ip6-localhost ip6-loopback\n" } else { "" };
            format!(
                "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n{ipv6}fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n{own}"
            )
        }
        [] if aliases.is_empty() => return None,
        [] => format!("# Kubernetes-managed hosts file (host network).\n{node_hosts}"),
    };
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in aliases {
        text.push_str(&format!("{}\t{}\n", alias.ip, alias.hostnames.clone().unwrap_or_default().join("\t")));
    }
    Some(text)
}

#[derive(Debug, Default, PartialEq, Eq)]
struct ResolvConf {
    servers: Vec<String>,
    searches: Vec<String>,
    /// Resolver options, each as `name` or `name:value`.
    options: Vec<String>,
}

impl ResolvConf {
    /// Parses resolv.conf(5). The last `search` or `domain` line wins, and `options` lines accumulate.
    fn parse(text: &str) -> Self {
        let mut found = Self::default();
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => found.servers.extend(words.next().map(str::to_owned)),
                Some("search" | "domain") => {
                    // glibc ignores a leading dot. musl fails every lookup that reaches an invalid domain.
                    let is_valid =
                        |domain: &&str| domain.split('.').all(|label| (1..=MAX_LABEL_BYTES).contains(&label.len()));
                    found.searches =
                        words.map(|word| word.trim_matches('.')).filter(is_valid).map(str::to_owned).collect();
                }
                Some("options") => found.options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }
        found
    }

    /// Removes duplicates and applies the kubelet's limits. Returns the messages of its `DNSConfigForming` Event.
    fn apply_limits(&mut self) -> Vec<String> {
        for list in [&mut self.servers, &mut self.searches] {
            let mut seen = std::collections::BTreeSet::new();
            list.retain(|one| seen.insert(one.clone()));
        }
        let mut messages = Vec::new();
        let searches = self.searches.len();
        // A line break would start another directive.
        if self.options.extract_if(.., |option| option.contains(char::is_control)).count() > 0 {
            messages.push("Options that contain control characters have been omitted".to_owned());
        }
        // The last value of an option counts.
        let mut names = std::collections::BTreeSet::new();
        self.options.reverse();
        self.options.retain(|option| names.insert(option.split(':').next().map(str::to_owned)));
        self.options.reverse();
        if self.servers.len() > MAX_NAMESERVERS {
            self.servers.truncate(MAX_NAMESERVERS);
            messages.push(format!(
                "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is: {}",
                self.servers.join(" ")
            ));
        }
        self.searches.truncate(MAX_SEARCHES);
        self.searches.retain(|search| search.len() <= MAX_DOMAIN_BYTES);
        while self.searches.join(" ").len() > MAX_SEARCH_LIST_BYTES {
            self.searches.pop();
        }
        if self.searches.len() < searches {
            messages.push(format!(
                "Search Line limits were exceeded, some search paths have been omitted, the applied search line is: {}",
                self.searches.join(" ")
            ));
        }
        messages
    }

    fn add(&mut self, config: &core::PodDNSConfig) {
        self.servers.extend(config.nameservers.iter().flatten().cloned());
        self.searches.extend(config.searches.iter().flatten().cloned());
        for option in config.options.iter().flatten() {
            let name = option.name.clone().unwrap_or_default();
            let value = option.value.as_deref().filter(|value| !value.is_empty());
            self.options.push(value.map_or_else(|| name.clone(), |value| format!("{name}:{value}")));
        }
    }

    fn render(&self) -> String {
        let line = |word: &str, rest: &[String]| match rest {
            [] => String::new(),
            rest => format!("{word} {}\n", rest.join(" ")),
        };
        let servers: String = self.servers.iter().map(|server| format!("nameserver {server}\n")).collect();
        format!("{}{servers}{}", line("search", &self.searches), line("options", &self.options))
    }
}

/// Generates the pod's `/etc/resolv.conf`, plus a warning if entries were omitted. Returns `None` if the runtime's
/// default file is sufficient. `fallback` replaces the node's name servers that the pod cannot reach.
pub fn resolv_conf(
    pod: &core::Pod,
    node_resolv_conf: &str,
    cluster: Option<std::net::IpAddr>,
    fallback: &str,
) -> Option<(String, Option<String>)> {
    let spec = pod.spec.as_ref()?;
    let specified = spec.dns_config.clone();
    let is_policy_none = spec.dns_policy.as_deref() == Some("None");
    let has_dns_config = specified.as_ref().is_some_and(|config| *config != core::PodDNSConfig::default());
    let cluster = cluster.filter(|_| match spec.dns_policy.as_deref() {
        Some("ClusterFirst") | None => !host_network(pod),
        Some(other) => other == "ClusterFirstWithHostNet",
    });
    // The runtime's own file may name its resolver and set `ndots:0`.
    let inherits = spec.dns_policy.as_deref() == Some("Default") && !host_network(pod);
    if !is_policy_none && !has_dns_config && !inherits && cluster.is_none() {
        return None;
    }
    let mut resolver = if is_policy_none { ResolvConf::default() } else { ResolvConf::parse(node_resolv_conf) };
    if let Some(server) = cluster {
        let own = [&format!("{}.svc.", namespace(pod)), "svc.", ""].map(|below| format!("{below}{CLUSTER_DOMAIN}"));
        resolver.searches.splice(..0, own);
        (resolver.servers, resolver.options) = (vec![server.to_string()], vec!["ndots:5".to_owned()]);
    } else if !is_policy_none && !host_network(pod) {
        let is_reachable =
            |server: &str| server.parse::<Ipv4Addr>().is_ok_and(|ip| !ip.is_loopback() && !ip.is_unspecified());
        for server in resolver.servers.iter_mut().filter(|server| !is_reachable(server.as_str())) {
            fallback.clone_into(server);
        }
        if resolver.servers.is_empty() {
            resolver.servers.push(fallback.to_owned());
        }
    }
    resolver.add(&specified.unwrap_or_default());
    let left_out = Some(resolver.apply_limits().join("; ")).filter(|message| !message.is_empty());
    Some((resolver.render(), left_out))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> core::Pod {
        let mut pod: core::Pod = serde_json::from_value(
            json!({"metadata": {"name": "web-1", "namespace": "shop"}, "spec": {"containers": []}}),
        )
        .expect("a pod");
        let mut whole = serde_json::to_value(pod.spec.take()).expect("JSON");
        whole.as_object_mut().expect("an object").extend(spec.as_object().expect("an object").clone());
        pod.spec = serde_json::from_value(whole).expect("a spec");
        pod
    }

    #[test]
    fn hostname_and_hosts_entry_follow_the_pod_spec() {
        let long = "a".repeat(50);
        for (spec, expected, line) in [
            (json!({}), Ok("web-1"), "10.1.0.5\tweb-1"),
            (json!({"hostname": "db"}), Ok("db"), "10.1.0.5\tdb"),
            (json!({"subdomain": "sql"}), Ok("web-1"), "10.1.0.5\tweb-1.sql.shop.svc.cluster.local\tweb-1"),
            (
                json!({"subdomain": "sql", "setHostnameAsFQDN": true}),
                Ok("web-1.sql.shop.svc.cluster.local"),
                "web-1.sql.shop",
            ),
            (json!({"hostnameOverride": "a.example", "subdomain": "sql"}), Ok("a.example"), "10.1.0.5\ta.example\n"),
            (json!({"setHostnameAsFQDN": true}), Ok("web-1"), "10.1.0.5\tweb-1\n"),
            (json!({"hostname": format!("{}-x", "a".repeat(62))}), Ok("a".repeat(62).as_str()), ""),
            (
                json!({"hostname": long, "subdomain": "sql", "setHostnameAsFQDN": true}),
                Err("is too long (64 characters is the max, 77 characters requested)"),
                "",
            ),
        ] {
            let pod = pod(spec.clone());
            match expected {
                Ok(expected) => assert_eq!(hostname(&pod).expect("a hostname"), expected, "{spec}"),
                Err(reason) => {
                    assert!(hostname(&pod).is_err_and(|reported| reported.to_string().contains(reason)), "{spec}")
                }
            }
            let hosts = hosts_file(&pod, &[[10, 1, 0, 5].into()], true, "").expect("a file");
            assert!(hosts.contains(line), "{hosts}");
        }
    }

    #[test]
    fn localhost_names_only_addresses_that_the_pod_has() {
        for has_ipv6 in [true, false] {
            let hosts = hosts_file(&pod(json!({})), &[[10, 1, 0, 5].into()], has_ipv6, "").expect("a file");
            assert!(hosts.contains("\n127.0.0.1\tlocalhost\n"));
            assert_eq!(hosts.contains("\n::1\tlocalhost"), has_ipv6);
        }
    }

    #[test]
    fn the_hostname_has_an_entry_for_each_family() {
        let addresses: [IpAddr; 2] = ["10.1.0.5", "fd00::5"].map(|ip| ip.parse().expect("an address"));
        let hosts = hosts_file(&pod(json!({"hostname": "db"})), &addresses, true, "").expect("a file");
        assert!(hosts.ends_with("\n10.1.0.5\tdb\nfd00::5\tdb\n"), "{hosts}");
    }

    #[test]
    fn host_aliases_are_appended_to_the_hosts_file() {
        let aliases = pod(json!({"hostAliases": [{"ip": "192.0.2.1", "hostnames": ["a", "b.example"]}]}));
        let added = "\n# Entries added by HostAliases.\n192.0.2.1\ta\tb.example\n";
        assert!(hosts_file(&aliases, &[Ipv4Addr::LOCALHOST.into()], true, "").expect("a file").ends_with(added));
        let on_host = hosts_file(&aliases, &[], true, "10.0.0.1 node\n").expect("a file");
        assert_eq!(on_host, format!("# Kubernetes-managed hosts file (host network).\n10.0.0.1 node\n{added}"));
        assert_eq!(hosts_file(&pod(json!({})), &[], true, "10.0.0.1 node\n"), None);
    }

    #[test]
    fn resolv_conf_follows_dns_policy_and_config() {
        let node = "# a comment\nnameserver 10.0.0.53\nsearch example.com\noptions ndots:2 rotate\n";
        let config = json!({"nameservers": ["192.0.2.1"], "searches": ["shop.example", "example.com"], "options": [{"name": "ndots", "value": "5"}, {"name": "edns0"}]});
        for (spec, expected) in [
            (json!({"dnsPolicy": "ClusterFirst", "hostNetwork": true, "dnsConfig": {}}), None),
            (
                json!({"dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": true}),
                Some(
                    "search shop.svc.cluster.local svc.cluster.local cluster.local example.com\nnameserver 10.96.0.10\noptions ndots:5\n",
                ),
            ),
            (
                json!({"dnsPolicy": "None", "dnsConfig": config}),
                Some("search shop.example example.com\nnameserver 192.0.2.1\noptions ndots:5 edns0\n"),
            ),
            (
                json!({"dnsPolicy": "Default", "dnsConfig": config}),
                Some(
                    "search example.com shop.example\nnameserver 10.0.0.53\nnameserver 192.0.2.1\noptions rotate ndots:5 edns0\n",
                ),
            ),
            (
                json!({"dnsPolicy": "Default", "hostNetwork": true, "dnsConfig": {"options": [{"name": "edns0"}]}}),
                Some("search example.com\nnameserver 10.0.0.53\noptions ndots:2 rotate edns0\n"),
            ),
        ] {
            let made = resolv_conf(&pod(spec.clone()), node, Some([10, 96, 0, 10].into()), "127.0.0.11");
            assert_eq!(made.as_ref().map(|(text, _)| text.as_str()), expected, "{spec}");
            assert!(made.is_none_or(|(_, left_out)| left_out.is_none()));
        }
        let many = json!({"dnsConfig": {"nameservers": ["192.0.2.1", "192.0.2.2", "192.0.2.3"]}});
        let (text, left_out) = resolv_conf(&pod(many), node, None, "127.0.0.11").expect("a file");
        assert!(
            !text.contains("192.0.2.3")
                && left_out.is_some_and(|reported| reported.ends_with("10.0.0.53 192.0.2.1 192.0.2.2"))
        );
    }

    #[test]
    fn unusual_node_resolv_conf_yields_a_valid_pod_file() {
        let default = pod(json!({"dnsPolicy": "Default"}));
        for (node, expected) in [
            (
                "nameserver 127.0.0.53\nsearch .\noptions edns0\noptions use-vc",
                "nameserver 127.0.0.11\noptions edns0 use-vc\n",
            ),
            (
                "nameserver fe80::1%eth0\nnameserver ::1\nnameserver 192.0.2.1",
                "nameserver 127.0.0.11\nnameserver 192.0.2.1\n",
            ),
            ("search .corp.example a..b my_lan. my_lan # note", "search corp.example my_lan\nnameserver 127.0.0.11\n"),
            ("search a\ndomain b\nnameserver 192.0.2.1;note", "search b\nnameserver 192.0.2.1\n"),
        ] {
            assert_eq!(resolv_conf(&default, node, None, "127.0.0.11"), Some((expected.to_owned(), None)), "{node}");
        }
        for (label, kept) in [("a".to_owned(), 32), (format!("{0}.{0}", "a".repeat(60)), 18)] {
            let node = format!("search {}", Vec::from_iter((10..50).map(|n| format!("{n}.{label}"))).join(" "));
            let (text, event) =
                resolv_conf(&pod(json!({})), &node, Some([10, 96, 0, 10].into()), "127.0.0.11").expect("a file");
            assert_eq!(text.lines().next().map(|line| line.split(' ').count() - 1), Some(kept));
            assert!(event.is_some_and(|message| message.starts_with("Search Line limits were exceeded")));
        }
    }

    #[test]
    fn an_option_cannot_add_a_line() {
        let options = json!([{"name": "a\nnameserver 192.0.2.9"}, {"name": "ndots", "value": "2"}]);
        let spec = json!({"dnsPolicy": "None", "dnsConfig": {"options": options}});
        let (text, event) = resolv_conf(&pod(spec), "", None, "127.0.0.11").expect("a file");
        assert_eq!((text.as_str(), event.is_some()), ("options ndots:2\n", true));
    }
}
