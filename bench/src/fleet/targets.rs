//! What the phases measure, and the targets for 10,000 pods.

/// One kind of result.
#[derive(Clone, Copy)]
pub(super) struct Measure {
    /// Its name in JSON, unique within a phase.
    pub(super) key: &'static str,
    pub(super) what: &'static str,
    pub(super) unit: &'static str,
    /// The decimal places that the value is rounded to.
    pub(super) digits: usize,
    /// The highest value that meets the target.
    pub(super) target: Option<f64>,
    /// The factor by which the value may grow at ten times the pods.
    pub(super) growth: Option<f64>,
}

const fn measure(key: &'static str, what: &'static str, unit: &'static str, digits: usize) -> Measure {
    Measure { key, what, unit, digits, target: None, growth: None }
}

impl Measure {
    const fn at_most(self, target: f64) -> Self {
        Self { target: Some(target), ..self }
    }

    const fn growing(self, factor: f64) -> Self {
        Self { growth: Some(factor), ..self }
    }

    /// For a cost per pod.
    const fn flat(self) -> Self {
        self.growing(1.5)
    }
}

pub(super) const LONE_DIALS: Measure = measure("lone_dials", "the first pod, alone: handshakes", "", 0).at_most(1.0);
pub(super) const FIRST_DIALS: Measure = measure("first_dials", "the median start: handshakes", "", 0).at_most(1.0);
pub(super) const FIRST_RPCS: Measure = measure("first_rpcs", "its RPCs, besides heartbeats", "", 0).at_most(4.0);
pub(super) const START_FIFTH: Measure = measure("fifth", "a fifth of the pods start at once", "s", 1).at_most(10.0);
pub(super) const START_ALL: Measure = measure("all", "that, and then all others at once", "s", 1).at_most(45.0);
pub(super) const START_PACED: Measure = measure("paced", "all pods start, at the given concurrency", "s", 1);
pub(super) const START_CALLS: Measure = measure("calls", "all pods make their first calls", "s", 1);
pub(super) const START_BYTES: Measure = measure("bytes", "bytes per pod", "kB", 1).at_most(100.0).flat();
pub(super) const START_WRITES: Measure =
    measure("writes", "writes per pod, with the operator's", "", 1).at_most(3.0).flat();
pub(super) const RPCS: Measure = measure("rpcs", "RPCs per pod, besides the login and heartbeats", "", 1).flat();
pub(super) const CPU_PER_POD: Measure = measure("cpu", "server CPU per pod", "ms", 1).flat();

pub(super) const REAL_BYTES: Measure =
    measure("bytes", "bytes of sidecar processes differ from simulated ones by", "%", 0).at_most(10.0);
pub(super) const REAL_RPCS: Measure = measure("real_rpcs", "their RPCs differ by", "%", 0).at_most(10.0);
pub(super) const REAL_START_BYTES: Measure = Measure { key: "real_bytes", ..REAL_BYTES };
pub(super) const REAL_CALLS: Measure =
    measure("failed_calls", "allowed calls between sidecar processes that fail", "", 0).at_most(0.0);
pub(super) const REAL_DENIALS: Measure = measure("passed_calls", "denied calls that pass", "", 0).at_most(0.0);

pub(super) const IDLE_CORES: Measure = measure("cores", "CPU of the three servers", "cores", 3).at_most(0.25);
pub(super) const IDLE_CPU: Measure = measure("cpu", "server CPU per sidecar", "µs/s", 0).flat();
pub(super) const IDLE_MEMORY: Measure = measure("memory", "memory of the three servers per sidecar", "kB", 0).flat();
pub(super) const IDLE_BYTES: Measure = measure("bytes", "bytes per sidecar", "B/s", 0).flat();
pub(super) const IDLE_MEDIAN_BYTES: Measure = measure("median_bytes", "bytes of the median sidecar", "B/s", 0).flat();
pub(super) const IDLE_RPCS: Measure = measure("rpcs", "RPCs per sidecar, besides heartbeats", "per minute", 0).flat();
pub(super) const CONNECTIONS: Measure = measure("connections", "connections per sidecar", "", 2).flat();
pub(super) const WATCHES: Measure = measure("watches", "watches per sidecar", "", 1).flat();
pub(super) const SIDECAR_MEMORY: Measure =
    measure("sidecar_memory", "private memory of a sidecar process", "MB", 1).at_most(6.0).growing(1.1);

pub(super) const CHURN_CORES: Measure = measure("cores", "CPU of the three servers", "cores", 2).at_most(1.0);
pub(super) const CHURN_DRAIN: Measure = measure("drain", "the last replacement completes after", "s", 1);
pub(super) const CHURN_BYSTANDER: Measure =
    measure("bystander", "bytes of a sidecar that calls no changed service", "times idle", 1).at_most(2.0);
pub(super) const OPERATOR_CPU: Measure =
    measure("operator_cpu", "operator CPU per endpoint change", "ms", 2).at_most(2.0).growing(2.0);
pub(super) const OPERATOR_MEMORY: Measure =
    measure("operator_memory", "private memory of the operator's publisher", "MB", 1).at_most(50.0);

pub(super) const INSTANCE_BYTES: Measure = measure("bytes", "bytes per caller", "B", 0).at_most(300.0).flat();
pub(super) const INSTANCE_OTHERS: Measure = measure("other_bytes", "bytes per other sidecar", "B", 0).at_most(0.0);
pub(super) const INSTANCE_P99: Measure = measure("p99", "the change reaches callers, p99", "s", 2).at_most(1.0);

pub(super) const ROLL_TIME: Measure = measure("time", "all callers have exactly the new instances after", "s", 1);
pub(super) const ROLL_BYTES: Measure = measure("bytes", "further bytes per caller and replaced pod", "B", 0).flat();
pub(super) const ROLL_NODES: Measure =
    Measure { what: "nodes of replaced pods that are left in the catalog", ..STOP_NODES };
pub(super) const DENY: Measure = measure("deny", "a wildcard deny reaches every sidecar", "s", 2).at_most(1.0);
pub(super) const DENY_BYTES: Measure = measure("deny_bytes", "its bytes per sidecar", "B", 0).flat();

pub(super) const WRITE_BYTES: Measure =
    measure("write_bytes", "an unrelated entry is written: bytes per sidecar", "B", 0).at_most(0.0);
pub(super) const WRITE_READS: Measure = measure("write_reads", "evaluations per sidecar", "", 0).at_most(0.0);
pub(super) const DELETE_BYTES: Measure =
    measure("delete_bytes", "it is deleted: bytes per sidecar", "B", 0).at_most(0.0);
pub(super) const DELETE_READS: Measure = Measure { key: "delete_reads", ..WRITE_READS };

pub(super) const TRAFFIC_CORES: Measure = measure("cores", "further CPU of the three servers", "cores", 3).at_most(0.2);
pub(super) const TRAFFIC_MEMORY: Measure = measure("memory", "further memory of the three servers", "MB", 0);
pub(super) const TRAFFIC_BYTES: Measure = measure("bytes", "further bytes per sidecar", "B/s", 0).flat();
pub(super) const TRAFFIC_READ: Measure = measure("read", "reading all edges takes", "s", 2);
pub(super) const TRAFFIC_LOST: Measure = measure("lost_edges", "edges that the servers lack", "", 0).at_most(0.0);

pub(super) const CURRENT: Measure = measure("current", "all sidecars are current after", "s", 1).at_most(30.0);
pub(super) const SHARE: Measure = measure("share", "the fullest server has", "times its share", 2).at_most(1.2);
pub(super) const SHARE_TIME: Measure = measure("share_time", "that was measured after", "s", 0).at_most(120.0);
pub(super) const FAILED_NODES: Measure = measure("failed_nodes", "nodes marked failed", "", 0).at_most(0.0);
pub(super) const CALLS: Measure = measure("calls", "calls between sidecar processes", "", 0);
pub(super) const EMPTY_UPSTREAMS: Measure =
    measure("empty_upstreams", "times that a simulated pod had no instance to call", "", 0).at_most(0.0);
pub(super) const DRIVER_LAG: Measure = measure("driver_lag", "the driver's timers were late by up to", "s", 2);
pub(super) const RESTART_BYTES: Measure = measure("bytes", "bytes per sidecar", "kB", 1);

pub(super) const STOP_TIME: Measure = measure("time", "all simulated pods stop at once", "s", 1);
pub(super) const STOP_WRITES: Measure = measure("writes", "writes per pod, with the operator's", "", 1).flat();
pub(super) const STOP_NODES: Measure =
    measure("nodes_left", "their nodes that are left in the catalog", "", 0).at_most(0.0);
