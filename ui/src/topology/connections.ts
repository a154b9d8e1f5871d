/** Finds the downstreams and upstreams of a service, and whether intentions allow each connection. */

import { ask, isDenied, v1 } from "../api";
import { AUDIT_SOURCE } from "../traffic/api";
import type { CatalogInstance, Intention, Upstream } from "../types";
import { type DiscoveryChain, primaryTargets } from "./discovery-chain";

/** `unknown`: the token may not check intentions for the destination, or its datacenter is unreachable. */
export type Decision = "allowed" | "audited" | "denied" | "l7" | "ports" | "unknown";

/** A service at the other end of a connection. The name `*` stands for all services that are not listed. */
interface Neighbor {
  name: string;
  dc: string;
  /** Set for a service of a peered cluster. */
  peer?: string;
  /** The token may not read its routing, so another service may receive the calls. */
  isUnresolved?: boolean;
  /** Why the service is part of the topology. */
  origin: string;
}

export interface Connection extends Neighbor {
  decision: Decision;
}

export interface Connections {
  downstreams: Connection[];
  upstreams: Connection[];
}

/** Matches only wildcard intentions and the default policy. */
const UNLISTED_SERVICE = "a-service-that-no-intention-names";
/** Browsers open six connections per host, and the page's blocking queries hold three. */
const CONCURRENCY = 2;

/** The catalog query for the proxies that declare `service` as an upstream. */
export const downstreamProxiesUrl = (dc: string, service: string) =>
  v1(dc, ["catalog", "services"], { filter: `ServiceProxy.Upstreams.DestinationName == ${JSON.stringify(service)}` });

/** Returns the matching intention with the highest precedence: an exact destination outranks an exact source. */
export function effectiveIntention(intentions: Intention[], source: string, destination: string): Intention | undefined {
  const find = (from: string, to: string) => intentions.find((it) => it.SourceName === from && it.DestinationName === to);
  const ofNamespace = source.replace(/_.*/, "_*");
  const findTo = (to: string): Intention | undefined => find(source, to) ?? find(ofNamespace, to) ?? find("*", to);
  return findTo(destination) ?? findTo("*");
}

interface Inputs {
  dc: string;
  service: string;
  intentions: Intention[];
  /** The intentions whose source is at a peer. */
  peered: Intention[];
  downstreamProxies: string[];
  signal: AbortSignal;
}

export async function loadConnections(inputs: Inputs): Promise<Connections> {
  const { dc, service, intentions } = inputs;
  const byIntention = (name: string): Neighbor[] => (["*", service, AUDIT_SOURCE].includes(name) ? [] : [{ name, dc, origin: "from an intention" }]);
  const downstreams = unique([
    ...(await declaredDownstreams(inputs)),
    ...intentions.filter((it) => it.DestinationName === service || it.DestinationName === "*").flatMap((it) => byIntention(it.SourceName)),
  ]);
  downstreams.push({ name: "*", dc, origin: "wildcard or default policy" });
  const upstreams = unique([
    ...(await declaredUpstreams(inputs)),
    ...intentions.filter((it) => it.SourceName === service).flatMap((it) => byIntention(it.DestinationName)),
  ]);
  return {
    downstreams: [
      ...peerDownstreams(inputs),
      ...(await mapLimited(downstreams, async (from) => ({ ...from, decision: await decide(inputs, dc, from.name, service) }))),
    ],
    upstreams: await mapLimited(upstreams, async (to) => ({ ...to, decision: to.isUnresolved ? "unknown" : await decide(inputs, to.dc, service, to.name) })),
  };
}

/** The check endpoint knows no peers, so each intention's own action is shown. */
function peerDownstreams({ dc, service, peered }: Inputs): Connection[] {
  const connections = new Map<string, Connection>();
  // An intention that names the destination replaces one with a wildcard.
  for (const destination of ["*", service]) {
    for (const { SourceName, SourcePeer, Action, Permissions, Ports } of peered.filter((intention) => intention.DestinationName === destination)) {
      const decision = Ports?.length ? "ports" : Permissions?.length ? "l7" : Action === "allow" ? "allowed" : "denied";
      connections.set(JSON.stringify([SourcePeer, SourceName]), { name: SourceName, dc, peer: SourcePeer, origin: "from an intention", decision });
    }
  }
  return [...connections.values()];
}

const serviceUpstreams = (proxy: CatalogInstance): Upstream[] =>
  (proxy.ServiceProxy?.Upstreams ?? []).filter(({ DestinationType, DestinationName }) => DestinationType !== "prepared_query" && DestinationName !== "*");

async function declaredDownstreams({ dc, service, downstreamProxies, signal }: Inputs): Promise<Neighbor[]> {
  const proxies = await mapLimited(downstreamProxies, async (name) => (await ask<CatalogInstance[]>(v1(dc, ["catalog", "service", name]), { signal })).data);
  return proxies
    .flat()
    .filter((proxy) => serviceUpstreams(proxy).some((upstream) => upstream.DestinationName === service && (upstream.Datacenter || dc) === dc))
    .map((proxy) => ({ name: proxy.ServiceProxy?.DestinationServiceName || proxy.ServiceName, dc, origin: "declares this upstream" }));
}

/** Intentions apply to the service that finally receives the traffic, so each upstream is resolved through its discovery chain. */
async function declaredUpstreams({ dc, service, signal }: Inputs): Promise<Neighbor[]> {
  const { data: proxies } = await ask<CatalogInstance[]>(v1(dc, ["catalog", "connect", service]), { signal });
  const declared = unique(
    proxies.flatMap(serviceUpstreams).map((upstream) => ({ name: upstream.DestinationName, dc: upstream.Datacenter || dc, origin: "declared upstream" })),
  );
  const resolved = await mapLimited(declared, async (upstream) => {
    try {
      const { data } = await ask<{ Chain: DiscoveryChain }>(v1(dc, ["discovery-chain", upstream.name], { "compile-dc": upstream.dc }), { signal });
      return primaryTargets(data.Chain).map(({ Service, Datacenter }) => ({
        name: Service,
        dc: Datacenter || upstream.dc,
        origin: Service === upstream.name ? upstream.origin : `routed from ${upstream.name}`,
      }));
    } catch (error) {
      if (isDenied(error)) return [{ ...upstream, isUnresolved: true }];
      throw error;
    }
  });
  return resolved.flat();
}

/** The list has a namespace's wildcard only for the services that have run, so another one needs a request. */
async function intentionsTo({ intentions, signal }: Inputs, dc: string, destination: string): Promise<Intention[]> {
  const isListed = intentions.some((intention) => intention.DestinationName === destination);
  if (isListed || !destination.includes("_")) return intentions;

  const url = v1(dc, ["connect", "intentions", "match"], { by: "destination", name: destination });
  try {
    return (await ask<Record<string, Intention[] | null>>(url, { signal })).data[destination] ?? [];
  } catch (error) {
    if (isDenied(error)) return intentions;
    throw error;
  }
}

/** The server decides, because ACLs may hide intentions from the list and only the server knows the default policy. */
async function decide(inputs: Inputs, dc: string, source: string, destination: string): Promise<Decision> {
  const { signal } = inputs;
  const intentions = await intentionsTo(inputs, dc, destination).catch(() => undefined);
  if (!intentions) return "unknown";

  // The check endpoint reports every intention with permissions or ports as a denial.
  const intention = effectiveIntention(intentions, source, destination);
  if (intention?.Ports?.length) return "ports";
  if (intention?.Permissions?.length) return "l7";
  const url = v1(dc, ["connect", "intentions", "check"], { source: source === "*" ? UNLISTED_SERVICE : source, destination });
  return ask<{ Allowed: boolean; Audited?: boolean }>(url, { signal }).then(
    ({ data }) => {
      if (data.Audited) return "audited";
      return data.Allowed ? "allowed" : "denied";
    },
    () => "unknown",
  );
}

/** Sorts by name and keeps the first entry of each service. */
function unique(neighbors: Neighbor[]): Neighbor[] {
  const first = new Map<string, Neighbor>();
  for (const neighbor of neighbors) {
    const key = JSON.stringify([neighbor.name, neighbor.dc]);
    if (!first.has(key)) first.set(key, neighbor);
  }
  return [...first.values()].sort((a, b) => a.name.localeCompare(b.name));
}

async function mapLimited<T, R>(items: T[], map: (item: T) => Promise<R>): Promise<R[]> {
  const results: R[] = [];
  for (let start = 0; start < items.length; start += CONCURRENCY) {
    results.push(...(await Promise.all(items.slice(start, start + CONCURRENCY).map(map))));
  }
  return results;
}
