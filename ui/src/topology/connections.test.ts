import { afterEach, expect, test, vi } from "vitest";
import { loadConnections } from "./connections";

afterEach(() => vi.unstubAllGlobals());

/** The decision on `shop_web`'s upstream `shop_idle`, which has never run, if `match` gives this response. */
async function decisionWith(match: () => Response) {
  const bodies: Record<string, unknown> = {
    "/v1/catalog/connect/shop_web": [{ ServiceProxy: { Upstreams: [{ DestinationName: "shop_idle" }] } }],
    "/v1/discovery-chain/shop_idle": {
      Chain: { StartNode: "own", Nodes: { own: { Type: "resolver", Resolver: { Target: "own" } } }, Targets: { own: { Service: "shop_idle" } } },
    },
    "/v1/connect/intentions/check": { Allowed: false },
  };
  vi.stubGlobal("sessionStorage", { getItem: () => null });
  vi.stubGlobal("fetch", async (url: string) => (url.includes("/match") ? match() : Response.json(bodies[url.replace(/\?.*/, "")])));

  const signal = new AbortController().signal;
  const { upstreams } = await loadConnections({ dc: "dc1", service: "shop_web", intentions: [], peered: [], downstreamProxies: [], signal });
  return upstreams.map(({ decision }) => decision);
}

test("a namespace's wildcard decides also for a service that the list of intentions lacks", async () => {
  const wildcard = { SourceName: "shop_web", DestinationName: "shop_idle", Ports: ["metrics"] };

  expect(await decisionWith(() => Response.json({ shop_idle: [wildcard] }))).toEqual(["ports"]);
  expect(await decisionWith(() => Response.json({ shop_idle: [] }))).toEqual(["denied"]);
  expect(await decisionWith(() => new Response("Permission denied", { status: 403 }))).toEqual(["denied"]);
  expect(await decisionWith(() => new Response("No cluster leader", { status: 500 }))).toEqual(["unknown"]);
});
