// The code editor, under the agent's content security policy.

import assert from "node:assert/strict";
import test from "node:test";
import { click } from "./fixture.js";

const colours = (page) => page.locator(".cm-line span").evaluateAll((spans) => new Set(spans.map((span) => getComputedStyle(span).color)).size);

/** @param {import("./fixture.js").Fixture} fixture */
export function editorTests({ open, get, put }) {
  test("editor: JSON has line numbers, highlighting and a warning, and can be saved all the same", async () => {
    await put("kv/editor/settings", { a: 1, b: "two" });
    const page = await open("kv/editor/settings/edit");
    const warning = page.getByRole("status").getByText("Invalid JSON");
    await page.getByLabel("Value").fill('{\n"a": 1,,\n"b": "two"}');
    await warning.waitFor();

    assert.deepEqual(await page.locator(".cm-lineNumbers .cm-gutterElement:visible").allTextContents(), ["1", "2", "3"]);
    assert.equal(await page.locator(".cm-scroller").evaluate((scroller) => getComputedStyle(scroller).display), "flex");
    assert.ok((await colours(page)) >= 2);

    await click(page, "Save");
    await page.getByRole("button", { name: "Discard changes" }).waitFor({ state: "detached" });
    assert.equal(atob((await get("kv/editor/settings"))[0].Value), '{\n"a": 1,,\n"b": "two"}');
    await warning.waitFor();

    await page.getByLabel("Value").fill('{"a": 1}');
    await warning.waitFor({ state: "detached" });
    await click(page, "Discard changes");
    await warning.waitFor();
  });

  test("editor: a new key's YAML is checked, unless the format is set to text", async () => {
    const page = await open("kv/editor/create");
    const warning = page.getByRole("status").getByText("Invalid YAML");
    await page.getByLabel("Value").fill('# ports\na: "1"\nb: [2\n');
    await warning.waitFor();
    assert.ok((await colours(page)) >= 2);

    await page.getByLabel("Format").selectOption("Text");
    await warning.waitFor({ state: "detached" });
    await page.getByRole("button", { name: "Cancel" }).click();
  });
}
