import { useState } from "preact/hooks";
import { ask, v1 } from "../api";
import { TextField } from "../forms/fields";
import { useAnswer, useOnce, useSearch } from "../hooks";
import { grant, parsePorts } from "../intention-ports";
import { createIntention, deleteIntention, type IntentionFields, updateIntention } from "../intention-writes";
import { useNames } from "../names";
import { isMisspelt, meshName, type Names } from "../namespaces";
import { Delete, Dialog, Filtered, Nothing, Problem, Rows, Search, useDoing } from "../parts";
import { AUDIT_SOURCE } from "../traffic/api";
import type { IntentionsEntry } from "../traffic/manifest";
import type { Intention } from "../types";
import { JWT_HEADER, L7Permissions } from "./l7-permissions";

/** What an intention says of its caller, in words. */
export function verdict(intention: Pick<Intention, "Action" | "Permissions" | "Ports" | "PortPermissions">) {
  if (intention.Ports?.length) return <span class="verdict">{`${intention.PortPermissions ? "L7 rules" : "allowed"} only at ${intention.Ports.join(", ")}`}</span>;
  if (intention.Permissions?.length) return <span class="verdict">L7 rules</span>;
  return intention.Action === "allow" ? <span class="verdict passing">allowed</span> : <span class="verdict critical">denied</span>;
}

const shownName = (name: string, names: Names) => (name === "*" ? "all services" : names.show(name));

/** Audit mode is stored as the denial of a reserved source. */
const isAuditMode = ({ SourceName, Action }: Intention): boolean => SourceName === AUDIT_SOURCE && Action === "deny";

const UNMATCHED = "unmatched callers";

export function Intentions({ dc }: { dc: string }) {
  const [words, search] = useSearch();
  const [open, show] = useState<Intention | "new" | undefined>();
  const { answer, data, problem } = useAnswer<Intention[]>(v1(dc, ["connect", "intentions"]));
  const catalog = useOnce<Record<string, string[]>>(v1(dc, ["catalog", "services"]), open);
  const services = Object.keys(catalog.data ?? {});
  const names = useNames();
  const wanted = words.toLowerCase();
  const shown = (data ?? []).filter((intention) =>
    [intention.SourceName, intention.DestinationName].flatMap((name) => [name, names.show(name)]).concat(intention.Description ?? "").some((text) => text.toLowerCase().includes(wanted)),
  );
  return (
    <>
      <header class="head">
        <h1>Intentions</h1>
        <Search words={words} set={search} label="Service" />
        <button type="button" onClick={() => show("new")}>
          New intention
        </button>
      </header>
      <p class="aside">Intentions allow or deny connections between services. They are listed by precedence: the first match applies.</p>
      <Problem of={problem} />
      <Problem of={problem ? undefined : catalog.problem} about="the services" />
      {shown.length === 0 ? (
        <Nothing answer={answer} problem={problem}>
          {data?.length ? "No intention matches the search." : "No intentions exist."}
        </Nothing>
      ) : (
        <Rows
          of={shown}
          row={(intention) => (
            <button type="button" disabled={!!intention.SourcePeer} title={intention.SourcePeer && "Change it in the service-intentions config entry"} onClick={() => show(intention)}>
              <span class="name">
                {isAuditMode(intention) ? UNMATCHED : shownName(intention.SourceName, names)}{intention.SourcePeer && ` of peer ${intention.SourcePeer}`} → {shownName(intention.DestinationName, names)}
              </span>
              <span class="aside">{intention.Description?.replace(/\[(\S+) => (\S+)\]$/, (_, from: string, to: string) => `[${names.show(from)} => ${names.show(to)}]`)}</span>
              {!intention.SourcePeer && [intention.SourceName, intention.DestinationName].some((name) => isMisspelt(name, services)) && <span class="verdict warning">matches no service</span>}
              <span class="end">{isAuditMode(intention) ? <span class="verdict warning">audit mode</span> : verdict(intention)}</span>
            </button>
          )}
        />
      )}
      <Filtered answer={answer} />
      {open && <Form dc={dc} services={services} of={open === "new" ? undefined : open} close={() => show(undefined)} />}
    </>
  );
}

/** Makes an intention, or changes one: its two services are its name, and stay. */
function Form({ dc, services, of, close }: { dc: string; services: string[]; of: Intention | undefined; close: () => void }) {
  const [source, from] = useState(of?.SourceName ?? "");
  const [destination, to] = useState(of?.DestinationName ?? "");
  const [permissions, setPermissions] = useState(of?.PortPermissions ?? of?.Permissions ?? []);
  const [action, decide] = useState(permissions.length > 0 ? "l7" : of?.Action || "allow");
  const [ports, setPorts] = useState(of?.Ports?.join(", ") ?? "");
  const [description, describe] = useState(of?.Description ?? "");
  const { problem, isBusy, run } = useDoing();
  const names = useNames();
  const stored = (name: string): string => (of ? name : meshName(name, services).name);
  const entries = useOnce<IntentionsEntry[]>(v1(dc, ["config", "service-intentions"]), undefined);
  const entry = entries.data?.find(({ Name }) => Name.toLowerCase() === stored(destination).toLowerCase());
  const owner = entry?.Meta?.["lictor.dev/owner"];
  const skipsJwt = !of && action !== "deny" && JSON.stringify(entry?.Sources ?? []).includes(`"Name":"${JWT_HEADER}"`);
  const warning = (name: string): string | undefined =>
    of && isMisspelt(name, services) ? `No service is named ${name}. Delete this intention, and create it again.` : meshName(name, services).warning;
  // Only a name with a dot is translated. Without the catalog it would be stored as it is, and match no call.
  const resolve = async (name: string): Promise<string> =>
    services.length > 0 || !name.includes(".") ? stored(name) : meshName(name, Object.keys((await ask<object>(v1(dc, ["catalog", "services"]))).data)).name;
  const save = (event: Event) => {
    event.preventDefault();
    void run(async () => {
      if (action === "l7" && permissions.length === 0) throw new Error("An L7 intention needs at least one permission.");
      const decision: IntentionFields = action === "deny" ? { Action: action } : grant(action === "l7" ? permissions : undefined, parsePorts(ports));
      const fields = { ...decision, Description: description };
      if (of) await updateIntention(dc, of, fields);
      else await createIntention(dc, { SourceName: await resolve(source), DestinationName: await resolve(destination) }, fields);
      close();
    });
  };
  const service = (label: string, value: string, set: (name: string) => void) => (
    <label>
      {label}
      <input required readOnly={!!of} list="services" spellcheck={false} value={of ? names.show(value) : value} placeholder="Service name, or * for all services" onInput={(event) => set(event.currentTarget.value)} />
    </label>
  );
  return (
    <Dialog title={of ? "Intention" : "New intention"} close={close}>
      <form onSubmit={save}>
        {service("Source", of && isAuditMode(of) ? UNMATCHED : source, from)}
        {service("Destination", destination, to)}
        {[...new Set([source, destination])].map((name) => warning(name) && <p key={name} class="warning">{warning(name)}</p>)}
        {owner && <p class="warning">The operator manages these intentions for {owner}, and undoes a change within seconds. Change that resource instead.</p>}
        {skipsJwt && <p class="warning">This source will need no JWT, although others of {names.show(stored(destination))} do. To require one, add it to the service-intentions config entry instead.</p>}
        <Problem of={entries.problem} about="the destination's other intentions" />
        <datalist id="services">
          {["*", ...services].map((name) => (
            <option key={name} value={names.show(name)} />
          ))}
        </datalist>
        <fieldset>
          {(["allow", "deny", "l7"] as const).map((choice) => (
            <label key={choice}>
              <input type="radio" name="action" checked={action === choice} onChange={() => decide(choice)} /> {{ allow: "Allow", deny: "Deny", l7: "L7 permissions" }[choice]}
            </label>
          ))}
        </fieldset>
        {action !== "deny" && (
          <label>
            Ports
            <input spellcheck={false} value={ports} placeholder="Numbers or names, such as http, 9102; all others are denied" onInput={(event) => setPorts(event.currentTarget.value)} />
          </label>
        )}
        {action === "l7" && <L7Permissions value={permissions} onChange={setPermissions} />}
        <TextField label="Description" value={description} onChange={describe} />
        <Problem of={problem} />
        <div class="buttons">
          <button class="main" disabled={isBusy}>
            Save
          </button>
          <button type="button" onClick={close}>
            Cancel
          </button>
          {of && (
            <Delete
              label="Delete"
              question={
                isAuditMode(of)
                  ? `End audit mode for ${shownName(destination, names)}? The default policy will apply to unmatched callers.`
                  : `Delete the intention from ${shownName(source, names)} to ${shownName(destination, names)}? A wildcard intention or the default policy will apply instead.`
              }
              work={async () => {
                await deleteIntention(dc, of);
                close();
              }}
            />
          )}
        </div>
      </form>
    </Dialog>
  );
}
