//! Each command that takes a service accepts `orders.shop` and `shop_orders`, and prints no stored form.

use std::process::Command;
use std::time::Duration;

use lictor_tests::blocking::eventually;
use lictor_tests::process::lictor;
use lictor_tests::tools;

use crate::dev::Dev;

/// Several reports of each sidecar.
const LIMIT: Duration = Duration::from_secs(60);
/// The generated reference, which has the usage of every command.
const REFERENCE: &str = include_str!("../../docs/reference/cli.md");
const STORED_FORMS: [&str; 4] = ["shop_", "warehouse_", "lictor.audit", "PortPermissions"];

/// The arguments, with `ORDERS` for the service, and a part of the output. They run in this order.
const COMMANDS: [(&str, &str); 11] = [
    ("intention create -ports=9102 catalog.shop ORDERS", "Created: catalog.shop => orders.shop (allow at 9102)"),
    ("intention get catalog.shop ORDERS", "orders.shop"),
    ("intention match ORDERS", "catalog.shop => orders.shop (allow at 9102)"),
    ("intention list", "audit mode"),
    ("intention check frontend.shop ORDERS", "Allowed"),
    ("intention delete catalog.shop ORDERS", "Intention deleted."),
    ("changes ORDERS", "Sources[catalog.shop]"),
    ("edges ORDERS", "frontend.shop"),
    ("stat services ORDERS", "orders"),
    ("tap --direction inbound --count 1 ORDERS", "frontend.shop -> orders.shop"),
    ("top --duration 1s ORDERS", "frontend.shop"),
];

#[test]
fn every_command_that_takes_a_service_is_listed() {
    let usages = REFERENCE.lines().filter_map(|line| line.strip_prefix("lictor ")?.split_once(" [OPTIONS] "));
    let takes_service = usages.filter(|(_, operands)| operands.contains("SERVICE") || operands.contains("SRC"));
    let commands = Vec::from_iter(takes_service.map(|(command, _)| command));

    assert!(commands.contains(&"tap"), "the usage lines have another form: {commands:?}");
    for command in commands {
        assert!(COMMANDS.iter().any(|(arguments, _)| arguments.starts_with(command)), "add {command} to COMMANDS");
    }
}

#[test]
fn commands_accept_both_spellings_and_print_one() {
    let mut dev = Dev::prepare();
    dev.flags = &["-demo"];
    dev.start_again();

    for spelling in ["orders.shop", "shop_orders"] {
        for (arguments, expected) in COMMANDS {
            let arguments = arguments.replace("ORDERS", spelling);
            let output = eventually(&format!("lictor {arguments} prints {expected}"), LIMIT, || {
                let mut command = Command::new(lictor());
                command.args(arguments.split(' ')).env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{}", dev.http));
                let output = tools::captured(&mut command, LIMIT)?;
                if output.contains(expected) { Ok(output) } else { Err(output) }
            })
            .unwrap_or_else(|error| panic!("{error}"));

            assert!(!STORED_FORMS.iter().any(|stored| output.contains(stored)), "lictor {arguments}:\n{output}");
            // The traffic commands may warn that the servers have only just started.
            if arguments.starts_with("intention") {
                assert!(!output.to_lowercase().contains("warning"), "lictor {arguments}:\n{output}");
            }
        }
    }
}
