/** ACL policies. */

import { CodeField, ListField, TextField } from "../forms/fields";
import type { AclResource } from "./resource";

interface Policy {
  ID: string;
  Name: string;
  Description: string;
  Rules: string;
  Datacenters?: string[];
}

const EXAMPLE_RULES = 'service "web" {\n  policy = "write"\n}';

export const policies: AclResource<Policy> = {
  kind: "policies",
  endpoint: "policy",
  noun: "policy",
  defaults: {},
  deleteWarning: "Tokens and roles that link to it lose its permissions.",
  id: (policy) => policy.ID,
  name: (policy) => policy.Name,
  summary: (policy) => ({ detail: policy.Description, badges: policy.Datacenters ?? [] }),
  Fields: ({ value, onChange }) => (
    <>
      <TextField label="Name" required value={value.Name} onChange={(Name) => onChange({ Name })} />
      <TextField label="Description" value={value.Description} onChange={(Description) => onChange({ Description })} />
      <CodeField label="Rules (HCL or JSON)" format={value.Rules?.trimStart().startsWith("{") ? "json" : "text"} placeholder={EXAMPLE_RULES} value={value.Rules} onChange={(Rules) => onChange({ Rules })} />
      <ListField label="Datacenters" placeholder="All; or a list such as dc1, dc2" value={value.Datacenters} onChange={(Datacenters) => onChange({ Datacenters })} />
    </>
  ),
};
