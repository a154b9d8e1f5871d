//! The object that a command may change, and its recorded fields.

use lictor_peering::Edit;
use lictor_types::acl::{AclKind, AclRow, Link};
use lictor_types::history::difference::Fields;
use lictor_types::history::kind;
use lictor_types::history::source_field::SourceField;
use lictor_types::issuer::Issuer;
use lictor_types::namespace_wildcard::OWNER_META;
use lictor_types::{Command, ConfigKind, SourceIntention, Timestamp, namespaced};
use serde_json::{Value, json};

use super::view::{self, Unreadable, View};
use crate::extension::ExtendedChange;
use crate::store::Store;

pub(super) enum Subject<'a> {
    /// A destination. With a source, only that one is read: a destination may have thousands.
    Intentions(&'a str, Option<&'a str>),
    Entry(ConfigKind, &'a str),
    Acl(AclKind, &'a str),
    JoinToken(&'a [u8; 32]),
    Ca,
    Peering(&'a str),
}

/// A subject at one index.
pub(super) struct Object {
    pub name: String,
    pub namespace: String,
    pub fields: Fields,
}

impl Object {
    fn new(name: &str, fields: &Value) -> Self {
        Self { name: name.to_owned(), namespace: String::new(), fields: Fields::of(fields) }
    }
}

impl<'a> Subject<'a> {
    pub(super) fn of(command: &'a Command) -> Option<Self> {
        Some(match command {
            Command::IntentionsSet(it) => Self::Intentions(&it.entry.name, None),
            Command::IntentionsDelete(it) => Self::Intentions(&it.name, None),
            Command::IntentionUpsert(it) => Self::Intentions(&it.destination, Some(&it.source.name)),
            Command::IntentionDelete(it) => Self::Intentions(&it.destination, Some(&it.source)),
            Command::ConfigEntrySet(it) => Self::Entry(it.entry.kind, &it.entry.name),
            Command::ConfigEntryDelete(it) => Self::Entry(it.key.kind, &it.key.name),
            Command::AclSet(it) => match &it.row {
                AclRow::Policy(policy) => Self::Acl(AclKind::Policy, &policy.id),
                AclRow::Role(role) => Self::Acl(AclKind::Role, &role.id),
                AclRow::Token(token) => Self::Acl(AclKind::Token, &token.accessor_id),
                AclRow::AuthMethod(method) => Self::Acl(AclKind::AuthMethod, &method.name),
                AclRow::BindingRule(rule) => Self::Acl(AclKind::BindingRule, &rule.id),
            },
            Command::AclDelete(it) => Self::Acl(it.kind, &it.id),
            Command::AclBootstrap(it) => Self::Acl(AclKind::Token, &it.token.accessor_id),
            Command::TokenSet(token) => Self::Acl(AclKind::Token, &token.accessor_id),
            Command::TokenDelete(id) => Self::Acl(AclKind::Token, id),
            Command::JoinTokenSet(token) => Self::JoinToken(&token.lookup),
            Command::AuthorityInitialize(_) | Command::AuthorityConfigure(_) | Command::AuthorityReplace(_) => Self::Ca,
            _ => return None,
        })
    }

    pub(super) fn of_extended(change: &'a ExtendedChange) -> Option<Self> {
        match change {
            ExtendedChange::Peering(it) => {
                matches!(it.edit, Edit::Set(_) | Edit::Remove).then_some(Self::Peering(&it.name))
            }
            ExtendedChange::Intentions(set) => Some(Self::Intentions(&set.intentions.entry.name, None)),
            ExtendedChange::Issuer(_) => Some(Self::Ca),
            // The change of the settings before it is recorded.
            ExtendedChange::WrittenCaConfig(_) => None,
        }
    }

    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Intentions(..) => kind::INTENTIONS,
            Self::Entry(kind, _) => kind.as_str(),
            Self::Acl(AclKind::Policy, _) => kind::POLICY,
            Self::Acl(AclKind::Role, _) => kind::ROLE,
            Self::Acl(AclKind::Token, _) => kind::TOKEN,
            Self::Acl(AclKind::AuthMethod, _) => kind::AUTH_METHOD,
            Self::Acl(AclKind::BindingRule, _) => kind::BINDING_RULE,
            Self::JoinToken(_) => kind::JOIN_TOKEN,
            Self::Ca => kind::CA,
            Self::Peering(_) => kind::PEERING,
        }
    }

    /// Its stored values that need a [`View`].
    pub(super) fn unreadable<'s>(&self, store: &'s Store) -> Vec<Unreadable<'s>> {
        match *self {
            Self::Acl(AclKind::AuthMethod, name) => Vec::from_iter(
                store.auth_methods.get(name).map(|method| Unreadable::MethodConfig(&method.sealed_config)),
            ),
            Self::Ca => {
                let active = store.authority().map(|authority| Unreadable::Chain(&authority.intermediate_pem));
                active.into_iter().chain(store.issuer().into_iter().flat_map(unreadable_of_issuer)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// `None` if it does not exist.
    pub(super) fn describe(&self, store: &Store, views: &[View]) -> Option<Object> {
        match *self {
            Self::Intentions(destination, source) => intentions(store, destination, source),
            Self::Entry(kind, name) => {
                let entry = store.config_entries.get(kind, name)?;
                let mut fields = json!(entry.body);
                fields["Meta"] = json!(entry.meta);
                let namespace = namespace(store, &entry.name, entry.meta.get(OWNER_META));
                Some(Object { namespace, ..Object::new(&entry.name, &fields) })
            }
            Self::Acl(kind, id) => acl(store, kind, id, views),
            Self::JoinToken(lookup) => {
                // One is deleted by letting it expire.
                let token = store.tokens.join_token(lookup).filter(|it| it.expiration_time != Timestamp::default())?;
                let expiry = token.expiration_time.to_rfc3339();
                let fields = json!({ "Services": token.services, "Node": token.node, "Reusable": token.reusable, "ExpirationTime": expiry });
                Some(Object::new(&token.id(), &fields))
            }
            Self::Ca => ca(store, views),
            Self::Peering(name) => peering(store, name),
        }
    }
}

/// The namespace of the service `name`, or else of the resource `owner`.
fn namespace(store: &Store, name: &str, owner: Option<&String>) -> String {
    let of_name = || namespaced::split(name).map(|(namespace, _)| namespace);
    let of_owner = || owner?.split_once('/')?.0.rsplit(' ').next();
    store.service_owner(name).or_else(of_name).or_else(of_owner).unwrap_or_default().to_owned()
}

fn intentions(store: &Store, destination: &str, source: Option<&str>) -> Option<Object> {
    let destination = store.intentions.get(destination)?;
    let mut fields = Fields::default();
    let mut add = |prefix: &str, source: &SourceIntention| {
        let mut value = json!(source);
        value.as_object_mut().into_iter().for_each(|it| it.retain(|key, _| !["Name", "Type"].contains(&key.as_str())));
        fields.add(&SourceField::prefix(&format!("{prefix}{}", source.name)), &value);
    };
    let mut owner = None;
    if let Some(source) = source {
        destination.source(source).into_iter().for_each(|source| add("", source));
    } else {
        let entry = destination.entry();
        entry.sources.iter().for_each(|source| add("", source));
        for (peer, sources) in destination.peers().into_iter().flatten() {
            sources.iter().for_each(|source| add(&format!("{peer}/"), source));
        }
        fields.add("Meta", &json!(entry.meta));
        owner = entry.meta.get(OWNER_META).cloned();
    }
    Some(Object {
        name: destination.name().to_owned(),
        namespace: namespace(store, destination.name(), owner.as_ref()),
        fields,
    })
}

fn acl(store: &Store, kind: AclKind, id: &str, views: &[View]) -> Option<Object> {
    let policies =
        |links: &[Link]| Vec::from_iter(links.iter().filter_map(|it| Some(store.policy(&it.id)?.name.clone())));
    Some(match kind {
        AclKind::Policy => {
            let policy = store.policies.get(id)?;
            Object::new(&policy.name, &json!(**policy))
        }
        AclKind::Role => {
            let role = store.roles.get(id)?;
            let mut fields = json!(**role);
            fields["Policies"] = policies(&role.policies).into();
            Object::new(&role.name, &fields)
        }
        AclKind::Token => {
            let token = store.tokens.get(id)?;
            let fields = json!({
                "Description": token.description,
                "Policies": policies(&token.policies),
                "Roles": Vec::from_iter(token.roles.iter().filter_map(|it| Some(&store.roles.get(&it.id)?.name))),
                "ServiceIdentities": token.service_identities,
                "NodeIdentities": token.node_identities,
                "TemplatedPolicies": token.templated_policies,
                "AuthMethod": token.auth_method,
                "ExpirationTime": token.expiration_time.map(Timestamp::to_rfc3339),
            });
            Object::new(id, &fields)
        }
        AclKind::AuthMethod => {
            let method = store.auth_methods.get(id)?;
            let mut fields = json!(**method);
            fields["Config"] = Value::Null;
            let mut object = Object::new(id, &fields);
            view::add(&mut object.fields, "Config", &method.sealed_config, views);
            object
        }
        AclKind::BindingRule => Object::new(id, &json!(**store.binding_rules.get(id)?)),
    })
}

pub(super) fn unreadable_of_issuer(issuer: &Issuer) -> impl Iterator<Item = Unreadable<'_>> {
    let chain = issuer.request.as_ref().and_then(|request| request.chain_pem.as_deref());
    chain.map(Unreadable::Chain).into_iter().chain([Unreadable::VaultConfig(&issuer.sealed_vault)])
}

fn ca(store: &Store, views: &[View]) -> Option<Object> {
    let authority = store.authority()?;
    let mut fields = json!({ "ActiveRootID": authority.root.id, "SigningKeyID": authority.root.signing_key_id });
    if let Some(settings) = &authority.settings {
        fields["Config"] = json!({
            "LeafCertTTL": format!("{}s", settings.leaf_seconds),
            "IntermediateCertTTL": format!("{}s", settings.intermediate_seconds()),
            "RootCertTTL": format!("{}s", settings.root_seconds()),
            "KeyBits": settings.key_bits(),
            "CSRMaxPerSecond": settings.signatures_per_second,
            "CSRMaxConcurrent": settings.signatures_at_once,
        });
    }
    let mut object = Object::new("mesh", &fields);
    view::add(&mut object.fields, "Intermediate", authority.intermediate_pem.as_bytes(), views);
    if let Some(root) = authority.settings.as_ref().and_then(|it| it.root.as_ref()) {
        object.fields.add_secret("Config.RootCert", root.certificate.as_bytes());
    }
    if let Some(issuer) = store.issuer() {
        let provider = if issuer.sealed_vault.is_empty() { "external" } else { "vault" };
        object.fields.add("Issuer", &json!({ "Provider": provider, "Name": issuer.name }));
        view::add(&mut object.fields, "Issuer.Config", &issuer.sealed_vault, views);
        if let Some(request) = &issuer.request {
            object.fields.add_secret("Issuer.Request", request.csr_pem.as_bytes());
            view::add(&mut object.fields, "Issuer.Chain", request.chain_pem.as_deref().unwrap_or("").as_bytes(), views);
        }
    }
    Some(object)
}

/// Without the state of its connection.
fn peering(store: &Store, name: &str) -> Option<Object> {
    let peering = store.peerings.get(name)?;
    let fields = json!({
        "ID": peering.id,
        "Meta": peering.meta,
        "State": peering.state.is_closed().then_some(peering.state),
        "Addresses": peering.dialing.as_ref().map(|it| &it.addresses),
        "TrustDomain": peering.bundle.as_ref().map(|it| &it.trust_domain),
    });
    let mut object = Object::new(name, &fields);
    object
        .fields
        .add_secret("Roots", peering.bundle.as_ref().map(|it| it.roots.concat()).unwrap_or_default().as_bytes());
    object.fields.add_secret("Token", peering.secrets.establishment.as_ref().map_or(&[][..], |hash| &hash[..]));
    object.fields.add_secret("Secret", peering.dialing.as_ref().map_or(&[][..], |it| &it.sealed_secret));
    Some(object)
}
