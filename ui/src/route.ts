/**
 * Addresses of views. They are those of Consul's UI, so that its links and bookmarks lead to the same things:
 * `DATACENTER/services/NAME`, `DATACENTER/nodes/NAME`, `DATACENTER/kv/FOLDER/`, `DATACENTER/kv/KEY/edit`.
 */

import { aclPath, type AclView, parseAclPath } from "./acl/route";

export type View =
  | AclView
  | { name: "services" }
  | { name: "map" }
  | { name: "service"; service: string }
  | { name: "topology"; service: string }
  | { name: "nodes" }
  | { name: "node"; node: string }
  | { name: "keys"; folder: string }
  | { name: "key"; key: string }
  | { name: "new key"; folder: string }
  | { name: "intentions" }
  | { name: "peers" }
  | { name: "changes" }
  | { name: "servers" };

export interface Place {
  /** Empty until somebody chose one: the agent's own. */
  dc: string;
  view: View;
}

/** A browser resolves `.` and `..` between slashes, which would lead to another key. */
const encode = (path: string) => (/(^|\/)\.\.?(\/|$)/.test(path) ? encodeURIComponent(path) : path.split("/").map(encodeURIComponent).join("/"));

/** The address of a view, relative to where the UI lies. */
export function address({ dc, view }: Place): string {
  const at = `${encodeURIComponent(dc)}/`;
  switch (view.name) {
    case "service":
      return `${at}services/${encodeURIComponent(view.service)}`;
    case "topology":
      return `${at}services/${encodeURIComponent(view.service)}/topology`;
    case "acls":
    case "acl":
    case "new acl":
      return at + aclPath(view);
    case "node":
      return `${at}nodes/${encodeURIComponent(view.node)}`;
    case "keys":
      return `${at}kv/${encode(view.folder)}`;
    case "key":
      return `${at}kv/${encode(view.key)}/edit`;
    case "new key":
      return `${at}kv/${encode(view.folder)}create`;
    default:
      return at + view.name;
  }
}

function decode(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // A stray percent sign stands for itself.
  }
}

/** What an address, relative to where the UI lies, shows. */
export function place(path: string): Place {
  const [dc = "", section = "", ...rest] = path.split("/").map(decode);
  const first = rest[0] ?? "";
  if (section === "acls") return { dc, view: parseAclPath(rest) };
  if (section === "services" && first && (rest[1] === "topology" || rest[1] === "routing")) return { dc, view: { name: "topology", service: first } };
  return { dc, view: view(section, first, rest.join("/")) };
}

function view(section: string, first: string, rest: string): View {
  switch (section) {
    case "nodes":
      return first ? { name: "node", node: first } : { name: "nodes" };
    case "kv":
      return inStore(rest);
    case "map":
      return { name: "map" };
    case "intentions":
      return { name: "intentions" };
    case "peers":
      return { name: "peers" };
    case "changes":
      return { name: "changes" };
    case "servers":
    case "overview":
      return { name: "servers" };
    default:
      return first ? { name: "service", service: first } : { name: "services" };
  }
}

function inStore(path: string): View {
  if (path === "" || path.endsWith("/")) return { name: "keys", folder: path };
  if (path === "create" || path.endsWith("/create")) return { name: "new key", folder: path.slice(0, -"create".length) };
  return { name: "key", key: path.endsWith("/edit") ? path.slice(0, -"/edit".length) : path };
}
