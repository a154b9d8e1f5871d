/** An editor with line numbers, highlighting, and a warning for invalid syntax. */

import { Compartment, EditorState } from "@codemirror/state";
import { EditorView, placeholder as showPlaceholder } from "@codemirror/view";
import type { JSX } from "preact";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { type Format, syntaxError } from "./format";
import { createState, editedString, LANGUAGES } from "./state";

/** The syntax is checked once typing has stopped for this long. */
const CHECK_DELAY_MILLISECONDS = 150;
/** The check blocks typing, so a long value waits longer: 1 more second for 256 KiB. */
const CHARACTERS_PER_MILLISECOND = 256;

const settings = new Compartment();

export interface CodeEditorProps {
  label: string;
  value: string;
  format: Format;
  onChange: (value: string) => void;
  placeholder?: string;
  readOnly?: boolean;
}

export function CodeEditor({ label, value, format, onChange, placeholder, readOnly = false }: CodeEditorProps): JSX.Element {
  const host = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView | undefined>(undefined);
  const latestOnChange = useRef(onChange);
  latestOnChange.current = onChange;
  const warning = useSyntaxError(format, value);

  const configuration = useMemo(
    () => [LANGUAGES[format], EditorState.readOnly.of(readOnly), EditorView.contentAttributes.of({ "aria-label": label }), placeholder ? showPlaceholder(placeholder) : []],
    [format, readOnly, label, placeholder],
  );

  useLayoutEffect(() => {
    // In a document, CodeMirror adds a <style> element, which the content security policy blocks. In a shadow root it
    // constructs a style sheet, which the policy allows.
    const root = host.current?.attachShadow({ mode: "open" });
    view.current = new EditorView({ root, parent: root });
    return () => view.current?.destroy();
  }, []);

  useLayoutEffect(() => {
    const editor = view.current;
    if (!editor) return;

    // The user's own edit keeps the cursor and the undo history. Any other value starts again.
    if (settings.get(editor.state) && editedString(editor.state) === value) {
      if (settings.get(editor.state) !== configuration) editor.dispatch({ effects: settings.reconfigure(configuration) });
      return;
    }

    const listener = EditorView.updateListener.of((update) => {
      if (update.docChanged) latestOnChange.current(editedString(update.state));
    });
    editor.setState(createState(value, [settings.of(configuration), listener]));
  }, [value, configuration]);

  return (
    <div class="code-editor">
      <div ref={host} />
      {warning && (
        <p class="warning" role="status">
          {warning}
        </p>
      )}
    </div>
  );
}

function useSyntaxError(format: Format, value: string): string | undefined {
  const [error, setError] = useState<string>();
  useEffect(() => {
    const timer = setTimeout(() => setError(syntaxError(format, value)), CHECK_DELAY_MILLISECONDS + value.length / CHARACTERS_PER_MILLISECOND);
    return () => clearTimeout(timer);
  }, [format, value]);
  return error;
}
