//! The command line: a behaviour, its port or URL, and flags with values.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    str::FromStr,
};

const FLAGS: [&str; 15] = [
    "--listen",
    "--api",
    "--agent",
    "--token-env",
    "--prefix",
    "--writers",
    "--warm-up",
    "--linger",
    "--name",
    "--call",
    "--method",
    "--data",
    "--rate",
    "--count",
    "--reuse",
];

/// Parsed command-line arguments.
pub(crate) struct Arguments {
    pub(crate) behaviour: String,
    /// The port of a server, or the URL of a client.
    pub(crate) subject: String,
    flags: Vec<(String, String)>,
}

impl Arguments {
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let behaviour = arguments.next().ok_or("no behaviour is named")?;
        let subject = arguments.next().ok_or("no port or URL is given")?;
        let mut flags = Vec::new();
        while let Some(flag) = arguments.next() {
            if !FLAGS.contains(&flag.as_str()) {
                return Err(format!("there is no flag {flag}"));
            }
            let value = arguments.next().ok_or_else(|| format!("{flag} needs a value"))?;
            flags.push((flag, value));
        }
        Ok(Self { behaviour, subject, flags })
    }

    /// The address that a server listens on.
    pub(crate) fn listen(&self) -> Result<SocketAddr, String> {
        let port = self.subject.parse().map_err(|_| format!("PORT is a number up to 65535, not {:?}", self.subject))?;
        Ok(SocketAddr::new(self.parsed("--listen", IpAddr::V4(Ipv4Addr::UNSPECIFIED))?, port))
    }

    /// Every value of a flag.
    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.flags.iter().filter(move |(flag, _)| flag == name).map(|(_, value)| value.as_str())
    }

    /// The last value of a flag.
    pub(crate) fn flag(&self, name: &str) -> Option<&str> {
        self.all(name).last()
    }

    pub(crate) fn parsed<T: FromStr>(&self, name: &str, default: T) -> Result<T, String> {
        self.flag(name).map_or(Ok(default), |value| value.parse().map_err(|_| format!("invalid {name} {value:?}")))
    }

    pub(crate) fn address(&self, name: &str) -> Result<SocketAddr, String> {
        let value = self.flag(name).ok_or_else(|| format!("{name} is missing"))?;
        let bare = value.strip_prefix("http://").unwrap_or(value).trim_end_matches('/');
        bare.parse().map_err(|_| format!("{name} takes IP:PORT, not {value:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_flag_and_invalid_address_are_rejected() {
        let parse = |line: &str| Arguments::parse(line.split(' ').map(str::to_owned));
        assert_eq!(parse("api 80 --color red").err().as_deref(), Some("there is no flag --color"));
        let arguments = parse("web 80 --api somewhere:90").expect("known flags");
        assert!(arguments.address("--api").is_err_and(|message| message.contains("IP:PORT")));
    }
}
