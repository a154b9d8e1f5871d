//! Tests of the controller on a fake API server and fake servers.

mod cluster;
mod publishing;
mod simulation;
mod statuses;
mod watching;
mod workloads;

use std::time::Duration;

use lictor_gateway_api::Kind;
use lictor_route_table::Row;
use serde_json::{Value, json};

use self::cluster::*;

const SECOND: Duration = Duration::from_secs(1);
