import { expect, test } from "vitest";
import { parseExact, stringifyExact } from "./json";

test("64-bit integers survive a round trip, and other values keep their types", () => {
  const json = '{"Flags":18446744073709551615,"Low":-9007199254740993,"Safe":9007199254740991,"Share":0.5,"Key":"3304740253564472344"}';
  expect(parseExact(json)).toEqual({ Flags: 18446744073709551615n, Low: -9007199254740993n, Safe: 9007199254740991, Share: 0.5, Key: "3304740253564472344" });
  expect(stringifyExact(parseExact(json))).toBe(json);
});
