//! `lictor services`: manages services on the local agent.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use lictor_client::encode_id;
use lictor_types::service::ServiceAddress;
use serde_json::{Map, Value, json};

mod exports;

use super::key_value;
use crate::api::{Api, ApiFlags};
use crate::input::{self, text_field};
use crate::output::{Failure, Output};

/// Subcommands of `lictor services`.
#[derive(Subcommand)]
pub(crate) enum ServicesCommand {
    /// Register services from files or flags
    Register(RegisterFlags),
    /// Deregister services from files or by ID
    Deregister(DeregisterFlags),
    /// Export a service to cluster peers
    Export(exports::ExportFlags),
    /// List exported services
    ExportedServices(exports::ListFlags),
    /// List the services that peers export to this cluster
    ImportedServices(super::ViewFlags),
}

/// Flags of `lictor services register`.
#[derive(Args, Default)]
pub(crate) struct RegisterFlags {
    /// HCL or JSON files or directories with `service` or `services` definitions, or `-` for stdin.
    #[arg(value_name = "FILE", required_unless_present = "name", conflicts_with = "name")]
    files: Vec<String>,
    /// Name of the service.
    #[arg(long)]
    name: Option<String>,
    /// ID of the instance. Defaults to the name.
    #[arg(long)]
    id: Option<String>,
    /// Address of the instance. Defaults to the agent's address.
    #[arg(long)]
    address: Option<String>,
    /// Port of the instance.
    #[arg(long)]
    port: Option<u16>,
    /// Unix socket path of the instance, instead of an address and port.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["address", "port"])]
    socket: Option<String>,
    /// Tagged address of the instance, such as `wan`. May be specified multiple times.
    #[arg(long, value_name = "NAME=ADDRESS:PORT", value_parser = tagged_address)]
    tagged_address: Vec<(String, ServiceAddress)>,
    /// Tag of the instance. May be specified multiple times.
    #[arg(long)]
    tag: Vec<String>,
    /// Metadata of the instance. May be specified multiple times.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    meta: Vec<(String, String)>,
    /// Kind of the service.
    #[arg(long)]
    kind: Option<String>,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor services deregister`.
#[derive(Args, Default)]
pub(crate) struct DeregisterFlags {
    /// HCL or JSON files or directories with `service` or `services` definitions, or `-` for stdin.
    #[arg(value_name = "FILE", required_unless_present = "id", conflicts_with = "id")]
    files: Vec<String>,
    /// ID of the instance to deregister.
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    api: ApiFlags,
}

pub(super) async fn run(command: ServicesCommand) -> Result<Output, Failure> {
    match command {
        ServicesCommand::Register(flags) => register(&Api::connect(&flags.api)?, &flags).await,
        ServicesCommand::Deregister(flags) => deregister(&Api::connect(&flags.api)?, &flags).await,
        ServicesCommand::Export(flags) => exports::export(&flags).await,
        ServicesCommand::ExportedServices(flags) => exports::list(&flags).await,
        ServicesCommand::ImportedServices(flags) => super::peering::imported(&flags).await,
    }
}

async fn register(api: &Api, flags: &RegisterFlags) -> Result<Output, Failure> {
    let mut lines = Vec::new();
    for service in if flags.files.is_empty() { vec![of_flags(flags)] } else { of_files(&flags.files)? } {
        let name = text_field(&service, "name");
        api.client()
            .put_json::<_, Value>("/v1/agent/service/register", &[], &service)
            .await
            .map_err(Failure::because(format!("Error registering service {name:?}")))?;
        lines.push(format!("Registered service: {name}"));
    }
    Ok(Output::lines(lines))
}

async fn deregister(api: &Api, flags: &DeregisterFlags) -> Result<Output, Failure> {
    let ids = match &flags.id {
        Some(id) => vec![id.clone()],
        None => of_files(&flags.files)?
            .iter()
            .map(|service| [text_field(service, "id"), text_field(service, "name")])
            .filter_map(|names| names.into_iter().find(|name| !name.is_empty()).map(str::to_owned))
            .collect(),
    };
    let mut lines = Vec::new();
    for id in ids {
        api.client()
            .put_bytes(&format!("/v1/agent/service/deregister/{}", encode_id(&id)), &[], bytes::Bytes::new())
            .await
            .map_err(Failure::because(format!("Error deregistering service {id:?}")))?;
        lines.push(format!("Deregistered service: {id}"));
    }
    Ok(Output::lines(lines))
}

/// Parses `name=address:port`.
fn tagged_address(text: &str) -> Result<(String, ServiceAddress), String> {
    let wrong = || "expected NAME=ADDRESS:PORT, with an IPv6 address in brackets".to_owned();
    let (name, host_port) = key_value(text).map_err(|_| wrong())?;
    // As in Consul, the port is optional.
    let has_port = !host_port.ends_with(']') && host_port.parse::<std::net::IpAddr>().is_err();
    let Some((address, port)) = host_port.rsplit_once(':').filter(|_| has_port) else {
        return Ok((name, ServiceAddress { address: host_port.trim_matches(['[', ']']).to_owned(), port: 0 }));
    };
    let port = port.parse().map_err(|_| wrong())?;
    let bare = address.trim_start_matches('[').trim_end_matches(']');
    if bare.contains(':') && !address.starts_with('[') {
        return Err(wrong());
    }
    Ok((name, ServiceAddress { address: bare.to_owned(), port }))
}

fn of_flags(flags: &RegisterFlags) -> Value {
    let mut service = Map::new();
    let texts = [
        ("Kind", &flags.kind),
        ("ID", &flags.id),
        ("Name", &flags.name),
        ("Address", &flags.address),
        ("SocketPath", &flags.socket),
    ];
    for (key, text) in texts {
        if let Some(text) = text {
            service.insert(key.into(), json!(text));
        }
    }
    if let Some(port) = flags.port {
        service.insert("Port".into(), json!(port));
    }
    if !flags.tagged_address.is_empty() {
        let addresses: BTreeMap<_, _> = flags.tagged_address.iter().cloned().collect();
        service.insert("TaggedAddresses".into(), json!(addresses));
    }
    service.insert("Tags".into(), json!(flags.tag));
    service.insert("Meta".into(), json!(flags.meta.iter().cloned().collect::<BTreeMap<_, _>>()));
    Value::Object(service)
}

/// Reads the `service` blocks and `services` lists of files, and of the configuration files in directories.
fn of_files(paths: &[String]) -> Result<Vec<Value>, Failure> {
    let mut services = Vec::new();
    for path in paths {
        let before = services.len();
        for file in (lictor_config::Flags { config_paths: vec![path.into()], ..Default::default() }).files() {
            services.extend(of_file(&file.display().to_string())?);
        }
        if services.len() == before {
            return Err(Failure::new(format!(
                "Error: {path} defines no service: expected a block such as service {{ name = \"web\" }}"
            )));
        }
    }
    Ok(services)
}

fn of_file(file: &str) -> Result<Vec<Value>, Failure> {
    let content = input::structured(file).map_err(Failure::because("Error"))?;
    let mut services = Vec::new();
    for key in ["service", "services"] {
        match input::field(&content, key) {
            Some(Value::Array(several)) => services.extend(several.iter().cloned()),
            Some(one @ Value::Object(_)) => services.push(one.clone()),
            None | Some(Value::Null) => {}
            Some(_) => return Err(Failure::new(format!("Error: {file}: {key} must be an object or a list of them"))),
        }
    }
    Ok(services)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    fn text(output: Output) -> String {
        String::from_utf8(output.bytes).unwrap()
    }

    #[tokio::test]
    async fn services_from_files_are_registered_and_deregistered() {
        let fake = Fake::responding(&[
            ("PUT /v1/agent/service/register", 200, ""),
            ("PUT /v1/agent/service/deregister/web-1", 200, ""),
            ("PUT /v1/agent/service/deregister/api", 200, ""),
        ])
        .await;
        let directory = tempfile::tempdir().unwrap();
        let (hcl, json) = (directory.path().join("a.hcl"), directory.path().join("b.json"));
        std::fs::write(&hcl, "service {\n name = \"web\"\n id = \"web-1\"\n port = 80\n}\n").unwrap();
        std::fs::write(&json, r#"{"services": [{"name": "api"}]}"#).unwrap();
        let files = [&hcl, &json].map(|path| path.to_str().unwrap().to_owned()).to_vec();
        let flags = RegisterFlags { files: files.clone(), ..RegisterFlags::default() };
        assert_eq!(
            text(register(&fake.api(), &flags).await.unwrap()),
            "Registered service: web\nRegistered service: api\n"
        );
        assert_eq!(fake.last_body(), r#"{"name":"api"}"#);
        let flags = DeregisterFlags { files, ..DeregisterFlags::default() };
        assert_eq!(
            text(deregister(&fake.api(), &flags).await.unwrap()),
            "Deregistered service: web-1\nDeregistered service: api\n"
        );
    }

    #[test]
    fn flags_build_api_service_definition() {
        let flags = RegisterFlags {
            name: Some("web".into()),
            port: Some(80),
            tag: vec!["a".into()],
            meta: vec![("k".into(), "v".into())],
            ..RegisterFlags::default()
        };
        assert_eq!(of_flags(&flags), json!({"Name": "web", "Port": 80, "Tags": ["a"], "Meta": {"k": "v"}}));
        let flags = RegisterFlags {
            name: Some("web".into()),
            socket: Some("/run/web".into()),
            tagged_address: ["lan=10.0.0.1:80", "wan=[fd00::1]:81"].map(|text| tagged_address(text).unwrap()).to_vec(),
            ..RegisterFlags::default()
        };
        let addresses = json!({"lan": {"Address": "10.0.0.1", "Port": 80}, "wan": {"Address": "fd00::1", "Port": 81}});
        assert_eq!(
            of_flags(&flags),
            json!({"Name": "web", "SocketPath": "/run/web", "TaggedAddresses": addresses, "Tags": [], "Meta": {}})
        );
        for address in ["10.0.0.1", "fd00::1", "db.example"] {
            let parsed = tagged_address(&format!("lan={address}")).unwrap().1;
            assert_eq!(parsed, ServiceAddress { address: address.into(), port: 0 });
        }
        for wrong in ["10.0.0.1:80", "lan=10.0.0.1:http"] {
            assert!(tagged_address(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn service_key_is_case_insensitive_and_required() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("c.json");
        std::fs::write(&file, r#"{"Service": {"Name": "web"}}"#).unwrap();
        assert_eq!(of_files(&[file.to_str().unwrap().to_owned()]).unwrap(), [json!({"Name": "web"})]);
        std::fs::write(&file, "{}").unwrap();
        let error = of_files(&[file.to_str().unwrap().to_owned()]).unwrap_err().to_string();
        assert!(error.contains("defines no service"), "{error}");
    }

    #[tokio::test]
    async fn directory_is_read_and_an_id_may_start_with_a_slash() {
        let fake = Fake::responding(&[("PUT /v1/agent/service/deregister/%2Fa/b", 200, "")]).await;
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("a.json", "\u{feff}{\"service\": {\"id\": \"/a/b\"}}"),
            ("agent.hcl", "server = false"),
            ("notes.txt", "?"),
        ] {
            std::fs::write(directory.path().join(name), text).unwrap();
        }
        let flags =
            DeregisterFlags { files: vec![directory.path().display().to_string()], ..DeregisterFlags::default() };
        assert_eq!(text(deregister(&fake.api(), &flags).await.unwrap()), "Deregistered service: /a/b\n");
    }
}
