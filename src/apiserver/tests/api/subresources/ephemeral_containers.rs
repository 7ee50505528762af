//! Ephemeral containers are added to a running pod, as `kubectl debug` does, and cannot be changed afterwards.

use crate::*;

fn patch(name: &str) -> Value {
    let container = json!({"name": name, "image": "busybox", "stdin": true, "targetContainerName": "c"});
    json!({"spec": {"ephemeralContainers": [container], "$setElementOrder/ephemeralContainers": [{"name": name}]},
        "metadata": {"labels": {"not": "here"}}})
}

#[tokio::test]
async fn ephemeral_containers_can_be_added_but_not_changed() {
    let api = TestApiServer::new().await;
    api.pod("p").await;
    let path = format!("{PODS}/p/ephemeralcontainers");
    for (name, generation) in [("one", 2), ("two", 3)] {
        let added = api.patch(&path, "strategic-merge-patch+json", patch(name)).await;
        assert_eq!(added.status, StatusCode::OK, "{}", added.text);
        assert_eq!(added.body["metadata"]["generation"], generation);
        assert!(added.body["metadata"].get("labels").is_none(), "only the containers are written: {}", added.text);
    }
    let pod = api.get(&path).await.body;
    let containers = pod["spec"]["ephemeralContainers"].as_array().expect("a list");
    let mut names: Vec<_> = containers.iter().filter_map(|one| one["name"].as_str()).collect();
    names.sort_unstable();
    assert_eq!((names, &containers[0]["imagePullPolicy"]), (vec!["one", "two"], &json!("Always")));
    assert!(pod["metadata"]["managedFields"].to_string().contains("\"subresource\":\"ephemeralcontainers\""), "{pod}");

    let with = |change: fn(&mut Value)| {
        let mut pod = pod.clone();
        change(&mut pod["spec"]["ephemeralContainers"]);
        pod
    };
    let fewer = with(|list| drop(list.as_array_mut().map(Vec::pop)));
    let other = with(|list| list[0]["image"] = "other".into());
    let whole = format!("{PODS}/p");
    for (path, body, message) in [
        (&path, &fewer, "may not be removed"),
        (&path, &other, "may not be changed"),
        (&whole, &fewer, "pod updates may not change fields other than"),
    ] {
        let rejected = api.put(path, body.clone()).await;
        assert_eq!(rejected.status, StatusCode::UNPROCESSABLE_ENTITY, "{}", rejected.text);
        assert!(rejected.text.contains(message), "{}", rejected.text);
    }
    let same = api.put(&whole, pod.clone()).await;
    assert_eq!(same.status, StatusCode::OK, "{}", same.text);

    let container = json!({"name": "c", "image": "i"});
    let born = json!({"metadata": {"name": "q"}, "spec": {"containers": [container], "ephemeralContainers": [{"name": "d", "image": "i"}]}});
    let rejected = api.post(PODS, born).await;
    assert!(
        rejected.text.contains("spec.ephemeralContainers: Forbidden: cannot be set on create"),
        "{}",
        rejected.text
    );
}

#[tokio::test]
async fn ephemeral_containers_need_their_own_permission() {
    let mut api = TestApiServer::new().await;
    api.pod("p").await;
    const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    for (user, resource) in [("edits", "pods"), ("debugs", "pods/ephemeralcontainers")] {
        let rules = json!([{"apiGroups": [""], "resources": [resource], "verbs": ["get", "patch"]}]);
        api.post(ROLES, json!({"metadata": {"name": user}, "rules": rules})).await;
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": user});
        let subject = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user});
        api.post(BINDINGS, json!({"metadata": {"name": user}, "roleRef": role, "subjects": [subject]})).await;
    }
    for (user, code) in [("edits", 403), ("debugs", 200)] {
        api.user = Some(UserIdentity::authenticated(user, vec![]));
        let path = format!("{PODS}/p/ephemeralcontainers");
        let response = api.patch(&path, "strategic-merge-patch+json", patch("d")).await;
        assert_eq!(response.status.as_u16(), code, "{user}: {}", response.text);
    }
}
