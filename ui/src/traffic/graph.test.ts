import { expect, test } from "vitest";
import type { Edge } from "./api";
import { edge } from "./fixtures";
import { buildGraph, LINKS_MAX, type Scope, select } from "./graph";
import { layOut, shapeOf } from "./layout";

const ALL: Scope = { namespace: "", service: "", search: "", isFlaggedOnly: false, isCollapsed: undefined };

function build(edges: Edge[], fields: Partial<Scope> = {}, drawn: string[] = []) {
  const scope = { ...ALL, ...fields };
  return buildGraph(select(edges, scope).map((row) => row.edge), scope, new Set(drawn));
}

const SHOP = [edge("shop_web", "shop_api"), edge("blog_web", "shop_api", { Denied: 100 }), edge("blog_cron", "shop_api"), edge("blog_web", "blog_db")];
const titles = (fields: Partial<Scope>) => build(SHOP, fields).links.map(({ title }) => title);

test("focus and search keep only the edges that touch them", () => {
  expect(titles({ service: "blog_web" })).toEqual(["web.blog to db.blog", "web.blog to api.shop"]);
  expect(titles({ service: "shop_api", namespace: "shop", search: "CRON" })).toEqual(["cron.blog to api.shop"]);
  expect(titles({ search: "web.shop" })).toEqual(["web.shop to api.shop"]);
  expect(titles({ isFlaggedOnly: true })).toEqual(["web.blog to api.shop"]);
});

test("a collapsed namespace sums its edges and keeps their flags", () => {
  const { nodes, links } = build(SHOP, { namespace: "shop", isCollapsed: true });
  expect(nodes.map(({ id }) => id)).toEqual(["namespace blog", "service shop_api", "service shop_web"]);
  expect(links[0]?.summary).toMatchObject({ rate: "20 req/s", p95: "≤2 ms", flags: [{ flag: { name: "denied" }, share: 0.5 }] });
});

test("a gateway is a node of its own kind", () => {
  const entering = edge("shop_edge", "shop_web");
  const { nodes } = build([{ ...entering, Source: { ...entering.Source, Gateway: true } }]);
  expect(nodes.map(({ label, kind }) => `${label} ${kind}`)).toEqual(["edge gateway", "web service"]);
});

test("nameless callers and nameless destinations are different nodes", () => {
  const plain = { MTLSShare: 0 };
  expect(build([edge("", "api", plain), edge("api", "", plain)]).nodes).toHaveLength(3);
});

test("over the limit, problems are drawn and a change of rates moves nothing", () => {
  const mesh = (rate: (index: number) => number) =>
    [...Array(500).keys()].map((index) => edge(`s${index}`, `s${index + 1}`, { RequestsPerSecond: rate(index), Denied: index === 0 ? 1 : 0 }));
  const first = build(mesh((index) => index), { isCollapsed: false });
  expect([first.links.length, first.omitted]).toEqual([LINKS_MAX, 500 - LINKS_MAX]);
  expect(first.links.map(({ title }) => title)).toEqual(expect.arrayContaining(["s0 to s1", "s499 to s500"]));
  const second = build(mesh((index) => 500 - index), { isCollapsed: false }, first.links.map(({ id }) => id));
  expect(shapeOf(second)).toEqual(shapeOf(first));
});

test("a cycle through 25 namespaces fits one screen", () => {
  const layout = layOut(shapeOf(build([...Array(25).keys()].map((index) => edge(`n${index}_api`, `n${(index + 1) % 25}_api`)))));
  expect([layout.nodes.size, layout.links.size]).toEqual([25, 25]);
  expect(layout.width < 1900 && layout.height < 800).toBe(true);
});

test("cycles, loops and any mix of namespaces get a layout in which no nodes overlap", { timeout: 60_000 }, () => {
  let state = 1;
  const below = (limit: number) => (state = (state * 48271) % 2147483647) % limit;
  const name = () => [`a_${below(4)}`, `b_${below(4)}`, `c${below(9)}_x`, `machine${below(3)}`, "constructor", ""][below(6)] ?? "";
  for (let round = 0; round < 24; round += 2) {
    const graph = build([...Array(1 + round * 2).keys()].map(() => edge(name(), name())), { isCollapsed: round % 3 === 0 });
    const layout = layOut(shapeOf(graph));
    const boxes = [...layout.nodes.values()];
    expect(boxes).toHaveLength(graph.nodes.length);
    for (const [index, a] of boxes.entries()) {
      expect(a.x + a.width / 2 <= layout.width && a.y + a.height / 2 <= layout.height).toBe(true);
      const overlaps = boxes.slice(index + 1).filter((b) => Math.abs(a.x - b.x) * 2 < a.width + b.width && Math.abs(a.y - b.y) * 2 < a.height + b.height);
      expect(overlaps).toEqual([]);
    }
    expect([...layout.links.values()].filter(({ path }) => path.includes("NaN"))).toEqual([]);
  }
});

test("each host outside the cluster is a node, except in an overview", () => {
  const call = (Host: string, Denied: number): Edge => edge("shop_web", "", { Destination: { Namespace: "", Service: "", Host }, MTLSShare: 0, Denied });
  const calls = [call("a.example:443", 0), call("b.example:443", 100), call("(other)", 0)];

  const { links } = build(calls);
  expect(links.map(({ title }) => title)).toEqual(["web.shop to Other hosts", "web.shop to a.example:443", "web.shop to b.example:443"]);
  expect(links.map(({ summary }) => summary.flags.map(({ flag }) => flag.name))).toEqual([[], [], ["denied"]]);
  expect(build(calls, { isCollapsed: true }).links.map(({ title }) => title)).toEqual(["namespace shop to Outside the mesh"]);
});
