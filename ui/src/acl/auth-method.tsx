/** ACL auth methods, with a read-only list of their binding rules. */

import { useState } from "preact/hooks";
import { v1 } from "../api";
import { CodeField, SelectField, TextField } from "../forms/fields";
import { useOnce } from "../hooks";
import { parseExact, stringifyExact } from "../json";
import { Problem } from "../parts";
import type { AclResource, FieldsProps } from "./resource";

const TYPES = { kubernetes: "Kubernetes", jwt: "JWT", oidc: "OIDC" };
const LOCALITIES = { local: "Local", global: "Global" };

interface AuthMethod {
  Name: string;
  Type: keyof typeof TYPES;
  DisplayName?: string;
  Description?: string;
  MaxTokenTTL?: string;
  TokenLocality?: keyof typeof LOCALITIES;
  Config?: unknown;
  /** Form state, not an API field: the edited `Config`, which may not parse yet. */
  configJson?: string;
}

interface BindingRule {
  ID: string;
  Selector: string;
  BindType: string;
  BindName: string;
}

const EXAMPLE_CONFIGS: Record<AuthMethod["Type"], object> = {
  kubernetes: { Host: "https://kubernetes.default.svc", CACert: "<PEM>", ServiceAccountJWT: "<JWT>" },
  jwt: { JWKSURL: "https://issuer.example.com/keys", BoundAudiences: ["lictor"] },
  oidc: { OIDCDiscoveryURL: "https://issuer.example.com", OIDCClientID: "lictor", AllowedRedirectURIs: ["<URL>"] },
};

export const authMethods: AclResource<AuthMethod> = {
  kind: "auth-methods",
  endpoint: "auth-method",
  noun: "auth method",
  defaults: { Type: "kubernetes" },
  deleteWarning: "This also deletes its binding rules and every token that it issued.",
  id: (method) => method.Name,
  name: (method) => method.Name,
  summary: (method) => ({ detail: method.Description || method.DisplayName, badges: [method.Type] }),
  toRequest: ({ configJson, ...method }) => (configJson === undefined ? method : { ...method, Config: parseConfig(configJson) }),
  Fields: AuthMethodFields,
};

function parseConfig(json: string): unknown {
  try {
    return parseExact(json);
  } catch (error) {
    throw new Error(`The configuration is not valid JSON: ${(error as Error).message}`);
  }
}

function AuthMethodFields({ dc, value, isNew, onChange }: FieldsProps<AuthMethod>) {
  // The configuration can contain a credential, such as ServiceAccountJWT.
  const [isConfigRevealed, setConfigRevealed] = useState(isNew);
  return (
    <>
      <TextField label="Name" required readOnly={!isNew} value={value.Name} onChange={(Name) => onChange({ Name })} />
      <SelectField label="Type" options={TYPES} disabled={!isNew} value={value.Type} onChange={(Type) => onChange({ Type })} />
      <TextField label="Display name" value={value.DisplayName} onChange={(DisplayName) => onChange({ DisplayName })} />
      <TextField label="Description" value={value.Description} onChange={(Description) => onChange({ Description })} />
      <TextField label="Maximum token TTL" placeholder="Unlimited; or a duration such as 8h" value={value.MaxTokenTTL} onChange={(MaxTokenTTL) => onChange({ MaxTokenTTL })} />
      <SelectField label="Token locality" options={LOCALITIES} value={value.TokenLocality ?? "local"} onChange={(TokenLocality) => onChange({ TokenLocality })} />
      {isConfigRevealed ? (
        <CodeField
          label="Configuration (JSON)"
          format="json"
          placeholder={JSON.stringify(EXAMPLE_CONFIGS[value.Type ?? "kubernetes"], null, 2)}
          value={value.configJson ?? stringifyExact(value.Config, 2)}
          onChange={(configJson) => onChange({ configJson })}
        />
      ) : (
        <p class="inline">
          <button type="button" onClick={() => setConfigRevealed(true)}>
            Show configuration
          </button>
          <span class="aside">It may contain credentials, so reading it requires acl:write.</span>
        </p>
      )}
      {!isNew && value.Name && <BindingRules dc={dc} method={value.Name} />}
    </>
  );
}

function BindingRules({ dc, method }: { dc: string; method: string }) {
  const { data: rules, problem } = useOnce<BindingRule[]>(v1(dc, ["acl", "binding-rules"], { authmethod: method }), undefined);
  return (
    <section>
      <h2>Binding rules</h2>
      <Problem of={problem} />
      <ul class="plain">
        {rules?.map((rule) => (
          <li key={rule.ID}>
            <code>{rule.Selector || "every login"}</code> → {rule.BindType} <code>{rule.BindName}</code>
          </li>
        ))}
      </ul>
      <p class="aside">
        {rules?.length === 0 && "Logins fail until a binding rule matches. "}
        Manage binding rules with <code>lictor acl binding-rule</code>.
      </p>
    </section>
  );
}
