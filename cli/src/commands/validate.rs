//! `lictor validate`: checks configuration files without starting an agent.

use std::path::PathBuf;

use clap::Args;
use lictor_config::{Config, ConfigErrors, Flags, Host};

use super::agent::start_command;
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
    let config = load(sources.clone()).map_err(|problems| {
        let message = start_command::fill_in(&problems, &agent_arguments(&sources));
        Failure::new(format!("Config validation failed: {message}"))
    })?;

    let mut output = if quiet { Output::default() } else { Output::line("Configuration is valid!") };
    output.remark = config.warnings.iter().map(|warning| format!("WARNING: {warning}\n")).collect();
    if !quiet {
        let ignored = config.ignored.iter();
        let lines = ignored.map(|it| format!("{}: {} is accepted and ignored: {}\n", it.file, it.key, it.reason));
        output.remark.extend(lines);
    }
    Ok(output)
}

/// Loads the files as an agent would whose flags enable script checks, which is as usual as enabling them in a file.
fn load(mut sources: Flags) -> Result<Config, ConfigErrors> {
    let host = Host::of_this_machine();
    if let Ok(config) = Config::load(&sources, &host) {
        return Ok(config);
    }

    sources.enable_local_script_checks = Some(true);
    let mut config = Config::load(&sources, &host)?;
    config.warnings.push(
        "a check runs a script, which these files do not enable: start the agent with -enable-local-script-checks"
            .into(),
    );
    Ok(config)
}

/// The command line of an agent with these files.
fn agent_arguments(sources: &Flags) -> Vec<String> {
    let program = std::env::args_os().next().map_or("lictor".into(), |program| program.to_string_lossy().into_owned());
    let format = sources.config_format.iter().map(|format| format!("-config-format={format}"));
    let files = sources.config_paths.iter().map(|path| format!("-config-file={}", path.display()));

    [program, "agent".into()].into_iter().chain(format).chain(files).collect()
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

    #[test]
    fn script_check_that_a_flag_may_enable_is_a_warning() {
        let check = r#"data_dir = "/x" bind_addr = "127.0.0.1" check { name = "a" args = ["true"] interval = "1s" }"#;

        assert!(validated(check).unwrap().remark.contains("-enable-local-script-checks"));
        assert!(!validated(&format!("{check} enable_local_script_checks = true")).unwrap().remark.contains("script"));
    }
}
