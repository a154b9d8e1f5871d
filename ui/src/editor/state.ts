/** CodeMirror's configuration, and the conversion between its document and the edited string. */

import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { json } from "@codemirror/lang-json";
import { yaml } from "@codemirror/lang-yaml";
import { bracketMatching, HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { EditorState, type Extension, Facet } from "@codemirror/state";
import { EditorView, highlightSpecialChars, keymap, lineNumbers } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import type { Format } from "./format";

export const LANGUAGES: Record<Format, Extension> = { text: [], json: json(), yaml: yaml() };

/** The colours are variables of style.css. */
const COLOURS = HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--code-name)" },
  { tag: tags.string, color: "var(--passing)" },
  { tag: [tags.number, tags.bool, tags.null, tags.typeName, tags.labelName], color: "var(--warning)" },
  { tag: [tags.comment, tags.meta], color: "var(--quiet)" },
]);

const THEME = EditorView.theme({
  "&": { maxHeight: "60vh", border: "1px solid var(--line)", borderRadius: "6px", overflow: "hidden" },
  "&.cm-focused": { outline: "2px solid var(--link)", outlineOffset: "1px" },
  ".cm-scroller": { overflow: "auto", font: '13px/1.5 ui-monospace, "DejaVu Sans Mono", Menlo, Consolas, monospace' },
  ".cm-content, .cm-gutter": { minHeight: "120px" },
  ".cm-content": { caretColor: "var(--words)" },
  ".cm-gutters": { color: "var(--quiet)", background: "var(--raised)", borderColor: "var(--line)" },
  ".cm-placeholder": { color: "var(--quiet)" },
});

const lineEnd = Facet.define<string, string>({ combine: ([first]) => first ?? "\n" });

/** Creates a state from which `editedString` returns `value` unchanged, whatever its line ends. */
export function createState(value: string, extensions: Extension): EditorState {
  const isCrlf = value.includes("\r\n") && !/\r(?!\n)|(?<!\r)\n/.test(value);
  // With mixed line ends, only a line feed ends a line, and each carriage return remains as a visible character.
  const mixed = !isCrlf && value.includes("\r") ? EditorState.lineSeparator.of("\n") : [];

  return EditorState.create({
    doc: value,
    extensions: [
      lineEnd.of(isCrlf ? "\r\n" : "\n"),
      mixed,
      lineNumbers(),
      highlightSpecialChars(),
      history(),
      bracketMatching(),
      syntaxHighlighting(COLOURS),
      keymap.of([...defaultKeymap, ...historyKeymap]),
      EditorView.lineWrapping,
      THEME,
      extensions,
    ],
  });
}

export const editedString = (state: EditorState): string => state.doc.sliceString(0, state.doc.length, state.facet(lineEnd));
