//! Generates `docs/reference/cli.md` from the clap definitions, and fails when the committed page is stale.

use clap::{Args, Command};
use lictor_reference::{Commands, Page};

use crate::api::ApiFlags;
use crate::arguments::{definitions, single_dashed};

const INTRODUCTION: &str = include_str!("reference/introduction.txt");

#[test]
fn cli_page_is_current() {
    Page { path: "docs/reference/cli.md", source: "cli/src", test: "cli reference" }.check(&page());
}

fn page() -> String {
    let mut root = definitions();
    root.build();
    let mut api = ApiFlags::augment_args(Command::new("api"));
    api.build();
    let commands = Commands { name: "lictor", dashes: "-", rewrite: single_dashed, shared: &api };
    format!("{INTRODUCTION}\n{}", commands.render(&root))
}
