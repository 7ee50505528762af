//! What is measured of requests, under the names and labels of Kubernetes' API server, so that the dashboards and rules made
//! for that one fit this one.
//!
//! **Invariant:** every label is one of a closed set; nothing that a client makes up becomes one.

use std::collections::HashMap;
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use metrics::{Counter, Gauge, Histogram, Label};
use objects::{Kind, Kinds};

use crate::negotiate;
use crate::query::{self, Query};
use crate::route::{Resource, Route};
use crate::usage;

/// The subresources behind which a connection goes on to a node.
const CONNECTIONS: &[&str] = &["attach", "exec", "log", "portforward", "proxy"];
/// The paths of no resource that are told apart.
const PROBES: &[&str] = &["/healthz", "/livez", "/readyz"];

/// What requests have in common that are measured as one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Series {
    verb: &'static str,
    dry_run: &'static str,
    group: &'static str,
    version: &'static str,
    resource: &'static str,
    subresource: &'static str,
    scope: &'static str,
}

impl Series {
    pub fn of(route: &Route, method: &Method, query: Option<&Query>, headers: &HeaderMap) -> Self {
        let dry_run = match query.map(|query| query::dry_run(query.all("dryRun"))) {
            None | Some(Ok(false)) => "",
            Some(Ok(true)) => "All",
            Some(Err(_)) => "invalid",
        };
        let series = match route {
            Route::Path { path, .. } => {
                let probe = PROBES.iter().find(|probe| **probe == path.trim_end_matches('/'));
                Self { subresource: probe.copied().unwrap_or_default(), ..Self::default() }
            }
            Route::Resource(resource) => Self::of_resource(resource),
        };
        let verb = match *method {
            _ if CONNECTIONS.contains(&series.subresource) => "CONNECT",
            _ if matches!(route, Route::Resource(resource) if resource.verb == "watch") => "WATCH",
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

    /// Empty for what is not served.
    fn of_resource(asked: &Resource) -> Self {
        let Resource { group, version, resource: plural, subresource, .. } = asked;
        let kinds = Kinds::builtin();
        let served = if let Some((kind, view)) = kinds.by_version(group, version, plural) {
            let (group, version) = view.map_or((kind.group, kind.version), |view| (view.group, view.version));
            Some((group, version, kind.plural, subresource_of(kind, subresource)))
        } else if let Some(review) = kinds.review(group, version, plural) {
            Some((review.group, review.version, review.plural, ""))
        } else {
            let known = usage::Resource::ALL.into_iter().find(|known| known.plural() == plural);
            known
                .filter(|_| group == usage::GROUP && version == usage::VERSION)
                .map(|known| (usage::GROUP, usage::VERSION, known.plural(), ""))
        };
        let Some((group, version, resource, subresource)) = served else { return Self::default() };
        let scope = match () {
            () if !asked.name.is_empty() || asked.verb == "create" => "resource",
            () if !asked.namespace.is_empty() => "namespace",
            () => "cluster",
        };
        Self { group, version, resource, subresource, scope, ..Self::default() }
    }

    /// With those of one metric behind them.
    fn labels(&self, more: &[(&'static str, String)]) -> Vec<Label> {
        let own = [
            ("verb", self.verb),
            ("group", self.group),
            ("version", self.version),
            ("resource", self.resource),
            ("subresource", self.subresource),
            ("scope", self.scope),
            ("component", "apiserver"),
        ];
        let own = own.into_iter().map(|(name, value)| Label::from_static_parts(name, value));
        own.chain(more.iter().map(|(name, value)| Label::new(*name, value.clone()))).collect()
    }
}

fn subresource_of(kind: &'static Kind, asked: &str) -> &'static str {
    let own = kind.subresources.iter().map(|row| row.name).chain(["scale", "status"]);
    own.into_iter().find(|name| *name == asked).unwrap_or_default()
}

/// Counts one watch as long as it lives.
pub struct Watching(Gauge);

impl Watching {
    pub fn new(asked: &Resource) -> Self {
        let series = Series { verb: "WATCH", ..Series::of_resource(asked) };
        let gauge = metrics::gauge!("apiserver_longrunning_requests", series.labels(&[]));
        gauge.increment(1.0);
        Self(gauge)
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// The requests answered so far. What one adds to is looked up once for each series and code.
#[derive(Default)]
pub struct Requests(RwLock<HashMap<(Series, u16), Handles>>);

struct Handles {
    total: Counter,
    seconds: Histogram,
    /// The same without what admission webhooks took, of which there are none: what rules about the service level read.
    sli_seconds: Histogram,
}

impl Requests {
    pub fn record(&self, series: Series, status: StatusCode, elapsed: Duration) {
        // A program behind a proxy may answer with any number.
        let code = if status.canonical_reason().is_some() { status.as_u16() } else { 0 };
        let key = (series, code);
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(handles) = known.get(&key) {
            return handles.record(series, elapsed);
        }
        drop(known);
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        all.entry(key).or_insert_with(|| Handles::new(series, code)).record(series, elapsed);
    }
}

impl Handles {
    fn new(series: Series, code: u16) -> Self {
        let dry_run = ("dry_run", series.dry_run.to_owned());
        let coded = series.labels(&[dry_run.clone(), ("code", code.to_string())]);
        Self {
            total: metrics::counter!("apiserver_request_total", coded),
            seconds: metrics::histogram!("apiserver_request_duration_seconds", series.labels(&[dry_run])),
            sli_seconds: metrics::histogram!("apiserver_request_sli_duration_seconds", series.labels(&[])),
        }
    }

    fn record(&self, series: Series, elapsed: Duration) {
        self.total.increment(1);
        // A watch answers at once and then goes on.
        if series.verb != "WATCH" {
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
    fn anonymous_requests_name_no_resource() {
        let series = |path| {
            let route = Route::parse(&Method::GET, path, false);
            Series::of(&route, &Method::GET, None, &HeaderMap::new()).without_resource()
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
            // What nobody serves makes no labels.
            ("GET", "/apis/made.up/v1/things", "GET / /  "),
            ("GET", &format!("{POD}/made-up"), "GET /v1 pods/ resource "),
            ("BREW", "/made/up", "other / /  "),
        ] {
            let uri = target.parse().expect("an address");
            let query = Query::parse(&uri).expect("a query");
            let method: Method = method.parse().expect("a method");
            let route = Route::parse(&method, uri.path(), query.flag("watch"));
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, "application/apply-patch+yaml".parse().expect("a header"));
            let Series { verb, dry_run, group, version, resource, subresource, scope } =
                Series::of(&route, &method, Some(&query), &headers);
            let got = format!("{verb} {group}/{version} {resource}/{subresource} {scope} {dry_run}");
            assert_eq!(got, want, "{method} {target}");
        }
    }
}
