//! ACL login: an auth method verifies an external identity, and its binding rules decide what the new token gets.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_filter::{Fields, Filter};
use lictor_rpc::origin;
use lictor_state::Author;
use lictor_state::access::LeaderTask;
use lictor_types::acl::{
    AclLogin, AclRow, AclSet, AuthMethod, BindingRule, Link, TemplateVariables, TemplatedPolicy, method_config,
};
use lictor_types::{ApiError, Command, Report, Token, duration, viewer};

use super::{Acls, TOKEN_LIFETIME_MAX, jwt, kubernetes, oidc, unseal_method};
use crate::history::acting_for;

pub(crate) use jwt::KeySets;

/// Timeout for an auth method to verify a credential.
const VERIFY_LIMIT: Duration = Duration::from_secs(10);
/// The maximum size of a login's `Meta`, encoded as JSON.
const META_BYTES_MAX: usize = 4096;

/// The verified attributes of an external identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outsider {
    /// For the history of changes.
    pub(super) name: String,
    /// The claim `sub`, of a JWT.
    pub(super) subject: Option<String>,
    /// Why a mapped claim has no value. No rule can be applied then.
    pub(super) unknown_claim: Option<String>,
    /// `serviceaccount.…`, of Kubernetes.
    pub(super) account: BTreeMap<String, String>,
    /// `value.…`, of a JWT.
    pub(super) values: BTreeMap<String, String>,
    /// The mapped keys that `values` lacks.
    pub(super) absent_values: Vec<String>,
    /// `list.…`, of a JWT.
    pub(super) lists: BTreeMap<String, Vec<String>>,
}

/// Selector fields of the `kubernetes` auth method.
fn of_kubernetes(of: &mut Fields<'_, Outsider>) {
    of.texts_by_key("serviceaccount", |it| &it.account);
}

/// Selector fields of the `jwt` auth method.
fn of_jwt(of: &mut Fields<'_, Outsider>) {
    of.texts_by_key("value", |it| &it.values).lists_by_key("list", |it| &it.lists);
}

impl Outsider {
    /// The value of `${name}`.
    fn variable(&self, name: &str) -> Option<&str> {
        let (of, key) = name.split_once('.')?;
        let found = match of {
            "serviceaccount" => self.account.get(key),
            "value" => self.values.get(key),
            _ => None,
        };
        found.map(String::as_str)
    }

    /// Whether a binding rule of `method` with the selector `text` applies.
    fn is_selected(&self, method: &AuthMethod, text: &str) -> Result<bool, ApiError> {
        let Some(filter) = selector(&method.kind, text)? else { return Ok(true) };
        if !filter.matches(self) {
            return Ok(false);
        }

        // In a filter, a missing key matches every regular expression. So such a rule must also hold for an empty value.
        let mut filled = self.clone();
        filled.values.extend(self.absent_values.iter().map(|key| (key.clone(), String::new())));
        Ok(!lictor_filter::may_be_slow(text) || filter.matches(&filled))
    }

    /// Whether `rule` interpolates a mapped claim that the provider has left out.
    fn lacks_claim_of(&self, rule: &BindingRule) -> bool {
        let is_absent = |name: &str| {
            name.strip_prefix("value.").is_some_and(|key| self.absent_values.iter().any(|absent| absent == key))
        };
        let mut texts = std::iter::once(&rule.bind_name).chain(rule.bind_vars.values());
        texts.any(|text| rendered(text, |name| (!is_absent(name)).then_some("")).is_err())
    }

    fn author(&self, method: &AuthMethod) -> Author {
        Author::of_login(&method.name, &self.name, self.subject.as_deref(), origin::current())
    }
}

fn selector(kind: &str, text: &str) -> Result<Option<Filter<Outsider>>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let fields = if kind == kubernetes::KIND { of_kubernetes } else { of_jwt };
    let compiled = Filter::compile_stored(text, fields);
    compiled
        .map(Some)
        .map_err(|error| ApiError::failed(format!("invalid Binding Rule: Selector is invalid: {}", error.problem())))
}

/// Interpolates `${...}` in `text`, lowercasing the values as Consul does. Fails on an unknown variable.
fn rendered<'a>(text: &str, variable: impl Fn(&str) -> Option<&'a str>) -> Result<String, String> {
    let mut made = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        let (name, behind) = after.split_once('}').ok_or("a ${ is not closed")?;
        made += before;
        made +=
            &variable(name.trim()).ok_or_else(|| format!("unknown variable accessed: {}", name.trim()))?.to_lowercase();
        rest = behind;
    }
    Ok(made + rest)
}

/// Validates an auth method and normalizes its `MaxTokenTTL`.
pub(super) fn check_method(method: &mut AuthMethod) -> Result<(), ApiError> {
    let invalid = |text: String| ApiError::failed(format!("Invalid Auth Method: {text}"));
    if method.name.is_empty() {
        return Err(invalid("no Name is set".into()));
    }

    let ignored = method_config::ignored_keys(&method.kind, &method.config);
    if !ignored.is_empty() && [kubernetes::KIND, jwt::KIND, oidc::KIND].contains(&&*method.kind) {
        return Err(invalid(format!("Config: {}: correct or remove it", ignored.join("; "))));
    }

    // A leader of 0.4.0 ignores any other spelling.
    for (key, value) in method.config.to_map() {
        if let Some(known) = method_config::spelling(&key).filter(|known| *known != key) {
            method.config.remove(&key);
            if method.config.get(known).is_none_or(serde_json::Value::is_null) {
                method.config.set(known, value);
            }
        }
    }

    match &*method.kind {
        kubernetes::KIND => kubernetes::check(&method.config).map_err(invalid)?,
        jwt::KIND => jwt::check(&method.config).map_err(invalid)?,
        oidc::KIND => {
            oidc::check(&method.config).map_err(invalid)?;
            if lifetime_of(method).map_err(invalid)?.is_none() {
                method.max_token_ttl = oidc::TOKEN_TTL.into();
            }
        }
        _ => return Err(invalid("Type should be one of: [jwt kubernetes oidc]".into())),
    }
    if !matches!(&*method.token_locality, "" | "local" | "global") {
        return Err(invalid(format!("TokenLocality {:?} should be one of 'local' or 'global'", method.token_locality)));
    }
    if let Some(lifetime) = lifetime_of(method).map_err(invalid)? {
        method.max_token_ttl = duration::format(lifetime);
    }
    Ok(())
}

/// The TTL of the method's tokens; `None` if they last until logout.
fn lifetime_of(method: &AuthMethod) -> Result<Option<Duration>, String> {
    if method.max_token_ttl.is_empty() {
        return Ok(None);
    }
    let lifetime = duration::parse(&method.max_token_ttl).map_err(|error| format!("MaxTokenTTL: {error}"))?;
    match lifetime {
        Duration::ZERO => Ok(None),
        it if it > TOKEN_LIFETIME_MAX => Err(format!(
            "MaxTokenTTL {} must be at most {}",
            duration::format(it),
            duration::format(TOKEN_LIFETIME_MAX)
        )),
        it => Ok(Some(it)),
    }
}

/// Checks that a binding rule uses only fields that a method of this kind verifies.
pub(super) fn check_rule(kind: &str, rule: &BindingRule) -> Result<(), ApiError> {
    selector(kind, &rule.selector)?;
    let is_known = |name: &str| match (kind, name.split_once('.')) {
        (kubernetes::KIND, Some(("serviceaccount", key))) => kubernetes::FIELDS.contains(&key),
        (jwt::KIND | oidc::KIND, Some(("value", _))) => true,
        _ => false,
    };
    let texts = std::iter::once(&rule.bind_name).chain(rule.bind_vars.values());
    for text in texts {
        rendered(text, |name| is_known(name).then_some("x"))
            .map_err(|error| ApiError::failed(format!("Invalid Binding Rule: invalid BindName: {error}")))?;
    }
    Ok(())
}

/// Checks that `method` has a value for each field of a selector. `x not in list.typo` would hold for every user.
pub(super) fn check_mapped(method: &AuthMethod, selector: &str) -> Result<(), String> {
    let config = jwt::Config::read(&method.config)?;
    for segments in lictor_filter::selectors(selector) {
        let [of, key, ..] = &segments[..] else { continue };
        let is_mapped = match &*method.kind {
            kubernetes::KIND => kubernetes::FIELDS.contains(&key.as_str()),
            _ => config.maps(of, key),
        };
        if !is_mapped {
            return Err(format!("the auth method {:?} maps nothing to {of}.{key}", method.name));
        }
    }

    Ok(())
}

impl Acls {
    /// Verifies a login with its auth method and creates a token. Leader only.
    pub(crate) async fn log_in(&self, login: &AclLogin) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        let log_denial = |error: &ApiError| self.audit_log.log_denied_login(None, error);
        if let Some(kubernetes) = self.logins.kubernetes.as_ref().filter(|_| login.auth_method == viewer::AUTH_METHOD) {
            let namespace = kubernetes.review_viewer(&login.bearer_token).await.inspect_err(log_denial)?;
            let user = format!("a viewer of {namespace}");
            let author = Author::of_login(viewer::AUTH_METHOD, &user, None, origin::current());
            return acting_for(author.clone(), self.viewer_token(&namespace))
                .await
                .inspect(|_| self.audit_log.log_login(&author))
                .inspect_err(log_denial);
        }

        let method = self.unsealed_method(&login.auth_method).inspect_err(log_denial)?;
        let late = |_| ApiError::failed(format!("the auth method {:?} took longer than {VERIFY_LIMIT:?}", method.name));
        let verified = tokio::time::timeout(VERIFY_LIMIT, self.verified(&method, &login.bearer_token)).await;
        let outsider = verified.map_err(late)?.inspect_err(log_denial)?;

        let mut token = self.token_for(&method, &outsider)?;
        token.description = description(&login.meta)?;
        self.store_login(&method, &outsider, token).await
    }

    pub(super) fn unsealed_method(&self, name: &str) -> Result<AuthMethod, ApiError> {
        let method = self.published.load().auth_method(name).cloned();
        let Some(mut method) = method else {
            let text = format!("ACL not found: auth method {name:?} not found");
            return Err(ApiError::new(lictor_types::error::ErrorKind::Forbidden, text));
        };
        unseal_method(&self.seal, &mut method)?;
        Ok(method)
    }

    /// Creates the token of a verified login.
    pub(super) async fn store_login(
        &self,
        method: &AuthMethod,
        user: &Outsider,
        token: Token,
    ) -> Result<Report, ApiError> {
        let accessor_id = token.accessor_id.clone();
        let lifetime = lifetime_of(method).map_err(ApiError::failed)?;
        let mut set =
            self.prepared_acl(AclSet { row: AclRow::Token(Box::new(token)), create: true, lifetime_nanos: None })?;
        if let AclRow::Token(token) = &mut set.row {
            token.auth_method.clone_from(&method.name);
            token.expiration_time = lifetime.map(|lifetime| super::truncate_to_seconds(self.now().after(lifetime)));
        }
        // The token's names are interpolated from external input, so validate them.
        lictor_state::check_acl_row(&set.row)?;
        let author = user.author(method);
        acting_for(author.clone(), self.writer.carry_out(LeaderTask::Login, Command::AclSet(Box::new(set)))).await?;
        self.audit_log.log_login(&author);
        self.token_with_secret(&accessor_id)
    }

    async fn verified(&self, method: &AuthMethod, bearer_token: &str) -> Result<Outsider, ApiError> {
        let Some(resolver) = &self.logins.resolver else {
            return Err(ApiError::failed("cannot verify the login: this server has no DNS resolver"));
        };
        match &*method.kind {
            kubernetes::KIND => kubernetes::verify(resolver, &method.config, bearer_token).await,
            oidc::KIND => Err(ApiError::bad_request("this auth method needs a browser: run `lictor login -type oidc`")),
            _ => jwt::verify(resolver, &self.logins.keys, &method.config, bearer_token, self.clock.now()).await,
        }
    }

    /// Builds a token by applying the method's binding rules to an identity, or logs why it gets none.
    pub(super) fn token_for(&self, method: &AuthMethod, outsider: &Outsider) -> Result<Token, ApiError> {
        for problem in method_config::ignored_keys(&method.kind, &method.config) {
            tracing::warn!(method = method.name, problem, "an auth method ignores part of its Config");
        }

        self.bound_token(method, outsider).inspect_err(|error| {
            let Outsider { name: user, subject, .. } = outsider;
            tracing::warn!(method = method.name, user, subject, %error, "a verified user gets no token");
            self.audit_log.log_denied_login(Some(outsider.author(method)), error);
        })
    }

    fn bound_token(&self, method: &AuthMethod, outsider: &Outsider) -> Result<Token, ApiError> {
        if let Some(problem) = &outsider.unknown_claim {
            return Err(ApiError::permission_denied(format!("{:?} cannot log in: {problem}", outsider.name)));
        }

        let store = self.published.load();
        // Only the primary datacenter creates global tokens.
        let local = method.token_locality != "global" || self.settings.primary.is_some();
        let mut token = Token { accessor_id: self.rng.uuid(), local, ..Token::default() };
        let mut is_bound = false;
        for rule in store.binding_rules_of(&method.name) {
            // The mapping may have been removed after the rule was written.
            if let Err(problem) = check_mapped(method, &rule.selector) {
                tracing::warn!(rule = rule.id, problem, "a binding rule matches no user");
                continue;
            }
            if !outsider.is_selected(method, &rule.selector)? {
                continue;
            }
            // An empty value would bind a name that the rule's author did not intend.
            if outsider.lacks_claim_of(rule) {
                continue;
            }

            let render = |text: &str| {
                rendered(text, |name| outsider.variable(name))
                    .map_err(|error| ApiError::failed(format!("the binding rule {}: {error}", rule.id)))
            };
            let name = render(&rule.bind_name)?;
            let link = || Link { id: String::new(), name: name.clone() };
            match &*rule.bind_type {
                "service" => token.service_identities.push(name.into()),
                "node" => {
                    let datacenter = self.settings.datacenter.clone();
                    token.node_identities.push(lictor_types::acl::NodeIdentity { node_name: name, datacenter });
                }
                // As in Consul, a role or policy that does not exist yet is skipped.
                "role" if store.has_role(&name) => token.roles.push(link()),
                "policy" if store.has_policy(&name) => token.policies.push(link()),
                "templated-policy" => {
                    let variable = rule.bind_vars.iter().find(|(key, _)| key.eq_ignore_ascii_case("name"));
                    let variables = variable.map(|(_, text)| render(text).map(|name| TemplateVariables { name }));
                    token.templated_policies.push(TemplatedPolicy {
                        template_name: name,
                        template_variables: variables.transpose()?,
                        ..TemplatedPolicy::default()
                    });
                }
                _ => continue,
            }
            is_bound = true;
        }
        if is_bound {
            return Ok(token);
        }
        Err(ApiError::permission_denied(format!(
            "no binding rule of the auth method {:?} matches this identity, {:?}",
            method.name, outsider.name
        )))
    }
}

/// The token's description, in Consul's format.
fn description(meta: &BTreeMap<String, String>) -> Result<String, ApiError> {
    const MADE: &str = "token created via login";
    if meta.is_empty() {
        return Ok(MADE.into());
    }
    let text = serde_json::to_string(meta).map_err(|error| ApiError::failed(error.to_string()))?;
    if text.len() > META_BYTES_MAX {
        return Err(ApiError::bad_request(format!(
            "login Meta is too large: the limit is {META_BYTES_MAX} bytes, got {}",
            text.len()
        )));
    }
    Ok(format!("{MADE}: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_names_interpolate_verified_fields() {
        let outsider = Outsider {
            account: [("name".to_owned(), "Web".to_owned())].into(),
            values: [("team".to_owned(), "core".to_owned())].into(),
            ..Outsider::default()
        };
        let render = |text: &str| rendered(text, |name| outsider.variable(name));
        assert_eq!(render("${serviceaccount.name}-${value.team}").unwrap(), "web-core");
        assert_eq!(render("plain").unwrap(), "plain");
        assert!(render("${serviceaccount.uid}").unwrap_err().contains("serviceaccount.uid"));
        assert!(render("${value.team").is_err());
    }

    #[test]
    fn binding_rule_may_use_only_fields_of_its_method() {
        let rule = |selector: &str, name: &str| BindingRule {
            selector: selector.into(),
            bind_name: name.into(),
            ..BindingRule::default()
        };
        assert!(check_rule("kubernetes", &rule("serviceaccount.name != default", "${serviceaccount.name}")).is_ok());
        assert!(check_rule("jwt", &rule("value.team == core and admin in list.groups", "${value.name}")).is_ok());
        for (kind, selector, name) in [
            ("kubernetes", "value.team == core", "x"),
            ("kubernetes", "", "${value.name}"),
            ("kubernetes", "", "${serviceaccount.color}"),
            ("jwt", "serviceaccount.name == a", "x"),
            ("jwt", "", "${serviceaccount.name}"),
        ] {
            assert!(check_rule(kind, &rule(selector, name)).is_err(), "{kind} {selector} {name}");
        }
    }
}
