//! Warnings about the add-ons of other distributions that do not work here, such as CNI plugins, and about the objects
//! that depend on them. Each warning names its object and the replacement, so a dry run lists what a migration needs.
//!
//! **Invariant:** nothing is rejected. An add-on is recognized only by names, which may be wrong.

mod known;
#[cfg(test)]
mod tests;

use std::fmt;

use objects::meta;
use serde_json::Value;
use state::resource::{CRDS, INGRESS_CLASSES, INGRESSES, PODS};
use state::{Resource, State};

use super::{AdmissionRequest, views};
use crate::network::gateway;
use crate::object::{json, record, resource_of};

const ARGO_APPLICATIONS: Resource<'static> = Resource::new("argoproj.io", "applications");
const FLUX_RELEASES: Resource<'static> = Resource::new("helm.toolkit.fluxcd.io", "helmreleases");
const FLUX_OCI_REPOSITORIES: Resource<'static> = Resource::new("source.toolkit.fluxcd.io", "ocirepositories");

const TRAEFIK_GROUPS: [&str; 2] = ["traefik.io", "traefik.containo.us"];
const TRAEFIK_CONTROLLER: &str = "traefik.io/ingress-controller";
/// Maximum number of IngressClasses that are searched for Traefik's.
const MAX_CHECKED_CLASSES: usize = 32;

/// A name in an object that ties it to an add-on. In [`known::ADDONS`] it is a pattern, as each variant describes.
#[derive(Clone, Copy)]
enum Marker<'a> {
    /// An API group, and the start of a resource's plural name.
    Api(&'a str, &'a str),
    /// The last segments of an image's repository.
    Image(&'a str),
    /// The last segment of a Helm chart's name or URL.
    Chart(&'a str),
    /// The controller of an IngressClass or a GatewayClass.
    Controller(&'a str),
    /// The start of the key of a pod's annotation.
    Annotation(&'a str),
    /// A `hostPath`, or a directory above it.
    HostPath(&'a str),
}

impl Marker<'_> {
    fn matches(self, pattern: Marker<'_>) -> bool {
        match (self, pattern) {
            (Marker::Api(group, plural), Marker::Api(known, start)) => group == known && plural.starts_with(start),
            (Marker::Image(name), Marker::Image(end)) | (Marker::Chart(name), Marker::Chart(end)) => {
                name.strip_suffix(end).is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
            }
            (Marker::Controller(name), Marker::Controller(known)) => name == known,
            (Marker::Annotation(key), Marker::Annotation(start)) => key.starts_with(start),
            (Marker::HostPath(path), Marker::HostPath(directory)) => {
                path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            _ => false,
        }
    }
}

impl fmt::Display for Marker<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (label, name) = match *self {
            Self::Api(group, _) => ("API group", group),
            Self::Image(name) => ("image", name),
            Self::Chart(name) => ("chart", name),
            Self::Controller(name) => ("controller", name),
            Self::Annotation(key) => ("annotation", key),
            Self::HostPath(path) => ("hostPath", path),
        };
        write!(formatter, "{label} {name:.253}")
    }
}

/// Returns a warning if the written object belongs to an add-on that does not work, or needs one.
pub(super) fn warning(request: &AdmissionRequest<'_>, state: &State) -> Option<String> {
    let resource = resource_of(request.kind);
    if resource == PODS && request.old.is_some() {
        return None;
    }
    let object = &*request.object;
    let message = inspect(resource, object, state)?;

    // kubectl prints equal warnings only once.
    let kind = &request.kind.kind;
    let separator = if request.kind.namespaced { "/" } else { "" };
    Some(format!("{kind} {}{separator}{}: {message}", meta::namespace(object), meta::name(object)))
}

fn inspect(resource: Resource<'_>, object: &Value, state: &State) -> Option<String> {
    if TRAEFIK_GROUPS.contains(&resource.group) {
        return traefik_warning(state);
    }

    match resource {
        CRDS => advise(&[Marker::Api(json::text(object, "spec.group"), json::text(object, "spec.names.plural"))]),
        PODS => advise(&pod_markers(object)),
        INGRESS_CLASSES | gateway::CLASSES => advise(&[Marker::Controller(controller(object))]),
        INGRESSES => inspect_class(INGRESS_CLASSES, json::text(object, "spec.ingressClassName"), state),
        gateway::GATEWAYS => inspect_class(gateway::CLASSES, gateway::class_name(object), state),
        FLUX_RELEASES => advise(&[Marker::Chart(json::text(object, "spec.chart.spec.chart"))]),
        FLUX_OCI_REPOSITORIES => advise(&[Marker::Chart(json::text(object, "spec.url"))]),
        ARGO_APPLICATIONS => {
            let sources = json::items(object, "spec.sources").iter().chain([json::at(object, "spec.source")]);
            advise(&Vec::from_iter(sources.map(|source| Marker::Chart(json::text(source, "chart")))))
        }
        _ => match views::pod_template(resource, object) {
            Some(template) => advise(&pod_markers(template)),
            None => advise(&[Marker::Api(resource.group, resource.name)]),
        },
    }
}

/// Returns the advice for the first known add-on that has one of these markers.
fn advise(markers: &[Marker<'_>]) -> Option<String> {
    for addon in known::ADDONS {
        let found = markers.iter().find(|marker| addon.patterns.iter().any(|pattern| marker.matches(*pattern)));
        if let Some(marker) = found {
            return Some(format!("{marker}: {}", addon.advice));
        }
    }
    None
}

/// Returns the advice about a stored class. [`super::routes`] warns about a missing one.
fn inspect_class(classes: Resource<'_>, name: &str, state: &State) -> Option<String> {
    let class = record::parse_or_skip(state.get(&classes.key("", name))?)?;
    advise(&[Marker::Controller(controller(&class))])
}

/// Returns the controller of an IngressClass or a GatewayClass.
fn controller(class: &Value) -> &str {
    match json::text(class, "spec.controller") {
        "" => json::text(class, "spec.controllerName"),
        name => name,
    }
}

/// Traefik works here, but k3s installs it, so a repository may have its objects without it.
fn traefik_warning(state: &State) -> Option<String> {
    let stored = state.list(INGRESS_CLASSES, None).take(MAX_CHECKED_CLASSES);
    let mut classes = stored.filter_map(|(_, class)| record::parse_or_skip(class));
    if classes.any(|class| controller(&class) == TRAEFIK_CONTROLLER) {
        return None;
    }
    Some("it has no effect without Traefik, which no IngressClass names; install it, or use an Ingress".to_owned())
}

/// Returns the markers of a pod or a pod template.
fn pod_markers(pod: &Value) -> Vec<Marker<'_>> {
    let containers = json::items(pod, "spec.containers").iter().chain(json::items(pod, "spec.initContainers"));
    let mut markers = Vec::from_iter(containers.map(|one| Marker::Image(repository(json::text(one, "image")))));

    let annotations = json::at(pod, "metadata.annotations").as_object().into_iter().flatten();
    markers.extend(annotations.map(|(key, _)| Marker::Annotation(key.as_str())));

    // An agent that supports several runtimes mounts the paths of all, and finds Docker.
    let paths = json::items(pod, "spec.volumes").iter().map(|volume| json::text(volume, "hostPath.path"));
    if !paths.clone().any(|path| path.ends_with("/docker.sock")) {
        markers.extend(paths.map(Marker::HostPath));
    }
    markers
}

/// Returns an image's name without its tag and digest.
fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}
