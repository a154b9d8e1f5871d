/** The ports of an intention's source. */

/** The number of a pod's port, or the name of a container's or a Service's port. */
export type Port = number | string;

/** Reads ports that are separated by commas or spaces. The servers validate them. */
export const parsePorts = (written: string): Port[] =>
  written
    .split(/[\s,]+/)
    .filter((port) => port !== "")
    .map((port) => (/^\d+$/.test(port) ? Number(port) : port));

/**
 * The fields that allow a source, by `permissions` if there are any. With ports it has no action: an agent that does not
 * know ports must reject the source, and not allow every port.
 */
export function grant<P>(permissions: P[] | undefined, ports: Port[]): { Action?: "allow"; Permissions?: P[]; Ports?: Port[]; PortPermissions?: P[] } {
  if (ports.length > 0) return { Ports: ports, PortPermissions: permissions };
  return permissions ? { Permissions: permissions } : { Action: "allow" };
}
