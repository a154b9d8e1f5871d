/** Recent traffic, as `GET /v1/internal/traffic` returns it. */

import { Refused, v1 } from "../api";
import { useAnswer } from "../hooks";

export interface Workload {
  /** Empty for a service outside Kubernetes. */
  Namespace: string;
  /** The mesh name, a placeholder in parentheses, or empty for a peer without an identity. */
  Service: string;
  /** Present for a gateway of any kind. */
  Gateway?: boolean;
  /** `HOST:PORT` or `(other)`, for a destination outside the cluster. */
  Host?: string;
}

export interface Metrics {
  /** The requests of HTTP edges and the connections of TCP edges. */
  Calls: number;
  Failed: number;
  Denied: number;
  Audited: number;
  Requests: number;
  Connections: number;
  RequestBytes: number;
  ResponseBytes: number;
  P50Millis: number | null;
  P95Millis: number | null;
  P99Millis: number | null;
}

export interface Point extends Metrics {
  Time: number;
}

export interface Row extends Metrics {
  MTLSShare: number;
  RequestsPerSecond: number;
  ConnectionsPerSecond: number;
  LastSeen: number;
  Series?: Point[];
  /** The first few of the end that has no name. */
  Addresses?: string[];
}

/** The calls from one workload to another, either by mTLS or in plain text. */
export interface Edge extends Row {
  Source: Workload;
  Destination: Workload;
}

/** An instance that callers avoid although its checks pass. */
export interface Avoided {
  Destination: Workload;
  Address: string;
  /** Empty unless the catalog has the address. */
  Node: string;
  Reason: string;
  Sources: Workload[];
}

/** Times are Unix milliseconds on the servers' clock. */
export interface Table<T> {
  Start: number;
  End: number;
  StepSeconds: number;
  Gaps: { Kind: string; Message: string }[];
  Rows: T[];
  Avoided?: Avoided[];
}

/** The source of the intention that puts its destination into audit mode. It is no service. */
export const AUDIT_SOURCE = "lictor.audit";

/** Polls a query. `offReason` is set if the servers keep no traffic, which is no error. */
export function useTraffic<T>(dc: string, query: Record<string, string> | undefined) {
  const { answer, data, problem } = useAnswer<Table<T>>(query && v1(dc, ["internal", "traffic"], query));
  const offReason = problem instanceof Refused && problem.status === 404 ? problem.message : undefined;
  return offReason ? { offReason } : { answer, table: data, error: problem };
}
