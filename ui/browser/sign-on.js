// Single sign-on against a real OpenID provider, oidc-provider, which runs in this process.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { createInterface } from "node:readline";
import test from "node:test";
import Provider from "oidc-provider";
import { click } from "./fixture.js";

const agent = new URL(`http://${process.env.CONSUL_HTTP_ADDR}`);
const listener = `${agent.hostname}:8550`;
const SECRET = "a+b/c: %d";

async function startProvider(context) {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  context.after(() => server.close().closeAllConnections());
  const issuer = `http://127.0.0.1:${server.address().port}`;
  const redirects = [`${agent}ui/oidc/callback`, `http://${listener}/oidc/callback`, `${issuer}/landing`];
  const handle = new Provider(issuer, {
    clients: [{ client_id: "lictor", client_secret: SECRET, redirect_uris: redirects }],
    claims: { email: ["email", "email_verified"], groups: ["groups"] },
    pkce: { required: () => true },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, email: `${sub}@example.test`, email_verified: true, groups: sub === "ann" ? ["ops"] : [] }) }),
  }).callback();
  server.on("request", (request, response) => (request.url.startsWith("/landing") ? response.end("ok") : handle(request, response)));
  return {
    OIDCDiscoveryURL: issuer,
    OIDCClientID: "lictor",
    OIDCClientSecret: SECRET,
    OIDCScopes: ["email", "groups"],
    AllowedRedirectURIs: redirects,
    ListClaimMappings: { groups: "groups" },
  };
}

/** @param {import("./fixture.js").Fixture} fixture */
export function signOnTests({ open, put, request }) {
  test("single sign-on", async (context) => {
    const Config = await startProvider(context);
    const method = { Name: "sso", Type: "oidc", DisplayName: "Company", Config };
    await put("acl/auth-method", method);
    await put("acl/role", { Name: "ops", Policies: [{ Name: "global-management" }] });
    await put("acl/binding-rule", { AuthMethod: "sso", Selector: "ops in list.groups", BindType: "role", BindName: "ops" });
    const page = await open("servers", "");
    // The provider's pages name a web font.
    await page.route(/^https:/, (route) => route.abort());
    const self = (secret) => fetch(`${agent}v1/acl/token/self`, { headers: { "X-Consul-Token": secret } });
    const signOn = async (user) => {
      await page.context().clearCookies();
      await open("servers", "");
      await page.locator(".who").click();
      await click(page, "Continue with Company");
      await page.locator("[name=login]").fill(user);
      await page.locator("[name=password]").fill("any");
      await click(page, "Sign-in");
      await click(page, "Continue");
    };

    await context.test("a group gets its role until the logout, its changes name the user, and another user gets nothing", async () => {
      await signOn("bob");
      await page.getByText("no binding rule").waitFor();
      await signOn("ann");
      await page.getByText("All servers are healthy.").waitFor();
      const secret = await page.evaluate(() => sessionStorage.getItem("token"));
      const { Roles, ExpirationTime } = await (await self(secret)).json();
      assert.deepEqual([Roles[0].Name, Math.round((Date.parse(ExpirationTime) - Date.now()) / 3600e3)], ["ops", 8]);
      const denial = { method: "PUT", body: '{"Action": "deny"}', headers: { "X-Consul-Token": secret } };
      await fetch(`${agent}v1/connect/intentions/exact?source=web&destination=payroll`, denial);
      await open("services/payroll", secret);
      const change = page.getByRole("table", { name: "Changes" }).getByRole("row", { name: "ann@example.test via sso" });
      await change.getByText("Sources[web].Action: none → deny").waitFor();
      await click(page, "ann@example.test via OIDC login");
      await Promise.all([page.waitForResponse(/logout/), click(page, "Log out")]);
      assert.equal((await self(secret)).status, 403);
    });

    await context.test("the CLI logs in, and ignores a foreign callback", async (cli) => {
      const directory = mkdtempSync(`${tmpdir()}/sign-on`);
      const flags = `login -type oidc -method sso -token-sink-file ${directory}/token -oidc-callback-listen-addr ${listener}`;
      const env = { ...process.env, BROWSER: "absent", CONSUL_HTTP_TOKEN: "expired" };
      const login = spawn(process.env.LICTOR_BINARY, flags.split(" "), { env, timeout: 60_000 });
      cli.after(() => rmSync(directory, { recursive: true }));
      const exit = once(login, "exit");
      for await (const line of createInterface(login.stderr)) {
        if (!line.trim().startsWith("http")) continue;
        assert.equal((await fetch(`http://${listener}/oidc/callback?state=x&code=y`)).status, 404);
        await page.goto(line.trim());
      }
      assert.deepEqual(await exit, [0, null]);
      assert.equal((await self(readFileSync(`${directory}/token`, "utf8"))).status, 200);
    });

    await context.test("a replayed code, a wrong state, nonce or audience, and a foreign redirect are rejected", async () => {
      const RedirectURI = Config.AllowedRedirectURIs[2];
      const post = (step, body) => request("POST", `acl/${step}`, { AuthMethod: "sso", ClientNonce: "mine", ...body });
      const authorize = async (edit = (url) => url) => {
        await page.goto(edit((await post("oidc/auth-url", { RedirectURI })).AuthURL));
        const { state, code } = Object.fromEntries(new URL(page.url()).searchParams);
        return { state, code };
      };
      for (const foreign of ["https://other.example.test/landing", `${RedirectURI}/../x`]) {
        await assert.rejects(post("oidc/auth-url", { RedirectURI: foreign }), /AllowedRedirectURIs/);
      }
      const first = await authorize();
      const { state } = await authorize();
      await assert.rejects(post("oidc/callback", { ...first, state: `${first.state}A` }), /state has expired/);
      await assert.rejects(post("oidc/callback", { ...first, ClientNonce: "theirs" }), /state has expired/);
      await assert.rejects(post("oidc/callback", { ...first, state }), /invalid_grant/);
      await post("oidc/callback", first);
      await assert.rejects(post("oidc/callback", first), /already complete/);
      await assert.rejects(post("oidc/callback", await authorize((url) => url.replace("&nonce=", "&nonce=x"))), /claim nonce/);
      await assert.rejects(request("POST", "acl/login", { AuthMethod: "sso", BearerToken: "x" }), /needs a browser/);
      await put("acl/auth-method/sso", { ...method, Config: { ...Config, BoundAudiences: ["other"] } });
      await assert.rejects(post("oidc/callback", await authorize()), /not for one of/);
    });
  });
}
