//! The peering token: base64 of JSON, in Consul's format.

use data_encoding::BASE64;
use lictor_types::json;
use serde::{Deserialize, Serialize};

use crate::limits::{ADDRESSES_MAX, ROOTS_MAX, TOKEN_BYTES_MAX};
use crate::names::{self, excerpt};

/// The longest ID or secret. Consul's are UUIDs.
const ID_BYTES_MAX: usize = 128;

/// What a dialer needs to reach and authenticate to an acceptor. It holds a secret, so it has no `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Token {
    /// The acceptor's mesh roots, as PEM.
    #[serde(rename = "CA", deserialize_with = "json::null_is_default")]
    pub roots: Vec<String>,
    /// Addresses that a user chose.
    #[serde(deserialize_with = "json::null_is_default")]
    pub manual_server_addresses: Vec<String>,
    /// The acceptor's servers or mesh gateways.
    #[serde(deserialize_with = "json::null_is_default")]
    pub server_addresses: Vec<String>,
    /// The name in their certificates.
    pub server_name: String,
    /// The acceptor's ID of the peering.
    #[serde(rename = "PeerID")]
    pub peer_id: String,
    /// It is exchanged once for the stream's secret.
    pub establishment_secret: String,
    /// Where the acceptor is.
    #[serde(deserialize_with = "json::null_is_default")]
    pub remote: Remote,
}

/// See [`Token`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Remote {
    /// `default`, or empty.
    pub partition: String,
    /// The datacenter's name.
    pub datacenter: String,
}

impl Token {
    /// The form that users pass on.
    pub fn encode(&self) -> String {
        BASE64.encode(serde_json::json!(self).to_string().as_bytes())
    }

    /// Reads and validates a token. Line breaks, which terminals and mail add, are ignored.
    ///
    /// # Errors
    /// What is wrong with it. The message never has its secret.
    pub fn decode(encoded: &str) -> Result<Self, String> {
        if encoded.len() > TOKEN_BYTES_MAX {
            return Err(format!("it has more than {TOKEN_BYTES_MAX} bytes"));
        }
        let compact: String = encoded.split_whitespace().collect();
        let bytes = BASE64.decode(compact.as_bytes()).map_err(|_| "it is not base64; copy all of it")?;
        let token: Self = serde_json::from_slice(&bytes).map_err(|_| {
            // The base64 of `{"`.
            if bytes.starts_with(b"eyJ") {
                "it is encoded twice, as in the data of a Kubernetes Secret; decode it once"
            } else {
                "it does not hold a token's JSON; copy all of it"
            }
        })?;
        token.validate()?;
        Ok(token)
    }

    /// The addresses to dial.
    pub fn addresses(&self) -> &[String] {
        if self.manual_server_addresses.is_empty() { &self.server_addresses } else { &self.manual_server_addresses }
    }

    fn validate(&self) -> Result<(), String> {
        if self.roots.is_empty() {
            return Err("it has no CA, and peering without TLS is not supported; enable Connect and ports.grpc_tls \
                        at the peer"
                .into());
        }
        if self.roots.len() > ROOTS_MAX {
            return Err(format!("it has more than {ROOTS_MAX} roots"));
        }
        if names::trust_domain_of(&self.server_name).is_none() {
            return Err("its ServerName is not server.DATACENTER.peering.TRUST_DOMAIN".into());
        }
        if ![&self.peer_id, &self.establishment_secret].iter().all(|it| (1..=ID_BYTES_MAX).contains(&it.len())) {
            return Err("it lacks a valid PeerID or EstablishmentSecret".into());
        }
        check_partition(&self.remote.partition)?;
        check_addresses(self.addresses())
    }
}

/// Checks the addresses of a peer's servers.
///
/// # Errors
/// There are none or too many, or one is not `HOST:PORT`.
pub fn check_addresses(addresses: &[String]) -> Result<(), String> {
    if !(1..=ADDRESSES_MAX).contains(&addresses.len()) {
        return Err(format!("there must be 1 to {ADDRESSES_MAX} server addresses"));
    }
    match addresses.iter().find(|address| !names::is_address(address)) {
        Some(address) => Err(format!("the server address {:?} is not HOST:PORT", excerpt(address))),
        None => Ok(()),
    }
}

/// Checks the name of a partition.
///
/// # Errors
/// It is not the default one.
pub fn check_partition(partition: &str) -> Result<(), String> {
    match partition {
        "" | names::DEFAULT => Ok(()),
        other => Err(format!("the partition {:?} is not supported; use the default partition", excerpt(other))),
    }
}

#[cfg(test)]
mod tests {
    use lictor_fuzz::{Target, outcome};
    use serde_json::{Value, json};

    use super::*;

    fn of_consul() -> Value {
        json!({
            "CA": ["root"], "ManualServerAddresses": null, "ServerAddresses": ["192.0.2.1:8503", "[2001:db8::1]:8503"],
            "ServerName": "server.east.peering.1234.consul", "PeerID": "id", "EstablishmentSecret": "hunter2",
            "Remote": {"Partition": "default", "Datacenter": "east", "Locality": null},
        })
    }

    fn encoded(token: &Value) -> String {
        BASE64.encode(token.to_string().as_bytes())
    }

    #[test]
    fn token_survives_line_breaks_and_manual_addresses_win() {
        let mut wrapped = encoded(&of_consul()) + "\n";
        wrapped.insert_str(76, "\r\n");
        let mut token = Token::decode(&wrapped).unwrap();
        assert_eq!(token.addresses(), ["192.0.2.1:8503", "[2001:db8::1]:8503"]);
        token.manual_server_addresses = vec!["lb.example:443".into()];
        assert_eq!(Token::decode(&token.encode()).unwrap().addresses(), ["lb.example:443"]);
    }

    #[test]
    fn invalid_token_names_the_cause_and_not_the_secret() {
        for (field, value, cause) in [
            ("CA", json!(null), "no CA"),
            ("CA", json!(vec!["root"; 17]), "16 roots"),
            ("CA", json!(["x".repeat(TOKEN_BYTES_MAX)]), "65536 bytes"),
            ("CA", json!("hunter2"), "JSON"),
            ("ServerName", json!("server.east.consul"), "ServerName"),
            ("ServerAddresses", json!([]), "1 to 32"),
            ("ServerAddresses", json!(["lb.example"]), "HOST:PORT"),
            ("ServerAddresses", json!(["provider=k8s namespace=a:1"]), "HOST:PORT"),
            ("PeerID", json!(""), "PeerID"),
            ("Remote", json!({"Partition": "finance"}), "partition"),
        ] {
            let mut token = of_consul();
            token[field] = value;
            let error = Token::decode(&encoded(&token)).err().expect(cause);
            assert!(error.contains(cause) && !error.contains("hunter2"), "{cause}: {error}");
        }
        let twice = BASE64.encode(encoded(&of_consul()).as_bytes());
        assert!(Token::decode(&twice).err().unwrap().contains("twice"));
    }

    #[test]
    fn fuzz_accepted_token_reads_back_the_same() {
        let seeds = vec![of_consul().to_string().into_bytes()];
        let words: &[&[u8]] = &[b"null", b"[]", b":0", b"..", b"\\u0000"];
        Target { name: "peering-tokens", seeds, words, cases: 5000 }.run(|bytes| {
            match Token::decode(&BASE64.encode(bytes)) {
                Ok(token) => {
                    assert!(Token::decode(&token.encode()).unwrap() == token);
                    0
                }
                Err(error) => outcome(&error[..12]),
            }
        });
    }
}
