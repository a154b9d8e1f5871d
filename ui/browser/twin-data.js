// The datacenter of the twin test: many instances of which a third fail, and one object for every other page.

import { generateKeyPairSync } from "node:crypto";

export const IS_FULL = process.env.LICTOR_FULL === "1";
/** Even the short size has more than 100 critical nodes. */
export const INSTANCES = IS_FULL ? 3000 : 660;
export const TAGS = 300;
/** Has an instance on every node. */
export const WIDE = "twin-wide";
/** An agent accepts 200 connections from one client. */
const CONCURRENCY = 25;

const FEW_RIGHTS = `
  service_prefix "twin-" { policy = "read" }
  node_prefix "twin-node-1" { policy = "read" }
  key_prefix "twin/a" { policy = "read" }`;

/** @type {<T, R>(items: T[], map: (item: T) => Promise<R>) => Promise<R[]>} */
export async function mapLimited(items, map) {
  const results = [];
  for (let start = 0; start < items.length; start += CONCURRENCY) {
    results.push(...(await Promise.all(items.slice(start, start + CONCURRENCY).map(map))));
  }
  return results;
}

/** Registers a node with an instance of `WIDE` and a service of its own. Every third fails, by its node or by its own check. */
async function registerNode(put, number) {
  const node = { Node: `twin-node-${number}`, Address: `10.1.${number >> 8}.${number & 255}` };
  const ofNode = { 0: "critical", 3: "warning", 6: "critical" }[number % 12] ?? "passing";
  const ofInstance = number % 12 === 9 ? "critical" : "passing";
  const ID = `wide-${number}`;

  await put("catalog/register", {
    ...node,
    Service: { ID, Service: WIDE, Tags: [`tag-${number % TAGS}`], Meta: { rack: `rack-${number % 7}` } },
    Checks: [
      { CheckID: "node", Name: "node", Status: ofNode },
      { CheckID: "http", Name: "http", ServiceID: ID, Status: ofInstance },
    ],
  });
  await put("catalog/register", { ...node, Service: { Service: `twin-${number}` } });
}

async function seedMesh({ put, request }) {
  const Proxy = { DestinationServiceName: WIDE, Upstreams: [{ DestinationName: "twin-1", LocalBindPort: 9000 }] };
  const Service = { Kind: "connect-proxy", Service: "twin-proxy", Port: 20000, Proxy };
  await put("catalog/register", { Node: "twin-node-12", Address: "10.1.0.12", Service });

  const Sources = [
    { Name: "twin-2", Action: "allow" },
    { Name: "twin-4", Action: "deny" },
    { Name: "twin-5", Peer: "twin-peer", Action: "allow" },
  ];
  await put("config", { Kind: "service-intentions", Name: WIDE, Sources });
  await request("POST", "peering/token", { PeerName: "twin-peer", ServerExternalAddresses: ["127.0.0.1:8503"] });

  const inbound = { Service: WIDE, Direction: "Inbound", Peer: "twin-4", MTLS: true };
  await put("internal/traffic", { Edges: [[inbound, { Connections: 20, Denied: 20 }]] });
}

async function seedAcls({ put }) {
  const policy = await put("acl/policy", { Name: "twin-few", Rules: FEW_RIGHTS });
  const role = await put("acl/role", { Name: "twin-role", Policies: [{ ID: policy.ID }] });
  const token = await put("acl/token", { Description: "twin-few", Policies: [{ ID: policy.ID }] });

  const { publicKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
  const Config = { JWTValidationPubKeys: [publicKey.export({ type: "spki", format: "pem" })] };
  await put("acl/auth-method", { Name: "twin-method", Type: "jwt", Config });
  await put("acl/binding-rule", { AuthMethod: "twin-method", BindType: "role", BindName: role.Name });
  return { policy, role, token };
}

/** @param {import("./fixture.js").Fixture} fixture */
export async function seed(fixture) {
  const { put } = fixture;
  await mapLimited([...Array(INSTANCES).keys()], (number) => registerNode(put, number));
  await seedMesh(fixture);

  const session = await put("session/create", { Name: "twin-lock", Node: "twin-node-12", NodeChecks: [] });
  await put(`kv/twin/a?acquire=${session.ID}`, "locked");
  await put("kv/twin/b", "free");

  return seedAcls(fixture);
}
