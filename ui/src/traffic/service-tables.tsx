/** The callers and the destinations of a service in the last 15 minutes. */

import { Link, Problem } from "../parts";
import { type Edge, useTraffic } from "./api";
import { Flags } from "./edge-row";
import { latency, plural } from "./format";
import { edgeId } from "./graph";
import { AvoidedInstances } from "./notices";
import { fullName, isService, pageOf, summarize } from "./summary";

const LISTED_MAX = 50;

interface Props {
  dc: string;
  title: string;
  peer: "Source" | "Destination";
  edges: Edge[];
}

export function ServiceTables({ dc, service }: { dc: string; service: string }) {
  const { table, error } = useTraffic<Edge>(dc, { window: "15m", service, hosts: "true" });
  const edgesWith = (end: Props["peer"]): Edge[] => table?.Rows.filter((edge) => edge[end].Service === service.toLowerCase()) ?? [];
  return (
    <>
      <Problem of={error} about="the calls" />
      <AvoidedInstances table={table} />
      <Calls dc={dc} title="Inbound calls" peer="Source" edges={edgesWith("Destination")} />
      <Calls dc={dc} title="Outbound calls" peer="Destination" edges={edgesWith("Source")} />
    </>
  );
}

function Calls({ dc, title, peer, edges }: Props) {
  if (edges.length === 0) return null;
  const rows = edges.map((edge) => ({ edge, summary: summarize([edge]) }));
  rows.sort((one, other) => other.summary.severity - one.summary.severity);
  const millis = (value: number | null): string => (value === null ? "" : latency(value));
  return (
    <section>
      <h2>{title}</h2>
      <div class="wide">
        <table aria-label={title}>
          <thead>
            <tr>
              {[peer, "Rate", "Errors", "p50", "p95", "p99", "Problems"].map((name) => (
                <th key={name}>{name}</th>
              ))}
            </tr>
          </thead>
          <tbody>
            {rows.slice(0, LISTED_MAX).map(({ edge, summary }) => (
              <tr key={edgeId(edge)}>
                <td>
                  {isService(edge[peer]) ? (
                    <Link dc={dc} to={pageOf(edge[peer])}>
                      {fullName(edge[peer])}
                    </Link>
                  ) : (
                    ((edge[peer].Host ? undefined : edge.Addresses?.join(", ")) ?? fullName(edge[peer]))
                  )}
                </td>
                <td>{summary.rate}</td>
                <td>{summary.errors}</td>
                <td>{millis(edge.P50Millis)}</td>
                <td>{millis(edge.P95Millis)}</td>
                <td>{millis(edge.P99Millis)}</td>
                <td>
                  <Flags summary={summary} />
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {rows.length > LISTED_MAX && <p class="aside">The map has the other {plural(rows.length - LISTED_MAX, "edge")}.</p>}
    </section>
  );
}
