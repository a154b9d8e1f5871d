// A namespaced service has one name on every page, and no page shows how audit mode or ports are stored.

import assert from "node:assert/strict";
import test from "node:test";
import { click, row } from "./fixture.js";

const SPELLINGS = ["orders.bazaar", "bazaar_orders"];
const STORED = /bazaar_\w|lictor\.audit|PortPermissions/;

/** @param {import("./fixture.js").Fixture} fixture */
export function nameTests({ open, get, put }) {
  const report = () => put("internal/traffic", { Edges: [[{ Service: "bazaar_orders", Direction: "Inbound", Peer: "bazaar_web", MTLS: true }, { Connections: 100, Denied: 7 }]] });

  /** Waits until the page shows the service, and no stored form. */
  async function assertOneName(page) {
    const main = page.getByRole("main");
    await main.getByText(/orders\.bazaar|^bazaar\b/).locator("visible=true").first().waitFor();
    await main.getByText("Loading…").first().waitFor({ state: "detached" });
    await main.getByText(STORED).first().waitFor({ state: "detached" });
  }

  test("names: each section's search accepts both spellings, and its result has one", async (context) => {
    for (const Service of ["bazaar_orders", "bazaar_web"]) {
      await put("catalog/register", { Node: "bazaar", Address: "10.0.0.7", Service: { Service, Meta: { "lictor-namespace": "bazaar" } } });
    }
    const Sources = [{ Name: "bazaar_web", Ports: [9102] }, { Name: "lictor.audit", Action: "deny" }];
    await put("config", { Kind: "service-intentions", Name: "bazaar_orders", Sources });
    await put("acl/token", { Description: "of the orders", ServiceIdentities: [{ ServiceName: "bazaar_orders" }] });

    const search = (page, name) => page.getByRole("searchbox").fill(name).then(() => assertOneName(page));
    // `null` for a section whose page has no search for a service.
    const sections = {
      "Services": search,
      "Map": (page, name) => report().then(() => search(page, name)),
      "Nodes": null,
      "Key/Value": null,
      "Intentions": async (page, name) => {
        await search(page, name);
        await row(page, "web.bazaar → orders.bazaar").getByText("allowed only at 9102").waitFor();
        await row(page, "unmatched callers → orders.bazaar").getByText("audit mode").waitFor();
      },
      // ACL objects have mesh names.
      "Access control": (page, name) => page.getByRole("searchbox").fill(name).then(() => row(page, "of the orders").waitFor()),
      "Peers": null,
      "Changes": async (page, name) => {
        await page.getByLabel("Name", { exact: true }).fill(name);
        await click(page, "Filter");
        await assertOneName(page);
      },
      "Servers": null,
    };

    const links = (await open("servers")).getByRole("navigation", { name: "Sections" }).getByRole("link");
    await links.first().waitFor();
    assert.deepEqual(await links.allTextContents(), Object.keys(sections), "each section needs an entry in this test");

    for (const [label, check] of Object.entries(sections).filter(([, check]) => check)) {
      for (const name of SPELLINGS) {
        await context.test(`${label}: ${name}`, async () => {
          const page = await open("servers");
          await links.getByText(label, { exact: true }).click();
          await check(page, name);
        });
      }
    }
  });

  test("names: a node's page and each tab of a service show one name, at either address", async () => {
    await assertOneName(await open("nodes/bazaar"));

    for (const name of SPELLINGS) {
      const page = await open(`services/${name}`);
      await page.getByRole("searchbox").fill(name);
      await page.locator("summary .name", { hasText: "orders.bazaar" }).waitFor();

      for (const tab of await page.getByRole("navigation", { name: "Service", exact: true }).getByRole("link").all()) {
        await tab.click();
        await page.getByRole("main").getByText("web.bazaar").first().waitFor();
        await assertOneName(page);
      }
    }
  });

  test("the list of services has each one's rate and errors", async () => {
    await report();
    const page = await open("services?filter=orders.bazaar");
    await row(page, "conn/s").getByText("7% denied").waitFor();
  });

  test("the value of a key that ends with a slash is shown and can be edited", async () => {
    await put("kv/valued/", 1);
    const page = await open("kv/valued/");
    assert.equal(await page.getByLabel("Value").textContent(), "1");

    await page.getByLabel("Value").fill("2");
    await click(page, "Save");
    await page.getByRole("button", { name: "Discard changes" }).waitFor({ state: "detached" });
    assert.equal(await get("kv/valued/?raw"), 2);
  });

  test("a server has Lictor's version", async () => {
    const { Meta } = await get("agent/self");
    await (await open("servers")).getByRole("cell", { name: Meta["lictor-version"], exact: true }).waitFor();
  });
}
