// The page of all changes.

import assert from "node:assert/strict";
import test from "node:test";
import { click } from "./fixture.js";

/** @param {import("./fixture.js").Fixture} fixture */
export function changeTests({ open, put }) {
  test("changes are filtered, and a token's description does not pass for a user", async () => {
    const Description = "ann@example.test via sso";
    const { AccessorID, SecretID } = await put("acl/token", { Description, Policies: [{ Name: "global-management" }] });
    const write = { method: "PUT", body: "1", headers: { "X-Consul-Token": SecretID } };
    await fetch(`http://${process.env.CONSUL_HTTP_ADDR}/v1/kv/forged`, write);

    const page = await open("changes");
    const rows = page.getByRole("table", { name: "Changes" }).locator("tbody tr");
    await rows.getByText(`create acl-token ${AccessorID}`).waitFor();
    await page.getByLabel("Kind").selectOption("kv");
    await page.getByLabel("Name", { exact: true }).fill("forg*");
    await click(page, "Filter");
    await page.reload();

    await rows.getByText("set kv forged").waitFor();
    assert.equal(await rows.count(), 1);
    assert.equal(await rows.locator("td").nth(1).innerText(), `token ${AccessorID}\nunverified description "${Description}"`);

    await page.getByLabel("Since").fill("yesterday");
    await click(page, "Filter");
    await page.getByRole("alert").getByText("invalid since").waitFor();
  });
}
