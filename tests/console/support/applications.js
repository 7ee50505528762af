// Eight applications, of which six are broken, each in another way.

import { apply, deployment } from "./cluster.js";

/** Markup, a terminal colour and a character that reverses text, as a crashing program may write them. */
const HOSTILE_LINE = '\x1b[31mFATAL\x1b[0m <img id="injected" src="x">\u202e DATABASE_URL is not set';

/** Returns a Service that sends its port 80 to the pods with the label `app`. */
export const service = (namespace, name, app = name) => ({
  apiVersion: "v1",
  kind: "Service",
  metadata: { namespace, name },
  spec: { selector: { app }, ports: [{ port: 80, targetPort: 8080 }] },
});

/** Returns an Ingress for the host `NAME.example` and the Service of the same name. */
export function ingress(namespace, name) {
  const path = { path: "/", pathType: "Prefix", backend: { service: { name, port: { number: 80 } } } };
  return {
    apiVersion: "networking.k8s.io/v1",
    kind: "Ingress",
    metadata: { namespace, name },
    spec: { ingressClassName: "hactl", rules: [{ host: `${name}.example`, http: { paths: [path] } }] },
  };
}

/** Creates the applications in two namespaces. Returns the code and a detail of each broken one, by its name. */
export async function createApplications(shop, finance) {
  const create = (namespace, name, container) => apply(deployment(namespace, name, { container }));
  const quota = { metadata: { namespace: finance, name: "budget" }, spec: { hard: { "requests.cpu": "1" } } };
  await apply({ apiVersion: "v1", kind: "ResourceQuota", ...quota });

  await create(shop, "storefront");
  await create(shop, "catalog");
  await create(shop, "checkout", { command: ["sh", "-c", 'echo starting; echo "$0"; exit 3', HOSTILE_LINE] });
  await create(shop, "search", { image: "127.0.0.1:1/search:2" });
  await create(shop, "thumbnails", {
    command: ["perl", "-e", 'sleep 1; push @all, "x" x 1e6 while 1'],
    resources: { limits: { memory: "16Mi" } },
  });
  await create(shop, "cart", { livenessProbe: { tcpSocket: { port: 81 }, periodSeconds: 1, failureThreshold: 2 } });
  await create(shop, "recommender", { resources: { requests: { cpu: "4000" } } });
  await create(finance, "invoices", { resources: { requests: { cpu: "2" } } });
  return {
    checkout: ["ContainerCrashed", /code 3.*FATAL <img id="injected" src="x">\\u202e DATABASE_URL is not set/],
    search: ["ErrImagePull", /search:2.*kubectl set image deployment\/search/s],
    thumbnails: ["OOMKilled", "16Mi"],
    cart: ["ProbeFailed", ":81"],
    recommender: ["Unschedulable", "Insufficient cpu"],
    invoices: ["QuotaExceeded", "exceeded quota: budget"],
  };
}
