// Signing in to the console and the API with an independent OpenID Connect provider.

import assert from "node:assert/strict";
import { createPublicKey, generateKeyPairSync } from "node:crypto";
import { test } from "node:test";
import * as cluster from "../support/cluster.js";
import { send } from "../support/http.js";
import { loadPackage } from "../support/packages.js";
import { assertAccessible, button, scenario, shows } from "../support/scenario.js";
import { eventually } from "../support/wait.js";

const { SignJWT, UnsecuredJWT } = loadPackage("jose");

const { url: issuer, certificateAuthority } = cluster.oidcIssuer();
const consoleUrl = (master) => `${cluster.originOf(master)}/ui/`;
const redirectUris = cluster.MASTERS.map(consoleUrl);
const OPERATORS = { apiGroup: "rbac.authorization.k8s.io", kind: "Group", name: "sso:ops" };
const SIGN_IN = "Sign in with single sign-on";
/** Long enough for the master to verify the token on a loaded machine, and short enough to wait for. */
const SHORT_TOKEN_SECONDS = 8;

/** Changes the provider, and returns its state. */
const provider = async (change = {}) =>
  JSON.parse((await send(`${issuer}/control`, { ca: certificateAuthority, body: change })).content);

/** Returns the status of a request that every authenticated user may send. */
async function statusWith(headers, master) {
  const body = { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" };
  return (await cluster.request("/apis/authentication.k8s.io/v1/selfsubjectreviews", { master, headers, body })).status;
}

const bearer = (token) => ({ Authorization: `Bearer ${token}` });

async function signIn(page, account) {
  await button(page, SIGN_IN).click();
  await page.getByLabel("Account").fill(account);
  await button(page, "Continue").click();
  await shows(page.getByTestId("user"), `sso:${account}@example.com`);
}

function claims(changes) {
  const now = Math.floor(Date.now() / 1000);
  const person = { sub: "eve", email: "eve@example.com", email_verified: true, roles: "ops", department: "it" };
  return { iss: issuer, aud: "console", iat: now - 7200, exp: now + 3600, ...person, ...changes };
}

const sign = (payload, { kid }, key, alg = "RS256") => new SignJWT(payload).setProtectedHeader({ alg, kid }).sign(key);

scenario("single sign-on gives a session that script and other sites cannot steal", async (t, open) => {
  await provider({ redirectUris });
  await cluster.grant(t, "hactl:cluster-viewer", OPERATORS);
  const page = await open(consoleUrl("master-1"), issuer);
  const requests = [];
  page.on("request", (request) => requests.push(request));
  await button(page, SIGN_IN).waitFor();
  await assertAccessible(page);
  await signIn(page, "alice");
  await shows(page.getByTestId("leader"), "master-");
  assert.equal(new URL(page.url()).search, "");
  const authorization = new URL(requests.find((request) => request.url().startsWith(issuer)).url()).searchParams;
  assert.equal(authorization.get("code_challenge_method"), "S256");
  assert(authorization.get("state") && authorization.get("nonce"));

  await page.reload();
  await shows(page.getByTestId("user"), "alice");

  const [tokens] = (await provider()).issued;
  const storage = await page.evaluate(() => [{ ...localStorage }, document.cookie, { ...sessionStorage }]);
  assert.deepEqual(storage[0], {});
  assert.equal(storage[1], "");
  const cookies = await page.context().cookies(consoleUrl("master-1"));
  assert(cookies.every((cookie) => cookie.httpOnly && cookie.secure));
  const exposed = JSON.stringify([storage, cookies, requests.map((request) => request.url()), await page.content()]);
  for (const secret of [tokens.id_token.split(".")[2], tokens.access_token, tokens.refresh_token]) {
    assert(!exposed.includes(secret), "a token is in a URL, the storage, a cookie or the page");
  }

  const key = { "X-Hactl-Session": requests.map((sent) => sent.headers()["x-hactl-session"]).findLast(Boolean) };
  const cookieHeader = (jar) => ({ Cookie: jar.map(({ name, value }) => `${name}=${value}`).join("; ") });
  const cookie = cookieHeader(cookies);
  assert.equal(await statusWith({ ...cookie, ...key }, "master-2"), 201, "any master serves the session");
  assert.equal(await statusWith(cookie), 401, "the cookie alone");
  assert.equal(await statusWith(key), 401, "the key alone");
  assert.equal(await statusWith({ ...cookie, "X-Hactl-Session": "A".repeat(43) }), 401, "the cookie with another key");

  const kubeconfig = cluster.writeKubeconfig("master-3", { token: tokens.id_token });
  const { status } = JSON.parse(await cluster.kubectl("auth", "whoami", "-o", "json", "--kubeconfig", kubeconfig));
  const { username, uid, groups, extra } = status.userInfo;
  assert.deepEqual([username, uid, extra["example.com/department"]], ["sso:alice@example.com", "alice", ["it"]]);
  assert.deepEqual(groups.toSorted(), ["sso:dev", "sso:ops", "system:authenticated"]);

  await button(page, "Sign out").click();
  await button(page, SIGN_IN).waitFor();
  await eventually(async () => assert.deepEqual(await page.context().cookies(consoleUrl("master-1")), []));
  await page.reload();
  await button(page, SIGN_IN).waitFor();
});

scenario("a session outlives its first ID token", async (t, open) => {
  const namespace = await cluster.createNamespace(t, "refresh");
  await cluster.grant(t, "view", OPERATORS, namespace);
  await provider({ redirectUris, signInSeconds: SHORT_TOKEN_SECONDS });
  const page = await open(`${consoleUrl("master-2")}#/workloads/${namespace}`, issuer);
  await signIn(page, "bob");
  const [first] = (await provider()).issued;
  await eventually(async () => assert.equal(await statusWith(bearer(first.id_token)), 401));
  await cluster.apply(cluster.deployment(namespace, "later", { replicas: 0 }));
  await shows(page.getByTestId("workload-row"), "later");
  await eventually(async () => assert.equal((await provider()).issued.at(-1).grant_type, "refresh_token"));
});

test("the API accepts only valid ID tokens, and follows a key rotation", async () => {
  const { key } = await provider();
  const valid = await sign(claims(), key, key);
  assert.equal(await statusWith(bearer(valid), "master-1"), 201);

  const [header, , signature] = valid.split(".");
  const otherPayload = new UnsecuredJWT(claims({ roles: "admin" })).encode().split(".")[1];
  const publicPem = createPublicKey({ key, format: "jwk" }).export({ type: "spki", format: "pem" });
  const invalid = {
    "another audience": sign(claims({ aud: "another-application" }), key, key),
    "another issuer": sign(claims({ iss: `${issuer}/other` }), key, key),
    expired: sign(claims({ exp: claims().iat + 3600 }), key, key),
    "no expiry": sign(claims({ exp: undefined }), key, key),
    "an unverified address": sign(claims({ email_verified: false }), key, key),
    "a failed validation rule": sign(claims({ department: "sales" }), key, key),
    "another key": sign(claims(), key, generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey),
    "a changed payload": [header, otherPayload, signature].join("."),
    "no signature": new UnsecuredJWT(claims()).encode(),
    "the public key as an HMAC secret": sign(claims(), key, Buffer.from(publicPem), "HS256"),
  };
  for (const [name, token] of Object.entries(invalid)) {
    assert.equal(await statusWith(bearer(await token), "master-1"), 401, name);
  }

  const { key: newKey } = await provider({ rotate: true });
  const [current, retired] = [await sign(claims(), newKey, newKey), await sign(claims({ sub: "mallory" }), key, key)];
  for (const master of cluster.MASTERS) {
    await eventually(async () => assert.equal(await statusWith(bearer(current), master), 201, master));
    assert.equal(await statusWith(bearer(retired), master), 401, `${master} accepts the retired key`);
  }
});
