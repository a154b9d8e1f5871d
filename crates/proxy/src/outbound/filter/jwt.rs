//! Requires a JWT.

use std::borrow::Cow;
use std::sync::Arc;

use lictor_route_table as table;

use super::{FilterState, Stop};
use crate::head::Head;
use crate::http::exchange::Exchange;
use crate::jwt::{Alternative, Provider, Requirement, Tokens};

pub(super) struct Jwt {
    providers: Vec<Arc<Provider>>,
    requirement: Requirement,
    state: FilterState,
}

impl Jwt {
    pub(super) fn compile(jwt: &table::Jwt, state: FilterState) -> Result<Self, String> {
        let providers: Vec<_> =
            jwt.providers.iter().map(|it| state.0.providers.compile(it)).collect::<Result<_, _>>()?;
        let is_known = |name: &str| name.is_empty() || providers.iter().any(|it| it.name == name);
        if let Some(claim) = jwt.claims.iter().find(|claim| !is_known(&claim.provider)) {
            return Err(format!("a claim names the JWT provider {:?}, which the policy does not list", claim.provider));
        }
        let alternative = |provider: &Arc<Provider>| {
            let claims = jwt.claims.iter().filter(|it| it.provider.is_empty() || it.provider == provider.name);
            let claims = claims.map(|it| (it.path.clone(), it.value.clone())).collect();
            Alternative { provider: provider.name.clone(), claims }
        };
        Ok(Self { requirement: Requirement(providers.iter().map(alternative).collect()), providers, state })
    }

    /// Checks the request as it was received, because an earlier policy may have removed its token from `head`.
    pub(super) async fn check(&self, exchange: &Exchange, head: &mut Cow<'_, Head>) -> Result<(), Stop> {
        let (mut tokens, now) = (Tokens::default(), exchange.client.clock.now());
        tokens.require(&self.requirement, &self.providers, &exchange.head, now, &self.state.0.keys).await?;
        let head = head.to_mut();
        self.providers.iter().for_each(|provider| provider.remove_payload(&mut head.headers));
        Ok(tokens.forward(head)?)
    }
}
