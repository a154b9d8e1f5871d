/** Edits the ordered HTTP permissions of an L7 intention. */

import { useRef } from "preact/hooks";
import { CheckboxField, ListField, SelectField, TextField } from "../forms/fields";

const ACTIONS = { allow: "Allow", deny: "Deny" };
const PATH_MATCHES = { PathPrefix: "Prefix", PathExact: "Exact", PathRegex: "Regex" };
const HEADER_MATCHES = { Exact: "Exact", Prefix: "Prefix", Suffix: "Suffix", Contains: "Contains", Regex: "Regex", Present: "Present" };

/** The servers store the JWT that a permission requires as a condition on this header. */
export const JWT_HEADER = "x-lictor-jwt";

type PathMatch = keyof typeof PATH_MATCHES;
type HeaderMatch = keyof typeof HEADER_MATCHES;

interface Header extends Partial<Record<Exclude<HeaderMatch, "Present">, string>> {
  Name: string;
  Present?: boolean;
  Invert?: boolean;
  IgnoreCase?: boolean;
}

export interface Permission {
  Action: keyof typeof ACTIONS;
  HTTP: Partial<Record<PathMatch, string>> & { Methods?: string[]; Header?: Header[] };
}

interface EditorProps<T> {
  value: T;
  onChange: (value: T) => void;
}

/** Replaces the item at `index`; without `replacement`, removes it. */
const splice = <T,>(items: T[], index: number, ...replacement: T[]) => [...items.slice(0, index), ...replacement, ...items.slice(index + 1)];

/** The match type that `object` uses. The API allows at most one. */
const matchType = <K extends string>(types: Record<K, string>, object: Partial<Record<NoInfer<K>, unknown>>) =>
  (Object.keys(types) as K[]).find((type) => object[type] !== undefined);

export function L7Permissions({ value: permissions, onChange }: EditorProps<Permission[]>) {
  // Rows hold unparsed input, so they are remounted when their positions change.
  const generation = useRef(0);
  const rearrange = (rearranged: Permission[]) => {
    generation.current += 1;
    onChange(rearranged);
  };
  const moveUp = (permission: Permission, index: number) => {
    const others = splice(permissions, index);
    rearrange([...others.slice(0, index - 1), permission, ...others.slice(index - 1)]);
  };
  return (
    <div class="stack">
      <p class="aside">
        The first matching permission applies; other requests get the default policy. The destination's protocol must be http, http2 or grpc.
      </p>
      {permissions.map((permission, index) => (
        <fieldset class="permission stack" key={`${generation.current} ${index}`}>
          <legend>Permission {index + 1}</legend>
          <PermissionFields value={permission} onChange={(changed) => onChange(splice(permissions, index, changed))} />
          <div class="inline">
            <button type="button" onClick={() => onChange(splice(permissions, index, withNewHeader(permission)))}>
              Add header match
            </button>
            <button type="button" disabled={index === 0} onClick={() => moveUp(permission, index)}>
              Move up
            </button>
            <button type="button" onClick={() => rearrange(splice(permissions, index))}>
              Remove permission
            </button>
          </div>
        </fieldset>
      ))}
      <button type="button" onClick={() => onChange([...permissions, { Action: "allow", HTTP: {} }])}>
        Add permission
      </button>
    </div>
  );
}

const withNewHeader = ({ HTTP, ...rest }: Permission): Permission => ({ ...rest, HTTP: { ...HTTP, Header: [...(HTTP.Header ?? []), { Name: "" }] } });

function PermissionFields({ value, onChange }: EditorProps<Permission>) {
  const http = value.HTTP;
  const headers = http.Header ?? [];
  const pathMatch = matchType(PATH_MATCHES, http) ?? "PathPrefix";
  const update = (changes: Permission["HTTP"]) => onChange({ ...value, HTTP: { ...http, ...changes } });
  const setPath = (type: PathMatch, path: string) => update({ [pathMatch]: undefined, [type]: path });
  return (
    <>
      <div class="inline">
        <SelectField label="Action" options={ACTIONS} value={value.Action} onChange={(Action) => onChange({ ...value, Action })} />
        <SelectField label="Path match" options={PATH_MATCHES} value={pathMatch} onChange={(type) => setPath(type, http[pathMatch] ?? "")} />
        <TextField label="Path" placeholder="Any" value={http[pathMatch]} onChange={(path) => setPath(pathMatch, path)} />
        <ListField label="Methods" placeholder="Any; or GET, POST" value={http.Methods} onChange={(methods) => update({ Methods: methods.map((method) => method.toUpperCase()) })} />
      </div>
      {headers.map((header, index) => isJwt(header) ? <RequiredJwt key={index} stored={header.Exact} /> : (
        <div class="inline" key={index}>
          <HeaderFields value={header} onChange={(changed) => update({ Header: splice(headers, index, changed) })} />
          <button type="button" aria-label="Remove header match" onClick={() => update({ Header: splice(headers, index) })}>
            ✕
          </button>
        </div>
      ))}
    </>
  );
}

const isJwt = ({ Name, Exact, Present, Invert }: Header): boolean => Name === JWT_HEADER && Boolean(Exact?.startsWith('{"Providers"') || (Present && Invert));

/** Of the two conditions that store a requirement, only the one with a value says anything. Both are saved unchanged. */
function RequiredJwt({ stored }: { stored: string | undefined }) {
  if (!stored) return null;
  const providers = [...stored.matchAll(/"Name":"([^"]*)"/g)].map(([, name]) => name);
  return <p>Requires a JWT of {providers.join(" or ")}. Change that in the service-intentions config entry.</p>;
}

function HeaderFields({ value, onChange }: EditorProps<Header>) {
  const match = matchType(HEADER_MATCHES, value) ?? "Exact";
  const pattern = match === "Present" ? "" : (value[match] ?? "");
  const setMatch = (type: HeaderMatch, text: string) => onChange({ ...value, [match]: undefined, [type]: type === "Present" || text });
  return (
    <>
      <TextField label="Header" required value={value.Name} onChange={(Name) => onChange({ ...value, Name })} />
      <SelectField label="Header match" options={HEADER_MATCHES} value={match} onChange={(type) => setMatch(type, pattern)} />
      {match !== "Present" && <TextField label="Value" required value={pattern} onChange={(text) => setMatch(match, text)} />}
      <CheckboxField label="Invert" value={value.Invert} onChange={(Invert) => onChange({ ...value, Invert })} />
      <CheckboxField label="Ignore case" value={value.IgnoreCase} onChange={(IgnoreCase) => onChange({ ...value, IgnoreCase })} />
    </>
  );
}
