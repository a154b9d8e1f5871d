/** Sums edges, and says what stands out about them. */

import type { View } from "../route";
import type { Row, Workload } from "./api";
import { latency, percent, rate } from "./format";

/** Most severe first. Each has a symbol, a word and a line style, so that none depends on colour. */
export const FLAGS = [
  { name: "denied", symbol: "✕", word: "denied" },
  { name: "audited", symbol: "◆", word: "audited" },
  { name: "plain", symbol: "○", word: "plain text" },
  { name: "failed", symbol: "▲", word: "failed" },
] as const;

export type Flag = (typeof FLAGS)[number];

/** A lower share of failures is shown, but not flagged: at a high rate nearly every edge has some. */
const FAILED_SHARE_MIN = 0.01;

export interface Summary {
  /** What stands out, most severe first, each with its share of the calls. */
  flags: { flag: Flag; share: number }[];
  /** 0 without a flag, and highest for a denial. */
  severity: number;
  callsPerSecond: number;
  /** The rate with its unit. */
  rate: string;
  /** The larger of the shares that failed and that were denied. */
  errors: string;
  /** Percentiles cannot be merged, so that of several edges is the highest. */
  p95: string | undefined;
}

type Summed = Row & { Destination?: Workload };

export function summarize(edges: Summed[]): Summary {
  const sum = (of: (edge: Summed) => number) => edges.reduce((total, edge) => total + of(edge), 0);
  // A connection that was opened before the window has bytes in it, but no call.
  const weight = (edge: Row) => Math.max(edge.Calls, 1);
  const calls = sum(weight) || 1;
  const shares = {
    denied: sum((edge) => edge.Denied) / calls,
    audited: sum((edge) => edge.Audited) / calls,
    // The mesh does not know whether the application encrypts a call that leaves the cluster.
    plain: sum((edge) => (edge.Destination?.Host ? 0 : weight(edge) * (1 - edge.MTLSShare))) / calls,
    failed: sum((edge) => edge.Failed) / calls,
  };
  const isFlagged = ({ name }: Flag) => (name === "failed" ? shares.failed >= FAILED_SHARE_MIN : shares[name] > 0);
  const flags = FLAGS.filter(isFlagged).map((flag) => ({ flag, share: Math.min(shares[flag.name], 1) }));
  const callsPerSecond = sum((edge) => (edge.Requests > 0 ? edge.RequestsPerSecond : edge.ConnectionsPerSecond));
  const httpEdges = edges.filter((edge) => edge.Requests > 0).length;
  const slowest = edges.reduce((highest, edge) => Math.max(highest, edge.P95Millis ?? -1), -1);
  return {
    flags,
    severity: flags[0] ? FLAGS.length - FLAGS.indexOf(flags[0].flag) : 0,
    callsPerSecond,
    rate: rate(callsPerSecond, httpEdges === edges.length ? "req" : httpEdges === 0 ? "conn" : "calls"),
    errors: shares.denied > shares.failed ? `${percent(Math.min(shares.denied, 1))} denied` : `${percent(shares.failed)} failed`,
    p95: slowest < 0 ? undefined : `${edges.length > 1 ? "≤" : ""}${latency(slowest)}`,
  };
}

/** Such as `denied` or `6.7% failed`. */
export const flagText = ({ flag, share }: Summary["flags"][number]) => (share < 1 || flag.name === "failed" ? `${percent(share)} ${flag.word}` : flag.word);

const PLACEHOLDERS = new Map([
  ["", "Outside the mesh"],
  ["(hidden)", "Hidden by ACLs"],
  ["(other)", "Other peers"],
]);

export const isService = ({ Service }: Workload) => !PLACEHOLDERS.has(Service);

/** The name as an intention's source has it. Traffic names a service of a peered cluster `SERVICE.PEER.peer`. */
export function sourceOf({ Service }: Workload): { Name: string; Peer?: string } {
  const [, Name, Peer] = /^(.+)\.([^.]+)\.peer$/.exec(Service) ?? [];
  return Name && Peer ? { Name, Peer } : { Name: Service };
}

export const pageOf = (workload: Workload): View => (sourceOf(workload).Peer ? { name: "peers" } : { name: "service", service: workload.Service });

/** Whether the mesh name is `NAMESPACE_NAME`. */
export const isNamespaced = ({ Namespace, Service }: Workload) => Namespace !== "" && Service.startsWith(`${Namespace}_`);

const hostName = ({ Host }: Workload): string | undefined => (Host === "(other)" ? "Other hosts" : Host);

/** The name within its namespace. */
export const shortName = (workload: Workload) =>
  hostName(workload) ?? PLACEHOLDERS.get(workload.Service) ?? (isNamespaced(workload) ? workload.Service.slice(workload.Namespace.length + 1) : workload.Service);

/** As the commands print and accept it. */
export const fullName = (workload: Workload) => (isNamespaced(workload) ? `${shortName(workload)}.${workload.Namespace}` : shortName(workload));
