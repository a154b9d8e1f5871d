/** The frame around all views: where one is, in which datacenter, and as whom. */

import { useEffect, useState } from "preact/hooks";
import { AclPage } from "./acl/page";
import { SignOnButtons, signOff } from "./acl/sign-on";
import { ask, isDenied, Malformed, Refused, setToken, token, v1 } from "./api";
import { forgetAnswers, useAnswer } from "./hooks";
import { WithNames } from "./names";
import { type Names, namesIn } from "./namespaces";
import { ASK_TOKEN, Dialog, go, Link, Problem, useDoing } from "./parts";
import { type Place, place, type View } from "./route";
import { TopologyPage } from "./topology/page";
import { MapPage } from "./traffic/page";
import { Changes } from "./views/changes";
import { Intentions } from "./views/intentions";
import { KeyPage, NewKey } from "./views/key";
import { Keys } from "./views/keys";
import { NodePage, Nodes } from "./views/nodes";
import { Peers } from "./views/peers";
import { Servers } from "./views/servers";
import { ServicePage } from "./views/service";
import { Services } from "./views/services";

const SECTIONS: { to: View; label: string; views: View["name"][] }[] = [
  { to: { name: "services" }, label: "Services", views: ["services", "service", "topology"] },
  { to: { name: "map" }, label: "Map", views: ["map"] },
  { to: { name: "nodes" }, label: "Nodes", views: ["nodes", "node"] },
  { to: { name: "keys", folder: "" }, label: "Key/Value", views: ["keys", "key", "new key"] },
  { to: { name: "intentions" }, label: "Intentions", views: ["intentions"] },
  { to: { name: "acls", kind: "tokens" }, label: "Access control", views: ["acls", "acl", "new acl"] },
  { to: { name: "peers" }, label: "Peers", views: ["peers"] },
  { to: { name: "changes" }, label: "Changes", views: ["changes"] },
  { to: { name: "servers" }, label: "Servers", views: ["servers"] },
];

/** The views that name services. The list of services reads the namespaces itself, because it follows the catalog. */
const NEEDS_NAMES: View["name"][] = ["service", "topology", "map", "node", "intentions", "peers", "changes"];

const here = () => place(location.pathname.slice(new URL(document.baseURI).pathname.length));

export function App() {
  const [{ dc, view }, show] = useState<Place>(here);
  // Another token sees other things: everything is asked for anew.
  const [visit, begin] = useState(0);
  useEffect(() => {
    const move = () => show(here());
    addEventListener("popstate", move);
    return () => removeEventListener("popstate", move);
  }, []);
  const [{ datacenters, problem }, hear] = useState<{ datacenters?: string[]; problem?: Error }>({});
  useEffect(() => {
    ask<string[]>("/v1/catalog/datacenters").then(
      ({ data }) => hear({ datacenters: data }),
      (problem: Error) => hear({ problem }),
    );
  }, [visit]);
  // The nearest comes first, which is the agent's own.
  const own = datacenters?.[0];
  useEffect(() => {
    if (dc || !own) return;
    history.replaceState(null, "", `${encodeURIComponent(own)}/services`);
    show(here());
  }, [dc, own]);
  if (!dc) return <Problem of={problem} />;
  return (
    <>
      <header class="bar">
        <Link dc={dc} to={{ name: "services" }} class="home">
          <img src="icon.svg" alt="" width="22" height="22" /> <span>Lictor</span>
        </Link>
        <nav aria-label="Sections">
          {SECTIONS.map(({ to, label, views }) => (
            <Link key={label} dc={dc} to={to} current={views.includes(view.name)}>
              {label}
            </Link>
          ))}
        </nav>
        {datacenters && datacenters.length > 1 && (
          <select aria-label="Datacenter" value={dc} onChange={(event) => go({ dc: event.currentTarget.value, view: section(view) })}>
            {[...datacenters].sort().map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        )}
        <Who
          key={visit}
          changed={() => {
            forgetAnswers();
            begin(visit + 1);
          }}
        />
      </header>
      <Standstill key={visit} dc={dc} />
      <main key={JSON.stringify([visit, dc, view])}>
        <Problem of={problem} about="the datacenters" />
        {NEEDS_NAMES.includes(view.name) ? <WithNames dc={dc}>{(names) => <Page dc={dc} view={view} names={names} />}</WithNames> : <Page dc={dc} view={view} names={namesIn([], [])} />}
      </main>
    </>
  );
}

/** Views wait for news, and there are none without a leader: what they show would look as if all were well. */
function Standstill({ dc }: { dc: string }) {
  const { data, problem } = useAnswer<string>(v1(dc, ["status", "leader"]));
  const hasResponded = problem instanceof Refused || problem instanceof Malformed;
  const reason = problem ? (hasResponded ? "the leader is unknown" : "the agent is unreachable") : data === "" && "the cluster has no leader";
  return reason ? (
    <p class="standstill" role="status">
      Data may be stale: {reason}.
    </p>
  ) : null;
}

/** The list that a view belongs to: another datacenter has other things. */
const section = (view: View): View => SECTIONS.find(({ views }) => views.includes(view.name))?.to ?? view;

function titleOf(view: View, names: Names): string {
  switch (view.name) {
    case "service":
    case "topology":
      return names.show(view.service);
    case "node":
      return view.node;
    case "key":
      return view.key;
    default:
      return SECTIONS.find(({ views }) => views.includes(view.name))?.label ?? view.name;
  }
}

/** A view with its title. Its address may name a service in either spelling. */
function Page({ dc, view, names }: Place & { names: Names }) {
  const title = titleOf(view, names);
  useEffect(() => {
    document.title = `${title} · Lictor`;
  }, [title]);
  return <Shown dc={dc} view={"service" in view ? { ...view, service: names.stored(view.service) } : view} />;
}

function Shown({ dc, view }: Place) {
  switch (view.name) {
    case "services":
      return <Services dc={dc} />;
    case "service":
      return <ServicePage dc={dc} name={view.service} />;
    case "map":
      return <MapPage dc={dc} />;
    case "topology":
      return <TopologyPage dc={dc} service={view.service} />;
    case "acls":
    case "acl":
    case "new acl":
      return <AclPage dc={dc} view={view} />;
    case "nodes":
      return <Nodes dc={dc} />;
    case "node":
      return <NodePage dc={dc} name={view.node} />;
    case "keys":
      return <Keys dc={dc} folder={view.folder} />;
    case "key":
      return <KeyPage dc={dc} name={view.key} />;
    case "new key":
      return <NewKey dc={dc} folder={view.folder} />;
    case "intentions":
      return <Intentions dc={dc} />;
    case "peers":
      return <Peers dc={dc} />;
    case "changes":
      return <Changes dc={dc} />;
    case "servers":
      return <Servers dc={dc} />;
  }
}

interface Self {
  AccessorID: string;
  Description: string;
}

const askSelf = (secret: string) => ask<Self>(v1("", ["acl", "token", "self"]), {}, secret);

/** As whom one is here, and the question for a token. */
function Who({ changed }: { changed: () => void }) {
  const [name, call] = useState("");
  const [isOpen, open] = useState(false);
  const [secret, write] = useState("");
  const { problem, isBusy, run } = useDoing();
  useEffect(() => {
    const ask = () => open(true);
    addEventListener(ASK_TOKEN, ask);
    // Without a leader nobody may be able to say whose it is.
    const failed = (problem: Error) => call(isDenied(problem) ? "Invalid token" : "Unverified token");
    if (token()) askSelf(token()).then(({ data }) => call(data.Description || data.AccessorID), failed);
    return () => removeEventListener(ASK_TOKEN, ask);
  }, []);
  const use = (event: Event) => {
    event.preventDefault();
    void run(async () => {
      // One that nobody knows is not kept, and no view asks with it.
      await askSelf(secret.trim());
      setToken(secret.trim());
      changed();
    });
  };
  const forget = () => {
    signOff();
    setToken("");
    changed();
  };
  return (
    <>
      <button type="button" class="who" title={name && `Logged in as ${name}`} onClick={() => open(true)}>
        {name || "Log in"}
      </button>
      {isOpen && (
        <Dialog title="Log in with an ACL token" close={() => open(false)}>
          {name && <p>Logged in as {name}</p>}
          <SignOnButtons />
          <form onSubmit={use}>
            <label>
              Secret ID
              <input type="password" required autofocus autocomplete="off" value={secret} onInput={(event) => write(event.currentTarget.value)} />
            </label>
            <p class="aside">The browser stores the token until you close this tab.</p>
            <Problem of={problem && new Error(`Failed to log in: ${problem.message}`)} />
            <div class="buttons">
              <button class="main" disabled={isBusy}>
                Log in
              </button>
              <button type="button" onClick={() => open(false)}>
                Cancel
              </button>
              {token() && (
                <button type="button" class="danger" onClick={forget}>
                  Log out
                </button>
              )}
            </div>
          </form>
        </Dialog>
      )}
    </>
  );
}
