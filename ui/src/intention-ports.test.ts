import { expect, test } from "vitest";
import { grant, parsePorts } from "./intention-ports";

test("ports are numbers or names", () => {
  expect(parsePorts(" http,9102  h2c, ")).toEqual(["http", 9102, "h2c"]);
  expect(parsePorts("")).toEqual([]);
});

test("a source with ports has nothing that allows a call without them", () => {
  expect(grant(undefined, [80])).toEqual({ Ports: [80] });
  expect(grant(["rule"], [80])).toEqual({ Ports: [80], PortPermissions: ["rule"] });
  expect([grant(undefined, []), grant(["rule"], [])]).toEqual([{ Action: "allow" }, { Permissions: ["rule"] }]);
});
