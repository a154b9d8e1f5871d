import { afterEach, beforeEach, expect, test, vi } from "vitest";
import { type Answer, ask, follow, v1 } from "./api";

const store = new Map<string, string>();

beforeEach(() => {
  store.clear();
  vi.stubGlobal("sessionStorage", { getItem: (key: string) => store.get(key) ?? null });
});
afterEach(() => vi.unstubAllGlobals());

const reply = (body: string, status = 200, headers: Record<string, string> = {}) => new Response(body, { status, headers });

/** Follows something that answers in this order; what was asked, heard and slept until the last answer was used up. */
async function followed(replies: (Response | Error)[]) {
  const [asked, heard, slept] = [[] as string[], [] as unknown[], [] as number[]];
  const stop = new AbortController();
  vi.stubGlobal("fetch", async (url: string) => {
    asked.push(url);
    const next = replies.shift();
    if (!next) {
      stop.abort();
      throw new Error("no more");
    }
    if (next instanceof Error) throw next;
    return next;
  });
  const follower = { answered: ({ data }: Answer<number>) => heard.push(data), failed: (problem: Error) => heard.push(problem.message) };
  await follow("/v1/x?a=b", follower, stop.signal, async (milliseconds) => void slept.push(milliseconds));
  return { asked, heard, slept };
}

const at = (index: string, data: number) => reply(String(data), 200, { "X-Consul-Index": index });

test("an answer is waited for from the index of the last one", async () => {
  const { asked, heard } = await followed([at("5", 1), at("5", 1), at("9", 2), at("3", 3), at("3", 3)]);
  expect(heard).toEqual([1, 2, 3, 3]);
  expect(asked.map((url) => url.split("index=")[1])).toEqual([undefined, "5&wait=60s", "5&wait=60s", "9&wait=60s", undefined, "3&wait=60s"]);
});

test("who does not answer is asked less and less often, and anew", async () => {
  const down = new TypeError("connection refused");
  const { asked, heard, slept } = await followed([at("5", 1), down, down, reply("No cluster leader", 500), at("6", 2)]);
  expect(heard).toEqual([1, ...Array(2).fill("The agent is unreachable. Retrying."), "No cluster leader", 2]);
  expect(slept.slice(1, 4)).toEqual([1000, 2000, 4000]);
  expect(asked[2]).toBe("/v1/x?a=b");
});

test("who says nothing at all is not waited for without end", async () => {
  const limits: number[] = [];
  vi.spyOn(AbortSignal, "timeout").mockImplementation((limit) => (limits.push(limit), AbortSignal.abort()));
  const lost = (_: string, { signal }: RequestInit) => new Promise((_, fail) => signal?.aborted && fail(signal.reason));
  vi.stubGlobal("fetch", lost);
  await expect(ask("/v1/x")).rejects.toThrow("The agent is unreachable.");
  await expect(ask("/v1/x", { method: "PUT" })).rejects.toThrow("Check whether the change was applied");
  vi.restoreAllMocks();
  expect(limits).toEqual([20000, 20000]);
});

test("a right that is missing is not asked for again", async () => {
  const { asked, heard } = await followed([reply("Permission denied: needs 'operator:read'", 403), at("1", 1)]);
  expect([asked.length, heard]).toEqual([1, ["Permission denied: needs 'operator:read'"]]);
});

test("the token goes along, and what is missing is told apart from what is hidden", async () => {
  const sent: unknown[] = [];
  const answers = [reply("", 404), reply("[]", 200, { "X-Consul-Default-ACL-Policy": "deny" })];
  vi.stubGlobal("fetch", async (_: string, request: RequestInit) => (sent.push(request.headers), answers.shift()));
  store.set("token", "secret");
  expect((await ask("/v1/kv/a")).data).toBeUndefined();
  store.clear();
  expect(await ask("/v1/kv/a")).toMatchObject({ data: [], stranger: true, filtered: false });
  expect(sent).toEqual([{ "X-Consul-Token": "secret" }, undefined]);
});

test("an ill cluster is an answer, not a refusal", async () => {
  vi.stubGlobal("fetch", async () => reply('{"Healthy":false}', 429, { "Content-Type": "application/json" }));
  expect((await ask("/v1/operator/autopilot/health")).data).toEqual({ Healthy: false });
});

test("an error with JSON, an empty 404 outside the store, and a body that is no JSON are failures", async () => {
  const json = { "Content-Type": "application/json" };
  for (const response of [reply("[]", 502, json), reply("[]", 429, json), reply("", 404), reply(""), reply("<html>")]) {
    vi.stubGlobal("fetch", async () => response);
    await expect(ask("/v1/catalog/services")).rejects.toThrow();
  }
  vi.stubGlobal("fetch", async () => reply("", 404));
  await expect(ask("/v1/kv/a", { method: "PUT" })).rejects.toThrow("404");
});

test("a name stays one part of a path", () => {
  expect(v1("dc1", ["kv", "a//b?"], { keys: "" })).toBe("/v1/kv/a%2F%2Fb%3F?dc=dc1&keys=");
});
