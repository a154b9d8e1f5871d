/** The map of the mesh: who called whom recently. */

import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { ServiceName } from "../names";
import { dotted } from "../namespaces";
import { Filtered, Link, Nothing, Problem, Rows, Search } from "../parts";
import { setQueryParameter } from "../query-string";
import { type Edge, useTraffic } from "./api";
import { EdgeDialog } from "./edge-dialog";
import { EdgeRow, edgeTitle } from "./edge-row";
import { plural } from "./format";
import { buildGraph, edgeId, type MapNode, type Scope, select } from "./graph";
import { TrafficMap } from "./map";
import { Gaps, SwitchedOff } from "./notices";

const WINDOWS = new Map([
  ["1m", "Last minute"],
  ["5m", "Last 5 minutes"],
  ["15m", "Last 15 minutes"],
  ["24h", "Last day"],
]);

export function MapPage({ dc }: { dc: string }) {
  const { scope, period, set, focus } = useScope();
  const { answer, table, error, offReason } = useTraffic<Edge>(dc, { window: period, hosts: "true" });
  const drawn = useRef<ReadonlySet<string>>(new Set());
  const rows = useMemo(() => select(table?.Rows ?? [], scope), [table, scope]);
  const graph = useMemo(() => buildGraph(rows.map(({ edge }) => edge), scope, drawn.current), [rows]);
  drawn.current = new Set(graph.links.map(({ id }) => id));
  const namespaces = useMemo(() => {
    const all = (table?.Rows ?? []).flatMap(({ Source, Destination }) => [Source.Namespace, Destination.Namespace]);
    return [...new Set([...all, scope.namespace])].filter(Boolean).sort();
  }, [table, scope]);
  // The dialog holds ids, so that its numbers stay live.
  const [opened, setOpened] = useState<{ title: string; ids: Set<string> }>();
  const open = (title: string, edges: Edge[]) => setOpened({ title, ids: new Set(edges.map(edgeId)) });
  const openEdge = (edge: Edge) => open(edgeTitle(edge), [edge]);
  const openNode = ({ kind, workload }: MapNode) => focus(workload.Namespace, kind === "namespace" ? "" : workload.Service);
  return (
    <div class="map-page">
      <header class="head">
        <h1>Map</h1>
        <Search words={scope.search} set={(text) => set("filter", text)} label="Service" />
        {namespaces.length > 0 && (
          <select aria-label="Namespace" value={scope.namespace} onChange={(event) => focus(event.currentTarget.value, "")}>
            <option value="">All namespaces</option>
            {namespaces.map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        )}
        <select aria-label="Window" value={period} onChange={(event) => set("window", event.currentTarget.value)}>
          {[...WINDOWS].map(([value, caption]) => (
            <option key={value} value={value}>
              {caption}
            </option>
          ))}
        </select>
        <label>
          <input type="checkbox" checked={scope.isFlaggedOnly} onChange={(event) => set("problems", event.currentTarget.checked ? "true" : "")} /> Problems only
        </label>
        {namespaces.length > 1 && (
          <label>
            <input type="checkbox" checked={graph.isCollapsed} onChange={(event) => set("collapse", String(event.currentTarget.checked))} /> Collapse namespaces
          </label>
        )}
      </header>
      {(scope.namespace || scope.service) && <Breadcrumbs dc={dc} scope={scope} focus={focus} />}
      <Problem of={error} />
      <Gaps table={table} />
      {offReason && <SwitchedOff reason={offReason} />}
      {!offReason && rows.length === 0 && (
        <Nothing answer={answer} problem={error}>
          {table?.Rows.length ? "No call matches the filters." : `No sidecar has reported a call in the ${WINDOWS.get(period)?.toLowerCase()}. A call appears within 10 seconds.`}
        </Nothing>
      )}
      {rows.length > 0 && (
        <>
          {graph.omitted > 0 && (
            <p class="aside">
              The map draws {graph.links.length} of {plural(graph.links.length + graph.omitted, "line")}: problems first, then the busiest. Select a namespace or a service, or search, to see the others.
            </p>
          )}
          <TrafficMap
            key={JSON.stringify([scope.namespace, scope.service])}
            graph={graph}
            openNode={openNode}
            openNamespace={(namespace) => focus(namespace, "")}
            openLink={({ title, edges }) => (edges.length === 1 && edges[0] ? openEdge(edges[0]) : open(title[0]?.toUpperCase() + title.slice(1), edges))}
          />
          <h2>{plural(rows.length, "edge")}</h2>
          <Rows of={rows} row={({ edge, summary }) => <EdgeRow edge={edge} summary={summary} open={() => openEdge(edge)} />} />
        </>
      )}
      <Filtered answer={answer} />
      {opened && table && (
        <EdgeDialog
          dc={dc}
          title={opened.title}
          edges={rows.map(({ edge }) => edge).filter((edge) => opened.ids.has(edgeId(edge)))}
          now={table.End}
          open={openEdge}
          close={() => setOpened(undefined)}
        />
      )}
    </div>
  );
}

/** Keeps the filters in the URL. A change of focus adds a history entry, so that the back button zooms out. */
function useScope() {
  const [query, setQuery] = useState(location.search);
  useEffect(() => {
    const update = () => setQuery(location.search);
    addEventListener("popstate", update);
    return () => removeEventListener("popstate", update);
  }, []);
  const set = (name: string, value: string) => {
    setQueryParameter(name, value);
    setQuery(location.search);
  };
  const focus = (namespace: string, service: string) => {
    history.pushState(null, "", location.href);
    for (const [name, value] of Object.entries({ namespace, service, filter: "", collapse: "" })) set(name, value);
  };
  const parsed = useMemo(() => {
    const parameters = new URLSearchParams(query);
    const get = (name: string) => parameters.get(name) ?? "";
    const isCollapsed = get("collapse") ? get("collapse") === "true" : undefined;
    const scope: Scope = { namespace: get("namespace"), service: get("service"), search: get("filter"), isFlaggedOnly: get("problems") === "true", isCollapsed };
    return { scope, period: WINDOWS.has(get("window")) ? get("window") : "1m" };
  }, [query]);
  return { ...parsed, set, focus };
}

function Breadcrumbs({ dc, scope: { namespace, service }, focus }: { dc: string; scope: Scope; focus: (namespace: string, service: string) => void }) {
  const up = (caption: string, to: string) => (
    <>
      <button type="button" onClick={() => focus(to, "")}>
        {caption}
      </button>
      <span aria-hidden="true">›</span>
    </>
  );
  return (
    <nav class="breadcrumbs inline" aria-label="Focus">
      {up("All services", "")}
      {service && namespace && up(namespace, namespace)}
      <b>{namespace && service.startsWith(`${namespace}_`) ? dotted(service) : <ServiceName of={service || namespace} />}</b>
      {service && (
        <Link dc={dc} to={{ name: "service", service }}>
          Instances and charts
        </Link>
      )}
    </nav>
  );
}
