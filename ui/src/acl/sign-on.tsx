/** Single sign-on: the buttons that leave for a provider, and the page to which it returns. */

import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { ask, Refused, setToken, token } from "../api";
import { Problem, useDoing } from "../parts";

interface Method {
  Name: string;
  DisplayName: string;
}

interface Pending {
  AuthMethod: string;
  ClientNonce: string;
  returnTo: string;
}

/** Keys of the tab's storage: the login in progress, and the token that the last one created. */
const PENDING = "sign-on";
const CREATED = "sign-on-token";

const callback = (): URL => new URL("oidc/callback", document.baseURI);

export const isCallback = (): boolean => location.pathname === callback().pathname;

async function post<T>(step: string, body: object): Promise<T> {
  return (await ask<T>(`/v1/acl/oidc/${step}`, { method: "POST", body: JSON.stringify(body) }, "")).data;
}

async function begin(AuthMethod: string): Promise<void> {
  // `randomUUID` needs HTTPS.
  const ClientNonce = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const { AuthURL } = await post<{ AuthURL: string }>("auth-url", { AuthMethod, ClientNonce, RedirectURI: callback().href });
  sessionStorage.setItem(PENDING, JSON.stringify({ AuthMethod, ClientNonce, returnTo: location.href } satisfies Pending));
  location.assign(AuthURL);
}

async function finish(): Promise<void> {
  const query = new URLSearchParams(location.search);
  const pending = sessionStorage.getItem(PENDING);
  sessionStorage.removeItem(PENDING);
  history.replaceState(null, "", callback());
  if (!pending) throw new Error("this tab has begun no login");
  if (!query.has("code")) throw new Error(query.get("error_description") ?? query.get("error") ?? "the provider sent no code");
  const { returnTo, ...login } = JSON.parse(pending) as Pending;
  const { SecretID } = await post<{ SecretID: string }>("callback", { ...login, State: query.get("state"), Code: query.get("code") });
  setToken(SecretID);
  sessionStorage.setItem(CREATED, SecretID);
  location.replace(returnTo);
}

/** Deletes the tab's token if it has signed on for it. A pasted one may be in use in another program. */
export function signOff(): void {
  // After a failure, the token still expires.
  if (sessionStorage.getItem(CREATED) === token()) ask("/v1/acl/logout", { method: "POST" }).catch(() => undefined);
  sessionStorage.removeItem(CREATED);
}

export function SignOnButtons(): JSX.Element | null {
  const [methods, setMethods] = useState<Method[]>([]);
  const [listError, setListError] = useState<Error>();
  const { problem, isBusy, run } = useDoing();
  useEffect(() => {
    ask<Method[] | undefined>("/v1/internal/ui/oidc-auth-methods", {}, "").then(
      ({ data }) => setMethods(data ?? []),
      (error: Error) => {
        // Servers without ACLs, or of an earlier release, reject the request.
        if (!(error instanceof Refused && error.status < 500)) setListError(error);
      },
    );
  }, []);
  if (listError) return <p class="warning">Single sign-on is unavailable: {listError.message}</p>;
  if (methods.length === 0) return null;
  return (
    <>
      <div class="buttons">
        {methods.map(({ Name, DisplayName }) => (
          <button key={Name} type="button" class="main" disabled={isBusy} onClick={() => void run(() => begin(Name))}>
            Continue with {DisplayName || Name}
          </button>
        ))}
      </div>
      <Problem of={problem && new Error(`Failed to log in: ${problem.message}`)} />
      <p class="aside">Or paste a token.</p>
    </>
  );
}

export function SignOnCallback(): JSX.Element {
  const [problem, setProblem] = useState<Error>();
  useEffect(() => {
    finish().catch((error: Error) => setProblem(new Error(`Failed to log in: ${error.message}`)));
  }, []);
  return (
    <main>
      {problem ? <Problem of={problem} /> : <p role="status">Logging in…</p>}
      <a href={document.baseURI}>Back to Lictor</a>
    </main>
  );
}
