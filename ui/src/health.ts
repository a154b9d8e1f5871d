/** How instances, services and nodes are, by their checks. */

import type { Check, Status } from "./types";

const BADNESS: Record<Status, number> = { passing: 0, warning: 1, critical: 2 };

/** The worst of them; nothing that is checked is passing. */
export function worst(statuses: Iterable<Status>): Status {
  let found: Status = "passing";
  for (const status of statuses) if (BADNESS[status] > BADNESS[found]) found = status;
  return found;
}

export const worstOf = (checks: Check[]) => worst(checks.map((check) => check.Status));

/** Worst first, else in the order they came. */
export const byStatus = (a: Check[], b: Check[]) => BADNESS[worstOf(b)] - BADNESS[worstOf(a)];

/** Node names ignore case. */
const instanceKey = (node: string, id: string) => JSON.stringify([node.toLowerCase(), id]);

/** Checks that do not pass, by what they are of. */
export class Problems {
  private readonly byNode = new Map<string, Status>();
  private readonly byInstance = new Map<string, Status>();
  private readonly byService = new Map<string, Status>();
  /** For each service, the node of each instance whose own checks fail, by the instance's key. */
  private readonly failingInstances = new Map<string, Map<string, string>>();

  constructor(checks: Check[]) {
    const add = (to: Map<string, Status>, key: string, status: Status) => to.set(key, worst([to.get(key) ?? "passing", status]));
    for (const check of checks) {
      if (check.ServiceID) {
        const key = instanceKey(check.Node, check.ServiceID);
        add(this.byInstance, key, check.Status);
        add(this.byService, check.ServiceName, check.Status);
        this.failingInstances.set(check.ServiceName, (this.failingInstances.get(check.ServiceName) ?? new Map<string, string>()).set(key, check.Node.toLowerCase()));
      } else {
        add(this.byNode, check.Node.toLowerCase(), check.Status);
      }
    }
  }

  /** Nodes whose own checks fail, which all their instances suffer from. */
  get nodes(): string[] {
    return [...this.byNode.keys()];
  }

  ofNode(node: string): Status {
    return this.byNode.get(node.toLowerCase()) ?? "passing";
  }

  /** By its own checks and those of its node. */
  ofInstance(node: string, id: string): Status {
    return worst([this.ofNode(node), this.byInstance.get(instanceKey(node, id)) ?? "passing"]);
  }

  /** By the checks of its instances alone. */
  ofService(name: string): Status {
    return this.byService.get(name) ?? "passing";
  }

  /** The status of each instance of a service, given the node of each. */
  ofInstances(service: string, nodes: string[]): Status[] {
    const failingByNode = new Map<string, Status[]>();
    for (const [key, node] of this.failingInstances.get(service) ?? []) {
      const statuses = failingByNode.get(node) ?? [];
      statuses.push(this.byInstance.get(key) ?? "passing");
      failingByNode.set(node, statuses);
    }

    return nodes.map((node) => worst([this.ofNode(node), failingByNode.get(node.toLowerCase())?.pop() ?? "passing"]));
  }
}

export function summary(statuses: Status[]): string {
  const count = (wanted: Status) => statuses.filter((status) => status === wanted).length;
  const bad = (["critical", "warning"] as const).filter((status) => count(status) > 0);
  const all = `${statuses.length} ${statuses.length === 1 ? "instance" : "instances"}`;
  return bad.length === 0 ? all : `${bad.map((status) => `${count(status)} ${status}`).join(", ")} of ${all}`;
}
