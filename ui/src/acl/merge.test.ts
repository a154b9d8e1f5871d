import { expect, test } from "vitest";
import { merge } from "./merge";

test("an edit keeps unknown fields and another client's change to a different field", () => {
  const current = { Name: "a", Description: "theirs", Future: 2n ** 63n };
  expect(merge({ Name: "a" }, { Name: "b" }, current)).toEqual({ merged: { ...current, Name: "b" }, isChanged: true, conflicts: [] });
});

test("a field that both have changed is a conflict, unless they agree", () => {
  expect(merge({ Roles: ["a"] }, { Roles: ["a", "b"] }, {}).conflicts).toEqual(["Roles"]);
  expect(merge({ Roles: ["a"] }, { Roles: [] }, {})).toMatchObject({ isChanged: false, conflicts: [] });
});

test("a field that was filled and emptied is unchanged", () => {
  expect(merge({}, { Description: "", Datacenters: [] }, {}).isChanged).toBe(false);
});
