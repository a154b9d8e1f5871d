/** Groups services by Kubernetes namespace. Under `inject.naming: Namespaced`, a mesh name is `NAMESPACE_NAME`. */

import { AUDIT_SOURCE } from "./traffic/api";

/** Selects the instances with such a name. Any other name may contain `_` too, so the name alone does not decide. */
export const NAMESPACED = { filter: '"lictor-namespace" in ServiceMeta' };

/** A line of the list: the heading of a group, or a service with the name to display. */
export type Line<T> = { heading: string; count: number } | { service: T; label: string };

/**
 * Returns the services under one heading per namespace, or without headings if no name is in `namespaced`. The order within a
 * group is preserved, and groups are ordered by their first service, so a list that starts with the unhealthy still does.
 */
export function groupByNamespace<T extends { name: string }>(services: T[], namespaced: ReadonlySet<string>): Line<T>[] {
  const groups = new Map<string, Line<T>[]>();
  for (const service of services) {
    const separator = namespaced.has(service.name) ? service.name.indexOf("_") : -1;
    const namespace = service.name.slice(0, Math.max(separator, 0));
    const lines = groups.get(namespace) ?? [];
    lines.push({ service, label: service.name.slice(separator + 1) });
    groups.set(namespace, lines);
  }
  if (groups.size === 1 && groups.has("")) return [...groups.values()].flat();
  return [...groups].flatMap(([namespace, lines]) => [{ heading: namespace || "No namespace", count: lines.length }, ...lines]);
}

/** `NAME.NAMESPACE` for `NAMESPACE_NAME`. */
export const dotted = (name: string): string => name.replace(/^([^_]+)_([^_]+)$/, "$2.$1");

/** `NAMESPACE_NAME` for `NAME.NAMESPACE`. */
export const undotted = (name: string): string => name.replace(/^([^.]+)\.([^.]+)$/, "$2_$1");

/** Whether `text` has what was searched for, with a service in either spelling. */
export function matchesSearch(text: string, search: string): boolean {
  const lower = search.toLowerCase();
  return [lower, undotted(lower)].some((spelling) => text.toLowerCase().includes(spelling));
}

/** Translates between mesh names and the names that people read. */
export interface Names {
  show: (meshName: string) => string;
  stored: (written: string) => string;
}

/**
 * The names in a catalog of `registered` services, of which some are `namespaced`. A service of such a namespace need not have a
 * pod. A machine's service keeps its name, whichever spelling it resembles. The commands follow the same rules.
 */
export function namesIn(namespaced: readonly string[], registered: readonly string[]): Names {
  const namespaces = new Set(namespaced.map((name) => name.split("_")[0]));
  const globalNames = new Set(registered);
  for (const name of namespaced) globalNames.delete(name);

  const show = (name: string): string => {
    const isTaken = globalNames.has(name) || globalNames.has(dotted(name));
    return namespaces.has(name.split("_")[0]) && !isTaken ? dotted(name) : name;
  };
  return { show, stored: (written) => (show(undotted(written)) === written ? undotted(written) : written) };
}

/** What a typed service name stands for, and the warning to show with it. */
export interface Spelling {
  name: string;
  warning?: string;
}

/**
 * Translates `NAME.NAMESPACE`, which `edges` and `stat` print, into the mesh name, unless a service is `registered` as
 * it is written. `lictor intention create` follows the same rules.
 */
export function meshName(written: string, registered: readonly string[]): Spelling {
  const has = (name: string): boolean => registered.some((service) => service.toLowerCase() === name.toLowerCase());
  if (written === AUDIT_SOURCE || has(written)) return { name: written };

  const [, name, namespace] = /^([^.]+)\.([^.]+)(?:\.svc(?:\..*)?)?$/.exec(written) ?? [];
  const joined = `${namespace}_${name}`;
  if (namespace && registered.some((service) => service.startsWith(`${namespace}_`))) {
    return { name: joined };
  }

  const namespaced = registered.filter((service) => service.includes("_"));
  const meant = namespace && namespaced.length > 0 ? [joined] : namespaced.filter((service) => service.split("_")[1] === written);
  if (meant.length === 0) return { name: written };
  return { name: written, warning: `No service is named ${written}, so it matches no call. Did you mean ${meant.join(" or ")}?` };
}

/** Whether a stored intention names a service in a spelling that matches no call. */
export function isMisspelt(stored: string, registered: readonly string[]): boolean {
  const { name, warning } = meshName(stored, registered);
  return name !== stored || warning !== undefined;
}
