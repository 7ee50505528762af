//! Admission of hactl's Ingresses, Gateways and routes: records their [`claims`], and warns about what is not served.

use k8s_openapi::api::networking::v1::Ingress;
use objects::meta;
use objects::typed::TypedJson as _;
use serde_json::Value;
use state::State;
use state::resource::{CRDS, INGRESS_CLASSES, INGRESSES, SERVICES};

use super::{AdmissionError, AdmissionRequest};
use crate::Settings;
use crate::network::{self, ACME_ANNOTATION, CERT_MANAGER_ANNOTATIONS, INGRESS_CLASS, claims, gateway, load_balancer};
use crate::object::{private, record, resource_of};

/// The prefix of the annotations that Traefik reads from a Service.
const TRAEFIK_SERVICE_PREFIX: &str = "traefik.ingress.kubernetes.io/service.";
/// Maximum number of warnings about the annotations of one Service.
const MAX_SERVICE_WARNINGS: usize = 16;

pub(super) fn record_claims(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let object = &mut *request.object;
    if request.kind.group == gateway::GROUP {
        let key = record::key(request.kind, meta::namespace(object), meta::name(object));
        let claims = claims::record_for_gateway_api(state, &key, object);
        claims::set_record(object, &claims);
    } else if request.subresource.is_empty() {
        let old = request.old.map(Ingress::from_json).transpose()?;
        let claims = claims::record_for_ingress(state, &Ingress::from_json(object)?, old.as_ref());
        claims::set_record(object, &claims);
    } else if let Some(old) = request.old {
        private::restore(resource_of(request.kind), object, old);
    }
    Ok(())
}

/// Returns why a written object will not be served, and which of its parts have no effect.
pub(super) fn warnings(request: &AdmissionRequest<'_>, state: &State) -> Vec<String> {
    let object = &*request.object;
    let messages = match resource_of(request.kind) {
        SERVICES => service_warnings(object, state),
        INGRESSES => ingress_warnings(object, state, request.settings),
        gateway::GATEWAYS if gateway::is_builtin_gateway(state, object) => {
            let mut messages = gateway::warnings(state, gateway::GATEWAYS, object);
            messages.extend(cert_manager_warning(object, state));
            messages
        }
        resource if resource.group == gateway::GROUP => gateway::warnings(state, resource, object),
        _ => return Vec::new(),
    };

    // kubectl prints equal warnings only once.
    messages.iter().map(|message| format!("{}/{}: {message}", meta::namespace(object), meta::name(object))).collect()
}

fn ingress_warnings(object: &Value, state: &State, settings: &Settings) -> Vec<String> {
    // `record_claims` rejects an Ingress that cannot be decoded.
    let Ok(ingress) = Ingress::from_json(object) else { return Vec::new() };
    if network::lacks_ingress_class(state, &ingress) {
        let reason = match network::ingress_class(&ingress) {
            Some(class) => format!("IngressClass {class:.253} does not exist"),
            None => "it has no ingressClassName".to_owned(),
        };
        return vec![format!("the Ingress is not served: {reason}; the built-in class is {INGRESS_CLASS}")];
    }
    if !network::is_builtin_ingress(state, &ingress) {
        return Vec::new();
    }

    let translation = network::ingress::translate(state, &ingress);
    let mut messages = [translation.errors, translation.warnings].concat();
    if let Some(reason) = load_balancer::ingress_obstacle(state, settings) {
        messages.push(format!("the built-in Ingress has no external address: {reason}; set another ingressClassName"));
    }
    messages.extend(cert_manager_warning(object, state));
    messages
}

/// Returns a warning for each of Traefik's annotations on a Service, unless Traefik's IngressClass exists.
fn service_warnings(object: &Value, state: &State) -> Vec<String> {
    let class = INGRESS_CLASSES.key("", network::K3S_CLASS);
    if state.get(&class).is_some() {
        return Vec::new();
    }

    let warnings = meta::annotations(object).into_keys().filter_map(|name| {
        let advice = match name.strip_prefix(TRAEFIK_SERVICE_PREFIX)? {
            "serversscheme" => "set the port's appProtocol, such as https or kubernetes.io/h2c",
            "sticky.cookie" => "add nginx.ingress.kubernetes.io/affinity=cookie to the Ingress",
            _ => "hactl does not use it",
        };
        Some(format!("annotation {name} has no effect: {advice}"))
    });
    warnings.take(MAX_SERVICE_WARNINGS).collect()
}

/// Returns a warning if the object waits for certificates from cert-manager, and that is not installed.
fn cert_manager_warning(object: &Value, state: &State) -> Option<String> {
    let mut names = CERT_MANAGER_ANNOTATIONS.into_iter().chain(["kubernetes.io/tls-acme"]);
    let name = names.find(|name| !matches!(meta::annotation(object, name), "" | "false"))?;
    let definition = CRDS.key("", "certificates.cert-manager.io");
    state.get(&definition).is_none().then(|| {
        format!(
            "annotation {name} has no effect: cert-manager is not installed, so it issues and renews no certificate; \
             install it, or replace the annotation with {ACME_ANNOTATION}=true"
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::ControllerTestHarness;

    fn create(world: &mut ControllerTestHarness, name: &str, class: &str) -> Value {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let spec = json!({"ingressClassName": class, "defaultBackend": backend});
        let ingress = json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec});
        let key = world.create(INGRESSES, ingress);
        world.object(&key)
    }

    #[test]
    fn the_class_of_k3s_is_served_unless_the_ingress_is_meant_for_a_real_traefik() {
        let is_served =
            |state: &State, object: &Value| network::is_builtin_ingress(state, &Ingress::from_json(object).unwrap());
        let mut world = ControllerTestHarness::with_nodes(1);
        let copied = create(&mut world, "copied", "traefik");
        assert!(is_served(&world.state, &copied));
        assert!(ingress_warnings(&copied, &world.state, &world.settings).is_empty());

        let class = json!({"metadata": {"name": "traefik"}, "spec": {"controller": "traefik.io/ingress-controller"}});
        let class = world.create(INGRESS_CLASSES, class);
        let foreign = create(&mut world, "foreign", "traefik");
        assert!(!is_served(&world.state, &copied));
        assert!(ingress_warnings(&foreign, &world.state, &world.settings).is_empty());

        world.remove(&class);
        assert!(!is_served(&world.state, &foreign));
    }

    #[test]
    fn an_ingress_gets_a_warning_if_the_builtin_proxy_will_have_no_address() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let site = create(&mut world, "site", "hactl");
        let mut settings = world.settings.clone();
        settings.network.builtin_ingress_ports = false;
        assert!(ingress_warnings(&site, &world.state, &settings)[0].contains("builtin-ingress-ports"));

        settings.network.load_balancer_pool = "192.0.2.9".parse().unwrap();
        assert!(ingress_warnings(&site, &world.state, &settings).is_empty());
    }

    #[test]
    fn traefik_annotations_of_a_service_get_a_warning_unless_traefik_is_installed() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let annotations = json!({"traefik.ingress.kubernetes.io/service.serversscheme": "https", "team": "shop"});
        let service = json!({"metadata": {"annotations": annotations}});
        let messages = service_warnings(&service, &world.state);
        assert_eq!(messages.len(), 1);
        assert!(messages[0].contains("appProtocol"));

        let class = json!({"metadata": {"name": "traefik"}, "spec": {"controller": "traefik.io/ingress-controller"}});
        world.create(INGRESS_CLASSES, class);
        assert!(service_warnings(&service, &world.state).is_empty());
    }

    #[test]
    fn a_missing_class_or_cert_manager_is_named_in_a_warning() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let chart = create(&mut world, "chart", "nginx");
        assert!(
            ingress_warnings(&chart, &world.state, &world.settings)[0].contains("IngressClass nginx does not exist")
        );

        let mut site = create(&mut world, "site", "hactl");
        site["metadata"]["annotations"]["cert-manager.io/cluster-issuer"] = "letsencrypt".into();
        assert!(ingress_warnings(&site, &world.state, &world.settings)[0].contains("cert-manager is not installed"));
    }
}
