//! Reads config entries, intentions, auth methods and binding rules through the API.
//!
//! They are few. A snapshot has them in forms that depend on Consul's release, and seals some of Lictor's.

use lictor_client::{Client, ClientError, encode_id};
use lictor_types::config_entry::{ConfigEntry, ConfigKind};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::agent::each;
use super::contents::{Kind, Row};
use super::records::{AuthMethod, BindingRule, Intention, Stored};
use crate::{Error, Result};

/// Consul's errors for a feature that is off, or that its release lacks.
const ABSENT: [&str; 3] = ["ACL support disabled", "Connect must be enabled", "invalid config entry kind"];

pub(super) type Rows = Vec<((Kind, String), Row)>;

pub(super) async fn read(client: &Client) -> Result<Rows> {
    let mut rows = Rows::new();

    for kind in ConfigKind::ALL {
        let entries = list::<Value>(client, &format!("/v1/config/{}", kind.as_str())).await?;
        rows.extend(entries.into_iter().filter_map(|entry| config_entry(kind, entry)));
    }

    // The plan names the peers, which are not imported.
    let intentions = list::<Intention>(client, "/v1/connect/intentions").await?;
    for intention in intentions.iter().filter(|intention| intention.fields.source_peer.is_empty()) {
        let name = format!("{} to {}", intention.fields.source_name, intention.fields.destination_name);
        rows.push(((Kind::Intention, name.to_ascii_lowercase()), Row::from(intention)));
    }

    // The list omits their configuration.
    let complete = async |method: Stored<AuthMethod>| {
        let path = format!("/v1/acl/auth-method/{}", encode_id(&method.fields.name));
        Ok(client.find_json::<Stored<AuthMethod>>(&path, &[]).await.map_err(Error::during(format!("read {path}")))?.0)
    };
    for method in each(list(client, "/v1/acl/auth-methods").await?, complete).await?.iter().flatten() {
        rows.push(((Kind::AuthMethod, method.fields.name.clone()), Row::from(method)));
    }

    for rule in &list::<BindingRule>(client, "/v1/acl/binding-rules").await? {
        rows.push(((Kind::BindingRule, rule.fields.id.clone()), Row::from(rule)));
    }
    Ok(rows)
}

/// `None` for an entry with a field that Lictor lacks. The import leaves it out, and the plan names it.
fn config_entry(kind: ConfigKind, Stored { fields, modify_index }: Stored<Value>) -> Option<((Kind, String), Row)> {
    let entry = ConfigEntry::parse(kind, &fields).ok()?;
    let row = Row::from(&Stored { fields: json!([entry.meta, entry.body.to_map()]), modify_index });

    Some(((Kind::ConfigEntry, format!("{}/{}", kind.as_str(), entry.name)), row))
}

async fn list<T: DeserializeOwned>(client: &Client, path: &str) -> Result<Vec<Stored<T>>> {
    match client.get_json::<Option<_>>(path, &[]).await {
        Err(ClientError::Status { body, .. }) if ABSENT.iter().any(|message| body.contains(message)) => Ok(Vec::new()),
        read => Ok(read.map_err(Error::during(format!("read {path}")))?.0.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn entries_differ_by_their_meaning_and_not_by_their_spelling() {
        let content = |entry| config_entry(ConfigKind::ServiceDefaults, from_value(entry).unwrap()).unwrap().1.content;
        let of_consul =
            content(json!({"Name": "db", "Protocol": "http", "MeshGateway": {}, "Meta": null, "ModifyIndex": 7}));

        assert_eq!(of_consul, content(json!({"Name": "db", "Protocol": "http", "Hash": 1})));
        assert_ne!(of_consul, content(json!({"Name": "db", "Protocol": "tcp"})));
    }

    #[test]
    fn intentions_differ_by_their_verdict() {
        let content = |intention| Row::from(&from_value::<Stored<Intention>>(intention).unwrap()).content;
        let deny = content(json!({"ID": "1", "Action": "deny", "Permissions": null}));

        assert_eq!(deny, content(json!({"Action": "deny", "Precedence": 9})));
        assert_ne!(deny, content(json!({"Action": "allow"})));
    }
}
