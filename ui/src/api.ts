/** The agent's public HTTP API: one request, and answers that are followed by blocking queries. */

import { parseExact } from "./json";

/** What the API refused, in its own words. */
export class Refused extends Error {
  constructor(
    readonly status: number,
    words: string,
  ) {
    super(words);
  }
}

/** A response that is not the API's, such as the login page of a proxy before the agent. */
export class Malformed extends Error {}

/** Whether it is the token that is wrong or may not: only another one changes that. */
export const isDenied = (problem: unknown) => problem instanceof Refused && (problem.status === 403 || problem.status === 401);

export interface Answer<T> {
  data: T;
  /** Where to wait from; absent for what cannot be waited for. */
  index?: string;
  /** Rows are missing that this token may not read. */
  filtered: boolean;
  /** There was no token, and strangers see little: they are not even told that rows are missing. */
  stranger: boolean;
}

const TOKEN = "token";

/** Kept for this tab only, and gone with it. */
export const token = () => sessionStorage.getItem(TOKEN) ?? "";
export function setToken(secret: string): void {
  if (secret) sessionStorage.setItem(TOKEN, secret);
  else sessionStorage.removeItem(TOKEN);
}

/** `/v1/...` in a datacenter. Each part of the path is encoded whole, so a key may hold slashes. */
export function v1(dc: string, path: string[], parameters: Record<string, string> = {}): string {
  const query = new URLSearchParams(dc ? { dc, ...parameters } : parameters).toString();
  return `/v1/${path.map(encodeURIComponent).join("/")}${query && `?${query}`}`;
}

/** Milliseconds that an answer may take: a connection that was lost on the way says nothing, for ever. */
const SILENT_MAX = 20000;

/**
 * Asks once. A key that is not there (404 without a word) is `undefined`. Autopilot tells of an ill cluster with 429 and JSON;
 * any other status outside 2xx is a failure.
 */
export async function ask<T>(url: string, request: RequestInit = {}, secret = token(), limit = SILENT_MAX): Promise<Answer<T>> {
  const headers = secret ? { "X-Consul-Token": secret } : undefined;
  const late = AbortSignal.timeout(limit);
  const signal = request.signal ? AbortSignal.any([request.signal, late]) : late;
  const [response, text] = await fetch(url, { ...request, signal, headers, cache: "no-store" })
    .then(async (response) => [response, await response.text()] as const)
    .catch(() => {
      throw new Error(request.method ? "The agent did not respond. Check whether the change was applied." : "The agent is unreachable.");
    });
  const is = (name: string, value: string) => response.headers.get(name) === value;
  const isAbsent = response.status === 404 && text === "";
  const isIll = response.status === 429 && url.startsWith("/v1/operator/autopilot/health") && is("Content-Type", "application/json");
  if (isAbsent && (request.method || !url.startsWith("/v1/kv/"))) throw new Malformed("The agent returned HTTP 404.");
  if (!response.ok && !isAbsent && !isIll) throw new Refused(response.status, text.trim() || `The agent returned HTTP ${response.status}.`);
  const hasNoBody = isAbsent || (request.method !== undefined && text === "");
  return {
    data: (hasNoBody ? undefined : parse(url, text)) as T,
    index: response.headers.get("X-Consul-Index") ?? undefined,
    filtered: is("X-Consul-Results-Filtered-By-ACLs", "true"),
    stranger: !secret && is("X-Consul-Default-ACL-Policy", "deny"),
  };
}

function parse(url: string, body: string): unknown {
  try {
    // Keys and ACL objects are written back, so their numbers must not be rounded.
    return /^\/v1\/(kv|acl)\//.test(url) ? parseExact(body) : JSON.parse(body);
  } catch {
    throw new Malformed("The agent's response is not JSON.");
  }
}

export const put = <T>(url: string, body?: BodyInit) => ask<T>(url, { method: "PUT", body });
export const remove = <T>(url: string) => ask<T>(url, { method: "DELETE" });

/** How long a blocking query waits; the agent adds up to a sixteenth. */
const WAIT = "60s";
const WAIT_MAX = 64000;
/** Between two answers: a busy cluster changes more often than anybody can read. */
const PAUSE = 500;
/** Between two looks at what cannot be waited for. */
const POLL = 3000;
/** Before the next try after a failure: doubled each time, up to the longest. */
const RETRY = 1000;
const RETRY_MAX = 15000;

export interface Follower<T> {
  answered(answer: Answer<T>): void;
  failed(problem: Error): void;
}

export type Sleep = (milliseconds: number, signal: AbortSignal) => Promise<void>;

const sleep: Sleep = (milliseconds, signal) =>
  new Promise((done) => {
    const timer = setTimeout(done, milliseconds);
    signal.addEventListener("abort", () => (clearTimeout(timer), done()), { once: true });
  });

/** Keeps an answer up to date until the signal; a refusal for want of a right ends it, as only another token changes that. */
export async function follow<T>(url: string, follower: Follower<T>, signal: AbortSignal, pause: Sleep = sleep): Promise<void> {
  let index: string | undefined;
  let retry = RETRY;
  while (!signal.aborted) {
    const waiting = index ? `${url}${url.includes("?") ? "&" : "?"}index=${index}&wait=${WAIT}` : url;
    try {
      const answer = await ask<T>(waiting, { signal }, token(), SILENT_MAX + (index ? WAIT_MAX : 0));
      if (signal.aborted) return;
      // The same index is the end of a wait, not news.
      if (!index || answer.index !== index) follower.answered(answer);
      // An index that went back, as after a restore, is to be asked for anew.
      index = index && Number(answer.index) < Number(index) ? undefined : answer.index;
      retry = RETRY;
      await pause(index ? PAUSE : POLL, signal);
    } catch (problem) {
      if (signal.aborted) return;
      follower.failed(problem instanceof Refused || problem instanceof Malformed ? problem : new Error("The agent is unreachable. Retrying."));
      if (isDenied(problem)) return;
      index = undefined;
      await pause(retry, signal);
      retry = Math.min(retry * 2, RETRY_MAX);
    }
  }
}
