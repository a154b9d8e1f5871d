import { useMemo, useState } from "preact/hooks";
import { v1 } from "../api";
import { Problems, summary, worst } from "../health";
import { useHealthFilter } from "../health-filter";
import { useAnswer, useOnce, useSearch } from "../hooks";
import { dotted, groupByNamespace, type Line, NAMESPACED } from "../namespaces";
import { Chips, Filtered, Link, Mark, Nothing, Problem, Rows, Search } from "../parts";
import { type Row as TrafficRow, useTraffic, type Workload } from "../traffic/api";
import { summarize } from "../traffic/summary";
import type { Check, ServiceSummary, Status } from "../types";

const NOT_PASSING = { filter: "Status != passing" };
/** Sidecars stand beside what they serve, and would double the list. */
const WITHOUT_SIDECARS = { filter: 'ServiceKind != "connect-proxy"' };
/** More do not fit into a row. */
const TAGS_MAX = 30;
const INBOUND = { by: "service", window: "1m" };

/** The calls that one service has received. */
type Inbound = TrafficRow & { Destination?: Workload };

/** Checks that do not pass, of everything, kept up to date; `undefined` until they are known. */
export function useProblems(dc: string): { problems?: Problems; problem?: Error } {
  const { data: checks, problem } = useAnswer<Check[]>(v1(dc, ["health", "state", "any"], NOT_PASSING));
  return { problems: useMemo(() => checks && new Problems(checks), [checks]), problem };
}

export function Services({ dc }: { dc: string }) {
  const [words, search] = useSearch();
  const [sidecars, showSidecars] = useState(false);
  const { answer, data, problem } = useAnswer<Record<string, string[]>>(v1(dc, ["catalog", "services"], sidecars ? {} : WITHOUT_SIDECARS));
  const { health, problem: unknown, isFiltered } = useServiceHealth(dc);
  // With what is searched, put together once: there may be ten thousand.
  const all = useMemo(() => {
    const rows = Object.entries(data ?? {}).map(([name, tags]) => ({ name, tags, text: [name, ...tags].join("\n").toLowerCase() }));
    return rows.sort((a, b) => (a.name < b.name ? -1 : 1));
  }, [data]);
  const wanted = words.toLowerCase();
  const hidden = health && !sidecars ? [...health.values()].filter(({ kind, status }) => kind === "connect-proxy" && status !== "passing").length : 0;
  const { namespaced, problem: ungrouped } = useNamespaced(dc, all);
  const matching = data && all.filter(({ name, text }) => text.includes(wanted) || (namespaced.has(name) && dotted(name).toLowerCase().includes(wanted)));
  const { rows: shown, buttons, isCounted } = useHealthFilter(matching, health && (({ name }) => health.get(name)?.status));
  const { table, error: unmeasured } = useTraffic<Inbound>(dc, INBOUND);
  const inbound = useMemo(() => new Map(table?.Rows.map((calls) => [calls.Destination?.Service, calls])), [table]);
  const row = (line: Line<(typeof all)[number]>) =>
    "heading" in line ? (
      <h2 class="group">
        {line.heading} <span class="aside">{line.count}</span>
      </h2>
    ) : (
      <Row dc={dc} name={line.service.name} label={line.label} tags={line.service.tags} health={health} calls={inbound.get(line.service.name.toLowerCase())} />
    );
  return (
    <>
      <header class="head">
        <h1>Services</h1>
        <Search words={words} set={search} label="Name or tag" />
        {buttons}
        <label>
          <input type="checkbox" checked={sidecars} onChange={(event) => showSidecars(event.currentTarget.checked)} /> Sidecars
          {hidden > 0 && ` (${hidden} failing)`}
        </label>
      </header>
      <Problem of={problem ?? unknown} />
      <Problem of={problem ? undefined : ungrouped} about="the namespaces" />
      <Problem of={problem ? undefined : unmeasured} about="the calls" />
      {shown.length === 0 ? (
        <Nothing answer={isCounted ? answer : undefined} problem={problem ?? unknown}>
          {all.length === 0 ? "No service is registered." : "No service matches the filters."}
        </Nothing>
      ) : (
        <Rows of={groupByNamespace(shown, namespaced)} row={row} />
      )}
      <Filtered answer={answer && { ...answer, filtered: answer.filtered || isFiltered }} />
    </>
  );
}

interface ServiceHealth {
  kind?: string;
  status: Status;
  /** Of each instance. */
  statuses: Status[];
}

/**
 * The health of every service of which the token can read an instance. The summaries' own totals count checks, and include
 * those of sidecars, so only their nodes are used.
 */
function useServiceHealth(dc: string): { health?: Map<string, ServiceHealth>; problem?: Error; isFiltered: boolean } {
  const { problems, problem } = useProblems(dc);
  const summaries = useAnswer<ServiceSummary[]>(v1(dc, ["internal", "ui", "services"]));
  const health = useMemo(() => {
    if (!problems || !summaries.data) return undefined;

    const byName = new Map<string, ServiceHealth>();
    for (const { Name, Kind, Nodes } of summaries.data) {
      const statuses = problems.ofInstances(Name, Nodes ?? []);
      if (statuses.length > 0) byName.set(Name, { kind: Kind, status: worst([problems.ofService(Name), ...statuses]), statuses });
    }
    return byName;
  }, [problems, summaries.data]);
  return { health, problem: problem ?? summaries.problem, isFiltered: summaries.answer?.filtered ?? false };
}

/** The names that hold a namespace. They are queried again only when the names with `_` change, which saves a blocking query. */
function useNamespaced(dc: string, services: { name: string }[]): { namespaced: Set<string>; problem?: Error } {
  const candidates = useMemo(() => services.map(({ name }) => name).filter((name) => name.includes("_")).join(), [services]);
  const { data, problem } = useOnce<Record<string, string[]>>(v1(dc, ["catalog", "services"], NAMESPACED), candidates);
  return { namespaced: useMemo(() => new Set(Object.keys(data ?? {})), [data]), problem };
}

function Calls({ of }: { of: Inbound }) {
  const { rate, errors, p95, flags } = summarize([of]);
  const problem = flags.find(({ flag }) => flag.name === "denied" || flag.name === "failed")?.flag;
  return (
    <span class="calls" title="Inbound calls in the last minute">
      <span>{rate}</span>
      {problem ? <b class={`flag-${problem.name}`}>{`${problem.symbol} ${errors}`}</b> : <span class="aside">{errors}</span>}
      <span class="aside">{p95 && `p95 ${p95}`}</span>
    </span>
  );
}

function Row({ dc, name, label, tags, health, calls }: { dc: string; name: string; label: string; tags: string[]; health: Map<string, ServiceHealth> | undefined; calls: Inbound | undefined }) {
  const { kind, status, statuses } = health?.get(name) ?? {};
  return (
    <Link dc={dc} to={{ name: "service", service: name }}>
      <Mark status={status} />
      <span class="name">{label}</span>
      {kind && <span class="kind">{kind}</span>}
      <Chips of={tags.slice(0, TAGS_MAX)} />
      {calls && <Calls of={calls} />}
      <span class="end">{health && (statuses ? summary(statuses) : "no readable instance")}</span>
    </Link>
  );
}
