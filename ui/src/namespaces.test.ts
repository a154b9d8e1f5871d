import { expect, test } from "vitest";
import { groupByNamespace, matchesSearch, meshName, namesIn } from "./namespaces";

function lines(names: string[], namespaced: string[]): string[] {
  const grouped = groupByNamespace(names.map((name) => ({ name })), new Set(namespaced));
  return grouped.map((line) => ("heading" in line ? `[${line.heading} ${line.count}]` : line.label));
}

test("namespaced services are grouped in the order of each group's first service", () => {
  const namespaced = ["staging_db", "shop_api", "staging_api"];
  const expected = ["[staging 2]", "db", "api", "[No namespace 2]", "consul", "shop_legacy", "[shop 1]", "api"];
  expect(lines(["staging_db", "consul", "shop_api", "shop_legacy", "staging_api"], namespaced)).toEqual(expected);
});

test("names that merely contain an underscore stay a plain list", () => {
  expect(lines(["billing_api", "billing_db"], [])).toEqual(["billing_api", "billing_db"]);
  expect(lines([], [])).toEqual([]);
});

test("only the names of a namespace are shown with a dot", () => {
  const { show, stored } = namesIn(["shop_api", "shop_old"], ["shop_api", "shop_old", "old.shop", "shop_alert", "my_service"]);
  expect(["shop_api", "shop_idle", "shop_*"].map(show)).toEqual(["api.shop", "idle.shop", "*.shop"]);
  expect(["api.shop", "shop_api", "old.shop", "service.my"].map(stored)).toEqual(["shop_api", "shop_api", "old.shop", "service.my"]);
  for (const name of ["shop_alert", "shop_old", "my_service", "my_other", "web", "*", ""]) expect(show(name)).toBe(name);
});

test("a search accepts both spellings", () => {
  expect(["API.shop", "shop_api", "api.blog"].map((search) => matchesSearch("service: shop_api", search))).toEqual([true, true, false]);
});

test("a dotted name is translated only if no service has it", () => {
  const registered = ["shop_db", "legacy.shop", "shop_legacy"];
  expect(meshName("db.shop", registered).name).toBe("shop_db");
  expect(meshName("idle.shop.svc.cluster.local", registered).name).toBe("shop_idle");
  expect(meshName("web.blog", registered).warning).toContain("Did you mean blog_web?");
  expect(meshName("db", registered).warning).toContain("Did you mean shop_db?");
  for (const name of ["shop_db", "legacy.shop", "www.example.com", "lictor.audit", "*", ""]) {
    expect(meshName(name, registered)).toEqual({ name });
  }
});
