/** Recognises JSON and YAML, and checks their syntax. */

import { parseAllDocuments } from "yaml";

export const FORMATS = { text: "Text", json: "JSON", yaml: "YAML" };
export type Format = keyof typeof FORMATS;

/** The search for duplicate keys takes quadratic time, so longer YAML is checked without it. */
const UNIQUE_KEYS_LENGTH_MAX = 64 * 1024;

/** Guesses from a key's extension, or else from the start of its value, which need not be valid. */
export function detectFormat(name: string, value: string): Format | undefined {
  if (/\.json$/i.test(name)) return "json";
  if (/\.ya?ml$/i.test(name)) return "yaml";

  // `{{` begins a template, and `[name]` an INI or TOML section.
  if (/^\s*(\{(?!\{)|\[(?!\[?(?!true\b|false\b|null\b)[A-Za-z_]))/.test(value)) return "json";

  const firstLine = /^(?![ \t]*#).*\S.*$/m.exec(value.slice(0, 4096))?.[0] ?? "";
  return /^(---(\s|$)|- |[\w.-]+:(\s|$))/.test(firstLine) ? "yaml" : undefined;
}

/** Describes the first syntax error. An empty value has none. */
export function syntaxError(format: Format, value: string): string | undefined {
  if (format === "text" || value.trim() === "") return undefined;

  try {
    if (format === "json") JSON.parse(value);
    else checkYaml(value);
    return undefined;
  } catch (error) {
    // After its first line, a YAML error quotes the source.
    const [message = ""] = (error as Error).message.split("\n");
    return `Invalid ${FORMATS[format]}: ${message.replace(/:$/, "")}`;
  }
}

function checkYaml(value: string): void {
  const documents = parseAllDocuments(value, { uniqueKeys: value.length <= UNIQUE_KEYS_LENGTH_MAX });
  const [error] = documents.flatMap((document) => document.errors);
  if (error) throw error;
}
