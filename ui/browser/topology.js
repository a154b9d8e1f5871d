// The topology tab and L7 intentions.

import assert from "node:assert/strict";
import test from "node:test";
import { click, row } from "./fixture.js";

/** @param {import("./fixture.js").Fixture} fixture */
export function topologyTests({ open, get, put }) {
  const exact = (source, destination) => `connect/intentions/exact?source=${source}&destination=${destination}`;
  const registerProxy = (service, upstreams) =>
    put("catalog/register", {
      Node: "mesh",
      Address: "10.0.0.8",
      Service: {
        Kind: "connect-proxy",
        Service: `${service}-proxy`,
        Port: 20000,
        Proxy: { DestinationServiceName: service, Upstreams: upstreams.map((name, index) => ({ DestinationName: name, LocalBindPort: 9000 + index })) },
      },
    });

  test("topology marks each edge and follows intention changes", async () => {
    await registerProxy("shop", ["orders"]);
    await registerProxy("orders", ["db", "legacy"]);
    await put("config", { Kind: "service-resolver", Name: "legacy", Redirect: { Service: "billing" } });
    await put(exact("orders", "billing"), { Action: "allow" });
    await put(exact("reports", "orders"), { Action: "allow" });
    const page = await open("services/orders");
    await page.getByRole("link", { name: "Topology" }).click();
    const edge = (name) => page.getByRole("img", { name }).waitFor();
    await edge("shop to orders: denied");
    await edge("reports to orders: allowed");
    await edge("All other services to orders: denied");
    await edge("orders to db: denied");
    await edge("orders to billing: allowed");
    await page.locator(".node", { hasText: "billing" }).getByText("routed from legacy").waitFor();
    await put(exact("*", "db"), { Action: "allow" });
    await edge("orders to db: allowed");
  });

  test("a service in audit mode allows the other services, and its history says so", async () => {
    await registerProxy("ledger", []);
    await put(exact("lictor.audit", "ledger"), { Action: "deny" });
    const page = await open("services/ledger");
    await page.getByText("allowed and audited").waitFor();
    await page.getByText("audit mode on", { exact: true }).waitFor();
    await page.getByRole("link", { name: "Topology" }).click();
    await page.getByRole("img", { name: "All other services to ledger: allowed and audited" }).waitFor();
  });

  test("an intention is stored under the mesh names, and one that matches no service is marked", async () => {
    for (const name of ["store_cart", "store_stock"]) {
      await put("catalog/register", { Node: "mesh", Address: "10.0.0.8", Service: { Service: name } });
    }
    await put(exact("stock.store", "cart.store"), { Action: "deny" });
    const page = await open("intentions");
    await row(page, "stock.store → cart.store").getByText("matches no service").waitFor();
    await click(page, "New intention");
    await page.getByLabel("Source").fill("cart.store");
    await page.getByLabel("Destination").fill("stock.store");
    await page.locator('#services option[value="store_cart"]').waitFor({ state: "attached" });
    await click(page, "Save");
    await row(page, "store_cart → store_stock").waitFor();
  });

  test("routing draws the router, the splitter and the resolvers", async () => {
    await put("config", { Kind: "service-defaults", Name: "search", Protocol: "http" });
    const Subsets = { v1: { Filter: "Service.Meta.version == 1" }, v2: { Filter: "Service.Meta.version == 2" } };
    await put("config", { Kind: "service-resolver", Name: "search", Subsets, Failover: { v2: { ServiceSubset: "v1" } } });
    await put("config", { Kind: "service-splitter", Name: "search", Splits: [{ Weight: 90, ServiceSubset: "v1" }, { Weight: 10, ServiceSubset: "v2" }] });
    await put("config", { Kind: "service-router", Name: "search", Routes: [{ Match: { HTTP: { PathPrefix: "/beta" } }, Destination: { ServiceSubset: "v2" } }] });
    const page = await open("services/search/topology");
    const graph = page.getByRole("group", { name: "Routing" });
    await graph.waitFor();
    assert.deepEqual(await graph.locator(".node > b").allTextContents(), ["/beta", "/", "100%", "90%", "10%"]);
    assert.deepEqual(await graph.getByText("subset").allTextContents(), ["subset v2 in dc1", "subset v1 in dc1", "subset v1 in dc1"]);
    assert.equal(await graph.locator(".line").count(), 7);
  });

  test("L7 permissions are edited, added and reordered", async () => {
    await put("config", { Kind: "service-defaults", Name: "admin", Protocol: "http" });
    const Header = [{ Name: "x-role", Exact: "ops", Invert: true }];
    await put(exact("portal", "admin"), { Permissions: [{ Action: "allow", HTTP: { PathPrefix: "/v1", Header } }] });
    const page = await open("intentions");
    await row(page, "portal → admin").click();
    await page.getByRole("group", { name: "Permission 1" }).getByLabel("Path match").selectOption("Exact");
    await click(page, "Add permission");
    const added = page.getByRole("group", { name: "Permission 2" });
    await added.getByLabel("Action").selectOption("Deny");
    await added.getByLabel("Methods").fill("put, delete");
    await click(added, "Move up");
    await click(page, "Save");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    assert.deepEqual((await get(exact("portal", "admin"))).Permissions, [
      { Action: "deny", HTTP: { Methods: ["PUT", "DELETE"] } },
      { Action: "allow", HTTP: { PathExact: "/v1", Header } },
    ]);
    await open("services/admin/topology");
    await page.getByRole("img", { name: "portal to admin: L7 rules" }).waitFor();
  });
}
