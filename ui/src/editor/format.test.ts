import { expect, test } from "vitest";
import { detectFormat, syntaxError } from "./format";

test("the format follows from the extension, or else from the first line", () => {
  expect([detectFormat("a.JSON", "a: 1"), detectFormat("a.yml", "{")]).toEqual(["json", "yaml"]);
  for (const value of ['{"a": 1,,', "\n [1", "[true]", '[["a"]]']) expect(detectFormat("a", value)).toBe("json");
  for (const value of ["---\n", "# note\n\na.b: 1", "- a", "a:\n"]) expect(detectFormat("a", value)).toBe("yaml");
  for (const value of ["", "plain", "{{ key }}", "[section]\na=1", "[[table]]", "http://a", "-----BEGIN"]) expect(detectFormat("a", value)).toBeUndefined();
});

test("invalid JSON and YAML are described, and valid ones are not", () => {
  expect(syntaxError("json", '{"a": 1,,')).toMatch(/^Invalid JSON: /);
  expect(syntaxError("yaml", "a: 1\n---\nb: 1\nb: 2\n")).toBe("Invalid YAML: Map keys must be unique at line 4, column 1");
  expect(syntaxError("yaml", "[".repeat(20000))).toMatch(/^Invalid YAML: /);
  expect([syntaxError("json", " "), syntaxError("json", "[1]"), syntaxError("yaml", "a: !Ref b"), syntaxError("text", "{")]).toEqual(Array(4).fill(undefined));
});
