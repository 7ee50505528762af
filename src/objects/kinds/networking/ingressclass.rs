//! IngressClass: names the controller that implements the Ingresses of this class.

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::{Value, json};

use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta, names};

const MAX_CONTROLLER_BYTES: usize = 250;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Controller", "string", 0, "Controller that is responsible for handling this class"),
    table::column("Parameters", "string", 0, "A reference to a resource with additional parameters"),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "networking.k8s.io",
    kind: "IngressClass",
    plural: "ingressclasses",
    singular: "ingressclass",
    namespaced: false,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<IngressClass>(),
        default: |object| {
            if meta::at(object, &["spec", "parameters"]).is_some() {
                meta::set_if_absent(object, &["spec", "parameters", "scope"], json!("Cluster"));
            }
        },
        validate,
        generation: Some(spec_changed),
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let controller = new.fields(&["spec", "controller"]);
    if controller.is_empty() {
        errors.push(controller.required(""));
    } else {
        errors.extend(names::domain_path(controller.text()).into_iter().map(|message| controller.invalid(message)));
    }
    if controller.text().len() > MAX_CONTROLLER_BYTES {
        errors.push(controller.too_long(MAX_CONTROLLER_BYTES));
    }
    let parameters = new.fields(&["spec", "parameters"]);
    if parameters.is_set() {
        validate_parameters(&parameters, errors);
    }
    if let Some(old) = old {
        controller.immutable(&old.fields(&["spec", "controller"]), errors);
    }
}

fn validate_parameters(parameters: &FieldRef<'_>, errors: &mut FieldErrors) {
    super::ingress::validate_typed_reference(parameters, errors);
    let scope = parameters.field("scope");
    let namespace = parameters.field("namespace");
    scope.supported(&["Cluster", "Namespace"], errors);
    match scope.text() {
        "Namespace" if !namespace.is_set() => {
            errors.push(namespace.required("`parameters.scope` is set to 'Namespace'"));
        }
        "Namespace" => namespace.check(names::label, errors),
        "Cluster" if namespace.is_set() => {
            errors.push(namespace.forbidden("`parameters.scope` is set to 'Cluster'"));
        }
        _ => {}
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let parameters = meta::at(object, &["spec", "parameters"]).map_or("<none>".to_owned(), |parameters| {
        let group = meta::at(parameters, &["apiGroup"]).and_then(Value::as_str);
        let group = group.map_or(String::new(), |group| format!(".{group}"));
        format!("{}{group}/{}", meta::text(parameters, &["kind"]), meta::text(parameters, &["name"]))
    });
    vec![
        table::name_of_class(object),
        meta::text(object, &["spec", "controller"]).into(),
        parameters.into(),
        table::age(object, now),
    ]
}
