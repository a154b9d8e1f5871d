import { expect, test } from "vitest";
import { createState, editedString } from "./state";

test("a value leaves the editor as it entered", () => {
  for (const value of ["", "a\n\n", "a\r\nb\r\n", "a\r\nb\n", "a\rb", "\r\r\n", "\ufeff\u2028\0"]) expect(editedString(createState(value, []))).toBe(value);
});

test("inserted lines get the line ends of the value", () => {
  const append = (value: string) => {
    const state = createState(value, []);
    return editedString(state.update({ changes: { from: state.doc.length, insert: "b\nc\r\n" } }).state);
  };
  expect([append("a\r\n"), append("a\n")]).toEqual(["a\r\nb\r\nc\r\n", "a\nb\nc\n"]);
});
