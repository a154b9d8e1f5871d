// The map and the charts of recent traffic.

import assert from "node:assert/strict";
import test from "node:test";
import { click, row } from "./fixture.js";
import { edge, largeMesh, NOW, shop, table } from "./traffic-data.js";

const TRAFFIC = "**/v1/internal/traffic?*";

/** @param {import("./fixture.js").Fixture} fixture */
export function trafficTests({ open, get, put }) {
  /** Opens a path whose traffic queries get `response()`, and passes the page to `check`. */
  async function withTraffic(path, response, check) {
    const page = await open("servers");
    await page.route(TRAFFIC, (route) => route.fulfill(response()));
    try {
      await check(await open(path));
    } finally {
      await page.unroute(TRAFFIC);
    }
  }
  const onMap = (page, name) => page.getByRole("group", { name: "Traffic map" }).getByRole("button", { name });
  const positions = (page) => page.locator(".map .node").evaluateAll((nodes) => nodes.map((node) => node.getAttribute("transform")));

  test("a reported denial appears on the map, and its manifest allows the call", async () => {
    await put("connect/intentions/exact?source=till&destination=ledger", { Action: "allow" });
    const page = await open("map");
    const denied = { Service: "ledger", Direction: "Inbound", Peer: "auditor", MTLS: true };
    await put("internal/traffic", { Edges: [[denied, { Connections: 20, Denied: 20 }]] });
    await onMap(page, "auditor to ledger: denied").click();
    await put("config", JSON.parse(await page.getByLabel("Manifest").textContent()));
    await page.getByText("An intention allows these calls now.").waitFor();
    for (const source of ["auditor", "till"]) assert.deepEqual(await get(`connect/intentions/check?source=${source}&destination=ledger`), { Allowed: true });
  });

  test("each kind of edge has its own word and line, and new rates move nothing", async () => {
    let rows = [...shop(), edge("<img src=x onerror=alert(4)>", "shop_frontend")];
    await withTraffic("map", () => ({ json: table(rows) }), async (page) => {
      for (const name of [
        "shopper.shop to frontend.shop: 10 req/s, p95 12 ms",
        "orders.shop to db.shop: 10 conn/s",
        "orders.shop to payments.shop: 6.7% failed",
        "reports.warehouse to orders.shop: denied",
        "reports.warehouse to stock.warehouse: audited",
        "Outside the mesh to payments.shop: plain text",
        "<img src=x onerror=alert(4)> to frontend.shop",
      ]) {
        await onMap(page, name).waitFor();
      }
      const dashes = (kind) => page.locator(`.link.flag-${kind} .line`).first().evaluate((line) => getComputedStyle(line).strokeDasharray);
      assert.equal(new Set(await Promise.all(["allowed", "denied", "audited", "plain"].map(dashes))).size, 4);

      const before = await positions(page);
      rows = rows.map((it) => ({ ...it, RequestsPerSecond: 2500 })).reverse();
      await onMap(page, "shopper.shop to frontend.shop: 2.5k req/s").waitFor();
      assert.deepEqual(await positions(page), before);

      await onMap(page, "reports.warehouse to orders.shop").press("Enter");
      assert.match(await page.getByLabel("Manifest").textContent(), /kind: ServiceIntentions\n[^]*- name: reports\n +namespace: warehouse\n +action: allow$/);
      await click(page, "Close");
    });
  });

  test("500 services start as namespaces, and focus and search lead to one", async () => {
    const json = table(largeMesh());
    await withTraffic("map", () => ({ json }), async (page) => {
      await onMap(page, /namespace team-3 to namespace team-14: .*denied/).waitFor();
      assert.equal(await page.locator(".map .node").count(), 25);
      assert.ok((await page.locator("main *").count()) < 1000);
      await onMap(page, "Namespace team-3: 20 services").click();
      await onMap(page, /^service-0\.team-3$/).click();
      await onMap(page, /^service-0\.team-3 to .*denied/).waitFor();
      await page.getByRole("heading", { name: "23 edges" }).waitFor();
      await page.goBack();
      await page.goBack();
      await page.getByRole("heading", { name: "1,450 edges" }).waitFor();
      await page.getByRole("searchbox").fill("service-18.team-24");
      await onMap(page, "service-5.team-24 to service-18.team-24").waitFor();
      await page.getByRole("searchbox").fill("");
      await page.getByLabel("Problems only").check();
      await page.getByRole("heading", { name: "1 edge", exact: true }).waitFor();
      await row(page, "service-0.team-3 → service-5.team-14").waitFor();
    });
  });

  test("the map says when its data is partial, empty or switched off", async () => {
    let response = { json: table([], [{ Kind: "ServerDown", Message: "server-2 did not respond" }]) };
    await withTraffic("map", () => response, async (page) => {
      await page.getByRole("status").getByText("server-2 did not respond").waitFor();
      await page.getByText("No sidecar has reported a call in the last minute.").waitFor();
      response = { status: 404, body: "recent traffic is off" };
      await page.getByRole("status").getByText("recent traffic is off").waitFor();
      assert.equal(await page.getByText("No sidecar has reported").count(), 0);
    });
  });

  test("a service's page lists its callers and its destinations", async () => {
    const json = table([...shop(), edge("", "shop_orders", { MTLSShare: 0, Addresses: ["10.0.0.7"] })]);
    await withTraffic("services/shop_orders", () => ({ json }), async (page) => {
      const calls = (name) => page.getByRole("table", { name });
      await calls("Inbound calls").getByRole("row", { name: /reports.warehouse.*100% denied/ }).waitFor();
      await calls("Inbound calls").getByRole("row", { name: /10.0.0.7.*plain text/ }).waitFor();
      assert.deepEqual(await calls("Outbound calls").getByRole("link").allTextContents(), ["payments.shop", "db.shop", "stock.warehouse"]);
    });
  });

  test("a service's page names an instance that callers avoid", async () => {
    const { Source, Destination } = edge("shop_frontend", "shop_orders");
    const Avoided = [{ Destination, Address: "10.0.0.7:20000", Node: "orders-0.shop", Reason: "slow", Sources: [Source] }];
    await withTraffic("services/shop_orders", () => ({ json: { ...table(shop()), Avoided } }), async (page) => {
      await page.getByRole("status").getByText("orders-0.shop (10.0.0.7:20000) of orders.shop is slow, and avoided by frontend.shop").waitFor();
    });
  });

  test("a service's page charts its rate, errors and latency", async () => {
    const Series = [30, 60, 120].map((Requests, index) => edge("", "", { Time: NOW + index * 10_000, Requests, Calls: Requests, Failed: 6 }));
    await withTraffic("services/shop_orders", () => ({ json: table([edge("", "shop_orders", { Series })]) }), async (page) => {
      const chart = (name) => page.getByRole("figure", { name });
      await chart("Rate").getByText("requests 12 req/s").waitFor();
      await chart("Errors").getByText("failed 5%").waitFor();
      await chart("Latency").getByText("p99 30 ms").waitFor();
      await chart("Rate").locator("> svg").hover({ position: { x: 2, y: 50 } });
      await chart("Rate").getByText("requests 3 req/s").waitFor();
      await page.getByRole("link", { name: "Show on the map" }).click();
      await page.getByRole("navigation", { name: "Focus" }).getByText("shop_orders").waitFor();
    });
  });
}
