# What Gateway API's specification demands and the types of the `gateway-api` crate lack. `crds.rs` reads it.

kinds:
  GatewayClass:
    versions: [v1, v1beta1]
    shortNames: [gc]
    columns:
    - {name: Controller, type: string, jsonPath: .spec.controllerName}
    - &accepted {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].status'}
    - {name: Description, type: string, jsonPath: .spec.description, priority: 1}
  Gateway:
    versions: [v1, v1beta1]
    shortNames: [gtw]
    columns:
    - {name: Class, type: string, jsonPath: .spec.gatewayClassName}
    - {name: Address, type: string, jsonPath: '.status.addresses[*].value'}
    - &programmed {name: Programmed, type: string, jsonPath: '.status.conditions[?(@.type=="Programmed")].status'}
  ListenerSet: {versions: [v1], shortNames: [lset], columns: [*accepted, *programmed]}
  HTTPRoute: {versions: [v1, v1beta1], columns: [&hostnames {name: Hostnames, type: string, jsonPath: .spec.hostnames}]}
  GRPCRoute: {versions: [v1], columns: [*hostnames]}
  TLSRoute: {versions: [v1]}
  ReferenceGrant: {versions: [v1beta1, v1], shortNames: [refgrant]}
  BackendTLSPolicy: {versions: [v1], shortNames: [btlspolicy], labels: {gateway.networking.k8s.io/policy: Direct}}

# An entry applies to each field whose path, such as `Gateway.spec.listeners[].port`, ends with a word of `at`.
# `key` makes a list a map with that key, and `rules` has CEL rules by their message. The rest are keywords of the
# schema, which override those of earlier entries.
fields:
# Lists
- {at: validation.subjectAltNames, maxItems: 5}
- {at: conditions kinds supportedKinds caCertificateRefs, maxItems: 8}
- {at: hostnames rules backendRefs filters headers queryParams add set remove, maxItems: 16}
- {at: addresses targetRefs ancestors spec.from spec.to, maxItems: 16}
- {at: parentRefs parents, maxItems: 32}
- {at: listeners certificateRefs perPort matches supportedFeatures, maxItems: 64}
- {at: spec.listeners targetRefs spec.from spec.to HTTPRoute.spec.rules, minItems: 1}
- {at: 'TLSRoute.spec.hostnames TLSRoute.spec.rules[].backendRefs', minItems: 1}
- {at: TLSRoute.spec.rules, minItems: 1, maxItems: 1}
- {at: infrastructure.labels infrastructure.annotations, maxProperties: 8}
- {at: options, maxProperties: 16}
- {at: listeners headers queryParams add set supportedFeatures, key: name}
- {at: conditions, key: type}
- {at: perPort, key: port}
- {at: remove, x-kubernetes-list-type: set}
- {at: allowOrigins allowMethods allowHeaders exposeHeaders, x-kubernetes-list-type: set, maxItems: 64}
- {at: selector, x-kubernetes-map-type: atomic}

# Names and numbers
- {at: 'name gatewayClassName controllerName sectionName hostname hostnames[] uri', minLength: 1, maxLength: 253}
- {at: group, maxLength: 253, pattern: '^[-.a-z0-9]*$'}
- {at: kind, maxLength: 63, pattern: '^[A-Za-z][-A-Za-z0-9]*$'}
- {at: namespace, maxLength: 63, pattern: '^[a-z0-9]+(-+[a-z0-9]+)*$'}
- at: hostname sectionName listeners[].name rules[].name
  pattern: '^[a-z0-9]+((\.|-+)[a-z0-9]+)*$'
- at: hostnames[] listeners[].hostname subjectAltNames[].hostname
  pattern: '^(\*\.)?[a-z0-9]+((\.|-+)[a-z0-9]+)*$'
- at: headers[].name queryParams[].name add[].name set[].name allowHeaders[] exposeHeaders[]
  maxLength: 256
  pattern: '^[-!#$%&''*+.^_`|~0-9A-Za-z]+$'
- {at: 'headers[].value add[].value set[].value', minLength: 1, maxLength: 4096}
- {at: 'queryParams[].value', minLength: 1, maxLength: 1024}
- {at: path.value replaceFullPath replacePrefixMatch method.service method.method, maxLength: 1024}
- {at: port, minimum: 1, maximum: 65535}

# References
- at: parentRefs[].group parentRef.group ancestorRef.group kinds[].group supportedKinds[].group
  default: gateway.networking.k8s.io
- {at: 'parentRefs[].kind parentRef.kind ancestorRef.kind', default: Gateway}
- {at: 'backendRefs[].group backendRef.group certificateRefs[].group clientCertificateRef.group', default: ''}
- {at: 'backendRefs[].kind backendRef.kind', default: Service}
- {at: 'certificateRefs[].kind clientCertificateRef.kind', default: Secret}
- {at: weight, default: 1, minimum: 0, maximum: 1000000}
- at: backendRefs[] backendRef
  rules:
    port is required for a Service: has(self.port) || self.kind != 'Service' || self.group != ''

# Status
- {at: 'conditions[].status', enum: ['True', 'False', Unknown]}
- at: GatewayClass.status.conditions
  default: &class-conditions
  - &pending
    type: Accepted
    status: Unknown
    reason: Pending
    message: &waiting Waiting for controller
    lastTransitionTime: &never '1970-01-01T00:00:00Z'
- at: Gateway.status.conditions ListenerSet.status.conditions
  default: &gateway-conditions
  - *pending
  - {type: Programmed, status: Unknown, reason: Pending, message: *waiting, lastTransitionTime: *never}
- {at: GatewayClass.status, default: {conditions: *class-conditions}}
- {at: Gateway.status ListenerSet.status, default: {conditions: *gateway-conditions}}

# Classes and Gateways
- {at: spec.controllerName, pattern: '^[-.a-z0-9]+/.+$', rules: {field is immutable: self == oldSelf}}
- {at: spec.description, maxLength: 64}
- {at: 'addresses[].type', default: IPAddress, maxLength: 253}
- {at: 'addresses[].value', maxLength: 253}
- at: spec.addresses[]
  rules:
    value must be an IP address: self.type != 'IPAddress' || !has(self.value) || isIP(self.value)
- {at: allowedRoutes, default: {namespaces: {from: Same}}}
- {at: allowedRoutes.namespaces, default: {from: Same}}
- {at: allowedRoutes.namespaces.from, default: Same}
- {at: allowedListeners.namespaces, default: {from: None}}
- {at: allowedListeners.namespaces.from, default: None}
- {at: tls.mode, default: Terminate}
- {at: validation.mode, default: AllowValidOnly}
- {at: protocol, minLength: 1, maxLength: 255}
- at: spec.listeners
  rules:
    listeners must differ in port, protocol or hostname: >-
      self.all(a, self.all(b, a.name == b.name || a.port != b.port || a.protocol != b.protocol ||
      has(a.hostname) != has(b.hostname) || has(a.hostname) && a.hostname != b.hostname))
- at: spec.listeners[]
  rules:
    tls is forbidden for this protocol: "!(has(self.tls) && self.protocol in ['HTTP', 'TCP', 'UDP'])"
    tls is required for the protocol TLS: self.protocol != 'TLS' || has(self.tls)
    tls.mode must be Terminate for HTTPS: self.protocol != 'HTTPS' || !has(self.tls) || self.tls.mode == 'Terminate'
    hostname is forbidden for this protocol: "!(has(self.hostname) && self.protocol in ['TCP', 'UDP'])"
- at: listeners[].tls
  rules:
    the mode Terminate requires certificateRefs or options: >-
      self.mode != 'Terminate' || has(self.certificateRefs) && size(self.certificateRefs) > 0 || has(self.options)

# Matches
- {at: 'matches[].path', default: &root {type: PathPrefix, value: /}}
- {at: 'matches[].path.type', default: PathPrefix}
- {at: 'matches[].path.value', default: /}
- {at: 'HTTPRoute.spec.rules[].matches', default: [{path: *root}]}
- {at: HTTPRoute.spec.rules, default: [{matches: [{path: *root}]}]}
- {at: 'headers[].type queryParams[].type method.type', default: Exact}
- at: matches[].path
  rules:
    value must begin with a slash, and have only the characters of a URL's path: >-
      self.type == 'RegularExpression' || self.value.matches('^/([!$&-;=@-Z_a-z~]|%[0-9A-Fa-f]{2})*$')
    value must not have an encoded or repeated slash, or a dot segment: >-
      self.type == 'RegularExpression' || !self.value.matches('%2[Ff]|//|/[.][.]?(/|$)')
- at: GRPCRoute.spec.rules[].matches[].method
  rules:
    service or method is required: has(self.service) || has(self.method)

# Filters and timeouts
- {at: statusCode, default: 302, enum: [301, 302, 303, 307, 308]}
- {at: maxAge, default: 5, minimum: 1}
- {at: 'allowMethods[]', enum: ['*', CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE]}
- {at: 'allowOrigins[]', maxLength: 253, pattern: '^(\*|https?://[-*.0-9A-Za-z]+(:[0-9]+)?)$'}
- {at: percent, minimum: 0, maximum: 100}
- {at: numerator, minimum: 0}
- {at: denominator, default: 100, minimum: 1}
- at: filters
  rules:
    only RequestMirror and ExtensionRef may be repeated: >-
      self.all(a, a.type in ['RequestMirror', 'ExtensionRef'] || self.exists_one(b, a.type == b.type))
    RequestRedirect and URLRewrite exclude each other: >-
      self.all(a, a.type != 'RequestRedirect') || self.all(a, a.type != 'URLRewrite')
- at: HTTPRoute.spec.rules[]
  rules:
    a rule with RequestRedirect must not have backendRefs: >-
      !has(self.filters) || !has(self.backendRefs) || size(self.backendRefs) == 0 ||
      self.filters.all(a, a.type != 'RequestRedirect')
    replacePrefixMatch requires a single match, of type PathPrefix: >-
      !has(self.filters) || size(self.matches) == 1 && self.matches[0].path.type == 'PathPrefix' ||
      !self.filters.exists(a, a.?urlRewrite.?path.?replacePrefixMatch.hasValue() ||
      a.?requestRedirect.?path.?replacePrefixMatch.hasValue())
- {at: timeouts.request timeouts.backendRequest, maxLength: 28, pattern: '^([0-9]{1,5}(ms|[hms])){1,4}$'}
- at: timeouts
  rules:
    backendRequest must not exceed request: >-
      !has(self.request) || !has(self.backendRequest) || duration(self.request) == duration('0s') ||
      duration(self.backendRequest) <= duration(self.request)

# Policies
- {at: wellKnownCACertificates, maxLength: 253, pattern: '^(System|.+/.+)$'}
- at: spec.validation
  rules:
    exactly one of caCertificateRefs and wellKnownCACertificates is required: >-
      has(self.wellKnownCACertificates) != (has(self.caCertificateRefs) && size(self.caCertificateRefs) > 0)
