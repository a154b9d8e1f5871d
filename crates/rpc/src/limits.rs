//! Admission control: limits on the rate, concurrency and memory of requests.

pub mod blocking_limit;
pub mod fair_queue;
pub mod offload;
pub mod token_bucket;
