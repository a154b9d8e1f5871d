/** Draws a service's discovery chain: routes, traffic splits, resolvers and failover targets. */

import { v1 } from "../api";
import { useAnswer } from "../hooks";
import { ServiceName } from "../names";
import { Link, Problem } from "../parts";
import type { ChainTarget, DiscoveryChain, HttpMatch } from "./discovery-chain";
import { Graph, type GraphEdge, type GraphNode } from "./graph";

export function Routing({ dc, service }: { dc: string; service: string }) {
  const { data, problem } = useAnswer<{ Chain: DiscoveryChain }>(v1(dc, ["discovery-chain", service]));
  return (
    <section>
      <h2>Routing {data && <span class="kind">{data.Chain.Protocol}</span>}</h2>
      <Problem of={problem} />
      {data?.Chain.Default && <p class="aside">No service-router, service-splitter or service-resolver applies to <ServiceName of={service} />.</p>}
      {data && <Graph label="Routing" {...chainGraph(dc, data.Chain)} />}
    </section>
  );
}

function chainGraph(dc: string, chain: DiscoveryChain) {
  const stage = () => new Map<string, GraphNode>();
  const [router, splitter, resolver, failover] = [stage(), stage(), stage(), stage()];
  const edges = new Map<string, GraphEdge>();
  const hasSplitter = Object.values(chain.Nodes).some((node) => node.Type === "splitter");

  const add = (to: Map<string, GraphNode>, node: GraphNode, parent: string | undefined, variant?: string) => {
    to.set(node.id, node);
    if (parent) edges.set(`${parent} ${node.id}`, { from: parent, to: node.id, variant });
    return node.id;
  };
  const addResolver = (name: string, parent: string | undefined) => {
    const step = chain.Nodes[name]?.Resolver;
    if (!step) return;
    add(resolver, { id: name, content: <Target dc={dc} target={chain.Targets[step.Target]} /> }, parent);
    for (const id of step.Failover?.Targets ?? []) {
      add(failover, { id: `failover ${id}`, content: <Target dc={dc} target={chain.Targets[id]} /> }, name, "dashed");
    }
  };
  // The compiler flattens nested splitters, so every split leads to a resolver.
  const addDestination = (name: string, parent: string | undefined) => {
    const node = chain.Nodes[name];
    if (!hasSplitter || !node) return addResolver(name, parent);
    // A route that skips the splitter gets a placeholder, which keeps its edge from passing behind another node.
    (node.Splits ?? [{ Weight: 100, NextNode: name }]).forEach(({ Weight, NextNode }, index) => {
      const content = <Caption title={`${Weight}%`} detail={node.Splits ? "of requests" : "no splitter"} />;
      addResolver(NextNode, add(splitter, { id: `split ${index} ${name}`, content }, parent));
    });
  };

  const routes = chain.Nodes[chain.StartNode]?.Routes;
  if (!routes) addDestination(chain.StartNode, undefined);
  routes?.forEach((route, index) => {
    const content = <Route match={route.Definition?.Match?.HTTP ?? {}} />;
    addDestination(route.NextNode, add(router, { id: `route ${index}`, content }, undefined));
  });
  const columns = Object.entries({ Router: router, Splitter: splitter, Resolver: resolver, Failover: failover })
    .filter(([, nodes]) => nodes.size > 0)
    .map(([title, nodes]) => ({ title, nodes: [...nodes.values()] }));
  return { columns, edges: [...edges.values()] };
}

const Caption = ({ title, detail }: { title: string; detail: string }) => (
  <>
    <b title={title}>{title}</b>
    <span class="aside" title={detail}>
      {detail}
    </span>
  </>
);

function Route({ match }: { match: HttpMatch }) {
  const conditions = [
    match.PathExact ? "exact path" : match.PathRegex ? "path regex" : "path prefix",
    ...(match.Methods ?? []),
    ...(match.Header ?? []).map(({ Name }) => `header ${Name}`),
    ...(match.QueryParam ?? []).map(({ Name }) => `query ${Name}`),
  ];
  return <Caption title={match.PathExact || match.PathRegex || match.PathPrefix || "/"} detail={conditions.join(", ")} />;
}

function Target({ dc, target }: { dc: string; target: ChainTarget | undefined }) {
  if (!target) return null;
  const datacenter = target.Datacenter || dc;
  return (
    <>
      <Link dc={datacenter} to={{ name: "service", service: target.Service }}>
        <ServiceName of={target.Service} />
      </Link>
      <span class="aside" title={target.Subset?.Filter}>
        {target.ServiceSubset ? `subset ${target.ServiceSubset}` : "all instances"} in {datacenter}
      </span>
    </>
  );
}
