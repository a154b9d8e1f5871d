import { useMemo, useState } from "preact/hooks";
import { v1 } from "../api";
import { FoldedChips } from "../folded-chips";
import { byStatus, summary, worst, worstOf } from "../health";
import { useHealthFilter } from "../health-filter";
import { useAnswer, useOnce, useSearch } from "../hooks";
import { ServiceName, useNames } from "../names";
import { matchesSearch } from "../namespaces";
import { Chips, Facts, Filtered, Link, Mark, Nothing, Problem, Search } from "../parts";
import { placement, placementBadges } from "../placement";
import { AUDIT_SOURCE } from "../traffic/api";
import { ServiceCharts } from "../traffic/service-charts";
import { ServiceTables } from "../traffic/service-tables";
import type { CatalogInstance, Check, Instance, Intention, Upstream } from "../types";
import { verdict } from "./intentions";
import { ServiceChanges } from "./service-changes";
import { ServiceTabs } from "./service-tabs";

/** Instances that are shown at first, the worst ones before the others. */
const SHOWN = 50;

export function ServicePage({ dc, name }: { dc: string; name: string }) {
  const { answer, data, problem } = useAnswer<Instance[]>(v1(dc, ["health", "service", name]));
  const [most, show] = useState(SHOWN);
  const [words, search] = useSearch();
  const label = useNames().show(name);
  const instances = data ?? [];
  const searchable = useMemo(() => data?.map((instance) => ({ instance, text: searchText(instance) })), [data]);
  const matching = searchable?.filter(({ text }) => matchesSearch(text, words)).map(({ instance }) => instance);
  const { rows: shown, buttons } = useHealthFilter(matching, (instance) => worstOf(instance.Checks));
  const statuses = instances.map((instance) => worstOf(instance.Checks));
  const kind = answer?.data[0]?.Service.Kind;
  const tags = [...new Set(instances.flatMap((instance) => instance.Service.Tags ?? []))];
  return (
    <>
      <header class="head">
        <h1>
          {instances.length > 0 && <Mark status={worst(statuses)} />} {label}
        </h1>
        {kind && <span class="kind">{kind}</span>}
        <FoldedChips of={tags} />
        <Dashboard dc={dc} service={name} />
      </header>
      {kind !== "connect-proxy" && <ServiceTabs dc={dc} service={name} current="service" />}
      <Problem of={problem} />
      {answer && !kind && <ServiceCharts dc={dc} service={name} />}
      {answer && kind !== "connect-proxy" && <ServiceTables dc={dc} service={name} />}
      {data && <h2>{instances.length > 0 ? summary(statuses) : "Instances"}</h2>}
      {instances.length > 0 && (
        <div class="head">
          <Search words={words} set={search} label="ID, node, address, tag or meta" />
          {buttons}
        </div>
      )}
      {shown.length === 0 && (
        <Nothing answer={answer} problem={problem}>
          {instances.length > 0 ? "No instance matches the filters." : answer?.filtered ? `Your token can read no instance of ${label}.` : `No instance of ${label} is registered.`}
        </Nothing>
      )}
      {shown.slice(0, most).map((instance) => (
        <InstanceCard key={`${instance.Node.Node}/${instance.Service.ID}`} dc={dc} instance={instance} ofAll={tags} />
      ))}
      {shown.length > most && (
        <button type="button" onClick={() => show(most * 4)}>
          Show more ({shown.length} total)
        </button>
      )}
      <Filtered answer={answer} />
      {!kind && <Callers dc={dc} name={name} />}
      <Upstreams dc={dc} name={name} own={instances.flatMap((instance) => instance.Service.Proxy?.Upstreams ?? [])} stamp={answer?.index} />
      <ServiceChanges dc={dc} service={name} />
    </>
  );
}

/** What the search of instances matches, in lower case. */
function searchText({ Node: node, Service: service }: Instance): string {
  const meta = Object.entries(service.Meta ?? {}).map(([key, value]) => `${key}=${value}`);
  const address = `${service.Address || node.Address}:${service.Port}`;
  return [service.ID, node.Node, address, ...(service.Tags ?? []), ...meta, ...Object.values(placement(node, service))].join("\n").toLowerCase();
}

function InstanceCard({ dc, instance, ofAll }: { dc: string; instance: Instance; ofAll: string[] }) {
  const { Node: node, Service: service, Checks: checks } = instance;
  const status = worstOf(checks);
  return (
    <details class="card" open={status !== "passing"}>
      <summary>
        <Mark status={status} />
        <span class="name">{service.ID === service.Service ? <ServiceName of={service.ID} /> : service.ID}</span>
        <code>
          {service.Address || node.Address}
          {service.Port > 0 && `:${service.Port}`}
        </code>
        <Chips of={placementBadges(node, service)} />
        <span class="end">
          on{" "}
          <Link dc={dc} to={{ name: "node", node: node.Node }}>
            {node.Node}
          </Link>
        </span>
      </summary>
      {service.Tags?.length !== ofAll.length && <FoldedChips of={service.Tags ?? []} />}
      <Facts of={placement(node, service)} />
      <Facts of={service.Meta} />
      <Checks of={checks} />
    </details>
  );
}

/** Checks with what they said. */
export const Checks = ({ of }: { of: Check[] }) => (
  <ul class="checks">
    {[...of]
      .sort((a, b) => byStatus([a], [b]))
      .map((check) => (
        <li key={`${check.ServiceID}/${check.CheckID}`}>
          <Mark status={check.Status} />
          <span>
            {check.Name || check.CheckID}
            {check.Notes && <span class="aside"> {check.Notes}</span>}
          </span>
          {check.Output && <pre>{check.Output}</pre>}
        </li>
      ))}
  </ul>
);

/** Who may call the service: the first intention that speaks of a caller decides. */
function Callers({ dc, name }: { dc: string; name: string }) {
  const { data, problem } = useAnswer<Record<string, Intention[] | null>>(v1(dc, ["connect", "intentions", "match"], { by: "destination", name }));
  const intentions = (data?.[name] ?? []).filter((intention) => intention.SourceName !== AUDIT_SOURCE);
  const peered = useAnswer<Intention[]>(v1(dc, ["connect", "intentions"], { filter: 'SourcePeer != ""' }));
  const ofPeers = (peered.data ?? []).filter((intention) => [name, "*"].includes(intention.DestinationName));
  const all = ofPeers.length > 0 ? "All local services" : "All services";
  const isAudited = data?.[name]?.some((intention) => intention.SourceName === AUDIT_SOURCE && intention.Action === "deny");
  return (
    <section>
      <h2>Intentions</h2>
      {isAudited && <p class="warning">Audit mode is on: calls that no intention names are let through and recorded.</p>}
      <Problem of={problem ?? peered.problem} />
      {data && peered.data && (
        <ul class="plain">
          {ofPeers.map((intention) => (
            <li key={`${intention.SourcePeer} ${intention.SourceName} ${intention.DestinationName}`}>
              <b>{intention.SourceName === "*" ? "All services" : <ServiceName of={intention.SourceName} />}</b> of peer {intention.SourcePeer} {verdict(intention)}
            </li>
          ))}
          {intentions.map((intention) => (
            <li key={`${intention.SourceName} ${intention.DestinationName}`}>
              <b>{intention.SourceName === "*" ? all : <ServiceName of={intention.SourceName} />}</b> {verdict(intention)}
              {intention.DestinationName === "*" && <span class="aside"> by a wildcard-destination intention</span>}
            </li>
          ))}
          {!intentions.some((intention) => intention.SourceName === "*") && <Others dc={dc} name={name} stamp={data} who={intentions.length > 0 ? "All other services" : all} />}
        </ul>
      )}
      <Link dc={dc} to={{ name: "intentions" }}>
        Edit intentions
      </Link>
    </section>
  );
}

/** A caller that no intention names, so that the answer is what holds for all such. */
const NOBODY = "a-service-that-no-intention-names";

function Others({ dc, name, stamp, who }: { dc: string; name: string; stamp: unknown; who: string }) {
  const { data: checked, problem } = useOnce<{ Allowed: boolean; Audited?: boolean }>(v1(dc, ["connect", "intentions", "check"], { source: NOBODY, destination: name }), stamp);
  if (problem) {
    return (
      <li>
        <Problem of={problem} about="the default policy" />
      </li>
    );
  }
  return checked ? (
    <li>
      <b>{who}</b> {checked.Audited ? <span class="verdict warning">allowed and audited</span> : verdict({ Action: checked.Allowed ? "allow" : "deny" })}{" "}
      <span class="aside">{checked.Audited ? "by audit mode" : "by the default policy"}</span>
    </li>
  ) : null;
}

/** What the service calls through its sidecars. */
function Upstreams({ dc, name, own, stamp }: { dc: string; name: string; own: Upstream[]; stamp: string | undefined }) {
  const { data: sidecars = [], problem } = useOnce<CatalogInstance[]>(v1(dc, ["catalog", "connect", name]), stamp);
  const all = [...own, ...sidecars.flatMap((sidecar) => sidecar.ServiceProxy?.Upstreams ?? [])];
  const upstreams = new Map(all.map((upstream) => [`${upstream.DestinationName} ${upstream.Datacenter} ${upstream.LocalBindPort}`, upstream]));
  if (problem) return <Problem of={problem} about="the upstreams" />;
  if (upstreams.size === 0) return null;
  return (
    <section>
      <h2>Upstreams</h2>
      <ul class="plain">
        {[...upstreams].map(([key, upstream]) => (
          <li key={key}>
            <Link dc={upstream.Datacenter || dc} to={{ name: "service", service: upstream.DestinationName }}>
              <ServiceName of={upstream.DestinationName} />
            </Link>{" "}
            {upstream.LocalBindPort > 0 && (
              <span class="aside">
                at {upstream.LocalBindAddress || "127.0.0.1"}:{upstream.LocalBindPort}
              </span>
            )}
          </li>
        ))}
      </ul>
    </section>
  );
}

/** The link of `ui_config.dashboard_url_templates.service`, which the agent writes into the page. */
function Dashboard({ dc, service }: { dc: string; service: string }) {
  const template = document.querySelector<HTMLMetaElement>("meta[name=dashboard]")?.content;
  return template ? (
    <a class="end" href={dashboard(template, dc, service)} target="_blank" rel="noreferrer">
      Dashboard
    </a>
  ) : null;
}

export function dashboard(template: string, dc: string, service: string): string {
  const values: Record<string, string> = {
    "Datacenter": dc,
    "Service.Name": service,
    "Service.Namespace": "default",
    "Service.Partition": "default",
  };
  return template.replace(/\{\{\s*([\w.]+)\s*\}\}/g, (_, name: string) => encodeURIComponent(values[name] ?? ""));
}
