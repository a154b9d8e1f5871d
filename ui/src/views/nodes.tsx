import { put, v1 } from "../api";
import { worstOf } from "../health";
import { useHealthFilter } from "../health-filter";
import { useAnswer, useLeader, useSearch } from "../hooks";
import { ServiceName } from "../names";
import { Chips, Delete, Facts, Filtered, Link, Mark, Nothing, Problem, Rows, Search } from "../parts";
import { placement, placementBadges } from "../placement";
import type { Check, Node, Service, Session } from "../types";
import { Checks } from "./service";
import { useProblems } from "./services";

export function Nodes({ dc }: { dc: string }) {
  const [words, search] = useSearch();
  const { answer, data, problem } = useAnswer<Node[]>(v1(dc, ["catalog", "nodes"]));
  const { problems, problem: unknown } = useProblems(dc);
  const { leader, problem: leaderless } = useLeader(dc);
  const wanted = words.toLowerCase();
  const matching = data?.filter((node) => node.Node.toLowerCase().includes(wanted) || node.Address.includes(wanted));
  const { rows: shown, buttons, isCounted } = useHealthFilter(matching, problems && ((node) => problems.ofNode(node.Node)));
  return (
    <>
      <header class="head">
        <h1>Nodes</h1>
        <Search words={words} set={search} label="Name or address" />
        {buttons}
      </header>
      <Problem of={problem ?? unknown} />
      <Problem of={problem ? undefined : leaderless} about="the leader" />
      {shown.length === 0 ? (
        <Nothing answer={isCounted ? answer : undefined} problem={problem ?? unknown}>
          {data?.length ? "No node matches the filters." : "No node is registered."}
        </Nothing>
      ) : (
        <Rows
          of={shown}
          row={(node) => (
            <Link dc={dc} to={{ name: "node", node: node.Node }}>
              <Mark status={problems?.ofNode(node.Node)} />
              <span class="name">{node.Node}</span>
              {node.Node === leader && <span class="kind">leader</span>}
              <Chips of={placementBadges(node)} />
              <code class="end">{node.Address}</code>
            </Link>
          )}
        />
      )}
      <Filtered answer={answer} />
    </>
  );
}

export function NodePage({ dc, name }: { dc: string; name: string }) {
  const checks = useAnswer<Check[]>(v1(dc, ["health", "node", name]));
  const { answer, data, problem } = useAnswer<{ Node: Node; Services: Service[] | null } | null>(v1(dc, ["catalog", "node-services", name]));
  const { leader, problem: leaderless } = useLeader(dc);
  const ofNode = checks.data?.filter((check) => !check.ServiceID) ?? [];
  const ofService = (id: string) => checks.data && worstOf(checks.data.filter((check) => !check.ServiceID || check.ServiceID === id));
  return (
    <>
      <header class="head">
        <h1>
          {data?.Node && <Mark status={checks.data && worstOf(ofNode)} />} {name}
        </h1>
        {name === leader && <span class="kind">leader</span>}
        <code class="end">{data?.Node?.Address}</code>
      </header>
      <Problem of={problem ?? checks.problem} />
      <Problem of={problem ? undefined : leaderless} about="the leader" />
      {!data?.Node ? (
        <Nothing answer={answer} problem={problem}>
          The node {name} does not exist.
        </Nothing>
      ) : (
        <>
          <Facts of={placement(data.Node)} />
          <Facts of={data.Node.Meta} />
          <h2>Health checks</h2>
          {ofNode.length > 0 ? <Checks of={ofNode} /> : !checks.problem && <p class="nothing">{checks.data ? "This node has no node-level health checks." : "Loading…"}</p>}
          <h2>Services</h2>
          {!data.Services?.length && <p class="nothing">No service is registered on this node.</p>}
          <Rows
            of={data.Services ?? []}
            row={(service) => (
              <Link dc={dc} to={{ name: "service", service: service.Service }}>
                <Mark status={ofService(service.ID)} />
                <span class="name">{service.ID === service.Service ? <ServiceName of={service.ID} /> : service.ID}</span>
                {service.Kind && <span class="kind">{service.Kind}</span>}
                <Chips of={service.Tags} />
                <code class="end">{service.Port > 0 && `:${service.Port}`}</code>
              </Link>
            )}
          />
          <Sessions dc={dc} node={name} />
        </>
      )}
      <Filtered answer={answer} />
    </>
  );
}

/** Sessions hold locks in the key/value store. */
function Sessions({ dc, node }: { dc: string; node: string }) {
  const { data, problem } = useAnswer<Session[]>(v1(dc, ["session", "node", node]));
  if (!problem && !data?.length) return null;
  return (
    <section>
      <h2>Sessions</h2>
      <Problem of={problem} />
      <ul class="plain">
        {data?.map((session) => (
          <li key={session.ID}>
            <span>
              <b>{session.Name || "(unnamed)"}</b> <code>{session.ID}</code>{" "}
              <span class="aside">
                behavior: {session.Behavior}{session.TTL && `, TTL: ${session.TTL}`}
              </span>
            </span>
            <Delete
              label="Invalidate"
              question={`Invalidate this session? This releases its locks and cannot be undone.`}
              work={() => put(v1(dc, ["session", "destroy", session.ID]))}
            />
          </li>
        ))}
      </ul>
    </section>
  );
}
