//! The Unix sockets of a proxy's registration.

use std::path::PathBuf;

use lictor_proxy::UnixSockets;
use lictor_types::service::ConnectProxy;

use crate::output::Failure;

/// Reads `LocalServiceSocketPath`, and each upstream's `LocalBindSocketPath` and `LocalBindSocketMode`.
pub(super) fn of(proxy: &ConnectProxy) -> Result<UnixSockets, Failure> {
    let mut sockets = UnixSockets::default();
    sockets.application = given(proxy.local_service_socket_path.as_deref()).map(path).transpose()?;
    for (index, upstream) in proxy.upstreams.iter().enumerate() {
        if let Some(text) = given(upstream.local_bind_socket_path.as_deref()) {
            let mode = given(upstream.local_bind_socket_mode.as_deref()).map(mode).transpose()?;
            // As in Envoy, 0 is unset.
            sockets.upstreams.insert(index, (path(text)?, mode.filter(|mode| *mode != 0)));
        }
    }
    Ok(sockets)
}

fn given(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

fn path(text: &str) -> Result<PathBuf, Failure> {
    if text.starts_with('@') {
        return Err(Failure::new(format!(
            "the built-in proxy does not support the abstract socket {text:?}: use a file"
        )));
    }
    Ok(text.into())
}

fn mode(text: &str) -> Result<u32, Failure> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| {
        Failure::new(format!("invalid LocalBindSocketMode {text:?}: expected an octal mode such as 0660"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_mode_and_abstract_socket_are_rejected() {
        assert_eq!(mode("0660").unwrap(), 0o660);
        for text in ["rw", "0668", "1777"] {
            assert!(mode(text).unwrap_err().to_string().contains("expected an octal mode"), "{text}");
        }
        assert!(path("@db").unwrap_err().to_string().contains("abstract socket"));
    }
}
