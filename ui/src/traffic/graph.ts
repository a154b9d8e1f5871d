/**
 * Turns edges into the graph that the map draws.
 *
 * Invariants
 * - The graph has at most `LINKS_MAX` links, whatever the size of the mesh. That bounds the time of its layout.
 * - A change of rates alone adds or removes no node and no link, so the map does not move.
 */

import type { Edge, Workload } from "./api";
import { fullName, isService, shortName, sourceOf, summarize, type Summary } from "./summary";

/** With more services, namespaces start collapsed. */
const EXPANDED_SERVICES_MAX = 24;
/** The same around one service, whose callers all stand in one column. */
const EXPANDED_PEERS_MAX = 12;
export const LINKS_MAX = 50;
/** Namespaces call each other in cycles, which tangle sooner. */
const OVERVIEW_LINKS_MAX = 30;

export interface Scope {
  namespace: string;
  service: string;
  search: string;
  isFlaggedOnly: boolean;
  /** Undefined leaves it to the number of services. */
  isCollapsed: boolean | undefined;
}

export interface MapNode {
  id: string;
  label: string;
  /** A collapsed namespace, a service, a gateway, a service of a peered cluster, or a placeholder for peers without a name. */
  kind: "namespace" | "service" | "gateway" | "peer" | "placeholder";
  workload: Workload;
  /** The namespace whose frame surrounds the node; empty for none. */
  group: string;
  isFocus: boolean;
  /** The services that the node stands for. */
  services: Set<string>;
  /** The edges within a collapsed namespace. */
  inner: Edge[];
}

export interface MapLink {
  id: string;
  from: string;
  to: string;
  title: string;
  edges: Edge[];
  summary: Summary;
}

export interface MapGraph {
  nodes: MapNode[];
  links: MapLink[];
  /** The links beyond the limit. */
  omitted: number;
  isCollapsed: boolean;
}

export const edgeId = ({ Source, Destination, MTLSShare }: Edge) => JSON.stringify([Source.Service, Destination.Host ?? Destination.Service, MTLSShare > 0]);

const isFocused = ({ namespace, service, search }: Scope) => Boolean(namespace || service || search.trim());

function isFocus({ namespace, service, search }: Scope, workload: Workload): boolean {
  const text = search.trim().toLowerCase();
  const isFound = () => [workload.Service, fullName(workload)].some((name) => name.toLowerCase().includes(text));
  if (service) return workload.Service === service || fullName(workload) === service;
  return (!namespace || workload.Namespace === namespace) && (!text || isFound());
}

/** Returns the edges with an end in scope, the flagged ones first. */
export function select(edges: Edge[], scope: Scope): { edge: Edge; summary: Summary }[] {
  // With a service in focus, the search narrows its peers.
  const searched = { ...scope, service: "", namespace: scope.service ? "" : scope.namespace };
  const touches = (edge: Edge, it: Scope) => isFocus(it, edge.Source) || isFocus(it, edge.Destination);
  return edges
    .filter((edge) => touches(edge, scope) && touches(edge, searched))
    .map((edge) => ({ edge, summary: summarize([edge]) }))
    .filter(({ summary }) => !scope.isFlaggedOnly || summary.severity > 0)
    .sort((a, b) => b.summary.severity - a.summary.severity);
}

/** Builds the graph of selected edges. Over the limit, the links in `drawn` keep their place against equally severe ones. */
export function buildGraph(edges: Edge[], scope: Scope, drawn: ReadonlySet<string>): MapGraph {
  const services = new Set(edges.flatMap((edge) => [edge.Source.Service, edge.Destination.Service]));
  const isCollapsed = scope.isCollapsed ?? services.size > (scope.service ? EXPANDED_PEERS_MAX : EXPANDED_SERVICES_MAX);
  const nodes = new Map<string, MapNode>();
  const nodeOf = (workload: Workload, side: "source" | "destination") => {
    const created = createNode(workload, side, scope, isCollapsed);
    const node = nodes.get(created.id) ?? created;
    nodes.set(node.id, node);
    node.services.add(workload.Service);
    return node;
  };
  const links = new Map<string, Omit<MapLink, "summary">>();
  for (const edge of edges) {
    const [from, to] = [nodeOf(edge.Source, "source"), nodeOf(edge.Destination, "destination")];
    if (from === to && from.kind === "namespace") {
      from.inner.push(edge);
      continue;
    }
    const id = JSON.stringify([from.id, to.id]);
    const link = links.get(id) ?? { id, from: from.id, to: to.id, title: `${titleOf(from)} to ${titleOf(to)}`, edges: [] };
    links.set(id, link);
    link.edges.push(edge);
  }
  const isInner = ({ from, to }: MapLink) => [from, to].every((id) => nodes.get(id)?.group === scope.namespace);
  const priority = (link: MapLink) => link.summary.severity * 4 + Number(scope.namespace !== "" && isInner(link)) * 2 + Number(drawn.has(link.id));
  const kept = [...links.values()]
    .map((link) => ({ ...link, summary: summarize(link.edges) }))
    .sort((a, b) => priority(b) - priority(a) || b.summary.callsPerSecond - a.summary.callsPerSecond)
    .slice(0, isCollapsed && !isFocused(scope) ? OVERVIEW_LINKS_MAX : LINKS_MAX);
  const linked = new Set(kept.flatMap((link) => [link.from, link.to]));
  const byId = (a: { id: string }, b: { id: string }) => (a.id < b.id ? -1 : 1);
  return {
    nodes: [...nodes.values()].filter((node) => linked.has(node.id) || (node.kind === "namespace" && !isFocused(scope))).sort(byId),
    links: kept.sort(byId),
    omitted: links.size - kept.length,
    isCollapsed,
  };
}

function createNode(workload: Workload, side: string, scope: Scope, isCollapsed: boolean): MapNode {
  const { Namespace, Service } = workload;
  const node = { workload, label: shortName(workload), group: "", isFocus: false, services: new Set<string>(), inner: [] };
  // An overview has one node for all hosts.
  if (workload.Host && isCollapsed && !isFocused(scope)) return createNode({ Namespace, Service }, side, scope, isCollapsed);
  if (workload.Host) return { ...node, id: `host ${workload.Host}`, kind: "placeholder" };
  // One node for both sides would suggest that unrelated peers are the same.
  if (!isService(workload)) return { ...node, id: `${side} ${Service}`, kind: "placeholder" };
  const isInFocus = isFocused(scope) && isFocus(scope, workload);
  if (isCollapsed && Namespace && !isInFocus) return { ...node, id: `namespace ${Namespace}`, kind: "namespace", label: Namespace };
  const { Name, Peer } = sourceOf(workload);
  if (Peer) return { ...node, id: `service ${Service}`, kind: "peer", label: `${Name} at ${Peer}`, isFocus: isInFocus };
  const kind = workload.Gateway ? "gateway" : "service";
  return { ...node, id: `service ${Service}`, kind, group: Namespace, isFocus: isInFocus && Boolean(scope.service || scope.search.trim()) };
}

const titleOf = (node: MapNode) => (node.kind === "namespace" ? `namespace ${node.label}` : fullName(node.workload));
