// A save changes only what the user saw and edited.

import assert from "node:assert/strict";
import { generateKeyPairSync } from "node:crypto";
import test from "node:test";
import { click, row } from "./fixture.js";

/** The flags of `lictor lock`, which a double cannot hold. */
const LOCK_FLAGS = "3304740253564472344";

/** Sends and returns bytes, because parsing JSON would round the numbers under test. */
async function raw(method, path, body) {
  const response = await fetch(`http://${process.env.CONSUL_HTTP_ADDR}/v1/${path}`, { method, body, headers: { "X-Consul-Token": process.env.CONSUL_HTTP_TOKEN } });
  const text = Buffer.from(await response.arrayBuffer()).toString();
  assert.ok(response.ok, `${method} ${path}: ${response.status} ${text}`);
  return text;
}

async function append(field, text) {
  await field.press("Control+End");
  await field.pressSequentially(text);
}

async function saveKey(page) {
  await click(page, "Save");
  await page.getByRole("button", { name: "Discard changes" }).waitFor({ state: "detached" });
}

async function saveDialog(page) {
  await click(page, "Save");
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

async function saveAcl(page) {
  await click(page, "Save");
  await page.getByRole("link", { name: /^New / }).waitFor();
}

/** @param {import("./fixture.js").Fixture} fixture */
function keyTests({ open, put }) {
  test("saves: a key keeps its 64-bit flags and its lock", async () => {
    const { ID } = await put("session/create", { NodeChecks: [] });
    await raw("PUT", `kv/saves/lock?flags=${LOCK_FLAGS}&acquire=${ID}`, "a");
    const page = await open("kv/saves/lock/edit");
    await append(page.getByLabel("Value"), "b");
    await saveKey(page);

    assert.match(await raw("GET", "kv/saves/lock"), new RegExp(`"Flags": ?${LOCK_FLAGS},\\s*"Value": ?"YWI=",\\s*"Session": ?"${ID}"`));
    await page.getByText(`flags ${LOCK_FLAGS}`).waitFor();
  });

  test("saves: an edit of a key changes no other byte, and an edit that is undone writes nothing", async () => {
    const values = ["a\r\nb\r\n", "a\n\n\n", "\ufeffa\t \u00a0\u2028é😀 ", '{"id":18446744073709551615, "n": 1.0}', ""];
    for (const [number, value] of values.entries()) {
      const path = `kv/saves/text-${number}`;
      await raw("PUT", path, Buffer.from(value));
      const before = await raw("GET", path);
      const page = await open(`${path}/edit`);
      const field = page.getByLabel("Value");

      await append(field, "x");
      await field.press("Backspace");
      await field.press("Control+s");
      await page.getByRole("button", { name: "Discard changes" }).waitFor({ state: "detached" });
      assert.equal(await raw("GET", path), before);

      await append(field, "x");
      await saveKey(page);
      assert.equal(await raw("GET", `${path}?raw`), `${value}x`);
    }
  });

  test("saves: a value that an editor would alter cannot be saved", async () => {
    for (const value of [Buffer.of(0xff, 0xfe, 0x61), Buffer.from("a\r\nb\n")]) {
      await raw("PUT", "kv/saves/bytes", value);
      const page = await open("kv/saves/bytes/edit");
      await page.getByRole("button", { name: "Download" }).waitFor();
      assert.equal(await page.getByRole("button", { name: "Save" }).count(), 0);
    }
  });

  test("saves: a key that changes after Delete is selected is not deleted", async () => {
    await raw("PUT", "kv/saves/deleted", "seen");
    const page = await open("kv/saves/deleted/edit");
    await click(page, "Delete key");
    await raw("PUT", "kv/saves/deleted", "not seen");
    await page.getByText("8 bytes").waitFor();
    await click(page.getByRole("dialog"), "Delete key");

    await page.getByRole("alert").getByText("another client modified this key").waitFor();
    assert.equal(await raw("GET", "kv/saves/deleted?raw"), "not seen");
  });

  test("saves: the link of a key with .. in its name opens that key", async () => {
    await raw("PUT", "kv/dots%2F..%2Fname", "meant");
    const page = await open("kv/dots/");
    await row(page, "../").click();
    await row(page, "name").click();
    await page.getByText("5 bytes").waitFor();
  });
}

/** @param {import("./fixture.js").Fixture} fixture */
function intentionTests({ open, get, put }) {
  const exact = (source, destination) => `connect/intentions/exact?source=${source}&destination=${destination}`;

  async function fillNew(source, destination) {
    const page = await open("intentions");
    await click(page, "New intention");
    await page.getByLabel("Source").fill(source);
    await page.getByLabel("Destination").fill(destination);
    return page;
  }

  async function edit(pair) {
    const page = await open(`intentions?filter=${pair.split(" ").pop()}`);
    await row(page, pair).click();
    return page;
  }

  test("saves: a new intention does not replace a deny, however the pair is spelled", async () => {
    await put("catalog/register", { Node: "saves", Address: "10.0.0.5", Service: { Service: "vault_keys" } });
    await put(exact("thief", "vault_keys"), { Action: "deny" });
    const before = await raw("GET", exact("thief", "vault_keys"));

    for (const [source, destination] of [["thief", "vault_keys"], ["Thief", "keys.vault"]]) {
      const page = await fillNew(source, destination);
      await click(page, "Save");
      await page.getByRole("alert").getByText("already exists").waitFor();
      assert.equal(await raw("GET", exact("thief", "vault_keys")), before);
    }
  });

  test("saves: without the list of services, a name that may need translation is not stored", async () => {
    const page = await open("servers");
    const catalog = "**/v1/catalog/services?*";
    await page.route(catalog, (route) => route.fulfill({ status: 500, body: "No cluster leader" }));
    try {
      await fillNew("burglar", "keys.vault");
      await click(page, "Save");
      await page.getByRole("dialog").getByRole("alert").getByText("No cluster leader").waitFor();
      assert.ok(!(await raw("GET", "connect/intentions")).includes("burglar"));
    } finally {
      await page.unroute(catalog);
    }
  });

  test("saves: an intention that changed under its form is neither overwritten nor deleted", async () => {
    await put(exact("guest", "safe"), { Action: "allow" });
    const page = await edit("guest → safe");
    await page.getByLabel("Description").fill("only a note");
    await put(exact("guest", "safe"), { Action: "deny" });

    await click(page, "Save");
    await page.getByRole("alert").getByText("modified this intention").waitFor();
    await click(page, "Delete");
    const question = page.getByRole("dialog", { name: "Delete", exact: true });
    await click(question, "Delete");
    await question.getByRole("alert").getByText("modified this intention").waitFor();
    assert.equal((await get(exact("guest", "safe"))).Action, "deny");
  });

  test("saves: an unchanged intention is not written, and an edit keeps its JWT, ports, metadata and line breaks", async () => {
    await put("config", { Kind: "service-defaults", Name: "gate", Protocol: "http" });
    await put("config", { Kind: "jwt-provider", Name: "saves", Issuer: "saves", JSONWebKeySet: { Remote: { URI: "https://127.0.0.1:1/keys" } } });
    const JWT = { Providers: [{ Name: "saves" }] };
    const Description = "one\r\ntwo";
    const Sources = [
      { Name: "signed", Description, Permissions: [{ Action: "allow", HTTP: { PathPrefix: "/v1" }, JWT }] },
      { Name: "ported", Description, Ports: ["http", 9102] },
    ];
    await put("config", { Kind: "service-intentions", Name: "gate", Meta: { team: "a" }, Sources });

    for (const { Name } of Sources) {
      const before = await raw("GET", "config/service-intentions/gate");
      await saveDialog(await edit(`${Name} → gate`));
      assert.equal(await raw("GET", "config/service-intentions/gate"), before);

      const page = await edit(`${Name} → gate`);
      await append(page.getByLabel("Description"), "!");
      await saveDialog(page);
      const after = await get("config/service-intentions/gate");
      const expected = JSON.parse(before);
      expected.Sources.find((source) => source.Name === Name).Description += "!";
      assert.deepEqual(after, { ...expected, ModifyIndex: after.ModifyIndex });
    }

    await (await fillNew("unsigned", "gate")).getByText("This source will need no JWT").waitFor();
  });
}

/** @param {import("./fixture.js").Fixture} fixture */
function aclTests({ open, get, put }) {
  test("saves: an unchanged ACL form changes no byte", async () => {
    const policy = await put("acl/policy", { Name: "saves", Rules: '# é\r\nkey "a" { policy = "read" }\n\n', Datacenters: ["dc1"] });
    const role = await put("acl/role", { Name: "saves", Policies: [{ ID: policy.ID }], TemplatedPolicies: [{ TemplateName: "builtin/dns" }] });
    const token = await put("acl/token", { Roles: [{ ID: role.ID }], ExpirationTTL: "1h" });
    const { publicKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
    await put("acl/auth-method", { Name: "saves", Type: "jwt", Config: { JWTValidationPubKeys: [publicKey.export({ type: "spki", format: "pem" })] } });

    for (const [path, endpoint] of [
      [`policies/${policy.ID}`, `policy/${policy.ID}`],
      [`roles/${role.ID}`, `role/${role.ID}`],
      [`tokens/${token.AccessorID}`, `token/${token.AccessorID}`],
      ["auth-methods/saves/auth-method", "auth-method/saves"],
    ]) {
      const before = await raw("GET", `acl/${endpoint}`);
      await saveAcl(await open(`acls/${path}`));
      assert.equal(await raw("GET", `acl/${endpoint}`), before);
    }
  });

  test("saves: an edit of a policy keeps its line ends", async () => {
    for (const [number, Rules] of ["# a\r\n# b\r\n", "# a\r\n# b\n"].entries()) {
      const { ID } = await put("acl/policy", { Name: `saves-ends-${number}`, Rules });
      const page = await open(`acls/policies/${ID}`);
      await append(page.getByLabel("Rules"), "# c");
      await saveAcl(page);
      assert.equal((await get(`acl/policy/${ID}`)).Rules, `${Rules}# c`);
    }
  });

  test("saves: an edit of an auth method keeps a 64-bit number in its configuration", async () => {
    const { publicKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
    const Config = { JWTValidationPubKeys: [publicKey.export({ type: "spki", format: "pem" })], ExpirationLeeway: "NUMBER" };
    const number = "9007199254740993";
    await raw("PUT", "acl/auth-method", JSON.stringify({ Name: "saves-number", Type: "jwt", Config }).replace('"NUMBER"', number));

    const page = await open("acls/auth-methods/saves-number/auth-method");
    await page.getByLabel("Description").fill("edited");
    await saveAcl(page);
    assert.match(await raw("GET", "acl/auth-method/saves-number"), new RegExp(number));

    await open("acls/auth-methods/saves-number/auth-method");
    await click(page, "Show configuration");
    await page.getByLabel("Configuration").press("Control+End");
    await page.keyboard.press("ArrowLeft");
    await page.keyboard.type(',"BoundIssuer":"edited"');
    await saveAcl(page);
    assert.match(await raw("GET", "acl/auth-method/saves-number"), new RegExp(`(?=[^]*BoundIssuer)[^]*${number}`));
  });

  test("saves: an edit of a role does not restore a policy that was revoked meanwhile", async () => {
    await put("acl/policy", { Name: "saves-added" });
    const role = await put("acl/role", { Name: "saves-revoked", Policies: [{ Name: "global-management" }] });
    const page = await open(`acls/roles/${role.ID}`);
    await page.getByLabel("saves-added").check();
    await put(`acl/role/${role.ID}`, { Name: role.Name, Description: "revoked" });

    await click(page, "Save");
    await page.getByRole("alert").getByText("another client modified Policies").waitFor();
    assert.equal((await get(`acl/role/${role.ID}`)).Policies, undefined);

    await click(page, "Discard changes");
    await page.getByRole("button", { name: "Discard changes" }).waitFor({ state: "detached" });
    await page.getByLabel("saves-added").check();
    await saveAcl(page);
    const { Description, Policies } = await get(`acl/role/${role.ID}`);
    assert.deepEqual([Description, Policies.map(({ Name }) => Name)], ["revoked", ["saves-added"]]);
  });
}

/** @param {import("./fixture.js").Fixture} fixture */
export function saveTests(fixture) {
  for (const define of [keyTests, intentionTests, aclTests]) define(fixture);
}
