//! The flags of `tap` and `top`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use lictor_client::Client;
use lictor_proxy::telemetry::Call;
use lictor_proxy::telemetry::tap::Filter;
use lictor_types::namespaced::{dotted, split};
use lictor_types::traffic::Direction;

use crate::spelling::Spelling;
use crate::traffic::names;

/// The flags of `tap`.
#[derive(Args)]
#[group(skip)]
#[non_exhaustive]
pub struct TapFlags {
    /// The filter and the output format.
    #[command(flatten)]
    pub common: CommonFlags,
    /// Exit after this many calls.
    #[arg(long, value_name = "COUNT")]
    pub(super) count: Option<u64>,
}

/// The flags of `top`.
#[derive(Args)]
#[group(skip)]
#[non_exhaustive]
pub struct TopFlags {
    /// The filter and the output format.
    #[command(flatten)]
    pub common: CommonFlags,
    /// Column to sort by, highest first.
    #[arg(long, value_enum, value_name = "COLUMN", default_value = "calls")]
    pub(super) sort: Sort,
    /// Maximum number of rows.
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    pub(super) rows: usize,
}

/// The flags of both commands.
#[derive(Args)]
#[group(skip)]
#[non_exhaustive]
pub struct CommonFlags {
    /// Only calls from this service.
    #[arg(long, value_name = "SERVICE")]
    pub(super) from: Option<String>,
    /// Only calls to this service.
    #[arg(long, value_name = "SERVICE")]
    pub(super) to: Option<String>,
    /// Only the calls that the application receives, or only those that it makes.
    #[arg(long, value_enum, value_name = "DIRECTION")]
    direction: Option<Side>,
    /// Only requests with this method.
    #[arg(long, value_name = "METHOD")]
    method: Option<String>,
    /// Only requests whose path starts with this.
    #[arg(long, value_name = "PREFIX", value_parser = path)]
    path: Option<String>,
    /// Only responses with this status, such as 404 or 5xx.
    #[arg(long, value_name = "STATUS", value_parser = status)]
    status: Option<(u16, u16)>,
    /// Only calls that failed or were denied.
    #[arg(long)]
    failed: bool,
    /// Exit after this time, such as 30s.
    #[arg(long, value_name = "DURATION", value_parser = lictor_types::duration::parse)]
    pub(super) duration: Option<Duration>,
    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value = "text")]
    output: Format,
    /// The namespace of the tapped pods, if their mesh names have one.
    #[arg(skip)]
    pub(super) namespace: Option<String>,
    /// How names are printed without such a namespace.
    #[arg(skip)]
    spelling: Spelling,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Sort {
    Calls,
    Failed,
    Mean,
    Max,
}

#[derive(Clone, Copy, ValueEnum)]
enum Side {
    Inbound,
    Outbound,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

impl CommonFlags {
    /// Replaces each `NAME.NAMESPACE` that `agent` knows by its mesh name. A tap also works without recent traffic.
    /// Also reads which names are printed in that spelling.
    #[doc(hidden)]
    pub async fn resolve_names(&mut self, agent: &Client) {
        if !self.is_json() {
            self.spelling = Spelling::read(agent).await;
        }

        for name in [&mut self.from, &mut self.to].into_iter().flatten().filter(|name| name.contains('.')) {
            if let Ok(Some(mesh_name)) = names::resolve(agent, None, name).await {
                *name = mesh_name;
            }
        }
    }

    /// Writes the services of `call` as `edges` does. JSON has mesh names.
    pub(super) fn shorten_names(&self, call: &mut Call) {
        if self.is_json() {
            return;
        }

        for service in [&mut call.source, &mut call.destination] {
            *service = match (self.namespace.as_deref(), split(service)) {
                (Some(own), Some((namespace, name))) if namespace == own => name.to_owned(),
                (Some(_), _) => dotted(service),
                (None, _) => self.spelling.show(service),
            };
        }
    }

    /// The name of a proxy, `NODE/ID` or a pod's, as it is printed. In a pod, the ID is the service's mesh name.
    pub(super) fn proxy_name(&self, proxy: &str) -> String {
        match proxy.split_once('/') {
            Some((node, id)) => format!("{node}/{}", self.spelling.show(id)),
            None => proxy.to_owned(),
        }
    }

    pub(super) fn is_json(&self) -> bool {
        self.output == Format::Json
    }

    pub(super) fn filter(&self) -> Filter {
        let mut filter = Filter::default();
        filter.direction = self.direction.map(|side| match side {
            Side::Inbound => Direction::Inbound,
            Side::Outbound => Direction::Outbound,
        });
        (filter.source, filter.destination) = (self.from.clone(), self.to.clone());
        (filter.method, filter.path_prefix) = (self.method.clone(), self.path.clone());
        (filter.status, filter.failed) = (self.status, self.failed);
        filter
    }
}

fn path(prefix: &str) -> Result<String, &'static str> {
    let is_valid = prefix.starts_with('/') && !prefix.contains('?');
    is_valid.then(|| prefix.to_owned()).ok_or("expected a path without a query, such as /items")
}

/// The lowest and the highest status that `pattern` stands for.
fn status(pattern: &str) -> Result<(u16, u16), &'static str> {
    let range = match pattern.to_ascii_lowercase().strip_suffix("xx") {
        Some(class) => class.parse::<u8>().ok().map(|it| u16::from(it) * 100).map(|low| (low, low + 99)),
        None => pattern.parse().ok().map(|it| (it, it)),
    };
    range.filter(|(low, _)| (100..1000).contains(low)).ok_or("expected a status such as 404, or a class such as 5xx")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_a_code_or_a_class_and_a_path_has_no_query() {
        assert_eq!(["404", "5XX"].map(status), [Ok((404, 404)), Ok((500, 599))]);
        for invalid in ["", "xx", "0xx", "255xx", "40x", "99", "1000"] {
            assert!(status(invalid).is_err(), "{invalid}");
        }
        assert_eq!(["/a", "a", "/a?b"].map(|it| path(it).is_ok()), [true, false, false]);
    }
}
