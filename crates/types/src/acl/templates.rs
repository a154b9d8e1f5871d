//! Built-in policy templates. Their only variable is a name.

/// A template for policies.
#[derive(Debug)]
pub struct Template {
    /// The template's name.
    pub name: &'static str,
    /// The UUID that Consul uses for the template.
    pub id: &'static str,
    /// A human-readable description.
    pub description: &'static str,
    /// Rules, with `${name}` where the name goes.
    pub rules: &'static str,
}

/// All built-in templates.
pub const TEMPLATES: [Template; 6] = [
    Template {
        name: "builtin/service",
        id: "00000000-0000-0000-0000-000000000003",
        description: "Gives the token or role permissions to register a service and discover services in the Consul catalog.",
        rules: "service \"${name}\" {\n\tpolicy = \"write\"\n}\nservice \"${name}-sidecar-proxy\" {\n\tpolicy = \"write\"\n}\n\
                service_prefix \"\" {\n\tpolicy = \"read\"\n}\nnode_prefix \"\" {\n\tpolicy = \"read\"\n}\n",
    },
    Template {
        name: "builtin/node",
        id: "00000000-0000-0000-0000-000000000004",
        description: "Gives the token or role permissions for a register an agent/node into the catalog.",
        rules: "node \"${name}\" {\n\tpolicy = \"write\"\n}\nservice_prefix \"\" {\n\tpolicy = \"read\"\n}\n",
    },
    Template {
        name: "builtin/dns",
        id: "00000000-0000-0000-0000-000000000005",
        description: "Gives the token or role permissions for the Consul DNS to query services in the network.",
        rules: "node_prefix \"\" {\n\tpolicy = \"read\"\n}\nservice_prefix \"\" {\n\tpolicy = \"read\"\n}\n\
                query_prefix \"\" {\n\tpolicy = \"read\"\n}\n",
    },
    Template {
        name: "builtin/nomad-server",
        id: "00000000-0000-0000-0000-000000000006",
        description: "Gives the token or role permissions required for integration with a nomad server.",
        rules: "acl = \"write\"\nagent_prefix \"\" {\n\tpolicy = \"read\"\n}\nnode_prefix \"\" {\n\tpolicy = \"read\"\n}\n\
                service_prefix \"\" {\n\tpolicy = \"write\"\n}\n",
    },
    Template {
        name: "builtin/api-gateway",
        id: "00000000-0000-0000-0000-000000000008",
        description: "Gives the token or role permissions for a Consul api gateway",
        rules: "mesh = \"read\"\nnode_prefix \"\" {\n\tpolicy = \"read\"\n}\nservice_prefix \"\" {\n\tpolicy = \"read\"\n}\n\
                service \"${name}\" {\n\tpolicy = \"write\"\n}\n",
    },
    Template {
        name: "builtin/nomad-client",
        id: "00000000-0000-0000-0000-000000000009",
        description: "Gives the token or role permissions required for integration with a nomad client.",
        rules: "agent_prefix \"\" {\n\tpolicy = \"read\"\n}\nnode_prefix \"\" {\n\tpolicy = \"read\"\n}\n\
                service_prefix \"\" {\n\tpolicy = \"write\"\n}\nkey_prefix \"\" {\n\tpolicy = \"read\"\n}\n",
    },
];

impl Template {
    /// Looks up a template by name.
    pub fn named(name: &str) -> Option<&'static Self> {
        TEMPLATES.iter().find(|template| template.name == name)
    }

    /// Whether the template requires the `name` variable.
    pub fn wants_name(&self) -> bool {
        self.rules.contains("${name}")
    }

    /// Renders the rules for `name`.
    ///
    /// # Errors
    /// The template requires a name and `name` is not valid.
    pub fn rendered(&self, name: &str) -> Result<String, String> {
        if !self.wants_name() {
            return Ok(self.rules.to_owned());
        }
        let is_name = |it: &str| it.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        if name.is_empty() || !is_name(name) {
            return Err(format!(
                "the template {} wants TemplateVariables.Name, of letters, digits, '-' and '_', not {name:?}",
                self.name
            ));
        }
        Ok(self.rules.replace("${name}", name))
    }
}
