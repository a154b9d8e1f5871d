//! The fields of `EgressPolicy`, and the rules of its schema.

use serde_json::{Value, json};

use super::field::Shape::{Integer, List, Object, OneOf};
use super::field::{Fields, field, texts};

/// The most items of each list. It bounds the cost of the rules.
const ITEMS_MAX: usize = 100;
const MODES: &[&str] = &["Enforce", "Audit"];

pub(super) const EGRESS_POLICY: Fields = &[
    texts(
        "services",
        "The services whose pods it selects; by default all of this namespace. An admin namespace may also list \
         `NAME.NAMESPACE`, `*.NAMESPACE`, or `*` for all namespaces.",
    ),
    field("mode", OneOf(MODES), "With `Audit`, connections are only counted. The default is `Enforce`."),
    field(
        "allow",
        List(&Object(&[
            texts("domainNames", "Host names. `*.example.com` matches one or more labels before `example.com`."),
            texts("networks", "CIDR blocks, such as `192.0.2.0/24`."),
            field("ports", List(&Integer), "TCP ports; by default all."),
        ])),
        "What the pods may call outside the cluster. Without a rule they may call nothing there.",
    ),
];

/// Adds the rules to the `properties` of the spec. The operator has stricter ones.
pub(super) fn add_rules(spec: &mut Value) {
    spec["mode"]["enum"] = json!(MODES);
    spec["allow"]["maxItems"] = ITEMS_MAX.into();
    restrict(&mut spec["services"], r"^([*]|[\w-]+)([.][\w-]+)?$", "write orders, orders.shop, *.shop or *");

    let rule = &mut spec["allow"]["items"];
    rule["x-kubernetes-validations"] = json!([{
        "rule": "has(self.domainNames) && size(self.domainNames) > 0 || has(self.networks) && size(self.networks) > 0",
        "message": "has no destination: add domainNames or networks",
    }]);

    let fields = &mut rule["properties"];
    // The API server rejects the CRD if this pattern has more than 36 characters: its cost is estimated by its length.
    restrict(
        &mut fields["domainNames"],
        r"^(\*\.)?([\w-]+\.)+\pL[\w-]*\.?$",
        "write api.example.com or *.example.com, without a scheme, a port or a path; list addresses under networks, \
         where 0.0.0.0/0 and ::/0 allow every host",
    );
    restrict(
        &mut fields["networks"],
        "^[0-9a-fA-F:.]+/[0-9]{1,3}$",
        "write 192.0.2.0/24, 192.0.2.1/32 or 2001:db8::/32",
    );
    fields["ports"]["maxItems"] = ITEMS_MAX.into();
    fields["ports"]["items"]["minimum"] = 1.into();
    fields["ports"]["items"]["maximum"] = u16::MAX.into();
}

/// A rule instead of `pattern`, whose message would show the expression and not the right form.
fn restrict(list: &mut Value, pattern: &str, message: &str) {
    list["maxItems"] = ITEMS_MAX.into();
    list["items"]["maxLength"] = 256.into();
    list["items"]["x-kubernetes-validations"] =
        json!([{ "rule": format!("self.matches(r'{pattern}')"), "message": message }]);
}
