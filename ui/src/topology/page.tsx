/** The topology tab of a service. */

import { ServiceName, useNames } from "../names";
import type { Names } from "../namespaces";
import { Link, Problem } from "../parts";
import { ServiceTabs } from "../views/service-tabs";
import type { Connection, Connections, Decision } from "./connections";
import { Graph, type GraphEdge, type GraphNode } from "./graph";
import { Routing } from "./routing";
import { useConnections } from "./use-connections";

/** Each decision has a symbol, a word and a line style, so that it does not depend on colour. */
const DECISIONS: Record<Decision, { symbol: string; word: string; variant: string }> = {
  allowed: { symbol: "✓", word: "allowed", variant: "passing" },
  audited: { symbol: "◇", word: "allowed and audited", variant: "warning dashed" },
  denied: { symbol: "✕", word: "denied", variant: "critical dashed" },
  l7: { symbol: "◆", word: "L7 rules", variant: "warning" },
  ports: { symbol: "◆", word: "some ports", variant: "warning" },
  unknown: { symbol: "?", word: "unknown", variant: "dashed" },
};

export function TopologyPage({ dc, service }: { dc: string; service: string }) {
  const { connections, error, isFiltered } = useConnections(dc, service);
  return (
    <>
      <header class="head">
        <h1>
          <ServiceName of={service} />
        </h1>
      </header>
      <ServiceTabs dc={dc} service={service} current="topology" />
      <Problem of={error} />
      {connections ? <ConnectionGraph dc={dc} service={service} connections={connections} /> : !error && <p class="nothing">Loading…</p>}
      <p class="aside">
        {isFiltered && "ACLs may hide some services and intentions from this graph. "}
        Edges show what intentions permit, not observed traffic.{" "}
        <Link dc={dc} to={{ name: "intentions" }}>
          Edit intentions
        </Link>
      </p>
      <Routing dc={dc} service={service} />
    </>
  );
}

function displayName({ name, peer }: Connection, { show }: Names): string {
  if (peer) return `${name === "*" ? "All services" : show(name)} of peer ${peer}`;
  return name === "*" ? "All other services" : show(name);
}

const nodeId = (side: string, { dc, peer, name }: Connection) => JSON.stringify([side, dc, peer, name]);

function ConnectionGraph({ dc, service, connections }: { dc: string; service: string; connections: Connections }) {
  const { downstreams, upstreams } = connections;
  const names = useNames();
  const label = names.show(service);
  const node = (side: string, connection: Connection): GraphNode => ({
    id: nodeId(side, connection),
    content: (
      <>
        {connection.name === "*" || connection.peer ? (
          <b>{displayName(connection, names)}</b>
        ) : (
          <Link dc={connection.dc} to={{ name: "topology", service: connection.name }}>
            {names.show(connection.name)}
          </Link>
        )}
        <span class="aside">{connection.dc === dc ? connection.origin : `${connection.dc}, ${connection.origin}`}</span>
      </>
    ),
  });
  const styled = ({ decision }: Connection, at: "from" | "to", pair: string) => {
    const { symbol, word, variant } = DECISIONS[decision];
    return { variant, label: { at, text: `${symbol} ${word}`, description: `${pair}: ${word}` } };
  };
  const edges: GraphEdge[] = [
    ...downstreams.map((it) => ({ from: nodeId("down", it), to: "service", ...styled(it, "from", `${displayName(it, names)} to ${label}`) })),
    ...upstreams.map((it) => ({ from: "service", to: nodeId("up", it), ...styled(it, "to", `${label} to ${names.show(it.name)}`) })),
  ];
  const columns = [
    { title: "Downstreams", nodes: downstreams.map((it) => node("down", it)) },
    { title: "Service", nodes: [{ id: "service", isFocus: true, content: <b>{label}</b> }] },
    { title: upstreams.length > 0 ? "Upstreams" : "No upstreams", nodes: upstreams.map((it) => node("up", it)) },
  ];
  return <Graph label="Topology" columns={columns} edges={edges} />;
}
