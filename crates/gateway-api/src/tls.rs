//! Certificates, CA bundles and BackendTLSPolicy.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use lictor_identity::{KeyedChain, MaterialError, Roots};
use lictor_route_table::{BackendTls, SubjectAltName};
use serde_json::Value;

use crate::object::Meta;
use crate::spec::ObjectRef;
use crate::spec::policy::{AltName, TlsPolicySpec};
use crate::store::View;
use crate::{Kind, ObjectKey, Problem};

/// The largest bundle of CAs that references may add up to. A row holds it beside endpoints or other listeners.
const ROOTS_BYTES_MAX: usize = 64 * 1024;

/// What a Secret or ConfigMap holds.
#[derive(PartialEq)]
pub(crate) struct Material {
    /// The latest valid `tls.crt` and `tls.key`.
    pub(crate) pair: Option<KeyPair>,
    /// Why the current ones are invalid.
    pair_error: Option<String>,
    roots: Result<String, String>,
    /// An htpasswd file, under the key of ingress-nginx or that of Envoy Gateway.
    pub(crate) users: Option<String>,
}

#[derive(Clone, PartialEq)]
pub(crate) struct KeyPair {
    pub(crate) chain: String,
    pub(crate) key: String,
}

impl Material {
    pub(crate) fn read(kind: Kind, data: &Value, previous: Option<&Self>) -> Self {
        let entry = |name: &str| {
            let value = data[name].as_str().ok_or_else(|| format!("it has no key {name}"))?;
            if kind == Kind::ConfigMap {
                return Ok(value.to_owned());
            }
            let decoded = BASE64_STANDARD.decode(value).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            decoded.ok_or_else(|| format!("{name} is not PEM"))
        };
        let roots = entry("ca.crt").and_then(|pem| {
            let pem = certificates_of(&pem);
            Roots::from_pem(&pem).map_err(|error| format!("ca.crt: {error}"))?;
            Ok(pem)
        });
        let pair = entry("tls.crt").and_then(|chain| {
            let (chain, key) = (certificates_of(&chain), entry("tls.key")?);
            match KeyedChain::from_pem(&chain, &key) {
                Ok(_) => Ok(KeyPair { chain, key }),
                // The parser's message may quote the key.
                Err(MaterialError::UnreadableKey(_)) => {
                    Err("tls.key is not an RSA key of 2048 to 8192 bits, or an ECDSA or Ed25519 key, in PEM".to_owned())
                }
                Err(error) => Err(format!("tls.crt and tls.key: {error}")),
            }
        });
        let users = entry("auth").or_else(|_| entry(".htpasswd")).ok();
        match pair {
            Ok(pair) => Self { pair: Some(pair), pair_error: None, roots, users },
            Err(error) => Self { pair: previous.and_then(|it| it.pair.clone()), pair_error: Some(error), roots, users },
        }
    }
}

/// The certificates of a PEM file, without the private key that some tools put beside them: rows hold them unencrypted.
fn certificates_of(pem: &str) -> String {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let bodies = pem.split(BEGIN).skip(1).filter_map(|rest| Some(rest.split_once(END)?.0));
    // A certificate that lacks its last line would otherwise swallow the block after it.
    bodies.map(|body| format!("{BEGIN}{}{END}\n", if body.contains('-') { "\n" } else { body })).collect()
}

/// A usable value, a problem, or both if only a part is usable.
pub(crate) struct Resolved<T> {
    pub(crate) value: Option<T>,
    pub(crate) problem: Option<Problem>,
}

impl<T> From<Problem> for Resolved<T> {
    fn from(problem: Problem) -> Self {
        Self { value: None, problem: Some(problem) }
    }
}

/// The id and content of the Secret that `from` refers to. `reason` is that of any problem but a missing grant.
pub(crate) fn certificate<'a>(
    view: &View<'a>,
    from: &ObjectKey,
    reference: &ObjectRef,
    field: &str,
    reason: &'static str,
) -> Resolved<(String, &'a KeyPair)> {
    let invalid = |cause: String| Problem::new(reason, format!("{field}: {cause}"));
    let Some(key) = reference.key(Kind::Secret, &from.namespace).filter(|key| key.kind == Kind::Secret) else {
        return invalid(format!("{} is not supported; use a Secret", reference.kind_name())).into();
    };
    let secret = view.check_grant(from, &key, field).and_then(|()| view.require::<Material>(&key).map_err(invalid));
    secret.map_or_else(Resolved::from, |secret| {
        let note = if secret.pair.is_some() { "; the previous certificate stays in use" } else { "" };
        Resolved {
            value: secret.pair.as_ref().map(|pair| (format!("{}/{}", key.namespace, key.name), pair)),
            problem: secret.pair_error.as_ref().map(|error| invalid(format!("{key}: {error}{note}"))),
        }
    })
}

/// The CAs of the valid references, in PEM. `kind_reason` is the reason for an unsupported kind.
pub(crate) fn roots(
    view: &View,
    from: &ObjectKey,
    references: &[ObjectRef],
    field: &str,
    kind_reason: &'static str,
) -> Resolved<String> {
    let (mut bundle, mut problem) = (String::new(), None);
    for (index, reference) in references.iter().enumerate() {
        let field = format!("{field}[{index}]");
        let invalid = |cause: String| Problem::new("InvalidCACertificateRef", format!("{field}: {cause}"));
        let key = reference.key(Kind::ConfigMap, &from.namespace);
        let key = key.filter(|key| matches!(key.kind, Kind::ConfigMap | Kind::Secret)).ok_or_else(|| {
            let kind = reference.kind_name();
            Problem::new(kind_reason, format!("{field}: {kind} is not supported; use a ConfigMap or Secret"))
        });
        let pem = key.and_then(|key| {
            view.check_grant(from, &key, &field)?;
            let material = view.require::<Material>(&key).map_err(invalid)?;
            let pem = material.roots.as_ref().map_err(|error| invalid(format!("{key}: {error}")))?;
            if bundle.len() + pem.len() > ROOTS_BYTES_MAX {
                return Err(invalid(format!(
                    "the CAs exceed {ROOTS_BYTES_MAX} bytes; list only those that are needed"
                )));
            }
            Ok(pem)
        });
        match pem {
            Ok(pem) => bundle.push_str(pem),
            Err(error) => problem = problem.or(Some(error)),
        }
    }
    Resolved { value: Some(bundle).filter(|bundle| !bundle.is_empty()), problem }
}

/// The oldest BackendTLSPolicy that names this port of a Service, or with `None` the entire Service.
pub(crate) fn policy_of<'a>(
    view: &View<'a>,
    service: &ObjectKey,
    port_name: Option<&str>,
) -> Option<(&'a Meta, &'a TlsPolicySpec)> {
    let is_target = |target: &ObjectRef| {
        target.section_name.as_deref() == port_name
            && target.local_key(Kind::Service, &service.namespace).as_ref() == Some(service)
    };
    let policies = view.attached::<TlsPolicySpec>(Kind::BackendTlsPolicy, service);
    policies.into_iter().find(|(_, spec)| spec.target_refs.iter().any(is_target))
}

/// The settings of a BackendTLSPolicy or why it is not accepted, and the first reference that does not resolve.
pub(crate) fn backend_tls(
    view: &View,
    meta: &Meta,
    spec: &TlsPolicySpec,
) -> (Result<BackendTls, Problem>, Option<Problem>) {
    let validation = &spec.validation;
    let field = "spec.validation.caCertificateRefs";
    let Resolved { value: bundle, problem } =
        roots(view, &meta.key, &validation.ca_certificate_refs, field, "InvalidKind");
    let settings = || {
        if let Some(error) = &meta.error {
            return Err(Problem::new("Invalid", error));
        }
        let mut tls = BackendTls::default();
        tls.hostname = validation.hostname.to_ascii_lowercase();
        tls.subject_alt_names = validation.subject_alt_names.iter().map(alt_name).collect::<Result<_, _>>()?;
        match validation.well_known.as_deref().filter(|name| !name.is_empty()) {
            Some("System") if validation.ca_certificate_refs.is_empty() => {}
            Some(_) => {
                let message = "spec.validation.wellKnownCACertificates: use System, and no caCertificateRefs with it";
                return Err(Problem::new("Invalid", message));
            }
            None => {
                let message = format!("{field}: none is valid, so requests to the targets get 500");
                tls.roots = Some(bundle.ok_or_else(|| Problem::new("NoValidCACertificate", message))?);
            }
        }
        Ok(tls)
    };
    (settings(), problem)
}

fn alt_name(name: &AltName) -> Result<SubjectAltName, Problem> {
    match name.r#type.as_str() {
        "Hostname" => Ok(SubjectAltName::Hostname(name.hostname.clone())),
        "URI" => Ok(SubjectAltName::Uri(name.uri.clone())),
        other => Err(Problem::new(
            "Invalid",
            format!("spec.validation.subjectAltNames: type {other:?} is not supported; use Hostname or URI"),
        )),
    }
}
