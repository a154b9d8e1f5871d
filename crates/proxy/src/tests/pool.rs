//! Tests of pooled connections and responses, through an outbound and an inbound proxy over loopback.

mod blocked;
mod http1;
mod http2;
mod outage;
mod uploads;
