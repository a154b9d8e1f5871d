/** The details of a link of the map, with what would allow its denied calls. */

import { useState } from "preact/hooks";
import { Refused, v1 } from "../api";
import { useAnswer } from "../hooks";
import { Dialog, Facts, Link, Problem } from "../parts";
import type { Edge, Workload } from "./api";
import { EdgeRow, Flags } from "./edge-row";
import { age, bytes, latency, plural } from "./format";
import { edgeId } from "./graph";
import { type IntentionsEntry, remedy } from "./manifest";
import { fullName, isService, pageOf, summarize } from "./summary";

/** A link between two namespaces can have hundreds of edges. */
const LISTED_MAX = 12;

interface Props {
  dc: string;
  title: string;
  /** The flagged ones first. */
  edges: Edge[];
  /** The servers' time. */
  now: number;
  open: (edge: Edge) => void;
  close: () => void;
}

export function EdgeDialog({ dc, title, edges, now, open, close }: Props) {
  const [edge] = edges;
  return (
    <Dialog title={title} close={close}>
      <div class="edge-details">
        {!edge && <p class="nothing">These calls are no longer in the window.</p>}
        {edge && edges.length === 1 && <Details dc={dc} edge={edge} now={now} />}
        {edges.length > 1 && (
          <ul class="rows">
            {edges.slice(0, LISTED_MAX).map((it) => (
              <li key={edgeId(it)}>
                <EdgeRow edge={it} summary={summarize([it])} open={() => open(it)} />
              </li>
            ))}
          </ul>
        )}
        {edges.length > LISTED_MAX && <p class="aside">Open a namespace to see the other {plural(edges.length - LISTED_MAX, "edge")}.</p>}
        <div class="buttons">
          <button type="button" onClick={close}>
            Close
          </button>
        </div>
      </div>
    </Dialog>
  );
}

function Details({ dc, edge, now }: { dc: string; edge: Edge; now: number }) {
  const { Source, Destination } = edge;
  const summary = summarize([edge]);
  const count = (value: number) => (value > 0 ? value.toLocaleString("en") : "");
  const millis = (value: number | null) => (value === null ? "" : latency(value));
  const isPlain = edge.MTLSShare === 0;
  return (
    <>
      <Flags summary={summary} />
      <Facts of={{ "Rate": summary.rate, "Requests": count(edge.Requests), "Connections": count(edge.Connections), "Failed": count(edge.Failed), "Denied": count(edge.Denied), "Audited": count(edge.Audited) }} />
      <Facts of={{ p50: millis(edge.P50Millis), p95: millis(edge.P95Millis), p99: millis(edge.P99Millis) }} />
      <Facts of={{ "Transport": Destination.Host ? "as the application sends it" : isPlain ? "plain text" : "mTLS", "Sent": bytes(edge.RequestBytes), "Received": bytes(edge.ResponseBytes), "Last seen": age(now - edge.LastSeen) }} />
      {edge.Addresses && <Facts of={{ Addresses: edge.Addresses.join(", ") }} />}
      <p class="inline">
        {[...new Map([Source, Destination].filter(isService).map((it) => [it.Service, it])).values()].map((workload) => (
          <Link key={workload.Service} dc={dc} to={pageOf(workload)} class="button">
            Open {fullName(workload)}
          </Link>
        ))}
      </p>
      {isPlain && <p>{plainTextAdvice(edge)}</p>}
      {!isPlain && edge.Denied + edge.Audited > 0 && (
        <section>
          <h2>Allow these calls</h2>
          {edge.Audited > 0 && <p>Audit mode lets them through. Without it, they would be denied.</p>}
          {isService(Source) && isService(Destination) ? <Remedy dc={dc} source={Source} destination={Destination} /> : <p>An intention needs the names of both services, and this edge lacks one.</p>}
        </section>
      )}
    </>
  );
}

function plainTextAdvice({ Source, Destination, Denied, Audited }: Edge): string {
  if (Destination.Host) {
    const command = `kubectl lictor egress suggest -n ${Source.Namespace}`;
    if (Denied > 0) return `An EgressPolicy has denied calls to this host. To allow it, run ${command} --include-denied.`;
    if (Audited > 0) return `Only audit mode allows calls to this host. To allow it, run ${command}.`;
    return "These calls leave the cluster, so no intention applies to them. An EgressPolicy can restrict them.";
  }
  if (isService(Source)) return "These calls leave the mesh without mTLS, so no intention applies to them.";
  const outcome = Denied > 0 ? `so no intention can allow it, and ${fullName(Destination)} accepts only mTLS` : "so no intention applies to it";
  return `The caller has no identity, ${outcome}. Add it to the mesh; on Kubernetes, annotate its pods with lictor.dev/inject: "true".`;
}

const WARNINGS = {
  none: undefined,
  deny: "An intention denies this caller explicitly. This change replaces it.",
  l7: "L7 rules decide this caller's requests. This change replaces them, and allows every request.",
  ports: "This caller may call only some ports. This change allows every port: to open one more, add it to the source instead.",
};

function Remedy({ dc, source, destination }: { dc: string; source: Workload; destination: Workload }) {
  const { data, problem } = useAnswer<IntentionsEntry>(v1(dc, ["config", "service-intentions", destination.Service]));
  const isAbsent = problem instanceof Refused && problem.status === 404;
  // A manifest without the existing sources would remove them.
  if (!isAbsent && (problem || !data)) return problem ? <Problem of={problem} /> : <p class="nothing">Loading…</p>;
  const entry = isAbsent ? undefined : data;
  const { current, resource, format, manifest, command } = remedy(source, destination, entry);
  if (current === "allow") return <p>An intention allows these calls now. The earlier ones stay until they leave the window.</p>;
  const kubernetes = resource ? `Change the spec of ServiceIntentions ${resource} to this:` : entry && command ? "No resource manages these intentions yet. As a resource, they are:" : "Apply this manifest with kubectl:";
  return (
    <>
      {WARNINGS[current] && <p class="warning">{WARNINGS[current]}</p>}
      <Snippet label="Manifest" caption={format === "kubernetes" ? kubernetes : "Write this config entry with lictor config write:"} text={manifest} />
      {command && <Snippet label="Command" caption="Or use the API:" text={command} />}
    </>
  );
}

function Snippet({ label, caption, text }: { label: string; caption: string; text: string }) {
  const [result, setResult] = useState<string>();
  const copy = () =>
    navigator.clipboard.writeText(`${text}\n`).then(
      () => setResult("Copied"),
      () => setResult("Copy failed"),
    );
  return (
    <div class="snippet">
      <p>
        {caption}
        {/* Browsers offer the clipboard only to HTTPS and loopback origins. */}
        {isSecureContext && (
          <button type="button" onClick={copy} onBlur={() => setResult(undefined)}>
            {result ?? "Copy"}
          </button>
        )}
      </p>
      <pre aria-label={label}>{text}</pre>
    </div>
  );
}
