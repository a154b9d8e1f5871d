import { expect, test } from "vitest";
import { Problems, summary } from "./health";
import type { Check, Status } from "./types";

const check = (Node: string, ServiceID: string, Status: Status) => ({ Node, ServiceID, ServiceName: ServiceID && "web", Status }) as Check;

test("an instance suffers from its own checks and from those of its node", () => {
  const problems = new Problems([check("n1", "", "critical"), check("n2", "web-1", "warning"), check("n2", "web-1", "critical")]);
  expect(problems.ofInstance("n1", "web-1")).toBe("critical");
  expect(problems.ofInstance("n2", "web-1")).toBe("critical");
  expect(problems.ofInstance("n2", "web-2")).toBe("passing");
  expect([problems.ofNode("n2"), problems.ofService("web"), problems.nodes]).toEqual(["passing", "critical", ["n1"]]);
});

test("each instance counts once, however many checks fail and however many share its node", () => {
  const problems = new Problems([check("N1", "", "warning"), check("n1", "web-1", "critical"), check("n2", "web-1", "warning"), check("n2", "web-1", "critical")]);
  expect(problems.ofInstances("web", ["n1", "n1", "n2", "n2", "n3"])).toEqual(["critical", "warning", "critical", "passing", "passing"]);
});

test("a summary names what is wrong first", () => {
  expect(summary(["passing"])).toBe("1 instance");
  expect(summary(["passing", "warning", "critical", "critical"])).toBe("2 critical, 1 warning of 4 instances");
});
