// Every page of the UI, with the facts that it may show. They are computed from the API without the UI's code.

import { mapLimited, WIDE } from "./twin-data.js";

const STATUSES = ["critical", "warning", "passing"];

/** The status of each row, and the totals. A row without a status is unknown. */
function healthFacts(statuses) {
  const facts = { "total All": statuses.size };
  for (const status of [...STATUSES, "unknown"]) {
    const caption = status[0].toUpperCase() + status.slice(1);
    facts[`total ${caption}`] = [...statuses.values()].filter((other) => (other ?? "unknown") === status).length;
  }
  for (const [name, status] of statuses) facts[`status ${name}`] = status;
  return facts;
}

const worst = (checks) => STATUSES.find((status) => checks.some((check) => check.Status === status)) ?? "passing";
const worstOfInstances = (instances) => (instances.length > 0 ? worst(instances.flatMap(({ Checks }) => Checks)) : undefined);

function summary(instances) {
  const count = (status) => instances.filter(({ Checks }) => worst(Checks) === status).length;
  const failing = ["critical", "warning"].filter(count).map((status) => `${count(status)} ${status}`);
  const all = `${instances.length} instance${instances.length === 1 ? "" : "s"}`;
  return failing.length > 0 ? `${failing.join(", ")} of ${all}` : all;
}

async function services(get) {
  const names = Object.keys(await get("catalog/services"));
  const all = await mapLimited(names, async (name) => ({ name, instances: await get(`health/service/${encodeURIComponent(name)}`) }));
  const isSidecar = ({ instances }) => instances[0]?.Service.Kind === "connect-proxy";
  const listed = all.filter((service) => !isSidecar(service));

  const facts = healthFacts(new Map(listed.map(({ name, instances }) => [name, worstOfInstances(instances)])));
  for (const { name, instances } of listed) facts[`summary ${name}`] = instances.length > 0 ? summary(instances) : undefined;
  facts["failing sidecars"] = all.filter(isSidecar).filter(({ instances }) => worstOfInstances(instances) !== "passing").length;
  return facts;
}

async function service(get) {
  const instances = await get(`health/service/${WIDE}`);
  const statuses = new Map(instances.map(({ Service, Checks }) => [Service.ID, worst(Checks)]));
  return { ...healthFacts(statuses), [`status ${WIDE}`]: worstOfInstances(instances), summary: summary(instances) };
}

async function nodes(get) {
  const all = await get("internal/ui/nodes");
  return healthFacts(new Map(all.map(({ Node, Checks }) => [Node, worst((Checks ?? []).filter((check) => !check.ServiceID))])));
}

async function node(get) {
  const { Node, Services, Checks } = await get("internal/ui/node/twin-node-12");
  const statusOf = (id) => worst(Checks.filter((check) => ["", id].includes(check.ServiceID)));
  const ofServices = Services.map(({ ID }) => [`status ${ID}`, statusOf(ID)]);
  return { [`status ${Node}`]: statusOf(""), ...Object.fromEntries(ofServices), rows: Services.length };
}

async function servers(get) {
  const { Servers } = await get("operator/autopilot/health");
  return Object.fromEntries(Servers.map(({ Name, Healthy }) => [`status ${Name}`, Healthy ? "passing" : "critical"]));
}

async function topology(get) {
  const edge = async (source, destination, caption = source) => {
    const { Allowed } = await get(`connect/intentions/check?source=${source}&destination=${destination}`);
    return [`edge ${caption} to ${destination}`, Allowed ? "allowed" : "denied"];
  };
  const { Sources } = await get(`config/service-intentions/${WIDE}`);
  const edges = await Promise.all([
    ...Sources.filter(({ Peer }) => !Peer).map(({ Name }) => edge(Name, WIDE)),
    edge("unlisted", WIDE, "All other services"),
    edge(WIDE, "twin-1"),
  ]);
  const ofPeers = Sources.filter(({ Peer }) => Peer).map(({ Name, Peer, Action }) => [`edge ${Name} of peer ${Peer} to ${WIDE}`, Action === "allow" ? "allowed" : "denied"]);
  return Object.fromEntries([...edges, ...ofPeers]);
}

async function peers(get) {
  const all = await get("peerings");
  return Object.fromEntries(all.map(({ Name, State }) => [`status ${Name}`, State === "ACTIVE" ? "passing" : "warning"]));
}

async function key(get) {
  const [{ ModifyIndex, Value }] = await get("kv/twin/a");
  return { key: `${Buffer.from(Value, "base64").length} bytes, modify index ${ModifyIndex}` };
}

const list = (path, rowsOf = (response) => response) => async (get) => ({ rows: rowsOf(await get(path)).length });
/** For a form, which shows no number. */
const readable = (path) => (get) => get(path).then(() => ({}));

/**
 * `facts` rejects if the API does. `shows` names the facts that a page must show: of a long list, it draws only a part.
 * Without it, the page must show them all.
 */
export function pages({ policy, role, token }) {
  const totals = ["total All", "total Critical", "total Warning", "total Passing"];
  return [
    { path: "services", facts: services, shows: [...totals, "failing sidecars"] },
    { path: `services/${WIDE}`, facts: service, shows: [...totals, "summary", `status ${WIDE}`] },
    { path: `services/${WIDE}/topology`, facts: topology },
    { path: "map?window=24h", facts: list("internal/traffic?window=24h", ({ Rows }) => Rows) },
    { path: "nodes", facts: nodes, shows: totals },
    { path: "nodes/twin-node-12", facts: node },
    { path: "kv/twin/", facts: list("kv/twin/?keys") },
    { path: "kv/twin/a/edit", facts: key },
    { path: "kv/twin/create", facts: async () => ({}) },
    { path: "intentions", facts: list("connect/intentions") },
    ...["tokens", "policies", "roles", "auth-methods"].map((kind) => ({ path: `acls/${kind}`, facts: list(`acl/${kind}`) })),
    { path: `acls/tokens/${token.AccessorID}`, facts: readable(`acl/token/${token.AccessorID}`) },
    { path: `acls/policies/${policy.ID}`, facts: readable(`acl/policy/${policy.ID}`) },
    { path: `acls/roles/${role.ID}`, facts: readable(`acl/role/${role.ID}`) },
    { path: "acls/auth-methods/twin-method/auth-method", facts: readable("acl/auth-method/twin-method") },
    { path: "peers", facts: peers },
    { path: "changes", facts: async (get) => ({ changes: (await get("changes?limit=100")).Changes.length }) },
    { path: "servers", facts: servers },
  ];
}

/** Runs in the browser. Returns the facts, the errors, and the other text outside lists, with `#` for each number. */
export function readPage() {
  const all = (selector) => [...document.querySelectorAll(selector)];
  const facts = {};

  for (const button of all(".segments button")) {
    const [, caption, count] = /^(\w+) (\d+)$/.exec(button.textContent) ?? [];
    if (count) facts[`total ${caption}`] = Number(count);
  }
  for (const mark of all(":is(.rows a, summary, h1, h2, td) > .mark[aria-label]")) {
    const owner = mark.parentElement;
    const linked = owner.matches(".rows a") && owner.closest(".rows") && location.pathname.endsWith("/services");
    const name = linked ? decodeURIComponent(owner.href.split("/").pop()) : (owner.querySelector(".name") ?? owner.lastChild).textContent.trim();
    facts[`status ${name}`] = mark.ariaLabel;
    const end = owner.querySelector(".end")?.textContent;
    if (linked && /\d/.test(end)) facts[`summary ${name}`] = end;
  }
  for (const label of all(".edge-label")) {
    const [pair, decision] = label.ariaLabel.split(": ");
    if (decision !== "unknown") facts[`edge ${pair}`] = decision;
  }

  const match = (selector, pattern) => all(selector).map((element) => pattern.exec(element.textContent)?.[1]).find(Boolean);
  const single = {
    "summary": match("h2", /^(.*\d instances?)$/),
    "failing sidecars": Number(match(".head label", /\((\d+) failing\)/)),
    "key": match("p.aside", /^(.* modify index \d+)/),
    "rows": !document.querySelector('[aria-label="Health filter"]') && Number(document.querySelector(".rows li")?.ariaSetSize),
    "changes": location.pathname.endsWith("/changes") && all(".changes tbody tr").length,
  };
  for (const [name, value] of Object.entries(single)) if (value) facts[name] = value;

  const errors = all("[role=alert], .standstill, .who, .edge-label").filter((element) => element.matches("[role=alert], .standstill") || /Unverified|Invalid|unknown/.test(element.textContent));
  const texts = [];
  const walker = document.createTreeWalker(document.querySelector("main") ?? document.head, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const { parentElement, data } = walker.currentNode;
    const isOther = !parentElement.closest(".rows, .segments, .charts, h1") && !errors.some((error) => error.contains(parentElement));
    if (isOther && data.trim()) texts.push(data.trim().replace(/[\d.]+/g, "#"));
  }
  return { facts, errors: errors.map((error) => error.textContent), texts };
}
