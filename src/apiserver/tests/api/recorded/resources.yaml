# The resources that requests name. `object` is what a POST or APPLY body is merged into, `parts` are short names for
# places in it, and `see` lists the parts of a successful response that are compared. $NAME is the name of the case.
crds:
  path: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
  parts:
    version: /spec/versions/0
    root: /spec/versions/0/schema/openAPIV3Schema
    schema: /spec/versions/0/schema/openAPIV3Schema/properties/spec
  object:
    apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: things.$NAME.example.com}
    spec:
      group: $NAME.example.com
      scope: Namespaced
      names: {plural: things, kind: Thing}
      versions:
        - name: v1
          served: true
          storage: true
          schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object}}}}
things:
  path: /apis/$NAME.example.com/v1/namespaces/$NAME/things
  see: [/spec, /status]
  object: {apiVersion: $NAME.example.com/v1, kind: Thing, metadata: {name: a}}
things-v2:
  path: /apis/$NAME.example.com/v2/namespaces/$NAME/things
  see: [/apiVersion, /spec]
  object: {apiVersion: $NAME.example.com/v2, kind: Thing, metadata: {name: a}}
discovery:
  path: /apis/$NAME.example.com
configmaps:
  path: /api/v1/namespaces/$NAME/configmaps
  see: [/data]
  object: {apiVersion: v1, kind: ConfigMap, metadata: {name: a}}
mutating:
  path: /apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations
  parts: {webhook: /webhooks/0}
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingWebhookConfiguration
    metadata: {name: $NAME}
    webhooks:
      - name: mutate.example.com
        clientConfig: {url: $WEBHOOK/mutate, caBundle: "$CA"}
        rules: &rules [{operations: ["*"], apiGroups: [$NAME.example.com], apiVersions: [v1], resources: [things]}]
        sideEffects: None
        admissionReviewVersions: [v1]
validating:
  path: /apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations
  parts: {webhook: /webhooks/0}
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingWebhookConfiguration
    metadata: {name: $NAME}
    webhooks:
      - name: validate.example.com
        clientConfig: {url: $WEBHOOK/validate, caBundle: "$CA"}
        rules: *rules
        sideEffects: None
        admissionReviewVersions: [v1]
policies:
  path: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicy
    metadata: {name: $NAME}
    spec: {matchConstraints: {resourceRules: *rules}, validations: [{expression: "true"}]}
bindings:
  path: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings
  object:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicyBinding
    metadata: {name: $NAME}
    spec: {policyName: $NAME, validationActions: [Deny]}
mutating-policies:
  path: /apis/$MUTATING_POLICY_VERSION/mutatingadmissionpolicies
  object:
    apiVersion: $MUTATING_POLICY_VERSION
    kind: MutatingAdmissionPolicy
    metadata: {name: $NAME}
    spec:
      reinvocationPolicy: Never
      matchConstraints:
        resourceRules: [{operations: [CREATE, UPDATE], apiGroups: [$NAME.example.com], apiVersions: [v1], resources: [things]}]
mutating-bindings:
  path: /apis/$MUTATING_POLICY_VERSION/mutatingadmissionpolicybindings
  object:
    apiVersion: $MUTATING_POLICY_VERSION
    kind: MutatingAdmissionPolicyBinding
    metadata: {name: $NAME}
    spec: {policyName: $NAME}
