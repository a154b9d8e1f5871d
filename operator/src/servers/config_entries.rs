//! Reads config entries from the servers, as views.

use lictor_client::encode_path;
use lictor_types::policy::{Header, KindView, Listed, View};
use serde_json::Value;

use super::{ServerError, Servers};

impl Servers {
    /// `None` if there is no such entry.
    pub(crate) async fn config_entry<V: KindView>(&self, name: &str) -> Result<Option<Listed<V>>, ServerError> {
        match self.get(&format!("/v1/config/{}/{}", V::KIND, encode_path(name)), &[]).await {
            Err(error) if error.status() == Some(404) => Ok(None),
            entry => entry,
        }
    }

    /// All entries of a kind. One that cannot be decoded has only its header, so that it holds up no other.
    pub(crate) async fn config_entries<V: KindView>(&self) -> Result<Vec<Listed<V>>, ServerError> {
        let entries: Vec<Value> = self.get(&format!("/v1/config/{}", V::KIND), &[]).await?;

        let decode = |entry: &Value| {
            let mut listed = Listed::default();
            listed.header = Header::from_json(entry).unwrap_or_default();
            listed.view = V::from_json(entry).unwrap_or_default();
            listed
        };
        Ok(entries.iter().map(decode).collect())
    }
}
