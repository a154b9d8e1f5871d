//! The fields of `Registration`.

use super::field::Shape::{List, Map, Object, OneOf, Text};
use super::field::{
    Field, Fields, NAMESPACE, PARTITION, boolean, duration, field, integer, object, text, text_map, texts,
};

pub(super) const REGISTRATION: Fields = &[
    text("id", "The node's UUID.").renamed("ID"),
    text("node", "Name of the catalog node.").required(),
    text("address", "The node's address."),
    text_map("taggedAddresses", "Further addresses of the node, such as `wan`."),
    text_map("nodeMeta", "The node's metadata."),
    text("datacenter", "Selects the ConsulDatacenter with this `spec.datacenter`."),
    object("service", SERVICE, "The service instance.").required(),
    boolean("skipNodeUpdate", "Leaves an existing node unchanged."),
    PARTITION,
    object("check", CHECK, "A health check. The servers store it but do not run it."),
    LOCALITY,
];

const LOCALITY: Field = object("locality", &[text("region", "Region."), text("zone", "Zone.")], "Where it runs.");

const SERVICE: Fields = &[
    text("id", "ID of the instance. Defaults to `name`.").renamed("ID"),
    text("name", "Name of the service.").renamed("Service").required(),
    texts("tags", "Tags."),
    text_map("meta", "Metadata."),
    integer("port", "Port."),
    text("address", "Address. Defaults to the node's."),
    text("socketPath", "A Unix socket instead of address and port."),
    field(
        "taggedAddresses",
        Map(&Object(&[text("address", "Address."), integer("port", "Port.")])),
        "Further addresses, such as `wan`.",
    ),
    object(
        "weights",
        &[integer("passing", "While all checks pass."), integer("warning", "While a check warns.")],
        "Weights for load balancing.",
    ),
    boolean("enableTagOverride", "Lets other clients change the tags."),
    LOCALITY,
    NAMESPACE,
    PARTITION,
];

const CHECK: Fields = &[
    text("node", "Name of the catalog node."),
    text("checkId", "ID of the check. Defaults to `name`.").renamed("CheckID"),
    text("name", "Name of the check.").required(),
    field("status", OneOf(&["passing", "warning", "critical"]), "Initial status."),
    text("notes", "A note for people."),
    text("output", "Initial output."),
    text("serviceId", "ID of the checked instance.").renamed("ServiceID"),
    text("serviceName", "Name of the checked service."),
    text("type", "Type of the check."),
    integer("exposedPort", "Port on which a proxy exposes the check."),
    object("definition", DEFINITION, "How an external monitor, such as consul-esm, runs the check."),
    NAMESPACE,
    PARTITION,
];

const DEFINITION: Fields = &[
    text("http", "URL to request.").renamed("HTTP"),
    field("header", Map(&List(&Text)), "Request headers."),
    text("method", "Request method."),
    text("body", "Request body."),
    text("tlsServerName", "TLS server name.").renamed("TLSServerName"),
    boolean("tlsSkipVerify", "Skips certificate verification.").renamed("TLSSkipVerify"),
    text("tcp", "Address to connect to.").renamed("TCP"),
    boolean("tcpUseTLS", "Uses TLS for `tcp`.").renamed("TCPUseTLS"),
    text("udp", "Address to send a datagram to.").renamed("UDP"),
    text("grpc", "Address of a gRPC health service.").renamed("GRPC"),
    boolean("grpcUseTLS", "Uses TLS for `grpc`.").renamed("GRPCUseTLS"),
    text("osService", "Name of an operating system service.").renamed("OSService"),
    duration("intervalDuration", "Time between runs.").renamed("Interval"),
    duration("timeoutDuration", "Timeout of a run.").renamed("Timeout"),
    duration("deregisterCriticalServiceAfterDuration", "Time after which a critical instance is deregistered.")
        .renamed("DeregisterCriticalServiceAfter"),
];
