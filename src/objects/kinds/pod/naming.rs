//! What a pod says of its own name and of how it finds others by theirs, with Kubernetes' messages.

use super::validate::each;
use crate::kinds::address;
use crate::{At, Errors, names};

/// What the kernel keeps of a host's name.
const HOSTNAME_MAX: usize = 64;
const NAMESERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
/// With a space between two.
const SEARCHES_LENGTH_MAX: usize = 2048;

pub(super) fn validate(spec: &At<'_>, errors: &mut Errors) {
    let subdomain = spec.field("subdomain");
    if !subdomain.is_empty() {
        each(&subdomain, names::label(subdomain.text()), errors);
    }
    hostname_override(spec, errors);
    for alias in spec.field("hostAliases").items() {
        address::any(&alias.field("ip"), errors);
        for name in alias.field("hostnames").items() {
            each(&name, names::subdomain(name.text()), errors);
        }
    }
    dns(spec, errors);
}

fn hostname_override(spec: &At<'_>, errors: &mut Errors) {
    let name = spec.field("hostnameOverride");
    if !name.is_set() {
        return;
    }
    for field in ["setHostnameAsFQDN", "hostNetwork"] {
        if spec.field(field).bool() {
            errors.push(name.forbidden(format!("may not be specified when {field} is true")));
        }
    }
    each(&name, names::subdomain(name.text()), errors);
    if name.text().len() > HOSTNAME_MAX {
        errors.push(name.too_long(HOSTNAME_MAX));
    }
}

fn dns(spec: &At<'_>, errors: &mut Errors) {
    let config = spec.field("dnsConfig");
    let (servers, searches) = (config.field("nameservers"), config.field("searches"));
    if spec.field("dnsPolicy").text() == "None" && servers.is_empty() {
        errors.push(if config.is_set() {
            servers.required("must provide at least one DNS nameserver when `dnsPolicy` is None")
        } else {
            config.required("must provide `dnsConfig` when `dnsPolicy` is None")
        });
    }
    if servers.len() > NAMESERVERS_MAX {
        errors.push(servers.invalid(format!("must not have more than {NAMESERVERS_MAX} nameservers")));
    }
    for server in servers.items() {
        address::any(&server, errors);
    }
    if searches.len() > SEARCHES_MAX {
        errors.push(searches.invalid(format!("must not have more than {SEARCHES_MAX} search paths")));
    }
    let length: usize = searches.items().map(|search| search.text().len() + 1).sum();
    if length > SEARCHES_LENGTH_MAX + 1 {
        errors.push(searches.invalid(format!(
            "must not have more than {SEARCHES_LENGTH_MAX} characters (including spaces) in the search list"
        )));
    }
    for search in searches.items().filter(|search| search.text() != ".") {
        let name = search.text();
        let name = name.strip_suffix('.').unwrap_or(name);
        if !is_search_domain(name) {
            each(&search, names::subdomain(name), errors);
        }
    }
    for option in config.field("options").items() {
        if option.field("name").is_empty() {
            errors.push(option.required("must not be empty"));
        }
    }
}

/// Kubernetes' `IsDNS1123SubdomainWithUnderscore`: a label may also begin with one underscore, and have more inside.
fn is_search_domain(name: &str) -> bool {
    let plain = name.split('.').map(|label| label.strip_prefix('_').unwrap_or(label).replace('_', "-"));
    names::subdomain(&Vec::from_iter(plain).join(".")).is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_and_resolvers() {
        for (spec, expected) in [
            (json!({"subdomain": "db", "hostAliases": [{"ip": "10.0.0.1", "hostnames": ["a.example"]}]}), ""),
            (
                json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["192.0.2.1"], "searches": ["x.example.", ".", "_sip.my_lan"], "options": [{"name": "edns0"}]}}),
                "",
            ),
            (json!({"hostnameOverride": "a.b.example"}), ""),
            (json!({"subdomain": "a.b"}), "spec.subdomain: Invalid value: \"a.b\": must not contain dots"),
            (
                json!({"hostnameOverride": "a", "hostNetwork": true}),
                "spec.hostnameOverride: Forbidden: may not be specified when hostNetwork is true",
            ),
            (json!({"hostnameOverride": "a".repeat(65).as_str()}), "spec.hostnameOverride: "),
            (
                json!({"hostAliases": [{"ip": "x"}]}),
                "spec.hostAliases[0].ip: Invalid value: \"x\": must be a valid IP address",
            ),
            (
                json!({"hostAliases": [{"ip": "::1", "hostnames": ["A"]}]}),
                "spec.hostAliases[0].hostnames[0]: Invalid value: \"A\"",
            ),
            (
                json!({"dnsPolicy": "None"}),
                "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None",
            ),
            (
                json!({"dnsPolicy": "None", "dnsConfig": {"searches": ["x"]}}),
                "spec.dnsConfig.nameservers: Required value: must provide at least one",
            ),
            (
                json!({"dnsConfig": {"nameservers": ["::1", "::2", "::3", "::4"]}}),
                "must not have more than 3 nameservers",
            ),
            (
                json!({"dnsConfig": {"options": [{"value": "1"}]}}),
                "spec.dnsConfig.options[0]: Required value: must not be empty",
            ),
        ] {
            let mut errors = Errors::default();
            validate(&At::new("spec", &spec), &mut errors);
            let said: Vec<String> = errors.iter().map(ToString::to_string).collect();
            let fits =
                if expected.is_empty() { said.is_empty() } else { said.iter().any(|one| one.contains(expected)) };
            assert!(fits, "{expected:?}, not {said:?}");
        }
    }
}
