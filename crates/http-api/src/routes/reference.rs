//! Generates the list of endpoints from the routing table.

use std::collections::BTreeMap;

use lictor_reference::{Page, header, row};

use super::Routes;

const INTRODUCTION: &str = "# HTTP endpoints

Every agent serves these paths. `*` stands for a key, a name or an ID, and what may follow it. Requests and responses are those of
[Consul's HTTP API](https://developer.hashicorp.com/consul/api-docs), and [Compatibility](compatibility.md) has the differences
and additions. The paths under `/v1/internal/` serve Lictor's own programs, and are not listed.

";

#[test]
fn page_lists_every_endpoint() {
    let mut page = INTRODUCTION.to_owned() + &header(&["path", "methods"]);

    for (path, endpoint) in BTreeMap::from_iter(Routes::new().0) {
        let Some(endpoint) = endpoint.filter(|_| !path.starts_with("/v1/internal/")) else { continue };
        let methods: Vec<&str> = endpoint.methods.iter().map(|(method, ..)| method.as_str()).collect();
        let parameter = if path.ends_with('/') { "*" } else { "" };
        page += &row(&[&format!("`{path}{parameter}`"), &methods.join(", ")]);
    }

    let source = "crates/http-api/src/routes.rs";
    Page { path: "docs/reference/http-endpoints.md", source, test: "http-api page_lists" }.check(&page);
}
