/** The peered clusters, with what crosses to and from each. */

import type { VNode } from "preact";
import { v1 } from "../api";
import { useAnswer } from "../hooks";
import { useNames } from "../names";
import { Chips, Facts, Filtered, Mark, Nothing, Problem } from "../parts";
import type { IntentionsEntry } from "../traffic/manifest";

interface Peering {
  Name: string;
  State: string;
  LastError?: string;
  PeerServerAddresses?: string[] | null;
  Remote?: { Datacenter?: string };
  StreamStatus?: { ImportedServices?: string[] | null; ExportedServices?: string[] | null };
}

/** A peer may export 10,000 services. */
const LISTED_MAX = 100;

export function Peers({ dc }: { dc: string }): VNode {
  const { answer, data, problem } = useAnswer<Peering[]>(v1(dc, ["peerings"]));
  const intentions = useAnswer<IntentionsEntry[]>(data?.length ? v1(dc, ["config", "service-intentions"]) : undefined);
  return (
    <>
      <header class="head">
        <h1>Peers</h1>
      </header>
      <Problem of={problem ?? intentions.problem} />
      {!data?.length && (
        <Nothing answer={answer} problem={problem}>
          This datacenter has no peers. Connect two clusters with <code>kubectl lictor peer</code> or <code>lictor peering</code>.
        </Nothing>
      )}
      {data?.map((peering) => <Peer key={peering.Name} peering={peering} entries={intentions.data} />)}
      <Filtered answer={intentions.answer} />
    </>
  );
}

function Peer({ peering, entries }: { peering: Peering; entries: IntentionsEntry[] | undefined }): VNode {
  const { Name, State, LastError, PeerServerAddresses, Remote, StreamStatus } = peering;
  const { show } = useNames();
  const intentions = entries?.flatMap((entry) => (entry.Sources ?? []).filter((it) => it.Peer === Name).map((it) => `${show(it.Name)} → ${show(entry.Name)}: ${it.Ports ? `only at ${it.Ports.join(", ")}` : (it.Action ?? "L7 rules")}`));
  const status = State === "ACTIVE" ? "passing" : ["FAILING", "TERMINATED"].includes(State) ? "critical" : "warning";
  return (
    <section aria-label={Name}>
      <h2>
        <Mark status={status} /> {Name}
      </h2>
      <Facts of={{ "State": State.toLowerCase(), "Datacenter": Remote?.Datacenter ?? "", "Dialled at": PeerServerAddresses?.join(", ") ?? "" }} />
      {LastError && <p class="warning">{LastError}</p>}
      <Names label="Imported" names={(StreamStatus?.ImportedServices ?? []).map(show)} />
      <Names label="Exported" names={(StreamStatus?.ExportedServices ?? []).map(show)} />
      {intentions && <Names label="Intentions" names={intentions} />}
    </section>
  );
}

function Names({ label, names }: { label: string; names: string[] }): VNode {
  return (
    <p>
      {label}: {names.length === 0 ? "none" : <Chips of={names.slice(0, LISTED_MAX)} />}
      {names.length > LISTED_MAX && ` and ${String(names.length - LISTED_MAX)} more`}
    </p>
  );
}
