//! Request metrics, with the names and labels of kube-apiserver, so that existing dashboards and alerting rules work.
//!
//! **Invariant:** every label value comes from a fixed set or the kind registry; client input never becomes a
//! label value.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use metrics::{Counter, Gauge, Histogram, Label};
use objects::{Kind, ServedKindSet};
use parking_lot::RwLock;

use crate::health::exposition::HealthCheckCounters;
use crate::health::object_metrics::OBJECT_METRICS;
use crate::metrics_api::usage;
use crate::request::negotiate;
use crate::request::query::{self, QueryParams};
use crate::request::route::{RequestInfo, ResourceRequestInfo};

/// The subresources that open a connection to a node. Their requests get the verb label `CONNECT`.
const CONNECT_SUBRESOURCES: &[&str] = &["attach", "exec", "log", "portforward", "proxy"];
/// The non-resource paths that get their own label value.
const PROBE_PATHS: &[&str] = &["/healthz", "/livez", "/readyz"];

/// The label values that identify the metric series of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RequestMetricLabels<'a> {
    verb: &'static str,
    dry_run: &'static str,
    group: Cow<'a, str>,
    version: Cow<'a, str>,
    resource: Cow<'a, str>,
    subresource: &'static str,
    scope: &'static str,
    /// Whether a CustomResourceDefinition defines the resource. It is not a label.
    is_custom: bool,
}

impl<'a> RequestMetricLabels<'a> {
    /// Derives the metric labels of a request.
    pub fn from_request(
        kinds: &'a ServedKindSet,
        route: &RequestInfo,
        method: &Method,
        query: Option<&QueryParams>,
        headers: &HeaderMap,
    ) -> Self {
        let dry_run = match query.map(|query| query::parse_dry_run(query.all("dryRun"))) {
            None | Some(Ok(false)) => "",
            Some(Ok(true)) => "All",
            Some(Err(_)) => "invalid",
        };
        let series = match route {
            RequestInfo::NonResource { path, .. } => {
                let probe = PROBE_PATHS.iter().find(|probe| **probe == path.trim_end_matches('/'));
                Self { subresource: probe.copied().unwrap_or_default(), ..Self::default() }
            }
            RequestInfo::Resource(resource) => Self::from_resource(kinds, resource),
        };
        let verb = match *method {
            _ if CONNECT_SUBRESOURCES.contains(&series.subresource) => "CONNECT",
            _ if matches!(route, RequestInfo::Resource(resource) if resource.verb == "watch") => "WATCH",
            Method::GET | Method::HEAD if matches!(series.scope, "" | "resource") => "GET",
            Method::GET | Method::HEAD => "LIST",
            Method::PATCH if negotiate::content_type(headers) == "application/apply-patch+yaml" => "APPLY",
            Method::PATCH => "PATCH",
            Method::POST => "POST",
            Method::PUT => "PUT",
            Method::DELETE => "DELETE",
            _ => "other",
        };
        Self { verb, dry_run, ..series }
    }

    /// Drops the labels by which anonymous clients could create thousands of series.
    pub fn without_resource(self) -> Self {
        let probe = if self.resource.is_empty() { self.subresource } else { "" };
        Self { verb: self.verb, subresource: probe, ..Self::default() }
    }

    /// Derives the metric labels of a resource request. They are empty for a resource that is not served.
    fn from_resource(kinds: &'a ServedKindSet, request: &ResourceRequestInfo) -> Self {
        let ResourceRequestInfo { group, version, resource: plural, subresource, .. } = request;
        let stored = kinds.by_version(group, version, plural);
        let is_custom = stored.is_some_and(|(kind, _)| kind.is_custom());
        let served = if let Some((kind, view)) = stored {
            let (group, version) = view.map_or((&*kind.group, &*kind.version), |view| (view.group, view.version));
            Some((group, version, &*kind.plural, subresource_label(kind, subresource)))
        } else if let Some(review) = kinds.review(group, version, plural) {
            Some((review.group, review.version, review.plural, ""))
        } else {
            let known = usage::MetricsApiResource::ALL.into_iter().find(|known| known.plural() == plural);
            known
                .filter(|_| group == usage::GROUP && version == usage::VERSION)
                .map(|known| (usage::GROUP, usage::VERSION, known.plural(), ""))
        };
        let Some((group, version, resource, subresource)) = served else { return Self::default() };
        let scope = match () {
            () if !request.name.is_empty() || request.verb == "create" => "resource",
            () if !request.namespace.is_empty() => "namespace",
            () => "cluster",
        };
        let [group, version, resource] = [group, version, resource].map(Cow::Borrowed);
        Self { group, version, resource, subresource, scope, is_custom, ..Self::default() }
    }

    fn into_owned(self) -> RequestMetricLabels<'static> {
        let Self { verb, dry_run, group, version, resource, subresource, scope, is_custom } = self;
        let [group, version, resource] = [group, version, resource].map(|value| Cow::Owned(value.into_owned()));
        RequestMetricLabels { verb, dry_run, group, version, resource, subresource, scope, is_custom }
    }

    /// Calls `create`, which registers series with these labels. Those of a custom resource end with its definition.
    fn register<T>(&self, create: impl FnOnce() -> T) -> T {
        if !self.is_custom {
            return create();
        }
        let name = format!("{}.{}", self.resource, self.group);
        OBJECT_METRICS.with_owner(&control::registry::definition_key(&name), &name, create)
    }

    /// Returns the common labels of a request, followed by the metric-specific labels in `more`.
    fn labels(&self, more: &[(&'static str, String)]) -> Vec<Label> {
        let fixed = [
            ("verb", self.verb),
            ("group", &*self.group),
            ("version", &*self.version),
            ("resource", &*self.resource),
            ("subresource", self.subresource),
            ("scope", self.scope),
            ("component", "apiserver"),
        ];
        let fixed = fixed.into_iter().map(|(name, value)| Label::new(name, value.to_owned()));
        fixed.chain(more.iter().map(|(name, value)| Label::new(*name, value.clone()))).collect()
    }
}

fn subresource_label(kind: &Kind, request: &str) -> &'static str {
    let fixed = kind.subresources.iter().map(|subresource| subresource.name).chain(["scale", "status"]);
    fixed.into_iter().find(|name| *name == request).unwrap_or_default()
}

/// Counts one open watch in `apiserver_longrunning_requests` until it is dropped.
pub struct WatchGuard(Gauge);

impl WatchGuard {
    /// Increments the gauge of open watches for the requested resource.
    pub fn new(kinds: &ServedKindSet, request: &ResourceRequestInfo) -> Self {
        let series = RequestMetricLabels { verb: "WATCH", ..RequestMetricLabels::from_resource(kinds, request) };
        let gauge = series.register(|| metrics::gauge!("apiserver_longrunning_requests", series.labels(&[])));
        gauge.increment(1.0);
        Self(gauge)
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// The counters and latency histograms of completed requests. Metric handles are cached per label set and status code.
#[derive(Default)]
pub struct RequestMetrics {
    handles: RwLock<HandleCache>,
    /// The gauges of mutating and of read-only requests in flight.
    inflight: OnceLock<[Gauge; 2]>,
    /// The results of the health endpoints, for `/metrics/slis`.
    pub health_checks: HealthCheckCounters,
}

#[derive(Default)]
struct HandleCache {
    /// The generation of [`OBJECT_METRICS`] in which the handles of custom resources are valid.
    generation: u64,
    by_series: HashMap<(RequestMetricLabels<'static>, u16), RequestMetricHandles>,
}

/// Counts one request in `apiserver_current_inflight_requests` until it is dropped.
pub struct InflightGuard<'a>(&'a Gauge);

impl Drop for InflightGuard<'_> {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

struct RequestMetricHandles {
    total: Counter,
    /// Counts requests that the server gave up to protect itself. It does nothing for other status codes.
    terminations: Counter,
    seconds: Histogram,
    /// Request latency under the name that SLO rules read. It equals `seconds`: unlike in Kubernetes, it includes the
    /// time spent in admission webhooks.
    sli_seconds: Histogram,
}

impl RequestMetrics {
    /// Counts a request as in flight. The caller drops the guard with the response's headers, so open watches and
    /// streams do not count.
    pub fn begin(&self, method: &Method) -> InflightGuard<'_> {
        let gauge = |kind: &'static str| metrics::gauge!("apiserver_current_inflight_requests", "request_kind" => kind);
        let [mutating, read_only] = self.inflight.get_or_init(|| ["mutating", "readOnly"].map(gauge));
        let gauge = if method.is_safe() { read_only } else { mutating };
        gauge.increment(1.0);
        InflightGuard(gauge)
    }

    /// Records the status code and latency of a completed request.
    pub fn record(&self, series: RequestMetricLabels<'_>, status: StatusCode, elapsed: Duration) {
        // A proxied backend may return any status code, so unknown codes share one label value.
        let code = if status.canonical_reason().is_some() { status.as_u16() } else { 0 };
        let verb = series.verb;
        let key = (series, code);
        let guard = self.handles.read();
        // Shortening the lifetime of the keys allows a lookup without copying the labels.
        let known: &HashMap<(RequestMetricLabels<'_>, u16), RequestMetricHandles> = &guard.by_series;
        if guard.generation == OBJECT_METRICS.generation()
            && let Some(handles) = known.get(&key)
        {
            return handles.record(verb, elapsed);
        }
        drop(guard);
        let mut all = self.handles.write();
        let generation = OBJECT_METRICS.generation();
        if all.generation != generation {
            all.generation = generation;
            all.by_series.retain(|(series, _), _| !series.is_custom);
        }
        let entry = all.by_series.entry((key.0.into_owned(), code));
        let handles =
            entry.or_insert_with_key(|(series, _)| series.register(|| RequestMetricHandles::new(series, code)));
        handles.record(verb, elapsed);
    }
}

impl RequestMetricHandles {
    fn new(series: &RequestMetricLabels<'_>, code: u16) -> Self {
        let dry_run = ("dry_run", series.dry_run.to_owned());
        let coded = series.labels(&[dry_run.clone(), ("code", code.to_string())]);
        // An eviction's 429 comes from a PodDisruptionBudget, and the status of a proxied request from its backend.
        let is_terminated = matches!(code, 429 | 504) && series.verb != "CONNECT" && series.subresource != "eviction";
        let terminations = if is_terminated {
            metrics::counter!("apiserver_request_terminations_total", series.labels(&[("code", code.to_string())]))
        } else {
            Counter::noop()
        };
        Self {
            terminations,
            total: metrics::counter!("apiserver_request_total", coded),
            seconds: metrics::histogram!("apiserver_request_duration_seconds", series.labels(&[dry_run])),
            sli_seconds: metrics::histogram!("apiserver_request_sli_duration_seconds", series.labels(&[])),
        }
    }

    fn record(&self, verb: &str, elapsed: Duration) {
        self.total.increment(1);
        self.terminations.increment(1);
        // A watch is long-running, so its latency is not recorded.
        if verb != "WATCH" {
            self.seconds.record(elapsed.as_secs_f64());
            self.sli_seconds.record(elapsed.as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use http::header;

    use super::*;

    #[test]
    fn series_of_a_custom_resource_end_with_its_definition_and_can_start_again() {
        let new_recorder = || metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        OBJECT_METRICS.install(new_recorder);
        let process = new_recorder().handle();
        let requests = RequestMetrics::default();
        let series = RequestMetricLabels {
            group: "deleted.test".into(),
            resource: "things".into(),
            is_custom: true,
            ..Default::default()
        };
        for _ in 0..2 {
            requests.record(series.clone(), StatusCode::OK, Duration::ZERO);
            assert!(OBJECT_METRICS.render(&process).contains("deleted.test"));
            OBJECT_METRICS.run_upkeep(&|owner| owner.name != "things.deleted.test");
            assert!(!OBJECT_METRICS.render(&process).contains("deleted.test"));
        }
        requests.record(RequestMetricLabels::default(), StatusCode::OK, Duration::ZERO);
        assert_eq!(requests.handles.read().by_series.len(), 1);
    }

    #[test]
    fn anonymous_requests_name_no_resource() {
        let series = |path| {
            let route = RequestInfo::parse(&Method::GET, path, false);
            RequestMetricLabels::from_request(ServedKindSet::builtin(), &route, &Method::GET, None, &HeaderMap::new())
                .without_resource()
        };
        assert_eq!(series("/api/v1/namespaces/a/pods/p/status"), series("/api/v1/nodes/n"));
        assert_eq!(series("/readyz").subresource, "/readyz");
    }

    #[test]
    fn requests_are_labelled_as_in_kubernetes() {
        const POD: &str = "/api/v1/namespaces/a/pods/p";
        for (method, target, want) in [
            ("GET", POD, "GET /v1 pods/ resource "),
            ("GET", "/api/v1/namespaces/a/pods", "LIST /v1 pods/ namespace "),
            ("GET", "/api/v1/pods?watch=1", "WATCH /v1 pods/ cluster "),
            ("POST", "/apis/apps/v1/namespaces/a/deployments?dryRun=All", "POST apps/v1 deployments/ resource All"),
            ("PUT", "/apis/apps/v1/namespaces/a/deployments/d/scale", "PUT apps/v1 deployments/scale resource "),
            ("PATCH", &format!("{POD}?dryRun=x"), "APPLY /v1 pods/ resource invalid"),
            ("DELETE", "/api/v1/namespaces/a/pods", "DELETE /v1 pods/ namespace "),
            ("GET", &format!("{POD}/log"), "CONNECT /v1 pods/log resource "),
            ("POST", &format!("{POD}/exec"), "CONNECT /v1 pods/exec resource "),
            ("OPTIONS", "/api/v1/nodes/n/proxy/x", "CONNECT /v1 nodes/proxy resource "),
            (
                "GET",
                "/apis/autoscaling/v1/horizontalpodautoscalers",
                "LIST autoscaling/v1 horizontalpodautoscalers/ cluster ",
            ),
            ("GET", "/apis/metrics.k8s.io/v1beta1/nodes", "LIST metrics.k8s.io/v1beta1 nodes/ cluster "),
            (
                "POST",
                "/apis/authentication.k8s.io/v1/tokenreviews",
                "POST authentication.k8s.io/v1 tokenreviews/ resource ",
            ),
            ("GET", "/readyz/", "GET / //readyz  "),
            // Resources that are not served produce no label values.
            ("GET", "/apis/made.up/v1/things", "GET / /  "),
            ("GET", &format!("{POD}/made-up"), "GET /v1 pods/ resource "),
            ("BREW", "/made/up", "other / /  "),
        ] {
            let uri = target.parse().expect("an address");
            let query = QueryParams::parse(&uri).expect("a query");
            let method: Method = method.parse().expect("a method");
            let route = RequestInfo::parse(&method, uri.path(), query.flag("watch"));
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, "application/apply-patch+yaml".parse().expect("a header"));
            let RequestMetricLabels { verb, dry_run, group, version, resource, subresource, scope, .. } =
                RequestMetricLabels::from_request(ServedKindSet::builtin(), &route, &method, Some(&query), &headers);
            let got = format!("{verb} {group}/{version} {resource}/{subresource} {scope} {dry_run}");
            assert_eq!(got, want, "{method} {target}");
        }
    }
}
