//! Pods that run a script, and waiting for what kubectl says of them.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::tools::IMAGE;
use crate::support::{eventually, kubectl_default, text};

/// Until it is asked to end.
pub const IDLE: &str = "trap 'exit 0' TERM; sleep 100000 & wait";
pub const READY: &str = "{.status.conditions[?(@.type=='Ready')].status}";

fn with(mut object: Value, more: Value) -> Value {
    object.as_object_mut().expect("an object").extend(more.as_object().expect("an object").clone());
    object
}

/// A pod of one container, `main`, with more fields of both.
pub fn pod(name: &str, script: &str, container: Value, spec: Value) -> Value {
    let container = with(json!({"name": "main", "image": IMAGE, "command": ["sh", "-c", script]}), container);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": with(json!({"containers": [container]}), spec)})
}

/// A Deployment of such pods, labelled `app` with their name.
pub fn deployment(pod: &Value, replicas: u32) -> Value {
    let (name, annotations) = (&pod["metadata"]["name"], &pod["metadata"]["annotations"]);
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}, "annotations": annotations}, "spec": pod["spec"]},
    }})
}

/// With this kubeconfig.
pub struct Kubectl(pub PathBuf);

impl Kubectl {
    /// `words` between blanks, and then `last` as it is: what it printed, or why it failed.
    pub fn attempt(&self, words: &str, last: &[&str]) -> Result<String, String> {
        let mut command = Command::new(kubectl_default());
        command.args(words.split(' ')).args(last).env("KUBECONFIG", &self.0).env("HOME", self.0.with_extension("home"));
        let output = command.stdin(Stdio::null()).output().expect("run kubectl; `make setup` installs it");
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    #[track_caller]
    pub fn run(&self, words: &str, last: &[&str]) -> String {
        self.attempt(words, last).unwrap_or_else(|why| panic!("kubectl {words}: {why}"))
    }

    pub fn try_create(&self, objects: &[Value]) -> Result<String, String> {
        let file = self.0.with_extension("json");
        std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())
            .expect("written");
        self.attempt("create -f", &[file.to_str().expect("a path")])
    }

    #[track_caller]
    pub fn create(&self, objects: &[Value]) {
        self.try_create(objects).expect("created");
    }

    #[track_caller]
    pub fn apply(&self, yaml: &str) {
        let file = self.0.with_extension("yaml");
        std::fs::write(&file, yaml).expect("written");
        self.run("apply -f", &[file.to_str().expect("a path")]);
    }

    pub fn get(&self, what: &str, template: &str) -> String {
        self.attempt(&format!("get {what} -o"), &[&format!("jsonpath={template}")]).unwrap_or_else(|why| why)
    }

    /// Waits until the JSONPath template is exactly this.
    pub fn is(&self, what: &str, template: &str, expected: &str) {
        eventually(&format!("{template} of {what} is {expected:?}"), || {
            let found = self.get(what, template);
            if found == expected { Ok(()) } else { Err(found) }
        });
    }

    /// Waits until a command prints this among other things.
    pub fn says(&self, words: &str, expected: &str) {
        eventually(&format!("kubectl {words} says {expected:?}"), || {
            let said = self.attempt(words, &[]).unwrap_or_else(|why| why);
            if said.contains(expected) { Ok(()) } else { Err(said) }
        });
    }

    pub fn sh(&self, pod: &str, script: &str) -> String {
        self.is(&format!("pod/{pod}"), READY, "True");
        self.run(&format!("exec {pod} -- sh -c"), &[script]).trim().to_owned()
    }
}
