/** Writes the intention that would allow an edge, merged with the destination's other intentions. */

import type { Port } from "../intention-ports";
import { AUDIT_SOURCE, type Workload } from "./api";
import { isNamespaced, shortName, sourceOf } from "./summary";

interface Source {
  Name: string;
  Peer?: string;
  SamenessGroup?: string;
  Action?: string;
  Permissions?: unknown[] | null;
  Ports?: Port[];
  PortPermissions?: unknown[];
  Description?: string;
}

/** A `service-intentions` config entry. */
export interface IntentionsEntry {
  Name: string;
  Sources?: Source[] | null;
  JWT?: unknown;
  Meta?: Record<string, string> | null;
}

export interface Remedy {
  /** What the destination's intentions say about the source today. */
  current: "none" | "allow" | "deny" | "l7" | "ports";
  /** The ServiceIntentions resource that the manifest replaces, as `NAMESPACE/NAME`. */
  resource?: string;
  format: "kubernetes" | "config entry";
  manifest: string;
  /** Set unless the operator would undo a change through the API, or the source is at a peer. */
  command?: string;
}

const OWNER = "lictor.dev/owner";
/** In a resource, the namespace of a service that has none. */
const NO_NAMESPACE = "service.consul";
/** The operator ends the description of a source that it expanded from a wildcard with `[SOURCE => DESTINATION]`. */
const ORIGIN = / ?\[(\S+) => (\S+)\]$/;

export function remedy(source: Workload, destination: Workload, entry: IntentionsEntry | undefined): Remedy {
  const stored = entry?.Sources ?? [];
  const caller = sourceOf(source);
  const isCaller = (it: Source) => (it.Peer ?? "") === (caller.Peer ?? "") && !it.SamenessGroup && it.Name.toLowerCase() === caller.Name.toLowerCase();
  const existing = stored.find(isCaller);
  const current = !existing ? "none" : existing.Ports?.length ? "ports" : existing.Permissions?.length ? "l7" : existing.Action === "allow" ? "allow" : "deny";
  const withCaller = (sources: Source[]) => [...sources.filter((it) => !isCaller(it)).map(writable), { ...caller, Action: "allow" }];
  const owner = entry?.Meta?.[OWNER];
  const command = owner || caller.Peer ? undefined : `lictor intention create -replace -allow ${quote(source.Service)} ${quote(destination.Service)}`;
  if (!owner && !destination.Namespace) {
    const written = { Kind: "service-intentions", Name: destination.Service, Sources: withCaller(stored), JWT: entry?.JWT, Meta: entry?.Meta };
    return { current, command, format: "config entry", manifest: JSON.stringify(prune(written), null, 2) };
  }
  const declared = unexpand(stored, destination.Service);
  // Without such a source, the owner is the resource of a wildcard or of audit mode.
  const resource = declared.length > 0 ? owner : undefined;
  const fallbackName = shortName(destination).toLowerCase().replaceAll("_", "-");
  const [namespace = "", name] = resource?.split("/") ?? [destination.Namespace || owner?.split("/")[0], fallbackName];
  const areNamesShort = isNamespaced(destination) || isNamespaced(source);
  const reference = (meshName: string) => (areNamesShort ? shortReference(meshName, namespace) : { name: meshName });
  const sources = withCaller(declared).map(inResource).map(({ Name, ...rest }: Source) => ({ ...(rest.SamenessGroup ? { Name } : reference(Name)), ...rest }));
  const manifest = {
    apiVersion: "consul.hashicorp.com/v1alpha1",
    kind: "ServiceIntentions",
    metadata: { name, namespace },
    spec: { destination: reference(destination.Service), sources, JWT: entry?.JWT },
  };
  return { current, resource, command, format: "kubernetes", manifest: yaml(prune(manifest)).join("\n") };
}

/** Returns the sources as the destination's own resource declares them. */
function unexpand(sources: Source[], destination: string): Source[] {
  const declared = new Map<string, Source>();
  for (const source of sources) {
    const [, Name = source.Name, origin = destination] = ORIGIN.exec(source.Description ?? "") ?? [];
    if (Name === AUDIT_SOURCE || origin.toLowerCase() !== destination.toLowerCase()) continue;
    declared.set(JSON.stringify([Name, source.Peer, source.SamenessGroup]), { ...source, Name, Description: source.Description?.replace(ORIGIN, "") });
  }
  return [...declared.values()];
}

function shortReference(meshName: string, ownNamespace: string): { name: string; namespace?: string } {
  const [, namespace = meshName === "*" ? "*" : NO_NAMESPACE, name = meshName] = /^([^_]+)_([^_]+)$/.exec(meshName) ?? [];
  return namespace === ownNamespace ? { name } : { name, namespace };
}

/** Drops the fields that the servers compute. */
const writable = ({ Name, Peer, SamenessGroup, Action, Permissions, Ports, PortPermissions, Description }: Source): Source => ({
  Name,
  Peer,
  SamenessGroup,
  Action,
  Permissions,
  Ports,
  PortPermissions,
  Description,
});

/** In a resource, a source with ports has an action or permissions like any other. */
function inResource({ PortPermissions, ...source }: Source): Source {
  if (!source.Ports?.length) return source;
  return PortPermissions ? { ...source, Permissions: PortPermissions } : { ...source, Action: "allow" };
}

/** Drops the fields that are unset or have their zero value. */
function prune(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(prune);
  if (typeof value !== "object" || value === null) return value;
  const fields = Object.entries(value).filter(([, field]) => field && !(Array.isArray(field) && field.length === 0));
  return Object.fromEntries(fields.map(([key, field]) => [key, prune(field)]));
}

/** Returns the lines of a YAML block, with keys in the resources' camelCase. */
function yaml(value: unknown): string[] {
  if (Array.isArray(value)) return value.flatMap((item) => yaml(item).map((line, index) => `${index === 0 ? "-" : " "} ${line}`));
  if (typeof value !== "object" || value === null) return [scalar(value)];
  const lines = Object.entries(value).flatMap(([name, field]) => {
    const key = name.replace(/^[A-Z]+/, (capitals) => capitals.toLowerCase());
    return typeof field === "object" ? [`${key}:`, ...yaml(field).map((line) => `  ${line}`)] : [`${key}: ${scalar(field)}`];
  });
  return lines.length > 0 ? lines : ["{}"];
}

function scalar(value: unknown): string {
  const isPlain = typeof value === "string" && /^[a-z/][\w./-]*$/i.test(value) && !/^(y|n|yes|no|on|off|true|false|null)$/i.test(value);
  return isPlain ? value : JSON.stringify(value);
}

const quote = (word: string) => (/^\w[\w.-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
