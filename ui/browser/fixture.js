// What the feature tests need from the suite: its page, and the API with a management token.

import assert from "node:assert/strict";

/**
 * @typedef {ReturnType<typeof fixture>} Fixture
 * @param {string} agent The agent's base URL.
 * @param {string} managementToken
 * @param {() => import("playwright-core").Page} currentPage The page exists only after the suite's `before` hook.
 */
export function fixture(agent, managementToken, currentPage) {
  /** @type {(method: string, path: string, body?: unknown) => Promise<any>} */
  const request = async (method, path, body) => {
    const response = await fetch(`${agent}/v1/${path}`, { method, body: JSON.stringify(body), headers: { "X-Consul-Token": managementToken } });
    const text = await response.text();
    assert.ok(response.ok, `${method} ${path}: ${response.status} ${text}`);
    return text ? JSON.parse(text) : undefined;
  };
  return {
    request,
    /** @param {string} path */
    get: (path) => request("GET", path),
    /** @type {(path: string, body?: unknown) => Promise<any>} */
    put: (path, body) => request("PUT", path, body),
    /**
     * Loads a UI path in dc1, logged in with `token`.
     * @param {string} path
     */
    async open(path, token = managementToken) {
      const page = currentPage();
      if (!page.url().startsWith(agent)) await page.goto(`${agent}/ui/`);
      await page.evaluate((secret) => sessionStorage.setItem("token", secret), token);
      await page.goto(`${agent}/ui/dc1/${path}`);
      return page;
    },
  };
}

/** @type {(scope: import("playwright-core").Page | import("playwright-core").Locator, name: string) => Promise<void>} */
export const click = (scope, name) => scope.getByRole("button", { name, exact: true }).click();

/** @type {(page: import("playwright-core").Page, text: string) => import("playwright-core").Locator} */
export const row = (page, text) => page.locator(".rows li", { hasText: text });
