/** Labelled form controls. */

import { useRef, useState } from "preact/hooks";
import { CodeEditor } from "../editor/code-editor";
import type { Format } from "../editor/format";

interface FieldProps<T> {
  label: string;
  value: T | undefined;
  onChange: (value: T) => void;
}

interface TextProps {
  placeholder?: string;
  required?: boolean;
  readOnly?: boolean;
}

export function TextField({ label, value, onChange, ...input }: FieldProps<string> & TextProps) {
  // An <input> would drop the line breaks.
  const isMultiline = useRef(false);
  isMultiline.current ||= /[\r\n]/.test(value ?? "");
  if (isMultiline.current) return <CodeField label={label} value={value} onChange={onChange} readOnly={input.readOnly} />;

  return (
    <label>
      {label}
      <input spellcheck={false} value={value ?? ""} onInput={(event) => onChange(event.currentTarget.value)} {...input} />
    </label>
  );
}

export function CodeField({ value = "", format = "text", ...editor }: FieldProps<string> & Omit<TextProps, "required"> & { format?: Format }) {
  return (
    <div>
      <div class="field-head">{editor.label}</div>
      <CodeEditor value={value} format={format} {...editor} />
    </div>
  );
}

/** Edits a list as comma-separated values. Holds the raw input so that a trailing comma survives a render. */
export function ListField({ value, onChange, ...rest }: FieldProps<string[]> & TextProps) {
  const [input, setInput] = useState<string>();
  const update = (typed: string) => {
    setInput(typed);
    onChange(typed.split(",").map((item) => item.trim()).filter(Boolean));
  };
  return <TextField value={input ?? value?.join(", ")} onChange={update} {...rest} />;
}

/** `options` maps each value to its caption. */
export function SelectField<T extends string>(props: FieldProps<T> & { options: Record<T, string>; disabled?: boolean }) {
  const { label, value, onChange, options, disabled } = props;
  return (
    <label>
      {label}
      <select aria-label={label} value={value} disabled={disabled} onChange={(event) => onChange(event.currentTarget.value as T)}>
        {Object.entries<string>(options).map(([option, caption]) => (
          <option key={option} value={option}>
            {caption}
          </option>
        ))}
      </select>
    </label>
  );
}

export function CheckboxField({ label, value, onChange }: FieldProps<boolean>) {
  return (
    <label>
      <input type="checkbox" checked={value ?? false} onChange={(event) => onChange(event.currentTarget.checked)} /> {label}
    </label>
  );
}
