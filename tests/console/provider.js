// An independent OpenID Connect provider (the package oidc-provider) over HTTPS, which signs in anyone by name.
//   run provider.js DIRECTORY
// It writes DIRECTORY/authentication.json for `--authentication-config`. Its client is `console`, a public client that
// must use PKCE. Scenarios control it with `POST /control`, whose response includes its private keys.

import { execFileSync } from "node:child_process";
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import https from "node:https";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { json, text } from "node:stream/consumers";
import { loadPackage } from "./support/packages.js";

const { Provider } = loadPackage("oidc-provider");

/** Not the masters' address, so that the browser treats the provider as another site. */
const HOST = "127.0.0.2";
const HOUR_SECONDS = 3600;
const LOGIN_FORM = `<!doctype html><title>Provider</title><link rel="icon" href="data:,">
  <form method="post"><label>Account <input name="account"></label><button>Continue</button></form>`;

function createCertificates() {
  const dir = mkdtempSync(join(tmpdir(), "hactl-provider-"));
  const create = (name, options) => {
    const key = `-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ${name}.key`;
    const command = `req -x509 -days 30 ${key} -subj /CN=${name} -out ${name}.crt ${options}`;
    execFileSync("openssl", command.trim().split(" "), { cwd: dir, stdio: "pipe" });
  };
  create("ca", "");
  create("server", `-CA ca.crt -CAkey ca.key -addext subjectAltName=IP:${HOST} -addext basicConstraints=CA:FALSE`);
  const [ca, cert, key] = ["ca.crt", "server.crt", "server.key"].map((name) => readFileSync(join(dir, name), "utf8"));
  rmSync(dir, { recursive: true });
  return { ca, cert, key };
}

function createSigningKey() {
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  return { ...privateKey.export({ format: "jwk" }), kid: randomUUID(), alg: "RS256", use: "sig" };
}

const state = {
  /** The masters' ports are not known until the cluster runs. */
  redirectUris: ["https://127.0.0.1/ui/"],
  /** Lifetime of the ID token of a sign-in. A refreshed one always lasts an hour. */
  signInSeconds: HOUR_SECONDS,
  key: createSigningKey(),
  /** What the token endpoint has answered since the last change, each with the `grant_type` of its request. */
  issued: [],
};

function createProvider() {
  const isRefresh = (context) => context.oidc.params.grant_type === "refresh_token";
  const lasting = ["AccessToken", "Grant", "Interaction", "RefreshToken", "Session"];
  const created = new Provider(issuer, {
    clients: [
      {
        client_id: "console",
        token_endpoint_auth_method: "none",
        grant_types: ["authorization_code", "refresh_token"],
        redirect_uris: state.redirectUris,
      },
    ],
    jwks: { keys: [state.key] },
    cookies: { keys: [randomUUID()] },
    pkce: { required: () => true },
    features: { devInteractions: { enabled: false } },
    claims: { email: ["email", "email_verified"], profile: ["roles", "department"] },
    // The API server reads only the ID token, and never the UserInfo endpoint.
    conformIdTokenClaims: false,
    findAccount: (_, sub) => ({
      accountId: sub,
      claims: () => ({ sub, email: `${sub}@example.com`, email_verified: true, roles: "ops,dev", department: "it" }),
    }),
    issueRefreshToken: () => true,
    ttl: {
      ...Object.fromEntries(lasting.map((name) => [name, HOUR_SECONDS])),
      IdToken: (context) => (isRefresh(context) ? HOUR_SECONDS : state.signInSeconds),
    },
  });
  created.on("grant.success", ({ oidc, body }) => state.issued.push({ grant_type: oidc.params.grant_type, ...body }));
  for (const event of ["authorization.error", "grant.error", "server_error"]) {
    created.on(event, (_, error) => console.error(`provider: ${event}: ${error.error_description ?? error}`));
  }
  return created;
}

/** Changes the settings and, with `rotate`, replaces the signing key. An empty body changes nothing. */
async function control(request, response) {
  const { rotate, ...settings } = await json(request);
  if (rotate || Object.keys(settings).length > 0) {
    Object.assign(state, { signInSeconds: HOUR_SECONDS, issued: [] }, settings, rotate && { key: createSigningKey() });
    provider = createProvider();
  }
  response.end(JSON.stringify(state));
}

async function login(request, response) {
  const { params } = await provider.interactionDetails(request, response);
  if (request.method === "GET") return response.setHeader("Content-Type", "text/html").end(LOGIN_FORM);
  const accountId = new URLSearchParams(await text(request)).get("account");
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  await provider.interactionFinished(request, response, result);
}

async function handle(request, response) {
  try {
    if (request.url === "/control") await control(request, response);
    else if (request.url.startsWith("/interaction/")) await login(request, response);
    else await provider.callback()(request, response);
  } catch (error) {
    console.error("provider:", error);
    response.destroy();
  }
}

function authenticationConfiguration(certificateAuthority) {
  const authenticator = {
    issuer: { url: issuer, audiences: ["console"], certificateAuthority },
    claimValidationRules: [{ expression: 'claims.department == "it"', message: "only IT may sign in" }],
    claimMappings: {
      username: { claim: "email", prefix: "sso:" },
      groups: { expression: 'claims.roles.split(",").map(role, "sso:" + role)' },
      uid: { claim: "sub" },
      extra: [{ key: "example.com/department", valueExpression: "claims.department" }],
    },
  };
  return { apiVersion: "apiserver.config.k8s.io/v1", kind: "AuthenticationConfiguration", jwt: [authenticator] };
}

const dir = process.argv[2];
if (!dir) throw new Error("usage: provider.js DIRECTORY");
const { ca, cert, key } = createCertificates();
const server = https.createServer({ cert, key }, handle).listen(0, HOST);
await once(server, "listening");
const issuer = `https://${HOST}:${server.address().port}`;
let provider = createProvider();
mkdirSync(dir, { recursive: true });
writeFileSync(join(dir, "authentication.json"), JSON.stringify(authenticationConfiguration(ca), null, 2));
console.log(`listening on ${issuer}`);
