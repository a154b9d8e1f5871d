// The twin test: every page shows the API's numbers or an error, with few rights too, and whichever of its requests fails.

import assert from "node:assert/strict";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { click } from "./fixture.js";
import { INSTANCES, IS_FULL, seed, TAGS, WIDE } from "./twin-data.js";
import { pages, readPage } from "./twin-pages.js";

const LIMIT_MILLIS = 30_000;
const QUIET_FRAMES = 8;

/** What an agent, or a proxy before it, does instead of responding. */
const FAILURES = Object.entries({
  "500": (route) => route.fulfill({ status: 500, body: "No cluster leader" }),
  "502 with JSON": (route) => route.fulfill({ status: 502, json: [] }),
  "a closed connection": (route) => route.abort("connectionreset"),
  "403": (route) => route.fulfill({ status: 403, body: "Permission denied" }),
  "200 with HTML": (route) => route.fulfill({ contentType: "text/html", body: "<h1>Log in</h1>" }),
  "an empty 404": (route) => route.fulfill({ status: 404, body: "" }),
});

/** The frame makes these on every page. */
const isOfFrame = (request) => /^\/v1\/(catalog\/datacenters|acl\/token\/self|status\/leader)/.test(request);

/** A request without the parameters of a blocking query. */
function identity(url) {
  const { pathname, search } = new URL(url);
  return pathname + search.replace(/[?&]index=\d+&wait=\w+$/, "");
}

class Denied extends Error {}

/** Reads the API as the holder of `secret`. */
const reader = (secret) => async (path) => {
  const response = await fetch(`http://${process.env.CONSUL_HTTP_ADDR}/v1/${path}`, { headers: { "X-Consul-Token": secret } });
  const body = await response.text();
  if (response.status === 403) throw new Denied(body);
  assert.ok(response.ok, `${path}: ${response.status} ${body}`);
  return JSON.parse(body);
};

/** Retries `check` until it passes, and throws its last error otherwise. */
async function eventually(check) {
  const deadline = Date.now() + LIMIT_MILLIS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await sleep(50);
  }
}

/** Runs in the browser before the UI. Records its requests, and counts the unfinished ones that do not block. */
function recordRequests() {
  const { fetch: send } = window;
  const record = (window.requests = { urls: [], pending: 0, changedAt: performance.now() });
  const count = (url, step) => {
    if (url.includes("&wait=")) return;
    record.pending += step;
    record.changedAt = performance.now();
  };
  window.fetch = async (url, options) => {
    record.urls.push(new URL(url, location.href).href);
    count(url, 1);
    try {
      const response = await send(url, options);
      await response.clone().arrayBuffer();
      return response;
    } finally {
      count(url, -1);
    }
  };
}

/** Opens a path as a link does, which is much faster than loading it. The UI starts with the responses that it has cached. */
const navigate = (page, path) =>
  page.evaluate(async (target) => {
    // The form for a new key makes no request. It unmounts the previous page, even if that has the same path.
    for (const next of ["kv/create", target]) {
      window.requests.urls = [];
      window.requests.changedAt = performance.now();
      history.pushState(null, "", `/ui/dc1/${next}`);
      dispatchEvent(new PopStateEvent("popstate"));
      await new Promise((drawn) => requestAnimationFrame(() => setTimeout(drawn)));
    }
  }, path);

/** Runs in the browser. Counts frames and not time, because a busy machine can take long to draw a response. */
async function untilQuiet({ frames, limitMillis }) {
  const deadline = performance.now() + limitMillis;
  let quietFrames = 0;
  while (quietFrames < frames) {
    if (performance.now() > deadline) throw new Error("the page's requests do not finish");

    const { changedAt } = window.requests;
    // The UI starts its requests in effects, which run after a frame.
    await new Promise((drawn) => requestAnimationFrame(() => setTimeout(drawn)));
    const isQuiet = document.querySelector("main") && window.requests.pending === 0 && window.requests.changedAt === changedAt;
    quietFrames = isQuiet ? quietFrames + 1 : 0;
  }
}

/** Reads the page once its requests have finished, it has drawn them, and it starts no dependent one. */
async function settled(page) {
  await page.evaluate(untilQuiet, { frames: QUIET_FRAMES, limitMillis: LIMIT_MILLIS });
  return page.evaluate(readPage);
}

function assertFacts(shown, expected) {
  assert.deepEqual(shown, Object.fromEntries(Object.keys(shown).map((name) => [name, expected[name]])));
}

/** Waits until the page shows what it must, and only true facts. */
const assertComplete = (page, { shows }, expected) =>
  eventually(async () => {
    const view = await settled(page);
    assertFacts(view.facts, expected);
    assert.deepEqual((shows ?? Object.keys(expected)).filter((name) => !(name in view.facts)), [], "missing facts");
    assert.ok(!view.texts.includes("Loading…"));
    return view;
  });

/** A page with a failed request shows an error, only true facts, and no statement that the complete page lacks. */
const assertTruthful = (page, complete, expected) =>
  eventually(async () => {
    const view = await settled(page);
    assertFacts(view.facts, expected);
    assert.notDeepEqual(view.errors, [], "no error is shown");
    assert.deepEqual(view.texts.filter((text) => !complete.texts.includes(text)), [], "statements that the complete page lacks");
  });

/** @param {import("./fixture.js").Fixture} fixture */
export function twinTests(fixture) {
  const { open } = fixture;
  let prepared;
  const prepare = () =>
    (prepared ??= (async () => {
      await (await open("servers")).addInitScript(recordRequests);
      return seed(fixture);
    })());

  /** Runs `check` while each request that `matches` fails. */
  async function whileFailing(page, matches, fail, check) {
    const isFailing = (url) => url.pathname.startsWith("/v1/") && matches(identity(url));
    await page.route(isFailing, fail);
    try {
      await check();
    } finally {
      await page.unroute(isFailing);
    }
  }

  test(`twin: with ${INSTANCES} instances, each page shows the API's numbers, or an error if one of its requests fails`, async (context) => {
    const seeded = await prepare();
    const page = await open("kv/create");
    let failed = 0;
    for (const described of pages(seeded)) {
      await context.test(described.path, async () => {
        const expected = await described.facts(reader(process.env.CONSUL_HTTP_TOKEN));
        // The lists with totals also start without a cache. Only a load repeats the requests of the frame.
        const isLoaded = IS_FULL || ["services", "nodes", "servers"].includes(described.path);
        const show = () => (isLoaded ? open(described.path) : navigate(page, described.path));
        await show();
        const complete = await assertComplete(page, described, expected);
        assert.deepEqual(complete.errors, []);

        const requests = new Set((await page.evaluate(() => window.requests.urls)).map(identity));
        for (const request of [...requests].filter((request) => described.path === "servers" || !isOfFrame(request)).sort()) {
          // An empty 404 is how the API reports an absent key.
          const possible = FAILURES.filter(([name]) => name !== "an empty 404" || !request.startsWith("/v1/kv/"));
          for (const [name, fail] of IS_FULL ? possible : [possible[failed++ % possible.length]]) {
            await whileFailing(page, (other) => other === request, fail, async () => {
              await show();
              await assertTruthful(page, complete, expected).catch((error) => assert.fail(`${request} fails with ${name}: ${error.message}`));
            });
          }
        }
      });
    }
  });

  test("twin: with few rights, each page shows what the API returns to that token, or its rejection", async (context) => {
    const seeded = await prepare();
    const page = await open("kv/create", seeded.token.SecretID);
    for (const described of pages(seeded)) {
      await context.test(described.path, async () => {
        const expected = await described.facts(reader(seeded.token.SecretID)).catch((error) => (error instanceof Denied ? undefined : Promise.reject(error)));
        await navigate(page, described.path);
        if (expected) {
          await assertComplete(page, described, expected);
          return;
        }

        await page.getByRole("alert").getByText("Permission denied").first().waitFor();
        assert.deepEqual((await settled(page)).facts, {});
      });
    }
  });

  test("twin: a page that was healthy shows no status once its requests fail", async (context) => {
    await prepare();
    const page = await open("kv/create");
    for (const path of ["services?status=passing", `services/${WIDE}`, `services/${WIDE}/topology`, "nodes?status=passing", "nodes/twin-node-1", "peers", "servers"]) {
      await context.test(path, async () => {
        await navigate(page, path);
        const statuses = page.locator(".mark[aria-label], .verdict, .edge-label");
        await statuses.first().waitFor();

        await whileFailing(page, () => true, FAILURES[0][1], async () => {
          // This restarts the blocking queries.
          await page.evaluate(() => document.dispatchEvent(new Event("visibilitychange")));
          await page.getByRole("alert").first().waitFor();
          await statuses.first().waitFor({ state: "detached" });
          assert.deepEqual((await settled(page)).facts, {});
          assert.deepEqual(await page.locator(".nothing").allTextContents(), []);
        });
      });
    }
  });

  test(`twin: ${INSTANCES} instances are searched, and their ${TAGS} tags fold`, async () => {
    await prepare();
    const page = await open(`services/${WIDE}`);
    const tags = page.locator(".head .chip");
    await tags.first().waitFor();
    assert.equal(await tags.count(), 10);
    await click(page, `${TAGS - 10} more`);
    await tags.nth(TAGS - 1).waitFor();
    await click(page, "Show fewer");
    await tags.nth(10).waitFor({ state: "detached" });

    const instances = await fixture.get(`health/service/${WIDE}`);
    for (const [search, matches] of Object.entries({
      "WIDE-659": ({ Service }) => Service.ID === "wide-659",
      "twin-node-658": ({ Node }) => Node.Node === "twin-node-658",
      "10.1.1.255": ({ Node }) => Node.Address === "10.1.1.255",
      "tag-299": ({ Service }) => Service.Tags.includes("tag-299"),
      "rack-3": ({ Service }) => Service.Meta.rack === "rack-3",
    })) {
      const matching = instances.filter(matches).map(({ Service }) => Service.ID);
      await page.getByRole("searchbox").fill(search);
      await eventually(async () => {
        assert.equal((await page.evaluate(readPage)).facts["total All"], matching.length);
        const shown = await page.locator(".card .name").allTextContents();
        assert.ok(shown.length > 0 && shown.every((id) => matching.includes(id)), `${search}: ${shown}`);
      });
    }
  });
}
