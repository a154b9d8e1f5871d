/** The editor of a key's value, whose format is detected or chosen. */

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { SelectField } from "../forms/fields";
import { CodeEditor, type CodeEditorProps } from "./code-editor";
import { detectFormat, type Format, FORMATS } from "./format";

interface Props extends Pick<CodeEditorProps, "value" | "onChange" | "readOnly"> {
  name: string;
  /** The saved value. It decides the format, so that an edit which breaks the first line still gets its warning. */
  stored?: string;
}

export function ValueEditor({ name, stored = "", ...editor }: Props): JSX.Element {
  const [chosen, choose] = useState<Format>();
  const format = chosen ?? detectFormat(name, stored) ?? detectFormat(name, editor.value) ?? "text";
  return (
    <>
      <div class="field-head">
        Value
        <SelectField label="Format" options={FORMATS} value={format} onChange={choose} />
      </div>
      <CodeEditor label="Value" format={format} {...editor} />
    </>
  );
}
