//! Tests of pooled connections and responses, through an outbound and an inbound proxy over loopback.

mod blocked;
mod http1;
pub(super) mod http2;
mod outage;
mod sharing;
mod uploads;
mod windows;
