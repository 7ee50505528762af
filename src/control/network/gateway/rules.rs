//! Translates the rules of a route, and resolves their backends.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};
use objects::typed::{items, text};
use routing::{Backend, Filter, Port, Route, Rule, Timeouts, WeightedBackend};
use serde_json::json;
use state::Key;

use super::fields::{Field, MAX_ITEMS};
use super::matches::Matches;
use super::references::{self, Resolver};
use super::status::Problem;
use super::types::RouteTimeouts;
use super::{RouteKind, filters};

const MAX_WEIGHT: u32 = 1_000_000;
/// Maximum number of parts of a duration; `1m30s` has two.
const MAX_DURATION_PARTS: usize = 4;
/// Maximum number of digits in one part of a duration.
const MAX_DURATION_DIGITS: usize = 5;
/// The longest duration, `99999h59m59s999ms`.
const MAX_DURATION_MS: u64 = 100_000 * 3_600_000 - 1;
/// The units of a duration. `ms` precedes its prefix `m`.
const UNITS_MS: [(&str, u64); 4] = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];

/// The translated rules of a route.
#[derive(Default)]
pub struct Rules {
    /// One route for each rule, including the closed ones.
    pub routes: Vec<Route>,
    /// One problem for each closed rule.
    pub invalid: Vec<Problem>,
    /// The first reference that cannot be resolved.
    pub unresolved: Option<Problem>,
    /// The Services that can be used.
    pub services: BTreeSet<Key>,
}

/// Translates `spec.rules`. A `rejection` of the whole route closes them all.
pub fn translate(resolver: &mut Resolver<'_>, kind: RouteKind, list: &Field<'_>, rejection: Option<&Problem>) -> Rules {
    let default = json!({});
    let mut items: Vec<Field<'_>> = list.items(MAX_ITEMS);
    if kind == RouteKind::Http && !list.is_set() {
        items.push(Field { value: &default, path: list.path.clone() });
    }

    let mut translator = Translator { resolver, kind, rules: Rules::default() };
    let mut matches = Matches::default();
    for item in items {
        let (rules, problem) = matches.translate(&item.at("matches"), kind);
        let route = match (rejection.cloned().or(problem), translator.action(&item, &rules)) {
            (None, Ok(route)) => route,
            (Some(problem), _) | (None, Err(problem)) => translator.close(problem),
        };
        translator.rules.routes.push(Route { rules, ..route });
    }
    translator.rules
}

struct Translator<'a, 'state> {
    resolver: &'a mut Resolver<'state>,
    kind: RouteKind,
    rules: Rules,
}

impl Translator<'_, '_> {
    fn close(&mut self, problem: Problem) -> Route {
        let filters = vec![Filter::Invalid { reason: problem.message.clone() }];
        self.rules.invalid.push(problem);
        Route { filters, ..Route::default() }
    }

    /// Returns what a rule does with the requests that satisfy its `matches`.
    fn action(&mut self, rule: &Field<'_>, matches: &[Rule]) -> Result<Route, Problem> {
        // All references are resolved first, so that `ResolvedRefs` is right for a closed rule too.
        let references = rule.at("backendRefs").list(MAX_ITEMS)?;
        let backends = Vec::from_iter(references.iter().map(|reference| self.backend(reference, matches)));
        let filters = self.filters(&rule.at("filters"), matches)?;

        rule.check_members(match self.kind {
            RouteKind::Http => &["name", "backendRefs", "matches", "filters", "timeouts"],
            RouteKind::Grpc => &["name", "backendRefs", "matches", "filters"],
            RouteKind::Tls => &["name", "backendRefs"],
        })?;
        Ok(Route {
            backends: backends.into_iter().collect::<Result<_, _>>()?,
            filters,
            timeouts: rule.at("timeouts").optional(timeouts)?.unwrap_or_default(),
            ..Route::default()
        })
    }

    fn filters(&mut self, list: &Field<'_>, matches: &[Rule]) -> Result<Vec<Filter>, Problem> {
        if let Some(item) = list.items(MAX_ITEMS).iter().find(|item| item.value["type"] == "ExtensionRef") {
            self.rules.unresolved.get_or_insert(item.problem("InvalidKind", "hactl has no extension filters"));
        }
        filters::translate(list, self.kind, matches)
    }

    fn backend(&mut self, reference: &Field<'_>, matches: &[Rule]) -> Result<WeightedBackend, Problem> {
        let target = self.resolve(reference).map_err(|problem| self.rules.unresolved.get_or_insert(problem)).ok();
        reference.check_members(&["group", "kind", "namespace", "name", "port", "weight", "filters"])?;

        let field = reference.at("weight");
        let weight = field.optional(Field::decode::<u32>)?.unwrap_or(1);
        field.require(weight <= MAX_WEIGHT, format_args!("must be at most {MAX_WEIGHT}"))?;
        Ok(WeightedBackend { weight, target, filters: self.filters(&reference.at("filters"), matches)? })
    }

    fn resolve(&mut self, reference: &Field<'_>) -> Result<Backend, Problem> {
        let key = references::target(reference.value, "", "Service", self.resolver.namespace);
        let key = key.ok_or_else(|| reference.problem("InvalidKind", "must name a Service"))?;
        self.resolver.check_grant("Service", &key, &reference.path)?;

        let service = format!("{}/{}", key.namespace, key.name);
        let problem = |reason, message: &str| reference.problem(reason, format!("the Service {service} {message}"));
        let missing = || problem("BackendNotFound", "does not exist");
        let stored = self.resolver.get(&key).ok_or_else(missing)?;
        let decoded =
            self.resolver.cache.get(&key, "", || (references::spec::<ServiceSpec>(stored), stored.body.len()));
        let spec = (*decoded).as_ref().ok_or_else(missing)?;
        // It could name any host, and so get around ReferenceGrants and NetworkPolicies (CVE-2021-25740).
        if text(&spec.type_) == "ExternalName" {
            return Err(problem("UnsupportedValue", "has the type ExternalName"));
        }

        let number = reference.at("port").port()?;
        let mut ports = items(&spec.ports).iter().filter(|port| port.port == i32::from(number)).peekable();
        if ports.peek().is_none() {
            return Err(problem("BackendNotFound", &format!("has no port {number}")));
        }
        if !ports.any(|port| is_supported(port, self.kind)) {
            return Err(problem("UnsupportedProtocol", &format!("has an unsupported protocol on port {number}")));
        }

        self.rules.services.insert(key);
        Ok(Backend { service, port: Port::Number(number.into()) })
    }
}

/// An `appProtocol` that Kubernetes does not define is only a hint, as it is for an Ingress.
fn is_supported(port: &ServicePort, kind: RouteKind) -> bool {
    let standard = text(&port.app_protocol).strip_prefix("kubernetes.io/");
    let is_http = matches!(standard, None | Some("h2c" | "ws" | "wss"));
    matches!(text(&port.protocol), "" | "TCP") && (is_http || kind == RouteKind::Tls)
}

fn timeouts(field: &Field<'_>) -> Result<Timeouts, Problem> {
    field.decode::<RouteTimeouts>()?;
    Ok(Timeouts {
        request_ms: field.at("request").optional(duration_ms)?,
        backend_ms: field.at("backendRequest").optional(duration_ms)?,
        ..Timeouts::default()
    })
}

fn duration_ms(field: &Field<'_>) -> Result<u64, Problem> {
    parse_duration_ms(field.text()).ok_or_else(|| field.unsupported("must be a duration such as 1m30s or 500ms"))
}

/// Parses a duration of GEP-2257, which is a subset of Go's format.
fn parse_duration_ms(mut text: &str) -> Option<u64> {
    let mut total_ms = 0;
    for _ in 0..MAX_DURATION_PARTS {
        let digits = text.bytes().take(MAX_DURATION_DIGITS).take_while(u8::is_ascii_digit).count();
        let (number, rest) = text.split_at(digits);
        let (unit, unit_ms) = UNITS_MS.into_iter().find(|(unit, _)| rest.starts_with(unit))?;
        total_ms += number.parse::<u64>().ok()? * unit_ms;

        text = &rest[unit.len()..];
        if text.is_empty() {
            return if total_ms <= MAX_DURATION_MS { Some(total_ms) } else { None };
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::parse_duration_ms;

    #[test]
    fn durations_follow_gep_2257() {
        for (text, expected_ms) in
            [("0s", 0), ("00060m", 3_600_000), ("1ms1m1ms", 60_002), ("99999h59m59s999ms", 359_999_999_999)]
        {
            assert_eq!(parse_duration_ms(text), Some(expected_ms), "{text}");
        }
        for text in ["", "0", "s", "1m1", "1d", "1us", "1.5s", "-1s", "+1s", "100000s", "1s1s1s1s1s", "99999h60m"] {
            assert_eq!(parse_duration_ms(text), None, "{text}");
        }
    }
}
