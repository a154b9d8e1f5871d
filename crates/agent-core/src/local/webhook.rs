//! Sends webhook requests with the same dialling, TLS and limits as HTTP checks.

use std::time::Duration;

use lictor_config::{CheckDefinition, Programs};
use lictor_runtime::Resolver;
use lictor_types::CheckStatus;

use super::probe::{Dialler, Probe};

/// Maximum response bytes included in an error.
const RESPONSE_BYTES_MAX: usize = 4096;

/// Sends the request of an HTTP check once.
///
/// # Errors
/// The endpoint's error response, or why it was not reached within `limit`.
pub async fn ask_url(request: &CheckDefinition, resolver: &Resolver, limit: Duration) -> Result<(), String> {
    let probe = Probe::of(request).ok_or_else(|| format!("{:?} is not a valid HTTP URL", request.http))?;
    let dialler = Dialler::plain(resolver.clone());
    let (status, output) = probe.run(&dialler, limit, Programs::default(), RESPONSE_BYTES_MAX).await;
    if status == CheckStatus::Passing { Ok(()) } else { Err(output) }
}
