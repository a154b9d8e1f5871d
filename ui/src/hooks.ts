/** What views are made with: answers that stay up to date, and where one is. */

import { useEffect, useState } from "preact/hooks";
import { type Answer, ask, follow, isDenied, v1 } from "./api";
import { setQueryParameter } from "./query-string";
import type { CatalogInstance } from "./types";

/** The latest answers, so that a view that was seen before is there at once while it is asked for anew. */
const kept = new Map<string, Answer<unknown>>();
const KEPT_MAX = 50;

function keep(url: string, answer: Answer<unknown>): void {
  kept.delete(url);
  kept.set(url, answer);
  const oldest = kept.keys().next().value;
  if (kept.size > KEPT_MAX && oldest !== undefined) kept.delete(oldest);
}

/** For another token, which may see other things. */
export const forgetAnswers = () => kept.clear();

export interface Followed<T> {
  answer?: Answer<T>;
  /** Undefined after a failure, so that an old status does not pass for the current one. `answer` remains. */
  data?: T;
  problem?: Error;
  /** Asks at once, for who has just changed it: news come up to half a second later. */
  refresh: () => Promise<void>;
}

/** The answer to this question, kept up to date while somebody can see it: browsers have few connections for all windows. */
export function useAnswer<T>(url: string | undefined): Followed<T> {
  const [heard, tell] = useState<{ url?: string; answer?: Answer<T>; problem?: Error }>({});
  const answered = (answer: Answer<T>) => {
    if (!url) return;
    keep(url, answer);
    tell({ url, answer });
  };
  useEffect(() => {
    if (!url) return;
    let stop: AbortController | undefined;
    const follower = {
      answered,
      failed: (problem: Error) => {
        kept.delete(url);
        tell((before) => ({ url, answer: before.url === url ? before.answer : undefined, problem }));
      },
    };
    const look = () => {
      stop?.abort();
      if (document.hidden) return;
      stop = new AbortController();
      void follow(url, follower, stop.signal);
    };
    look();
    document.addEventListener("visibilitychange", look);
    return () => {
      stop?.abort();
      document.removeEventListener("visibilitychange", look);
    };
  }, [url]);
  const isOfThis = heard.url === url;
  const answer = (isOfThis && heard.answer) || (url ? (kept.get(url) as Answer<T> | undefined) : undefined);
  const refresh = async () => {
    if (url) answered(await ask<T>(url));
  };
  const problem = isOfThis ? heard.problem : undefined;
  return { answer, data: problem ? undefined : answer?.data, problem, refresh };
}

/** Questions of single rows at once; the rest of a browser's six connections is for what waits. */
const ROWS_AT_ONCE = 3;
let asking = 0;
const waiting: (() => void)[] = [];

async function inTurn<T>(work: () => Promise<T>): Promise<T> {
  if (asking >= ROWS_AT_ONCE) await new Promise<void>((turn) => waiting.push(turn));
  asking += 1;
  try {
    return await work();
  } finally {
    asking -= 1;
    waiting.shift()?.();
  }
}

const RETRY_MILLISECONDS = 5000;

/** The answer of one moment, asked for again when `stamp` changes, and some seconds after a failure. */
export function useOnce<T>(url: string | undefined, stamp: unknown): { data?: T; problem?: Error } {
  const [heard, tell] = useState<{ url?: string; data?: T; problem?: Error }>({});
  const [attempt, setAttempt] = useState(0);
  useEffect(() => {
    if (!url) return;
    const stop = new AbortController();
    const { signal } = stop;
    let retry: ReturnType<typeof setTimeout> | undefined;
    inTurn(async () => (signal.aborted ? undefined : ask<T>(url, { signal }))).then(
      (answer) => {
        if (!answer || signal.aborted) return;
        keep(url, answer);
        tell({ url, data: answer.data });
      },
      (problem: Error) => {
        if (signal.aborted) return;
        kept.delete(url);
        tell({ url, problem });
        if (!isDenied(problem)) retry = setTimeout(() => setAttempt(attempt + 1), RETRY_MILLISECONDS);
      },
    );
    return () => {
      stop.abort();
      clearTimeout(retry);
    };
  }, [url, stamp, attempt]);
  return heard.url === url ? heard : { data: url ? (kept.get(url)?.data as T | undefined) : undefined };
}

/** The node that leads the servers. The frame reports a failure to read the leader's address. */
export function useLeader(dc: string): { leader?: string; problem?: Error } {
  const leader = useAnswer<string>(v1(dc, ["status", "leader"])).data;
  const { data: servers, problem } = useOnce<CatalogInstance[]>(v1(dc, ["catalog", "service", "consul"]), leader);
  return { leader: servers?.find((server) => `${server.ServiceAddress || server.Address}:${server.ServicePort}` === leader)?.Node, problem };
}

/** What people began to write, by where; it is there again when they come back to it. */
const drafts = new Map<string, unknown>();

/** What was written here and is not saved yet. */
export function useDraft<T>(where: string): [T | undefined, (draft: T | undefined) => void] {
  const [draft, tell] = useState(() => drafts.get(where) as T | undefined);
  const write = (written: T | undefined) => {
    if (written === undefined) drafts.delete(where);
    else drafts.set(where, written);
    // The browser asks before it closes a page with something that is not saved.
    window.onbeforeunload = drafts.size > 0 ? (event) => event.preventDefault() : null;
    tell(written);
  };
  return [draft, write];
}

/** What a list is searched for: part of the address, so that it can be passed on and is there on return. */
export function useSearch(): [string, (words: string) => void] {
  const [words, tell] = useState(() => new URLSearchParams(location.search).get("filter") ?? "");
  const set = (wanted: string) => {
    setQueryParameter("filter", wanted);
    tell(wanted);
  };
  return [words, set];
}
