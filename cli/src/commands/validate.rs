//! `lictor validate`: checks configuration files without starting an agent.

use std::path::PathBuf;

use clap::Args;
use lictor_config::{Config, Flags, Host};

use crate::output::{Failure, Output};

/// Flags of `lictor validate`.
#[derive(Args)]
pub(crate) struct ValidateFlags {
    /// Configuration files and directories, as for -config-file and -config-dir.
    #[arg(value_name = "FILE_OR_DIRECTORY", required = true)]
    paths: Vec<PathBuf>,
    /// Parse all configuration files as `hcl` or `json`, regardless of extension.
    #[arg(long, value_name = "FORMAT")]
    config_format: Option<String>,
    /// Print only warnings and errors.
    #[arg(long)]
    quiet: bool,
    /// Validate as for `lictor agent -insecure`. Can also be set with LICTOR_INSECURE.
    #[arg(long)]
    insecure: bool,
}

pub(super) fn run(flags: ValidateFlags) -> Result<Output, Failure> {
    let ValidateFlags { paths: config_paths, config_format, quiet, insecure } = flags;
    let more = super::agent::insecure(insecure.then_some(true))?.map(|value| ("insecure", value.into()));
    let sources = Flags { config_paths, config_format, more: more.into_iter().collect(), ..Flags::default() };
    let config = Config::load(&sources, &Host::of_this_machine())
        .map_err(|problems| Failure::new(format!("Config validation failed: {problems}")))?;
    let mut output = if quiet { Output::default() } else { Output::line("Configuration is valid!") };
    output.remark = config.warnings.iter().map(|warning| format!("WARNING: {warning}\n")).collect();
    if !quiet {
        let ignored = config.ignored.iter();
        let lines = ignored.map(|it| format!("{}: {} is accepted and ignored: {}\n", it.file, it.key, it.reason));
        output.remark.extend(lines);
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validated(text: &str) -> Result<Output, Failure> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("agent.hcl");
        std::fs::write(&file, text).unwrap();
        run(ValidateFlags { paths: vec![file], config_format: None, quiet: false, insecure: false })
    }

    #[test]
    fn valid_configuration_passes_and_invalid_key_is_named() {
        let good = "data_dir = \"/tmp/x\"\nnode_name = \"a\"\nbind_addr = \"127.0.0.1\"\n";
        assert_eq!(validated(good).unwrap().bytes, b"Configuration is valid!\n");
        let wrong = validated(&format!("{good}datacentr = \"dc1\"\n")).unwrap_err().to_string();
        assert!(wrong.contains("datacentr") && wrong.contains("datacenter"), "{wrong}");
    }
}
