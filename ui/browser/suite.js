// Looks at an agent's web UI with a real browser, as people do.
//
// The agent's address is in CONSUL_HTTP_ADDR. It asks for tokens and denies by default; the one in CONSUL_HTTP_TOKEN may do
// everything. The browser is `chromium` in PATH.

import assert from "node:assert/strict";
import { accessSync, constants } from "node:fs";
import { join } from "node:path";
import test, { after, before } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { chromium } from "playwright-core";
import { aclTests } from "./acl.js";
import { fixture } from "./fixture.js";
import { changeTests } from "./changes.js";
import { editorTests } from "./editor.js";
import { nameTests } from "./names.js";
import { peerTests } from "./peers.js";
import { saveTests } from "./saves.js";
import { signOnTests } from "./sign-on.js";
import { topologyTests } from "./topology.js";
import { trafficTests } from "./traffic.js";
import { triageTests } from "./triage.js";
import { twinTests } from "./twin.js";

const agent = `http://${process.env.CONSUL_HTTP_ADDR}`;
const token = process.env.CONSUL_HTTP_TOKEN;
// How long anything may take to be seen.
const LIMIT_MILLIS = 30_000;

const isProgram = (path) => {
  try {
    accessSync(path, constants.X_OK);
    return true;
  } catch {
    return false;
  }
};

async function put(path, body) {
  const response = await fetch(agent + path, { method: "PUT", body, headers: { "X-Consul-Token": token } });
  assert.ok(response.ok, `${path}: ${response.status} ${await response.clone().text()}`);
  return response.json().catch(() => undefined);
}

const register = (service) => put("/v1/agent/service/register", JSON.stringify(service));

let browser, page;
/** What never may be: scripts of others that ran, and errors of our own. */
const wrong = [];

before(async () => {
  // The agent's leader makes the token a moment after it leads.
  const end = Date.now() + LIMIT_MILLIS;
  while (!(await fetch(`${agent}/v1/acl/token/self`, { headers: { "X-Consul-Token": token } })).ok) {
    assert.ok(Date.now() < end, "the agent does not know the token");
    await sleep(50);
  }
  const executablePath = process.env.PATH.split(":").map((directory) => join(directory, "chromium")).find(isProgram);
  assert.ok(executablePath, "chromium is not in PATH");
  // It is to ask nobody but the agent.
  const args = ["gpu", "quic", "background-networking", "component-update", "sync"].map((what) => `--disable-${what}`);
  browser = await chromium.launch({ executablePath, args: [...args, "--no-first-run"] });
  page = await browser.newPage();
  page.setDefaultTimeout(LIMIT_MILLIS);
  page.on("dialog", (dialog) => {
    wrong.push(`a script asked: ${dialog.message()}`);
    void dialog.dismiss();
  });
  page.on("pageerror", (error) => wrong.push(error.message));
  // Refusals of the API are logged by the browser itself.
  page.on("console", (line) => line.type() === "error" && !line.text().startsWith("Failed to load resource") && wrong.push(line.text()));
});

after(() => browser?.close());

const seen = (text) => page.getByText(text, { exact: true }).first().waitFor();
const row = (text) => page.locator(".rows li", { hasText: text });

test("who has no token is asked for one, which is shown by its name", async () => {
  await page.goto(`${agent}/`);
  await page.getByText("You are not logged in, so ACLs may hide results.").waitFor();
  assert.equal(new URL(page.url()).pathname, "/ui/dc1/services");
  await page.getByRole("main").getByRole("button", { name: "Log in" }).click();
  await page.getByRole("textbox").fill("7a1c2d3e-0000-4000-8000-00000000dead");
  await page.getByRole("dialog").getByRole("button", { name: "Log in" }).click();
  await page.getByRole("alert").waitFor();
  await page.getByRole("dialog").getByLabel("Secret ID").fill(token);
  await page.getByRole("dialog").getByRole("button", { name: "Log in" }).click();
  const { Description } = await (await fetch(`${agent}/v1/acl/token/self`, { headers: { "X-Consul-Token": token } })).json();
  await page.getByRole("button", { name: Description }).waitFor();
  await row("consul").waitFor();
});

test("a service turns critical before one's eyes, and what it says is text", async () => {
  const name = "<img src=x onerror=alert(1)>";
  await register({ Name: name, ID: "web-1", Tags: ["<b>v2</b>"], Check: { CheckID: "web", TTL: "1h", Status: "passing" } });
  await row(name).getByRole("img", { name: "passing" }).waitFor();
  await put("/v1/agent/check/fail/web?note=" + encodeURIComponent("<script>alert(2)</script> refused"));
  await row(name).getByRole("img", { name: "critical" }).waitFor();
  await row(name).getByText("1 critical of 1 instance").waitFor();
  await row(name).getByRole("link").click();
  await seen("<script>alert(2)</script> refused");
  await seen("<b>v2</b>");
});

test("a key is written, and nobody's change is lost", async () => {
  await page.getByRole("link", { name: "Key/Value" }).click();
  await page.getByRole("link", { name: "New key" }).click();
  await page.getByLabel("Key").fill("app/greeting");
  await page.getByLabel("Value").fill("<img src=x onerror=alert(3)>");
  await page.getByRole("button", { name: "Save" }).click();
  await seen("greeting");
  const value = page.getByLabel("Value");
  assert.equal(await value.textContent(), "<img src=x onerror=alert(3)>");
  await value.fill("mine");
  await put("/v1/kv/app/greeting", "theirs");
  await seen("theirs");
  assert.ok(await page.getByRole("button", { name: "Save" }).isDisabled());
  await page.getByRole("button", { name: "Keep my changes" }).click();
  await value.press("Control+s");
  await page.getByRole("button", { name: "Discard changes" }).waitFor({ state: "detached" });
  const stored = await fetch(`${agent}/v1/kv/app/greeting?raw`, { headers: { "X-Consul-Token": token } });
  assert.equal(await stored.text(), "mine");
  await page.getByRole("button", { name: "Delete key" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Delete key" }).click();
  await page.getByText("No keys exist under app/").waitFor();
});

test("an intention denies a call, and is taken back", async () => {
  await page.getByRole("link", { name: "Intentions" }).click();
  await page.getByRole("button", { name: "New intention" }).click();
  await page.getByLabel("Source").fill("web");
  await page.getByLabel("Destination").fill("api");
  await page.getByLabel("Deny").check();
  await page.getByRole("button", { name: "Save" }).click();
  await row("web → api").getByText("denied").waitFor();
  const asked = "/v1/connect/intentions/check?source=web&destination=api";
  assert.deepEqual(await (await fetch(agent + asked, { headers: { "X-Consul-Token": token } })).json(), { Allowed: false });
  await row("web → api").click();
  await page.getByRole("radio", { name: "Allow" }).check();
  await page.getByLabel("Ports").fill("http, 9102");
  await page.getByRole("button", { name: "Save" }).click();
  await row("web → api").getByText("allowed only at http, 9102").waitFor();
  await row("web → api").click();
  assert.equal(await page.getByLabel("Ports").inputValue(), "http, 9102");
  await page.getByRole("button", { name: "Delete" }).click();
  // By its name: until the question is shown, the last dialog is the one that asks it.
  await page.getByRole("dialog", { name: "Delete", exact: true }).getByRole("button", { name: "Delete" }).click();
  await page.getByText("No intentions exist.").waitFor();
});

test("of a thousand services those in sight are there, and one is found by its name", async () => {
  const names = [...Array(1000).keys()].map((number) => `many-${String(number).padStart(4, "0")}`);
  // An agent takes 200 connections of one client.
  for (let at = 0; at < names.length; at += 50) {
    await Promise.all(
      names.slice(at, at + 50).map((name) => put("/v1/catalog/register", JSON.stringify({ Node: "many", Address: "10.0.0.9", Service: { Service: name } }))),
    );
  }
  await page.getByRole("link", { name: "Services" }).click();
  await page.locator('[aria-setsize="1002"]').first().waitFor();
  assert.ok((await page.locator(".rows li").count()) < 100);
  await page.keyboard.press("/");
  await page.keyboard.type("many-0999");
  await row("many-0999").waitFor();
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { name: "many-0999" }).waitFor();
  await page.goBack();
  await row("many-0999").waitFor();
  assert.equal(await page.getByRole("searchbox").inputValue(), "many-0999");
});

test("what is not known is not shown as healthy, and a lost leader is told of on every view", async () => {
  const health = "**/v1/health/state/any?*";
  // As a server that is slow: nothing is answered until the route is gone.
  await page.route(health, () => undefined);
  await page.reload();
  await row("many-0999").waitFor();
  assert.equal(await page.getByRole("img", { name: "passing" }).count(), 0);
  await page.unroute(health);
  const leader = "**/v1/status/leader?*";
  await page.route(leader, (route) => route.fulfill({ json: "" }));
  await page.reload();
  await row("many-0999").getByRole("img", { name: "passing" }).waitFor();
  const old = page.getByText("Data may be stale: the cluster has no leader.");
  await old.waitFor();
  await page.unroute(leader);
  await old.waitFor({ state: "detached" });
});

test("a server's view and a node's are there, and a forgotten token shows nothing more", async () => {
  await page.getByRole("link", { name: "Servers" }).click();
  await page.getByText("All servers are healthy.").waitFor();
  await page.getByRole("link", { name: "Nodes" }).click();
  await row("n1").getByText("leader").waitFor();
  await page.getByRole("link", { name: "Servers" }).click();
  await page.locator(".who").click();
  await page.getByRole("button", { name: "Log out" }).click();
  await page.getByText("Permission denied").first().waitFor();
});

for (const define of [aclTests, topologyTests, triageTests, trafficTests, peerTests, signOnTests, changeTests, editorTests, saveTests, twinTests, nameTests]) define(fixture(agent, token, () => page));

test("nothing that people wrote was run", () => assert.deepEqual(wrong, []));
