/** What the API answers, as far as the views read it. */

import type { Port } from "./intention-ports";
import type { Permission } from "./views/l7-permissions";

export type Status = "passing" | "warning" | "critical";

export interface Check {
  Node: string;
  CheckID: string;
  Name: string;
  Status: Status;
  Notes: string;
  Output: string;
  ServiceID: string;
  ServiceName: string;
}

export interface Upstream {
  DestinationType: string;
  DestinationName: string;
  Datacenter: string;
  LocalBindAddress: string;
  LocalBindPort: number;
}

export interface Proxy {
  DestinationServiceName: string;
  Upstreams?: Upstream[] | null;
}

/** A row of `catalog/service`. */
export interface CatalogInstance {
  Node: string;
  Address: string;
  ServiceKind?: string;
  ServiceID: string;
  ServiceName: string;
  ServiceAddress: string;
  ServicePort: number;
  ServiceProxy?: Proxy | null;
}

/** A row of `internal/ui/services`. */
export interface ServiceSummary {
  Name: string;
  Kind?: string;
  /** The node of each instance that the token can read. */
  Nodes: string[] | null;
}

export interface Node {
  Node: string;
  Address: string;
  Datacenter: string;
  Meta: Record<string, string> | null;
  Locality?: { Zone?: string } | null;
}

export interface Service {
  Kind?: string;
  ID: string;
  Service: string;
  Tags: string[] | null;
  Address: string;
  Port: number;
  Meta: Record<string, string> | null;
  Locality?: { Zone?: string } | null;
  Proxy?: Proxy | null;
}

/** A row of `health/service`. */
export interface Instance {
  Node: Node;
  Service: Service;
  Checks: Check[];
}

export interface Session {
  ID: string;
  Name: string;
  Behavior: string;
  TTL: string;
}

export interface Entry {
  Key: string;
  /** In base64; null for nothing. */
  Value: string | null;
  Flags: number | bigint;
  ModifyIndex: number;
  Session?: string;
}

export interface Intention {
  SourcePeer?: string;
  SourceName: string;
  DestinationName: string;
  /** Absent where requests are looked at one by one. */
  Action?: "allow" | "deny" | "";
  Permissions?: Permission[] | null;
  /** With them there is no action, and the permissions are `PortPermissions`. */
  Ports?: Port[];
  PortPermissions?: Permission[];
  Meta?: Record<string, string> | null;
  Description?: string;
}

export interface RaftServer {
  ID: string;
  Node: string;
  Address: string;
  Leader: boolean;
  Voter: boolean;
}

export interface ServerHealth {
  ID: string;
  Name: string;
  SerfStatus: string;
  Version: string;
  LastContact: string;
  LastIndex: number;
  Healthy: boolean;
  StableSince: string;
}
