//! Property tests of field sets and server-side apply.

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;

use super::*;

fn scalar() -> impl Strategy<Value = JsonScalar> {
    prop_oneof![
        any::<i64>().prop_map(|number| JsonScalar::Integer(number.into())),
        any::<String>().prop_map(JsonScalar::Text),
        any::<bool>().prop_map(JsonScalar::Bool),
        Just(JsonScalar::Null),
        Just(JsonScalar::Float("1.5".to_owned())),
    ]
}

fn element() -> impl Strategy<Value = FieldPathElement> {
    prop_oneof![
        any::<String>().prop_map(FieldPathElement::Field),
        "[ab.]".prop_map(FieldPathElement::Field),
        scalar().prop_map(FieldPathElement::Value),
        any::<i64>().prop_map(FieldPathElement::Index),
        proptest::collection::btree_map(any::<String>(), scalar(), 1..3)
            .prop_map(|keys| FieldPathElement::Key(keys.into_iter().collect())),
    ]
}

pub(super) fn set() -> impl Strategy<Value = FieldSet> {
    vec(vec(element(), 1..4), 0..8).prop_map(|paths| {
        let mut set = FieldSet::default();
        paths.iter().for_each(|path| set.insert(path));
        set
    })
}

fn names() -> impl Strategy<Value = Vec<String>> {
    btree_set("[a-d]", 0..4).prop_flat_map(|names| Just(names.into_iter().collect::<Vec<_>>()).prop_shuffle())
}

/// Generates a Deployment configuration with lists and maps of every type.
pub(super) fn config() -> impl Strategy<Value = Value> {
    let container = (names(), names(), 0..3, "[a-d]").prop_map(|(env, args, image, value)| {
        let env: Vec<Value> = env.iter().map(|name| json!({"name": name, "value": value})).collect();
        json!({"image": format!("i:{image}"), "env": env, "args": args})
    });
    let items = (names(), vec(container, 4)).prop_map(|(names, containers)| {
        let item = |(name, container): (&String, &Value)| {
            let mut item = json!({"name": name});
            merge_into(&mut item, container);
            item
        };
        names.iter().zip(&containers).map(item).collect::<Vec<_>>()
    });
    (names(), names(), items, 0..3, any::<bool>(), names()).prop_map(
        |(labels, finalizers, items, replicas, with, selector)| {
            let map = |names: &[String]| {
                names.iter().map(|name| (name.clone(), json!("x"))).collect::<serde_json::Map<_, _>>()
            };
            let mut config = json!({
                "metadata": {"labels": map(&labels), "finalizers": finalizers},
                "spec": {"selector": {"matchLabels": map(&selector)}, "template": {"spec": {"containers": items}}},
            });
            if with {
                config["spec"]["replicas"] = json!(replicas);
            }
            config
        },
    )
}

const MANAGERS: [&str; 3] = ["one", "two", "three"];

proptest! {
    #[test]
    fn field_sets_round_trip_through_json(set in set()) {
        let json = set.to_json();
        prop_assert_eq!(FieldSet::from_json(&json), Ok(set));
    }

    #[test]
    fn set_operations_are_consistent(a in set(), b in set()) {
        prop_assert_eq!(a.intersection(&b).union(&a.difference(&b)), a.clone());
        prop_assert_eq!(a.union(&b).difference(&b).union(&b), a.union(&b));
        prop_assert!(a.difference(&b).intersection(&b).is_empty());
        prop_assert_eq!(a.clone().inside(&b).union(&a.clone().outside(&b)), a.clone());
        prop_assert!(a.paths().iter().all(|path| a.has(path) && a.union(&b).has(path)));
    }

    #[test]
    fn applying_again_changes_nothing(steps in vec((0..3_usize, any::<bool>(), config()), 1..6)) {
        let mut live: Option<Value> = None;
        for (second, (manager, update, config)) in steps.into_iter().enumerate() {
            let by = deployment(MANAGERS[manager]).at(second as i64);
            let new = match &live {
                None => by.applies(None, config.clone()),
                Some(live) if update => by.patches(live, config.clone()),
                Some(live) => by.forces(live, config.clone()),
            };
            if !update {
                let again = by.at(100).applies(new.clone(), config.clone());
                prop_assert_eq!(&again, &new);
                let whole = by.complete(&config);
                prop_assert_eq!(merge::merge(by.write().schema, &new, &whole), new.clone(), "what is applied is there");
            }
            check_entries(&new)?;
            live = Some(new);
        }
    }

    #[test]
    fn nothing_panics(live in any_json(), applied in any_json(), force in any::<bool>()) {
        let by = deployment("m");
        let live = by.complete(&live);
        let applied = by.complete(&applied);
        let _ = apply(Some(&live), &applied, &by.write(), force);
        let mut new = applied;
        track_update(Some(&live), &mut new, &by.write());
    }
}

/// Checks that no entry is empty, no manager has two entries, and no entry owns a missing item.
fn check_entries(object: &Value) -> Result<(), TestCaseError> {
    let owned = owned(object);
    let mut who: Vec<&String> = owned.iter().map(|(who, _)| who).collect();
    who.dedup();
    prop_assert_eq!(who.len(), owned.len());
    let there = compare::fields(deployment("").write().schema, object);
    for entry in parse_managers(object).entries() {
        prop_assert!(!entry.fields.is_empty());
        let items = entry
            .fields
            .paths()
            .into_iter()
            .filter(|path| matches!(path.last(), Some(FieldPathElement::Key(_) | FieldPathElement::Value(_))));
        for path in items {
            prop_assert!(there.has(&path), "{} owns {}", entry.manager, path::display(&path));
        }
    }
    Ok(())
}

/// Generates arbitrary JSON values whose keys are real field names.
fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        (0..3).prop_map(Value::from),
        "[a-c]".prop_map(Value::from)
    ];
    let name = prop_oneof![
        Just("metadata"),
        Just("spec"),
        Just("template"),
        Just("containers"),
        Just("env"),
        Just("name"),
        Just("finalizers"),
        Just("managedFields"),
        Just("labels"),
        Just("selector"),
        Just("ports"),
        Just("containerPort"),
        Just("fieldsV1"),
    ];
    leaf.prop_recursive(6, 40, 4, move |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            vec((name.clone(), inner), 0..4).prop_map(|members| {
                members
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect::<serde_json::Map<_, _>>()
                    .into()
            }),
        ]
    })
}
