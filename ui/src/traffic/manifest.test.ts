import { expect, test } from "vitest";
import { workload } from "./fixtures";
import { type IntentionsEntry, remedy } from "./manifest";

const OWNED = { Name: "shop_api", Meta: { "lictor.dev/owner": "shop/api-callers" } };
const allow = (source: string, entry?: IntentionsEntry) => remedy(workload(source), workload("shop_api"), entry);
const sources = (manifest: string) => manifest.split("  sources:\n")[1]?.replaceAll(/^ {4}/gm, "");

test("a destination without intentions gets a new resource", () => {
  expect(allow("blog_web").manifest).toBe(`apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata:
  name: api
  namespace: shop
spec:
  destination:
    name: api
  sources:
    - name: web
      namespace: blog
      action: allow`);
});

test("another source retains its ports", () => {
  const { manifest } = allow("shop_web", { ...OWNED, Sources: [{ Name: "shop_prometheus", Ports: ["metrics", 9102] }] });
  expect(sources(manifest)).toBe(`- name: prometheus
  action: allow
  ports:
    - metrics
    - 9102
- name: web
  action: allow`);
});

test("the existing resource keeps its name and its other sources", () => {
  const Permissions = [{ Action: "allow", HTTP: { PathPrefix: "/v1", Methods: ["GET"] } }];
  const Sources = [{ Name: "billing", Permissions, Precedence: 9 }, { Name: "shop_web", Action: "deny" }, { Name: "shop_web", Peer: "east", Action: "deny" }];
  const { manifest, current, resource, command } = allow("shop_web", { ...OWNED, Sources });
  expect([current, resource, command]).toEqual(["deny", "shop/api-callers", undefined]);
  expect(manifest).toContain("name: api-callers\n");
  expect(sources(manifest)).toBe(`- name: billing
  namespace: service.consul
  permissions:
    - action: allow
      http:
        pathPrefix: /v1
        methods:
          - GET
- name: web
  peer: east
  action: deny
- name: web
  action: allow`);
});

test("what the operator added is not copied into the resource", () => {
  const expanded = (Name: string, origin: string) => ({ Name, Action: "allow", Description: `[${origin}]` });
  const added = [expanded("ops_probe", "ops_probe => shop_*"), { Name: "lictor.audit", Action: "deny" }];
  const Sources = [expanded("blog_a", "blog_* => shop_api"), expanded("blog_b", "blog_* => shop_api"), ...added];
  expect(sources(allow("shop_web", { ...OWNED, Sources }).manifest)).toBe('- name: "*"\n  namespace: blog\n  action: allow\n- name: web\n  action: allow');
  // The owner is then the wildcard's resource, which must not be replaced.
  expect(allow("shop_web", { ...OWNED, Sources: added }).manifest).toContain("  name: api\n  namespace: shop\n");
});

test("global names stay as they are", () => {
  const { manifest } = remedy({ Service: "web", Namespace: "a" }, { Service: "no", Namespace: "b" }, undefined);
  expect(manifest).toContain('  namespace: b\nspec:\n  destination:\n    name: "no"\n  sources:\n    - name: web\n      action: allow');
});

test("a machine gets a config entry, and a command that quotes its names", () => {
  const { manifest, command } = remedy(workload("it's"), workload("db"), { Name: "db", Sources: [{ Name: "web", Action: "allow" }] });
  expect(JSON.parse(manifest)).toEqual({ Kind: "service-intentions", Name: "db", Sources: [{ Name: "web", Action: "allow" }, { Name: "it's", Action: "allow" }] });
  expect(command).toBe("lictor intention create -replace -allow 'it'\\''s' db");
});

test("a peer's caller is not the local service of that name", () => {
  const { current, manifest } = allow("shop_web.west.peer", { ...OWNED, Sources: [{ Name: "shop_web", Action: "deny" }] });
  expect([current, sources(manifest)]).toEqual(["none", "- name: web\n  action: deny\n- name: web\n  peer: west\n  action: allow"]);
});
