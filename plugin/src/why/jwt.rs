//! The JWTs that a permission requires. No token is verified, because a provider's keys may be out of reach from here.

use http::request::Parts;
use lictor_client::encode_path;
use lictor_proxy::inbound::dry_run;
use lictor_types::intention_jwt::JwtRequirement;
use lictor_types::policy::{JwtProvider, Listed};

use super::Trace;
use super::instances::Backend;
use super::intention::STEP;
use crate::Result;
use crate::checks::Check;

impl Trace<'_> {
    /// The finding for a request that a permission allows if it meets `requirements`. `allowed` describes that permission.
    pub(super) async fn check_jwts(
        &self,
        allowed: &str,
        requirements: &[JwtRequirement],
        head: &Parts,
        backend: &Backend,
    ) -> Result<Check> {
        for requirement in requirements {
            let mut entries = Vec::new();
            for provider in &requirement.providers {
                let path = format!("/v1/config/jwt-provider/{}", encode_path(&provider.name));
                entries.extend(self.servers.find::<Listed<JwtProvider>>(&path, &[("dc", &backend.datacenter)]).await?);
            }

            if entries.is_empty() {
                let message = format!("{allowed}\nbut that JWT provider does not exist, so the request gets 401");
                return Ok(Check::failed(STEP, message, "create the JWTProvider, or correct its name"));
            }
            if !entries.iter().any(|entry| dry_run::has_token(entry, head)) {
                let message = format!("{allowed}\nbut the request has no JWT, so it gets 401");
                return Ok(Check::failed(STEP, message, "send one, as with --header 'Authorization: Bearer TOKEN'"));
            }
        }

        let message = format!("{allowed}\nif its JWT is valid, which is not verified here");
        Ok(Check::warning(STEP, message, "if the request gets 401 or 403, the response names the cause"))
    }
}
